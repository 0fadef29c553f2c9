//! Finds a job's running attempt, for commands such as `drigs exec` that connect to it.

use std::time::Duration;

use crate::{Failure, Session};
use drigs_client::api::{Api, ApiError, Consistency, ErrorKind, TargetRef, TaskFilter};
use drigs_core::model::{AttemptId, TaskId, TaskState};

/// The state of a task, and its latest attempt.
pub(crate) struct Progress {
    pub state: TaskState,
    pub attempt: AttemptId,
}

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(25);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Waits until the job or task `target` is running, and returns the ID of that run. If it is already running, this works even while
/// the cluster has no leader.
///
/// # Errors
/// The task does not exist or has finished, or `target` is an array with several tasks.
pub(crate) async fn wait_until_running(
    session: &mut Session<'_>,
    target: TargetRef,
) -> Result<AttemptId, Failure> {
    let (mut interval, mut has_noted) = (MIN_POLL_INTERVAL, false);
    loop {
        let Progress { state, attempt } = progress(session.api, target).await?;
        if state == TaskState::Running {
            return Ok(attempt);
        }
        if state.is_final() {
            return Err(finished(target, state));
        }
        if interval == MAX_POLL_INTERVAL && !std::mem::replace(&mut has_noted, true) {
            session.screen.note(format!("job {target} is {state}; waiting for it to run"));
            let job = session.api.job(target.job(), Consistency::Stale).await;
            if job.is_ok_and(|it| it.job.asleep) {
                session
                    .screen
                    .note("it is a service that is asleep; only a request to its URL wakes it");
            }
        }
        tokio::time::sleep(interval).await;
        interval = MAX_POLL_INTERVAL.min(interval * 2);
    }
}

/// Returns a task's state and latest attempt (run). Reads from any controller first, and trusts the answer if the task is running.
/// Otherwise asks the leader, because a follower's state can lag.
pub(crate) async fn progress(api: &dyn Api, target: TargetRef) -> Result<Progress, ApiError> {
    let waiting = match read(api, target, Consistency::Stale).await {
        Ok(progress) if progress.state == TaskState::Running => return Ok(progress),
        Err(error) if error.kind != ErrorKind::NotFound => return Err(error),
        stale => stale.ok().filter(|progress| !progress.state.is_final()),
    };
    match read(api, target, Consistency::Linearizable).await {
        Err(error) if error.kind == ErrorKind::Unavailable => waiting.ok_or(error),
        result => result,
    }
}

/// Returns the error for a command that needs a running job or task, when `target` has already finished.
pub(crate) fn finished(target: TargetRef, state: TaskState) -> Failure {
    let job = target.job();
    Failure::failed(format!(
        "job {target} is not running: it is {state}; see `drigs inspect {job}`"
    ))
}

/// Queries a task's state and latest attempt once, at the given consistency level.
pub(crate) async fn read(
    api: &dyn Api,
    target: TargetRef,
    consistency: Consistency,
) -> Result<Progress, ApiError> {
    let job = target.job();
    let index = match target {
        TargetRef::Job(_) => None,
        TargetRef::Task(task) => Some(task.index),
    };
    let filter = TaskFilter { job, index, states: Vec::new(), limit: 2, after: None };
    match &api.tasks(filter, consistency).await?.tasks[..] {
        [] => Err(ApiError::new(ErrorKind::NotFound, format!("task {target} does not exist"))),
        [view] => {
            let task = TaskId { job, index: view.index };
            Ok(Progress { state: view.status, attempt: AttemptId { task, number: view.attempt } })
        }
        [first, ..] => {
            let index = first.index;
            let message = format!("job {job} is an array: name one task, such as {job}.{index}");
            Err(ApiError::new(ErrorKind::Invalid, message))
        }
    }
}
