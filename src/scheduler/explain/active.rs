//! Explains placed tasks: those that are starting, running, stopping or on an unreachable worker.

use super::{expected_time, relative_time, worker_name};
use crate::{
    model::{
        Attempt, AttemptId, JobId, Link, LostAfter, Part, PartStatus, StopReason, Task, TaskId,
        Timestamp, Worker, WorkerId, counted,
    },
    scheduler::{View, capacity::Deadline},
    state::State,
};

/// Maximum number of tasks listed individually. The rest are only counted.
const MAX_LISTED: usize = 5;

/// Describes the first few placed tasks of a job, or only the task `index`.
pub(super) fn describe_active(
    state: &State,
    view: &View,
    id: JobId,
    index: Option<u32>,
) -> Vec<String> {
    let wanted = |task: &TaskId| index.is_none_or(|index| task.index == index);
    let active: Vec<_> = state
        .tasks_of(id)
        .filter(|(task, _)| wanted(task))
        .filter_map(|(task, row)| Some((*task, row.attempt()?)))
        .collect();
    let mut lines: Vec<String> = active
        .iter()
        .take(MAX_LISTED)
        .flat_map(|(task, attempt)| {
            let id = AttemptId { task: *task, number: attempt.number };
            describe_attempt(state, view, id, attempt)
        })
        .collect();
    if active.len() > MAX_LISTED {
        lines.push(format!("and {} more scheduled or running", active.len() - MAX_LISTED));
    }
    lines
}

fn describe_attempt(state: &State, view: &View, id: AttemptId, attempt: &Attempt) -> Vec<String> {
    let mut lines = Vec::new();
    let (lost, reachable): (Vec<&Part>, Vec<&Part>) = attempt
        .parts
        .iter()
        .filter(|part| part.is_live())
        .partition(|part| unreachable_since(state, part.slice.worker).is_some());
    lines.extend(lost.iter().map(|part| describe_lost(state, view, id, part)));
    let names: Vec<String> =
        reachable.iter().map(|part| worker_name(state, part.slice.worker)).collect();
    if names.is_empty() {
        return lines;
    }
    let running = reachable.iter().any(|part| part.status == PartStatus::Running);
    let mut line = match (attempt.started_at, attempt.prefetched) {
        (Some(at), _) if running => {
            format!(
                "{id} is running on {}, started {}",
                names.join(", "),
                relative_time(at, view.now)
            )
        }
        (_, true) => {
            format!("{id} is queued on {} until an earlier task finishes", names.join(", "))
        }
        _ => format!(
            "{id} is starting on {}, scheduled {} ago",
            names.join(", "),
            view.now.since(attempt.placed_at)
        ),
    };
    let job = state.jobs.get(&id.task.job);
    let end =
        job.and_then(|job| Deadline::new(&job.spec, attempt.started_at, None).until(view.now));
    if let Some(end) = end.filter(|_| running) {
        line += &format!(", reaches its time limit {}", expected_time(end, view.now));
    }
    if let Some(stop) = attempt.stop {
        line += match stop {
            StopReason::User => "; stopping (cancelled)",
            StopReason::Preempted => "; stopping (preempted)",
            StopReason::Requeue => "; stopping (requeued)",
            StopReason::GangFailed => "; stopping (the job failed on another node)",
        };
    }
    lines.push(line);
    lines
}

/// Describes an attempt on an unreachable worker, and when the attempt will be marked lost.
fn describe_lost(state: &State, view: &View, id: AttemptId, part: &Part) -> String {
    let worker_id = part.slice.worker;
    let name = worker_name(state, worker_id);
    // The worker was marked unreachable one lease after its last heartbeat.
    let since = unreachable_since(state, worker_id).unwrap_or(view.now);
    let last_heartbeat = Timestamp(since.0.saturating_sub(view.lease.0));
    let downtime = view.now.since(last_heartbeat);
    let lost_after = state
        .workers
        .get(&worker_id)
        .map_or(LostAfter::Keep, |worker| lost_after(state, id.task.job, worker));
    let unreconciled = state.workers.get(&worker_id).is_some_and(|worker| worker.estranged);
    let expiry = match lost_after {
        _ if unreconciled => {
            String::from("is never marked lost automatically after a cluster recovery or restore")
        }
        LostAfter::Keep => String::from("is never marked lost automatically (lost_after keep)"),
        LostAfter::After(length) => {
            // The worker counts `lost_after` from its last contact with a leader.
            let at = last_heartbeat.max(view.leading_since) + length + view.lease;
            format!(
                "will otherwise be marked lost {} (lost_after {length})",
                expected_time(at, view.now)
            )
        }
    };
    let is_stopped = state.live_attempt(id).is_some_and(|attempt| attempt.stop.is_some());
    let action = if is_stopped { "stops" } else { "continues" };
    format!(
        "{id} may still be running on {name} (unreachable for {downtime}). The attempt {action} if the worker reconnects, \
         and {expiry}. To mark it lost now, run `drigs worker forget {name}`"
    )
}

fn lost_after(state: &State, job: JobId, worker: &Worker) -> LostAfter {
    let requested = state.jobs.get(&job).and_then(|job| job.spec.lost_after);
    requested.unwrap_or_else(|| worker.default_lost_after())
}

fn unreachable_since(state: &State, worker: WorkerId) -> Option<Timestamp> {
    match state.workers.get(&worker)?.link {
        Link::Connected => None,
        Link::Silent { since } => Some(since),
    }
}

/// Describes the job's tasks that were requeued after a cluster failure.
pub(super) fn describe_recovering(state: &State, view: &View, id: JobId) -> Option<String> {
    let lost = |task: &Task| task.attempt().is_none() && task.cluster_failures > 0;
    let count = state.tasks_of(id).filter(|(_, task)| lost(task)).count() as u64;
    let soonest = state.requeued_of(id).filter_map(|task| super::waiting::not_before(state, task));
    let soonest = soonest.filter(|at| *at > view.now).min();
    let restart = soonest.map_or(String::new(), |at| {
        format!("; the first can restart {}", relative_time(at, view.now))
    });
    (count > 0)
        .then(|| format!("{} requeued after a cluster failure{restart}", counted(count, "task")))
}
