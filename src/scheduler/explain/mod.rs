//! Builds the output of `drigs explain`: why a job or task is in its current state.

mod active;
mod infeasible;
mod obstacle;
mod unavailable_gpus;
mod waiting;

use self::active::{describe_active, describe_recovering};
pub(super) use self::infeasible::infeasible_class;
pub use self::infeasible::{beyond_quota, infeasible};
use self::waiting::Waiting;
use crate::{
    model::{
        EndReason, Explanation, FirstFailure, Job, JobId, TaskId, TaskState, TaskStatus, Timestamp,
        WaitReason, WorkerId,
    },
    scheduler::{Planner, Reasons, View},
    state::{Rejection, State, TaskCounts},
};

/// Explains the state of job `id`, or of its task `index`.
///
/// # Errors
/// The job is not in memory, or has no such task.
pub fn explain(
    planner: &mut Planner,
    state: &State,
    view: &View,
    id: JobId,
    index: Option<u32>,
) -> Result<Explanation, Rejection> {
    let job = state.jobs.get(&id).ok_or(Rejection::UnknownJob(id))?;
    match index {
        None => Ok(explain_job(planner, state, view, id, job)),
        Some(index) if job.spec.indices().contains(index) => {
            Ok(explain_task(planner, state, view, TaskId { job: id, index }, job))
        }
        Some(index) => Err(Rejection::UnknownTask(id, index)),
    }
}

fn explain_job(
    planner: &mut Planner,
    state: &State,
    view: &View,
    id: JobId,
    job: &Job,
) -> Explanation {
    let counts = state.counts(id, job, view.now);
    let status = counts.summary();
    let mut result = empty_explanation(id.to_string(), status);
    if job.is_finished() {
        result.ended = end_reason(job, None, status);
        result.lines = vec![describe_finished(job, None, status)];
        return result;
    }
    if job.spec.tasks() > 1 {
        result.lines.push(count_tasks(&counts));
    }
    let reasons = planner.reasons(state, view);
    result.reason = reasons.of(id);
    add_waiting_details(&mut result, &reasons, id, job);
    result.lines.extend(describe_recovering(state, view, id));
    result.lines.extend(describe_active(state, view, id, None));
    result
}

fn explain_task(
    planner: &mut Planner,
    state: &State,
    view: &View,
    task: TaskId,
    job: &Job,
) -> Explanation {
    let id = task.job;
    let row = state.tasks.get(&task);
    let eligible = state.is_eligible(job, view.now);
    let status = match row {
        Some(row) => state.task_state(row),
        None if job.completed.contains(task.index) => TaskState::Completed,
        None if job.cancelled.contains(task.index) => TaskState::Cancelled,
        None if job.failed.contains(task.index) => TaskState::Failed,
        None if eligible => TaskState::Queued,
        None => TaskState::Pending,
    };
    let mut result = empty_explanation(task.to_string(), status);
    if status.is_final() {
        result.ended = end_reason(job, Some(task.index), status);
        result.lines = vec![describe_finished(job, Some(task.index), status)];
        return result;
    }
    if row.is_some_and(|row| row.attempt().is_some()) {
        result.reason = match status {
            TaskState::Recovering => Some(WaitReason::Recovering),
            TaskState::Scheduled => Some(WaitReason::Starting),
            TaskState::Pending
            | TaskState::Queued
            | TaskState::Running
            | TaskState::Completed
            | TaskState::Failed
            | TaskState::Cancelled => None,
        };
        result.lines = describe_active(state, view, id, Some(task.index));
        return result;
    }
    let reasons = planner.reasons(state, view);
    result.reason = reasons.of(id);
    if let Some(TaskStatus::Queued { not_before, .. }) = row.map(|row| &row.status)
        && *not_before > view.now
        && eligible
    {
        result.reason = Some(WaitReason::Backoff);
    }
    add_waiting_details(&mut result, &reasons, id, job);
    result
}

fn add_waiting_details(result: &mut Explanation, reasons: &Reasons, id: JobId, job: &Job) {
    let Some(reason) = result.reason else { return };
    let waits = !job.queued.is_empty() || reasons.state.requeued_of(id).next().is_some();
    if !waits {
        return;
    }
    let waiting = Waiting { reasons, id, job };
    result.lines.extend(waiting.describe(reason));
    result.ahead = waiting.ahead(reason);
    result.earliest_start = waiting.earliest_start(reason);
}

fn empty_explanation(target: String, state: TaskState) -> Explanation {
    Explanation {
        target,
        state,
        reason: None,
        ended: None,
        lines: Vec::new(),
        ahead: None,
        earliest_start: None,
    }
}

/// Returns the end reason of a finished job or task, if known. Only a job's first failure is kept in memory.
fn end_reason(job: &Job, index: Option<u32>, status: TaskState) -> Option<EndReason> {
    match status {
        TaskState::Completed => Some(EndReason::Success),
        TaskState::Cancelled => Some(EndReason::User),
        TaskState::Failed => failure(job, index).map(|failure| failure.ending.reason),
        TaskState::Pending
        | TaskState::Queued
        | TaskState::Scheduled
        | TaskState::Running
        | TaskState::Recovering => None,
    }
}

fn failure(job: &Job, index: Option<u32>) -> Option<&FirstFailure> {
    let first = job.first_failure.as_deref();
    first.filter(|failure| index.is_none_or(|index| index == failure.index))
}

fn describe_finished(job: &Job, index: Option<u32>, status: TaskState) -> String {
    match failure(job, index).filter(|_| status == TaskState::Failed) {
        Some(first) if index.is_none() && job.spec.tasks() > 1 => {
            format!("finished; task {} failed first: {}", first.index, first.ending)
        }
        Some(failure) => format!("finished: {}", failure.ending),
        None => String::from("finished; run `drigs inspect` for details"),
    }
}

fn count_tasks(counts: &TaskCounts) -> String {
    let groups = [
        (counts.running, "running"),
        (counts.scheduled, "starting"),
        (counts.recovering, "recovering"),
        (counts.queued, "queued"),
        (counts.pending, "pending"),
        (counts.completed, "completed"),
        (counts.failed, "failed"),
        (counts.cancelled, "cancelled"),
    ];
    let groups = groups.iter().filter(|(count, _)| *count > 0);
    let groups: Vec<String> = groups.map(|(count, word)| format!("{count} {word}")).collect();
    format!("{} tasks: {}", counts.total(), groups.join(", "))
}

fn worker_name(state: &State, id: WorkerId) -> String {
    state.workers.get(&id).map_or_else(|| id.to_string(), |worker| worker.name.to_string())
}

/// Formats a time relative to `now`: `5m ago` or `in 5m`.
fn relative_time(at: Timestamp, now: Timestamp) -> String {
    match at <= now {
        true => format!("{} ago", now.since(at)),
        false => format!("in {}", at.since(now)),
    }
}

/// Formats the time of an expected event: `in 5m`, or `any moment now` if the event is overdue.
fn expected_time(at: Timestamp, now: Timestamp) -> String {
    match at <= now {
        true => String::from("any moment now"),
        false => relative_time(at, now),
    }
}

/// Formats an upper bound on a time: `in 5m at the latest`.
fn latest_time(at: Timestamp, now: Timestamp) -> String {
    let latest = if at > now { " at the latest" } else { "" };
    format!("{}{latest}", expected_time(at, now))
}
