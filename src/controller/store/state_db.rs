//! The `state.db` database, which stores the cluster state and the last Raft log position applied to it.
//!
//! Each transaction covers whole log entries, so after a crash the database is consistent, and replaying the log brings it up to
//! date. Commits therefore need no fsync, as long as the database is synced before the log is compacted.

use std::{
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    sync::Arc,
};

use parking_lot::Mutex;
use rusqlite::{Connection, params};

use crate::blocking::BlockingExecutor;
use crate::store::{
    DataDir, Error, Position, Rows,
    archived_keys::KeySweeper,
    checkpoint::Checkpointer,
    load::{self, Applied, Loaded},
    name_index,
    snapshot::Snapshot,
    sqlite::{self, STATE},
};
use drigs_core::state::Counters;

/// The write connection to the state database.
#[derive(Debug)]
pub struct StateDb {
    connection: Connection,
    files: StateFiles,
    checkpointer: Checkpointer,
    sweeper: KeySweeper,
    executor: BlockingExecutor,
}

/// Tells the writer and the readers which file holds the state database. The path changes when a Raft snapshot is installed,
/// because the snapshot becomes a new file.
#[derive(Clone, Debug)]
pub(super) struct StateFiles {
    link: PathBuf,
    current: Arc<Mutex<PathBuf>>,
}

const PRAGMAS: &str = "PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL; \
                       PRAGMA wal_autocheckpoint = 0; PRAGMA cache_size = -65536;";
/// Databases of this size or larger get an integrity check only after an unclean shutdown.
const QUICK_CHECK_BELOW: u64 = 256 << 20;

/// A corruption check of the whole state database, postponed until after startup.
///
/// The job history can be gigabytes, and checking it first would delay recovery from a power failure. Postponing is safe, because
/// startup reads every row that scheduling needs and would notice damage there.
#[derive(Debug)]
pub struct Check {
    dir: Arc<DataDir>,
    files: StateFiles,
    path: PathBuf,
}

impl StateDb {
    /// Opens the state database, creating it if needed, and loads the state. Fails if it is unreadable or damaged.
    pub fn open(dir: &DataDir, executor: &BlockingExecutor) -> Result<(StateDb, Loaded), Error> {
        let files = StateFiles::open(dir.state())?;
        let path = files.current();
        let small = fs::metadata(&path).is_ok_and(|file| file.len() < QUICK_CHECK_BELOW);
        let check = small || !dir.was_closed();
        StateDb::open_file(files, &path, check, executor)
    }

    /// Opens the state database like [`StateDb::open`], but skips the corruption check if the file is larger than `max_bytes`.
    ///
    /// If the file is that large and the last shutdown was unclean, also returns the check for the caller to run after startup.
    /// Shutdowns count as unclean until that check has passed.
    pub fn open_and_check_later(
        dir: &Arc<DataDir>,
        executor: &BlockingExecutor,
        max_bytes: u64,
    ) -> Result<(StateDb, Loaded, Option<Check>), Error> {
        let files = StateFiles::open(dir.state())?;
        let path = files.current();
        let large = fs::metadata(&path).is_ok_and(|file| file.len() > max_bytes);
        let deferred = (large && !dir.was_closed()).then(|| {
            dir.defer_check();
            Check { dir: dir.clone(), files: files.clone(), path: path.clone() }
        });
        let (db, loaded) = StateDb::open_file(files, &path, !large, executor)?;
        Ok((db, loaded, deferred))
    }

    fn open_file(
        files: StateFiles,
        path: &Path,
        check: bool,
        executor: &BlockingExecutor,
    ) -> Result<(StateDb, Loaded), Error> {
        // A crashed process may have left writes only in the page cache, so sync before relying on them.
        sqlite::sync_with_wal(path)?;
        let connection = sqlite::open(path, &STATE, PRAGMAS)?;
        // One write uses more statements than the default cache holds.
        connection.set_prepared_statement_cache_capacity(64);
        if check {
            sqlite::quick_check(&connection, path)?;
        }
        let loaded = load::load(&connection, path, executor)?;
        let checkpointer = Checkpointer::start(&connection, path, &STATE, PRAGMAS, 0, executor)?;
        sqlite::sync_wal(path)?;
        let (sweeper, executor) = (KeySweeper::default(), executor.clone());
        let db = StateDb { connection, files, checkpointer, sweeper, executor };
        Ok((db, loaded))
    }

    /// Writes the changes of one or more applied log entries, together with the new log position, in one transaction.
    pub fn write(
        &mut self,
        rows: &Rows,
        counters: &Counters,
        applied: &Applied,
    ) -> Result<(), Error> {
        let path = self.files.current();
        let fault = Error::sqlite("write", &path);
        let transaction = self.connection.transaction().map_err(&fault)?;
        rows.write(&transaction).map_err(&fault)?;
        self.sweeper.sweep(&transaction, counters, rows.keys()).map_err(&fault)?;
        write_meta(&transaction, counters, applied).map_err(&fault)?;
        name_index::update(&transaction).map_err(&fault)?;
        transaction.commit().map_err(&fault)?;
        self.checkpointer.after_commit(&self.connection)
    }

    /// Replaces the database with the snapshot in `file`, which is consumed. The old database stays current until the new one is
    /// durable. Fails if the snapshot is damaged or belongs to another cluster.
    pub fn install(&mut self, file: &Path, cluster_id: Option<&str>) -> Result<Loaded, Error> {
        verify(file, cluster_id)?;
        let old = self.files.current();
        let new = self.files.next();
        remove(&new);
        // Make the removal durable first, so that the new database cannot pick up a stale journal.
        sqlite::sync_dir(new.parent().expect("the path is in the data directory"))?;
        fs::rename(file, &new).map_err(Error::io("install", &new))?;
        let (db, loaded) = StateDb::open_file(self.files.clone(), &new, false, &self.executor)?;
        self.files.switch_to(&new)?;
        *self = db;
        remove(&old);
        Ok(loaded)
    }

    pub(super) fn executor(&self) -> &BlockingExecutor {
        &self.executor
    }

    pub(super) fn files(&self) -> StateFiles {
        self.files.clone()
    }

    /// Returns a handle for taking snapshots concurrently with writes.
    pub fn snapshots(&self) -> Snapshots {
        Snapshots { files: self.files() }
    }

    /// Checkpoints and syncs the database, so that the next start finds an empty WAL.
    pub fn close(mut self) -> Result<(), Error> {
        self.checkpointer.finish(&self.connection)?;
        sqlite::sync_wal(&self.files.current())
    }
}

impl Check {
    /// Checks the integrity of every database page, concurrently with writes.
    pub fn run(self) -> Result<(), Error> {
        let connection = sqlite::open_reader(&self.path);
        let found = connection.and_then(|connection| sqlite::quick_check(&connection, &self.path));
        // If a snapshot has replaced the file, that snapshot was checked on installation.
        if self.files.current() == self.path {
            found?;
        }
        self.dir.mark_checked();
        Ok(())
    }
}

/// Takes snapshots of the state, each on a connection of its own.
#[derive(Clone, Debug)]
pub struct Snapshots {
    files: StateFiles,
}

impl Snapshots {
    /// Takes a snapshot of the last committed state.
    pub fn take(&self) -> Result<Snapshot, Error> {
        Snapshot::take(&self.files.current())
    }

    /// Takes a snapshot of the last committed state and syncs that state to disk.
    pub fn take_durable(&self) -> Result<Snapshot, Error> {
        let path = self.files.current();
        let snapshot = Snapshot::take(&path)?;
        sqlite::sync_wal(&path)?;
        Ok(snapshot)
    }
}

impl StateFiles {
    fn open(link: PathBuf) -> Result<Self, Error> {
        let dir = link.parent().expect("the path is in the data directory");
        if fs::symlink_metadata(&link).is_err() {
            symlink("state-1.db", &link).map_err(Error::io("create", &link))?;
            sqlite::sync_dir(dir)?;
        }
        let target = fs::read_link(&link).map_err(Error::io("read the symlink", &link))?;
        let current = dir.join(target);
        let in_use = sqlite::with_side_files(&current);
        for entry in fs::read_dir(dir).map_err(Error::io("list", dir))?.flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            let is_ours = name.starts_with("state-") || name.starts_with("incoming-");
            if is_ours && !in_use.contains(&entry.path()) {
                // A failed removal is retried at the next start.
                let _ = fs::remove_file(entry.path());
            }
        }
        Ok(StateFiles { link, current: Arc::new(Mutex::new(current)) })
    }

    pub(super) fn current(&self) -> PathBuf {
        self.current.lock().clone()
    }

    fn next(&self) -> PathBuf {
        let current = self.current();
        let name = current.file_stem().unwrap_or_default().to_string_lossy();
        let generation: u64 =
            name.rsplit('-').next().and_then(|number| number.parse().ok()).unwrap_or(0);
        self.link.with_file_name(format!("state-{}.db", generation + 1))
    }

    /// Atomically makes `path` the current state database by replacing the symlink.
    fn switch_to(&self, path: &Path) -> Result<(), Error> {
        let draft = self.link.with_extension("db.new");
        let _ = fs::remove_file(&draft);
        let name = path.file_name().expect("the path is in the data directory");
        symlink(name, &draft).map_err(Error::io("create", &draft))?;
        fs::rename(&draft, &self.link).map_err(Error::io("replace", &self.link))?;
        sqlite::sync_dir(self.link.parent().expect("the path is in the data directory"))?;
        *self.current.lock() = path.to_owned();
        Ok(())
    }
}

fn write_meta(
    connection: &Connection,
    counters: &Counters,
    applied: &Applied,
) -> Result<(), rusqlite::Error> {
    let mut replace =
        connection.prepare_cached("INSERT OR REPLACE INTO meta (key, value) VALUES (?1, ?2)")?;
    if let Some(Position { term, index }) = applied.position {
        replace.execute(params!["applied_term", term as i64])?;
        replace.execute(params!["applied_index", index as i64])?;
    }
    if let Some(cluster_id) = &applied.cluster_id {
        replace.execute(params!["cluster_id", cluster_id])?;
    }
    let counters = serde_json::to_string(counters).expect("serializes to JSON");
    replace.execute(params!["counters", counters])?;
    replace.execute(params!["membership", applied.membership])?;
    let ever = serde_json::to_string(&applied.members_ever).expect("serializes to JSON");
    replace.execute(params!["members_ever", ever])?;
    let addresses = serde_json::to_string(&applied.addresses_ever).expect("serializes to JSON");
    replace.execute(params!["addresses_ever", addresses])?;
    replace.execute(params!["state_hash", applied.hash])?;
    Ok(())
}

fn verify(file: &Path, cluster_id: Option<&str>) -> Result<(), Error> {
    let connection = sqlite::open_reader(file)?;
    sqlite::check(&connection, file, &STATE)?;
    sqlite::quick_check(&connection, file)?;
    let found = load::applied(&connection, file)?.cluster_id;
    match (found, cluster_id) {
        (Some(found), Some(expected)) if found != expected => {
            Err(Error::OtherCluster { path: file.to_owned(), found, expected: expected.to_owned() })
        }
        _ => Ok(()),
    }
}

fn remove(path: &Path) {
    for file in sqlite::with_side_files(path) {
        // A failed removal is retried at the next start.
        let _ = fs::remove_file(file);
    }
}
