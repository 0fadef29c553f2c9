//! The requests and responses of the calls that report the resource usage of jobs and their attempts.

use serde::Serialize;

use drigs_core::model::{AttemptUsage, JobId, JobUsage, Timestamp, UsageTotal};

/// Maximum number of attempts in a [`MetricsReport`].
pub const MAX_ATTEMPTS: u32 = 1000;

/// Selects attempts of one job. An unset field matches every attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MetricsFilter {
    pub job: JobId,
    pub index: Option<u32>,
    pub attempt: Option<u32>,
    /// Include the measurements over time.
    pub series: bool,
    /// Maximum number of rows; 1 to 1000.
    pub limit: u32,
}

/// The allocated and used resources of a job's running and finished attempts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct MetricsReport {
    /// One row for each node of each attempt, sorted by task, attempt and node.
    pub attempts: Vec<AttemptUsage>,
    /// The total usage of all matching attempts, including those omitted because of the request's row limit.
    pub total: UsageTotal,
    /// Number of rows omitted because of the request's row limit.
    pub more: u64,
}

/// Selects the period and jobs of a per-job usage report. It covers every attempt that overlaps the period.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JobUsageFilter {
    pub since: Timestamp,
    /// End of the period. Defaults to now.
    pub until: Option<Timestamp>,
    pub user: Option<String>,
    /// Maximum number of jobs, highest usage first; 1 to 10,000.
    pub limit: u32,
}

/// The resource usage of each job in a period. An attempt that overlaps the period counts in full.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct JobUsageReport {
    pub since_at: Timestamp,
    pub until_at: Timestamp,
    pub rows: Vec<JobUsage>,
    /// The total usage of all matching jobs, including those omitted because of the request's row limit.
    pub total: UsageTotal,
    /// Number of jobs omitted because of the request's row limit.
    pub more: u64,
}
