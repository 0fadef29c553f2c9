//! Finds the workers on which a job's attempts have run.

use super::History;
use crate::{calls::replica::store_error, raft::Raft, store::AttemptQuery};
use drigs_client::api::ApiError;
use drigs_core::model::{AttemptId, Job, JobId, Metrics, Sort as _, Timestamp};
use drigs_core::state::Rejection;

/// One node of an attempt that has started.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Run {
    pub attempt: AttemptId,
    pub node: u32,
    pub worker: String,
    pub is_running: bool,
    pub started_at: Timestamp,
}

/// Returns the first `limit` runs that match, sorted by attempt and node, and how many more there are.
pub async fn list(
    raft: &Raft,
    (job, index, number): (JobId, Option<u32>, Option<u32>),
    limit: u32,
) -> Result<(Vec<Run>, u64), ApiError> {
    let mut rows = raft.read(|state| {
        let tasks = state.tasks_of(job).filter(|(id, _)| index.is_none_or(|it| it == id.index));
        let active = tasks.filter_map(|(id, task)| Some((*id, task.attempt()?)));
        let mut rows = Vec::new();
        for (task, attempt) in active.filter(|(_, it)| number.is_none_or(|n| n == it.number)) {
            let id = AttemptId { task, number: attempt.number };
            let live = (0..attempt.parts.len()).filter(|it| attempt.parts[*it].is_live());
            let usage = |node| {
                state.attempt_usage(id, attempt, node, Metrics::default(), state.counters.now)
            };
            rows.extend(live.filter_map(usage));
        }
        rows
    });
    let running = Vec::from_iter(rows.iter().map(|it| (it.attempt, it.node)));
    let query = AttemptQuery {
        job: Some(job),
        index,
        attempt: number,
        running,
        limit,
        ..AttemptQuery::default()
    };
    let ended = raft.store().attempt_usage(query, false).await.map_err(store_error)?;
    let count = ended.count + rows.len() as u64;
    rows.extend(ended.rows);
    rows.order_by_key(|it| (it.attempt, it.node));
    rows.truncate(limit as usize);
    let more = count.saturating_sub(rows.len() as u64);
    let runs = rows.into_iter().map(|it| Run {
        attempt: it.attempt,
        node: it.node,
        is_running: it.ended_at.is_none(),
        started_at: it.started_at,
        worker: it.worker,
    });
    Ok((runs.collect(), more))
}

/// Returns the runs of one attempt.
pub async fn of_attempt(raft: &Raft, id: AttemptId) -> Result<Vec<Run>, ApiError> {
    Ok(list(raft, (id.task.job, Some(id.task.index), Some(id.number)), u32::MAX).await?.0)
}

/// Returns a job's record, also if it has left memory.
pub async fn job(raft: &Raft, id: JobId) -> Result<Job, ApiError> {
    match raft.read(|state| state.jobs.get(&id).cloned()) {
        Some(job) => Ok(job),
        None => Ok(History::new(raft)
            .job(id)
            .await
            .map_err(store_error)?
            .ok_or(Rejection::UnknownJob(id))?),
    }
}
