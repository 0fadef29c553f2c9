//! The cluster's load over time: allocated GPUs, measured GPU utilization and waiting tasks.

use serde::{Serialize, Serializer, ser::SerializeStruct as _};

use crate::model::{Millis, Timestamp};

/// The samples of the cluster's load in one interval. The fields are sums over the samples, so that intervals can be combined.
/// The JSON form has averages instead.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UtilizationPoint {
    /// The start of the interval.
    pub at: Timestamp,
    pub samples: u64,
    /// Number of GPUs on reachable workers, summed over the samples.
    pub gpus: u64,
    /// Number of GPUs that are allocated to at least one task, summed over the samples.
    pub allocated: u64,
    /// Number of GPUs whose driver reported their utilization, summed over the samples.
    pub measured: u64,
    /// GPU utilization in percent, summed over the samples and over all GPUs that reported it.
    pub busy: u64,
    /// Number of queued tasks, summed over the samples. Held and blocked tasks are not counted.
    pub waiting: u64,
}

impl UtilizationPoint {
    /// The length of each interval in the stored history of the cluster's load.
    pub const RESOLUTION: Millis = Millis::from_secs(60);
    /// How long controllers keep the history of the cluster's load.
    pub const RETENTION: Millis = Millis::from_hours(30 * 24);

    /// Divides `sum`, one of this interval's fields, by the number of samples. Rounds to two decimals.
    pub fn average(&self, sum: u64) -> f64 {
        ratio(sum, self.samples)
    }

    /// Returns the average utilization of the measured GPUs in percent, or `None` if no driver reported any.
    pub fn utilization_percent(&self) -> Option<f64> {
        (self.measured > 0).then(|| ratio(self.busy, self.measured))
    }
}

impl Serialize for UtilizationPoint {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let mut point = to.serialize_struct("UtilizationPoint", 5)?;
        point.serialize_field("at", &self.at)?;
        point.serialize_field("gpus", &self.average(self.gpus))?;
        point.serialize_field("gpus_allocated", &self.average(self.allocated))?;
        point.serialize_field("gpu_utilization_percent", &self.utilization_percent())?;
        point.serialize_field("tasks_waiting", &self.average(self.waiting))?;
        point.end()
    }
}

fn ratio(sum: u64, count: u64) -> f64 {
    (100.0 * sum as f64 / count.max(1) as f64).round() / 100.0
}
