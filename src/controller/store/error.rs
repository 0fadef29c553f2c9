use std::{
    io,
    path::{Path, PathBuf},
};

use drigs_core::model::Bytes;

/// Why no controller may start from a data directory. This is a stored format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Dismissal {
    /// The cluster continues without this controller.
    Excluded,
    /// Its data is outdated, or differs from the majority's.
    Damaged,
    UnfinishedRestore,
}

/// A storage error. A failure of the Raft log or the state database ends the process, because only reopening the files shows what
/// reached the disk.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the data directory {path} is in use by process {pid}")]
    Locked { path: PathBuf, pid: String },
    #[error(
        "the data directory {path} belongs to controller {found}, and this is controller {expected}: give each controller its own --data-dir"
    )]
    OtherNode { path: PathBuf, found: u64, expected: u64 },
    #[error("{why} (recorded in {path}/node.json)")]
    Dismissed { path: PathBuf, why: String, cause: Dismissal },
    #[error(
        "{path} was copied from another data directory, and two controllers must not vote in Raft elections with the same ID: start this controller with an empty directory and a new ID. \
         If the directory was moved here and the original will never be used again, set `home` in {path}/node.json to null"
    )]
    Copied { path: PathBuf },
    #[error("{path} is the data directory of a worker: give the controller its own --data-dir")]
    Workers { path: PathBuf },
    #[error("{path} belongs to cluster {found}, not to cluster {expected}")]
    OtherCluster { path: PathBuf, found: String, expected: String },
    #[error(
        "{path} was written by a newer DRIGS (format {found}; supported up to {known}): upgrade DRIGS"
    )]
    Newer { path: PathBuf, found: i64, known: i64 },
    #[error(
        "the cluster in {path} is at feature level {found}, but this controller supports up to {known}: upgrade DRIGS or remove --max-feature-level; on a machine of a lab, run `sudo drigs join --program FILE`"
    )]
    NewerState { path: PathBuf, found: u32, known: u32 },
    #[error("log entry {index} requires a newer DRIGS ({why}): upgrade this controller")]
    NewerEntry { index: u64, why: String },
    #[error(
        "{path} is damaged ({record}): move the data directory away, start this controller with an empty directory and a new ID, then run `drigs cluster replace`"
    )]
    Corrupt { path: PathBuf, record: String },
    #[error(
        "the recovery of {path} was interrupted: run `drigs cluster recover --data-dir {path}` again"
    )]
    Recovering { path: PathBuf },
    #[error("the data directory {path} is not empty: restore into an empty directory")]
    NotEmpty { path: PathBuf },
    #[error("{path} is not a valid backup: {problem}")]
    Backup { path: PathBuf, problem: String },
    #[error(
        "{path} exists and is not a regular file: choose another path for the backup, or - for stdout"
    )]
    NoFile { path: PathBuf },
    #[error(
        "not enough disk space in {path}: a copy of the state needs {needed}, and {free} is free, some of which is reserved for the Raft log"
    )]
    NoRoom { path: PathBuf, needed: Bytes, free: Bytes },
    /// A file operation failed. The message already includes the I/O error, so `source()` does not return it again.
    #[error("cannot {doing} {path}: {fault}")]
    Io { doing: &'static str, path: PathBuf, fault: io::Error },
    #[error("cannot {doing} {path}: {fault}")]
    Sqlite { doing: &'static str, path: PathBuf, fault: rusqlite::Error },
    /// The writer thread has stopped, for example after an earlier error.
    #[error("cannot write {path}: the database is closed")]
    Closed { path: PathBuf },
}

impl Error {
    pub(super) fn corrupt(path: &Path, record: impl Into<String>) -> Self {
        // SQLite's messages can span several lines.
        let record = record.into().split_whitespace().collect::<Vec<_>>().join(" ");
        Error::Corrupt { path: path.to_owned(), record }
    }

    pub(crate) fn io(doing: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |fault| Error::Io { doing, path, fault }
    }

    /// Returns a converter for SQLite errors that reports database corruption as [`Error::Corrupt`].
    pub(super) fn sqlite(
        doing: &'static str,
        path: &Path,
    ) -> impl Fn(rusqlite::Error) -> Self + use<> {
        use rusqlite::ErrorCode::{DatabaseCorrupt, NotADatabase};
        let path = path.to_owned();
        move |fault| match fault.sqlite_error_code() {
            Some(NotADatabase | DatabaseCorrupt) => Error::corrupt(&path, fault.to_string()),
            _ => Error::Sqlite { doing, path: path.clone(), fault },
        }
    }
}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        io::Error::other(error.to_string())
    }
}
