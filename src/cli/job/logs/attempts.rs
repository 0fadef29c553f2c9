//! Tracks a task's attempts (its first run and any retries) for `drigs logs --follow`.

use std::time::Duration;

use crate::{Failure, Session, job::jobs};
use drigs_client::api::{EndingView, TaskView};
use drigs_core::model::{EndReason, TaskId};

/// Initial interval for polling a task's state after its log stream ends. It is short because the task's result usually reaches
/// the controllers moments later.
const FIRST_PAUSE: Duration = Duration::from_millis(20);
const MAX_PAUSE: Duration = Duration::from_millis(500);

/// Waits for a task to be retried, so that `drigs logs --follow` can continue with the new attempt (run). `shown` is the number of
/// the last attempt whose output was printed. Tells the user about the wait at most once.
///
/// Returns the new attempt's number, or `None` if the task finishes without one.
pub async fn next(
    task: TaskId,
    shown: u32,
    session: &mut Session<'_>,
) -> Result<Option<u32>, Failure> {
    let (mut pause, mut notified) = (FIRST_PAUSE, false);
    loop {
        // If the task does not exist or never started, the caller's log request reports that.
        let Some(view) = session.task(task).await? else { return Ok(None) };
        let is_new = view.attempt > shown;
        if view.status.is_final() {
            return Ok((shown > 0 && is_new && has_output(&view)).then_some(view.attempt));
        }
        let has_started = is_new && (view.started_at.is_some() || awaits_retry(&view));
        if !notified && let Some(line) = notice(task, shown, &view, has_started) {
            session.screen.note(line);
            notified = true;
        }
        if has_started {
            return Ok(Some(view.attempt));
        }
        tokio::time::sleep(pause).await;
        pause = (2 * pause).min(MAX_PAUSE);
    }
}

/// Returns whether the task has been restarted or is waiting to restart. If so, there is no point in reconnecting to the log
/// stream of the old attempt.
pub async fn is_superseded(task: TaskId, attempt: Option<u32>, session: &Session<'_>) -> bool {
    let Ok(Some(view)) = session.task(task).await else { return false };
    let is_later = attempt.is_some_and(|attempt| view.attempt > attempt);
    !view.status.is_final() && (awaits_retry(&view) || is_later)
}

/// Returns whether the task's last attempt has finished and the next one is not yet placed. One that gave way before it started has
/// no output, and does not count.
fn awaits_retry(view: &TaskView) -> bool {
    let Some(ended) = view.ended.as_ref().filter(|_| view.placed_at.is_none()) else {
        return false;
    };
    ended.reason != EndReason::Preempted.as_str() || view.earlier_run == Some(view.attempt)
}

/// Returns whether the task's latest attempt has a log to read. If the attempt failed to start, its log is the error message.
fn has_output(view: &TaskView) -> bool {
    let reason = view.ended.as_ref().map(|ended| ended.reason.as_str());
    view.started_at.is_some() || reason == Some(EndReason::StartFailed.as_str())
}

fn notice(task: TaskId, shown: u32, view: &TaskView, has_started: bool) -> Option<String> {
    let next = view.attempt;
    match &view.ended {
        _ if shown == 0 && has_started => None,
        _ if shown == 0 => Some(format!("{task} is {}; waiting for it to start", view.status)),
        _ if next > shown => Some(format!("{task} restarted; following attempt {next}")),
        Some(ended) => Some(format!("{task} {}; waiting for attempt {}", outcome(ended), next + 1)),
        // The controllers do not know yet that the attempt has finished.
        None => None,
    }
}

fn outcome(ended: &EndingView) -> String {
    match ended.exit_code {
        Some(code) if ended.reason == EndReason::Exit.as_str() => {
            format!("failed with exit code {code}")
        }
        _ => format!("ended ({})", jobs::outcome(ended)),
    }
}
