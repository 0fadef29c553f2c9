//! Queries about jobs. Unfinished and recently finished jobs are in memory; older jobs are archived in the database.

use std::{sync::Arc, time::Duration};

use parking_lot::MutexGuard;
use tokio::time::Instant;

use super::{estimates::EstimateCache, tasks};
use crate::{
    auth::privacy::WARNING_PREFIX,
    calls::{
        replica::{Replica, invalid, store_error, unavailable},
        views,
    },
    history::{History, events::EventFeed},
    leadership::leader::SharedPlanner,
    logs::output::{failure_excerpt, last_attempt},
};
use drigs_client::api::{
    ApiError, JobDetail, JobFilter, JobPage, JobView, MAX_LONG_POLL, MAX_PAGE_SIZE, Position,
    TargetRef, TaskFilter, TaskPage, WaitAnswer,
};
use drigs_core::model::{Explanation, Job, JobId, Sort as _, TaskId, TaskState};
use drigs_core::scheduler::{self, Planner, StartEstimates};
use drigs_core::state::{Rejection, State};

#[derive(Debug)]
pub struct JobQueries {
    pub replica: Replica,
    pub planner: SharedPlanner,
    pub(super) estimates: EstimateCache,
    pub events: EventFeed,
    pub sessions: Arc<crate::workers::hub::Sessions>,
}

/// The result of a job lookup.
enum Found<T> {
    InMemory(T),
    /// The job has finished and is now only in the database.
    Stored(Box<Job>),
}

/// Number of tasks that are included in a job's details.
const TASKS_WITH_JOB: u32 = 20;

impl JobQueries {
    /// Locks the scheduler's planner. To avoid deadlock, call this only while holding the read lock of the cluster state.
    fn planner(&self) -> MutexGuard<'_, Planner> {
        self.planner.lock()
    }

    /// Returns the start estimates, if one of `jobs` has tasks that wait and are not held. An empty list stands for all jobs.
    pub(super) async fn estimates_for(
        &self,
        jobs: &[JobId],
    ) -> Result<Option<Arc<StartEstimates>>, ApiError> {
        let is_needed = self.replica.raft.read(|state| {
            // The number of an array task follows the id of its job.
            let waits = |number: &JobId| {
                state.jobs.range(..=*number).next_back().is_some_and(|(id, job)| {
                    let has_tasks =
                        !job.queued.is_empty() || state.requeued_of(*id).next().is_some();
                    has_tasks && job.hold.is_none() && !job.is_fully_asleep()
                })
            };
            jobs.iter().any(waits) || (jobs.is_empty() && state.pending().next().is_some())
        });
        match is_needed {
            true => self.estimates.get(&self.replica, &self.planner).await.map(Some),
            false => Ok(None),
        }
    }

    pub async fn list(&self, filter: JobFilter) -> Result<JobPage, ApiError> {
        if !(1..=MAX_PAGE_SIZE).contains(&filter.limit) {
            return Err(invalid(format!(
                "the job list's limit {} is out of range: 1 to 10000",
                filter.limit
            )));
        }
        let limit = filter.limit as usize;
        let now = self.replica.clock.now();
        let term = self.replica.term();
        let mut jobs = self.replica.raft.read(|state| {
            let view = views::scheduler_view(state, term.as_deref(), now);
            let mut planner = self.planner();
            let reasons = planner.reasons(state, &view);
            let newest = filter.before.map_or(u64::MAX, |id| id.0);
            state
                .jobs
                .range(..JobId(newest))
                .rev()
                .filter(|(id, job)| may_match(&filter, **id, job))
                .map(|(id, job)| (views::job(state, &reasons, *id, job), retried_task(*id, job)))
                .filter(|(job, _)| {
                    filter.states.is_empty()
                        || filter.states.iter().any(|it| job.matches_state(*it))
                })
                .take(limit + 1)
                .collect::<Vec<_>>()
        });
        // Jobs leave memory in the order in which they finish, so older ones may still be there when newer ones are not.
        if wants_finished(&filter) {
            let stored =
                History::new(&self.replica.raft).jobs(filter.clone()).await.map_err(store_error)?;
            let summary =
                |(id, job): &(JobId, Job)| (views::finished_job(*id, job), retried_task(*id, job));
            jobs.extend(stored.iter().map(summary));
            jobs.order_by_key(|(job, _)| std::cmp::Reverse(job.job_id));
            jobs.dedup_by_key(|(job, _)| job.job_id);
        }
        let more = jobs.len() > limit;
        jobs.truncate(limit);
        for (job, task) in &mut jobs {
            let Some(task) = task else { continue };
            let row = History::new(&self.replica.raft).task(*task).await.map_err(store_error)?;
            let attempt = row.as_ref().and_then(last_attempt);
            job.started_at = attempt.and_then(|it| it.started_at).or(job.started_at);
        }
        let mut jobs: Vec<JobView> = jobs.into_iter().map(|(job, _)| job).collect();
        self.replica
            .raft
            .read(|state| jobs.iter_mut().for_each(|it| views::add_readers(state, it)));
        let next = if more { jobs.last().map(|job| job.job_id) } else { None };
        Ok(JobPage { jobs, next })
    }

    pub async fn describe(&self, id: JobId) -> Result<JobDetail, ApiError> {
        let now = self.replica.clock.now();
        let term = self.replica.term();
        let lookup = |state: &State| {
            let view = views::scheduler_view(state, term.as_deref(), now);
            let job = state.jobs.get(&id)?;
            let mut planner = self.planner();
            Some((views::job(state, &planner.reasons(state, &view), id, job), job.clone()))
        };
        let (found, at) = self.find_job(id, lookup).await?;
        let (mut summary, job) = match found {
            Found::InMemory(found) => found,
            Found::Stored(job) => (views::finished_job(id, &job), *job),
        };
        let filter = TaskFilter {
            job: id,
            index: None,
            states: Vec::new(),
            limit: TASKS_WITH_JOB,
            after: None,
        };
        let task_list = self.list_tasks(filter).await?.tasks;
        if let (Some(_), [task]) = (retried_task(id, &job), task_list.as_slice()) {
            summary.started_at = task.started_at.or(summary.started_at);
        }
        self.replica.raft.read(|state| views::add_readers(state, &mut summary));
        let retention = self.replica.raft.read(|state| state.settings().retention);
        // Clients ask for most jobs just after their end, which must not read the history.
        let earliest = retention.min(drigs_core::model::Millis::from_secs(60));
        if summary.completed_at.is_some_and(|at| now.0.abs_diff(at.0) >= earliest.0) {
            summary.warnings.extend(Box::pin(self.events.expiries(id)).await);
        }
        Ok(JobDetail {
            job: summary,
            spec: job.spec.without_file_contents(),
            waits_for: job.blocking_jobs().into_iter().collect(),
            held_by: job.hold.as_ref().map(|hold| hold.by.clone()),
            expires_at: self.replica.raft.read(|state| state.expires_at(id, now)),
            task_list,
            at: Some(at),
            packages: job.package_lists().to_vec(),
        })
    }

    /// Looks up a job. First runs the `lookup` closure on the in-memory state; if that finds nothing, reads the job from the
    /// database of finished jobs. Also returns the Raft log position at which the state was read.
    async fn find_job<T>(
        &self,
        id: JobId,
        lookup: impl Fn(&State) -> Option<T>,
    ) -> Result<(Found<T>, Position), ApiError> {
        loop {
            let (found, at) = self.replica.raft.read_at(&lookup);
            if let Some(found) = found {
                return Ok((Found::InMemory(found), at));
            }
            let stored = History::new(&self.replica.raft).job(id).await.map_err(store_error)?;
            let stored = stored.ok_or_else(|| ApiError::from(Rejection::UnknownJob(id)).at(at))?;
            // An unfinished job was submitted after the lookup in memory, so look there again.
            if stored.is_finished() {
                let ((), at) = self.replica.raft.read_at(|_| ());
                return Ok((Found::Stored(Box::new(stored)), at));
            }
        }
    }

    pub async fn list_tasks(&self, filter: TaskFilter) -> Result<TaskPage, ApiError> {
        let now = self.replica.clock.now();
        let page_of =
            |state: &State, job: &Job| (tasks::page(state, job, &filter, now), job.spec.clone());
        let lookup = |state: &State| Some(page_of(state, state.jobs.get(&filter.job)?));
        let (mut page, spec) = match self.find_job(filter.job, lookup).await?.0 {
            Found::InMemory(page) => page,
            Found::Stored(job) => self.replica.raft.read(|state| page_of(state, &job)),
        };
        // Requeued tasks keep their old rows, so the rows of one page can take several reads.
        let finished = page.tasks.iter().filter(|task| task.status.is_final());
        let mut missing: Vec<u32> = finished.map(|task| task.index).collect();
        while let Some(first) = missing.first() {
            let query = TaskFilter { after: first.checked_sub(1), ..filter.clone() };
            let stored =
                History::new(&self.replica.raft).tasks(query).await.map_err(store_error)?;
            self.replica.raft.read(|state| tasks::add_details(state, &mut page, &stored));
            missing.retain(|index| stored.last().is_some_and(|(last, _)| *index > last.index));
        }
        self.replica.raft.read(|state| {
            tasks::add_live_results(state, filter.job, &mut page, &self.sessions.results)
        });
        tasks::add_parameters(&mut page, &spec);
        Ok(page)
    }

    pub async fn explain(&self, target: TargetRef) -> Result<Explanation, ApiError> {
        let estimates = self.estimates_for(&[target.job()]).await?;
        let now = self.replica.clock.now();
        let term = self.replica.term();
        let (job, index) = match target {
            TargetRef::Job(job) => (job, None),
            TargetRef::Task(task) => (task.job, Some(task.index)),
        };
        let lookup = |state: &State| {
            let mut view = views::scheduler_view(state, term.as_deref(), now);
            if let Some(term) = &term {
                view.foreign_programs = term.leases().readings.foreign_programs();
            }
            let failed = failed_task(job, state.jobs.get(&job)?, index);
            let explanation = scheduler::explain_with(
                &mut self.planner(),
                state,
                &view,
                job,
                index,
                estimates.as_deref(),
            );
            Some((explanation, failed, state.jobs.get(&job)?.warning.clone()))
        };
        let (mut explanation, failed, warning) = match self.find_job(job, lookup).await?.0 {
            Found::InMemory((explanation, failed, warning)) => (explanation?, failed, warning),
            Found::Stored(stored) => {
                let explanation = Explanation {
                    target: job.to_string(),
                    state: views::finished_job(job, &stored).status,
                    reason: None,
                    ended: stored.first_failure.as_ref().map(|failure| failure.ending.reason),
                    lines: vec![describe_outcome(job, &stored)],
                    ahead: None,
                    earliest_start: None,
                    start_basis: None,
                };
                (explanation, failed_task(job, &stored, None), stored.warning.clone())
            }
        };
        self.replica.raft.read(|state| {
            explanation.lines.iter_mut().for_each(|it| views::correct_file_advice(state, job, it))
        });
        explanation.lines.extend(self.sessions.activities(job, index));
        explanation.lines.extend(warning.map(|it| format!("{WARNING_PREFIX}{it}")));
        // If the store cannot be read, the rest of the explanation is still useful.
        if let (TaskState::Failed, Some((task, name))) = (explanation.state, failed)
            && let Ok(Some((ending, lines))) = failure_excerpt(&self.replica.raft, task, name).await
        {
            // The state in memory has only a job's first failure.
            if explanation.ended.is_none() {
                explanation.ended = Some(ending.reason);
                explanation.lines.retain(|it| !it.starts_with("finished;"));
                explanation.lines.insert(0, format!("finished: {ending}"));
            }
            explanation.lines.extend(lines);
        }
        if explanation.state == TaskState::Cancelled {
            let line = Box::pin(self.events.who_cancelled(target, self.replica.clock.now())).await;
            explanation.lines.splice(..0, line);
        }
        Ok(explanation)
    }

    pub async fn wait(&self, ids: Vec<JobId>, timeout: Duration) -> Result<WaitAnswer, ApiError> {
        let deadline = Instant::now() + timeout.min(MAX_LONG_POLL);
        let mut applied = self.replica.raft.applied();
        loop {
            applied.borrow_and_update();
            let done = self.replica.raft.read(|state| {
                ids.iter().all(|id| state.jobs.get(id).is_none_or(|job| job.is_finished()))
            });
            let changed = tokio::time::timeout_at(deadline, applied.changed());
            if done || !matches!(changed.await, Ok(Ok(()))) {
                let mut jobs = Vec::new();
                for id in ids {
                    jobs.push(self.describe(id).await?.job);
                }
                return Ok(WaitAnswer { jobs, done });
            }
            if self.replica.term().is_none() {
                return Err(unavailable("the leader changed; retry the request"));
            }
        }
    }
}

/// Returns the `drigs explain` text for a finished job that is no longer in memory.
fn describe_outcome(id: JobId, job: &Job) -> String {
    match &job.first_failure {
        None => format!(
            "finished; `drigs inspect {id}` shows how each task ended, and `drigs logs {id}` shows the output"
        ),
        Some(first) => {
            let task = TaskId { job: id, index: first.index };
            format!(
                "finished: task {task} was the first to fail: {}; `drigs inspect {id}` shows how each task ended",
                first.ending
            )
        }
    }
}

/// Returns the ID of a finished job's only task if that task was retried, and otherwise `None`. The job records only when it first
/// started, so callers need the task to find out when the last retry started.
fn retried_task(id: JobId, job: &Job) -> Option<TaskId> {
    let was_retried = job.is_finished() && job.highest_attempt > 1 && job.spec.tasks() == 1;
    let index = job.spec.indices().first().filter(|_| was_retried)?;
    Some(TaskId { job: id, index })
}

/// Chooses the task whose output `drigs explain` shows for a failed job: the one with the given index, or else the first that
/// failed.
///
/// Returns the task's ID, and the argument to show in the suggested `drigs logs` command. That argument is just the job ID if the
/// job has a single task.
fn failed_task(id: JobId, job: &Job, index: Option<u32>) -> Option<(TaskId, TargetRef)> {
    let first = job.first_failure.as_ref().map(|failure| failure.index);
    let task = TaskId { job: id, index: index.or(first)? };
    let name = if job.spec.tasks() > 1 { TargetRef::Task(task) } else { TargetRef::Job(id) };
    Some((task, name))
}

/// Whether a finished job can match the filter.
fn wants_finished(filter: &JobFilter) -> bool {
    match filter.states.is_empty() {
        true => filter.finished || filter.since.is_some() || !filter.ids.is_empty(),
        false => filter.states.iter().any(|it| it.is_final()),
    }
}

fn may_match(filter: &JobFilter, id: JobId, job: &Job) -> bool {
    (filter.ids.is_empty() || filter.ids.contains(&id))
        && (wants_finished(filter) || !job.is_finished())
        && job.finished_at.is_none_or(|at| Some(at) >= filter.since)
        && filter.user.as_ref().is_none_or(|user| user == job.user.as_str())
        && filter.queue.as_ref().is_none_or(|queue| queue == job.spec.queue.as_str())
        && filter.name.as_ref().is_none_or(|name| job.spec.name.contains(name.as_str()))
}
