//! Read-only queries for archived jobs, tasks and usage, which are no longer held in memory.

use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use parking_lot::Mutex;
use rusqlite::{Connection, OptionalExtension as _, ToSql, params};
use tokio::sync::{Semaphore, watch};

use crate::blocking::BlockingExecutor;
use crate::store::{
    AttemptQuery, Error, Flusher, StateDb, UsageQuery, UsageRows, UsageSums, attempt_usage,
    body::Body, name_index, rows::rfc3339, sqlite, state_db::StateFiles, usage,
};
use drigs_core::model::{AttemptUsage, Job, JobId, JobUsage, Task, TaskId, TaskState, Timestamp};

/// Queries the state database through a small pool of read-only connections. Clones share the pool.
#[derive(Clone, Debug)]
pub struct History {
    pool: Arc<Pool>,
    progress: Progress,
    flusher: Flusher,
    executor: BlockingExecutor,
}

/// Tracks the last Raft log entry applied in memory, and the last one passed to the database's writer.
///
/// A finished job or task can be gone from memory and not yet in the database. So a reader that does not find it in memory waits
/// until the writer has the change, and flushes the writer, before looking there.
#[derive(Clone, Debug)]
pub struct Progress {
    in_memory: Arc<AtomicU64>,
    stored: watch::Sender<u64>,
}

/// Filter for archived jobs. Empty fields match every job.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JobQuery {
    pub ids: Vec<JobId>,
    pub states: Vec<TaskState>,
    pub user: Option<String>,
    pub queue: Option<String>,
    /// Substring of the job name.
    pub name: Option<String>,
    /// Matches only jobs with a lower ID, for pagination.
    pub before: Option<JobId>,
    /// Matches only jobs that finished at or after this time.
    pub since: Option<Timestamp>,
    pub limit: u32,
}

/// Filter for the archived tasks of one job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskQuery {
    pub job: JobId,
    pub index: Option<u32>,
    pub states: Vec<TaskState>,
    /// Matches only tasks with a higher index, for pagination.
    pub after: Option<u32>,
    pub limit: u32,
}

/// Maximum number of concurrent history queries. Further queries wait.
const MAX_CONCURRENT_QUERIES: usize = 4;
/// If an index finds at most this many jobs for a query's period or name, only those are read. More are quickly found by reading from
/// the newest of them backwards.
const MAX_CANDIDATES: u32 = 2_000;

impl History {
    pub fn new(db: &StateDb, progress: Progress) -> Self {
        let pool = Pool {
            files: db.files(),
            idle: Mutex::default(),
            permits: Arc::new(Semaphore::new(MAX_CONCURRENT_QUERIES)),
        };
        let (flusher, executor) = (Flusher::default(), db.executor().clone());
        History { pool: Arc::new(pool), progress, flusher, executor }
    }

    /// Makes each query write the database's pending changes first.
    pub(crate) fn with_flusher(self, flusher: Flusher) -> Self {
        History { flusher, ..self }
    }

    /// Returns the stored job with this ID, if any.
    pub async fn job(&self, id: JobId) -> Result<Option<Job>, Error> {
        let select = "SELECT body FROM jobs WHERE id = ?1";
        self.read(move |reader| reader.one(select, &[&(id.0 as i64)])).await
    }

    /// Returns the stored task with this ID, if any.
    pub async fn task(&self, id: TaskId) -> Result<Option<Task>, Error> {
        let select = "SELECT body FROM tasks WHERE job = ?1 AND idx = ?2";
        self.read(move |reader| reader.one(select, &[&(id.job.0 as i64), &id.index])).await
    }

    /// Returns the archived jobs that match `query`, newest first.
    pub async fn jobs(&self, query: JobQuery) -> Result<Vec<(JobId, Job)>, Error> {
        self.read(move |reader| reader.jobs(&query)).await
    }

    /// Returns the archived tasks that match `query`, in index order.
    pub async fn tasks(&self, query: TaskQuery) -> Result<Vec<(TaskId, Task)>, Error> {
        self.read(move |reader| reader.tasks(&query)).await
    }

    /// Fetches the archived tasks of several jobs, with one query per job. Runs the queries in order, and stops once they have
    /// found `limit` tasks in total. Returns one list of tasks for each query that ran.
    pub async fn tasks_of_jobs(
        &self,
        queries: Vec<TaskQuery>,
        mut limit: u32,
    ) -> Result<Vec<Vec<(TaskId, Task)>>, Error> {
        self.read(move |reader| {
            let mut found = Vec::new();
            for query in queries {
                let tasks = reader.tasks(&TaskQuery { limit: limit.min(query.limit), ..query })?;
                limit -= tasks.len() as u32;
                found.push(tasks);
                if limit == 0 {
                    break;
                }
            }
            Ok(found)
        })
        .await
    }

    /// Returns the resource usage of finished attempts, grouped as `query` specifies.
    pub async fn usage(&self, query: UsageQuery) -> Result<UsageSums, Error> {
        self.read(move |reader| {
            usage::sums(&reader.connection, &query).map_err(Error::sqlite("read", &reader.path))
        })
        .await
    }

    /// Returns the usage of the finished attempts that match `query`.
    pub async fn attempt_usage(
        &self,
        query: AttemptQuery,
        with_series: bool,
    ) -> Result<UsageRows<AttemptUsage>, Error> {
        self.read(move |reader| {
            let rows = attempt_usage::attempts(&reader.connection, &query, with_series);
            rows.map_err(Error::sqlite("read", &reader.path))
        })
        .await
    }

    /// Returns the usage of the finished attempts that match `query`, summed by job.
    pub async fn job_usage(&self, query: AttemptQuery) -> Result<UsageRows<JobUsage>, Error> {
        self.read(move |reader| {
            let rows = attempt_usage::jobs(&reader.connection, &query);
            rows.map_err(Error::sqlite("read", &reader.path))
        })
        .await
    }

    async fn read<T: Send + 'static>(
        &self,
        query: impl FnOnce(&Reader) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        self.progress.catch_up().await;
        let (pool, flusher) = (self.pool.clone(), self.flusher.clone());
        let permit = pool.permits.clone().acquire_owned().await.expect("the semaphore stays open");
        let result = self.executor.blocking(move || {
            let _permit = permit;
            flusher.flush()?;
            pool.read(query)
        });
        result.await.expect("a history query neither panics nor is cancelled")
    }
}

impl Progress {
    pub fn new(index: u64) -> Self {
        Progress { in_memory: Arc::new(AtomicU64::new(index)), stored: watch::Sender::new(index) }
    }

    /// Records that log entry `index` is being applied in memory, so that history queries wait until it is in the database too.
    /// Call this before the entry's changes become visible.
    pub fn in_memory(&self, index: u64) {
        self.in_memory.store(index, Ordering::Release);
    }

    /// Records that the changes of log entry `index` are in the database or with its writer, and wakes the queries that wait for them.
    pub fn stored(&self, index: u64) {
        self.stored.send_replace(index);
    }

    pub fn watch_stored(&self) -> watch::Receiver<u64> {
        self.stored.subscribe()
    }

    async fn catch_up(&self) {
        let seen = self.in_memory.load(Ordering::Acquire);
        let mut stored = self.stored.subscribe();
        // This wait ends: `self` owns the sender, and the process exits if the database stalls.
        let _ = stored.wait_for(|stored| *stored >= seen).await;
    }
}

#[derive(Debug)]
struct Pool {
    files: StateFiles,
    idle: Mutex<Vec<Reader>>,
    permits: Arc<Semaphore>,
}

/// A read-only connection to one state database file.
#[derive(Debug)]
struct Reader {
    connection: Connection,
    path: PathBuf,
}

impl Pool {
    fn read<T>(&self, query: impl FnOnce(&Reader) -> Result<T, Error>) -> Result<T, Error> {
        let path = self.files.current();
        let mut idle = self.idle.lock();
        // Installing a snapshot replaces the file, which makes older connections stale.
        idle.retain(|reader| reader.path == path);
        let known = idle.pop();
        drop(idle);
        let reader = match known {
            Some(reader) => reader,
            None => Reader { connection: sqlite::open_reader(&path)?, path },
        };
        let result = query(&reader);
        self.idle.lock().push(reader);
        result
    }
}

impl Reader {
    fn one<T: Body>(&self, select: &str, params: &[&dyn ToSql]) -> Result<Option<T>, Error> {
        let fault = Error::sqlite("read", &self.path);
        let mut select = self.connection.prepare_cached(select).map_err(&fault)?;
        let body: Option<String> =
            select.query_row(params, |row| row.get(0)).optional().map_err(&fault)?;
        body.map(|body| self.parse(&body)).transpose()
    }

    fn jobs(&self, query: &JobQuery) -> Result<Vec<(JobId, Job)>, Error> {
        let mut ids = match query.since {
            _ if !query.ids.is_empty() => Some(query.ids.iter().map(|id| id.0 as i64).collect()),
            Some(since) => self.few_finished_since(since)?,
            None => None,
        };
        let mut before = query.before.map_or(i64::MAX, |id| id.0 as i64);
        if let (None, Some(name)) = (&ids, &query.name) {
            let found = name_index::candidates(&self.connection, name, before, MAX_CANDIDATES + 1);
            match found.map_err(Error::sqlite("read", &self.path))? {
                Some(found) if found.len() > MAX_CANDIDATES as usize => before = found[0] + 1,
                found => ids = found,
            }
        }
        let states: Vec<&str> = query.states.iter().map(|state| state.as_str()).collect();
        let select = select_jobs(query, ids.is_some());
        let rows = self.list(
            &select,
            params![
                before,
                ids.as_deref().map(as_json),
                as_json(&states),
                query.user,
                query.queue,
                query.name,
                query.limit,
                query.since.map(rfc3339)
            ],
        )?;
        Ok(rows.into_iter().map(|(id, job)| (JobId(id as u64), job)).collect())
    }

    /// Returns the IDs of the archived jobs that finished at or after `since`, or `None` if they exceed [`MAX_CANDIDATES`].
    fn few_finished_since(&self, since: Timestamp) -> Result<Option<Vec<i64>>, Error> {
        let fault = Error::sqlite("read", &self.path);
        let select = "SELECT id FROM jobs INDEXED BY archived_by_end \
             WHERE archived = 1 AND julianday(finished_at) >= julianday(?1) LIMIT ?2";
        let mut select = self.connection.prepare_cached(select).map_err(&fault)?;
        let rows = select.query_map(params![rfc3339(since), MAX_CANDIDATES + 1], |row| row.get(0));
        let ids: Vec<i64> = rows.and_then(Iterator::collect).map_err(&fault)?;
        Ok((ids.len() <= MAX_CANDIDATES as usize).then_some(ids))
    }

    fn tasks(&self, query: &TaskQuery) -> Result<Vec<(TaskId, Task)>, Error> {
        let states: Vec<&str> = query.states.iter().map(|state| state.as_str()).collect();
        let select = "SELECT idx, body FROM tasks WHERE archived = 1 AND job = ?1 AND idx > ?2 \
             AND (?3 IS NULL OR idx = ?3) \
             AND (?4 = '[]' OR state IN (SELECT value FROM json_each(?4))) \
             ORDER BY idx LIMIT ?5";
        let after = query.after.map_or(-1, i64::from);
        let job = query.job;
        let rows = self.list(
            select,
            params![job.0 as i64, after, query.index, as_json(&states), query.limit],
        )?;
        // Task indices are stored from `u32`, so the cast is lossless.
        Ok(rows
            .into_iter()
            .map(|(index, task)| (TaskId { job, index: index as u32 }, task))
            .collect())
    }

    fn list<T: Body>(&self, select: &str, params: &[&dyn ToSql]) -> Result<Vec<(i64, T)>, Error> {
        let fault = Error::sqlite("read", &self.path);
        let mut select = self.connection.prepare_cached(select).map_err(&fault)?;
        let mut rows = select.query(params).map_err(&fault)?;
        let mut found = Vec::new();
        while let Some(row) = rows.next().map_err(&fault)? {
            let body: String = row.get(1).map_err(&fault)?;
            found.push((row.get(0).map_err(&fault)?, self.parse(&body)?));
        }
        Ok(found)
    }

    fn parse<T: Body>(&self, body: &str) -> Result<T, Error> {
        T::read(body).map_err(|fault| Error::corrupt(&self.path, fault.to_string()))
    }
}

/// Returns the SQL for [`Reader::jobs`]. It names the index that is likely to hold the fewest candidates, because SQLite has no
/// statistics to choose by. Every such index is sorted by ID, so the search stops at the query's limit.
fn select_jobs(query: &JobQuery, has_ids: bool) -> String {
    let is_unsuccessful = !query.states.is_empty() && !query.states.contains(&TaskState::Completed);
    let source = match () {
        () if has_ids => "NOT INDEXED WHERE id IN (SELECT value FROM json_each(?2)) AND",
        () if is_unsuccessful => "INDEXED BY archived_unsuccessful WHERE state <> 'COMPLETED' AND",
        () if query.user.is_some() => "INDEXED BY archived_by_user WHERE user = ?4 AND",
        () if query.queue.is_some() => "INDEXED BY archived_by_queue WHERE queue = ?5 AND",
        () => "NOT INDEXED WHERE",
    };
    // An empty list matches everything, and so do absent values. A failed array can also have cancelled tasks.
    format!(
        "SELECT id, body FROM jobs {source} archived = 1 AND id < ?1 \
         AND (?6 IS NULL OR instr(name, ?6) > 0) \
         AND (?3 = '[]' OR state IN (SELECT value FROM json_each(?3)) \
              OR ('CANCELLED' IN (SELECT value FROM json_each(?3)) AND state = 'FAILED' \
                  AND json_extract(body, '$.cancelled') <> '')) \
         AND (?4 IS NULL OR user = ?4) AND (?5 IS NULL OR queue = ?5) \
         AND (?8 IS NULL OR julianday(finished_at) >= julianday(?8)) \
         ORDER BY id DESC LIMIT ?7"
    )
}

fn as_json<T: serde::Serialize>(list: &[T]) -> String {
    serde_json::to_string(list).expect("filter values serialize to JSON")
}

#[cfg(test)]
mod tests {
    use rusqlite::StatementStatus;

    use super::*;

    const JOBS: i32 = 5_000;

    /// Returns a database in which only job 1 failed, finished late, and has its user and queue.
    fn database(dir: &tempfile::TempDir) -> Reader {
        let path = dir.path().join("state.db");
        let connection = sqlite::open(&path, &sqlite::STATE, "").unwrap();
        let insert = "WITH RECURSIVE ids (id) AS (SELECT 1 UNION ALL SELECT id + 1 FROM ids WHERE id < ?1) \
            INSERT INTO jobs (id, name, user, queue, priority, state, tasks, submitted_at, finished_at, archived, body) \
            SELECT id, '', iif(id = 1, 'rare', ''), iif(id = 1, 'rare', ''), 0, iif(id = 1, 'FAILED', 'COMPLETED'), 1, '', \
                iif(id = 1, '1970-01-01T00:00:09Z', '1970-01-01T00:00:01Z'), 1, '{}' FROM ids";
        connection.execute(insert, [JOBS]).unwrap();
        Reader { connection, path }
    }

    #[test]
    fn a_rare_job_is_found_without_reading_the_others() {
        let dir = tempfile::tempdir().unwrap();
        let reader = database(&dir);
        let (rare, any) = (|| Some(String::from("rare")), JobQuery::default);
        for query in [
            JobQuery { ids: vec![JobId(1)], ..any() },
            JobQuery { states: vec![TaskState::Failed], ..any() },
            JobQuery { user: rare(), ..any() },
            JobQuery { queue: rare(), ..any() },
        ] {
            let sql = select_jobs(&query, !query.ids.is_empty());
            let mut select = reader.connection.prepare(&sql).unwrap();
            let states = if query.states.is_empty() { "[]" } else { r#"["FAILED"]"# };
            let unset = None::<&str>;
            let values = params![i64::MAX, "[1]", states, query.user, query.queue, unset, 9, unset];
            let rows = select.query_map(values, |row| row.get(0)).unwrap();
            assert_eq!(rows.collect::<Result<Vec<i64>, _>>().unwrap(), [1], "{query:?}");
            assert!(select.get_status(StatementStatus::VmStep) < JOBS, "{query:?}");
        }
        assert_eq!(reader.few_finished_since(Timestamp(10_000)).unwrap(), Some(Vec::new()));
        assert_eq!(reader.few_finished_since(Timestamp(9_000)).unwrap(), Some(vec![1]));
        assert_eq!(reader.few_finished_since(Timestamp(1_000)).unwrap(), None);
    }

    #[test]
    fn usage_by_owner_includes_the_rows_from_before_its_creation_once() {
        let database = Connection::open_in_memory().unwrap();
        let run = |sql| database.execute_batch(sql).unwrap();
        let add = "INSERT INTO usage VALUES (0, 'ann', 'q', ?1, 1, 2, 3, 4, 5, 6, 7) \
            ON CONFLICT DO UPDATE SET attempts = attempts + 1, cpu = cpu + 7";
        run(include_str!("migrations/usage_1.sql"));
        for name in ["a", "a", "b"] {
            database.execute(add, [name]).unwrap();
            run(include_str!("migrations/usage_by_owner.sql"));
        }
        let select = "SELECT attempts, asked, cpu FROM usage_by_owner";
        let sums = database.query_row(select, [], |row| <(i64, i64, i64)>::try_from(row));
        assert_eq!(sums.unwrap(), (3, 4, 21));
    }
}
