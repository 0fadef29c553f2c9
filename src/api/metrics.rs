//! The requests and responses about what attempts and jobs used.

use serde::Serialize;

use crate::model::{AttemptUsage, JobId, JobUsage, Timestamp, UsageTotal};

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

/// What the running and finished attempts of a job held and used.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct MetricsReport {
    /// One row for each node of each attempt, sorted by task, attempt and node.
    pub attempts: Vec<AttemptUsage>,
    /// The sum of all matching rows, including those that the limit cut off.
    pub total: UsageTotal,
    /// Number of rows that the limit cut off.
    pub more: u64,
}

/// Selects the attempts that ran at some time in a period.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JobUsageFilter {
    pub since: Timestamp,
    /// End of the period. Defaults to now.
    pub until: Option<Timestamp>,
    pub user: Option<String>,
    /// Maximum number of jobs, highest usage first; 1 to 10,000.
    pub limit: u32,
}

/// Usage by job. An attempt that ran at some time in the period counts in full.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct JobUsageReport {
    pub since_at: Timestamp,
    pub until_at: Timestamp,
    pub rows: Vec<JobUsage>,
    /// The sum of all matching jobs, including those that the limit cut off.
    pub total: UsageTotal,
    /// Number of jobs that the limit cut off.
    pub more: u64,
}
