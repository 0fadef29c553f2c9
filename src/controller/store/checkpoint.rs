//! Checkpoints SQLite's write-ahead log (WAL) into the database file, off the writer thread.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use rusqlite::{self, Connection, ErrorCode, config::DbConfig};

use crate::blocking::{BlockingExecutor, PeriodicTask};
use crate::store::{
    Error,
    sqlite::{self, BUSY_TIMEOUT, Schema},
};

/// Runs passive WAL checkpoints on a separate connection until dropped. Stops at the first failure, because a retried fsync can
/// report success for lost data.
#[derive(Debug)]
pub(super) struct Checkpointer {
    path: PathBuf,
    failure: Arc<Mutex<Option<Error>>>,
    /// Number of commits since the last background checkpoint.
    commits: Arc<AtomicU32>,
    wal_limit: WalLimit,
    task: Option<PeriodicTask>,
}

/// Interval between WAL checkpoints. A checkpoint of an empty WAL is cheap.
const INTERVAL: Duration = Duration::from_millis(500);
/// Time that the writer waits for other connections when it truncates the WAL. Commits are blocked meanwhile.
const TRUNCATE_TIMEOUT: Duration = Duration::from_millis(5);

impl Checkpointer {
    /// Starts background WAL checkpoints for the database at `path`, each after at least `min_commits` commits. Also turns off
    /// SQLite's checkpoint-on-close for the `writer` connection.
    pub(super) fn start(
        writer: &Connection,
        path: &Path,
        schema: &Schema,
        pragmas: &str,
        min_commits: u32,
        executor: &BlockingExecutor,
    ) -> Result<Self, Error> {
        let connection = sqlite::open(path, schema, pragmas)?;
        for each in [writer, &connection] {
            each.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)
                .map_err(Error::sqlite("open", path))?;
        }
        let failure = Arc::new(Mutex::new(None));
        let (owned, failure_slot) = (path.to_owned(), failure.clone());
        let commits = Arc::new(AtomicU32::new(0));
        let (mut failed, count) = (false, commits.clone());
        let checkpoint = move || {
            if failed || count.load(Ordering::Relaxed) < min_commits {
                return;
            }
            count.store(0, Ordering::Relaxed);
            if let Err(error) = checkpoint(&connection, "PASSIVE") {
                failed = true;
                let error = Error::sqlite("checkpoint", &owned)(error);
                *failure_slot.lock() = Some(error);
            }
        };
        let task = executor
            .repeat("checkpoint", INTERVAL, checkpoint)
            .map_err(Error::io("start a thread for", path))?;
        let wal_limit = WalLimit::new(path);
        Ok(Checkpointer { path: path.to_owned(), failure, commits, wal_limit, task: Some(task) })
    }

    /// Limits the WAL size; the writer calls this after each commit. Fails if any checkpoint failed, and the writer must then
    /// stop.
    pub(super) fn after_commit(&mut self, writer: &Connection) -> Result<(), Error> {
        self.check()?;
        self.commits.fetch_add(1, Ordering::Relaxed);
        self.wal_limit.after_commit(writer).map_err(Error::sqlite("checkpoint", &self.path))
    }

    /// Runs the final checkpoint before the writer closes the database. Fails if this or an earlier checkpoint failed.
    pub(super) fn finish(&mut self, writer: &Connection) -> Result<(), Error> {
        // Stop the background checkpoints, which would block this one.
        self.task = None;
        self.check()?;
        checkpoint(writer, "TRUNCATE").map(drop).map_err(Error::sqlite("close", &self.path))
    }

    fn check(&self) -> Result<(), Error> {
        self.failure.lock().take().map_or(Ok(()), Err)
    }
}

/// Result of a WAL checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    /// The WAL checkpoint copied all pages into the database file.
    Complete,
    /// The WAL checkpoint could not finish, because another SQLite connection had a read transaction open.
    Partial,
    /// The WAL checkpoint did not start, because another one was running.
    Busy,
}

fn checkpoint(connection: &Connection, mode: &str) -> Result<Outcome, rusqlite::Error> {
    let pragma = format!("PRAGMA wal_checkpoint({mode})");
    // The columns are the busy flag and the WAL's page count, which is -1 if the checkpoint did not start.
    let read = |row: &rusqlite::Row<'_>| Ok((row.get::<_, i64>(0)?, row.get::<_, i64>(1)?));
    match connection.query_row(&pragma, [], read) {
        Ok((0, _)) => Ok(Outcome::Complete),
        Ok((_, 0..)) => Ok(Outcome::Partial),
        Ok(_) => Ok(Outcome::Busy),
        Err(error) if error.sqlite_error_code() == Some(ErrorCode::DatabaseBusy) => {
            Ok(Outcome::Busy)
        }
        Err(error) => Err(error),
    }
}

/// Bounds the WAL size. Under continuous writes a passive checkpoint never empties the WAL, so the writer must occasionally
/// truncate it.
#[derive(Debug)]
struct WalLimit {
    wal: PathBuf,
    commits: u32,
    limit: u64,
}

impl WalLimit {
    const BASE_LIMIT: u64 = 64 << 20;
    const COMMITS_PER_CHECK: u32 = 128;
    /// Number of commits after which the writer completes a checkpoint, so that the next commit reuses the WAL from its start.
    /// Syncing an overwrite is cheaper than syncing a file that has grown.
    const COMMITS_PER_REUSE: u32 = 4 * Self::COMMITS_PER_CHECK;

    fn new(path: &Path) -> Self {
        let [_, wal, ..] = sqlite::with_side_files(path);
        WalLimit { wal, commits: 0, limit: Self::BASE_LIMIT }
    }

    fn after_commit(&mut self, writer: &Connection) -> Result<(), rusqlite::Error> {
        self.commits = (self.commits + 1) % Self::COMMITS_PER_REUSE;
        if !self.commits.is_multiple_of(Self::COMMITS_PER_CHECK) {
            return Ok(());
        }
        let size = fs::metadata(&self.wal).map_or(0, |wal| wal.len());
        if size < self.limit {
            if self.commits == 0 {
                checkpoint(writer, "PASSIVE")?;
            }
            return Ok(());
        }
        writer.busy_timeout(TRUNCATE_TIMEOUT)?;
        let outcome = checkpoint(writer, "TRUNCATE")?;
        writer.busy_timeout(BUSY_TIMEOUT)?;
        self.limit = match outcome {
            Outcome::Complete => Self::BASE_LIMIT,
            // A reader may hold old pages for a while, so retry only after the WAL has grown further.
            Outcome::Partial => size + Self::BASE_LIMIT / 2,
            // The running checkpoint will leave little to copy, so retry soon.
            Outcome::Busy => self.limit,
        };
        Ok(())
    }
}
