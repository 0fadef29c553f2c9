//! Says where the output files of a job's attempts are, and until when.

use std::{path::Path, time::Duration};

use futures::{TryStreamExt as _, future::try_join_all};
use tokio::time::timeout;

use super::keeper::{Keeper, Obstacle};
use crate::history::runs::{self, Run};
use drigs_client::api::{
    ApiError,
    output_files::{
        AttemptOutput, MAX_LISTED_FILES, OutputFile, OutputFilter, OutputPlace, OutputReport,
    },
};
use drigs_client::blob::{self, Kind};
use drigs_core::model::{BlobKey, BlobKind, BlobRef, Bytes};
use drigs_core::state::Rejection;

/// Maximum number of runs in a report. Each needs a request to its worker.
const MAX_RUNS: u32 = 64;
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

pub async fn list(keeper: &Keeper, filter: OutputFilter) -> Result<OutputReport, ApiError> {
    let OutputFilter { job, task, attempt, max_files, path } = filter;
    let (raft, path) = (&keeper.replica.raft, blob::relative_path(Path::new(&path))?);
    let spec = runs::job(raft, job).await?.spec;
    if let Some(task) = task.filter(|it| !spec.indices().contains(*it)) {
        return Err(Rejection::UnknownTask(job, task).into());
    }
    let (runs, more) = runs::list(raft, (job, task, attempt), MAX_RUNS).await?;
    let max_files = max_files.min(MAX_LISTED_FILES).div_ceil(runs.len().max(1) as u32);
    let path = path.to_string_lossy();
    let entries =
        Vec::from_iter(runs.iter().map(|it| locate(keeper, it, max_files, &path, ANSWER_TIMEOUT)));
    Ok(OutputReport { attempts: try_join_all(entries).await?, more })
}

/// A worker that does not answer within `limit` counts as away.
pub async fn locate(
    keeper: &Keeper,
    run: &Run,
    max_files: u32,
    path: &str,
    limit: Duration,
) -> Result<AttemptOutput, ApiError> {
    let Run { attempt, node, worker, is_running, .. } = run.clone();
    let stored =
        keeper.stored(BlobKey::new(BlobKind::Output, attempt, node)).filter(|it| it.complete);
    let mut entry = AttemptOutput {
        attempt,
        node,
        worker,
        place: OutputPlace::Empty,
        is_running,
        is_stored: stored.is_some(),
        file_count: 0,
        size: Bytes(0),
        expires_at: None,
        detail: None,
        files: Vec::new(),
    };
    let slow = || Obstacle::Temporary(format!("worker {} did not answer in time", run.worker));
    let answer =
        timeout(limit, keeper.describe(run, max_files, path)).await.unwrap_or_else(|_| Err(slow()));
    let (raft, now) = (&keeper.replica.raft, keeper.replica.clock.now());
    match (answer, stored) {
        (Ok(found), _) if found.shared_dir.is_some() => {
            (entry.place, entry.detail) = (OutputPlace::Shared, found.shared_dir)
        }
        (Ok(found), _) if !found.has_changes => {}
        (Ok(found), _) => {
            let max_age = found.max_age.unwrap_or_else(|| raft.read(|it| it.settings().retention));
            entry.expires_at = (!is_running && !found.is_expendable)
                .then(|| now + (max_age - found.age.min(max_age)));
            (entry.place, entry.file_count, entry.size, entry.files) =
                (OutputPlace::Worker, found.file_count, found.size, found.files);
        }
        (Err(_), Some(stored)) => {
            entry.expires_at = raft.read(|it| it.expires_at(attempt.task.job, now));
            read_stored(keeper, &stored, max_files, path, &mut entry).await?;
        }
        (Err(Obstacle::Gone(cause)), None) => {
            (entry.place, entry.detail) = (OutputPlace::Deleted, Some(cause))
        }
        (Err(other), None) => {
            (entry.place, entry.detail) = (OutputPlace::Away, Some(other.cause().to_owned()))
        }
    }
    Ok(entry)
}

async fn read_stored(
    keeper: &Keeper,
    stored: &BlobRef,
    max_files: u32,
    path: &str,
    entry: &mut AttemptOutput,
) -> blob::Result<()> {
    let mut all = keeper.open(stored).await?.describe().await?.0.entries();
    while let Some(found) = all.try_next().await?.map(|it| it.entry) {
        entry.place = OutputPlace::Store;
        if let Kind::File { size, .. } = found.kind {
            (entry.file_count, entry.size) = (entry.file_count + 1, entry.size + Bytes(size));
            if found.path.starts_with(path) && entry.files.len() < max_files as usize {
                entry.files.push(OutputFile {
                    path: found.path.to_string_lossy().into_owned(),
                    size: Bytes(size),
                });
            }
        }
    }
    Ok(())
}
