//! A discrete-event simulation around the scheduler. Jobs arrive at their submission times, attempts start as soon as they are
//! placed, and they end after the run time in the trace.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap},
};

use uuid::Uuid;

use crate::level::FEATURE_LEVEL;
use crate::{
    model::{
        AttemptId, Backend, Capabilities, Collect as _, EndReason, Ending, Epoch, Gpu, GpuGrant,
        GpuHealth, GpuUuid, IdempotencyKey, JobId, Millis, Policy, Queue, RuleChange, Slice,
        TaskId, Timestamp, UserRule, WorkerName,
    },
    replay::trace::{Job, Machine, Model, Trace},
    scheduler::{Planner, View},
    state::{Command, Event, RegisterWorker, State, SubmitJob},
};

/// The result of replaying a trace under one policy.
#[derive(Clone, Debug, Default)]
pub struct Replay {
    /// One entry per finished task, in order of completion.
    pub runs: Vec<Run>,
    /// Number of tasks that were infeasible, or still waiting when the simulation ended.
    pub left: u64,
    pub samples: Vec<Sample>,
    pub preemptions: u64,
    /// The cluster's total capacity in thousandths of a GPU, or of a CPU if it has no GPUs.
    pub capacity: u64,
}

/// The submission, start and end times of one finished task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Run {
    /// Index of the job in the trace.
    pub job: usize,
    pub submitted_at: Timestamp,
    pub started_at: Timestamp,
    pub ended_at: Timestamp,
    /// The task's run time in the trace, excluding restart costs.
    pub run_time: Millis,
}

/// A sample of the simulated cluster's load, valid until the next sample.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sample {
    pub at: Timestamp,
    /// Allocated capacity in thousandths of a GPU, or of a CPU if the cluster has no GPUs.
    pub used: u64,
    /// Number of waiting tasks.
    pub waiting: u64,
}

/// Maximum placements per scheduling round, as on a real leader.
const BUDGET: usize = 1000;
/// Maximum number of finished jobs kept in the simulated cluster's state. Keeping more would slow down every job lookup.
const MAX_FINISHED: usize = 1000;

/// Replays a sorted trace under `policy`. A preempted task keeps its progress, but loses `restart_cost` at each restart.
pub fn replay(trace: &Trace, policy: Policy, restart_cost: Millis) -> Replay {
    replay_with_progress(trace, policy, restart_cost, &mut |_| {})
}

/// Like [`replay`], but calls `progress` with the number of finished tasks whenever the simulated clock has advanced.
pub fn replay_with_progress(
    trace: &Trace,
    policy: Policy,
    restart_cost: Millis,
    progress: &mut dyn FnMut(u64),
) -> Replay {
    let mut driver = Driver::new(trace, policy, restart_cost);
    while driver.step() {
        progress(driver.result.runs.len() as u64);
    }
    driver.into_result()
}

pub(super) struct Driver<'a> {
    trace: &'a Trace,
    restart_cost: Millis,
    /// Whether the cluster has GPUs. Otherwise its load is measured in CPUs.
    has_gpus: bool,
    pub(super) state: State,
    pub(super) planner: Planner,
    pub(super) view: View,
    events: BinaryHeap<Reverse<(Timestamp, SimEvent)>>,
    /// Maps each simulated job's id to its index in the trace.
    jobs: BTreeMap<JobId, usize>,
    running: BTreeMap<AttemptId, Running>,
    /// Progress of the tasks that were preempted.
    preempted: BTreeMap<TaskId, Preempted>,
    waiting: u64,
    held: u64,
    result: Replay,
}

/// A scheduled simulation event. Simultaneous events run in variant order, so arrivals can use capacity freed at the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum SimEvent {
    End(AttemptId),
    Arrival(usize),
    /// A time at which the scheduler asked to run again, such as the end of a job's retry delay.
    Timer,
}

#[derive(Clone, Copy, Debug)]
struct Running {
    since: Timestamp,
    /// The simulated time that this attempt needs to resume a preempted task. During that time it holds its resources, but the task
    /// makes no progress.
    restart: Millis,
    used: u64,
}

#[derive(Clone, Copy, Debug)]
struct Preempted {
    first_started_at: Timestamp,
    done: Millis,
}

impl<'a> Driver<'a> {
    pub(super) fn new(trace: &'a Trace, policy: Policy, restart_cost: Millis) -> Self {
        let start = trace.jobs.first().map(|job| job.submitted_at).unwrap_or_default();
        let state = cluster(&trace.machines, policy, start);
        let queues = trace.jobs.iter().map(|job| &job.spec.queue).into_set();
        let mut driver = Driver {
            trace,
            restart_cost,
            has_gpus: trace.gpus() > 0,
            view: view(&state, start),
            state,
            planner: Planner::default(),
            events: BinaryHeap::new(),
            jobs: BTreeMap::new(),
            running: BTreeMap::new(),
            preempted: BTreeMap::new(),
            waiting: 0,
            held: 0,
            result: Replay { capacity: trace.capacity(), ..Replay::default() },
        };
        for name in queues {
            let weight = trace.queue_weights.get(name).copied().unwrap_or(1);
            let queue = Queue { weight, ..Queue::default() };
            driver.apply(Command::PutQueue { name: name.clone(), queue });
        }
        for (name, weight) in trace.user_weights.clone() {
            let rule = UserRule { weight, ..UserRule::default() };
            driver.apply(Command::ChangeRules(RuleChange::User { name, rule }));
        }
        driver.queue_arrival(0);
        driver
    }

    /// Advances to the next event time and processes its events. Returns false if no event is left.
    pub(super) fn step(&mut self) -> bool {
        let Some(Reverse((now, _))) = self.events.peek().copied() else { return false };
        self.view.now = now;
        self.state.advance(now);
        while let Some(Reverse((at, event))) = self.events.peek().copied()
            && at == now
        {
            self.events.pop();
            match event {
                SimEvent::Arrival(index) => self.submit(index),
                SimEvent::End(attempt) if self.running.contains_key(&attempt) => {
                    self.finish(attempt);
                }
                // The end of an attempt that was already preempted is ignored.
                SimEvent::End(_) | SimEvent::Timer => {}
            }
        }
        self.schedule();
        self.record_sample();
        self.prune();
        true
    }

    pub(super) fn into_result(self) -> Replay {
        Replay { left: self.waiting, ..self.result }
    }

    /// Plans and applies scheduling rounds, as the leader does, until a plan is empty.
    pub(super) fn schedule(&mut self) {
        loop {
            let plan = self.planner.plan(&self.state, &self.view, BUDGET);
            let next = plan.next_change.filter(|at| *at > self.view.now);
            self.events.extend(next.map(|at| Reverse((at, SimEvent::Timer))));
            let is_done = plan.placements.is_empty()
                && plan.recalls.is_empty()
                && plan.preemptions.is_empty();
            for attempt in plan.recalls {
                self.stop(Command::RecallAttempt { attempt }, attempt);
            }
            for attempt in plan.preemptions {
                self.stop(Command::PreemptAttempt { attempt }, attempt);
            }
            for placement in plan.placements {
                self.apply(Command::PlaceTask(placement));
            }
            if is_done {
                return;
            }
        }
    }

    fn submit(&mut self, index: usize) {
        let Job { user, spec, .. } = &self.trace.jobs[index];
        let spec = spec.clone();
        let (user, key) = (user.clone(), IdempotencyKey::new(index.to_string()));
        self.waiting += spec.tasks();
        self.jobs.insert(JobId(self.state.counters.jobs_submitted + 1), index);
        self.apply(Command::SubmitJob(Box::new(SubmitJob {
            spec,
            user,
            key,
            preferred: Default::default(),
            fallback: None,
        })));
        self.queue_arrival(index + 1);
    }

    fn queue_arrival(&mut self, index: usize) {
        let next = self.trace.jobs.get(index);
        let next = next.map(|job| Reverse((job.submitted_at, SimEvent::Arrival(index))));
        self.events.extend(next);
    }

    /// Applies a command and starts the attempts that it places. Panics if the state rejects the command.
    fn apply(&mut self, command: Command) {
        let events = self.state.apply(command).expect("the state accepts a planned command");
        for event in events {
            match event {
                Event::AttemptPlaced(id) if !self.is_prefetched(id) => self.start(id),
                Event::AttemptPromoted(id) => self.start(id),
                _ => {}
            }
        }
    }

    fn is_prefetched(&self, id: AttemptId) -> bool {
        self.state.live_attempt(id).is_some_and(|attempt| attempt.prefetched)
    }

    fn start(&mut self, id: AttemptId) {
        let slices = self.slices(id);
        for slice in &slices {
            let (worker, epoch) = (slice.worker, slice.epoch);
            self.apply(Command::StartPart { attempt: id, worker, epoch });
        }
        let now = self.view.now;
        let preempted = self.preempted.get(&id.task);
        let restart = preempted.map_or(Millis(0), |_| self.restart_cost);
        let done = preempted.map_or(Millis(0), |it| it.done);
        let used = |slice: &Slice| match self.has_gpus {
            false => slice.cpus.0,
            true => milli_gpus(&self.state, slice),
        };
        let used = slices.iter().map(used).sum();
        let left = self.job(id.task.job).run_time(id.task.index) - done;
        self.running.insert(id, Running { since: now, restart, used });
        self.events.push(Reverse((now + restart + left, SimEvent::End(id))));
        self.waiting -= 1;
        self.held += used;
    }

    fn finish(&mut self, id: AttemptId) {
        let (now, task) = (self.view.now, id.task);
        let running = self.end_attempt(id, EndReason::Success);
        let job = self.jobs[&task.job];
        let first = self.preempted.remove(&task).map_or(running.since, |it| it.first_started_at);
        self.result.runs.push(Run {
            job,
            submitted_at: self.trace.jobs[job].submitted_at,
            started_at: first,
            ended_at: now,
            run_time: self.trace.jobs[job].run_time(task.index),
        });
    }

    /// Simulates the scheduler stopping an attempt, for example to preempt it. The attempt ends at once, and its task keeps the
    /// progress made so far. The time that stopping would take is not simulated, because the configured restart cost is assumed to
    /// include it.
    pub(super) fn stop(&mut self, command: Command, attempt: AttemptId) {
        self.apply(command);
        if !self.running.contains_key(&attempt) {
            return self.end_parts(attempt, EndReason::Preempted);
        }
        let running = self.end_attempt(attempt, EndReason::Preempted);
        let first_started_at = running.since;
        let preempted = self.preempted.entry(attempt.task);
        let preempted = preempted.or_insert(Preempted { first_started_at, done: Millis(0) });
        preempted.done += self.view.now.since(running.since) - running.restart;
        self.waiting += 1;
        self.result.preemptions += 1;
    }

    fn end_attempt(&mut self, id: AttemptId, reason: EndReason) -> Running {
        let running = self.running.remove(&id).expect("the attempt is running");
        self.held -= running.used;
        self.end_parts(id, reason);
        running
    }

    fn end_parts(&mut self, id: AttemptId, reason: EndReason) {
        let outcome = Ending::new(reason, self.view.now);
        for Slice { worker, epoch, .. } in self.slices(id) {
            let outcome = outcome.clone();
            self.apply(Command::EndPart { attempt: id, worker, epoch, ending: outcome });
        }
    }

    fn slices(&self, id: AttemptId) -> Vec<Slice> {
        let attempt = self.state.live_attempt(id).expect("the attempt is placed and unfinished");
        attempt.parts.iter().map(|part| part.slice.clone()).collect()
    }

    fn job(&self, id: JobId) -> &'a Job {
        &self.trace.jobs[self.jobs[&id]]
    }

    fn record_sample(&mut self) {
        let sample = Sample { at: self.view.now, used: self.held, waiting: self.waiting };
        let last = self.result.samples.last();
        if last.is_none_or(|last| (last.used, last.waiting) != (sample.used, sample.waiting)) {
            self.result.samples.push(sample);
        }
    }

    /// Keeps the simulated cluster's state small. Drops the record of changes that a real controller would save, and the finished
    /// jobs once there are too many. A replay needs neither.
    fn prune(&mut self) {
        self.state.take_changes();
        if self.state.finished_count() > MAX_FINISHED {
            let jobs = self.state.finished().map(|(_, job)| job).into_set();
            self.jobs.retain(|job, _| !jobs.contains(job));
            self.apply(Command::RetireJobs { jobs });
        }
    }
}

/// Returns the state of a new cluster with these machines and this policy.
pub(super) fn cluster(machines: &[Machine], policy: Policy, now: Timestamp) -> State {
    let mut state = State::default();
    state.advance(now);
    let level = Command::RaiseFeatureLevel { level: FEATURE_LEVEL };
    let rules = Command::ChangeRules(RuleChange::Policy(policy));
    let workers = (1..).zip(machines).map(|it| Command::RegisterWorker(registration(it)));
    for command in [level, rules].into_iter().chain(workers) {
        state.apply(command).expect("a new cluster accepts machines with unique names");
    }
    state.take_changes();
    state
}

/// Returns scheduler inputs that report all workers as connected and healthy.
pub(super) fn view(state: &State, now: Timestamp) -> View {
    let connected = state.workers.keys().copied().into_set();
    View { now, in_touch: connected, leading_since: now, ..View::default() }
}

fn registration((number, machine): (u128, &Machine)) -> RegisterWorker {
    let gpu = |(index, model): (u32, &Model)| Gpu {
        uuid: GpuUuid::new(format!("{number}-{index}")),
        index,
        model: model.name.clone(),
        memory: model.memory,
        compute_capability: model.compute_capability,
        health: GpuHealth::Healthy,
    };
    RegisterWorker {
        uuid: Uuid::from_u128(number),
        name: WorkerName::new(machine.name.as_str()),
        epoch: Epoch(1),
        address: String::new(),
        version: String::new(),
        cpus: machine.cpus,
        memory: machine.memory,
        gpus: (0..).zip(&machine.gpus).map(gpu).collect(),
        labels: machine.labels.clone(),
        backends: [Backend::Native, Backend::Docker, Backend::Distributed].into(),
        ephemeral: false,
        lease: None,
        topology: None,
        leaves_at: None,
        // A replayed worker reports no stages, so its attempts must not be coordinated.
        capabilities: Capabilities::NONE,
        tenancy: Default::default(),
    }
}

/// Returns the GPUs that an attempt holds on one worker, in thousandths of a GPU. A shared GPU counts by its fraction of the
/// VRAM.
pub(super) fn milli_gpus(state: &State, slice: &Slice) -> u64 {
    let worker = state.workers.get(&slice.worker);
    let part = |grant: &GpuGrant| match grant.share {
        None => 1000,
        Some(share) => {
            let gpu = worker.and_then(|it| it.gpu(&grant.gpu));
            let all = gpu.map_or(1, |gpu| gpu.memory.0.max(1));
            (u128::from(share.0) * 1000 / u128::from(all)) as u64
        }
    };
    slice.gpus.iter().map(part).sum()
}
