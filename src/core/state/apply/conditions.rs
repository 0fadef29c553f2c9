//! Tracks dependency conditions ([`Condition`]), such as `after`, `aftercorr` and `singleton`, and finds dependency cycles.
//!
//! When tasks start or end, the jobs that wait for them are marked. Their conditions are evaluated at the end of the same command.

use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

use crate::model::{
    Blocker, Blockers, Condition, DependencyKind, EndReason, Ending, IndexSet, Job, JobId, JobSpec,
    Task, TaskId, TaskStatus,
};
use crate::state::{Event, InvalidValue, Rejection, State};

/// The result of evaluating one of a job's dependency conditions.
enum Evaluation {
    Satisfied,
    Waiting(Blocker),
    /// The dependency condition can never be satisfied, so the tasks that wait for it cannot start.
    Failed,
}

/// Maximum number of jobs that the error about a dependency cycle lists.
const MAX_CYCLE_SHOWN: usize = 10;

impl State {
    /// Checks that the jobs and tasks named in a spec's dependency conditions exist.
    pub(super) fn check_conditions(&self, spec: &JobSpec) -> Result<(), Rejection> {
        for &condition in &spec.constraints().conditions {
            let Some(job) = condition.job() else { continue };
            self.check_dependency(job)?;
            let needed = match (condition, condition.index()) {
                (Condition::Corresponding(_), _) => spec.indices(),
                (_, index) => index.into_iter().collect(),
            };
            let Some(awaited) = self.jobs.get(&job) else {
                let needs_outcome = !matches!(
                    condition,
                    Condition::Started { .. }
                        | Condition::Task { kind: DependencyKind::AfterAny, .. }
                );
                if needs_outcome && self.job_succeeded(job) != Some(true) {
                    return Err(InvalidValue::OutcomeArchived(condition).into());
                }
                continue;
            };
            if let Some(index) = needed.without(&awaited.spec.indices()).first() {
                return Err(
                    InvalidValue::NoSuchTask { condition, task: TaskId { job, index } }.into()
                );
            }
        }
        Ok(())
    }

    /// Evaluates a job's dependency conditions, which also works for a job that is not stored yet. Returns the unsatisfied
    /// conditions and, if some can never be satisfied, the first of those.
    ///
    /// This function fails no task. [`State::resolve_conditions`] later fails the tasks whose conditions cannot be satisfied.
    pub(super) fn new_blockers(
        &self,
        id: JobId,
        job: &Job,
    ) -> (Option<Box<Blockers>>, Option<Condition>) {
        let (mut blockers, mut failed) = (Blockers::new(), None);
        for &condition in &job.spec.constraints().conditions {
            let awaited = condition.job().unwrap_or(id);
            if let Condition::Corresponding(awaited) = condition {
                let (waiting, unsatisfiable) = self.corresponding(awaited, &job.queued);
                failed = failed.or((!unsatisfiable.is_empty()).then_some(condition));
                let mut tasks = waiting;
                tasks.extend(&unsatisfiable);
                blockers.extend(
                    (!tasks.is_empty()).then_some((condition, Blocker { job: awaited, tasks })),
                );
                continue;
            }
            match self.evaluate(id, job, condition) {
                Evaluation::Satisfied => {}
                Evaluation::Waiting(blocker) => _ = blockers.insert(condition, blocker),
                Evaluation::Failed => {
                    failed = failed.or(Some(condition));
                    blockers.insert(condition, Blocker { job: awaited, tasks: IndexSet::new() });
                }
            }
        }
        ((!blockers.is_empty()).then(|| Box::new(blockers)), failed)
    }

    /// Records that tasks of job `id` have started or ended, so that the jobs waiting for them have their dependencies checked
    /// again at the end of the current command. `indices` holds inclusive ranges of task indices.
    pub(super) fn mark_waiters(&mut self, id: JobId, indices: impl Iterator<Item = (u32, u32)>) {
        let ranges = indices.map(|(first, last)| (Some(first), Some(last))).chain([(None, None)]);
        for (first, last) in ranges {
            let waiters =
                self.indexes.waiters.range((id, first, JobId(0))..=(id, last, JobId(u64::MAX)));
            self.indexes.marked.extend(waiters.map(|(.., waiter)| *waiter));
        }
    }

    /// Re-evaluates the dependency conditions of the jobs whose awaited tasks have started or ended. If that fails some tasks, the
    /// jobs that wait for those are re-evaluated too.
    pub(super) fn resolve_conditions(&mut self, events: &mut Vec<Event>) {
        while let Some(id) = self.indexes.marked.pop_first() {
            let blockers = self.jobs.get(&id).and_then(|job| job.blockers.as_deref());
            for condition in
                blockers.into_iter().flat_map(Blockers::keys).copied().collect::<Vec<_>>()
            {
                self.resolve_condition(id, condition, events);
            }
            if self.jobs.contains(&id) {
                self.finish_if_done(id, events);
            }
        }
    }

    fn resolve_condition(&mut self, id: JobId, condition: Condition, events: &mut Vec<Event>) {
        let job = self.jobs.get(&id).expect("looked up by the caller");
        let old = &job.blockers.as_deref().expect("listed by the caller")[&condition];
        let message = Some(format!("unmet dependency {condition}"));
        let failure = Ending { message, ..Ending::new(EndReason::DependencyFailed, self.now()) };
        let (new, failed) = match self.evaluate(id, job, condition) {
            _ if matches!(condition, Condition::Corresponding(_)) => {
                let (tasks, failed) =
                    self.corresponding(old.job, &old.tasks.intersection(&job.queued));
                ((!tasks.is_empty()).then_some(Blocker { job: old.job, tasks }), failed)
            }
            Evaluation::Satisfied => (None, IndexSet::new()),
            Evaluation::Waiting(blocker) => (Some(blocker), IndexSet::new()),
            // The blocker remains, so that the job's running tasks are not retried.
            Evaluation::Failed => return self.fail_waiting_tasks(id, failure, events),
        };
        if new.as_ref() != Some(old) {
            let mut job = job.clone();
            let mut blockers = job.blockers.take().unwrap_or_default();
            blockers.remove(&condition);
            blockers.extend(new.map(|blocker| (condition, blocker)));
            job.blockers = (!blockers.is_empty()).then_some(blockers);
            if job.blockers.is_none() && job.waits_for.is_empty() && failed.is_empty() {
                events.push(Event::JobUnblocked(id));
            }
            self.put_job(id, job);
        }
        self.end_never_started(id, &failed, failure);
    }

    /// Evaluates one dependency condition for a whole job. An `aftercorr` condition always counts as satisfied here, because it
    /// applies to individual array tasks; [`State::corresponding`] evaluates it.
    fn evaluate(&self, id: JobId, job: &Job, condition: Condition) -> Evaluation {
        let waiting = |job| Evaluation::Waiting(Blocker { job, tasks: IndexSet::new() });
        match condition {
            Condition::Corresponding(_) => Evaluation::Satisfied,
            Condition::Singleton => {
                self.namesakes(id, job).next().map_or(Evaluation::Satisfied, waiting)
            }
            Condition::Started { job, index } if self.has_started(job, index) => {
                Evaluation::Satisfied
            }
            Condition::Started { job, .. } => waiting(job),
            Condition::Task { kind, task } => match (self.task_succeeded(task), kind) {
                (None, _) => waiting(task.job),
                (Some(true), DependencyKind::AfterNotOk)
                | (Some(false), DependencyKind::AfterOk) => Evaluation::Failed,
                (Some(_), _) => Evaluation::Satisfied,
            },
        }
    }

    /// Evaluates an `aftercorr` dependency, under which each array task waits for the task with the same index in another job,
    /// `awaited`. Returns two subsets of `tasks`: those that must keep waiting, and those that can never start because the other
    /// job's task failed or was cancelled.
    fn corresponding(&self, awaited: JobId, tasks: &IndexSet) -> (IndexSet, IndexSet) {
        match self.jobs.get(&awaited) {
            Some(job) => {
                let unmet = tasks.without(&job.completed);
                let waiting = unmet.without(&job.failed).without(&job.cancelled);
                let failed = unmet.without(&waiting);
                (waiting, failed)
            }
            None if self.job_succeeded(awaited) == Some(true) => Default::default(),
            None => (IndexSet::new(), tasks.clone()),
        }
    }

    /// Returns whether a task succeeded, or `None` if it is unfinished. If its job was evicted from memory, returns the whole job's
    /// outcome.
    fn task_succeeded(&self, TaskId { job: id, index }: TaskId) -> Option<bool> {
        let Some(job) = self.jobs.get(&id) else { return self.job_succeeded(id) };
        let has_failed = job.failed.contains(index) || job.cancelled.contains(index);
        (has_failed || job.completed.contains(index)).then_some(!has_failed)
    }

    /// Whether a job, or its task `index`, has started or finished since the job was submitted or requeued.
    fn has_started(&self, id: JobId, index: Option<u32>) -> bool {
        let Some(job) = self.jobs.get(&id).filter(|job| !job.is_finished()) else { return true };
        let has_run = |task: &Task| match &task.status {
            TaskStatus::Active(attempt) => attempt.started_at.is_some(),
            TaskStatus::Queued { last, .. } => {
                last.as_ref().is_some_and(|it| it.exit_code.or(it.signal).is_some())
            }
            TaskStatus::Ended { .. } => true,
        };
        match index.map(|index| TaskId { job: id, index }) {
            Some(task) => {
                self.task_succeeded(task).is_some() || self.tasks.get(&task).is_some_and(has_run)
            }
            None => {
                job.started_at.is_some()
                    && (job.ended() > 0 || self.tasks_of(id).any(|(_, it)| has_run(it)))
            }
        }
    }

    /// Returns the jobs that block a job with a `singleton` dependency. They are unfinished, have its name and user, and are
    /// either:
    ///
    /// - submitted before it (listed newest first); or
    /// - submitted after it, but already running or past their own `singleton` wait. This can happen if the job was requeued.
    fn namesakes<'a>(&'a self, id: JobId, job: &'a Job) -> impl Iterator<Item = JobId> + 'a {
        let has_passed = |other: &Job| {
            other.spec.constraints().conditions.contains(&Condition::Singleton)
                && other.blockers.as_ref().is_none_or(|it| !it.contains_key(&Condition::Singleton))
        };
        let earlier = self.jobs.range(..id).rev();
        let later = self.jobs.range(JobId(id.0 + 1)..);
        earlier
            .chain(later)
            .filter(move |(_, other)| {
                !other.is_finished() && other.user == job.user && other.spec.name == job.spec.name
            })
            .filter(move |(at, other)| **at < id || self.active_of(**at) > 0 || has_passed(other))
            .map(|(at, _)| *at)
    }

    /// Rejects a changed job record if the job would wait for itself, directly or through other jobs.
    pub(super) fn check_no_cycle(&self, id: JobId, changed: &Job) -> Result<(), Rejection> {
        // For each job found so far, the job that waits for it.
        let mut waiter_of = BTreeMap::new();
        // A `singleton` job's search covers those of its earlier namesakes, so they need none of their own.
        let mut covered = BTreeSet::new();
        let mut stack = vec![(id, changed)];
        while let Some((waiter, job)) = stack.pop() {
            let mut awaited: Vec<JobId> = job.blocking_jobs().into_iter().collect();
            let is_singleton =
                job.blockers.as_ref().is_some_and(|it| it.contains_key(&Condition::Singleton));
            if is_singleton && !covered.contains(&waiter) {
                let namesakes: Vec<JobId> = self.namesakes(waiter, job).collect();
                covered.extend(namesakes.iter().copied().filter(|other| *other < waiter));
                awaited.extend(namesakes);
            }
            for other in awaited {
                let Entry::Vacant(entry) = waiter_of.entry(other) else { continue };
                entry.insert(waiter);
                if other == id {
                    return Err(
                        InvalidValue::DependencyCycle(describe_cycle(id, &waiter_of)).into()
                    );
                }
                stack.extend(self.jobs.get(&other).map(|job| (other, job)));
            }
        }
        Ok(())
    }

    /// Whether any job waits for job `id` or one of its tasks.
    pub(super) fn is_awaited(&self, id: JobId) -> bool {
        let next = self.indexes.waiters.range((id, None, JobId(0))..).next();
        self.indexes.dependents.contains_key(&id) || next.is_some_and(|(job, ..)| *job == id)
    }
}

/// Formats the cycle through job `id` as `1 -> 3 -> 1`, in which each job waits for the next.
fn describe_cycle(id: JobId, waiter_of: &BTreeMap<JobId, JobId>) -> String {
    let waiters = std::iter::successors(waiter_of.get(&id), |job| waiter_of.get(job));
    let mut between: Vec<String> =
        waiters.take_while(|job| **job != id).map(JobId::to_string).collect();
    between.reverse();
    if between.len() > MAX_CYCLE_SHOWN {
        between.truncate(MAX_CYCLE_SHOWN);
        between.push(String::from("…"));
    }
    [vec![id.to_string()], between, vec![id.to_string()]].concat().join(" -> ")
}
