//! The interface of `drigs cluster backup|restore|recover`, which work on files that no controller is using. The `controller`
//! module implements it.

use std::{
    io::Write,
    path::{Path, PathBuf},
};

use futures::future::LocalBoxFuture;
use serde::{Deserialize, Serialize};

use crate::api::{
    ApiError, ErrorKind,
    blob::{Blobs, unsupported},
};
use drigs_core::model::Timestamp;

/// Backup and recovery operations on local files. They need no running cluster, and each error is one line for the user.
pub trait Offline: Sync {
    /// Writes a backup of a stopped controller's data to `target`. Raft log entries that the controller had not yet applied are
    /// left out.
    fn backup(&self, data_dir: &Path, target: &Path) -> Result<BackupView, ApiError>;

    /// Like [`Offline::backup`], with the state just before the log entry with the index `entry`.
    fn backup_before(
        &self,
        _data_dir: &Path,
        _target: &Path,
        _entry: u64,
    ) -> Result<BackupView, ApiError> {
        Err(ApiError::new(
            ErrorKind::Invalid,
            "this program cannot end a backup before a log entry",
        ))
    }

    /// Verifies a whole backup file and returns its summary.
    fn inspect(&self, file: &Path) -> Result<BackupView, ApiError>;

    /// Returns the temporary path at which to write a backup before it is renamed to `target`.
    ///
    /// # Errors
    /// `target` exists and must not be replaced by a file.
    fn draft_of(&self, target: &Path) -> Result<PathBuf, ApiError>;

    /// Verifies the temporary backup file `draft`, and durably renames it to `target`.
    fn keep(&self, draft: &Path, target: &Path) -> Result<BackupView, ApiError>;

    /// Creates the first controller of a new cluster from a backup.
    fn restore(&self, request: RestoreRequest) -> Result<RestoredView, ApiError>;

    /// Inspects the data directory of a controller whose cluster has lost its quorum.
    fn survey(&self, data_dir: &Path) -> Result<SurvivorView, ApiError>;

    /// Recovers from quorum loss by making this controller the only member of its cluster. `cluster_id` must be the id that
    /// [`Offline::survey`] reports.
    fn recover(&self, data_dir: &Path, cluster_id: &str) -> Result<RecoveredView, ApiError>;

    /// Writes a full backup to `out`: a copy of the cluster state backup `state`, plus the job files, artifacts, checkpoints and
    /// logs that it refers to, which are read from `source`. Returns the number of those uploads whose data is partly missing.
    fn add_job_data<'a>(
        &self,
        _state: &'a Path,
        _source: ChunkSource,
        _out: &'a mut dyn Write,
    ) -> LocalBoxFuture<'a, Result<u64, ApiError>> {
        Box::pin(std::future::ready(Err(unsupported())))
    }

    /// Summarizes the job files, artifacts, checkpoints and logs in a verified backup. Returns `None` if the backup contains only
    /// the cluster state.
    fn job_data(&self, _file: &Path) -> Result<Option<JobDataView>, ApiError> {
        Ok(None)
    }
}

/// Where a backup reads stored job data from.
#[derive(Clone, Debug)]
pub enum ChunkSource {
    Cluster(Blobs),
    /// The data directory of a stopped controller.
    DataDir(PathBuf),
}

/// The files, artifacts, checkpoints and logs in a backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct JobDataView {
    pub chunks: u64,
    pub bytes: u64,
    /// Number of uploads, such as a checkpoint or a log, whose data was partly missing when the backup was made.
    pub incomplete_uploads: u64,
}

/// The verified summary of a backup file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupView {
    pub file: String,
    pub file_bytes: u64,
    pub cluster_id: String,
    pub generation: u64,
    /// The controller that made the backup.
    pub controller: u64,
    pub version: String,
    pub taken_at: Timestamp,
    pub applied_index: u64,
    pub applied_term: u64,
    pub state_hash: String,
    pub feature_level: u32,
    pub jobs_submitted: u64,
    /// Tasks that were placed on a worker when the backup was made.
    pub active_tasks: u64,
    pub workers: u64,
    /// The number of Raft log entries that the backup omits because the stopped controller it was made from had not applied them.
    pub entries_beyond: u64,
    /// The members of the backed-up cluster. Empty in backups from older versions.
    pub members: Vec<LostMember>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoreRequest {
    pub file: PathBuf,
    pub data_dir: PathBuf,
    pub id: u64,
    pub address: String,
    /// Let the workers of the backed-up cluster join the restored one. The old cluster must be permanently gone.
    pub adopt_workers: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredView {
    pub cluster_id: String,
    pub controller: u64,
    pub address: String,
    pub data_dir: String,
    pub backup: BackupView,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SurvivorView {
    pub cluster_id: String,
    pub controller: u64,
    pub address: String,
    /// The controllers other than the surviving one. Disaster recovery removes them from the cluster.
    pub others: Vec<LostMember>,
    /// The index of this controller's last log entry. Recovery loses any later writes that reached only the other controllers,
    /// even if clients were told that they succeeded.
    pub last_index: u64,
    pub last_term: u64,
    /// The time of the controller's last write, taken from the newest log entry that has a timestamp.
    pub last_written_at: Option<Timestamp>,
    /// The last Raft log index known to be committed. Later entries may be uncommitted, but recovery keeps them.
    pub known_committed: Option<u64>,
    /// An earlier recovery was interrupted and will be resumed.
    pub begun: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostMember {
    pub id: u64,
    pub address: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveredView {
    pub cluster_id: String,
    pub generation: u64,
    pub survivor: SurvivorView,
}
