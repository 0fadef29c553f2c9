//! Opening, checking and migrating SQLite databases.

use std::{
    fs::{self, File, Permissions},
    os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
    time::Duration,
};

use rusqlite::{Connection, OpenFlags};

use crate::store::Error;

/// Schema of one kind of database: its migrations, and the SQLite `application_id` that identifies its files.
pub(super) struct Schema {
    application_id: i32,
    /// SQL migrations that each raise the schema version (SQLite's `user_version`) by one. Adding one makes older DRIGS versions
    /// reject the database, including its snapshots and backups.
    versioned: &'static [&'static str],
    /// Backward-compatible SQL migrations, such as `CREATE TABLE IF NOT EXISTS`. They run each time the database is opened. They
    /// do not raise its schema version, so older controllers can still read its snapshots during a rolling upgrade.
    additive: &'static [&'static str],
}

pub(super) const LOG: Schema = Schema {
    application_id: 0x4452_4c47,
    versioned: &[include_str!("migrations/log_1.sql")],
    additive: &[],
};
pub(super) const STATE: Schema = Schema {
    application_id: 0x4452_5354,
    versioned: &[include_str!("migrations/state_1.sql")],
    additive: &[
        include_str!("migrations/state_tokens_files.sql"),
        include_str!("migrations/state_blobs_secrets.sql"),
        include_str!("migrations/state_notifications.sql"),
        USAGE_TABLE,
        include_str!("migrations/state_shares.sql"),
        include_str!("migrations/state_attempt_usage.sql"),
        include_str!("migrations/state_history_indexes.sql"),
        include_str!("migrations/state_datasets.sql"),
        USAGE_BY_OWNER,
        include_str!("migrations/state_name_index.sql"),
        include_str!("migrations/state_machines.sql"),
        include_str!("migrations/state_phases.sql"),
    ],
};
pub(super) const LOCAL_USAGE: Schema =
    Schema { application_id: 0x4452_5355, versioned: &[USAGE_TABLE], additive: &[USAGE_BY_OWNER] };
pub(super) const HISTORY: Schema = Schema {
    application_id: 0x4452_4849,
    versioned: &[include_str!("migrations/history_1.sql")],
    additive: &[],
};
const USAGE_TABLE: &str = include_str!("migrations/usage_1.sql");
const USAGE_BY_OWNER: &str = include_str!("migrations/usage_by_owner.sql");

/// SQLite busy timeout. The controller is the only writer, so a longer wait means that a stray process holds the lock.
pub(super) const BUSY_TIMEOUT: Duration = Duration::from_secs(5);

/// File mode that gives access only to the owner.
const PRIVATE: u32 = 0o600;

/// Opens a database for writing and brings its schema up to date.
pub(super) fn open(path: &Path, schema: &Schema, pragmas: &str) -> Result<Connection, Error> {
    let fault = Error::sqlite("open", path);
    make_private(path);
    let mut connection = Connection::open(path).map_err(&fault)?;
    connection.busy_timeout(BUSY_TIMEOUT).map_err(&fault)?;
    check(&connection, path, schema)?;
    connection.execute_batch(pragmas).map_err(&fault)?;
    migrate(&mut connection, path, schema)?;
    Ok(connection)
}

/// Makes the database accessible only to its owner, because it holds job commands and environment variables. SQLite gives its WAL
/// and journal files the same mode. Errors are ignored, since SQLite reports an unusable file when it opens it.
fn make_private(path: &Path) {
    // Never open an existing file here: closing it would release SQLite's POSIX locks.
    let _ = File::options().write(true).create_new(true).mode(PRIVATE).open(path);
    let is_open = |found: fs::Metadata| found.permissions().mode() & 0o077 != 0;
    for file in with_side_files(path) {
        if fs::metadata(&file).is_ok_and(is_open) {
            let _ = fs::set_permissions(&file, Permissions::from_mode(PRIVATE));
        }
    }
}

/// Returns the paths of a database and its `-wal`, `-shm` and `-journal` files. Remove them together, because SQLite would apply
/// a leftover journal to the next database of that name.
pub(super) fn with_side_files(path: &Path) -> [PathBuf; 4] {
    ["", "-wal", "-shm", "-journal"].map(|suffix| {
        let mut name = path.as_os_str().to_owned();
        name.push(suffix);
        PathBuf::from(name)
    })
}

/// Opens a database read-only.
pub(super) fn open_reader(path: &Path) -> Result<Connection, Error> {
    let fault = Error::sqlite("open", path);
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let connection = Connection::open_with_flags(path, flags).map_err(&fault)?;
    connection.busy_timeout(BUSY_TIMEOUT).map_err(&fault)?;
    connection.pragma_update(None, "query_only", true).map_err(&fault)?;
    Ok(connection)
}

/// Whether any migration has been applied to the database.
pub(super) fn has_schema(path: &Path) -> Result<bool, Error> {
    let connection = open_reader(path)?;
    Ok(version(&connection, path)? > 0)
}

/// Fails unless the database has the expected application ID and a supported schema version.
pub(super) fn check(connection: &Connection, path: &Path, schema: &Schema) -> Result<(), Error> {
    let (id, version) = (pragma(connection, path, "application_id")?, version(connection, path)?);
    let known = schema.versioned.len() as i64;
    if version > 0 && id != i64::from(schema.application_id) {
        return Err(Error::corrupt(path, "the file is not a DRIGS database"));
    }
    if version > known {
        return Err(Error::Newer { path: path.to_owned(), found: version, known });
    }
    Ok(())
}

/// Runs SQLite's `quick_check` on every page of the database.
pub(super) fn quick_check(connection: &Connection, path: &Path) -> Result<(), Error> {
    let result: String = connection
        .query_row("PRAGMA quick_check(1)", [], |row| row.get(0))
        .map_err(Error::sqlite("check", path))?;
    match result.as_str() {
        "ok" => Ok(()),
        _ => Err(Error::corrupt(path, result)),
    }
}

/// Syncs the database file and its WAL to disk. This process must have no connection to the database: closing any descriptor of
/// the file releases SQLite's POSIX locks, and another program, such as the `sqlite3` shell, would then delete the WAL on exit.
pub(super) fn sync_with_wal(path: &Path) -> Result<(), Error> {
    sync_wal(path)?;
    sync_if_exists(path)
}

/// Makes all commits of an open database durable. Syncing the WAL is enough, because SQLite syncs the database file before it
/// reuses the WAL. SQLite holds no locks on the WAL file.
pub(super) fn sync_wal(path: &Path) -> Result<(), Error> {
    let [_, wal, ..] = with_side_files(path);
    sync_if_exists(&wal)
}

fn sync_if_exists(file: &Path) -> Result<(), Error> {
    match File::open(file) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        opened => opened.and_then(|open| open.sync_all()).map_err(Error::io("sync", file)),
    }
}

pub(super) fn sync_dir(path: &Path) -> Result<(), Error> {
    File::open(path).and_then(|dir| dir.sync_all()).map_err(Error::io("sync", path))
}

fn migrate(connection: &mut Connection, path: &Path, schema: &Schema) -> Result<(), Error> {
    let fault = Error::sqlite("migrate", path);
    let from = version(connection, path)?;
    for (step, migration) in schema.versioned.iter().enumerate().skip(from as usize) {
        let transaction = connection.transaction().map_err(&fault)?;
        transaction.execute_batch(migration).map_err(&fault)?;
        transaction.pragma_update(None, "application_id", schema.application_id).map_err(&fault)?;
        transaction.pragma_update(None, "user_version", step as i64 + 1).map_err(&fault)?;
        transaction.commit().map_err(&fault)?;
    }
    schema.additive.iter().try_for_each(|sql| connection.execute_batch(sql)).map_err(&fault)
}

fn version(connection: &Connection, path: &Path) -> Result<i64, Error> {
    pragma(connection, path, "user_version")
}

fn pragma(connection: &Connection, path: &Path, name: &str) -> Result<i64, Error> {
    connection.pragma_query_value(None, name, |row| row.get(0)).map_err(Error::sqlite("open", path))
}
