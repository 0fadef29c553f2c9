//! Converts state changes to database rows. Each row has its full value as JSON, plus plain columns for SQL queries.

use std::{borrow::Borrow, collections::BTreeMap};

use rusqlite::{Connection, params};
use serde::Serialize;

use crate::store::{attempt_usage, body::Body, usage};
use drigs_core::model::{
    Account, AttemptUsage, BlobKey, Collect as _, DatasetId, IdempotencyKey, Job, JobId, Link,
    Mode, OutboxKey, Queue, QueueName, SecretId, ShareKey, Task, TaskId, TaskState, TaskStatus,
    Timestamp, Token, TokenName, Usage, UserName, Worker, WorkerId,
};
use drigs_core::state::{Change, Changes, KeyUse, State, Table};

/// Pending writes and deletions for the state database. If a database row changes several times, only its latest value is kept.
#[derive(Debug, Default)]
pub struct Rows {
    jobs: BTreeMap<JobId, Row<JobColumns>>,
    tasks: BTreeMap<TaskId, Row<TaskColumns>>,
    workers: BTreeMap<WorkerId, Row<WorkerColumns>>,
    queues: BTreeMap<QueueName, Row<Queue>>,
    keys: BTreeMap<IdempotencyKey, Row<KeyColumns>>,
    tokens: BTreeMap<TokenName, Row<()>>,
    blobs: BTreeMap<BlobKey, Row<()>>,
    retained_jobs: BTreeMap<JobId, Row<()>>,
    secrets: BTreeMap<SecretId, Row<()>>,
    datasets: BTreeMap<DatasetId, Row<()>>,
    shares: BTreeMap<ShareKey, Row<()>>,
    destinations: BTreeMap<String, Row<()>>,
    outbox: BTreeMap<OutboxKey, Row<()>>,
    machines: BTreeMap<uuid::Uuid, Row<()>>,
    /// The archives of uploaded files to write, by job; `None` deletes the job's archive.
    ///
    /// Replicas leave archives out of the hash with which they compare their state. That is safe because an archive changes only
    /// together with its job's row, which is in the hash.
    files: BTreeMap<JobId, Option<bytes::Bytes>>,
    /// Resource usage to add to the accounting totals.
    ///
    /// The hash that detects diverged replicas skips usage, because no scheduling decision depends on it.
    usage: BTreeMap<Account, Usage>,
    /// Per-attempt resource usage records to insert, for attempts that have finished. The hash that detects diverged replicas skips
    /// them.
    attempt_usage: Vec<AttemptUsage>,
    /// See [`Changes::removed_users`].
    removed_users: Vec<(UserName, JobId)>,
    /// See [`Changes::deleted_output`].
    deleted_output: BTreeMap<JobId, Option<u32>>,
    /// Approximate size of the rows in bytes. A row that changed several times counts each time.
    bytes: usize,
}

#[derive(Debug)]
enum Row<C> {
    Write { archived: bool, columns: C, body: String },
    Delete,
}

#[derive(Debug)]
struct JobColumns {
    name: String,
    user: String,
    queue: String,
    priority: u32,
    state: TaskState,
    tasks: u64,
    submitted_at: Timestamp,
    started_at: Option<Timestamp>,
    finished_at: Option<Timestamp>,
    exit_code: Option<i32>,
}

#[derive(Debug)]
struct TaskColumns {
    state: TaskState,
    attempts: u32,
    worker: Option<String>,
    placed_at: Option<Timestamp>,
    started_at: Option<Timestamp>,
    ended_at: Option<Timestamp>,
    reason: Option<&'static str>,
    exit_code: Option<i32>,
    signal: Option<i32>,
}

#[derive(Debug)]
struct WorkerColumns {
    name: String,
    address: String,
    epoch: u64,
    state: &'static str,
    cpus: f64,
    memory: u64,
    gpus: usize,
}

#[derive(Debug)]
struct KeyColumns {
    job: JobId,
    used_at: Timestamp,
}

impl Rows {
    /// Builds the database writes for the jobs, tasks and other records that changed, using their current values in `state`.
    pub fn of(state: &State, changes: Changes) -> Rows {
        let level = state.counters.feature_level;
        let task_columns = |task: &Task| task_columns(state, task);
        let files = changes.jobs.iter().filter_map(|(id, change)| {
            let spec = match change {
                Change::Put => &state.jobs.get(id)?.spec,
                Change::Archive(job) => &job.spec,
                Change::Delete => return None,
            };
            Some((*id, spec.files.as_ref()?.packed.clone()))
        });
        let files = files.into_map();
        let key_columns = |key: &KeyUse| KeyColumns { job: key.job, used_at: key.at };
        let mut changed = Rows {
            jobs: rows(&state.jobs, changes.jobs, level, job_columns),
            tasks: rows(&state.tasks, changes.tasks, level, task_columns),
            workers: rows(&state.workers, changes.workers, level, worker_columns),
            queues: rows(&state.queues, changes.queues, level, Queue::clone),
            keys: rows(&state.keys, changes.keys, level, key_columns),
            tokens: rows(&state.tokens, changes.tokens, level, |_: &Token| ()),
            blobs: rows(&state.blobs, changes.blobs, level, |_| ()),
            retained_jobs: rows(&state.retained_jobs, changes.retained_jobs, level, |_| ()),
            secrets: rows(&state.secrets, changes.secrets, level, |_| ()),
            datasets: rows(&state.datasets, changes.datasets, level, |_| ()),
            shares: rows(&state.shares, changes.shares, level, |_| ()),
            destinations: rows(&state.destinations, changes.destinations, level, |_| ()),
            outbox: rows(&state.outbox, changes.outbox, level, |_| ()),
            machines: rows(&state.machines, changes.machines, level, |_| ()),
            files,
            usage: changes.usage,
            attempt_usage: changes.attempt_usage,
            removed_users: changes.removed_users,
            deleted_output: changes.deleted_output,
            bytes: 0,
        };
        let files = changed.files.values().flatten().map(bytes::Bytes::len).sum::<usize>();
        changed.bytes = files + size(&changed.jobs) + size(&changed.tasks) + size(&changed.keys);
        changed
    }

    /// Returns the approximate size in bytes of the rows of the large tables.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the number of changed idempotency keys.
    pub(super) fn keys(&self) -> usize {
        self.keys.len()
    }

    /// Merges a later set of database writes into this one. Where both change a row, the later value wins.
    pub fn extend(&mut self, later: Rows) {
        self.bytes += later.bytes;
        self.jobs.extend(later.jobs);
        self.tasks.extend(later.tasks);
        self.workers.extend(later.workers);
        self.queues.extend(later.queues);
        self.keys.extend(later.keys);
        self.tokens.extend(later.tokens);
        self.blobs.extend(later.blobs);
        self.retained_jobs.extend(later.retained_jobs);
        self.secrets.extend(later.secrets);
        self.datasets.extend(later.datasets);
        self.shares.extend(later.shares);
        self.destinations.extend(later.destinations);
        self.outbox.extend(later.outbox);
        self.machines.extend(later.machines);
        self.files.extend(later.files);
        self.attempt_usage.extend(later.attempt_usage);
        self.removed_users.extend(later.removed_users);
        self.deleted_output.extend(later.deleted_output);
        for (account, usage) in later.usage {
            *self.usage.entry(account).or_default() += usage;
        }
    }

    /// Feeds the changed database rows to `hasher`, in the same order on every replica. Comparing the hashes reveals a replica
    /// whose state has diverged.
    pub fn hash_into(&self, hasher: &mut blake3::Hasher) {
        hash("jobs", &self.jobs, hasher);
        hash("tasks", &self.tasks, hasher);
        hash("workers", &self.workers, hasher);
        hash("queues", &self.queues, hasher);
        hash("keys", &self.keys, hasher);
        hash("tokens", &self.tokens, hasher);
        hash("blobs", &self.blobs, hasher);
        hash("retained_jobs", &self.retained_jobs, hasher);
        hash("secrets", &self.secrets, hasher);
        hash("shares", &self.shares, hasher);
        hash("destinations", &self.destinations, hasher);
        hash("outbox", &self.outbox, hasher);
        hash("datasets", &self.datasets, hasher);
        hash("machines", &self.machines, hasher);
    }

    pub(super) fn write(&self, connection: &Connection) -> Result<(), rusqlite::Error> {
        self.write_jobs(connection)?;
        self.write_tasks(connection)?;
        for (job, last_attempt) in &self.deleted_output {
            super::removal::delete_output(connection, *job, *last_attempt)?;
        }
        for (user, last) in &self.removed_users {
            super::removal::erase_jobs(connection, user, *last)?;
        }
        self.write_workers(connection)?;
        self.write_queues(connection)?;
        self.write_keys(connection)?;
        self.write_tokens(connection)?;
        self.write_files(connection)?;
        write_json(connection, "blobs", &self.blobs)?;
        write_json(connection, "retained_jobs", &self.retained_jobs)?;
        write_json(connection, "secrets", &self.secrets)?;
        write_json(connection, "datasets", &self.datasets)?;
        write_json(connection, "shares", &self.shares)?;
        attempt_usage::insert(connection, &self.attempt_usage)?;
        write_json(connection, "destinations", &self.destinations)?;
        write_json(connection, "outbox", &self.outbox)?;
        write_json(connection, "machines", &self.machines)?;
        usage::add(connection, &self.usage)
    }

    fn write_tokens(&self, connection: &Connection) -> Result<(), rusqlite::Error> {
        let mut replace = connection
            .prepare_cached("INSERT OR REPLACE INTO tokens (name, body) VALUES (?1, ?2)")?;
        let mut delete = connection.prepare_cached("DELETE FROM tokens WHERE name = ?1")?;
        for (name, row) in &self.tokens {
            match row {
                Row::Delete => delete.execute([name.as_str()])?,
                Row::Write { body, .. } => replace.execute([name.as_str(), body])?,
            };
        }
        Ok(())
    }

    fn write_files(&self, connection: &Connection) -> Result<(), rusqlite::Error> {
        let mut keep = connection
            .prepare_cached("INSERT OR IGNORE INTO files (job, packed) VALUES (?1, ?2)")?;
        let mut delete = connection.prepare_cached("DELETE FROM files WHERE job = ?1")?;
        for (job, packed) in &self.files {
            match packed {
                Some(packed) => keep.execute(params![job.0 as i64, &packed[..]])?,
                None => delete.execute([job.0 as i64])?,
            };
        }
        Ok(())
    }

    fn write_jobs(&self, connection: &Connection) -> Result<(), rusqlite::Error> {
        let mut replace = connection.prepare_cached(
            "INSERT OR REPLACE INTO jobs (id, name, user, queue, priority, state, tasks, submitted_at, \
             started_at, finished_at, exit_code, archived, body) \
             VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11, ?12, ?13)",
        )?;
        let mut delete = connection.prepare_cached("DELETE FROM jobs WHERE id = ?1")?;
        for (id, row) in &self.jobs {
            match row {
                Row::Delete => delete.execute([id.0 as i64])?,
                Row::Write { archived, columns, body } => replace.execute(params![
                    id.0 as i64,
                    columns.name,
                    columns.user,
                    columns.queue,
                    columns.priority,
                    columns.state.as_str(),
                    columns.tasks as i64,
                    rfc3339(columns.submitted_at),
                    columns.started_at.map(rfc3339),
                    columns.finished_at.map(rfc3339),
                    columns.exit_code,
                    archived,
                    body,
                ])?,
            };
        }
        Ok(())
    }

    fn write_tasks(&self, connection: &Connection) -> Result<(), rusqlite::Error> {
        let mut replace = connection.prepare_cached(
            "INSERT OR REPLACE INTO tasks (job, idx, state, attempts, worker, placed_at, started_at, \
             ended_at, reason, exit_code, signal, archived, body) \
             VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11, ?12, ?13)",
        )?;
        let mut delete =
            connection.prepare_cached("DELETE FROM tasks WHERE job = ?1 AND idx = ?2")?;
        for (id, row) in &self.tasks {
            match row {
                Row::Delete => delete.execute(params![id.job.0 as i64, id.index])?,
                Row::Write { archived, columns, body } => replace.execute(params![
                    id.job.0 as i64,
                    id.index,
                    columns.state.as_str(),
                    columns.attempts,
                    columns.worker,
                    columns.placed_at.map(rfc3339),
                    columns.started_at.map(rfc3339),
                    columns.ended_at.map(rfc3339),
                    columns.reason,
                    columns.exit_code,
                    columns.signal,
                    archived,
                    body,
                ])?,
            };
        }
        Ok(())
    }

    fn write_workers(&self, connection: &Connection) -> Result<(), rusqlite::Error> {
        let mut replace = connection.prepare_cached(
            "INSERT OR REPLACE INTO workers (id, name, address, epoch, state, cpus, memory, gpus, \
             archived, body) VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10)",
        )?;
        let mut delete = connection.prepare_cached("DELETE FROM workers WHERE id = ?1")?;
        for (id, row) in &self.workers {
            match row {
                Row::Delete => delete.execute([id.0 as i64])?,
                Row::Write { archived, columns, body } => replace.execute(params![
                    id.0 as i64,
                    columns.name,
                    columns.address,
                    columns.epoch as i64,
                    columns.state,
                    columns.cpus,
                    columns.memory as i64,
                    columns.gpus as i64,
                    archived,
                    body,
                ])?,
            };
        }
        Ok(())
    }

    fn write_queues(&self, connection: &Connection) -> Result<(), rusqlite::Error> {
        let mut replace = connection.prepare_cached(
            "INSERT OR REPLACE INTO queues (name, priority, weight, open, archived, body) \
             VALUES (?1, ?2, ?3, ?4, ?5, ?6)",
        )?;
        let mut delete = connection.prepare_cached("DELETE FROM queues WHERE name = ?1")?;
        for (name, row) in &self.queues {
            match row {
                Row::Delete => delete.execute([name.as_str()])?,
                Row::Write { archived, columns, body } => replace.execute(params![
                    name.as_str(),
                    columns.priority,
                    columns.weight,
                    columns.open,
                    archived,
                    body,
                ])?,
            };
        }
        Ok(())
    }

    fn write_keys(&self, connection: &Connection) -> Result<(), rusqlite::Error> {
        let mut replace = connection.prepare_cached(
            "INSERT OR REPLACE INTO idempotency_keys (key, job, used_at, archived, body) \
             VALUES (?1, ?2, ?3, ?4, ?5)",
        )?;
        let mut delete =
            connection.prepare_cached("DELETE FROM idempotency_keys WHERE key = ?1")?;
        for (key, row) in &self.keys {
            match row {
                Row::Delete => delete.execute([key.to_string()])?,
                Row::Write { archived, columns, body } => replace.execute(params![
                    key.to_string(),
                    columns.job.0 as i64,
                    rfc3339(columns.used_at),
                    archived,
                    body,
                ])?,
            };
        }
        Ok(())
    }
}

/// Writes the changed rows of a table that has only a JSON key and a JSON body.
fn write_json<K: Serialize>(
    connection: &Connection,
    table: &str,
    rows: &BTreeMap<K, Row<()>>,
) -> Result<(), rusqlite::Error> {
    if rows.is_empty() {
        return Ok(());
    }
    let mut replace = connection
        .prepare(&format!("INSERT OR REPLACE INTO {table} (key, body) VALUES (?1, ?2)"))?;
    let mut delete = connection.prepare(&format!("DELETE FROM {table} WHERE key = ?1"))?;
    for (key, row) in rows {
        let key = serde_json::to_string(key).expect("keys serialize to JSON");
        match row {
            Row::Delete => delete.execute([&key])?,
            Row::Write { body, .. } => replace.execute([&key, body])?,
        };
    }
    Ok(())
}

fn rows<K, V, S, C>(
    table: &Table<K, V, S>,
    changes: BTreeMap<K, Change<V>>,
    level: u32,
    columns: impl Fn(&V) -> C,
) -> BTreeMap<K, Row<C>>
where
    K: Ord + Clone,
    V: Body,
    S: Borrow<V> + From<V>,
{
    let row = |archived, value: &V| Row::Write {
        archived,
        columns: columns(value),
        body: value.write(level),
    };
    let row_for = |key: &K, change| match change {
        Change::Put => row(false, table.get(key).expect("a changed row is in its table")),
        Change::Archive(last) => row(true, &last),
        Change::Delete => Row::Delete,
    };
    changes
        .into_iter()
        .map(|(key, change)| {
            let row = row_for(&key, change);
            (key, row)
        })
        .into_map()
}

fn size<K, C>(rows: &BTreeMap<K, Row<C>>) -> usize {
    let body = |row: &Row<C>| match row {
        Row::Write { body, .. } => body.len(),
        Row::Delete => 0,
    };
    rows.values().map(|row| size_of::<(K, Row<C>)>() + body(row)).sum()
}

fn hash<K: Serialize, C>(table: &str, rows: &BTreeMap<K, Row<C>>, hasher: &mut blake3::Hasher) {
    for (key, row) in rows {
        hasher.update(table.as_bytes());
        hasher.update(&serde_json::to_vec(key).expect("keys serialize to JSON"));
        match row {
            Row::Write { archived, columns: _, body } => {
                hasher.update(&[1 + u8::from(*archived)]);
                hasher.update(body.as_bytes());
            }
            Row::Delete => {
                hasher.update(&[0]);
            }
        }
    }
}

fn job_columns(job: &Job) -> JobColumns {
    JobColumns {
        name: job.spec.name.clone(),
        user: job.user.to_string(),
        queue: job.spec.queue.to_string(),
        priority: job.spec.priority,
        state: job_state(job),
        tasks: job.spec.indices().len(),
        submitted_at: job.submitted_at,
        started_at: job.started_at,
        finished_at: job.finished_at,
        exit_code: job.first_failure.as_ref().and_then(|failure| failure.ending.exit_code),
    }
}

/// Returns the value for a job's `state` column in the database. An unfinished job is "running" from the start of its first task,
/// even while none of its tasks runs. An exact state would require checking every task on each change, which is too slow.
fn job_state(job: &Job) -> TaskState {
    match job.is_finished() {
        true if !job.failed.is_empty() => TaskState::Failed,
        true if !job.cancelled.is_empty() => TaskState::Cancelled,
        true => TaskState::Completed,
        false if job.started_at.is_some() => TaskState::Running,
        false if job.hold.is_some() || job.is_blocked() => TaskState::Pending,
        false => TaskState::Queued,
    }
}

fn task_columns(state: &State, task: &Task) -> TaskColumns {
    let (attempt, ending) = match &task.status {
        TaskStatus::Queued { last, .. } => (None, last.as_ref()),
        TaskStatus::Active(attempt) => (Some(attempt), None),
        TaskStatus::Ended { attempt, ending } => (attempt.as_ref(), Some(ending)),
    };
    let is_finished = matches!(task.status, TaskStatus::Ended { .. });
    TaskColumns {
        state: state.task_state(task),
        attempts: task.attempts,
        worker: attempt
            .and_then(|attempt| attempt.parts.first())
            .map(|part| part.slice.worker.to_string()),
        placed_at: attempt.map(|attempt| attempt.placed_at),
        started_at: attempt.and_then(|attempt| attempt.started_at),
        ended_at: ending.filter(|_| is_finished).map(|ending| ending.at),
        reason: ending.map(|ending| ending.reason.as_str()),
        exit_code: ending.and_then(|ending| ending.exit_code),
        signal: ending.and_then(|ending| ending.signal),
    }
}

fn worker_columns(worker: &Worker) -> WorkerColumns {
    let state = match (&worker.link, &worker.mode) {
        (Link::Silent { .. }, _) => "SILENT",
        (Link::Connected, Mode::Draining { .. }) => "DRAINING",
        (Link::Connected, Mode::Active) => "READY",
    };
    WorkerColumns {
        name: worker.name.to_string(),
        address: worker.address.clone(),
        epoch: worker.epoch.0,
        state,
        cpus: worker.cpus.0 as f64 / 1000.0,
        memory: worker.memory.0,
        gpus: worker.gpus.len(),
    }
}

/// Formats a timestamp as RFC 3339, such as `2026-05-01T12:00:00.123Z`.
pub(super) fn rfc3339(at: Timestamp) -> String {
    let millis = i64::try_from(at.0).ok();
    let instant = millis.and_then(|millis| jiff::Timestamp::from_millisecond(millis).ok());
    // An out-of-range timestamp is shown as raw milliseconds.
    instant.map_or_else(|| at.0.to_string(), |instant| instant.to_string())
}
