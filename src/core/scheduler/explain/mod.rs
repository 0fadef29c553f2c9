//! Builds the output of `drigs explain`: why a job or task is in its current state.

mod active;
mod standing;
mod start;
mod unavailable_gpus;
mod waiting;

use self::active::Active;
use self::waiting::Waiting;
use crate::{
    model::{
        EndReason, Explanation, Job, JobId, TaskId, TaskState, TaskStatus, WaitReason, counted,
    },
    scheduler::{
        Planner, View,
        avoidance::follows_preference,
        directory::lost_warning,
        reason::active_reason,
        start_estimates::{Scenario, StartEstimates},
        subqueue::retry_times,
    },
    state::{Rejection, State, TaskCounts},
};

/// Explains the state of job `id`, or of its task `index`. This simulates the whole queue to estimate the start.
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
    let estimates = Scenario::new(planner, state, view).estimate(&|| false);
    explain_with(planner, state, view, id, index, Some(&estimates))
}

/// Like [`explain`], with start estimates that were computed earlier, or without any.
///
/// # Errors
/// The job is not in memory, or has no such task.
pub fn explain_with(
    planner: &mut Planner,
    state: &State,
    view: &View,
    id: JobId,
    index: Option<u32>,
    estimates: Option<&StartEstimates>,
) -> Result<Explanation, Rejection> {
    let job = state.jobs.get(&id).ok_or(Rejection::UnknownJob(id))?;
    let row = index.and_then(|index| state.tasks.get(&TaskId { job: id, index }));
    let counts = || state.counts(id, job, view.now);
    let status = match (index, row) {
        (None, _) => counts().summary(),
        (Some(index), _) if !job.spec.indices().contains(index) => {
            return Err(Rejection::UnknownTask(id, index));
        }
        (Some(index), Some(row)) if job.is_asleep(index) && row.attempt().is_none() => {
            TaskState::Pending
        }
        (_, Some(row)) => state.task_state(row),
        (Some(index), _) if job.completed.contains(index) => TaskState::Completed,
        (Some(index), _) if job.cancelled.contains(index) => TaskState::Cancelled,
        (Some(index), _) if job.failed.contains(index) => TaskState::Failed,
        (Some(index), None) if job.blocked_tasks().contains(index) => TaskState::Pending,
        (Some(_), None) => state.unstarted_state(job, view.now),
    };
    let mut result = Explanation {
        target: index.map_or(id.to_string(), |index| TaskId { job: id, index }.to_string()),
        state: status,
        reason: None,
        ended: None,
        lines: Vec::new(),
        ahead: None,
        earliest_start: None,
        start_basis: None,
    };
    let is_finished = if index.is_some() { status.is_final() } else { job.is_finished() };
    if is_finished {
        let (ended, line) = describe_finished(job, index, status);
        return Ok(Explanation { ended, lines: vec![line], ..result });
    }
    let active = Active { state, view, id, job };
    if row.is_some_and(|row| row.attempt().is_some()) {
        let lines = active.describe(index);
        return Ok(Explanation { reason: active_reason(status), lines, ..result });
    }
    if index.is_none() && job.spec.tasks() > 1 {
        result.lines.push(count_tasks(&counts()));
    }
    let asleep = job.asleep_tasks();
    if index.map_or(job.is_fully_asleep(), |index| asleep.contains(index)) {
        result.lines.push(String::from("asleep until the service gets requests"));
        if let Some(hold) = &job.hold {
            result.reason = Some(WaitReason::Held);
            let by = &hold.by;
            result
                .lines
                .push(format!("held by {by}, so it cannot start until `drigs release {id}`"));
        }
        result.lines.extend(active.describe(index));
        return Ok(result);
    }
    if index.is_none() && !asleep.is_empty() {
        let tasks = counted(asleep.len(), "task");
        result.lines.push(format!("{tasks} asleep until the service gets more requests"));
    }
    let reasons = planner.reasons(state, view);
    result.reason = reasons.of(id);
    if let Some(TaskStatus::Queued { not_before, .. }) = row.map(|row| &row.status)
        && *not_before > view.now
        && state.is_eligible(job, view.now)
    {
        result.reason = Some(WaitReason::Backoff);
    }
    if index.is_some() && status == TaskState::Pending && state.is_eligible(job, view.now) {
        // Other tasks of the array can start, but this task waits for its corresponding task.
        result.reason = Some(WaitReason::Dependency);
    }
    let is_waiting = !job.queued_awake().is_empty() || state.requeued_awake(id).next().is_some();
    if let Some(reason) = result.reason.filter(|_| is_waiting) {
        let waiting = Waiting { state, now: view.now, reasons: &reasons, id, job };
        result.lines.extend(waiting.describe(reason));
        if reason.needs_capacity() {
            result.lines.extend(standing::describe(state, job, view.now));
        }
        // An infeasible job would not start after the jobs ahead of it either.
        result.ahead = reasons.ahead(id).filter(|_| reason != WaitReason::Infeasible);
        let eligible_at = match reason {
            WaitReason::Backoff => retry_times(state, id).min(),
            _ => job.spec.begin,
        };
        if reason.ends_with_time() {
            let estimate = estimates.and_then(|it| it.next(state, id, index));
            start::add(&mut result, estimate, eligible_at, view.now);
        }
    }
    result.lines.extend(active.describe_given_way(index));
    if index.is_none() {
        result.lines.extend(active.describe_recovering());
        result.lines.extend(active.describe(None));
    }
    result.lines.extend(describe_refusals(id, job));
    result.lines.extend(job.findings.iter().flat_map(|it| &it.cuda_code).map(ToString::to_string));
    if let Some(warning) = lost_warning(state, id, job) {
        result.lines.push(warning);
    } else if is_waiting && job.hold.is_none() && follows_preference(state, id, job, view.now) {
        let waits_for_data = job.fallback.is_some() || !job.spec.needs_directory();
        let what = match job.spec.project().datasets.is_empty() || !waits_for_data {
            true if job.spec.has_files() && !job.spec.needs_directory() => "project's path",
            true => "directory and Python environment",
            false => "datasets",
        };
        let bound = job.fallback.as_ref().map(|_| format!(" up to {}", job.data_wait()));
        let bound = bound.unwrap_or_default();
        result.lines.push(format!(
            "the job waits{bound} for the workers that had its {what} when it was submitted; to allow all workers, run `drigs release {id}`"
        ));
    }
    Ok(result)
}

fn describe_refusals(id: JobId, job: &Job) -> Vec<String> {
    let Some(refusals) = &job.refusals else { return Vec::new() };
    vec![
        format!("{}{}", Explanation::REFUSALS_PREFIX, refusals.describe()),
        format!(
            "it avoids these workers while others are suitable; after a repair, run `drigs release {id}`"
        ),
    ]
}

/// Returns why a finished job or task ended, as a reason code and a line of text. Only a job's first failure is kept in memory,
/// so the code is `None` for tasks that failed later.
fn describe_finished(
    job: &Job,
    index: Option<u32>,
    status: TaskState,
) -> (Option<EndReason>, String) {
    let failure = job.first_failure.as_deref().filter(|_| status == TaskState::Failed);
    let failure = failure.filter(|failure| index.is_none_or(|index| index == failure.index));
    let reason = match status {
        TaskState::Completed => Some(EndReason::Success),
        TaskState::Cancelled => Some(EndReason::User),
        _ => failure.map(|failure| failure.ending.reason),
    };
    let line = match failure {
        Some(first) if index.is_none() && job.spec.tasks() > 1 => {
            format!("finished; task {} failed first: {}", first.index, first.ending)
        }
        // Its reason is `EXIT`, although the command exited with 0.
        Some(failure) if failure.ending.lacks_results() => {
            format!("failed: {}", failure.ending.message.as_deref().unwrap_or_default())
        }
        Some(failure) => format!("finished: {}", failure.ending),
        None => String::from("finished; run `drigs inspect` for details"),
    };
    (reason, line)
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
