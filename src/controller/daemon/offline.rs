//! File operations of `drigs cluster backup|restore|recover`, which run without a controller.

use std::{
    io::Write,
    path::{Path, PathBuf},
};

use futures::{TryFutureExt as _, future::LocalBoxFuture};

use crate::blobs::backup;
use crate::raft::offline;
use crate::store::backup_blobs;
use drigs_client::api::{
    ApiError, ErrorKind,
    offline::{
        BackupView, ChunkSource, JobDataView, Offline, RecoveredView, RestoreRequest, RestoredView,
        SurvivorView,
    },
};
use drigs_client::rpc::encryption;

#[derive(Clone, Copy, Debug)]
pub struct Tools;

impl Offline for Tools {
    fn backup(&self, data_dir: &Path, target: &Path) -> Result<BackupView, ApiError> {
        offline::backup(data_dir, target).map_err(conflict)
    }

    fn backup_before(
        &self,
        data_dir: &Path,
        target: &Path,
        entry: u64,
    ) -> Result<BackupView, ApiError> {
        offline::backup_before(data_dir, target, Some(entry)).map_err(conflict)
    }

    fn inspect(&self, file: &Path) -> Result<BackupView, ApiError> {
        offline::inspect(file).map_err(conflict)
    }

    fn draft_of(&self, target: &Path) -> Result<PathBuf, ApiError> {
        offline::draft_of(target).map_err(conflict)
    }

    fn keep(&self, draft: &Path, target: &Path) -> Result<BackupView, ApiError> {
        offline::keep_backup(draft, target).map_err(conflict)
    }

    fn restore(&self, request: RestoreRequest) -> Result<RestoredView, ApiError> {
        let restored = offline::restore(&request).map_err(conflict)?;
        // A restored cluster is a new one, so it gets the default.
        encryption::record(&request.data_dir, false).map_err(|error| conflict(error.into()))?;
        Ok(restored)
    }

    fn survey(&self, data_dir: &Path) -> Result<SurvivorView, ApiError> {
        offline::survey(data_dir).map_err(conflict)
    }

    fn recover(&self, data_dir: &Path, cluster_id: &str) -> Result<RecoveredView, ApiError> {
        offline::recover(data_dir, cluster_id).map_err(conflict)
    }

    fn add_job_data<'a>(
        &self,
        state: &'a Path,
        source: ChunkSource,
        out: &'a mut dyn Write,
    ) -> LocalBoxFuture<'a, Result<u64, ApiError>> {
        Box::pin(
            backup::write(state, source, out)
                .map_err(|error| error.downcast().unwrap_or_else(conflict)),
        )
    }

    fn job_data(&self, file: &Path) -> Result<Option<JobDataView>, ApiError> {
        let totals = backup_blobs::totals(file).map_err(|error| conflict(error.into()))?;
        Ok(totals.map(|it| JobDataView {
            chunks: it.chunks,
            bytes: it.bytes,
            incomplete_uploads: it.incomplete_trees,
        }))
    }
}

fn conflict(error: anyhow::Error) -> ApiError {
    ApiError::new(ErrorKind::Conflict, format!("{error:#}"))
}
