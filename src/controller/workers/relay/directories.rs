//! Finds the worker that has an attempt's working directory, also after the attempt has ended.

use uuid::Uuid;

use crate::raft::Raft;
use crate::{
    calls::{attempts, replica::store_error},
    history::History,
    logs::output::last_attempt,
};
use drigs_client::api::{ApiError, ErrorKind};
use drigs_core::model::{Attempt, AttemptId, Capabilities, Part, UserName};
use drigs_core::state::State;

/// Returns the job's owner and the attempt `id`, which is `None` if it is an earlier one than the state records.
///
/// # Errors
/// As [`attempts::find`], except that an attempt which has ended is found.
pub async fn find(raft: &Raft, id: AttemptId) -> Result<(UserName, Option<Attempt>), ApiError> {
    if let Err(error) = attempts::find(raft, id).await
        && error.kind != ErrorKind::Conflict
    {
        return Err(error);
    }
    let (mut owner, mut task) = raft.read(|state| {
        let owner = state.jobs.get(&id.task.job).map(|job| job.user.clone());
        (owner, state.tasks.get(&id.task).cloned())
    });
    let history = History::new(raft);
    if owner.is_none() {
        owner = history.job(id.task.job).await.map_err(store_error)?.map(|job| job.user);
    }
    if task.is_none() {
        task = history.task(id.task).await.map_err(store_error)?;
    }
    let attempt = task.as_ref().and_then(last_attempt).filter(|it| it.number == id.number);
    let owner = owner.filter(|_| task.as_ref().is_some_and(|it| id.number <= it.attempts));
    Ok((owner.ok_or_else(|| attempts::ended(id))?, attempt.cloned()))
}

/// Returns the workers to ask for an attempt of which the state has no record. Older workers would not check the node.
///
/// # Errors
/// The job's data was deleted.
pub fn candidates(state: &State, id: AttemptId) -> Result<Vec<Uuid>, ApiError> {
    if is_deleted(state, id) {
        let message = format!("the data of job {} was deleted", id.task.job);
        return Err(ApiError::new(ErrorKind::NotFound, message));
    }
    let connected = state.workers.values().filter(|it| it.is_connected());
    Ok(connected
        .filter(|it| it.capabilities.contains(Capabilities::GANGS))
        .map(|it| it.uuid)
        .collect())
}

/// Returns the error for an attempt that none of its [`candidates`] has.
pub fn nowhere(id: AttemptId) -> ApiError {
    let message = format!(
        "no connected worker has the directory of attempt {id}: it never started, its files were deleted, or its worker is away or needs an upgrade; see `drigs events --job {}`",
        id.task.job
    );
    ApiError::new(ErrorKind::NotFound, message)
}

fn is_deleted(state: &State, id: AttemptId) -> bool {
    u32::try_from(id.task.job.0).is_ok_and(|it| state.counters.deleted_jobs.contains(it))
}

/// Returns the worker of `part`, which belongs to `attempt`.
///
/// # Errors
/// `NotFound` if the part has ended and its directory is out of reach. Clients would retry `Unavailable`, although a worker
/// without a running job may never return.
pub fn worker(
    state: &State,
    id: AttemptId,
    attempt: &Attempt,
    part: &Part,
) -> Result<Uuid, ApiError> {
    let job = id.task.job;
    let message = match state.workers.get(&part.slice.worker) {
        None => format!("the worker of attempt {id} was removed"),
        Some(worker) if part.is_live() => return Ok(worker.uuid),
        Some(_) if is_deleted(state, id) => format!("the data of job {job} was deleted"),
        Some(_) if attempt.started_at.is_none() => format!("attempt {id} never started"),
        Some(worker) if !worker.is_connected() => {
            format!("worker {} is not connected; see `drigs workers`", worker.name)
        }
        Some(worker) if !worker.capabilities.contains(Capabilities::EXACT_RESULTS) => {
            format!("worker {} is too old to send a finished job's files: upgrade it", worker.name)
        }
        Some(worker) => return Ok(worker.uuid),
    };
    Err(ApiError::new(ErrorKind::NotFound, message))
}
