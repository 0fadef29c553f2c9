//! Decides whether and when a task runs again after an attempt.

use super::vram::Demand;
use crate::level::{
    BLAME_LEVEL, ENDING_FIELDS, EXACT_RESULTS_LEVEL, EXISTING_LABS, FAILURE_RESET, GANGS,
    OOM_CAUSES, RULES, SHELL_LEVEL, WORKER_TIMES,
};
use crate::model::{
    Attempt, Collect as _, EndReason, Ending, Millis, Part, Retry, RetryCause, StopReason, Task,
    Timestamp,
};

/// Maximum number of consecutive retries after failures caused by the cluster.
const MAX_CLUSTER_FAILURES: u32 = 16;
/// How often a task runs again if it is [crowded out](Ending::is_crowded_out) each time after [`STABLE_RUN_TIME`].
const MAX_LONG_RERUNS: u32 = 4;
/// Run time after which an attempt resets its task's count of cluster-caused failures. Without the reset, a long job that
/// outlives many machines would run out of retries.
const STABLE_RUN_TIME: Millis = Millis::from_secs(600);

/// Decides whether a task runs again after an attempt has ended, and updates its failure and preemption counts. Returns the
/// earliest time for the retry, or `None` for no retry.
pub(super) fn next_retry(
    task: &mut Task,
    attempt: &Attempt,
    ending: &Ending,
    retry: &Retry,
    demand: Demand,
    now: Timestamp,
    level: u32,
) -> Option<Timestamp> {
    let end = if level >= WORKER_TIMES { ending.at } else { now };
    match attempt.stop {
        Some(StopReason::User) => return None,
        Some(StopReason::Requeue) => return Some(now),
        // The input is gone.
        _ if level >= SHELL_LEVEL
            && attempt
                .parts
                .iter()
                .filter_map(Part::ending)
                .chain([ending])
                .any(|it| it.is_final) =>
        {
            return None;
        }
        // The results are on the worker, so the command must not run again.
        _ if lacks_results(ending, level) => return None,
        Some(StopReason::Preempted) if ending.reason != EndReason::Success => {
            // A recalled attempt never started, so it does not count as preempted.
            if let Some(started) = attempt.started_at.filter(|_| level >= RULES) {
                task.preemptions +=
                    u32::from(attempt.lender.is_none() && !attempt.is_before_command());
                task.served = Millis(task.served.0 + end.since(started).0);
            }
            return Some(now);
        }
        Some(StopReason::Preempted | StopReason::GangFailed) | None => {}
    }
    let is_crowded_out = level >= BLAME_LEVEL && ending.is_crowded_out();
    let lacks_directory = match level {
        ..EXISTING_LABS => false,
        EXISTING_LABS..ENDING_FIELDS => ending.says_it_lacks_directory(),
        ENDING_FIELDS.. => ending.lacks_directory,
    };
    if lacks_directory || (ending.lacks_room && !is_crowded_out) {
        let full =
            attempt.parts.iter().filter(is_worker_fault).map(|it| it.slice.worker).into_set();
        // The scheduler returns to an avoided worker only when no other is left. The task then waits before its next round.
        if full.is_subset(&task.avoid) {
            task.avoid = full;
            let (first, max) = if lacks_directory { (2_000, 60_000) } else { (10_000, 600_000) };
            return Some(now + backoff(task.attempts - 1, first, max));
        }
        task.avoid.extend(full);
        return Some(now);
    }
    let port_taken = level >= GANGS && ending.reason == EndReason::Rendezvous;
    if ending.is_clusters_fault() || port_taken {
        let ran = attempt.started_at.map_or(Millis(0), |started| end.since(started));
        if level >= FAILURE_RESET && ran >= STABLE_RUN_TIME {
            // A job that leaks must not run for ever.
            task.cluster_failures = match is_crowded_out {
                true => task.cluster_failures + MAX_CLUSTER_FAILURES / MAX_LONG_RERUNS - 1,
                false => 0,
            };
        }
        task.cluster_failures += 1;
        task.avoid =
            attempt.parts.iter().filter(is_worker_fault).map(|it| it.slice.worker).into_set();
        let tries = task.cluster_failures;
        return (tries <= MAX_CLUSTER_FAILURES).then(|| now + backoff(tries - 1, 10_000, 600_000));
    }
    let should_retry = match demand {
        Demand::Unchanged => is_retried(ending, retry, level),
        Demand::More(_) => true,
        // A retry with the same VRAM would fail again.
        Demand::Unsatisfiable => false,
    };
    if ending.reason == EndReason::Success || !should_retry {
        return None;
    }
    task.failures += 1;
    (task.failures <= retry.max).then(|| now + backoff(task.failures, 500, 60_000))
}

/// Gives the task the room that its attempt needed, and names the shortage of an attempt that a worker has refused. Call it after
/// [`next_retry`], for which such a refusal is the worker's fault.
pub(super) fn record_shortage(task: &mut Task, ending: &mut Ending) {
    let needed = ending.needed_room.take();
    if ending.lacks_room && ending.reason == EndReason::NodeLost {
        ending.reason = match needed.as_ref().is_some_and(|it| it.is_memory()) {
            true => EndReason::OutOfMemoryHost,
            false => EndReason::DiskFull,
        };
    }
    task.needed_room = needed.or(task.needed_room.take());
}

pub(super) fn lacks_results(ending: &Ending, level: u32) -> bool {
    level >= EXACT_RESULTS_LEVEL && ending.lacks_results()
}

/// Whether an attempt's failure on one worker was that worker's fault, so that the next attempt should avoid it.
fn is_worker_fault(part: &&Part) -> bool {
    part.ending().is_some_and(|ending| {
        ending.blameless
            || matches!(
                ending.reason,
                EndReason::NodeLost | EndReason::GpuFault | EndReason::SupervisorLost
            )
    })
}

/// Returns the exponential backoff before a retry: zero with no failures, `first` after one, and twice as long after each further
/// failure, up to `max`. Both arguments are in milliseconds.
fn backoff(failures: u32, first: u64, max: u64) -> Millis {
    match failures {
        0 => Millis(0),
        _ => Millis(first.saturating_mul(1 << (failures - 1).min(20)).min(max)),
    }
}

fn is_retried(ending: &Ending, retry: &Retry, level: u32) -> bool {
    let matches = |cause: &RetryCause| match cause {
        RetryCause::Failure => ending.reason == EndReason::Exit,
        RetryCause::ExitCode(code) => ending.exit_code == Some(*code),
        RetryCause::Signal => ending.reason == EndReason::Signal,
        RetryCause::OutOfMemory => {
            matches!(ending.reason, EndReason::OutOfMemoryHost | EndReason::OutOfMemoryGpu)
        }
        RetryCause::Timeout => ending.reason == EndReason::Timeout,
        RetryCause::StartFailed => ending.reason == EndReason::StartFailed,
        RetryCause::OutOfMemoryHost => ending.reason == EndReason::OutOfMemoryHost,
        RetryCause::OutOfMemoryGpu => ending.reason == EndReason::OutOfMemoryGpu,
        RetryCause::VramLimit => ending.reason == EndReason::VramLimit,
    };
    if retry.on.is_empty() {
        return level < OOM_CAUSES
            || !matches!(ending.reason, EndReason::VramLimit | EndReason::DiskFull);
    }
    retry.on.iter().any(matches)
}
