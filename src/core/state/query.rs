//! Read-only queries of the state.

use std::ops::RangeInclusive;

use uuid::Uuid;

use crate::model::{
    Attempt, AttemptId, Bytes, EndReason, GpuUuid, Job, JobId, Link, MilliCpus, PartStatus, Policy,
    Rules, Secret, SecretId, Service, Settings, Task, TaskId, TaskState, TaskStatus, Timestamp,
    UserName, Worker, WorkerId, WorkerName,
};
use crate::state::{
    Bookmark, State, Touched,
    indexes::{Free, Used},
};

/// The number of a job's tasks in each state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TaskCounts {
    pub pending: u64,
    pub queued: u64,
    pub scheduled: u64,
    pub running: u64,
    pub recovering: u64,
    pub completed: u64,
    pub failed: u64,
    pub cancelled: u64,
}

impl State {
    /// Returns the VRAM of the cluster's smallest and largest GPU.
    pub(crate) fn gpu_size_range(&self) -> Option<(crate::model::Bytes, crate::model::Bytes)> {
        let sizes = &self.indexes.gpu_sizes;
        Some((*sizes.keys().next()?, *sizes.keys().next_back()?))
    }

    /// See [`Gpu::MAINTENANCE`](crate::model::Gpu::MAINTENANCE).
    pub fn is_in_maintenance(&self, worker: WorkerId) -> bool {
        use crate::model::{Gpu, Mode};
        let mode = self.workers.get(&worker).map(|it| &it.mode);
        matches!(mode, Some(Mode::Draining { reason, .. }) if reason.starts_with(Gpu::MAINTENANCE))
    }

    /// Returns the jobs that have tasks waiting to start, in order of submission. Includes jobs that are held or wait for a
    /// dependency.
    pub fn pending(&self) -> impl Iterator<Item = JobId> + '_ {
        self.indexes.pending.iter().map(|(id, ())| id)
    }

    /// Returns the scheduling policy, user quotas and reservations.
    pub fn rules(&self) -> &Rules {
        &self.counters.rules
    }

    pub fn settings(&self) -> &Settings {
        &self.counters.rules.settings
    }

    /// Returns a user's secrets, sorted by name.
    pub fn secrets_of(
        &self,
        user: &UserName,
    ) -> impl Iterator<Item = (&SecretId, &Secret)> + use<'_> {
        let user = user.clone();
        let first = SecretId { user: user.clone(), name: String::new() };
        self.secrets.range(first..).take_while(move |(id, _)| id.user == user)
    }

    /// Returns the unfinished jobs that run the HTTP service with this name, oldest first. They all belong to one user.
    pub fn service_jobs(&self, name: &str) -> impl Iterator<Item = (JobId, &Job)> + use<'_> {
        let ids = self.indexes.services.get(name).into_iter().flatten();
        ids.filter_map(|id| Some((*id, self.jobs.get(id)?)))
    }

    /// Returns the service names of all unfinished jobs, sorted.
    pub fn service_names(&self) -> impl Iterator<Item = &str> {
        self.indexes.services.keys().map(String::as_str)
    }

    /// Returns all unfinished jobs that are services, by service name and then oldest first.
    pub fn services(&self) -> impl Iterator<Item = (JobId, &Job, &Service)> {
        let jobs = self.service_names().flat_map(|name| self.service_jobs(name));
        jobs.filter_map(|(id, job)| Some((id, job, job.spec.remote().service.as_ref()?)))
    }

    /// Returns a worker's index among the nodes of an attempt, and the attempt's job. Returns `None` unless the attempt is assigned
    /// to the worker and has not ended there.
    pub fn assigned_node(&self, attempt: AttemptId, worker: WorkerId) -> Option<(u32, &Job)> {
        let parts = &self.live_attempt(attempt)?.parts;
        let node = parts.iter().position(|part| part.slice.worker == worker && part.is_live())?;
        Some((node as u32, self.jobs.get(&attempt.task.job)?))
    }

    pub fn policy(&self) -> Policy {
        self.counters.rules.policy
    }

    /// Returns a marker for the current point in the state's history. Pass it to [`Self::touched_since`] later to learn what has
    /// changed.
    pub fn bookmark(&self) -> Bookmark {
        self.feed.end()
    }

    /// Returns the objects that changed since [`Self::bookmark`] returned `bookmark`, possibly with duplicates. Returns `None` if
    /// those changes are no longer remembered, or if the bookmark came from another `State` value. The caller must then assume
    /// that everything changed.
    pub fn touched_since(&self, bookmark: &Bookmark) -> Option<impl Iterator<Item = Touched> + '_> {
        self.feed.since(bookmark)
    }

    /// Returns the unfinished tasks of `job` that have been placed at least once.
    pub fn tasks_of(&self, job: JobId) -> impl Iterator<Item = (&TaskId, &Task)> {
        self.tasks.range(task_range(job))
    }

    /// Returns the tasks of `job` that were placed before and are waiting to run again.
    pub fn requeued_of(&self, job: JobId) -> impl Iterator<Item = TaskId> + '_ {
        self.indexes.requeued.range(task_range(job)).copied()
    }

    /// Like [`Self::requeued_of`], without the tasks that are asleep.
    pub(crate) fn requeued_awake(&self, job: JobId) -> impl Iterator<Item = TaskId> + '_ {
        let is_asleep =
            |id: &TaskId| self.jobs.get(&id.job).is_some_and(|it| it.is_asleep(id.index));
        self.requeued_of(job).filter(move |id| !is_asleep(id))
    }

    /// Whether a job must not be placed because it may already be running. A disaster recovery or a restore from backup can lose
    /// the record of a job's start. So jobs submitted before it wait until every worker has reported what it runs.
    pub fn is_in_doubt(&self, job: JobId) -> bool {
        job.0 <= self.counters.doubtful_jobs && self.unreconciled().next().is_some()
    }

    /// Returns the workers that have not reported which attempts they run since the cluster's last disaster recovery or restore
    /// from backup.
    pub fn unreconciled(&self) -> impl Iterator<Item = (WorkerId, &Worker)> {
        let workers = self.workers.iter().filter(|(_, worker)| worker.estranged);
        workers.map(|(id, worker)| (*id, worker))
    }

    /// Whether the attempt was placed before the last disaster recovery or restore from backup. Those can lose recent log
    /// entries, so the state's record of the attempt may be outdated.
    pub fn predates_recovery(&self, id: AttemptId) -> bool {
        id.number <= self.counters.doubtful_attempts && !self.is_after_recovery(id.task.job)
    }

    /// Whether `job` was submitted after the last disaster recovery or restore from backup. If so, its id cannot also belong to a
    /// job that the recovery lost, because the cluster skipped a range of ids at that point.
    pub fn is_after_recovery(&self, job: JobId) -> bool {
        self.counters.skipped_jobs.last().is_some_and(|last| job.0 > u64::from(last))
    }

    /// Whether another job waits for `job` or one of its tasks.
    pub fn has_dependents(&self, job: JobId) -> bool {
        let next_waiter = self.indexes.waiters.range((job, None, JobId(0))..).next();
        self.indexes.dependents.contains_key(&job) || next_waiter.is_some_and(|it| it.0 == job)
    }

    /// Returns the number of tasks of `job` that have an active attempt.
    pub fn active_of(&self, job: JobId) -> u32 {
        self.indexes.active.get(&job).copied().unwrap_or(0)
    }

    /// Returns the attempts that are placed on `worker` and have not ended there.
    pub fn attempts_on(&self, worker: WorkerId) -> impl Iterator<Item = AttemptId> + '_ {
        self.indexes.on_worker.get(&worker).into_iter().flatten().copied()
    }

    /// Returns a counter that increases whenever the assignments of `worker` change.
    pub fn assignment_version(&self, worker: WorkerId) -> u64 {
        self.assignment_versions.get(&worker).copied().unwrap_or(0)
    }

    /// Returns the number of attempts queued on `worker` in advance (prefetched).
    pub fn prefetched_on(&self, worker: WorkerId) -> usize {
        self.indexes.prefetched.get(&worker).map_or(0, |waiting| waiting.len())
    }

    /// Returns the preemptible jobs that have active tasks.
    pub fn preemptible_jobs(&self) -> impl Iterator<Item = &Job> + '_ {
        let running = self.indexes.preemptible.iter().filter(|id| self.active_of(**id) > 0);
        running.filter_map(|id| self.jobs.get(id))
    }

    /// Whether an attempt has a [lender](crate::model::Attempt::lender) and has not begun its command.
    pub(crate) fn has_early_borrowers(&self) -> bool {
        !self.indexes.early_borrowers.is_empty()
    }

    /// Returns the attempts that are being stopped.
    pub fn stopping(&self) -> impl Iterator<Item = AttemptId> + '_ {
        self.indexes.stopping.iter().copied()
    }

    /// Returns the workers on which attempts are queued in advance (prefetched).
    pub fn with_prefetched(&self) -> impl Iterator<Item = WorkerId> + '_ {
        self.indexes.prefetched.keys().copied()
    }

    /// Returns the attempts queued on `worker` in advance (prefetched), in start order.
    pub fn prefetched(&self, worker: WorkerId) -> impl Iterator<Item = AttemptId> + '_ {
        self.indexes.prefetched.get(&worker).into_iter().flatten().map(|(_, attempt)| *attempt)
    }

    /// Returns all tasks with an active attempt, sorted by id.
    pub fn active_tasks(&self) -> impl Iterator<Item = (TaskId, &Task, &Attempt)> {
        self.tasks.iter().filter_map(|(id, task)| Some((*id, task, task.attempt()?)))
    }

    /// Returns the unallocated resources of `worker`, even if it does not accept new tasks.
    pub fn free(&self, worker: WorkerId) -> Option<Free> {
        let row = self.workers.get(&worker)?;
        Some(self.indexes.used.get(&worker).unwrap_or(&Used::default()).free_on(row))
    }

    /// Returns the CPUs and memory allocated on `worker`.
    pub fn held(&self, worker: WorkerId) -> (MilliCpus, Bytes) {
        self.indexes
            .used
            .get(&worker)
            .map_or_else(Default::default, |used| (used.cpus, used.memory))
    }

    /// Returns the attempts that hold `gpu`, each with its VRAM share or `None` for exclusive use.
    pub fn holders_of(&self, worker: WorkerId, gpu: &GpuUuid) -> Vec<(AttemptId, Option<Bytes>)> {
        self.attempts_on(worker)
            .filter_map(|id| {
                let attempt = self.live_attempt(id)?;
                let part = attempt
                    .part_on(worker)
                    .filter(|it| it.is_allocated() && !attempt.prefetched)?;
                let grant = part.slice.gpus.iter().find(|grant| grant.gpu == *gpu)?;
                Some((id, grant.share))
            })
            .collect()
    }

    /// Looks up an attempt by id. Returns `None` if the attempt has ended or was replaced by a newer one.
    pub fn live_attempt(&self, id: AttemptId) -> Option<&Attempt> {
        self.tasks.get(&id.task)?.attempt().filter(|attempt| attempt.number == id.number)
    }

    /// The jobs that are finished and still in memory, oldest end first.
    pub fn finished(&self) -> impl DoubleEndedIterator<Item = (Timestamp, JobId)> + '_ {
        self.indexes.finished.iter().copied()
    }

    pub fn finished_count(&self) -> usize {
        self.indexes.finished.len()
    }

    /// Whether the job can be scheduled: it is not held, and not waiting for a dependency or its begin time.
    pub fn is_eligible(&self, job: &Job, now: Timestamp) -> bool {
        job.hold.is_none() && !job.is_blocked() && job.spec.begin.is_none_or(|begin| begin <= now)
    }

    /// Returns the state shown for a job's tasks that are waiting to start: QUEUED if the job can be scheduled, and PENDING
    /// otherwise.
    pub fn unstarted_state(&self, job: &Job, now: Timestamp) -> TaskState {
        if self.is_eligible(job, now) { TaskState::Queued } else { TaskState::Pending }
    }

    pub fn worker_named(&self, name: &str) -> Option<(WorkerId, &Worker)> {
        let id = *self.indexes.names.get(&WorkerName::from(name))?;
        self.workers.get(&id).map(|worker| (id, worker))
    }

    pub fn worker_of(&self, uuid: Uuid) -> Option<(WorkerId, &Worker)> {
        let id = *self.indexes.uuids.get(&uuid)?;
        self.workers.get(&id).map(|worker| (id, worker))
    }

    /// Returns a task's state as shown to users, but never PENDING: a waiting task is QUEUED even if its job is held or waits for
    /// a dependency.
    pub fn task_state(&self, task: &Task) -> TaskState {
        match &task.status {
            // A preempted or requeued task was not lost, so it is not RECOVERING.
            TaskStatus::Queued { last: Some(ending), .. }
                if ending.is_clusters_fault() && ending.reason != EndReason::Preempted =>
            {
                TaskState::Recovering
            }
            TaskStatus::Queued { .. } => TaskState::Queued,
            TaskStatus::Ended { ending, .. } => ending.reason.final_state(),
            TaskStatus::Active(attempt) => self.attempt_state(attempt),
        }
    }

    /// Returns the user-visible state of a task. A queued task is PENDING while it is asleep, or its job is held or waits for a
    /// dependency or its begin time.
    pub fn state_of(&self, id: TaskId, task: &Task) -> TaskState {
        let job = self.jobs.get(&id.job);
        let is_blocked = job.is_some_and(|job| !self.is_eligible(job, self.counters.now));
        let is_asleep = job.is_some_and(|job| job.is_asleep(id.index));
        match self.task_state(task) {
            _ if is_asleep && matches!(task.status, TaskStatus::Queued { .. }) => {
                TaskState::Pending
            }
            TaskState::Queued if is_blocked => TaskState::Pending,
            state => state,
        }
    }

    fn attempt_state(&self, attempt: &Attempt) -> TaskState {
        let is_unreachable = |worker: &WorkerId| {
            self.workers.get(worker).is_none_or(|worker| matches!(worker.link, Link::Silent { .. }))
        };
        let live = || attempt.parts.iter().filter(|part| part.is_live());
        if live().any(|part| is_unreachable(&part.slice.worker)) {
            return TaskState::Recovering;
        }
        match live().any(|part| part.status == PartStatus::Running) {
            true => TaskState::Running,
            false => TaskState::Scheduled,
        }
    }

    /// Counts the tasks of `job` by state. `now` is compared with the job's begin time.
    pub fn counts(&self, id: JobId, job: &Job, now: Timestamp) -> TaskCounts {
        let mut counts = TaskCounts {
            completed: job.completed.len(),
            failed: job.failed.len(),
            cancelled: job.cancelled.len(),
            ..TaskCounts::default()
        };
        let ready = job.ready_tasks().len();
        counts.pending = job.queued.len() - ready;
        *counts.count_mut(self.unstarted_state(job, now)) += ready;
        for (id, task) in self.tasks_of(id) {
            *counts.count_mut(self.state_of(*id, task)) += 1;
        }
        counts
    }
}

impl TaskCounts {
    fn count_mut(&mut self, state: TaskState) -> &mut u64 {
        match state {
            TaskState::Pending => &mut self.pending,
            TaskState::Queued => &mut self.queued,
            TaskState::Scheduled => &mut self.scheduled,
            TaskState::Running => &mut self.running,
            TaskState::Recovering => &mut self.recovering,
            TaskState::Completed => &mut self.completed,
            TaskState::Failed => &mut self.failed,
            TaskState::Cancelled => &mut self.cancelled,
        }
    }

    /// Returns the job's overall state: the most active state of any task, or the worst outcome once all have finished.
    pub fn summary(&self) -> TaskState {
        let order = [
            (self.running, TaskState::Running),
            (self.scheduled, TaskState::Scheduled),
            (self.recovering, TaskState::Recovering),
            (self.queued, TaskState::Queued),
            (self.pending, TaskState::Pending),
            (self.failed, TaskState::Failed),
            (self.cancelled, TaskState::Cancelled),
        ];
        order.iter().find(|(count, _)| *count > 0).map_or(TaskState::Completed, |(_, state)| *state)
    }

    pub fn total(&self) -> u64 {
        self.pending
            + self.queued
            + self.scheduled
            + self.running
            + self.recovering
            + self.completed
            + self.failed
            + self.cancelled
    }
}

pub(super) fn task_range(job: JobId) -> RangeInclusive<TaskId> {
    TaskId { job, index: 0 }..=TaskId { job, index: u32::MAX }
}
