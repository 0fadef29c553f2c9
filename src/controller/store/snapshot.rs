//! Consistent snapshots of the state database, taken without blocking the writer.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    time::Duration,
};

use rusqlite::{Connection, backup::Backup};

use crate::store::{Applied, Error, disk, load, sqlite};

/// The state at one log position. SQLite cannot reclaim WAL pages while a snapshot is open, so drop it promptly.
#[derive(Debug)]
pub struct Snapshot {
    source: Source,
    applied: Applied,
}

#[derive(Debug)]
enum Source {
    /// An open read transaction, which sees a fixed version of the database.
    Live { connection: Connection, path: PathBuf },
    /// A snapshot file received from another controller.
    File(PathBuf),
}

impl Snapshot {
    pub(super) fn take(path: &Path) -> Result<Self, Error> {
        let connection = sqlite::open_reader(path)?;
        connection.execute_batch("BEGIN").map_err(Error::sqlite("read", path))?;
        // The transaction begins with the first read.
        let applied = load::applied(&connection, path)?;
        Ok(Snapshot { source: Source::Live { connection, path: path.to_owned() }, applied })
    }

    /// Opens a snapshot file received from another controller. Fails if it is not a state database.
    pub fn received(path: PathBuf) -> Result<Self, Error> {
        let applied = load::applied(&sqlite::open_reader(&path)?, &path)?;
        Ok(Snapshot { source: Source::File(path), applied })
    }

    /// Returns the log position and metadata stored in the snapshot.
    pub fn applied(&self) -> &Applied {
        &self.applied
    }

    /// Fails unless `dir` can hold the given number of snapshot copies and still leave the disk space reserved for the Raft log.
    pub fn check_free_space(&self, dir: &Path, copies: u64) -> Result<(), Error> {
        let length = match &self.source {
            Source::File(path) => fs::metadata(path).map_err(Error::io("read", path))?.len(),
            Source::Live { connection, path } => {
                let count = |name| connection.pragma_query_value(None, name, |row| row.get(0));
                let size =
                    count("page_count").and_then(|pages: i64| Ok(pages * count("page_size")?));
                size.map_err(Error::sqlite("read", path))? as u64
            }
        };
        disk::check_free_space(dir, length * copies)
    }

    /// Durably writes the snapshot to `target` as a single SQLite file without a WAL. A snapshot received from a peer already is
    /// such a file, and is moved there.
    pub fn write_to(self, target: &Path) -> Result<(), Error> {
        match self.source {
            Source::File(path) if path == target => Ok(()),
            Source::File(path) => fs::rename(&path, target).map_err(Error::io("move", &path)),
            Source::Live { connection, path } => {
                let _ = fs::remove_file(target);
                disk::create(target).map_err(Error::io("write", target))?;
                copy(&connection, target).map_err(Error::sqlite("copy", &path))?;
                File::open(target)
                    .and_then(|file| file.sync_all())
                    .map_err(Error::io("sync", target))
            }
        }
    }
}

/// Pages copied per SQLite backup step. The open transaction keeps the source consistent between steps.
const PAGES_PER_STEP: i32 = 4096;

fn copy(source: &Connection, target: &Path) -> Result<(), rusqlite::Error> {
    let mut copy = Connection::open(target)?;
    copy.execute_batch("PRAGMA synchronous = OFF")?;
    Backup::new(source, &mut copy)?.run_to_completion(PAGES_PER_STEP, Duration::ZERO, None)?;
    // The copied header enables WAL mode, but a snapshot must be a single file.
    copy.pragma_update(None, "journal_mode", "DELETE")
}
