//! A simple reference model of jobs that defines what the committed log must mean. It follows the documented guarantees and
//! shares no code with DRIGS. It supports only the commands that chaos runs produce; any other is reported as a violation.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

pub use super::commands::{AttemptId, Batch, Command, TaskId};
use super::commands::{Gpu, Grant, Outcome, Slice, Target, WriteKey};

/// A reason for stopping an attempt, in ascending precedence. A new reason replaces only a lower one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stop {
    GangFailed,
    Recalled,
    Cancelled,
}

#[derive(Clone, Debug)]
pub struct Worker {
    pub name: String,
    uuid: String,
    epoch: u64,
    cpus: u64,
    memory: u64,
    pub gpus: Vec<Gpu>,
    connected: bool,
}

#[derive(Clone, Debug)]
pub struct Job {
    pub name: String,
    pub key: String,
    pub held: bool,
    pub tasks: BTreeMap<u64, Task>,
    /// Whether the job sets `lost_after`.
    pub has_lost_after: bool,
    retries: u64,
    max_running: Option<u64>,
    retired: bool,
}

#[derive(Clone, Debug, Default)]
pub struct Task {
    pub attempts: u64,
    failures: u64,
    cluster_failures: u64,
    pub status: Status,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Status {
    #[default]
    New,
    /// Waiting for another attempt.
    Retrying {
        lost: bool,
    },
    Active,
    Finished(&'static str),
}

#[derive(Clone, Debug)]
pub struct Attempt {
    pub placed: u64,
    pub parts: Vec<Part>,
    pub stop: Option<Stop>,
    waits: Option<u64>,
}

#[derive(Clone, Debug)]
pub struct Part {
    pub slice: Slice,
    pub worker: String,
    pub running: bool,
    pub end: Option<End>,
    is_given_up: bool,
    /// It only uploads, and has no resources.
    is_released: bool,
}

#[derive(Clone, Debug)]
pub struct End {
    pub index: u64,
    pub ending: Outcome,
    pub stop: Option<Stop>,
}

/// The result of a command: the job id for a submission, or the reason for a rejection.
pub type CommandResult = Result<Option<u64>, String>;

#[derive(Clone, Debug, Default)]
pub struct Model {
    pub jobs: BTreeMap<u64, Job>,
    workers: BTreeMap<u64, Worker>,
    /// The memory of each GPU that a worker has registered, also if that worker has left.
    pub gpu_sizes: BTreeMap<String, u64>,
    pub attempts: BTreeMap<AttemptId, Attempt>,
    /// The unfinished attempts. This set stays small however long the log is.
    active: BTreeSet<AttemptId>,
    keys: BTreeMap<String, (u64, Value)>,
    /// Idempotency keys of the job actions already applied.
    done: BTreeSet<String>,
    /// The ids of the writes already applied, and the number of each client's latest write.
    writes: BTreeSet<String>,
    latest_writes: BTreeMap<String, u64>,
    registered: u64,
    /// The id before that of the next job.
    last_job: u64,
    gc_epoch: u64,
    level: u32,
    now: u64,
    index: u64,
}

const MAX_CLUSTER_FAILURES: u64 = 16;
/// After a restore, job ids continue above a multiple of this number, at least half of it ahead.
const JOB_ID_STEP: u64 = 1_000_000;
/// What a restore adds to the epoch of garbage collection.
const GC_EPOCH_STEP: u64 = 1 << 20;
/// The feature level from which a cancelled task never completes.
const FINAL_CANCEL_LEVEL: u32 = 21;
const MAX_WAITING: usize = 256;
const CLUSTER_FAILURES: [&str; 5] =
    ["NODE_LOST", "PREEMPTED", "GPU_FAULT", "SUPERVISOR_LOST", "GANG_FAILED"];

impl Model {
    pub fn apply(&mut self, index: u64, batch: &Batch) -> Vec<CommandResult> {
        self.index = index;
        self.now = self.now.max(batch.at);
        batch.commands.iter().map(|command| self.apply_command(command)).collect()
    }

    fn apply_command(&mut self, command: &Command) -> CommandResult {
        match command {
            Command::SubmitJob { spec, user, key, gc_epoch } => {
                if gc_epoch.is_some_and(|epoch| epoch != self.gc_epoch) {
                    return Err(String::from("the files were verified in an earlier epoch"));
                }
                return self.submit(spec, user, key).map(Some);
            }
            Command::CancelTasks { target } => self.cancel(*target)?,
            Command::HoldJob { job } => self.unfinished(*job)?.held = true,
            Command::ReleaseJob { job } => self.unfinished(*job)?.held = false,
            Command::RaiseFeatureLevel { level } => self.level = self.level.max(*level),
            Command::SetPriority {}
            | Command::SetStage {}
            | Command::SetProgress {}
            | Command::RecordPackages {}
            | Command::RecordDeletion {}
            | Command::SettleWorker {}
            | Command::DrainWorker {}
            | Command::ChangeTokens(_)
            | Command::ChangeSecrets(_)
            | Command::ChangeLab(_)
            | Command::SetRenewers {}
            | Command::DropRunLease {}
            | Command::RecordWarning {}
            | Command::RecordSilence {}
            | Command::SetCapabilities {} => {}
            Command::ChangeRules(change) => {
                if change["Set"].is_null() && change["Policy"].is_null() {
                    return Err(String::from(
                        "the model supports no rules but settings and the policy",
                    ));
                }
            }
            Command::ChangeBlobs(change) => {
                if change["AdvanceGcEpoch"]["from"] == self.gc_epoch {
                    self.gc_epoch += 1;
                }
            }
            Command::Once { key, command } => {
                if !self.done.contains(key) {
                    self.apply_command(command)?;
                    self.done.insert(key.clone());
                }
            }
            Command::Keyed { key, commands } => self.write(key, commands)?,
            Command::RegisterWorker { uuid, name, epoch, cpus, memory, gpus } => {
                let worker = Worker {
                    name: name.clone(),
                    uuid: uuid.clone(),
                    epoch: *epoch,
                    cpus: *cpus,
                    memory: *memory,
                    gpus: gpus.clone(),
                    connected: true,
                };
                self.register(worker)?;
            }
            Command::ForgetWorker { worker } => self.forget(*worker)?,
            Command::BeginGeneration {} => {
                self.workers.values_mut().for_each(|worker| worker.connected = false);
                self.last_job = ((self.last_job + JOB_ID_STEP / 2) / JOB_ID_STEP + 1) * JOB_ID_STEP;
                self.gc_epoch += GC_EPOCH_STEP;
            }
            Command::UpdateGpus { worker, epoch, gpus } => {
                self.worker(*worker, *epoch)?.gpus.clone_from(gpus);
                self.gpu_sizes.extend(gpus.iter().map(|gpu| (gpu.uuid.clone(), gpu.memory)));
            }
            Command::SilenceWorker { worker, epoch } => {
                self.worker(*worker, *epoch)?.connected = false
            }
            Command::ReconnectWorker { worker, epoch } => {
                self.worker(*worker, *epoch)?.connected = true
            }
            Command::PlaceTask { task, slices, prefetch } => {
                self.place(*task, slices, *prefetch)?
            }
            Command::StartPart { attempt, worker, epoch } => {
                self.start(*attempt, *worker, *epoch)?
            }
            Command::EndPart { attempt, worker, epoch, ending } => {
                self.live_part(*attempt, *worker, Some(*epoch))?;
                self.close(*attempt, *worker, ending);
                self.promote(*worker);
            }
            Command::ReleasePart { attempt, worker, epoch } => {
                let part = self.live_part(*attempt, *worker, Some(*epoch))?;
                if !part.running {
                    return Err(String::from("the part has not started"));
                }
                part.is_released = true;
                self.promote(*worker);
            }
            Command::GiveUpAttempt { attempt, worker } => {
                self.live_part(*attempt, *worker, None)?;
                if self.workers.get(worker).is_some_and(|worker| worker.connected) {
                    return Err(format!("worker {worker} is still connected"));
                }
                self.live_part(*attempt, *worker, None)?.is_given_up = true;
                self.close(*attempt, *worker, &lost());
                self.promote(*worker);
            }
            Command::ReinstateAttempt { attempt, worker, epoch } => {
                self.reinstate(*attempt, *worker, *epoch)?
            }
            Command::RecallAttempt { attempt } => {
                let attempt = self.active_attempt(*attempt)?;
                if attempt.waits.is_none() {
                    return Err(String::from("the attempt is not prefetched"));
                }
                attempt.stop = attempt.stop.max(Some(Stop::Recalled));
            }
            Command::RetireJobs { jobs } => {
                for job in jobs {
                    if let Some(job) = self.jobs.get_mut(job).filter(|job| job.is_finished()) {
                        job.retired = true;
                    }
                }
            }
        }
        Ok(None)
    }

    /// A write without commands only supersedes its own copies and its client's earlier writes.
    fn write(&mut self, key: &WriteKey, commands: &[Command]) -> Result<(), String> {
        if self.writes.contains(&key.id) {
            return Ok(());
        }
        if self.latest_writes.get(&key.client) >= Some(&key.number) {
            return Err(String::from("the write is superseded"));
        }
        if let Some(result) = commands.iter().map(|it| self.apply_command(it)).reduce(Result::or) {
            result?;
            self.writes.insert(key.id.clone());
        }
        self.latest_writes.insert(key.client.clone(), key.number);
        Ok(())
    }

    fn submit(&mut self, spec: &Value, user: &str, key: &str) -> Result<u64, String> {
        let body = serde_json::json!([spec, user]);
        if let Some((job, first)) = self.keys.get(key) {
            return if *first == body {
                Ok(*job)
            } else {
                Err(format!("{key} belongs to job {job}"))
            };
        }
        let asks_more = |list: &Value| list.as_array().is_some_and(|it| !it.is_empty());
        let is_new = asks_more(&spec["dependencies"]) || asks_more(&spec["retry"]["on"]);
        if is_new || !spec["begin"].is_null() {
            return Err(String::from(
                "the model does not support dependencies, begin times or retry conditions",
            ));
        }
        self.last_job += 1;
        let id = self.last_job;
        let indices = spec["array"]["indices"].as_str().map_or_else(|| vec![0], indices);
        let job = Job {
            name: spec["name"].as_str().unwrap_or_default().to_owned(),
            key: key.to_owned(),
            held: spec["held"].as_bool().unwrap_or_default(),
            tasks: indices.into_iter().map(|index| (index, Task::default())).collect(),
            has_lost_after: !spec["lost_after"].is_null(),
            retries: spec["retry"]["max"].as_u64().unwrap_or_default(),
            max_running: spec["array"]["max_running"].as_u64(),
            retired: false,
        };
        self.keys.insert(key.to_owned(), (id, body));
        self.jobs.insert(id, job);
        Ok(id)
    }

    fn cancel(&mut self, target: Target) -> Result<(), String> {
        let job = self.unfinished(target.job())?;
        let mut active = Vec::new();
        for (index, task) in &mut job.tasks {
            if matches!(target, Target::Task(only) if only.index != *index) {
                continue;
            }
            match task.status {
                Status::New | Status::Retrying { .. } => {
                    task.status = Status::Finished("CANCELLED")
                }
                Status::Active => {
                    let task_id = TaskId { job: target.job(), index: *index };
                    active.push(AttemptId { task: task_id, number: task.attempts });
                }
                Status::Finished(_) => {}
            }
        }
        job.clear_hold_if_finished();
        for id in active {
            let attempt = self.attempts.get_mut(&id).expect("an active task has an attempt");
            attempt.stop = attempt.stop.max(Some(Stop::Cancelled));
        }
        Ok(())
    }

    fn register(&mut self, new: Worker) -> Result<(), String> {
        let known = self.workers.iter().find(|(_, worker)| worker.uuid == new.uuid);
        let own = known.map(|(id, _)| *id);
        let old_epoch = known.map(|(_, worker)| worker.epoch);
        let others: Vec<u64> = self.workers.keys().copied().filter(|id| Some(*id) != own).collect();
        for other in &others {
            let worker = &self.workers[other];
            let is_idle = !self.active.iter().any(|id| self.has_live_part(*id, *other));
            let shares = |gpu: &Gpu| worker.gpus.iter().any(|own| own.uuid == gpu.uuid);
            let is_claimed = worker.name == new.name || new.gpus.iter().any(shares);
            if is_claimed && (worker.connected || !is_idle) {
                return Err(format!("another worker has the name or GPUs of {}", new.name));
            }
        }
        if old_epoch.is_some_and(|old| new.epoch < old) {
            return Err(String::from("stale epoch"));
        }
        self.workers.retain(|id, worker| Some(*id) == own || worker.name != new.name);
        let id = own.unwrap_or_else(|| {
            self.registered += 1;
            self.registered
        });
        if old_epoch.is_some_and(|old| new.epoch > old) {
            self.lose_attempts(id);
        }
        self.gpu_sizes.extend(new.gpus.iter().map(|gpu| (gpu.uuid.clone(), gpu.memory)));
        self.workers.insert(id, new);
        self.promote(id);
        Ok(())
    }

    fn forget(&mut self, id: u64) -> Result<(), String> {
        if self.workers.get(&id).ok_or("no such worker")?.connected {
            return Err(format!("worker {id} is still connected"));
        }
        self.lose_attempts(id);
        self.workers.remove(&id);
        Ok(())
    }

    fn lose_attempts(&mut self, worker: u64) {
        let on_it = |attempt: &&AttemptId| self.has_live_part(**attempt, worker);
        for attempt in self.active.iter().filter(on_it).copied().collect::<Vec<_>>() {
            self.close(attempt, worker, &lost());
        }
    }

    fn place(&mut self, id: TaskId, slices: &[Slice], prefetch: bool) -> Result<(), String> {
        let job = self.jobs.get(&id.job).filter(|job| !job.retired).ok_or("no such job")?;
        let task = job.tasks.get(&id.index).ok_or("no such task")?;
        let waits_for_attempt = matches!(task.status, Status::New | Status::Retrying { .. });
        if job.held || !waits_for_attempt {
            return Err(String::from("the task is not waiting for placement"));
        }
        let running = job.tasks.values().filter(|task| task.status == Status::Active).count();
        if job.max_running.is_some_and(|max| running as u64 >= max) {
            return Err(String::from("the array's concurrency limit is reached"));
        }
        let number = task.attempts + 1;
        let mut waits = false;
        let mut taken = BTreeSet::new();
        for slice in slices {
            let worker = self.worker(slice.worker, slice.epoch)?;
            if !worker.connected {
                return Err(String::from("the worker is unreachable"));
            }
            let fits = self.fits(slice);
            let may_prefetch = prefetch && slices.len() == 1 && self.may_prefetch(id, slice);
            if !(fits || may_prefetch) || !taken.insert(slice.worker) {
                return Err(String::from("insufficient capacity"));
            }
            waits = !fits;
        }
        if slices.is_empty() {
            return Err(String::from("the placement has no slices"));
        }
        let parts = slices.iter().map(|slice| Part {
            slice: slice.clone(),
            worker: self.workers[&slice.worker].name.clone(),
            running: false,
            end: None,
            is_given_up: false,
            is_released: false,
        });
        let attempt = Attempt {
            placed: self.index,
            parts: parts.collect(),
            stop: None,
            waits: waits.then_some(self.now),
        };
        let attempt_id = AttemptId { task: id, number };
        self.attempts.insert(attempt_id, attempt);
        self.active.insert(attempt_id);
        let task = self.task(id);
        task.attempts = number;
        task.status = Status::Active;
        Ok(())
    }

    /// Returns whether a task may be prefetched. It must queue behind an attempt of its own job that is at least as large, and no
    /// other job may have prefetched tasks on the worker.
    fn may_prefetch(&self, task: TaskId, slice: &Slice) -> bool {
        let here = || self.active.iter().filter(|id| self.has_live_part(**id, slice.worker));
        let is_ahead = |id: &AttemptId| {
            let attempt = &self.attempts[id];
            let mut parts = attempt.parts.iter().filter(|part| part.slice.worker == slice.worker);
            id.task.job == task.job
                && attempt.waits.is_none()
                && parts
                    .any(|part| part.slice.cpus >= slice.cpus && part.slice.memory >= slice.memory)
        };
        let waiting: Vec<_> = here().filter(|id| self.attempts[*id].waits.is_some()).collect();
        slice.gpus.is_empty()
            && waiting.len() < MAX_WAITING
            && waiting.iter().all(|id| id.task.job == task.job)
            && here().any(is_ahead)
    }

    fn fits(&self, slice: &Slice) -> bool {
        let Some(worker) = self.workers.get(&slice.worker) else { return false };
        let (mut cpus, mut memory) = (slice.cpus, slice.memory);
        let mut gpus: BTreeMap<&str, u64> = BTreeMap::new();
        let size = |uuid: &str| {
            let found = worker.gpus.iter().find(|gpu| gpu.uuid == uuid);
            found.map_or(0, |gpu| gpu.memory)
        };
        let mut grants: Vec<&Grant> = Vec::new();
        for id in &self.active {
            let attempt = &self.attempts[id];
            let live = attempt.parts.iter().filter(|part| part.end.is_none() && !part.is_released);
            for part in
                live.filter(|part| part.slice.worker == slice.worker && attempt.waits.is_none())
            {
                cpus += part.slice.cpus;
                memory += part.slice.memory;
                grants.extend(&part.slice.gpus);
            }
        }
        for grant in grants.into_iter().chain(&slice.gpus) {
            *gpus.entry(&grant.gpu).or_default() += grant.share.unwrap_or(size(&grant.gpu).max(1));
        }
        let requested = slice.gpus.iter();
        cpus <= worker.cpus
            && memory <= worker.memory
            && requested
                .clone()
                .all(|grant| grant.share != Some(0) && gpus[grant.gpu.as_str()] <= size(&grant.gpu))
    }

    fn start(&mut self, id: AttemptId, worker: u64, epoch: u64) -> Result<(), String> {
        let slice = self.live_part(id, worker, Some(epoch))?.slice.clone();
        if self.attempts[&id].waits.is_some() && !self.fits(&slice) {
            return Err(String::from("no capacity is free yet"));
        }
        self.live_part(id, worker, Some(epoch))?.running = true;
        self.active_attempt(id)?.waits = None;
        Ok(())
    }

    /// Makes a part that was given up live again, if its task still waits for the next attempt.
    fn reinstate(&mut self, id: AttemptId, worker: u64, epoch: u64) -> Result<(), String> {
        let mut attempt = self.attempts.get(&id).ok_or("no such attempt")?.clone();
        let task = self.task(id.task);
        if task.attempts != id.number || !matches!(task.status, Status::Retrying { .. }) {
            return Err(String::from("the task has finished or has a later attempt"));
        }
        let has_started = attempt.parts.iter().any(Part::has_run);
        let part = attempt.parts.iter_mut().find(|it| it.slice.worker == worker && it.is_given_up);
        let part = part.filter(|it| it.slice.epoch == epoch).ok_or("the part was not given up")?;
        if !self.worker(worker, epoch)?.connected || !(part.is_released || self.fits(&part.slice)) {
            return Err(String::from("the worker is unreachable or full"));
        }
        (part.end, part.is_given_up, part.running) = (None, false, has_started);
        let task = self.task(id.task);
        task.status = Status::Active;
        if attempt.stop != Some(Stop::Recalled) {
            task.cluster_failures = task.cluster_failures.saturating_sub(1);
        }
        self.attempts.insert(id, Attempt { waits: None, ..attempt });
        self.active.insert(id);
        Ok(())
    }

    fn close(&mut self, id: AttemptId, worker: u64, ending: &Outcome) {
        let index = self.index;
        let attempt = self.attempts.get_mut(&id).expect("the caller checked the id");
        let stop = attempt.stop;
        let mut parts = attempt.parts.iter_mut();
        let part =
            parts.find(|part| part.slice.worker == worker).expect("the caller checked the id");
        part.end = Some(End { index, ending: ending.clone(), stop });
        if attempt.parts.iter().any(|part| part.end.is_none()) {
            if ending.reason != "SUCCESS" {
                attempt.stop = attempt.stop.max(Some(Stop::GangFailed));
            }
            return;
        }
        self.active.remove(&id);
        let attempt = &self.attempts[&id];
        let ends = attempt.parts.iter().filter_map(|part| part.end.as_ref());
        let rank = |end: &&End| match end.ending.reason.as_str() {
            "SUCCESS" => 2,
            "GANG_FAILED" => 1,
            "NODE_LOST" | "GPU_FAULT" | "SUPERVISOR_LOST" => -1,
            _ => 0,
        };
        let first = ends.min_by_key(|end| (rank(end), end.index)).expect("an attempt has a part");
        let (reason, stop) = (first.ending.reason.clone(), attempt.stop);
        let retries = self.jobs[&id.task.job].retries;
        let is_cancelled = stop == Some(Stop::Cancelled) && self.level >= FINAL_CANCEL_LEVEL;
        let task = self.task(id.task);
        task.status = task.after(if is_cancelled { "USER" } else { &reason }, stop, retries);
        self.jobs.get_mut(&id.task.job).expect("a task has a job").clear_hold_if_finished();
    }

    /// Gives freed capacity to prefetched attempts, oldest first.
    fn promote(&mut self, worker: u64) {
        loop {
            let here = self.active.iter().filter(|id| self.has_live_part(**id, worker));
            let waiting = here.filter_map(|id| Some((self.attempts[id].waits?, *id)));
            let Some((_, id)) = waiting.min() else { return };
            if !self.fits(&self.attempts[&id].parts[0].slice.clone()) {
                return;
            }
            self.attempts.get_mut(&id).expect("listed").waits = None;
        }
    }

    fn unfinished(&mut self, id: u64) -> Result<&mut Job, String> {
        let job = self.jobs.get_mut(&id).filter(|job| !job.retired).ok_or("no such job")?;
        if job.is_finished() { Err(format!("job {id} has finished")) } else { Ok(job) }
    }

    fn worker(&mut self, id: u64, epoch: u64) -> Result<&mut Worker, String> {
        let worker = self.workers.get_mut(&id).ok_or("no such worker")?;
        if worker.epoch == epoch { Ok(worker) } else { Err(String::from("wrong epoch")) }
    }

    fn task(&mut self, id: TaskId) -> &mut Task {
        let job = self.jobs.get_mut(&id.job).expect("the caller checked the id");
        job.tasks.get_mut(&id.index).expect("the caller checked the id")
    }

    fn active_attempt(&mut self, id: AttemptId) -> Result<&mut Attempt, String> {
        if !self.active.contains(&id) {
            return Err(String::from("not the task's current attempt"));
        }
        Ok(self.attempts.get_mut(&id).expect("an active attempt is recorded"))
    }

    fn live_part(
        &mut self,
        id: AttemptId,
        worker: u64,
        epoch: Option<u64>,
    ) -> Result<&mut Part, String> {
        let mut parts = self.active_attempt(id)?.parts.iter_mut();
        let part = parts.find(|part| part.slice.worker == worker && part.end.is_none());
        let part = part.ok_or("the attempt has no live part on this worker")?;
        let fits = epoch.is_none_or(|epoch| epoch == part.slice.epoch);
        if fits { Ok(part) } else { Err(String::from("wrong epoch")) }
    }

    fn has_live_part(&self, id: AttemptId, worker: u64) -> bool {
        let mut parts = self.attempts[&id].parts.iter();
        parts.any(|part| part.slice.worker == worker && part.end.is_none())
    }

    /// Counts a job's tasks by their API state name.
    pub fn phases(&self, id: u64) -> BTreeMap<String, u64> {
        let mut phases = BTreeMap::new();
        let Some(job) = self.jobs.get(&id) else { return phases };
        for (index, task) in &job.tasks {
            let attempt =
                AttemptId { task: TaskId { job: id, index: *index }, number: task.attempts };
            let phase = match task.status {
                Status::Retrying { lost: true } => "RECOVERING",
                Status::New | Status::Retrying { lost: false } if job.held => "PENDING",
                Status::New | Status::Retrying { lost: false } => "QUEUED",
                Status::Active => self.phase_of(attempt),
                Status::Finished(phase) => phase,
            };
            *phases.entry(phase.to_owned()).or_default() += 1;
        }
        phases
    }

    fn phase_of(&self, id: AttemptId) -> &'static str {
        let live = || self.attempts[&id].parts.iter().filter(|part| part.end.is_none());
        let is_unreachable =
            |part: &Part| !self.workers.get(&part.slice.worker).is_some_and(|it| it.connected);
        if live().any(is_unreachable) {
            return "RECOVERING";
        }
        if live().any(|part| part.running) { "RUNNING" } else { "SCHEDULED" }
    }
}

impl Job {
    pub fn is_finished(&self) -> bool {
        self.tasks.values().all(|task| matches!(task.status, Status::Finished(_)))
    }

    fn clear_hold_if_finished(&mut self) {
        self.held &= !self.is_finished();
    }
}

impl Part {
    fn has_run(&self) -> bool {
        self.running || self.end.as_ref().is_some_and(|end| end.ending.exit_code.is_some())
    }
}

impl Status {
    fn retry_after(reason: &str) -> Status {
        Status::Retrying { lost: CLUSTER_FAILURES.contains(&reason) && reason != "PREEMPTED" }
    }
}

impl Task {
    fn after(&mut self, reason: &str, stop: Option<Stop>, retries: u64) -> Status {
        match (stop, reason) {
            (_, "SUCCESS") => return Status::Finished("COMPLETED"),
            (Some(Stop::Cancelled), _) => return Status::Finished("CANCELLED"),
            (Some(Stop::Recalled), _) => {
                return Status::retry_after(reason);
            }
            (Some(Stop::GangFailed) | None, _) => {}
        }
        if CLUSTER_FAILURES.contains(&reason) {
            self.cluster_failures += 1;
            let again = self.cluster_failures <= MAX_CLUSTER_FAILURES;
            return if again { Status::retry_after(reason) } else { Status::Finished("FAILED") };
        }
        if reason == "USER" {
            return Status::Finished("CANCELLED");
        }
        self.failures += 1;
        let again = self.failures <= retries;
        if again { Status::retry_after(reason) } else { Status::Finished("FAILED") }
    }
}

fn lost() -> Outcome {
    Outcome { reason: String::from("NODE_LOST"), exit_code: None }
}

/// Parses an index set such as `0-4,7`.
fn indices(text: &str) -> Vec<u64> {
    let mut all = Vec::new();
    for range in text.split(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        if let (Ok(first), Ok(last)) = (first.parse(), last.parse::<u64>()) {
            all.extend(first..=last);
        }
    }
    all
}
