//! Samples the cluster's load, and reports its history. Every controller stores its own samples, so the history survives the
//! loss of the leader.

use std::collections::BTreeMap;

use crate::history::history_file::HistoryFile;
use crate::raft::Clock;
use drigs_client::api::{
    Api, ApiError, Consistency, ErrorKind, UtilizationFilter, UtilizationReport,
};
use drigs_core::model::{Millis, Timestamp, UtilizationPoint};

/// Samples the cluster's current load. The data comes from the leader, because only the leader receives the GPU drivers' readings.
pub async fn sample(api: &dyn Api, clock: &Clock) -> Result<UtilizationPoint, ApiError> {
    let status = api.status(Consistency::Linearizable).await?;
    let gpus = api.gpus(Consistency::Linearizable).await?;
    let readings = || gpus.iter().filter_map(|gpu| gpu.utilization_percent);
    Ok(UtilizationPoint {
        at: clock.now(),
        samples: 1,
        gpus: status.gpus.into(),
        allocated: status.gpus_used.into(),
        measured: readings().count() as u64,
        busy: readings().map(|percent| u64::from(percent.min(100))).sum(),
        waiting: status.tasks.queued,
    })
}

/// A report that is being collected.
///
/// A report ends at the current time, which leaves out the samples from before the time was set back. But a clock that is not
/// [confirmed](Clock::confirmed_now) can be behind the samples, so the report then reaches the newest one that was asked for.
pub struct Collector {
    report: UtilizationReport,
    /// The time before which samples count.
    end: Timestamp,
    points: BTreeMap<Timestamp, UtilizationPoint>,
}

impl Collector {
    pub fn new(filter: UtilizationFilter, clock: &Clock) -> Result<Collector, ApiError> {
        let (report, end) = if let Some(now) = clock.confirmed_now() {
            let report = filter.empty_report(now)?;
            let end = report.until_at;
            (report, end)
        } else {
            let now = clock.now().max(filter.since + Millis(1));
            (filter.empty_report(now)?, filter.until.unwrap_or(Timestamp(u64::MAX)))
        };
        Ok(Collector { report, end, points: BTreeMap::new() })
    }

    /// Adds one controller's points. For each interval, keeps the point that is based on the most samples.
    pub fn merge(&mut self, points: Vec<UtilizationPoint>) {
        for point in points.into_iter().filter(|point| point.at < self.end) {
            let known = self.points.entry(point.at).or_insert(point);
            if point.samples > known.samples {
                *known = point;
            }
        }
    }

    pub fn finish(self, unreachable: Vec<u64>) -> UtilizationReport {
        let Collector { mut report, end, points } = self;
        if let Some((newest, _)) = points.last_key_value() {
            let covered = *newest + Millis::from_secs(report.step_seconds);
            report.until_at = report.until_at.max(covered.min(end));
        }
        UtilizationReport { points: points.into_values().collect(), unreachable, ..report }
    }
}

/// Returns the utilization history that this controller has stored.
pub async fn report(
    file: &HistoryFile,
    filter: UtilizationFilter,
    clock: &Clock,
) -> Result<UtilizationReport, ApiError> {
    let mut collector = Collector::new(filter, clock)?;
    let (since, until) = (collector.report.since_at, collector.end);
    let points = file.read(move |db| db.utilization(since, until, filter.step)).await;
    let points = points.map_err(|error| {
        ApiError::new(ErrorKind::Internal, format!("cannot read the utilization history: {error}"))
    })?;
    collector.merge(points);
    Ok(collector.finish(Vec::new()))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    fn minute(number: u64) -> Timestamp {
        Timestamp(number * 60_000)
    }

    fn point((at, samples): (u64, u64)) -> UtilizationPoint {
        UtilizationPoint { at: minute(at), samples, ..Default::default() }
    }

    /// Begins a report on a controller that has restarted without a quorum, and whose last entry is from minute 10.
    fn after_restart(since: u64, until: Option<u64>) -> Collector {
        let clock = Clock::of(Arc::new(|| minute(100)), Arc::new(|| Millis(0)));
        clock.catch_up(minute(10));
        let (since, until, step) = (minute(since), until.map(minute), UtilizationPoint::RESOLUTION);
        Collector::new(UtilizationFilter { since, until, step }, &clock).unwrap()
    }

    #[test]
    fn each_interval_comes_from_the_controller_with_the_most_samples() {
        let mut collector = after_restart(0, None);
        collector.merge([(2, 6), (3, 1)].map(point).into());
        collector.merge([(1, 6), (2, 2), (3, 5)].map(point).into());
        assert_eq!(collector.finish(Vec::new()).points, [(1, 6), (2, 6), (3, 5)].map(point));
    }

    #[test]
    fn a_clock_that_is_behind_hides_no_sample() {
        let stored = [(30, 6), (90, 6)].map(point);
        for (since, until, shown, end) in
            [(0, None, 2, 91), (20, None, 2, 91), (20, Some(50), 1, 31)]
        {
            let mut collector = after_restart(since, until);
            collector.merge(stored.into());
            let report = collector.finish(Vec::new());
            assert_eq!((report.since_at, report.until_at), (minute(since), minute(end)));
            assert_eq!(report.points, stored[..shown]);
        }
    }
}
