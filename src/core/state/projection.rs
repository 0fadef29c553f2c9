//! Derives the event history that `drigs events` shows from the applied commands. All replicas produce the same events, which are
//! only informational.

use crate::model::{
    Attempt, AttemptId, ClusterEvent, Ending, EventKind, Gpu, GpuHealth, Grant, Job, JobId, Note,
    RuleChange, TokenChange, Worker, WorkerId, WorkerName, counted,
};
use crate::state::{Command, Event, Outcome, State, Target};

/// The values that are saved before a command is applied, and compared afterwards to find which cluster events it caused. They are
/// the number of submitted jobs, and the record of the worker that the command affects.
struct Before {
    jobs_submitted: u64,
    worker: Option<Worker>,
}

impl State {
    /// Applies `command` and buffers its cluster events until [`State::take_changes`].
    pub(super) fn apply_and_emit(&mut self, command: Command) -> Outcome {
        if let Command::Keyed { key, commands } = command {
            return self.apply_keyed(key, commands, Self::apply_and_emit);
        }
        let worker = match &command {
            Command::RegisterWorker(it) => {
                self.worker_of(it.uuid).map(|(_, worker)| worker.clone())
            }
            Command::UpdateGpus { worker, .. } => self.workers.get(worker).cloned(),
            _ => None,
        };
        let before = Before { jobs_submitted: self.counters.jobs_submitted, worker };
        let begin = self.new_events.len();
        if let Some(note) = self.request_event(&command) {
            let job = note.job;
            self.emit(job, EventKind::Other(note));
        }
        let outcome = self.apply(command);
        match &outcome {
            Ok(events) => events.iter().for_each(|event| self.project(&before, event)),
            Err(_) => self.new_events.truncate(begin),
        }
        outcome
    }

    pub(super) fn emit(&mut self, job: Option<JobId>, what: EventKind) {
        let user = job.and_then(|job| Some(self.jobs.get(&job)?.user.clone()));
        self.new_events.push(ClusterEvent { at: self.counters.now, user, what });
    }

    pub(super) fn emit_start(&mut self, attempt: AttemptId, parts: &Attempt) {
        let workers = self.names_of(parts);
        self.emit(Some(attempt.task.job), EventKind::Started { attempt, workers });
    }

    pub(super) fn emit_end(
        &mut self,
        attempt: AttemptId,
        parts: &Attempt,
        ending: &Ending,
        again: bool,
    ) {
        let workers = self.names_of(parts);
        // Omit the log tail, because many events are kept in memory.
        let ending = Ending {
            exit_code: ending.exit_code,
            signal: ending.signal,
            message: ending.display_message(),
            ..Ending::new(ending.reason, ending.at)
        };
        self.emit(Some(attempt.task.job), EventKind::Ended { attempt, workers, ending, again });
    }

    fn names_of(&self, attempt: &Attempt) -> Vec<WorkerName> {
        attempt.parts.iter().map(|part| self.name_of(part.slice.worker)).collect()
    }

    fn name_of(&self, worker: WorkerId) -> WorkerName {
        let row = self.workers.get(&worker);
        row.map_or_else(|| WorkerName::new(worker.to_string()), |row| row.name.clone())
    }

    /// Returns the cluster event that records a user's or operator's request, if `command` has one.
    fn request_event(&self, command: &Command) -> Option<Note> {
        let job = |event, job: JobId, text| Note { job: Some(job), ..Note::new(event, text) };
        let by = |note, by: &_| Note { by: Some(Clone::clone(by)), ..note };
        let worker = |event, id: &WorkerId, detail: &str| {
            let name = self.name_of(*id);
            Note { text: format!("{name}{detail}"), worker: Some(name), ..Note::new(event, "") }
        };
        Some(match command {
            Command::Once { key, .. } if self.key_use(key).is_some() => return None,
            Command::Once { command, .. } => return self.request_event(command),
            Command::CancelTasks { target, by: user } => {
                by(job("CANCEL", target.job(), format!("{} by {user}", name(*target))), user)
            }
            Command::CancelInStates { target, states, by: user } => {
                let text = format!("{} (tasks in state {states}) by {user}", name(*target));
                by(job("CANCEL", target.job(), text), user)
            }
            Command::HoldJob { job: id, by: user } => {
                by(job("HOLD", *id, format!("job {id} by {user}")), user)
            }
            Command::ReleaseJob { job: id } => job("RELEASE", *id, format!("job {id}")),
            Command::RequeueTasks { target } => job("REQUEUE", target.job(), name(*target)),
            Command::RequeueInStates { target, states } => {
                job("REQUEUE", target.job(), format!("{} (tasks in state {states})", name(*target)))
            }
            Command::UpdateJob { job: id, update, by: user } => {
                by(job("UPDATE", *id, format!("job {id} by {user}: {update}")), user)
            }
            Command::DeleteQueue { name } => Note::new("QUEUE", format!("queue {name} deleted")),
            Command::SetPriority { job: id, priority } => {
                job("PRIORITY", *id, format!("job {id}: {priority}"))
            }
            Command::DrainWorker { worker: id, reason } => {
                worker("WORKER_DRAINING", id, &format!(": {reason}"))
            }
            Command::ResumeWorker { worker: id } => worker("WORKER_RESUMED", id, ""),
            Command::ForgetWorker { worker: id } => worker("WORKER_FORGOTTEN", id, ""),
            Command::VacateWorker { worker: id, .. } => {
                let detail = ": the machine is shutting down; its tasks are requeued";
                worker("WORKER_LEAVING", id, detail)
            }
            Command::ReinstateAttempt { attempt, worker: id, .. } => {
                let text = format!("{attempt}: {} returned with its result", self.name_of(*id));
                job("REINSTATED", attempt.task.job, text)
            }
            Command::RecordExpiry { attempt, worker: id } => {
                let name = self.name_of(*id);
                let text = Job::expiry_notice(*attempt, &name);
                Note { worker: Some(name), ..job("EXPIRED", attempt.task.job, text) }
            }
            Command::RecordDeletion { attempt, worker: id } => {
                let name = self.name_of(*id);
                let text = Job::deletion_notice(*attempt, &name, self.counters.feature_level);
                Note { worker: Some(name), ..job("FILES_DELETED", attempt.task.job, text) }
            }
            Command::SetAsleep { job: id, tasks, asleep } => {
                let event = if *asleep { "SLEEP" } else { "WAKE" };
                job(event, *id, format!("job {id}, {}", counted(tasks.len(), "task")))
            }
            Command::SetReader { job: id, reader, allow, .. } => {
                let event = if *allow { "GRANTED" } else { "REVOKED" };
                job(event, *id, format!("job {id}, read access for {reader}"))
            }
            Command::PutQueue { name, .. } => Note::new("QUEUE", format!("queue {name}")),
            Command::ChangeRules(change) => Note::new("RULES", rule(change)),
            Command::ChangeTokens(change) => Note::new("TOKEN", token(change)),
            Command::RemoveUser { user } => Note::new("RULES", format!("user {user} removed")),
            Command::BeginGeneration { .. } => {
                Note::new("RECOVERED", "the cluster was recovered, or restored from a backup")
            }
            Command::RaiseFeatureLevel { level } => {
                Note::new("UPGRADED", format!("feature level {level}"))
            }
            Command::SubmitJob(_)
            | Command::Keyed { .. }
            | Command::SetTimeBack { .. }
            | Command::SubmitJobWithFiles { .. }
            | Command::SetCapabilities { .. }
            | Command::ChangeBlobs(_)
            | Command::ChangeSecrets(_)
            | Command::ChangeDatasets(_)
            | Command::ChangeLab(_)
            | Command::EndDataWait { .. }
            | Command::AddDirectoryWorkers { .. }
            | Command::StopAsleep { .. }
            | Command::ChangeNotifications(_)
            | Command::RegisterWorker(_)
            | Command::StartPart { .. }
            | Command::EndPart { .. }
            | Command::UpdateGpus { .. }
            | Command::PlaceTask(_)
            | Command::SilenceWorker { .. }
            | Command::ReconnectWorker { .. }
            | Command::SetRenewers { .. }
            | Command::DropRunLease { .. }
            | Command::ReleasePart { .. }
            | Command::SetStage { .. }
            | Command::SetProgress { .. }
            | Command::RecordPackages { .. }
            | Command::RecordWarning { .. }
            | Command::RecordSilence { .. }
            | Command::GiveUpAttempt { .. }
            | Command::RecallAttempt { .. }
            | Command::PreemptAttempt { .. }
            | Command::RetireJobs { .. }
            | Command::SettleWorker { .. } => return None,
        })
    }

    fn project(&mut self, before: &Before, event: &Event) {
        match event {
            // A lower id belongs to a repeated submission.
            Event::JobSubmitted(id) if id.0 > before.jobs_submitted => {
                let Some(job) = self.jobs.get(id) else { return };
                let (name, user) = (job.spec.name.clone(), job.user.clone());
                let tasks = job.spec.tasks();
                self.emit(Some(*id), EventKind::Submitted { job: *id, name, user, tasks });
            }
            Event::JobFinished(job, state) => {
                self.emit(Some(*job), EventKind::Finished { job: *job, state: *state });
            }
            Event::WorkerRegistered(id) => {
                self.emit_registration(*id, before.worker.as_ref());
                self.emit_gpu_health(*id, before.worker.as_ref());
            }
            Event::GpusUpdated(id) => self.emit_gpu_health(*id, before.worker.as_ref()),
            Event::WorkerSilent(id) => {
                self.emit_worker_event(*id, "WORKER_SILENT", ": unreachable")
            }
            Event::WorkerBack(id) => self.emit_worker_event(*id, "WORKER_BACK", ": reconnected"),
            // Requests and attempt changes were already emitted. The other events are internal.
            Event::JobSubmitted(_)
            | Event::JobHeld(_)
            | Event::JobReleased(_)
            | Event::JobUnblocked(_)
            | Event::JobRetired(_)
            | Event::PriorityChanged(_)
            | Event::JobUpdated(_)
            | Event::TaskRequeued(_)
            | Event::TasksQueuedAgain(..)
            | Event::TaskEnded(..)
            | Event::AttemptPlaced(_)
            | Event::AttemptPromoted(_)
            | Event::AttemptStarted(_)
            | Event::AttemptEnded(..)
            | Event::AttemptStopping(_)
            | Event::WorkerDraining(_)
            | Event::WorkerResumed(_)
            | Event::WorkerForgotten(_)
            | Event::QueueChanged(_)
            | Event::RulesChanged
            | Event::TokensChanged
            | Event::FeatureLevelRaised(_)
            | Event::GenerationBegun
            | Event::WorkerSettled(_) => {}
        }
    }

    /// Emits an event when a worker joins or returns, but not when it only re-registers with a new leader.
    fn emit_registration(&mut self, id: WorkerId, before: Option<&Worker>) {
        let Some(worker) = self.workers.get(&id) else { return };
        match before {
            None => {
                let (cpus, gpus) = (counted(worker.cpus, "CPU"), counted(worker.gpus.len(), "GPU"));
                let detail = format!(": {cpus}, {gpus}");
                self.emit_worker_event(id, "WORKER_JOINED", &detail);
            }
            Some(before) if before.epoch < worker.epoch => {
                self.emit_worker_event(id, "WORKER_BACK", ": the machine rebooted");
            }
            Some(before) if !before.is_connected() => {
                self.emit_worker_event(id, "WORKER_BACK", ": reconnected");
            }
            Some(_) => {}
        }
    }

    fn emit_worker_event(&mut self, id: WorkerId, event: &'static str, detail: &str) {
        let name = self.name_of(id);
        let text = format!("{name}{detail}");
        self.emit(None, EventKind::Other(Note { worker: Some(name), ..Note::new(event, text) }));
    }

    /// Emits an event for each GPU that entered or left quarantine.
    fn emit_gpu_health(&mut self, id: WorkerId, before: Option<&Worker>) {
        let Some(worker) = self.workers.get(&id) else { return };
        let mut notes = Vec::new();
        for gpu in &worker.gpus {
            let old = before.and_then(|it| it.gpus.iter().find(|old| old.uuid == gpu.uuid));
            let was_healthy = old.is_none_or(Gpu::is_healthy);
            let was_waiting = old.is_some_and(Gpu::is_waiting);
            let label = format!("gpu-{} of {}", gpu.index, worker.name);
            let (event, text) = match &gpu.health {
                // A slow driver can make a GPU wait after every job.
                GpuHealth::Quarantined { .. }
                    if gpu.is_waiting() && (was_healthy || was_waiting) =>
                {
                    continue;
                }
                GpuHealth::Quarantined { .. } if gpu.is_waiting() => ("GPU_RELEASED", label),
                GpuHealth::Quarantined { reason } if was_healthy || was_waiting => {
                    let event = gpu.withheld_for().map_or("GPU_QUARANTINED", |_| "GPU_WITHHELD");
                    (event, format!("{label}: {reason}"))
                }
                GpuHealth::Healthy if !was_healthy && !was_waiting => ("GPU_RELEASED", label),
                _ => continue,
            };
            notes.push(Note { worker: Some(worker.name.clone()), ..Note::new(event, text) });
        }
        notes.into_iter().for_each(|note| self.emit(None, EventKind::Other(note)));
    }
}

fn name(target: Target) -> String {
    match target {
        Target::Job(job) => format!("job {job}"),
        Target::Task(task) => format!("task {task}"),
    }
}

fn rule(change: &RuleChange) -> String {
    match change {
        RuleChange::Policy(policy) => format!("policy {policy}"),
        RuleChange::User { name, .. } => format!("quota of {name}"),
        RuleChange::Role { name, role } => format!("role of {name}: {role}"),
        RuleChange::Book { name, .. } => format!("reservation {name}"),
        RuleChange::Unbook { name } => format!("reservation {name} deleted"),
        RuleChange::Set(setting) => setting.to_string(),
    }
}

fn token(change: &TokenChange) -> String {
    match change {
        TokenChange::Create { name, grant: Grant::Person { user, role }, .. } => {
            format!("{name} created for {user} ({role})")
        }
        TokenChange::Create { name, grant: Grant::Join { .. } | Grant::Worker { .. }, .. } => {
            format!("{name} created for workers")
        }
        TokenChange::Revoke { name } => format!("{name} revoked"),
        TokenChange::Enrol { by, worker, .. } => format!("worker {worker} joined with token {by}"),
    }
}
