//! File operations of `drigs cluster backup|restore|recover`, which run without a controller.

use std::path::{Path, PathBuf};

use crate::api::{
    ApiError, ErrorKind,
    offline::{BackupView, Offline, RecoveredView, RestoreRequest, RestoredView, SurvivorView},
};
use crate::raft::offline;

#[derive(Clone, Copy, Debug)]
pub struct Tools;

impl Offline for Tools {
    fn backup(&self, data_dir: &Path, target: &Path) -> Result<BackupView, ApiError> {
        offline::backup(data_dir, target).map_err(conflict)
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
        offline::restore(&request).map_err(conflict)
    }

    fn survey(&self, data_dir: &Path) -> Result<SurvivorView, ApiError> {
        offline::survey(data_dir).map_err(conflict)
    }

    fn recover(&self, data_dir: &Path, cluster_id: &str) -> Result<RecoveredView, ApiError> {
        offline::recover(data_dir, cluster_id).map_err(conflict)
    }
}

fn conflict(error: anyhow::Error) -> ApiError {
    ApiError::new(ErrorKind::Conflict, format!("{error:#}"))
}
