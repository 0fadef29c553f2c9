//! Finds the worker that has an attempt's working directory, also after the attempt has ended.

use uuid::Uuid;

use crate::raft::Raft;
use crate::{
    calls::{attempts, replica::store_error},
    history::{History, runs},
    logs::output::last_attempt,
};
use drigs_client::api::{ApiError, ErrorKind};
use drigs_core::model::{Attempt, AttemptId, Part, UserName, Worker};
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

/// Returns the worker of a node of an attempt that the state no longer records.
///
/// # Errors
/// As for [`worker`].
pub async fn earlier_worker(raft: &Raft, id: AttemptId, node: u32) -> Result<Uuid, ApiError> {
    let runs = runs::of_attempt(raft, id).await?;
    let Some(run) = runs.iter().find(|it| it.node == node) else {
        return Err(not_found(match runs.is_empty() {
            true => format!("attempt {id} never started"),
            false => format!("attempt {id} has no node {node}"),
        }));
    };
    raft.read(|state| reachable(state, id, state.worker_named(&run.worker).map(|it| it.1)))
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
    match state.workers.get(&part.slice.worker) {
        Some(worker) if part.is_live() => Ok(worker.uuid),
        Some(_) if attempt.started_at.is_none() => {
            Err(not_found(format!("attempt {id} never started")))
        }
        worker => reachable(state, id, worker),
    }
}

fn reachable(state: &State, id: AttemptId, worker: Option<&Worker>) -> Result<Uuid, ApiError> {
    let job = id.task.job;
    Err(not_found(match worker {
        None => format!("the worker of attempt {id} was removed"),
        Some(_) if state.is_data_deleted(job) => format!("the data of job {job} was deleted"),
        Some(worker) if !worker.is_connected() => {
            format!("worker {} is not connected; see `drigs workers`", worker.name)
        }
        Some(worker) => return Ok(worker.uuid),
    }))
}

fn not_found(message: String) -> ApiError {
    ApiError::new(ErrorKind::NotFound, message)
}
