//! Simulated users and operators, who send random requests and retry those that get no reply.

use std::collections::{BTreeMap, BTreeSet};

use super::data::{RARE_MODEL, datasets};
use drigs_core::model::{
    Array, Bytes, Dependency, DependencyKind, GpuRequest, IndexSet, JobId, JobSpec, Layout,
    LostAfter, MilliCpus, Millis, Queue, QueueName, Request, Retry, RetryCause, Stop, TaskId,
    Timestamp,
};
use drigs_core::state::{Command, Event, Outcome, SubmitJob, Target, WriteKey};
use uuid::Uuid;

use super::cluster::{Origin, WALL};
use super::planted::Plant;
use super::time::TimeEvent;
use super::world::{HOUR, MINUTE, SECOND, SimEvent, Time, World};

/// More tasks than any array but the big ones has.
const MAX_ARRAY_PROGRESS: u32 = 256;

#[derive(Default)]
pub struct Clients {
    requests: Vec<ClientRequest>,
    submitted: u64,
    /// The time by which every [delayed duplicate](TimeEvent::LateCopy) of a request has been applied. A run must not end earlier.
    copies_until: Time,
}

struct ClientRequest {
    command: Command,
    client: usize,
    answered: bool,
    tries: u32,
    max_tries: u32,
}

impl Clients {
    /// Returns the client that made the request with this number.
    pub fn author(&self, request: u64) -> usize {
        self.requests[request as usize].client
    }
}

impl World {
    pub fn generate_request(&mut self) {
        if self.faults_stopped && !self.keeps_submitting {
            return;
        }
        let pause = self.rng.between(500, 20 * SECOND);
        self.after(pause, SimEvent::NewRequest);
        let command = self.random_command();
        self.start_request(command);
    }

    pub fn start_request(&mut self, command: Command) {
        let max_tries = match command {
            Command::SubmitJob(_) => u32::MAX,
            _ if self.faults_stopped => u32::MAX,
            _ => 3,
        };
        let number = self.clients.requests.len();
        // The requests that end a run are concurrent, and must not supersede each other.
        let client = if self.faults_stopped { number } else { 0 };
        if self.wall_clocks.is_some() && !self.faults_stopped {
            let delay = self.rng.between(SECOND, 3 * MINUTE);
            self.after(delay, SimEvent::Time(TimeEvent::LateCopy(number)));
            self.clients.copies_until = self.clients.copies_until.max(self.now + delay + SECOND);
        }
        self.clients.requests.push(ClientRequest {
            command,
            client,
            answered: false,
            tries: 0,
            max_tries,
        });
        self.send_request(number);
    }

    /// Sends a request to a controller and schedules its retry.
    pub fn send_request(&mut self, number: usize) {
        let request = &mut self.clients.requests[number];
        if request.answered || request.tries >= request.max_tries {
            return;
        }
        request.tries += 1;
        let random = self.rng.below(self.controllers.len() as u64) as usize;
        let controller = match self.rng.percent(80) {
            true => self.log.leader.unwrap_or(random),
            false => random,
        };
        let delay = self.delay();
        self.after(delay, SimEvent::DeliverRequest(number, controller));
        let timeout = self.rng.between(SECOND, 10 * SECOND);
        self.after(timeout, SimEvent::SendRequest(number));
    }

    pub fn deliver_request(&mut self, number: usize, controller: usize) {
        let it = &self.controllers[controller];
        if it.up && it.lead.as_ref().is_some_and(|lead| lead.ready) {
            let command = self.command_of(number);
            self.propose(controller, vec![command], Origin::Client(number));
        }
    }

    /// Returns a request's command, which has a write key in a run with late copies.
    fn command_of(&mut self, request: usize) -> Command {
        let ClientRequest { command, client, .. } = &self.clients.requests[request];
        if self.wall_clocks.is_none() || command.is_submission() {
            return command.clone();
        }
        let number = request as u64;
        let ids = match self.plant {
            Some(Plant::CopiesGetNewKeys) => [self.rng.next_u64(); 2],
            Some(Plant::WritesAreNotOrdered) => [number; 2],
            _ => [number, *client as u64],
        };
        let [id, client] = ids.map(|it| Uuid::from_u64_pair(0, it));
        Command::Keyed { key: WriteKey { id, client, number }, commands: vec![command.clone()] }
    }

    pub fn answer(&mut self, number: usize, outcome: Outcome) {
        let request = &mut self.clients.requests[number];
        request.answered = true;
        let Ok(events) = outcome else { return };
        match &request.command {
            Command::SubmitJob(submission) => {
                if let Some(Event::JobSubmitted(job)) = events.first() {
                    self.oracle.acknowledge_submission(&submission.spec.name, *job);
                }
            }
            Command::CancelTasks { target, .. } => self.oracle.acknowledge_cancel(*target),
            _ => {}
        }
    }

    pub fn clients_are_done(&self) -> bool {
        let waits =
            |request: &ClientRequest| !request.answered && request.tries < request.max_tries;
        self.now >= self.clients.copies_until && !self.clients.requests.iter().any(waits)
    }

    fn random_command(&mut self) -> Command {
        let newest = self.oracle.truth.counters.jobs_submitted;
        if newest == 0 || self.rng.percent(50) {
            return self.random_submission();
        }
        let job = JobId(self.rng.between(newest.saturating_sub(15).max(1), newest));
        let workers: Vec<_> = self.oracle.truth.workers.keys().copied().collect();
        let by = "somebody".into();
        if workers.is_empty() {
            return Command::HoldJob { job, by };
        }
        let worker = self.rng.pick(&workers);
        match self.rng.below(20) {
            0..3 => Command::CancelTasks { target: self.target(job), by },
            3..7 => Command::RequeueTasks { target: self.target(job) },
            7 => Command::HoldJob { job, by },
            8..10 => Command::ReleaseJob { job },
            10..12 => Command::SetPriority { job, priority: self.rng.below(5) as u32 },
            12..14 => Command::DrainWorker { worker, reason: String::from("maintenance") },
            14..17 => Command::ResumeWorker { worker },
            17..19 => self.forget(),
            _ => self.queue(),
        }
    }

    fn target(&mut self, job: JobId) -> Target {
        match self.rng.one_in(3) {
            true => Target::Task(TaskId { job, index: self.rng.below(8) as u32 }),
            false => Target::Job(job),
        }
    }

    /// Returns a command that forgets an unreachable worker, or a queue update if there is none.
    fn forget(&mut self) -> Command {
        let unreachable = |(_, worker): &(_, &drigs_core::model::Worker)| !worker.is_connected();
        let unreachable: Vec<_> =
            self.oracle.truth.workers.iter().filter(unreachable).map(|(id, _)| *id).collect();
        match unreachable.is_empty() {
            true => self.queue(),
            false => Command::ForgetWorker { worker: self.rng.pick(&unreachable) },
        }
    }

    fn queue(&mut self) -> Command {
        let name = QueueName::from(self.rng.pick(&["default", "night"]));
        let queue = Queue { priority: self.rng.below(3) as u32, ..Queue::default() };
        Command::PutQueue { name, queue }
    }

    fn random_submission(&mut self) -> Command {
        let (mut spec, mut user) = (self.spec(), "ada");
        if self.has_data {
            // Each task with data takes several times as many log entries.
            spec.array.iter_mut().for_each(|it| it.indices.remove_range(8, u32::MAX));
            spec.env.insert(
                "USUAL_MS".into(),
                self.rng.pick(&[SECOND, 20 * SECOND, MINUTE]).to_string(),
            );
            // Handovers and loans need jobs that wait for the same GPUs.
            if spec.nodes() == 1 && self.rng.one_in(2) {
                let (count, model) = (self.rng.pick(&[1, 2, 4]), Some(RARE_MODEL.into()));
                spec.request.gpus = GpuRequest { count, model, ..GpuRequest::default() };
            }
            self.add_data(&mut spec, MINUTE);
            spec.env
                .insert("WRITES".into(), self.rng.pick(&[1, 10, 10, 100, 300, 2000]).to_string());
            user = self.rng.pick(&["ada", "bob"]);
        }
        self.submission(spec, user)
    }

    pub fn submission(&mut self, spec: JobSpec, user: &str) -> Command {
        self.clients.submitted += 1;
        let name = format!("submission-{}", self.clients.submitted);
        let key = match self.wall_clocks.is_some() && !self.has(Plant::KeysExpireInAJump) {
            true => {
                format!("00000000-0000-4000-8000-{:012}", self.clients.submitted).as_str().into()
            }
            false => name.as_str().into(),
        };
        let spec = JobSpec { name, ..spec };
        Command::SubmitJob(Box::new(SubmitJob {
            spec,
            user: user.into(),
            key,
            preferred: Default::default(),
            fallback: None,
        }))
    }

    fn spec(&mut self) -> JobSpec {
        let mut env = BTreeMap::new();
        let usual =
            self.rng.pick(&[100, SECOND, 20 * SECOND, 20 * SECOND, 2 * MINUTE, 10 * MINUTE]);
        let fails = self.rng.pick(&[0, 0, 10, 60]);
        let array = self.array();
        let usual = if array.is_some() { usual.min(10 * SECOND) } else { usual };
        env.insert(String::from("USUAL_MS"), usual.to_string());
        env.insert(String::from("FAILS_PERCENT"), fails.to_string());
        let gpus = self.gpus();
        let request = Request {
            cpus: MilliCpus(self.rng.pick(&[500, 1000, 1000, 2000])),
            memory: Bytes::from_gib(self.rng.below(5)),
            gpus,
            ..Request::default()
        };
        let layout = match array.is_none() && self.rng.one_in(5) {
            true => Layout::Nodes(self.rng.between(2, 3).min(self.machines.len() as u64) as u32),
            false => Layout::Single,
        };
        // A user does not know a wrong cluster time.
        let now = match self.wall_clocks {
            Some(clocks) => Timestamp(WALL - HOUR + self.now + clocks.shutdowns),
            None => self.oracle.truth.counters.now,
        };
        JobSpec {
            priority: self.rng.below(4) as u32,
            request,
            layout,
            env,
            time_limit: self.rng.one_in(6).then_some(Millis(usual / 2 + 1)),
            retry: self.retry(),
            stop: Stop { grace: Millis(self.rng.pick(&[0, 1000, 30_000])), ..Stop::default() },
            array,
            dependencies: self.dependencies(),
            begin: self.rng.one_in(12).then(|| Timestamp(now.0 + 20 * SECOND)),
            lost_after: self.random_lost_after(),
            held: self.rng.one_in(20),
            ..JobSpec::default()
        }
    }

    fn array(&mut self) -> Option<Box<Array>> {
        if !self.rng.one_in(3) {
            return None;
        }
        let last = self.rng.pick(&[1, 3, 7, 30, 120]);
        let big = self.rng.one_in(25);
        let indices = IndexSet::from_range(0, if big { 999_999 } else { last });
        if big {
            self.cover("big array");
        }
        Some(Box::new(Array { indices, max_running: self.rng.one_in(3).then_some(3) }))
    }

    fn gpus(&mut self) -> GpuRequest {
        let max = self.machines.iter().map(|it| it.gpus.len() as u64).max().unwrap_or(0);
        if max == 0 || self.rng.percent(60) {
            return GpuRequest::default();
        }
        let sharing = self.rng.one_in(2);
        let count = if sharing { 1 } else { self.rng.between(1, max.min(2)) as u32 };
        let memory = sharing.then(|| Bytes::from_gib(self.rng.between(3, 9)));
        GpuRequest { count, memory, sharing, ..GpuRequest::default() }
    }

    fn retry(&mut self) -> Retry {
        let causes = [
            RetryCause::Failure,
            RetryCause::ExitCode(75),
            RetryCause::Signal,
            RetryCause::Timeout,
            RetryCause::StartFailed,
        ];
        let mut on = BTreeSet::new();
        if self.rng.one_in(2) {
            on.insert(self.rng.pick(&causes));
        }
        Retry { max: self.rng.below(4) as u32, on, ..Retry::default() }
    }

    fn dependencies(&mut self) -> Vec<Dependency> {
        let newest = self.oracle.truth.counters.jobs_submitted;
        if newest == 0 || !self.rng.one_in(5) {
            return Vec::new();
        }
        let kinds = [DependencyKind::AfterOk, DependencyKind::AfterAny, DependencyKind::AfterNotOk];
        let job = JobId(self.rng.between(newest.saturating_sub(6).max(1), newest));
        vec![Dependency { kind: self.rng.pick(&kinds), job }]
    }

    fn random_lost_after(&mut self) -> Option<LostAfter> {
        if self.failover.is_some() && self.rng.percent(70) {
            return None;
        }
        match self.rng.below(10) {
            0..3 => None,
            3..5 => Some(LostAfter::After(Millis(0))),
            5..8 => Some(LostAfter::After(Millis(self.rng.between(1, 90) * SECOND))),
            8 => Some(LostAfter::After(Millis(30 * MINUTE))),
            _ => Some(LostAfter::Keep),
        }
    }

    /// Cancels a big array after a few hundred of its tasks. It would otherwise keep every worker busy until the faults stop, and
    /// the oracle checks the whole state after each command.
    pub fn cancel_if_endless(&mut self, TaskId { job, index }: TaskId) {
        if index % MAX_ARRAY_PROGRESS == MAX_ARRAY_PROGRESS - 1 {
            self.start_request(Command::CancelTasks { target: Target::Job(job), by: "ada".into() });
        }
    }

    /// Resumes all workers, releases all jobs, and cancels the jobs that are too large to finish.
    pub fn unblock_jobs(&mut self) {
        let truth = &self.oracle.truth;
        let mut commands: Vec<Command> =
            truth.workers.keys().map(|worker| Command::ResumeWorker { worker: *worker }).collect();
        for (job, row) in truth.jobs.iter().filter(|(_, row)| !row.is_finished()) {
            commands.push(match row.spec.tasks() > 1000 || !self.is_feasible(&row.spec) {
                true => Command::CancelTasks { target: Target::Job(*job), by: "ada".into() },
                false => Command::ReleaseJob { job: *job },
            });
        }
        commands.into_iter().for_each(|command| self.start_request(command));
    }

    /// Returns whether the remaining machines can run `spec`.
    fn is_feasible(&self, spec: &JobSpec) -> bool {
        let Request { cpus, memory, gpus, .. } = &spec.request;
        let able = self.machines.iter().filter(|machine| {
            !machine.lost
                && (gpus.model.is_none() || machine.number == 0)
                && machine.disk.storage.room() > datasets(spec).map(|it| it.1).sum()
                && machine.cpus >= *cpus
                && machine.memory >= *memory
                && machine.gpus.len() >= gpus.count as usize
        });
        able.count() >= spec.nodes() as usize
    }

    /// Forgets permanently lost machines. Otherwise their jobs with `lost_after: keep` would wait forever.
    pub fn forget_lost_machines(&mut self) {
        let lost = self.machines.iter().filter(|machine| machine.lost);
        let uuids: Vec<_> = lost.map(|machine| machine.uuid()).collect();
        let rows = self.oracle.truth.workers.iter();
        let gone: Vec<_> =
            rows.filter(|(_, row)| uuids.contains(&row.uuid)).map(|(id, _)| *id).collect();
        for worker in gone {
            self.start_request(Command::ForgetWorker { worker });
        }
    }
}
