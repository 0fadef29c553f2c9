//! Stores and queries the resources that each finished attempt was allocated and actually used.

use std::fmt::Write as _;

use rusqlite::{Connection, Row, params};

use super::phases::{self, PHASE_SUMS};
use drigs_core::model::{
    AttemptId, AttemptUsage, Bytes, JobId, JobUsage, MetricsSummary, Millis, QueueName, Series,
    TaskId, Timestamp, UsageTotal, UserName,
};

/// Filter for the usage records of finished attempts. An unset field matches every attempt.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AttemptQuery {
    pub job: Option<JobId>,
    pub index: Option<u32>,
    pub attempt: Option<u32>,
    pub user: Option<String>,
    /// A time range, as start and end. Matches the attempts that ran at any time within it.
    pub period: Option<(Timestamp, Timestamp)>,
    /// Attempts to leave out of the query, each with a node index. The caller has already counted them as running, and would count
    /// one twice if it has finished since.
    pub running: Vec<(AttemptId, u32)>,
    pub limit: u32,
}

/// The result of a usage query: the rows up to the query's limit, and the count and total usage of all matching rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UsageRows<T> {
    pub rows: Vec<T>,
    pub count: u64,
    pub total: UsageTotal,
}

/// Number of metric time series that are kept, newest first. Older attempts keep only their usage summary.
const MAX_SERIES: i64 = 50_000;
/// SQL expressions that aggregate resource usage, in the order in which [`total`] reads them. The sums are floating-point, because
/// SQLite's integer sum fails on overflow.
const SUMS: &str = "total(node = 0), total(gpu_ms), total(gpu_ms * (gpu_percent IS NOT NULL)), \
    total(gpu_ms * gpu_percent / 100), total(cpu_ms), sum(cpu_time_ms * 1.0), \
    max(peak_memory_bytes), max(peak_vram_bytes)";

const TABLES: &str = "attempt_usage LEFT JOIN attempt_phases USING (job, idx, attempt, node)";

/// Stores the usage of attempts that have ended.
pub(super) fn insert(connection: &Connection, parts: &[AttemptUsage]) -> rusqlite::Result<()> {
    insert_keeping(connection, parts, MAX_SERIES)
}

/// Returns the usage records that match `query`, sorted by job, task, attempt and node.
pub(super) fn attempts(
    connection: &Connection,
    query: &AttemptQuery,
    with_series: bool,
) -> rusqlite::Result<UsageRows<AttemptUsage>> {
    let filter = filter(query);
    let select = format!(
        "SELECT attempt_usage.*, CASE WHEN ?3 THEN series END, download, setup, command, upload \
         FROM {TABLES} LEFT JOIN attempt_series USING (job, idx, attempt, node) {filter} \
         ORDER BY job, idx, attempt, node LIMIT ?2"
    );
    let mut select = connection.prepare(&select)?;
    let rows = select.query_map(params![query.user, query.limit, with_series], attempt)?;
    with_total(connection, query, rows.collect::<Result<_, _>>()?, "*")
}

/// Returns the usage of the attempts that match `query`, summed per job. Includes every job with a running attempt, plus the
/// `query.limit` other jobs with the highest usage.
pub(super) fn jobs(
    connection: &Connection,
    query: &AttemptQuery,
) -> rusqlite::Result<UsageRows<JobUsage>> {
    let (filter, running) = (filter(query), running_jobs(query));
    let select = format!(
        "SELECT top.*, name, user, queue FROM (SELECT job, {SUMS}, {PHASE_SUMS} FROM {TABLES} {filter} GROUP BY job \
         ORDER BY job IN ({running}) DESC, total(gpu_ms) DESC, total(cpu_ms) DESC, job LIMIT ?2) AS top \
         JOIN jobs ON jobs.id = top.job"
    );
    let job = |row: &Row<'_>| {
        Ok(JobUsage {
            job_id: JobId(row.get::<_, i64>(0)? as u64),
            total: total(row)?,
            name: row.get(13)?,
            user: UserName::new(row.get::<_, String>(14)?),
            queue: QueueName::new(row.get::<_, String>(15)?),
        })
    };
    let limit = i64::from(query.limit) + query.running.len() as i64;
    let mut select = connection.prepare(&select)?;
    let rows = select.query_map(params![query.user, limit], job)?;
    with_total(connection, query, rows.collect::<Result<_, _>>()?, "DISTINCT job")
}

fn insert_keeping(
    connection: &Connection,
    parts: &[AttemptUsage],
    max_series: i64,
) -> rusqlite::Result<()> {
    for part in parts {
        let AttemptId { task: TaskId { job, index }, number } = part.attempt;
        let mut insert = connection.prepare_cached(
            "INSERT OR REPLACE INTO attempt_usage VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11, ?12, ?13)",
        )?;
        insert.execute(params![
            integer(job.0),
            index,
            number,
            part.node,
            part.worker,
            integer(part.started_at.0),
            integer(part.ended_at.unwrap_or(part.started_at).0),
            integer(part.gpu_hours_asked.0),
            integer(part.cpu_hours.0),
            part.summary.cpu_time.map(|it| integer(it.0)),
            part.summary.peak_memory.map(|it| integer(it.0)),
            part.summary.peak_vram.map(|it| integer(it.0)),
            part.summary.gpu_utilization,
        ])?;
        if let Some([download, setup, command, upload]) = phases::columns(part.phases) {
            let insert =
                "INSERT OR REPLACE INTO attempt_phases VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8)";
            let values =
                params![integer(job.0), index, number, part.node, download, setup, command, upload];
            connection.prepare_cached(insert)?.execute(values)?;
        }
        if let Some(series) = &part.series {
            let insert = "INSERT OR REPLACE INTO attempt_series VALUES (NULL, ?1, ?2, ?3, ?4, ?5)";
            let values = params![integer(job.0), index, number, part.node, compress(series)];
            connection.prepare_cached(insert)?.execute(values)?;
            let mut evict =
                connection.prepare_cached("DELETE FROM attempt_series WHERE id <= ?1")?;
            evict.execute([connection.last_insert_rowid() - max_series])?;
        }
    }
    Ok(())
}

/// Builds the SQL `WHERE` clause for `query`. Only numbers are interpolated; the user name must be bound as parameter `?1`.
fn filter(query: &AttemptQuery) -> String {
    let mut sql =
        String::from("WHERE (?1 IS NULL OR (SELECT user FROM jobs WHERE jobs.id = job) = ?1)");
    let bounds = [
        ("job =", query.job.map(|job| job.0)),
        ("idx =", query.index.map(u64::from)),
        ("attempt =", query.attempt.map(u64::from)),
        ("ended_at >=", query.period.map(|(since, _)| since.0)),
        ("started_at <", query.period.map(|(_, until)| until.0)),
    ];
    for (comparison, value) in bounds {
        if let Some(value) = value {
            let _ = write!(sql, " AND {comparison} {}", integer(value));
        }
    }
    let parts: Vec<_> = query.running.iter().map(|(id, node)| format!("'{id}.{node}'")).collect();
    let (jobs, parts) = (running_jobs(query), parts.join(","));
    format!(
        "{sql} AND NOT (job IN ({jobs}) AND job || '.' || idx || '.' || attempt || '.' || node IN ({parts}))"
    )
}

fn running_jobs(query: &AttemptQuery) -> String {
    let mut jobs: Vec<_> = query.running.iter().map(|(id, _)| id.task.job.0.to_string()).collect();
    jobs.dedup();
    jobs.join(",")
}

/// Completes the result of a usage query: adds to `rows` the count and total usage of all matching records, including those beyond
/// the query's row limit. `counted` is the argument of SQL's `count()`, such as `DISTINCT job`.
fn with_total<T>(
    connection: &Connection,
    query: &AttemptQuery,
    rows: Vec<T>,
    counted: &str,
) -> rusqlite::Result<UsageRows<T>> {
    let select =
        format!("SELECT count({counted}), {SUMS}, {PHASE_SUMS} FROM {TABLES} {}", filter(query));
    connection.query_row(&select, [&query.user], |row| {
        Ok(UsageRows { rows, count: row.get::<_, i64>(0)? as u64, total: total(row)? })
    })
}

/// Reads the usage totals that [`SUMS`] selects from an SQL result row, starting at its second column.
fn total(row: &Row<'_>) -> rusqlite::Result<UsageTotal> {
    let sum = |column| row.get(column).map(|sum: f64| sum as u64);
    let total = UsageTotal {
        attempts: sum(1)?,
        gpu_hours_asked: Millis(sum(2)?),
        gpu_hours_measured: Millis(sum(3)?),
        gpu_hours_used: Millis(sum(4)?),
        cpu_hours: Millis(sum(5)?),
        phases: phases::read(row, 9)?,
        summary: MetricsSummary {
            cpu_time: row.get::<_, Option<f64>>(6)?.map(|sum| Millis(sum as u64)),
            peak_memory: optional(row, 7)?.map(Bytes),
            peak_vram: optional(row, 8)?.map(Bytes),
            gpu_utilization: None,
        },
    };
    Ok(total.with_gpu_utilization())
}

fn attempt(row: &Row<'_>) -> rusqlite::Result<AttemptUsage> {
    let number = |column| row.get(column).map(|number: i64| number as u64);
    let task = TaskId { job: JobId(number(0)?), index: row.get(1)? };
    Ok(AttemptUsage {
        attempt: AttemptId { task, number: row.get(2)? },
        node: row.get(3)?,
        worker: row.get(4)?,
        started_at: Timestamp(number(5)?),
        ended_at: Some(Timestamp(number(6)?)),
        gpu_hours_asked: Millis(number(7)?),
        cpu_hours: Millis(number(8)?),
        phases: phases::read(row, 14)?,
        summary: MetricsSummary {
            cpu_time: optional(row, 9)?.map(Millis),
            peak_memory: optional(row, 10)?.map(Bytes),
            peak_vram: optional(row, 11)?.map(Bytes),
            gpu_utilization: row.get(12)?,
        },
        series: row.get::<_, Option<Vec<u8>>>(13)?.and_then(|bytes| decompress(&bytes)),
    })
}

fn optional(row: &Row<'_>, column: usize) -> rusqlite::Result<Option<u64>> {
    Ok(row.get::<_, Option<i64>>(column)?.map(|number| number as u64))
}

fn integer(number: u64) -> i64 {
    number.try_into().unwrap_or(i64::MAX)
}

fn compress(series: &Series) -> Vec<u8> {
    let json = serde_json::to_vec(series).expect("a series serializes to JSON");
    zstd::bulk::compress(&json, 1).expect("compression in memory cannot fail")
}

/// Decodes an attempt's compressed metric time series. Returns `None` if it is damaged, which is harmless because it is only
/// displayed.
fn decompress(bytes: &[u8]) -> Option<Series> {
    serde_json::from_slice(&zstd::decode_all(bytes).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use drigs_core::model::Sample;

    const HOUR: u64 = 3_600_000;

    /// Returns the usage of an attempt that held `gpus` GPUs during the hour `hour`.
    fn part(id: &str, node: u32, hour: u64, gpus: u64, percent: Option<u32>) -> AttemptUsage {
        let sample = Sample { gpu_percent: percent, ..Sample::default() };
        AttemptUsage {
            phases: drigs_core::model::PhaseTimes([1, 2, 3, 4].map(|it| Millis(it * gpus))),
            attempt: id.parse().unwrap(),
            node,
            worker: String::from("a"),
            started_at: Timestamp(hour * HOUR),
            ended_at: Some(Timestamp((hour + 1) * HOUR)),
            gpu_hours_asked: Millis(gpus * HOUR),
            cpu_hours: Millis(HOUR),
            summary: MetricsSummary {
                cpu_time: percent.map(|_| Millis(1000)),
                peak_memory: percent.map(|it| Bytes(it.into())),
                peak_vram: None,
                gpu_utilization: percent,
            },
            series: Some(Series { step: Millis(2000), samples: vec![sample] }),
        }
    }

    fn parts() -> [AttemptUsage; 5] {
        [
            part("1.0.1", 0, 0, 1, Some(20)),
            part("1.0.2", 0, 2, 3, Some(100)),
            part("2.0.1", 0, 4, 4, None),
            part("2.0.1", 1, 4, 4, None),
            part("3.0.1", 0, 6, 0, None),
        ]
    }

    fn database(max_series: i64) -> Connection {
        let connection = Connection::open_in_memory().unwrap();
        connection.execute_batch(include_str!("migrations/state_attempt_usage.sql")).unwrap();
        connection.execute_batch(include_str!("migrations/state_phases.sql")).unwrap();
        let jobs = "CREATE TABLE jobs (id INTEGER PRIMARY KEY, name, user, queue); \
            INSERT INTO jobs VALUES (1, 'a', 'ann', 'q'), (2, 'b', 'o''neil', 'q'), (3, 'c', 'ann', 'q')";
        connection.execute_batch(jobs).unwrap();
        insert_keeping(&connection, &parts(), max_series).unwrap();
        connection
    }

    #[test]
    fn attempts_read_back_and_sum_as_they_do_in_memory() {
        let query = AttemptQuery { limit: 10, ..AttemptQuery::default() };
        let found = attempts(&database(10), &query, true).unwrap();
        assert_eq!(found.rows, parts());
        let mut total = UsageTotal::default();
        parts().iter().for_each(|part| total += part.into());
        assert_eq!((found.count, found.total), (5, total));
        assert_eq!((total.attempts, total.summary.gpu_utilization), (4, Some(80)));

        let query = AttemptQuery { job: Some(JobId(1)), attempt: Some(2), ..query };
        let found = attempts(&database(10), &query, false).unwrap();
        assert_eq!(found.rows, [AttemptUsage { series: None, ..parts()[1].clone() }]);
    }

    #[test]
    fn only_the_newest_series_are_kept() {
        let query = AttemptQuery { limit: 10, ..AttemptQuery::default() };
        let rows = attempts(&database(2), &query, true).unwrap().rows;
        let has_series: Vec<bool> = rows.iter().map(|row| row.series.is_some()).collect();
        assert_eq!(has_series, [false, false, false, true, true]);
    }

    #[test]
    fn jobs_are_filtered_and_running_attempts_are_left_out() {
        let gpu_hours = |query: AttemptQuery| {
            let found = jobs(&database(10), &query).unwrap();
            let row = |it: &JobUsage| (it.job_id.0, it.total.gpu_hours_asked.0 / HOUR);
            let mut rows: Vec<_> = found.rows.iter().map(row).collect();
            rows.sort_unstable();
            (rows, found.count)
        };
        let all = || AttemptQuery { limit: 10, ..AttemptQuery::default() };
        assert_eq!(gpu_hours(all()), (vec![(1, 4), (2, 8), (3, 0)], 3));
        assert_eq!(gpu_hours(AttemptQuery { limit: 1, ..all() }), (vec![(2, 8)], 3));
        let user = Some(String::from("o'neil"));
        assert_eq!(gpu_hours(AttemptQuery { user, ..all() }), (vec![(2, 8)], 1));
        let period = Some((Timestamp(2 * HOUR), Timestamp(4 * HOUR)));
        assert_eq!(gpu_hours(AttemptQuery { period, ..all() }), (vec![(1, 3)], 1));
        let running = vec![("1.0.2".parse().unwrap(), 0)];
        assert_eq!(gpu_hours(AttemptQuery { running, limit: 0, ..all() }), (vec![(1, 1)], 3));
    }
}
