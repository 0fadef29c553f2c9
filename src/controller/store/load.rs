//! Loads the in-memory state from database rows.

use std::{
    borrow::Borrow,
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::Arc,
};

use rusqlite::{
    Connection, OptionalExtension as _,
    types::{FromSql, FromSqlError},
};
use serde::de::DeserializeOwned;

use crate::blocking::BlockingExecutor;
use crate::store::{Error, Position, archived_keys::start_of_second, body::Body, sqlite};
use drigs_core::level::{
    FEATURE_LEVEL, LAB_LEVEL, PROJECTS_LEVEL, REMOTE_LEVEL, SHARED_CLUSTER_LEVEL,
};
use drigs_core::model::{
    IdempotencyKey, Job, JobId, QueueName, TaskId, Timestamp, TokenName, WorkerId,
};
use drigs_core::state::{Counters, KeyUse, State, Table};

/// The last Raft log position applied to the state database, with the membership and state hash at that point. It is written in
/// the same transaction as the state changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Applied {
    pub position: Option<Position>,
    /// The cluster membership, encoded by the `raft` module.
    pub membership: Vec<u8>,
    /// IDs of all current and former controllers. IDs are never reused.
    pub members_ever: BTreeSet<u64>,
    /// Last known address of each current or former controller.
    pub addresses_ever: BTreeMap<u64, String>,
    /// Running hash of all applied log entries and the database rows that they changed. Replicas compare it to detect divergence.
    pub hash: [u8; 32],
    pub cluster_id: Option<String>,
}

/// The state and log position loaded from the database.
#[derive(Debug)]
pub struct Loaded {
    pub state: State,
    pub applied: Applied,
}

/// Builds the in-memory cluster state from the database. Archived records, such as finished jobs, stay on disk.
pub(super) fn load(
    connection: &Connection,
    path: &Path,
    executor: &BlockingExecutor,
) -> Result<Loaded, Error> {
    let applied = applied(connection, path)?;
    if applied.position.is_none() {
        return Ok(Loaded { state: State::default(), applied });
    }
    let mut state = State::empty();
    let loader = Loader { connection, path };
    state.counters = counters(connection, path)?;
    let archived_before = state.counters.keys_archived_before;
    let State { jobs, tasks, workers, queues, tokens, .. } = &mut state;
    // Idempotency keys can be a third of the work, so they load in parallel.
    let keys = || {
        let reader = sqlite::open_reader(path)?;
        let loader = Loader { connection: &reader, path };
        let mut select = String::from("SELECT body, key FROM idempotency_keys WHERE archived = 0");
        if archived_before > Timestamp(0) {
            select += &format!(" AND used_at >= '{}'", start_of_second(archived_before));
        }
        let mut rows = loader.rows::<_, KeyUse, KeyUse>(&select, |row| {
            Ok(IdempotencyKey::from(row.get_ref(1)?.as_str()?))
        })?;
        rows.retain(|(_, usage)| usage.at >= archived_before);
        let mut keys = Table::default();
        keys.load(rows);
        Ok(keys)
    };
    let rest = || {
        let mut rows = loader
            .rows::<_, Job, _>("SELECT body, id FROM jobs WHERE archived = 0", |row| {
                Ok(JobId(row.get::<_, i64>(1)? as u64))
            })?;
        loader.load_files(&mut rows)?;
        jobs.load(rows);
        loader.read(tasks, "SELECT body, job, idx FROM tasks WHERE archived = 0", |row| {
            let job = JobId(row.get::<_, i64>(1)? as u64);
            Ok(TaskId { job, index: row.get(2)? })
        })?;
        loader.read(workers, "SELECT body, id FROM workers WHERE archived = 0", |row| {
            Ok(WorkerId(row.get::<_, i64>(1)? as u64))
        })?;
        loader.read(queues, "SELECT body, name FROM queues WHERE archived = 0", |row| {
            Ok(QueueName::from(row.get_ref(1)?.as_str()?))
        })?;
        loader.read(tokens, "SELECT body, name FROM tokens", |row| {
            Ok(TokenName::from(row.get_ref(1)?.as_str()?))
        })
    };
    let (rest, keys) = executor.both(rest, keys);
    rest?;
    state.keys = keys?;
    if state.counters.feature_level > FEATURE_LEVEL {
        return Err(Error::NewerState {
            path: path.to_owned(),
            found: state.counters.feature_level,
            known: FEATURE_LEVEL,
        });
    }
    if state.counters.feature_level >= REMOTE_LEVEL {
        loader.read(&mut state.blobs, "SELECT body, key FROM blobs", json_key)?;
        loader.read(&mut state.retained_jobs, "SELECT body, key FROM retained_jobs", json_key)?;
        loader.read(&mut state.secrets, "SELECT body, key FROM secrets", json_key)?;
    }
    if state.counters.feature_level >= SHARED_CLUSTER_LEVEL {
        loader.read(&mut state.shares, "SELECT body, key FROM shares", json_key)?;
        loader.read(&mut state.destinations, "SELECT body, key FROM destinations", json_key)?;
        loader.read(&mut state.outbox, "SELECT body, key FROM outbox", json_key)?;
    }
    if state.counters.feature_level >= PROJECTS_LEVEL {
        loader.read(&mut state.datasets, "SELECT body, key FROM datasets", json_key)?;
    }
    if state.counters.feature_level >= LAB_LEVEL {
        loader.read(&mut state.machines, "SELECT body, key FROM machines", json_key)?;
    }
    state.rebuild();
    Ok(Loaded { state, applied })
}

/// Decodes a row's key from the JSON in its second column.
fn json_key<K: DeserializeOwned>(row: &rusqlite::Row<'_>) -> Result<K, rusqlite::Error> {
    let key = serde_json::from_str(row.get_ref(1)?.as_str()?);
    key.map_err(|error| FromSqlError::Other(Box::new(error)).into())
}

/// Reads the last applied log position and its metadata.
pub(super) fn applied(connection: &Connection, path: &Path) -> Result<Applied, Error> {
    let term: Option<i64> = meta(connection, path, "applied_term")?;
    let index: Option<i64> = meta(connection, path, "applied_index")?;
    let position =
        term.zip(index).map(|(term, index)| Position { term: term as u64, index: index as u64 });
    let hash: Option<[u8; 32]> = meta(connection, path, "state_hash")?;
    Ok(Applied {
        position,
        membership: meta(connection, path, "membership")?.unwrap_or_default(),
        members_ever: collection(connection, path, "members_ever")?,
        addresses_ever: collection(connection, path, "addresses_ever")?,
        hash: hash.unwrap_or_default(),
        cluster_id: meta(connection, path, "cluster_id")?,
    })
}

pub(super) fn counters(connection: &Connection, path: &Path) -> Result<Counters, Error> {
    let text: Option<String> = meta(connection, path, "counters")?;
    let text = text
        .ok_or_else(|| Error::corrupt(path, "the `counters` row of the `meta` table is missing"))?;
    serde_json::from_str(&text).map_err(|fault| Error::corrupt(path, format!("counters: {fault}")))
}

/// Reads a JSON collection from the `meta` table. Returns an empty collection if an older version did not write it.
fn collection<T: DeserializeOwned + Default>(
    connection: &Connection,
    path: &Path,
    key: &str,
) -> Result<T, Error> {
    let text: Option<String> = meta(connection, path, key)?;
    let read = text.map_or(Ok(T::default()), |text| serde_json::from_str(&text));
    read.map_err(|fault| Error::corrupt(path, format!("{key}: {fault}")))
}

fn meta<T: FromSql>(connection: &Connection, path: &Path, key: &str) -> Result<Option<T>, Error> {
    connection
        .query_row("SELECT value FROM meta WHERE key = ?1", [key], |row| row.get(0))
        .optional()
        .map_err(Error::sqlite("read", path))
}

struct Loader<'a> {
    connection: &'a Connection,
    path: &'a Path,
}

impl Loader<'_> {
    /// Fills an in-memory table from an SQL query. The query's first column must hold each record's JSON.
    fn read<K: Ord + Clone, V: Body, S: Borrow<V> + From<V>>(
        &self,
        table: &mut Table<K, V, S>,
        select: &str,
        key: impl Fn(&rusqlite::Row<'_>) -> Result<K, rusqlite::Error>,
    ) -> Result<(), Error> {
        table.load(self.rows(select, key)?);
        Ok(())
    }

    fn rows<K, V: Body, S: Borrow<V> + From<V>>(
        &self,
        select: &str,
        key: impl Fn(&rusqlite::Row<'_>) -> Result<K, rusqlite::Error>,
    ) -> Result<Vec<(K, S)>, Error> {
        let fault = Error::sqlite("read", self.path);
        let mut statement = self.connection.prepare(select).map_err(&fault)?;
        let mut rows = statement.query([]).map_err(&fault)?;
        let mut read: Vec<(K, S)> = Vec::new();
        while let Some(row) = rows.next().map_err(&fault)? {
            let body = row.get_ref(0).map_err(&fault)?;
            let body = body.as_str().map_err(|fault| self.damaged(select, &fault))?;
            let mut value = V::read(body).map_err(|fault| self.damaged(select, &fault))?;
            if let Some((_, before)) = read.last() {
                value.share(before.borrow());
            }
            read.push((key(row).map_err(&fault)?, value.into()));
        }
        Ok(read)
    }

    /// Attaches to each job the archive of files that was uploaded with it, if any.
    fn load_files(&self, jobs: &mut [(JobId, Box<Job>)]) -> Result<(), Error> {
        let fault = Error::sqlite("read", self.path);
        let mut select =
            self.connection.prepare("SELECT job, packed FROM files").map_err(&fault)?;
        let read = |row: &rusqlite::Row<'_>| Ok((row.get::<_, i64>(0)? as u64, row.get(1)?));
        let rows = select.query_map([], read).map_err(&fault)?;
        let mut packed: BTreeMap<u64, Vec<u8>> = rows.collect::<Result<_, _>>().map_err(&fault)?;
        for (id, job) in jobs.iter_mut().filter(|(_, job)| job.spec.files.is_some()) {
            let own = packed.remove(&id.0).map(bytes::Bytes::from);
            let spec = Arc::make_mut(&mut job.spec);
            spec.files.iter_mut().for_each(|files| files.packed = own.clone());
        }
        Ok(())
    }

    fn damaged(&self, select: &str, fault: &dyn std::fmt::Display) -> Error {
        Error::corrupt(self.path, format!("invalid row from `{select}`: {fault}"))
    }
}
