//! The CPU, memory and GPU usage of attempts, as measured by their workers.

use std::ops::AddAssign;

use serde::{Deserialize, Serialize, Serializer};

use crate::model::{
    AttemptId, Bytes, JobId, Millis, PhaseTimes, QueueName, Timestamp, UserName,
    accounting::usage::hours, is_default,
};

/// The measured resource usage of one attempt on one worker.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Metrics {
    pub summary: MetricsSummary,
    /// The usage over time. `None` for short attempts.
    pub series: Option<Series>,
    /// The part of a finished attempt's run time before its command.
    pub setup: Millis,
    /// The time from its exit to the end of its uploads.
    pub upload: Millis,
}

/// The total and peak resource usage of one or more attempts. A value is `None` if it was not measured.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct MetricsSummary {
    /// User and system CPU time of all processes.
    #[serde(rename = "cpu_seconds", serialize_with = "seconds")]
    pub cpu_time: Option<Millis>,
    /// The most resident memory in use on one worker.
    #[serde(rename = "peak_memory_bytes")]
    pub peak_memory: Option<Bytes>,
    /// The most VRAM in use on one GPU.
    #[serde(rename = "peak_vram_bytes")]
    pub peak_vram: Option<Bytes>,
    /// The mean utilization of the allocated GPUs.
    #[serde(rename = "gpu_utilization_percent")]
    pub gpu_utilization: Option<u32>,
}

/// A time series of an attempt's resource usage, at equal intervals from its start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Series {
    /// The length of each interval.
    #[serde(rename = "step_ms", serialize_with = "Millis::serialize_raw")]
    pub step: Millis,
    pub samples: Vec<Sample>,
}

/// The measurements of one interval: the mean of the CPU and GPU utilization, and the peak of the memory and VRAM.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sample {
    pub milli_cpus: Option<u32>,
    pub memory_mib: Option<u32>,
    pub vram_mib: Option<u32>,
    pub gpu_percent: Option<u32>,
}

/// The allocated resources and measured usage of one attempt on one of its nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct AttemptUsage {
    #[serde(rename = "attempt_id", serialize_with = "as_text")]
    pub attempt: AttemptId,
    pub node: u32,
    pub worker: String,
    pub started_at: Timestamp,
    /// The time at which the attempt ended on this node, or `None` while it runs.
    pub ended_at: Option<Timestamp>,
    /// Allocated GPU time.
    #[serde(serialize_with = "hours")]
    pub gpu_hours_asked: Millis,
    /// Allocated CPU time.
    #[serde(serialize_with = "hours")]
    pub cpu_hours: Millis,
    #[serde(rename = "gpu_seconds_by_phase", skip_serializing_if = "is_default")]
    pub phases: PhaseTimes,
    #[serde(flatten)]
    pub summary: MetricsSummary,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub series: Option<Series>,
}

/// The combined allocated resources and measured usage of several attempts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct UsageTotal {
    pub attempts: u64,
    /// Allocated GPU time.
    #[serde(serialize_with = "hours")]
    pub gpu_hours_asked: Millis,
    /// The GPU time of the attempts whose GPU utilization is known.
    #[serde(serialize_with = "hours")]
    pub gpu_hours_measured: Millis,
    /// The time for which GPUs were busy: the allocated GPU time multiplied by the measured utilization. Unmeasured time is left
    /// out.
    #[serde(serialize_with = "hours")]
    pub gpu_hours_used: Millis,
    /// Allocated CPU time.
    #[serde(serialize_with = "hours")]
    pub cpu_hours: Millis,
    #[serde(rename = "gpu_seconds_by_phase", skip_serializing_if = "is_default")]
    pub phases: PhaseTimes,
    #[serde(flatten)]
    pub summary: MetricsSummary,
}

/// The allocated resources and measured usage of one job, totalled over its attempts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct JobUsage {
    pub job_id: JobId,
    pub name: String,
    pub user: UserName,
    pub queue: QueueName,
    #[serde(flatten)]
    pub total: UsageTotal,
}

impl Series {
    /// Maximum number of samples in an attempt's time series. A longer attempt gets longer intervals instead of more samples.
    pub const MAX_SAMPLES: usize = 120;
}

impl UsageTotal {
    /// Fills in the mean GPU utilization of this usage total: the busy GPU time as a percentage of the GPU time that was measured.
    pub fn with_gpu_utilization(mut self) -> UsageTotal {
        let (used, measured) = (self.gpu_hours_used.0, self.gpu_hours_measured.0);
        let percent =
            (u128::from(used) * 100 + u128::from(measured / 2)).checked_div(measured.into());
        self.summary.gpu_utilization = percent.map(|percent| percent.min(100) as u32);
        self
    }
}

/// Converts the resource usage of one attempt on one node into a total that can be added to other totals. The attempt count is 1
/// for node 0 and 0 for other nodes, so that a sum counts a multi-node attempt once.
impl From<&AttemptUsage> for UsageTotal {
    fn from(part: &AttemptUsage) -> UsageTotal {
        let (allocated, percent) = (part.gpu_hours_asked, part.summary.gpu_utilization);
        UsageTotal {
            attempts: u64::from(part.node == 0),
            gpu_hours_asked: allocated,
            gpu_hours_measured: percent.map_or(Millis(0), |_| allocated),
            gpu_hours_used: Millis(allocated.0.saturating_mul(percent.unwrap_or(0).into()) / 100),
            cpu_hours: part.cpu_hours,
            summary: part.summary,
            phases: part.phases,
        }
    }
}

impl AddAssign for UsageTotal {
    fn add_assign(&mut self, other: UsageTotal) {
        self.attempts += other.attempts;
        self.gpu_hours_asked += other.gpu_hours_asked;
        self.gpu_hours_measured += other.gpu_hours_measured;
        self.gpu_hours_used += other.gpu_hours_used;
        self.cpu_hours += other.cpu_hours;
        self.phases += other.phases;
        let (own, other) = (&mut self.summary, other.summary);
        own.cpu_time = own.cpu_time.into_iter().chain(other.cpu_time).reduce(|sum, it| sum + it);
        own.peak_memory = own.peak_memory.max(other.peak_memory);
        own.peak_vram = own.peak_vram.max(other.peak_vram);
        *self = self.with_gpu_utilization();
    }
}

fn seconds<S: Serializer>(time: &Option<Millis>, to: S) -> Result<S::Ok, S::Error> {
    time.map(|time| time.0 as f64 / 1000.0).serialize(to)
}

fn as_text<S: Serializer>(id: &AttemptId, to: S) -> Result<S::Ok, S::Error> {
    to.collect_str(id)
}
