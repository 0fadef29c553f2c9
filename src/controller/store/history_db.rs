//! The `history.db` database: one controller's local record of cluster events, audit records and cluster utilization. It is not
//! replicated by Raft, and no decision depends on it.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use rusqlite::{Connection, OptionalExtension as _, Row, named_params, params};

use crate::store::{Error, disk, event_buffer::EventCursor, sqlite};
use drigs_core::model::{
    Bytes, JobId, Millis, Sort as _, Timestamp, UtilizationPoint,
    lineage::{Relation, relation},
};

/// An open history database.
#[derive(Debug)]
pub struct HistoryDb {
    connection: Connection,
    path: PathBuf,
    max_size: Bytes,
}

/// The category under which an event is stored: job events, cluster events, audit records or gap markers. When the database reaches
/// its size limit, the oldest events of the largest category are deleted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EventStream {
    #[default]
    Jobs = 0,
    /// Events from the Raft log that are not about a job.
    Cluster = 1,
    Audit = 2,
    /// Markers that show where events are missing from the history. A marker has the Raft log position and time of the last missing
    /// event.
    Gaps = 3,
}

/// An event or audit record as stored in the history database, with its message already formatted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredEvent {
    pub stream: EventStream,
    /// For an event, its position in the Raft log. For an audit record, the pair of its sequence number and 0.
    pub cursor: EventCursor,
    pub at: Timestamp,
    /// The event type, such as `SUBMITTED`.
    pub kind: String,
    pub job: Option<JobId>,
    pub workers: Vec<String>,
    /// The owner of the job that the event is about, if any.
    pub owner: Option<String>,
    /// The name of the user who caused the event.
    pub actor: Option<String>,
    /// Who caused the event, formatted for display. For an audit record, this includes the name of the access token used.
    pub caller: Option<String>,
    pub text: String,
}

/// Filter for stored events. An unset field matches every event.
#[derive(Clone, Debug, Default)]
pub struct EventQuery {
    /// Selects the first events after this position. If unset, the newest events are selected.
    pub after: Option<EventCursor>,
    /// Matches only events at or before this position.
    pub until: Option<EventCursor>,
    pub since: Option<Timestamp>,
    pub kind: Option<&'static str>,
    pub job: Option<JobId>,
    pub no_jobs: bool,
    pub worker: Option<String>,
    /// Matches events that this user caused, or that are about a job that this user owns.
    pub user: Option<String>,
    pub limit: usize,
}

const FILE: &str = "history.db";
/// File name to which an unusable history database is renamed, so that it can be inspected later.
const DISCARDED_FILE: &str = "history.db.discarded";
/// SQLite settings of the history database. Commits are not synced: they survive a process crash, and a power failure may lose the
/// newest ones but corrupts nothing. `auto_vacuum` shrinks the file when the size limit is lowered.
const PRAGMAS: &str = "PRAGMA auto_vacuum = FULL; PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL; \
    PRAGMA journal_size_limit = 4194304;";
/// Maximum stored length of an event's text or caller name, in bytes. Longer ones are truncated.
const MAX_TEXT_BYTES: usize = 2000;
/// Number of old events that are deleted at a time when the database exceeds its size limit.
const PRUNE_EVENTS: u32 = 256;

impl HistoryDb {
    /// Opens or creates the history database in the data directory `dir`. `applied` is the position up to which this controller has
    /// applied the Raft log.
    ///
    /// Fails if the database belongs to another cluster. It is accepted if the cluster's ID has only changed because of
    /// `drigs cluster recover`.
    pub fn open(
        dir: &Path,
        cluster_id: &str,
        applied: EventCursor,
        max_size: Bytes,
    ) -> Result<HistoryDb, Error> {
        let path = dir.join(FILE);
        let connection = sqlite::open(&path, &sqlite::HISTORY, PRAGMAS)?;
        let mut db = HistoryDb { connection, path, max_size };
        let found: Option<String> = db.read(|db| {
            db.query_row("SELECT cluster_id FROM position", [], |row| row.get(0)).optional()
        })?;
        match found.map(|found| (relation(&found, cluster_id), found)) {
            None => db.write(|db| {
                db.execute("INSERT INTO position VALUES (1, ?1, 0, 0)", [cluster_id]).map(drop)
            })?,
            Some((Relation::Same, _)) => {}
            Some((Relation::Newer, _)) => {
                db.write(|db| begin_generation(db, cluster_id, applied))?
            }
            Some((Relation::Older | Relation::Rival | Relation::Stranger, found)) => {
                let expected = cluster_id.to_owned();
                return Err(Error::OtherCluster { path: db.path, found, expected });
            }
        }
        Ok(db)
    }

    /// Moves the history database in `dir` aside, so that the next [`HistoryDb::open`] creates an empty one. The database must be
    /// closed. Overwrites any database that was moved aside earlier, and returns the new path.
    pub fn discard(dir: &Path) -> Result<PathBuf, Error> {
        let (path, target) = (dir.join(FILE), dir.join(DISCARDED_FILE));
        let files =
            sqlite::with_side_files(&path).into_iter().zip(sqlite::with_side_files(&target));
        // The side files go first, so that an interruption cannot leave them to a new database.
        for (from, to) in files.rev() {
            let moved = if from.exists() { fs::rename(&from, &to) } else { fs::remove_file(&to) };
            match moved {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                moved => moved.map_err(Error::io("rename", &from))?,
            }
        }
        Ok(target)
    }

    /// Returns the Raft log position up to which the history is recorded. Every event up to that position is either stored or
    /// marked as missing.
    pub fn position(&self) -> Result<EventCursor, Error> {
        self.read(|db| db.query_row("SELECT entry, number FROM position", [], cursor))
    }

    /// Stores `events`, skipping duplicates, and records that the history now covers the Raft log up to `position`. Deletes the
    /// oldest events as needed to stay within the size limit.
    pub fn append(&mut self, events: &[StoredEvent], position: EventCursor) -> Result<(), Error> {
        self.write(|db| {
            events.iter().try_for_each(|event| insert(db, event))?;
            let advance =
                "UPDATE position SET entry = ?1, number = ?2 WHERE (entry, number) < (?1, ?2)";
            db.prepare_cached(advance)?.execute(params![signed(position.0), position.1]).map(drop)
        })
    }

    /// Removes the messages, which can quote output, from the `ENDED` events of the jobs in these inclusive ranges.
    pub fn delete_output(&mut self, jobs: &[(u64, u64)]) -> Result<(), Error> {
        self.write(|db| {
            // The text is "ATTEMPT on WORKERS: OUTCOME: MESSAGE".
            let second = "instr(substr(text, instr(text, ': ') + 2), ': ')";
            let kept = format!("(instr(text, ': ') + {second})");
            let rows = format!("job BETWEEN ?1 AND ?2 AND kind = 'ENDED' AND {second} > 0");
            let statements = [
                format!(
                    "UPDATE streams SET bytes = bytes - \
                     (SELECT coalesce(sum(length(text) - {kept}), 0) FROM events WHERE {rows}) WHERE stream = {}",
                    EventStream::Jobs as i64
                ),
                format!("UPDATE events SET text = substr(text, 1, {kept}) WHERE {rows}"),
            ];
            for (first, last) in jobs {
                for sql in &statements {
                    db.prepare_cached(sql)?.execute([signed(*first), signed(*last)])?;
                }
            }
            Ok(())
        })
    }

    /// Returns the stored events of one category (`stream`) that match `query`, oldest first.
    pub fn events(
        &self,
        stream: EventStream,
        query: &EventQuery,
    ) -> Result<Vec<StoredEvent>, Error> {
        self.read(|db| select(db, stream, query))
    }

    /// Adds a cluster utilization sample to the totals for the minute in which it was taken. Of the earlier minutes, it keeps as
    /// many as the retention period has, so a shutdown or a jump of the clock deletes none.
    pub fn add_utilization(&mut self, sample: &UtilizationPoint) -> Result<(), Error> {
        let UtilizationPoint { at, samples, gpus, allocated, measured, busy, waiting } = *sample;
        let minute = at.0 - at.0 % UtilizationPoint::RESOLUTION.0;
        let kept = UtilizationPoint::RETENTION.0 / UtilizationPoint::RESOLUTION.0;
        self.write(|db| {
            db.prepare_cached(
                "INSERT INTO utilization VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7) \
                 ON CONFLICT DO UPDATE SET samples = samples + ?2, gpus = gpus + ?3, allocated = allocated + ?4, \
                 measured = measured + ?5, busy = busy + ?6, waiting = waiting + ?7",
            )?
            .execute([minute, samples, gpus, allocated, measured, busy, waiting].map(signed))?;
            db.prepare_cached(
                "DELETE FROM utilization WHERE minute < \
                 (SELECT minute FROM utilization WHERE minute <= ?1 ORDER BY minute DESC LIMIT 1 OFFSET ?2)",
            )?
            .execute([minute, kept].map(signed)).map(drop)
        })
    }

    /// Returns the cluster's utilization in a time range, aggregated into intervals of length `step`, oldest first. Intervals
    /// without samples are omitted.
    pub fn utilization(
        &self,
        since: Timestamp,
        until: Timestamp,
        step: Millis,
    ) -> Result<Vec<UtilizationPoint>, Error> {
        let point = |row: &Row<'_>| {
            let number = |column: usize| row.get(column).map(|value: i64| value as u64);
            Ok(UtilizationPoint {
                at: Timestamp(number(0)?),
                samples: number(1)?,
                gpus: number(2)?,
                allocated: number(3)?,
                measured: number(4)?,
                busy: number(5)?,
                waiting: number(6)?,
            })
        };
        self.read(|db| {
            db.prepare_cached(
                "SELECT minute / ?3 * ?3, sum(samples), sum(gpus), sum(allocated), sum(measured), sum(busy), sum(waiting) \
                 FROM utilization WHERE minute >= ?1 AND minute < ?2 GROUP BY 1 ORDER BY 1",
            )?
            .query_map([since.0, until.0, step.0].map(signed), point)?
            .collect()
        })
    }

    fn read<T>(&self, read: impl FnOnce(&Connection) -> rusqlite::Result<T>) -> Result<T, Error> {
        read(&self.connection).map_err(Error::sqlite("read", &self.path))
    }

    /// Runs `change` in a transaction that also enforces the size limit. Refuses to use the disk space reserved for the Raft log.
    fn write(
        &mut self,
        change: impl FnOnce(&Connection) -> rusqlite::Result<()>,
    ) -> Result<(), Error> {
        if disk::check_free_space(&self.path, 0).is_err() {
            let cause = "the disk is nearly full, and the remaining disk space is reserved for the Raft log";
            let fault = io::Error::new(io::ErrorKind::StorageFull, cause);
            return Err(Error::io("write", &self.path)(fault));
        }
        let fault = Error::sqlite("write", &self.path);
        let transaction = self.connection.transaction().map_err(&fault)?;
        change(&transaction).map_err(&fault)?;
        prune(&transaction, self.max_size).map_err(&fault)?;
        transaction.commit().map_err(&fault)
    }
}

/// Records the new cluster ID in the history database after `drigs cluster recover`. Also deletes the events beyond the last
/// applied Raft log position, because the recovery may have replaced their log entries. Events for those positions are recorded
/// anew as the controller applies the recovered log.
fn begin_generation(
    db: &Connection,
    cluster_id: &str,
    (entry, number): EventCursor,
) -> rusqlite::Result<()> {
    let entry = signed(entry);
    db.execute(
        "DELETE FROM events WHERE stream != ?3 AND (entry, number) > (?1, ?2)",
        params![entry, number, EventStream::Audit as i64],
    )?;
    db.execute(
        "UPDATE position SET entry = ?1, number = ?2 WHERE (entry, number) > (?1, ?2)",
        params![entry, number],
    )?;
    db.execute("UPDATE position SET cluster_id = ?1", [cluster_id]).map(drop)
}

fn insert(db: &Connection, event: &StoredEvent) -> rusqlite::Result<()> {
    let sql = "INSERT OR IGNORE INTO events VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11)";
    db.prepare_cached(sql)?.execute(params![
        event.stream as i64,
        signed(event.cursor.0),
        event.cursor.1,
        signed(event.at.0),
        event.kind,
        event.job.map(|job| signed(job.0)),
        serde_json::to_string(&event.workers.iter().map(|name| cut(name)).collect::<Vec<_>>())
            .expect("names serialize to JSON"),
        event.owner,
        event.actor,
        event.caller.as_deref().map(cut),
        cut(&event.text),
    ])?;
    Ok(())
}

fn cut(text: &str) -> &str {
    let end = (0..=MAX_TEXT_BYTES.min(text.len())).rev().find(|end| text.is_char_boundary(*end));
    &text[..end.unwrap_or(0)]
}

/// Deletes the oldest events of the largest category until the database fits in `max_size`, and records the gap that this leaves.
fn prune(db: &Connection, max_size: Bytes) -> rusqlite::Result<()> {
    while used_bytes(db)? > signed(max_size.0) {
        let largest = "SELECT stream FROM streams ORDER BY bytes DESC LIMIT 1";
        let stream: i64 = db.query_row(largest, [], |row| row.get(0))?;
        let last = db.query_row(
            "SELECT * FROM (SELECT entry, number, at FROM events WHERE stream = ?1 ORDER BY entry, number LIMIT ?2) \
             ORDER BY entry DESC, number DESC LIMIT 1",
            params![stream, PRUNE_EVENTS],
            |row| Ok((cursor(row)?, Timestamp(row.get::<_, i64>(2)? as u64))),
        );
        let Some((cursor, at)) = last.optional()? else { break };
        let delete = |stream: i64| {
            let sql = "DELETE FROM events WHERE stream = ?1 AND (entry, number) <= (?2, ?3)";
            db.execute(sql, params![stream, signed(cursor.0), cursor.1])
        };
        delete(stream)?;
        if stream != EventStream::Audit as i64 {
            // The new marker replaces the earlier ones.
            delete(EventStream::Gaps as i64)?;
            insert(db, &StoredEvent::gap(cursor, at))?;
        }
    }
    Ok(())
}

fn used_bytes(db: &Connection) -> rusqlite::Result<i64> {
    let pragma = |name: &str| db.pragma_query_value(None, name, |row| row.get::<_, i64>(0));
    Ok((pragma("page_count")? - pragma("freelist_count")?) * pragma("page_size")?)
}

fn select(
    db: &Connection,
    stream: EventStream,
    query: &EventQuery,
) -> rusqlite::Result<Vec<StoredEvent>> {
    let source = match query.job {
        Some(_) => "events INDEXED BY events_by_job WHERE job = :job",
        None => "events WHERE :job IS NULL",
    };
    // Times grow with the cursor. So a backward scan also selects the first event that is too old, and stops there.
    let (order, time) = match query.after {
        Some(_) => ("ASC", "at >= :since AND"),
        None => ("DESC", "at < :since OR"),
    };
    let mut statement = db.prepare_cached(&format!(
        "SELECT entry, number, at, kind, job, workers, owner, actor, caller, text FROM {source} AND stream = :stream \
         AND (entry, number) > (:after_entry, :after_number) AND (entry, number) <= (:until_entry, :until_number) \
         AND ({time} ((:kind IS NULL OR kind = :kind) AND (NOT :no_jobs OR job IS NULL) \
             AND (:user IS NULL OR owner = :user OR actor = :user) \
             AND (:worker IS NULL OR instr(workers, :worker) > 0))) \
         ORDER BY entry {order}, number {order} LIMIT :limit"
    ))?;
    let (after, until) = (query.after.unwrap_or_default(), query.until.unwrap_or((u64::MAX, 0)));
    let since = query.since.unwrap_or_default();
    let mut rows = statement.query(named_params! {
        ":stream": stream as i64,
        ":after_entry": signed(after.0),
        ":after_number": after.1,
        ":until_entry": signed(until.0),
        ":until_number": until.1,
        ":since": signed(since.0),
        ":kind": query.kind,
        ":job": query.job.map(|job| signed(job.0)),
        ":no_jobs": query.no_jobs,
        ":user": query.user,
        // With its JSON quotes, the name matches only a whole name.
        ":worker": query.worker.as_ref().map(|name| serde_json::json!(name).to_string()),
        ":limit": signed(query.limit as u64),
    })?;
    let mut events = Vec::new();
    while let Some(row) = rows.next()? {
        let event = decode(stream, row)?;
        if event.at < since {
            break;
        }
        events.push(event);
    }
    events.order_by_key(|event| event.cursor);
    Ok(events)
}

fn decode(stream: EventStream, row: &Row<'_>) -> rusqlite::Result<StoredEvent> {
    Ok(StoredEvent {
        stream,
        cursor: cursor(row)?,
        at: Timestamp(row.get::<_, i64>(2)? as u64),
        kind: row.get(3)?,
        job: row.get::<_, Option<i64>>(4)?.map(|job| JobId(job as u64)),
        workers: serde_json::from_str(&row.get::<_, String>(5)?).unwrap_or_default(),
        owner: row.get(6)?,
        actor: row.get(7)?,
        caller: row.get(8)?,
        text: row.get(9)?,
    })
}

/// Reads an event's position in the Raft log from the first two columns of an SQL result row.
fn cursor(row: &Row<'_>) -> rusqlite::Result<EventCursor> {
    Ok((row.get::<_, i64>(0)? as u64, row.get(1)?))
}

/// Converts a number to SQLite's integer type, saturating at its maximum.
fn signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

impl StoredEvent {
    /// The event type of a marker for a gap in the history.
    pub const GAP: &str = "GAP";

    /// Returns a marker event for a gap in the history: events up to position `cursor` and time `at` may be missing.
    pub fn gap(cursor: EventCursor, at: Timestamp) -> StoredEvent {
        StoredEvent {
            stream: EventStream::Gaps,
            cursor,
            at,
            kind: String::from(Self::GAP),
            text: String::from(
                "some earlier events may be missing because they are no longer retained",
            ),
            ..StoredEvent::default()
        }
    }
}
