//! Fetches the curves of tasks from their workers or their stored logs. The controller keeps none of them.

use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::output::{OutputReader, last_attempt};
use crate::{
    calls::replica::{store_error, unavailable},
    history::History,
};
use drigs_client::api::results::{CurveFilter, MAX_TASKS, TaskCurves};
use drigs_client::api::{ApiError, ErrorKind, LogRequest};
use drigs_client::blob::{self, Tree, log};
use drigs_core::model::{AttemptId, BlobKind, BlobRef, Task, TaskId, WorkerId};
use drigs_core::state::Rejection;

/// Number of a task's latest attempts whose curves are joined.
const MAX_ATTEMPTS: usize = 10;
/// Time allowed for the curves of one task. Two rounds of reads fit in the timeout of a forwarded call.
const TIMEOUT: Duration = Duration::from_millis(3500);

/// Returns the curves of each selected task. A task whose curves cannot be read has the cause as its error.
pub async fn read(reader: &OutputReader, filter: CurveFilter) -> Result<Vec<TaskCurves>, ApiError> {
    let CurveFilter { job, tasks, key } = filter;
    let spec = match reader.raft.read(|state| state.jobs.get(&job).map(|it| it.spec.clone())) {
        Some(spec) => spec,
        None => {
            let stored = History::new(&reader.raft).job(job).await.map_err(store_error)?;
            stored.ok_or(Rejection::UnknownJob(job))?.spec
        }
    };
    if let Some(index) = tasks.iter().find(|index| !spec.indices().contains(**index)) {
        return Err(Rejection::UnknownTask(job, *index).into());
    }
    let key = &key;
    let read = |index| async move {
        let task = TaskId { job, index };
        let mut found = TaskCurves { task_id: task.to_string(), ..TaskCurves::default() };
        let result = tokio::time::timeout(TIMEOUT, join_attempts(reader, task, &mut found)).await;
        if let Err(error) = result.unwrap_or_else(|_| Err(unavailable("the read timed out"))) {
            found.error = Some(format!("cannot read all curves: {}", error.message));
        }
        for curve in
            found.curves.iter_mut().filter(|it| key.as_ref().is_some_and(|key| *key != it.name))
        {
            (curve.steps, curve.values) = Default::default();
        }
        found
    };
    Ok(stream::iter(tasks).map(read).buffered(MAX_TASKS / 2).collect().await)
}

/// Adds the curves of the task's attempts to `found`, from the latest attempt back.
async fn join_attempts(
    reader: &OutputReader,
    task: TaskId,
    found: &mut TaskCurves,
) -> Result<(), ApiError> {
    let row = match reader.raft.read(|state| state.tasks.get(&task).cloned()) {
        Some(row) => Some(row),
        None => History::new(&reader.raft).task(task).await.map_err(store_error)?,
    };
    let Some(row) = row else { return Ok(()) };
    let mut result = Ok(());
    for number in (1..=row.attempts).rev().take(MAX_ATTEMPTS) {
        match of_attempt(reader, &row, AttemptId { task, number }).await {
            Ok(curves) => found.continue_from(curves),
            Err(error) => result = result.and(Err(error)),
        }
    }
    result
}

async fn of_attempt(
    reader: &OutputReader,
    row: &Task,
    id: AttemptId,
) -> Result<TaskCurves, ApiError> {
    let logs: Vec<BlobRef> = reader.raft.read(|state| {
        let all = state.task_blobs(id.task, BlobKind::Log);
        all.filter(|(key, log)| key.attempt == id.number && log.complete)
            .map(|(_, log)| log.clone())
            .collect()
    });
    for BlobRef { owner, tree, .. } in &logs {
        let store = reader.storage.reader(owner.clone());
        let read =
            async { log::Log::open(Tree::open(&store, tree.root).await?).await?.curves().await };
        let read: blob::Result<_> = read.await;
        if let Some(bytes) = read? {
            return TaskCurves::decode(&bytes);
        }
    }
    let latest =
        last_attempt(row).filter(|it| it.number == id.number && logs.len() < it.parts.len());
    let Some((part, _)) = latest.and_then(|it| reader.sessions.results.first(id.task, it)) else {
        return Ok(TaskCurves::default());
    };
    match ask(reader, part.slice.worker, id).await {
        // Most finished attempts without a stored log had no curves.
        Err(error) if !part.is_live() && error.kind != ErrorKind::Internal => {
            Ok(TaskCurves::default())
        }
        answer => answer,
    }
}

async fn ask(
    reader: &OutputReader,
    worker: WorkerId,
    id: AttemptId,
) -> Result<TaskCurves, ApiError> {
    // A worker that knows no curves takes this for a request beyond the end of the output, and sends nothing.
    let request = LogRequest {
        attempt: Some(id.number),
        rank: Some(log::CURVES_RANK),
        from: u64::MAX / 2,
        ..LogRequest::new(id.task)
    };
    let (_, mut chunks) = reader.open_logs_on(worker, &request, true).await?;
    TaskCurves::decode(&chunks.try_next().await?.map(|it| it.bytes).unwrap_or_default())
}
