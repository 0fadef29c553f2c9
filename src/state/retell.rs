//! Projects commands and their effects into cluster events for `drigs events`. All replicas produce the same events, and no
//! decision depends on them.

use crate::model::{
    Attempt, AttemptId, Ending, Gpu, GpuHealth, Grant, ClusterEvent, JobId, Note, RuleChange,
    TokenChange, EventKind, Worker, WorkerId, WorkerName, counted,
};
use crate::state::{Command, Event, Outcome, State, Target};

/// Values saved before a command is applied, to detect what the command changed.
struct Before {
    jobs_submitted: u64,
    worker: Option<Worker>,
}

impl State {
    /// Applies `command` and buffers its cluster events until [`State::take_changes`].
    pub(super) fn apply_and_tell(&mut self, command: Command) -> Outcome {
        let before = self.before(&command);
        let begin = self.told.len();
        if let Some(note) = self.asked(&command) {
            let job = note.job;
            self.tell(job, EventKind::Other(note));
        }
        let outcome = self.apply(command);
        match &outcome {
            Ok(events) => events.iter().for_each(|event| self.retell(&before, event)),
            Err(_) => self.told.truncate(begin),
        }
        outcome
    }

    pub(super) fn tell(&mut self, job: Option<JobId>, what: EventKind) {
        let user = job.and_then(|job| Some(self.jobs.get(&job)?.user.clone()));
        self.told.push(ClusterEvent { at: self.counters.now, user, what });
    }

    pub(super) fn tell_start(&mut self, attempt: AttemptId, parts: &Attempt) {
        let workers = self.names_of(parts);
        self.tell(Some(attempt.task.job), EventKind::Started { attempt, workers });
    }

    pub(super) fn tell_end(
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
            message: ending.message.clone(),
            ..Ending::new(ending.reason, ending.at)
        };
        self.tell(Some(attempt.task.job), EventKind::Ended { attempt, workers, ending, again });
    }

    fn names_of(&self, attempt: &Attempt) -> Vec<WorkerName> {
        attempt.parts.iter().map(|part| self.name_of(part.slice.worker)).collect()
    }

    fn name_of(&self, worker: WorkerId) -> WorkerName {
        let row = self.workers.get(&worker);
        row.map_or_else(|| WorkerName::new(worker.to_string()), |row| row.name.clone())
    }

    fn before(&self, command: &Command) -> Before {
        let mut worker = None;
        if let Command::RegisterWorker(it) = command {
            worker = self.worker_of(it.uuid).map(|(_, worker)| worker.clone());
        } else if let Command::UpdateGpus { worker: id, .. } = command {
            worker = self.workers.get(id).cloned();
        }
        Before { jobs_submitted: self.counters.jobs_submitted, worker }
    }

    /// Returns the cluster event that records a user's or operator's request, if `command` has one.
    fn asked(&self, command: &Command) -> Option<Note> {
        let job = |event, job: JobId, text| Note { job: Some(job), ..Note::new(event, text) };
        let by = |note, by: &_| Note { by: Some(Clone::clone(by)), ..note };
        let worker = |event, id: &WorkerId, more: &str| {
            let name = self.name_of(*id);
            Note { text: format!("{name}{more}"), worker: Some(name), ..Note::new(event, "") }
        };
        Some(match command {
            Command::Once { key, .. } if self.keys.contains(key) => return None,
            Command::Once { command, .. } => return self.asked(command),
            Command::CancelTasks { target, by: who } => {
                by(job("CANCEL", target.job(), format!("{} by {who}", name(*target))), who)
            }
            Command::CancelInStates { target, states, by: who } => {
                let text = format!("{} (tasks in state {states}) by {who}", name(*target));
                by(job("CANCEL", target.job(), text), who)
            }
            Command::HoldJob { job: id, by: who } => {
                by(job("HOLD", *id, format!("job {id} by {who}")), who)
            }
            Command::ReleaseJob { job: id } => job("RELEASE", *id, format!("job {id}")),
            Command::RequeueTasks { target } => job("REQUEUE", target.job(), name(*target)),
            Command::SetPriority { job: id, priority } => {
                job("PRIORITY", *id, format!("job {id}: {priority}"))
            }
            Command::DrainWorker { worker: id, reason } => {
                worker("WORKER_DRAINING", id, &format!(": {reason}"))
            }
            Command::ResumeWorker { worker: id } => worker("WORKER_RESUMED", id, ""),
            Command::ForgetWorker { worker: id } => worker("WORKER_FORGOTTEN", id, ""),
            Command::VacateWorker { worker: id, .. } => {
                let more = ": the machine is shutting down; its tasks are requeued";
                worker("WORKER_LEAVING", id, more)
            }
            Command::PutQueue { name, .. } => Note::new("QUEUE", format!("queue {name}")),
            Command::ChangeRules(change) => Note::new("RULES", rule(change)),
            Command::ChangeTokens(change) => Note::new("TOKEN", token(change)),
            Command::BeginGeneration { .. } => {
                Note::new("RECOVERED", "the cluster was recovered, or restored from a backup")
            }
            Command::RaiseFeatureLevel { level } => {
                Note::new("UPGRADED", format!("feature level {level}"))
            }
            Command::SubmitJob(_)
            | Command::RegisterWorker(_)
            | Command::StartPart { .. }
            | Command::EndPart { .. }
            | Command::UpdateGpus { .. }
            | Command::PlaceTask(_)
            | Command::SilenceWorker { .. }
            | Command::ReconnectWorker { .. }
            | Command::GiveUpAttempt { .. }
            | Command::RecallAttempt { .. }
            | Command::PreemptAttempt { .. }
            | Command::RetireJobs { .. }
            | Command::SettleWorker { .. } => return None,
        })
    }

    fn retell(&mut self, before: &Before, event: &Event) {
        match event {
            // A lower id belongs to a repeated submission.
            Event::JobSubmitted(id) if id.0 > before.jobs_submitted => {
                let Some(job) = self.jobs.get(id) else { return };
                let (name, user) = (job.spec.name.clone(), job.user.clone());
                let tasks = job.spec.tasks();
                self.tell(Some(*id), EventKind::Submitted { job: *id, name, user, tasks });
            }
            Event::JobFinished(job, state) => {
                self.tell(Some(*job), EventKind::Finished { job: *job, state: *state });
            }
            Event::WorkerRegistered(id) => {
                self.tell_arrival(*id, before.worker.as_ref());
                self.tell_health(*id, before.worker.as_ref());
            }
            Event::GpusUpdated(id) => self.tell_health(*id, before.worker.as_ref()),
            Event::WorkerSilent(id) => self.tell_of_worker(*id, "WORKER_SILENT", ""),
            Event::WorkerBack(id) => self.tell_of_worker(*id, "WORKER_BACK", ""),
            // Requests and attempt changes were already emitted. The other events are internal.
            Event::JobSubmitted(_)
            | Event::JobHeld(_)
            | Event::JobReleased(_)
            | Event::JobUnblocked(_)
            | Event::JobRetired(_)
            | Event::PriorityChanged(_)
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
    fn tell_arrival(&mut self, id: WorkerId, before: Option<&Worker>) {
        let Some(worker) = self.workers.get(&id) else { return };
        match before {
            None => {
                let (cpus, gpus) = (counted(worker.cpus, "CPU"), counted(worker.gpus.len(), "GPU"));
                let more = format!(": {cpus}, {gpus}");
                self.tell_of_worker(id, "WORKER_JOINED", &more);
            }
            Some(before) if before.epoch < worker.epoch => {
                self.tell_of_worker(id, "WORKER_BACK", ": the machine rebooted");
            }
            Some(before) if !before.is_connected() => {
                self.tell_of_worker(id, "WORKER_BACK", "");
            }
            Some(_) => {}
        }
    }

    fn tell_of_worker(&mut self, id: WorkerId, event: &'static str, more: &str) {
        let name = self.name_of(id);
        let text = format!("{name}{more}");
        self.tell(None, EventKind::Other(Note { worker: Some(name), ..Note::new(event, text) }));
    }

    /// Emits an event for each GPU that entered or left quarantine.
    fn tell_health(&mut self, id: WorkerId, before: Option<&Worker>) {
        let Some(worker) = self.workers.get(&id) else { return };
        let mut notes = Vec::new();
        for gpu in &worker.gpus {
            let old = before.and_then(|it| it.gpus.iter().find(|old| old.uuid == gpu.uuid));
            let was_healthy = old.is_none_or(Gpu::is_healthy);
            let place = format!("gpu-{} of {}", gpu.index, worker.name);
            let (event, text) = match &gpu.health {
                GpuHealth::Quarantined { reason } if was_healthy => {
                    ("GPU_QUARANTINED", format!("{place}: {reason}"))
                }
                GpuHealth::Healthy if !was_healthy => ("GPU_RELEASED", place),
                _ => continue,
            };
            notes.push(Note { worker: Some(worker.name.clone()), ..Note::new(event, text) });
        }
        notes.into_iter().for_each(|note| self.tell(None, EventKind::Other(note)));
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
        RuleChange::Book { name, .. } => format!("reservation {name}"),
        RuleChange::Unbook { name } => format!("reservation {name} deleted"),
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
