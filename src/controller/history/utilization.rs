//! Samples the cluster's load, and reports its history. Every controller stores its own samples, so the history survives the
//! loss of the leader.

use std::collections::BTreeMap;

use crate::history::history_file::HistoryFile;
use crate::raft::Clock;
use drigs_client::api::{
    Api, ApiError, Consistency, ErrorKind, UtilizationFilter, UtilizationReport,
};
use drigs_core::model::{Timestamp, UtilizationPoint};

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

/// Returns the utilization history that this controller has stored.
pub async fn report(
    file: &HistoryFile,
    filter: UtilizationFilter,
    now: Timestamp,
) -> Result<UtilizationReport, ApiError> {
    let report = filter.empty_report(now)?;
    let (since, until) = (report.since_at, report.until_at);
    let points = file.read(move |db| db.utilization(since, until, filter.step)).await;
    let points = points.map_err(|error| {
        ApiError::new(ErrorKind::Internal, format!("cannot read the utilization history: {error}"))
    })?;
    Ok(UtilizationReport { points, ..report })
}

/// Merges one controller's utilization history into `report`. For each time interval, keeps the data point that is based on the
/// most samples.
pub fn merge(report: &mut UtilizationReport, points: Vec<UtilizationPoint>) {
    let mut best = BTreeMap::new();
    for point in report.points.drain(..).chain(points) {
        let known = best.entry(point.at).or_insert(point);
        if point.samples > known.samples {
            *known = point;
        }
    }
    report.points.extend(best.into_values());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_interval_comes_from_the_controller_with_the_most_samples() {
        let point =
            |(at, samples)| UtilizationPoint { at: Timestamp(at), samples, ..Default::default() };
        let mut report = UtilizationReport::default();
        merge(&mut report, [(2, 6), (3, 1)].map(point).into());
        merge(&mut report, [(1, 6), (2, 2), (3, 5)].map(point).into());
        assert_eq!(report.points, [(1, 6), (2, 6), (3, 5)].map(point));
    }
}
