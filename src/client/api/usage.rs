//! The request of the call that reports resource usage.

use drigs_core::model::{Timestamp, UsageBy};

/// Selects the period and grouping of a usage report.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UsageFilter {
    /// Start of the period, rounded down to a quarter of an hour.
    pub since: Timestamp,
    /// End of the period, rounded up to a quarter of an hour. Defaults to now.
    pub until: Option<Timestamp>,
    pub by: UsageBy,
    pub user: Option<String>,
    /// Maximum number of rows, highest usage first; 1 to 10,000.
    pub limit: u32,
}
