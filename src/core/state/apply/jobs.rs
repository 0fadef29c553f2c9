//! Commands that submit and manage jobs.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    iter,
    sync::Arc,
};

use crate::level::NAMED_DEPENDENCIES;
use crate::level::{EXISTING_LABS, SHELL_LEVEL};
use crate::level::{
    FIRST_LEVEL, PER_USER_KEYS, PRIVACY_LEVEL, PROTECTION_LEVEL, REQUEUE_DEPENDENCIES,
    REQUEUE_FILES, RETENTION_LEVEL, RULES, SHARED_CLUSTER_LEVEL, WORKER_TIMES,
};
use crate::model::exports::Sealed;
use crate::model::submit_context::{
    ADDED_UNASKED, DEFAULT_CPUS, NEEDS_DIRECTORY, SEALED_VARIABLES,
};
use crate::model::{
    Attempt, AttemptId, Collect as _, DEFAULT_FAILOVER, DependencyKind, EndReason, Ending,
    FirstFailure, GpuFaults, Hold, IdempotencyKey, IndexSet, Job, JobId, JobSpec, Millis,
    QueueName, StateSet, StopReason, Task, TaskId, TaskState, TaskStatus, UserName,
};
use crate::state::{
    Command, Conflict, Digest, Event, Outcome, Rejection, State, SubmitJob, Target, Touched,
};

/// First [feature level](crate::level) that refuses to requeue a task while it is being cancelled. Earlier levels silently ignore
/// the request.
const NO_REQUEUE_OF_CANCELLED: u32 = 3;
/// Number of the newest jobs with which a job can share its variables.
const MAX_COMPARED_JOBS: usize = 256;

impl State {
    pub(super) fn submit_job(&mut self, submission: SubmitJob, gc_epoch: Option<u64>) -> Outcome {
        let SubmitJob { mut spec, user, key, preferred, fallback } = submission;
        // A commit, a `touch` or an ignored file between two tries of one submission does not make it another request.
        let file_times = spec.remote.as_mut().and_then(|it| it.file_times.take());
        let added_files = spec.take_added_files();
        let left_out = spec.project.as_mut().map(|it| std::mem::take(&mut it.left_out));
        let git = spec.take_git();
        let mut origin = Vec::new();
        if self.counters.feature_level >= EXISTING_LABS {
            origin = spec.take_origin();
            origin.extend(spec.env.remove_entry(DEFAULT_CPUS));
        }
        if self.counters.feature_level >= SHELL_LEVEL {
            if let Some(shared) = Sealed::of(&spec).and_then(|it| self.shared_variables(it, &user))
            {
                spec.env.insert(SEALED_VARIABLES.to_owned(), shared);
            }
            origin.extend(ADDED_UNASKED.iter().filter_map(|it| spec.env.remove_entry(*it)));
        }
        let whole = Digest::of(&(&spec, &user));
        let (own_key, digest) = match self.counters.feature_level >= PER_USER_KEYS {
            true => (key.scoped_to(&user), digest_without_begin(&spec, &user).unwrap_or(whole)),
            false => (key.clone(), whole),
        };
        // Keys stored before feature level 7 are not scoped to a user.
        if let Some(first) = self.key_use(&own_key).or_else(|| self.key_use(&key)) {
            return match [digest, whole].contains(&first.digest) {
                true => Ok(vec![Event::JobSubmitted(first.job)]),
                false => Err(Rejection::KeyReused { key, job: first.job }),
            };
        }
        self.check_job(&spec, &user)?;
        self.check_upload_limit(&spec)?;
        if spec.remote().files.is_some() {
            self.check_gc_epoch(gc_epoch)?;
        }

        let now = self.now();
        let id = JobId(self.counters.jobs_submitted + 1);
        self.counters.jobs_submitted += spec.reserved_ids();
        self.counters.task_numbers += spec.reserved_ids() - 1;
        self.put_key(own_key, id, digest);
        spec.time_limit = self.time_limit_in_queue(&spec);
        self.pin_versions(&mut spec, &user);
        spec.env.extend(origin);
        if let Some(paths) = left_out.filter(|it| !it.is_empty()) {
            spec.project_mut().left_out = paths;
        }
        if !added_files.is_empty() {
            spec.project_mut().added_files = added_files;
        }
        spec.remote.iter_mut().for_each(|it| it.file_times = file_times);
        if git.is_some() {
            spec.project_mut().git = git;
        }
        // Decoding leaves spare capacity, and a million jobs can be in memory. mimalloc ignores `shrink_to_fit` for small blocks.
        spec.command = spec.command.drain(..).collect();
        let mut job = Job::new(spec, user, now);
        job.preferred = (!preferred.is_empty()).then(|| Arc::new(preferred));
        job.fallback = fallback.filter(|_| !job.spec.project().datasets.is_empty()).map(Arc::new);
        if let Some((_, previous)) = self.jobs.iter().next_back() {
            job.share_names(previous);
        }
        self.await_output(&mut job);
        let (blockers, failed) = self.new_blockers(id, &job);
        job.blockers = blockers;
        self.indexes.marked.extend(failed.map(|_| id));
        self.reference_files(id, &job);
        if !job.awaits_end() {
            self.copy_checkpoints(id, &job.spec);
        }
        let awaited: Vec<JobId> = job.waits_for.keys().copied().collect();
        self.put_job(id, job);
        let mut events = vec![Event::JobSubmitted(id)];
        for other in awaited {
            if let Some(succeeded) = self.job_succeeded(other) {
                self.resolve_dependency(id, other, succeeded, &mut events);
            }
        }
        self.finish_if_done(id, &mut events);
        Ok(events)
    }

    /// Returns a reference to the ciphertext of `sealed`, if a recent job of `user` has the same variables.
    pub fn shared_variables(&self, sealed: Sealed<'_>, user: &UserName) -> Option<String> {
        let mut recent =
            self.jobs.iter().rev().take(MAX_COMPARED_JOBS).filter(|it| it.1.user == *user);
        let holder = recent.find_map(|(id, job)| {
            let other = Sealed::of(&job.spec).filter(|it| it.digest == sealed.digest)?;
            Some(other.holder().unwrap_or(*id))
        })?;
        Some(Sealed { body: &format!("@{holder}"), ..sealed }.to_text())
    }

    /// Applies a command at most once per idempotency key. A repeat does nothing; a different command with the same key is
    /// rejected.
    pub(super) fn apply_once(
        &mut self,
        key: IdempotencyKey,
        job: JobId,
        command: Command,
    ) -> Outcome {
        let digest = Digest::of(&command);
        if let Some(first) = self.key_use(&key) {
            return match first.digest == digest {
                true => Ok(Vec::new()),
                false => Err(Rejection::KeyReused { key, job: first.job }),
            };
        }
        let events = self.apply(command)?;
        self.put_key(key, job, digest);
        Ok(events)
    }

    pub(super) fn cancel_tasks(&mut self, target: Target, states: StateSet) -> Outcome {
        let id = target.job();
        let job = self.unfinished_job(id)?;
        let targets = self.targets(target)?;
        let mut events = Vec::new();
        let mut never_started = match states.contains(self.unstarted_state(job, self.now())) {
            true => job.ready_tasks().intersection(&targets),
            false => IndexSet::new(),
        };
        if states.contains(TaskState::Pending) {
            never_started.extend(&job.blocked_tasks().intersection(&targets));
        }
        let mut started: Vec<TaskId> = self.started_among(id, &targets);
        started.retain(|id| {
            self.tasks.get(id).is_some_and(|task| states.contains(self.state_of(*id, task)))
        });
        for task in started {
            self.cancel_started(task, &mut events);
        }
        self.end_never_started(id, &never_started, Ending::new(EndReason::User, self.now()));
        self.finish_if_done(id, &mut events);
        Ok(events)
    }

    pub(super) fn unfinished_job(&self, id: JobId) -> Result<&Job, Rejection> {
        Some(self.job(id)?).filter(|job| !job.is_finished()).ok_or(Rejection::JobFinished(id))
    }

    fn cancel_started(&mut self, id: TaskId, events: &mut Vec<Event>) {
        let task = self.tasks.get(&id).expect("listed by the caller");
        match &task.status {
            TaskStatus::Queued { .. } => {
                let ending = Ending::new(EndReason::User, self.now());
                self.record_task_end(id, None, ending, events);
                self.finish_if_done(id.job, events);
            }
            TaskStatus::Active(_) => self.stop_attempt(id, StopReason::User, events),
            TaskStatus::Ended { .. } => unreachable!("ended tasks are not in memory"),
        }
    }

    /// Requests a stop of the task's current attempt. If the attempt is already stopping, the stronger reason wins: for example,
    /// a user's cancellation replaces a preemption.
    pub(super) fn stop_attempt(&mut self, id: TaskId, reason: StopReason, events: &mut Vec<Event>) {
        let mut task = self.tasks.get(&id).expect("listed by the caller").clone();
        let TaskStatus::Active(attempt) = &mut task.status else { return };
        if attempt.stop.is_some_and(|current| precedence(current) >= precedence(reason)) {
            return;
        }
        attempt.stop = Some(reason);
        events.push(Event::AttemptStopping(AttemptId { task: id, number: attempt.number }));
        self.put_task(id, task);
    }

    pub(super) fn hold_job(&mut self, id: JobId, by: UserName) -> Outcome {
        let job = self.unfinished_job(id)?;
        let hold = Some(Hold { by, at: self.now() });
        self.put_job(id, Job { hold, ..job.clone() });
        Ok(vec![Event::JobHeld(id)])
    }

    pub(super) fn release_job(&mut self, id: JobId) -> Outcome {
        let job = self.unfinished_job(id)?;
        // Ending a hold says nothing about the workers' paths.
        let preferred = job.preferred.clone().filter(|_| job.hold.is_some());
        let fallback = job.fallback.clone().filter(|_| job.hold.is_some());
        let mut job =
            Job { hold: None, refusals: None, findings: None, preferred, fallback, ..job.clone() };
        if self.counters.feature_level >= EXISTING_LABS
            && job.preferred.is_none()
            && job.spec.needs_directory()
        {
            Arc::make_mut(&mut job.spec).env.remove(NEEDS_DIRECTORY);
        }
        self.put_job(id, job);
        self.forget_streaks(id);
        Ok(vec![Event::JobReleased(id)])
    }

    pub(super) fn add_directory_workers(&mut self, id: JobId, workers: &IndexSet) -> Outcome {
        let mut job = self.unfinished_job(id)?.clone();
        if job.spec.needs_directory()
            && let Some(known) = job.fallback.as_mut().or(job.preferred.as_mut())
        {
            Arc::make_mut(known).extend(workers);
            self.put_job(id, job);
        }
        Ok(Vec::new())
    }

    pub(super) fn set_priority(&mut self, id: JobId, priority: u32) -> Outcome {
        let job = self.unfinished_job(id)?;
        self.check_max_priority(&job.spec.queue, priority)?;
        let spec = Arc::new(JobSpec { priority, ..(*job.spec).clone() });
        self.put_job(id, Job { spec, ..job.clone() });
        Ok(vec![Event::PriorityChanged(id)])
    }

    /// Requeues the tasks that are in one of `states`: finished tasks immediately, and running tasks after stopping them.
    pub(super) fn requeue_tasks(&mut self, target: Target, states: StateSet) -> Outcome {
        let id = target.job();
        let job = self.job(id)?;
        let targets = self.targets(target)?;
        let mut finished = IndexSet::new();
        let sets = [
            (&job.completed, TaskState::Completed),
            (&job.failed, TaskState::Failed),
            (&job.cancelled, TaskState::Cancelled),
        ];
        for (set, _) in sets.into_iter().filter(|(_, state)| states.contains(*state)) {
            finished.extend(&set.intersection(&targets));
        }
        let is_selected =
            |task: &Task| task.attempt().is_some() && states.contains(self.task_state(task));
        let active: Vec<TaskId> = self
            .started_among(id, &targets)
            .into_iter()
            .filter(|task| self.tasks.get(task).is_some_and(is_selected))
            .collect();
        if finished.is_empty() && active.is_empty() {
            return Err(match states == StateSet::ALL {
                true => Rejection::NothingToRequeue(id),
                false => Conflict::NoTasksInState { job: id, states: states.to_string() }.into(),
            });
        }
        let is_cancelled = |task: &&TaskId| {
            let attempt = self.tasks.get(task).and_then(Task::attempt);
            attempt.is_some_and(|attempt| attempt.stop == Some(StopReason::User))
        };
        if self.counters.feature_level >= NO_REQUEUE_OF_CANCELLED
            && let Some(task) = active.iter().find(is_cancelled)
        {
            return Err(Rejection::BeingCancelled(*task));
        }
        if !self.queues.contains(&job.spec.queue) {
            return Err(Conflict::QueueDeleted { job: id, queue: job.spec.queue.clone() }.into());
        }
        if job.is_finished() {
            self.check_files_kept(id, &job.spec)?;
            self.check_remote(job.spec.remote(), &job.user)?;
            self.check_datasets(&job.spec, &job.user)?;
        }
        let restored = match self.counters.feature_level >= REQUEUE_DEPENDENCIES {
            true => Some(self.restored_dependencies(id, job, &finished)?),
            false => None,
        };
        let mut events = Vec::new();
        for task in active {
            self.stop_attempt(task, StopReason::Requeue, &mut events);
        }
        self.clear_refusals(id);
        if states.contains(TaskState::Recovering) {
            self.refuse_late_results(id, &targets);
        }
        if !finished.is_empty() {
            self.requeue_finished(id, &finished, &mut events);
        }
        if let Some(Job { waits_for, blockers, .. }) = restored {
            let job = self.jobs.get(&id).expect("looked up above").clone();
            self.put_job(id, Job { waits_for, blockers, gpu_faults: None, ..job });
        }
        Ok(events)
    }

    /// Prepares a job for requeueing: returns a copy in which the given finished tasks are queued again. The copy also waits again
    /// for any dependencies that are not satisfied.
    fn restored_dependencies(
        &self,
        id: JobId,
        job: &Job,
        finished: &IndexSet,
    ) -> Result<Job, Rejection> {
        let mut job = Job { waits_for: self.unfinished_dependencies(id, job)?, ..job.clone() };
        job.queued.extend(finished);
        self.check_conditions(&job.spec)?;
        let (blockers, failed) = self.new_blockers(id, &job);
        if let Some(condition) = failed {
            return Err(Conflict::ConditionFailed { job: id, condition }.into());
        }
        job.blockers = blockers;
        // Without updates and conditions, jobs wait only for lower ids, so earlier feature levels have no cycles.
        if self.counters.feature_level >= SHARED_CLUSTER_LEVEL && self.is_awaited(id) {
            self.check_no_cycle(id, &job)?;
        }
        Ok(job)
    }

    /// Returns the unfinished jobs that `job` depends on, and must wait for when it is requeued. Fails if a dependency can no
    /// longer be met, such as `afterok` on a failed job.
    fn unfinished_dependencies(
        &self,
        id: JobId,
        job: &Job,
    ) -> Result<BTreeMap<JobId, DependencyKind>, Rejection> {
        let mut dependencies = job.spec.dependencies.iter().map(|it| (it.job, it.kind)).into_map();
        if let Some((on, kind)) = self.failed_dependency(&dependencies) {
            return Err(Rejection::DependencyNotSatisfied { job: id, on, kind });
        }
        dependencies.retain(|on, _| self.job_succeeded(*on).is_none());
        Ok(dependencies)
    }

    pub(super) fn failed_dependency(
        &self,
        dependencies: &BTreeMap<JobId, DependencyKind>,
    ) -> Option<(JobId, DependencyKind)> {
        let mut all = dependencies.iter().map(|(on, kind)| (*on, *kind));
        all.find(|(on, kind)| self.job_succeeded(*on).is_some_and(|ok| !is_satisfied(*kind, ok)))
    }

    fn dependency_failure(&self, on: JobId, kind: DependencyKind) -> Ending {
        let mut ending = Ending::new(EndReason::DependencyFailed, self.now());
        if self.counters.feature_level >= NAMED_DEPENDENCIES {
            ending.message = Some(format!("it depends on job {on} ({})", kind.as_str()));
        }
        ending
    }

    /// Fails a job's waiting tasks if they can never start. That is the case after the job's second GPU fault, or if one of its
    /// dependencies failed while it was running. Used only from [feature level](crate::level) 8 on.
    pub(super) fn fail_blocked_tasks(&mut self, id: JobId, events: &mut Vec<Event>) {
        let job = self.jobs.get(&id).expect("looked up by the caller");
        self.indexes.marked.extend(job.blockers.as_ref().map(|_| id));
        let ending = if job.gpu_faults.as_deref() == Some(&GpuFaults::LimitReached) {
            let message = Some(String::from("not started: two GPUs failed under this job"));
            Ending { message, ..Ending::new(EndReason::GpuFault, self.now()) }
        } else if let Some((on, kind)) = self.failed_dependency(&job.waits_for) {
            self.dependency_failure(on, kind)
        } else {
            return;
        };
        self.fail_waiting_tasks(id, ending, events);
        self.finish_if_done(id, events);
    }

    /// Fails all tasks of a job that are waiting to be placed. The caller must then check whether the whole job has finished.
    pub(super) fn fail_waiting_tasks(
        &mut self,
        id: JobId,
        ending: Ending,
        events: &mut Vec<Event>,
    ) {
        for task in self.requeued_of(id).collect::<Vec<_>>() {
            self.record_task_end(task, None, ending.clone(), events);
        }
        let never_started = self.jobs.get(&id).expect("looked up by the caller").queued.clone();
        self.end_never_started(id, &never_started, ending);
    }

    fn requeue_finished(&mut self, id: JobId, finished: &IndexSet, events: &mut Vec<Event>) {
        let mut job = self.jobs.get(&id).expect("looked up by the caller").clone();
        for (first, last) in finished.ranges() {
            job.completed.remove_range(first, last);
            job.failed.remove_range(first, last);
            job.cancelled.remove_range(first, last);
        }
        events.push(Event::TasksQueuedAgain(id, finished.clone()));
        job.queued.extend(finished);
        // Attempt numbers are never reused, even for tasks whose rows were evicted from memory.
        job.attempt_base = job.highest_attempt;
        job.finished_at = None;
        if job.early_worker().is_some() {
            job.change_output(|it| it.early_worker = None);
        }
        // Attempts that still run repeat their warnings.
        if job.completed.is_empty() {
            job.warning = None;
        }
        self.cancel_retention(id);
        if let Ok(number) = u32::try_from(id.0) {
            self.counters.deleted_jobs.remove(number);
        }
        if job.first_failure.as_ref().is_some_and(|failure| finished.contains(failure.index)) {
            job.first_failure = None;
        }
        self.put_job(id, job);
    }

    /// Records the final outcome of a task that was placed at least once. The caller must then check whether the whole job has
    /// finished.
    pub(super) fn record_task_end(
        &mut self,
        id: TaskId,
        attempt: Option<Attempt>,
        ending: Ending,
        events: &mut Vec<Event>,
    ) {
        let task = self.tasks.get(&id).expect("only tasks with rows end here").clone();
        let (task_served, last_run) = (task.served, attempt.as_ref().and_then(|it| it.started_at));
        let status = TaskStatus::Ended { attempt, ending: ending.clone() };
        self.put_task(id, Task { status, given_up: None, ..task });
        let mut job = self.jobs.get(&id.job).expect("a task's job is in memory").clone();
        self.record_ending(&mut job, &IndexSet::from_range(id.index, id.index), &ending);
        let end = (self.counters.feature_level >= WORKER_TIMES).then_some(ending.at);
        job.latest_end = job.latest_end.max(end);
        if self.counters.feature_level >= RULES {
            let ran = last_run.map_or(0, |from| end.unwrap_or(self.now()).since(from).0);
            job.served = Millis(job.served.0 + task_served.0 + ran);
        }
        events.push(Event::TaskEnded(id, ending));
        self.mark_waiters(id.job, iter::once((id.index, id.index)));
        self.put_job(id.job, job);
    }

    /// Records the same final outcome for a set of tasks that never started. Consecutive task indices are handled as one range,
    /// so ending a large job array is cheap.
    pub(super) fn end_never_started(&mut self, id: JobId, indices: &IndexSet, ending: Ending) {
        if indices.is_empty() {
            return;
        }
        let mut job = self.jobs.get(&id).expect("looked up by the caller").clone();
        for (first, last) in indices.ranges() {
            job.queued.remove_range(first, last);
        }
        if self.counters.feature_level >= WORKER_TIMES {
            job.latest_end = Some(self.now());
        }
        self.record_ending(&mut job, indices, &ending);
        self.mark_waiters(id, indices.ranges());
        // The job's own `aftercorr` conditions no longer concern these tasks.
        self.indexes.marked.extend(job.blockers.as_ref().map(|_| id));
        self.put_job(id, job);
    }

    fn record_ending(&mut self, job: &mut Job, indices: &IndexSet, ending: &Ending) {
        let (set, total) = match ending.reason.final_state() {
            TaskState::Completed => (&mut job.completed, &mut self.counters.tasks_completed),
            TaskState::Cancelled => (&mut job.cancelled, &mut self.counters.tasks_cancelled),
            _ => {
                let failure = |index| Box::new(FirstFailure { index, ending: ending.clone() });
                job.first_failure =
                    job.first_failure.take().or_else(|| indices.first().map(failure));
                (&mut job.failed, &mut self.counters.tasks_failed)
            }
        };
        set.extend(indices);
        *total += indices.len();
    }

    /// Finishes the job if all its tasks have ended, then resolves its dependents. Iterates instead of recursing, because
    /// dependency chains can be long.
    pub(super) fn finish_if_done(&mut self, id: JobId, events: &mut Vec<Event>) {
        let mut finished = VecDeque::new();
        finished.extend(self.close_job(id, events).then_some(id));
        while let Some(id) = finished.pop_front() {
            let succeeded = self.job_succeeded(id).expect("the job has just finished");
            for dependent in self.indexes.dependents.get(&id).cloned().unwrap_or_default() {
                self.resolve_dependency(dependent, id, succeeded, events);
                finished.extend(self.close_job(dependent, events).then_some(dependent));
            }
        }
    }

    /// Marks the job as finished if all its tasks have ended. Returns whether this call finished the job.
    fn close_job(&mut self, id: JobId, events: &mut Vec<Event>) -> bool {
        let job = self.jobs.get(&id).expect("looked up by the caller");
        if job.is_finished() || job.ended() < job.spec.tasks() {
            return false;
        }
        let mut job = job.clone();
        job.finished_at = Some(job.latest_end.take().unwrap_or(self.now()));
        job.waits_for.clear();
        job.blockers = None;
        job.hold = None;
        job.notified = None;
        job.refusals = None;
        job.findings = None;
        if job.spec.files.is_some() && self.counters.feature_level < REQUEUE_FILES {
            job.spec = Arc::new(job.spec.without_file_contents());
        }
        self.keep_model_name(id, &job);
        self.put_job(id, job);
        self.evict_inline_files();
        self.start_retention(id);
        let counts = self.counts(id, self.jobs.get(&id).expect("put above"), self.now());
        self.notify_finish(id, counts.summary());
        events.push(Event::JobFinished(id, counts.summary()));
        true
    }

    /// Updates a dependent job after a job that it waits for has finished. If the outcome does not satisfy the dependency, the
    /// dependent job's waiting tasks fail.
    fn resolve_dependency(
        &mut self,
        id: JobId,
        on: JobId,
        succeeded: bool,
        events: &mut Vec<Event>,
    ) {
        let Some(job) = self.jobs.get(&id) else { return };
        let Some(kind) = job.waits_for.get(&on).copied() else { return };
        if !is_satisfied(kind, succeeded) {
            return self.fail_waiting_tasks(id, self.dependency_failure(on, kind), events);
        }
        let mut job = job.clone();
        job.waits_for.remove(&on);
        if job.waits_for.is_empty() && job.blockers.is_none() {
            events.push(Event::JobUnblocked(id));
        }
        self.put_job(id, job);
    }

    /// Returns whether all tasks of a job succeeded, or `None` if the job is unfinished.
    pub(super) fn job_succeeded(&self, id: JobId) -> Option<bool> {
        match self.jobs.get(&id) {
            Some(job) if job.is_finished() => {
                Some(job.failed.is_empty() && job.cancelled.is_empty())
            }
            Some(_) => None,
            None => Some(u32::try_from(id.0).is_ok_and(|id| self.counters.retired_ok.contains(id))),
        }
    }

    /// Checks a submission's queue, dependencies, files, inputs, secrets and service name without submitting the job.
    ///
    /// # Errors
    /// Returns the rejection that the submission would get.
    pub fn check_job(&self, spec: &JobSpec, user: &UserName) -> Result<(), Rejection> {
        self.check_queue(&spec.queue, user)?;
        self.check_job_limit(user)?;
        self.check_queue_limits(spec)?;
        self.check_conditions(spec)?;
        spec.dependencies
            .iter()
            .try_for_each(|dependency| self.check_dependency(dependency.job))?;
        self.check_stored_files(spec, user)?;
        self.check_datasets(spec, user)?;
        self.check_resume(spec, user)?;
        self.check_remote(spec.remote(), user)
    }

    pub(super) fn check_queue(&self, name: &QueueName, user: &UserName) -> Result<(), Rejection> {
        let queue = self.queues.get(name).ok_or_else(|| Rejection::UnknownQueue(name.clone()))?;
        if !queue.open {
            return Err(Rejection::QueueClosed(name.clone()));
        }
        if !queue.is_for(user) {
            return Err(Rejection::QueueOfOthers { queue: name.clone(), user: user.clone() });
        }
        Ok(())
    }

    pub(super) fn check_dependency(&self, on: JobId) -> Result<(), Rejection> {
        let is_skipped =
            u32::try_from(on.0).is_ok_and(|number| self.counters.skipped_jobs.contains(number));
        let previous = self.jobs.range(..on).next_back();
        let is_task = previous.is_some_and(|(id, job)| on.0 - id.0 < job.spec.reserved_ids());
        match on.0 >= 1 && on.0 <= self.counters.jobs_submitted && !is_skipped && !is_task {
            true => Ok(()),
            false => Err(Rejection::UnknownDependency(on)),
        }
    }

    fn targets(&self, target: Target) -> Result<IndexSet, Rejection> {
        let job = self.job(target.job())?;
        match target {
            Target::Job(_) => Ok(job.spec.indices()),
            Target::Task(task) if job.spec.indices().contains(task.index) => {
                Ok(IndexSet::from_range(task.index, task.index))
            }
            Target::Task(task) => Err(Rejection::UnknownTask(task.job, task.index)),
        }
    }

    fn started_among(&self, id: JobId, targets: &IndexSet) -> Vec<TaskId> {
        self.tasks_of(id).map(|(id, _)| *id).filter(|task| targets.contains(task.index)).collect()
    }

    pub(super) fn retire_jobs(&mut self, jobs: BTreeSet<JobId>) -> Vec<Event> {
        let mut events = Vec::new();
        for id in jobs {
            let Some(job) = self.jobs.get(&id).filter(|job| job.is_finished()) else { continue };
            let mut job = job.clone();
            self.indexes.remove_job(id, &job);
            if job.spec.files.is_some() {
                job.spec = Arc::new(job.spec.without_file_contents());
            }
            self.feed.push(Touched::Job(id));
            if let (Ok(number), Some(true)) = (u32::try_from(id.0), self.job_succeeded(id)) {
                self.counters.retired_ok.insert(number);
            }
            self.jobs.archive(&id, job);
            events.push(Event::JobRetired(id));
        }
        events
    }

    pub(super) fn raise_feature_level(&mut self, level: u32) -> Outcome {
        if level <= self.counters.feature_level {
            return Err(Rejection::StaleFeatureLevel(level));
        }
        // Only a new cluster rises directly from the first level. An upgraded one keeps its behaviour until an admin changes it.
        if self.counters.feature_level == FIRST_LEVEL && level >= SHARED_CLUSTER_LEVEL {
            self.counters.rules.settings.failover = Some(DEFAULT_FAILOVER);
        }
        if self.counters.feature_level == FIRST_LEVEL && level >= PROTECTION_LEVEL {
            self.counters.rules.settings.protection = true;
        }
        // Earlier levels store an admin's "off" exactly like their default, so only a later choice can be kept.
        if self.counters.feature_level < PRIVACY_LEVEL && level >= PRIVACY_LEVEL {
            self.counters.rules.settings.private_jobs = true;
        }
        // It is unknown for how long the cluster has worked since these jobs finished.
        if self.counters.feature_level < RETENTION_LEVEL
            && level >= RETENTION_LEVEL
            && !self.retained_jobs.is_empty()
        {
            self.counters.retention_restarted_at = self.now();
        }
        self.counters.feature_level = level;
        Ok(vec![Event::FeatureLevelRaised(level)])
    }
}

/// Whether a dependency on a finished job is satisfied.
fn is_satisfied(kind: DependencyKind, succeeded: bool) -> bool {
    match kind {
        DependencyKind::AfterOk => succeeded,
        DependencyKind::AfterAny => true,
        DependencyKind::AfterNotOk => !succeeded,
    }
}

/// Returns the priority of a reason for stopping an attempt. If an attempt is stopped for several reasons, the one with the highest
/// priority is kept. From high to low: cancellation, requeueing, preemption, and a failure on another of the job's nodes.
fn precedence(reason: StopReason) -> u32 {
    match reason {
        StopReason::User => 3,
        StopReason::Requeue => 2,
        StopReason::Preempted => 1,
        StopReason::GangFailed => 0,
    }
}

/// Returns a hash for recognizing a retried submission, or `None` if the job has no begin time. The hash omits the begin time,
/// because `now+1h` resolves differently on each retry.
fn digest_without_begin(spec: &JobSpec, user: &UserName) -> Option<Digest> {
    spec.begin.map(|_| Digest::of(&(JobSpec { begin: None, ..spec.clone() }, user)))
}
