//! Builds usage reports from finished attempts in the store, and from running and waiting tasks in memory.

use std::collections::BTreeMap;

use crate::store::UsageQuery;
use crate::{
    calls::replica::{Replica, store_error},
    history::{History, meter::Meter},
};
use drigs_client::api::{ApiError, UsageFilter, UsageReport, UsageRow};
use drigs_core::model::{Collect as _, Job, Sort as _, Usage, UsageBy, quarter_from, quarter_of};

/// Maximum number of users, queues or job names that a usage report sums separately. If there are more, those with the least
/// usage appear only in the total.
const MAX_GROUPS: u32 = 10_000;
/// Maximum number of tries to read consistent data for a usage report. The report reads running tasks from memory and then finished
/// ones from the database. A task that ends between the two reads would be counted twice, so both are repeated if the cluster state
/// changed meanwhile.
const MAX_READS: usize = 3;

pub(crate) async fn report(
    replica: &Replica,
    meter: &Meter,
    filter: UsageFilter,
) -> Result<UsageReport, ApiError> {
    let now = replica.clock.now();
    let until = filter.until.map_or(now, |until| quarter_from(until).min(now));
    let since = quarter_of(filter.since).min(until);
    let by = filter.by;
    let user = filter.user;
    let query = UsageQuery { since, until: quarter_from(until), by, user, limit: MAX_GROUPS };
    let mut reads = 0;
    let (unfinished, mut sums) = loop {
        reads += 1;
        let (unfinished, seen) = replica.raft.read_at(|state| {
            state.usage_of_unfinished(since, until, |job| {
                let is_wanted = |user: &String| user == job.user.as_str();
                query.user.as_ref().is_none_or(is_wanted).then(|| key_of(job, by))
            })
        });
        let sums = History::new(&replica.raft).usage(query.clone()).await.map_err(store_error)?;
        let ((), at) = replica.raft.read_at(|_| ());
        if at == seen || reads == MAX_READS {
            break (unfinished, sums);
        }
    };
    for (name, usage) in unfinished {
        sums.total += usage;
        sums.count += u64::from(!sums.groups.contains_key(&name));
        *sums.groups.entry(name).or_default() += usage;
    }
    let measured = meter.sums(query).await;
    let mut rows: Vec<UsageRow> =
        sums.groups.into_iter().map(|(name, usage)| UsageRow { name, usage }).collect();
    let size = |row: &UsageRow| (row.usage.gpu_hours_asked, row.usage.cpu_hours);
    rows.order_by(|one, other| size(other).cmp(&size(one)).then(one.name.cmp(&other.name)));
    rows.truncate(filter.limit as usize);
    let mut report = UsageReport {
        since_at: since,
        until_at: until,
        known_since_at: sums.known_since,
        by,
        more: sums.count.saturating_sub(rows.len() as u64),
        rows,
        total: sums.total,
        answered_by: replica.raft.id(),
        unheard: Vec::new(),
    };
    add_measured(&mut report, &measured.groups, measured.total);
    Ok(report)
}

fn key_of(job: &Job, by: UsageBy) -> &str {
    match by {
        UsageBy::User => job.user.as_str(),
        UsageBy::Queue => job.spec.queue.as_str(),
        UsageBy::Name => &job.spec.name,
    }
}

/// Adds the GPU utilization from another controller's usage report to `report`. Each controller has measurements only for the
/// periods in which it was the leader.
pub fn add_others(report: &mut UsageReport, other: UsageReport) {
    let groups = other.rows.into_iter().map(|row| (row.name, row.usage)).into_map();
    add_measured(report, &groups, other.total);
}

fn add_measured(report: &mut UsageReport, groups: &BTreeMap<String, Usage>, total: Usage) {
    let measured = |usage: &Usage| Usage {
        gpu_hours_measured: usage.gpu_hours_measured,
        gpu_hours_used: usage.gpu_hours_used,
        ..Usage::default()
    };
    for row in &mut report.rows {
        row.usage += groups.get(&row.name).map(measured).unwrap_or_default();
    }
    report.total += measured(&total);
}
