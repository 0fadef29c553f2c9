//! Looks up a running attempt in this controller's own state, which needs no leader but may lag behind it.

use std::{sync::Arc, time::Duration};

use uuid::Uuid;

use crate::raft::Raft;
use drigs_client::api::{ApiError, ErrorKind};
use drigs_core::model::{AttemptId, JobSpec, Part, Timestamp, UserName};
use drigs_core::state::State;

/// An attempt that is assigned to workers and has not ended.
#[derive(Debug)]
pub struct LiveAttempt {
    pub owner: UserName,
    pub submitted_at: Timestamp,
    pub spec: Arc<JobSpec>,
    /// The worker that runs each node of the attempt, by node index. An entry is `None` once that node has finished.
    pub workers: Vec<Option<Uuid>>,
}

/// How long to wait for Raft to replicate an attempt that this controller does not know yet.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the attempt `id`, and waits briefly if this controller has not heard of it.
///
/// # Errors
/// `Conflict` if the attempt has ended. If it is unknown: `NotFound` on the leader, and `Unavailable` on other controllers.
pub async fn find(raft: &Raft, id: AttemptId) -> Result<LiveAttempt, ApiError> {
    let mut applied = raft.applied();
    let waiting = async {
        loop {
            if let Some(result) = raft.read(|state| look_up(state, id)) {
                return Some(result);
            }
            applied.changed().await.ok()?;
        }
    };
    if let Ok(Some(result)) = tokio::time::timeout(REPLICATION_TIMEOUT, waiting).await {
        return result;
    }
    // Only a leader that has applied all committed entries can tell that an attempt does not exist.
    if let Ok(Ok(())) = tokio::time::timeout(REPLICATION_TIMEOUT, raft.linearize()).await {
        let missing = ApiError::new(ErrorKind::NotFound, format!("attempt {id} does not exist"));
        return raft.read(|state| look_up(state, id)).unwrap_or(Err(missing));
    }
    let message = format!(
        "controller {} does not know attempt {id} yet; it may be behind the leader, so retry",
        raft.id()
    );
    Err(ApiError::new(ErrorKind::Unavailable, message))
}

/// Returns the error for a request that needs the attempt `id` to be running.
pub fn ended(id: AttemptId) -> ApiError {
    let message = format!("attempt {id} has ended; see `drigs inspect {}`", id.task.job);
    ApiError::new(ErrorKind::Conflict, message)
}

/// Looks up a running attempt in this controller's copy of the cluster state. Returns an error if the attempt has ended, or `None`
/// if it is unknown and may not have been replicated here yet.
fn look_up(state: &State, id: AttemptId) -> Option<Result<LiveAttempt, ApiError>> {
    let Some(job) = state.jobs.get(&id.task.job) else {
        return (id.task.job.0 <= state.counters.jobs_submitted).then(|| Err(ended(id)));
    };
    let Some(attempt) = state.live_attempt(id) else {
        let last_used = match state.tasks.get(&id.task) {
            Some(task) => task.attempts,
            None if job.queued.contains(id.task.index) => job.attempt_base,
            None => job.highest_attempt,
        };
        return (id.number <= last_used).then(|| Err(ended(id)));
    };
    let worker = |part: &Part| {
        state.workers.get(&part.slice.worker).filter(|_| part.is_live()).map(|worker| worker.uuid)
    };
    let workers = attempt.parts.iter().map(worker).collect();
    Some(Ok(LiveAttempt {
        owner: job.user.clone(),
        submitted_at: job.submitted_at,
        spec: job.spec.clone(),
        workers,
    }))
}
