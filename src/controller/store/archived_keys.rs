//! Reads and deletes the idempotency keys that are too old to be kept in memory.

use std::path::Path;

use rusqlite::{Connection, OptionalExtension as _, params};

use crate::store::{Error, body::Body as _, rows::rfc3339, sqlite};
use drigs_core::model::{IdempotencyKey, Timestamp};
use drigs_core::state::{Counters, KeyUse};

/// Looks up idempotency keys on a read-only connection, so that a lookup never waits for a write.
#[derive(Debug, Default)]
pub(super) struct KeyReader {
    /// Opened at the first lookup. Most clusters never need one.
    connection: Option<Connection>,
}

/// Deletes expired keys that have left memory. The table has no index by time, so each write checks the next few rows in key order.
#[derive(Debug, Default)]
pub(super) struct KeySweeper {
    /// The last key that was checked.
    after: String,
}

/// Number of rows that are checked for each key that is written. With two, at most about half of the rows are expired ones.
const CHECKS_PER_WRITE: usize = 2;

impl KeyReader {
    /// Returns the records of those of `keys` that the database at `path` has.
    pub fn find(
        &mut self,
        path: &Path,
        keys: Vec<IdempotencyKey>,
    ) -> Result<Vec<(IdempotencyKey, KeyUse)>, Error> {
        let fault = Error::sqlite("read", path);
        let connection = match &mut self.connection {
            Some(connection) => connection,
            closed => closed.insert(sqlite::open_reader(path)?),
        };
        let transaction = connection.transaction().map_err(&fault)?;
        let mut select = transaction
            .prepare_cached("SELECT body FROM idempotency_keys WHERE key = ?1")
            .map_err(&fault)?;
        let mut found = Vec::new();
        for key in keys {
            let body = select.query_row([key.to_string()], |row| row.get::<_, String>(0));
            if let Some(body) = body.optional().map_err(&fault)? {
                let damaged = |fault| Error::corrupt(path, format!("idempotency key: {fault}"));
                found.push((key, KeyUse::read(&body).map_err(damaged)?));
            }
        }
        Ok(found)
    }
}

impl KeySweeper {
    /// Continues the sweep, after `written` keys were written.
    pub fn sweep(
        &mut self,
        connection: &Connection,
        counters: &Counters,
        written: usize,
    ) -> Result<(), rusqlite::Error> {
        let cutoff = counters.keys_deletable_before();
        if written == 0 || cutoff == Timestamp(0) {
            return Ok(());
        }
        let limit = (written * CHECKS_PER_WRITE) as i64;
        let last: Option<String> = connection
            .prepare_cached(
                "SELECT max(key) FROM (SELECT key FROM idempotency_keys WHERE key > ?1 ORDER BY key LIMIT ?2)",
            )?
            .query_row(params![self.after, limit], |row| row.get(0))?;
        connection
            .prepare_cached(
                "DELETE FROM idempotency_keys WHERE key > ?1 AND key <= ?2 AND used_at < ?3",
            )?
            .execute(params![self.after, last, start_of_second(cutoff)])?;
        self.after = last.unwrap_or_default();
        Ok(())
    }
}

/// Returns a text that sorts after the `used_at` column of all earlier seconds, and before that of `at`'s second and later ones.
/// Finer comparisons are impossible, because the column has a varying number of decimal places.
pub(super) fn start_of_second(at: Timestamp) -> String {
    rfc3339(Timestamp(at.0 - at.0 % 1000)).trim_end_matches('Z').to_owned()
}
