//! Stores and queries resource usage totals for accounting. Allocated GPU and CPU time is in the replicated state database.
//! Measured GPU use is in a separate database, local to each controller, with the same table layout.

use std::{collections::BTreeMap, path::Path};

use rusqlite::{Connection, Row, params};

use crate::store::{
    Error,
    phases::{self, PHASE_SUMS},
    sqlite,
};
use drigs_core::model::{Account, Millis, Timestamp, Usage, UsageBy};

/// Time range, grouping and user filter of a usage report.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UsageQuery {
    /// Start of the time range. Usage is stored in 15-minute intervals, so both ends of the range are multiples of 15 minutes.
    pub since: Timestamp,
    pub until: Timestamp,
    pub by: UsageBy,
    pub user: Option<String>,
    /// Maximum number of groups (users, queues or job names) to return. Those with the highest usage are kept.
    pub limit: u32,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UsageSums {
    /// Time of the earliest usage record.
    pub known_since: Option<Timestamp>,
    pub groups: BTreeMap<String, Usage>,
    /// Number of matching groups (users, queues or job names), including those cut off by the query's limit.
    pub count: u64,
    pub total: Usage,
}

const SUMS: &str = "coalesce(sum(attempts), 0), coalesce(sum(asked), 0), coalesce(sum(measured), 0), \
    coalesce(sum(used), 0), coalesce(sum(wasted), 0), coalesce(sum(waited), 0), coalesce(sum(cpu), 0)";
const FILTER: &str = "WHERE quarter >= ?1 AND quarter < ?2 AND (?3 IS NULL OR user = ?3)";

/// Adds `usage` to the stored totals.
pub(super) fn add(
    connection: &Connection,
    usage: &BTreeMap<Account, Usage>,
) -> Result<(), rusqlite::Error> {
    let mut add = connection.prepare_cached(
        "INSERT INTO usage VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11) \
         ON CONFLICT DO UPDATE SET attempts = attempts + excluded.attempts, \
         asked = asked + excluded.asked, measured = measured + excluded.measured, \
         used = used + excluded.used, wasted = wasted + excluded.wasted, \
         waited = waited + excluded.waited, cpu = cpu + excluded.cpu",
    )?;
    for (account, usage) in usage {
        add.execute(params![
            account.quarter.0 as i64,
            account.user.as_str(),
            account.queue.as_str(),
            account.name,
            usage.attempts as i64,
            usage.gpu_hours_asked.0 as i64,
            usage.gpu_hours_measured.0 as i64,
            usage.gpu_hours_used.0 as i64,
            usage.gpu_hours_wasted.0 as i64,
            usage.gpu_hours_waited.0 as i64,
            usage.cpu_hours.0 as i64,
        ])?;
        if let Some([download, setup, command, upload]) = phases::columns(usage.phases) {
            let Account { quarter, user, queue, name } = account;
            let mut add = connection.prepare_cached(
                "INSERT INTO usage_phases VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8) ON CONFLICT DO UPDATE SET \
                 download = download + ?5, setup = setup + ?6, command = command + ?7, upload = upload + ?8",
            )?;
            add.execute(params![
                quarter.0 as i64,
                user.as_str(),
                queue.as_str(),
                name,
                download,
                setup,
                command,
                upload
            ])?;
        }
    }
    Ok(())
}

/// Returns the usage totals that match `query`.
pub(super) fn sums(
    connection: &Connection,
    query: &UsageQuery,
) -> Result<UsageSums, rusqlite::Error> {
    let by = match query.by {
        UsageBy::User => "user",
        UsageBy::Queue => "queue",
        UsageBy::Name => "name",
    };
    let known_since: Option<i64> =
        connection.query_row("SELECT min(quarter) FROM usage", [], |row| row.get(0))?;
    let (since, until) = (query.since.0 as i64, i64::try_from(query.until.0).unwrap_or(i64::MAX));
    // A local usage database from an older version has no `usage_by_owner` until it is next written.
    let is_summed = query.by != UsageBy::Name && connection.table_exists(None, "usage_by_owner")?;
    let table = if is_summed { "usage_by_owner" } else { "usage" };
    let all = format!("SELECT count(DISTINCT {by}), {SUMS} FROM {table} {FILTER}");
    let all =
        connection.prepare_cached(&all)?.query_row(params![since, until, query.user], |row| {
            Ok((row.get::<_, i64>(0)? as u64, usage(row)?))
        })?;
    let top = format!(
        "SELECT {by}, {SUMS} FROM {table} {FILTER} GROUP BY {by} ORDER BY sum(asked) DESC, sum(cpu) DESC LIMIT ?4"
    );
    let mut top = connection.prepare_cached(&top)?;
    let groups = top
        .query_map(params![since, until, query.user, query.limit], |row| {
            Ok((row.get(0)?, usage(row)?))
        })?
        .collect::<Result<_, _>>()?;
    let known_since = known_since.map(|at| Timestamp(at as u64));
    let mut sums = UsageSums { known_since, groups, count: all.0, total: all.1 };
    // The local usage database has no phases.
    if connection.table_exists(None, "usage_phases")? {
        let mut select = connection.prepare_cached(&format!(
            "SELECT {by}, {PHASE_SUMS} FROM usage_phases {FILTER} GROUP BY {by}"
        ))?;
        let mut rows = select.query(params![since, until, query.user])?;
        while let Some(row) = rows.next()? {
            let times = phases::read(row, 1)?;
            sums.total.phases += times;
            sums.groups.entry(row.get(0)?).and_modify(|it| it.phases = times);
        }
    }
    Ok(sums)
}

/// Reads the usage totals from an SQL result row, starting at its second column.
fn usage(row: &Row<'_>) -> Result<Usage, rusqlite::Error> {
    let length = |column| row.get(column).map(|length: i64| Millis(length as u64));
    Ok(Usage {
        attempts: row.get::<_, i64>(1)? as u64,
        gpu_hours_asked: length(2)?,
        gpu_hours_measured: length(3)?,
        gpu_hours_used: length(4)?,
        gpu_hours_wasted: length(5)?,
        gpu_hours_waited: length(6)?,
        cpu_hours: length(7)?,
        ..Usage::default()
    })
}

/// Adds GPU measurements to this controller's local, unreplicated usage database. Creates the file if it is missing, so an
/// operator can delete it at any time.
pub fn add_local_usage(path: &Path, usage: &BTreeMap<Account, Usage>) -> Result<(), Error> {
    let fault = Error::sqlite("write", path);
    let mut connection = sqlite::open(path, &sqlite::LOCAL_USAGE, "PRAGMA synchronous = NORMAL")?;
    let transaction = connection.transaction().map_err(&fault)?;
    add(&transaction, usage).map_err(&fault)?;
    transaction.commit().map_err(&fault)
}

/// Queries the controller's local usage database. Returns empty totals if the file does not exist.
pub fn read_local_usage(path: &Path, query: &UsageQuery) -> Result<UsageSums, Error> {
    // The first write creates the file before its table.
    if !path.exists() || !sqlite::has_schema(path)? {
        return Ok(UsageSums::default());
    }
    sums(&sqlite::open_reader(path)?, query).map_err(Error::sqlite("read", path))
}

#[cfg(test)]
mod tests {
    use super::*;
    use drigs_core::model::{QueueName, UserName};

    fn account(quarter: u64, user: &str, name: &str) -> Account {
        let (user, queue) = (UserName::from(user), QueueName::default());
        Account { quarter: Timestamp(quarter), user, queue, name: name.to_owned() }
    }

    fn allocated(length: u64) -> Usage {
        Usage { attempts: 1, gpu_hours_asked: Millis(length), ..Usage::default() }
    }

    #[test]
    fn usage_is_filtered_and_grouped() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("usage.db");
        let query = UsageQuery {
            since: Timestamp(0),
            until: Timestamp(u64::MAX),
            by: UsageBy::User,
            user: None,
            limit: 10,
        };
        assert_eq!(read_local_usage(&path, &query).unwrap(), UsageSums::default());
        std::fs::write(&path, "").unwrap();
        assert_eq!(read_local_usage(&path, &query).unwrap(), UsageSums::default());
        let first =
            [(account(900, "ann", "a"), allocated(1)), (account(900, "bob", "a"), allocated(2))];
        let second =
            [(account(900, "ann", "a"), allocated(4)), (account(1800, "ann", "b"), allocated(8))];
        for usage in [first, second] {
            add_local_usage(&path, &usage.into()).unwrap();
        }
        let check = |query: UsageQuery, groups: &[(&str, u64)], count: u64, total: u64| {
            let sums = read_local_usage(&path, &query).unwrap();
            let found = sums.groups.iter().map(|(name, it)| (name.as_str(), it.gpu_hours_asked.0));
            assert_eq!(found.collect::<Vec<_>>(), groups);
            assert_eq!((sums.count, sums.total.gpu_hours_asked.0), (count, total));
            assert_eq!(sums.known_since, Some(Timestamp(900)));
        };
        check(query.clone(), &[("ann", 13), ("bob", 2)], 2, 15);
        check(UsageQuery { limit: 1, ..query.clone() }, &[("ann", 13)], 2, 15);
        let by_name = UsageQuery { by: UsageBy::Name, ..query.clone() };
        check(by_name.clone(), &[("a", 7), ("b", 8)], 2, 15);
        check(UsageQuery { user: Some("bob".into()), ..by_name }, &[("a", 2)], 1, 2);
        check(UsageQuery { since: Timestamp(1800), ..query.clone() }, &[("ann", 8)], 1, 8);
        check(UsageQuery { until: Timestamp(900), ..query }, &[], 0, 0);
    }
}
