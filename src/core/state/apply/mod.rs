//! Applies commands to the state. Each file handles one family of commands.

mod attempts;
mod blobs;
mod conditions;
mod datasets;
mod failover;
mod files;
mod findings;
mod gang_uploads;
mod generation;
mod gpu_faults;
mod jobs;
mod keys;
mod lab;
mod late_results;
mod notify;
mod output_files;
mod packages;
mod queues;
mod readers;
mod refusals;
mod remote;
mod resume;
mod retries;
mod rules;
mod secrets;
mod sleep;
mod stages;
mod tenancy;
mod time;
mod tokens;
mod update;
mod users;
mod vram;
mod workers;

pub use self::{attempts::MAX_PREFETCHED, keys::MAX_KEYS_IN_MEMORY, users::MAX_UNFINISHED_JOBS};
use crate::level::CLOCK_RESET_LEVEL;
use crate::model::{Job, JobId, StateSet, Task, TaskId, TaskStatus, Timestamp, Worker, WorkerId};
use crate::state::{Batch, Command, Outcome, Rejection, State, Touched};

impl State {
    /// Applies one committed log entry: every replica calls this with the same batches in the same order.
    pub fn apply_batch(&mut self, batch: Batch) -> Vec<Outcome> {
        self.advance(batch.at.before(self.counters.time_shifts.set_back));
        let outcomes = batch.commands.into_iter().map(|it| self.apply_and_emit(it)).collect();
        self.archive_keys();
        outcomes
    }

    /// Advances the state's clock monotonically and expires old idempotency keys.
    pub fn advance(&mut self, at: Timestamp) {
        self.counters.retention_lag = self.retention_lag(at);
        if self.counters.feature_level >= CLOCK_RESET_LEVEL {
            self.counters.time_shifts.record(self.counters.now, at);
        }
        self.counters.now = self.counters.now.max(at);
        self.expire_keys();
    }

    /// Applies one command.
    ///
    /// # Errors
    /// The command is invalid in the current state. It changes nothing, and every replica rejects it in the same way.
    pub fn apply(&mut self, command: Command) -> Outcome {
        let (is_write, is_automatic) = (command.is_user_write(), self.is_automatic(&command));
        let jobs_before = command.is_submission().then_some(self.counters.jobs_submitted);
        let mut events = self.dispatch(command)?;
        if is_write && jobs_before != Some(self.counters.jobs_submitted) {
            self.record_user_write(is_automatic);
        }
        self.resolve_conditions(&mut events);
        Ok(events)
    }

    fn dispatch(&mut self, command: Command) -> Outcome {
        match command {
            Command::SubmitJob(submission) => self.submit_job(*submission, None),
            Command::SubmitJobWithFiles { submission, gc_epoch } => {
                self.submit_job(*submission, Some(gc_epoch))
            }
            Command::CancelTasks { target, by: _ } => self.cancel_tasks(target, StateSet::ALL),
            Command::CancelInStates { target, states, by: _ } => self.cancel_tasks(target, states),
            Command::HoldJob { job, by } => self.hold_job(job, by),
            Command::ReleaseJob { job } => self.release_job(job),
            Command::RequeueTasks { target } => self.requeue_tasks(target, StateSet::ALL),
            Command::RequeueInStates { target, states } => self.requeue_tasks(target, states),
            Command::UpdateJob { job, update, by: _ } => self.update_job(job, &update),
            Command::DeleteQueue { name } => self.delete_queue(name),
            Command::SetPriority { job, priority } => self.set_priority(job, priority),
            Command::Once { key, job, command } => self.apply_once(key, job, *command),
            Command::Keyed { key, commands } => self.apply_keyed(key, commands, Self::apply),
            Command::SetTimeBack { to } => self.set_time_back(to),
            Command::RegisterWorker(registration) => self.register_worker(registration),
            Command::SetCapabilities { worker, epoch, capabilities } => {
                self.set_capabilities(worker, epoch, capabilities)
            }
            Command::StartPart { attempt, worker, epoch } => {
                self.start_part(attempt, worker, epoch)
            }
            Command::EndPart { attempt, worker, epoch, ending } => {
                self.end_part(attempt, worker, epoch, ending)
            }
            Command::ReleasePart { attempt, worker, epoch } => {
                self.release_part(attempt, worker, epoch)
            }
            Command::SetStage { attempt, worker, stage } => self.set_stage(attempt, worker, stage),
            Command::SetProgress { attempt, worker, progress } => {
                self.set_progress(attempt, worker, progress)
            }
            Command::RecordPackages { attempt, list } => self.record_packages(attempt, list),
            Command::RecordExpiry { .. } => Ok(Vec::new()),
            Command::RecordDeletion { attempt, worker } => self.record_deletion(attempt, worker),
            Command::UpdateGpus { worker, epoch, gpus } => self.update_gpus(worker, epoch, gpus),
            Command::PlaceTask(placement) => self.place_task(placement),
            Command::SilenceWorker { worker, epoch } => self.mark_unreachable(worker, epoch),
            Command::ReconnectWorker { worker, epoch } => self.reconnect_worker(worker, epoch),
            Command::SetRenewers { worker, controllers, confirmed } => {
                self.set_renewers(worker, controllers, confirmed)
            }
            Command::DropRunLease { attempt, worker } => self.drop_run_lease(attempt, worker),
            Command::RecordWarning { attempt, worker, text } => {
                self.record_warning(attempt, worker, &text)
            }
            Command::RecordSilence { worker, connection, silence } => {
                self.record_silence(worker, connection, silence)
            }
            Command::GiveUpAttempt { attempt, worker } => self.give_up_attempt(attempt, worker),
            Command::ReinstateAttempt { attempt, worker, epoch } => {
                self.reinstate_attempt(attempt, worker, epoch)
            }
            Command::RecallAttempt { attempt } => self.recall_attempt(attempt),
            Command::PreemptAttempt { attempt } => self.preempt_attempt(attempt),
            Command::VacateWorker { worker, epoch } => self.vacate_worker(worker, epoch),
            Command::ChangeRules(change) => self.change_rules(change),
            Command::ChangeTokens(change) => self.change_tokens(change),
            Command::ChangeBlobs(change) => self.change_blobs(change),
            Command::ChangeSecrets(change) => self.change_secrets(change),
            Command::ChangeDatasets(change) => self.change_datasets(change),
            Command::ChangeLab(change) => self.change_lab(change),
            Command::RemoveUser { user } => self.remove_user_for_good(user),
            Command::SetReader { job, owner, reader, allow } => {
                self.set_reader(job, owner, reader, allow)
            }
            Command::EndDataWait { job } => self.end_data_wait(job),
            Command::AddDirectoryWorkers { job, workers } => {
                self.add_directory_workers(job, &workers)
            }
            Command::SetAsleep { job, tasks, asleep } => self.set_asleep(job, &tasks, asleep),
            Command::StopAsleep { attempt } => self.stop_asleep(attempt),
            Command::ChangeNotifications(change) => self.change_notifications(change),
            Command::RetireJobs { jobs } => Ok(self.retire_jobs(jobs)),
            Command::DrainWorker { worker, reason } => self.drain_worker(worker, reason),
            Command::ResumeWorker { worker } => self.resume_worker(worker),
            Command::ForgetWorker { worker } => self.forget_worker(worker),
            Command::PutQueue { name, queue } => Ok(self.put_queue(name, queue)),
            Command::BeginGeneration { adopted } => self.begin_generation(adopted),
            Command::SettleWorker { worker, epoch } => self.mark_reconciled(worker, epoch),
            Command::RaiseFeatureLevel { level } => self.raise_feature_level(level),
        }
    }

    fn now(&self) -> Timestamp {
        self.counters.now
    }

    fn job(&self, id: JobId) -> Result<&Job, Rejection> {
        self.jobs.get(&id).ok_or(Rejection::UnknownJob(id))
    }

    /// Writes a job's record and updates the indexes. All job updates must use this function.
    fn put_job(&mut self, id: JobId, job: Job) {
        if let Some(old) = self.jobs.get(&id) {
            self.indexes.remove_job(id, old);
        }
        self.indexes.add_job(id, &job);
        self.jobs.insert(id, job);
        self.refresh_pending(id);
    }

    /// Writes a task's record and updates the indexes. A finished task leaves memory and is kept only on disk. All task updates
    /// must use this function.
    fn put_task(&mut self, id: TaskId, task: Task) {
        let old = self.tasks.get(&id);
        if let Some(old) = old {
            self.indexes.remove_task(id, old);
        }
        for attempt in old.and_then(Task::attempt).into_iter().chain(task.attempt()) {
            for part in &attempt.parts {
                *self.assignment_versions.entry(part.slice.worker).or_default() += 1;
                self.feed.push(Touched::Room(part.slice.worker));
            }
        }
        match task.status {
            TaskStatus::Ended { .. } => self.tasks.archive(&id, task),
            TaskStatus::Queued { .. } | TaskStatus::Active(_) => {
                self.indexes.add_task(id, &task);
                self.tasks.insert(id, task);
            }
        }
        self.refresh_pending(id.job);
    }

    /// Writes a worker's record and updates the indexes. All worker updates must use this function.
    fn put_worker(&mut self, id: WorkerId, worker: Worker) {
        self.alert_on_worker_change(id, &worker);
        if let Some(before) = self.workers.get(&id) {
            self.indexes.remove_worker(id, before);
        }
        self.indexes.add_worker(id, &worker);
        self.workers.insert(id, worker);
        self.feed.push(Touched::Worker(id));
    }

    fn delete_worker(&mut self, id: WorkerId) {
        if let Some(before) = self.workers.get(&id) {
            self.indexes.remove_worker(id, before);
        }
        self.workers.delete(&id);
        self.feed.push(Touched::Worker(id));
    }

    fn refresh_pending(&mut self, id: JobId) {
        self.feed.push(Touched::Job(id));
        let Some(job) = self.jobs.get(&id) else { return };
        if !job.queued.is_empty() || self.requeued_of(id).next().is_some() {
            self.indexes.pending.insert(id, ());
        } else {
            self.indexes.pending.remove(id);
        }
    }
}
