//! Batches the writes to `state.db`.
//!
//! The Raft log makes an entry durable, so nothing has to wait for the entry's rows. A background thread writes the rows of many
//! entries in one transaction, which also rewrites far fewer pages.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;

use crate::blocking::PeriodicTask;
use crate::store::{
    Error, Rows, StateDb,
    archived_keys::KeyReader,
    load::{Applied, Loaded},
    state_db::StateFiles,
};
use drigs_core::model::{IdempotencyKey, Timestamp};
use drigs_core::state::{Counters, KeyUse};

/// Owns the state database and the changes that are not written to it yet. Dropping the writer discards those changes; they are
/// applied again from the Raft log at the next start.
#[derive(derive_more::Debug)]
#[debug("StateWriter {{ path: {:?}, .. }}", self.shared.path)]
pub(crate) struct StateWriter {
    // Declared first, so that the background writes have stopped before the database is dropped.
    _task: PeriodicTask,
    shared: Arc<Shared>,
    files: StateFiles,
    keys: KeyReader,
}

/// Lets a reader of the state database write the pending changes first. Does not keep the database open.
#[derive(Clone, Debug, Default)]
pub(crate) struct Flusher(Weak<Shared>);

/// The changes of one or more consecutive log entries, and the counters and log position after the last one.
pub(crate) struct Pending {
    pub rows: Rows,
    pub counters: Counters,
    pub applied: Applied,
}

/// Callback for the first write error. All later writes fail.
type OnFailure = Box<dyn Fn(&Error) + Send + Sync>;

struct Shared {
    /// The database, or `None` once it is closed or a write has failed. Lock it before `pending`.
    db: Mutex<Option<StateDb>>,
    pending: Mutex<Option<Pending>>,
    has_failed: AtomicBool,
    /// Index of the last log entry in the database.
    written_index: AtomicU64,
    /// The state's clock at the last log entry in the database, in milliseconds.
    written_time: AtomicU64,
    path: PathBuf,
    failed: OnFailure,
}

/// Longest time for which changes are collected.
const INTERVAL: Duration = Duration::from_millis(100);
/// Size of the collected changes above which applying log entries waits for the database.
const MAX_PENDING_BYTES: usize = 8 << 20;

impl StateWriter {
    /// Takes over `db`, which holds the state `loaded`. Fails if no thread can be spawned.
    pub fn start(db: StateDb, loaded: &Loaded, failed: OnFailure) -> io::Result<StateWriter> {
        let (files, executor) = (db.files(), db.executor().clone());
        let shared = Arc::new(Shared {
            db: Mutex::new(Some(db)),
            pending: Mutex::default(),
            has_failed: AtomicBool::new(false),
            written_index: AtomicU64::default(),
            written_time: AtomicU64::default(),
            path: files.current(),
            failed,
        });
        shared.record_written(&loaded.applied, &loaded.state.counters);
        let weak = Arc::downgrade(&shared);
        // The failure callback reports an error.
        let tick = move || drop(weak.upgrade().map(|shared| shared.flush()));
        let task = executor.repeat("state", INTERVAL, tick)?;
        Ok(StateWriter { _task: task, shared, files, keys: KeyReader::default() })
    }

    pub fn flusher(&self) -> Flusher {
        Flusher(Arc::downgrade(&self.shared))
    }

    /// Adds the changes of the next log entry to the pending ones, which are written within [`INTERVAL`].
    pub fn collect(&self, next: Pending) {
        let mut pending = self.shared.pending.lock();
        *pending = Some(match pending.take() {
            Some(Pending { mut rows, .. }) => {
                rows.extend(next.rows);
                Pending { rows, ..next }
            }
            None => next,
        });
    }

    /// Writes the pending changes now if they are large. Fails if an earlier write has failed.
    pub fn flush_if_due(&self) -> Result<(), Error> {
        let bytes = self.shared.pending.lock().as_ref().map_or(0, |pending| pending.rows.bytes());
        let has_failed = self.shared.has_failed.load(Ordering::Relaxed);
        if has_failed || bytes > MAX_PENDING_BYTES { self.flush() } else { Ok(()) }
    }

    /// Writes all pending changes.
    pub fn flush(&self) -> Result<(), Error> {
        self.shared.flush()
    }

    /// Returns the stored records of those of `keys` that the database has. The result includes all of them that were used before
    /// `used_before`.
    pub fn find_keys(
        &mut self,
        keys: Vec<IdempotencyKey>,
        used_before: Timestamp,
    ) -> Result<Vec<(IdempotencyKey, KeyUse)>, Error> {
        if self.shared.written_time.load(Ordering::Acquire) < used_before.0 {
            self.flush()?;
        }
        self.keys.find(&self.files.current(), keys)
    }

    /// Replaces the database with the snapshot in `file`, as [`StateDb::install`] does.
    pub fn install(&mut self, file: &Path, cluster_id: Option<&str>) -> Result<Loaded, Error> {
        self.flush()?;
        self.keys = KeyReader::default();
        let mut db = self.shared.db.lock();
        let loaded = db.as_mut().ok_or_else(|| self.shared.closed())?.install(file, cluster_id)?;
        self.shared.record_written(&loaded.applied, &loaded.state.counters);
        Ok(loaded)
    }

    /// Writes all pending changes and closes the database.
    pub fn close(&mut self) -> Result<(), Error> {
        self.flush()?;
        self.keys = KeyReader::default();
        let db = self.shared.db.lock().take();
        db.ok_or_else(|| self.shared.closed())?.close()
    }
}

impl Flusher {
    /// Writes all pending changes, and blocks until they are committed. Does nothing once the writer is gone.
    pub fn flush(&self) -> Result<(), Error> {
        self.0.upgrade().map_or(Ok(()), |shared| shared.flush())
    }

    /// Returns the index of the last log entry in the database, or `None` once the writer is gone.
    pub fn written_index(&self) -> Option<u64> {
        self.0.upgrade().map(|shared| shared.written_index.load(Ordering::Acquire))
    }
}

impl Shared {
    fn flush(&self) -> Result<(), Error> {
        let mut guard = self.db.lock();
        let Some(Pending { rows, counters, applied }) = self.pending.lock().take() else {
            return Ok(());
        };
        let db = guard.as_mut().ok_or_else(|| self.closed())?;
        let written = db.write(&rows, &counters, &applied);
        match &written {
            Ok(()) => self.record_written(&applied, &counters),
            Err(error) => {
                // A later transaction would record a log position without these rows.
                *guard = None;
                self.has_failed.store(true, Ordering::Relaxed);
                (self.failed)(error);
            }
        }
        written
    }

    fn record_written(&self, applied: &Applied, counters: &Counters) {
        self.written_index.store(applied.position.map_or(0, |at| at.index), Ordering::Release);
        self.written_time.store(counters.log_time().0, Ordering::Release);
    }

    fn closed(&self) -> Error {
        Error::Closed { path: self.path.clone() }
    }
}
