//! Usage accounting: GPU and CPU hours in 15-minute buckets.

use std::ops::AddAssign;

use serde::{Deserialize, Serialize, Serializer};

use crate::model::{Millis, PhaseTimes, QueueName, Timestamp, UserName, is_default};

/// The key under which GPU and CPU hours are added up: a 15-minute period, a user, a queue and a job name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Account {
    /// Start of the 15-minute bucket. Midnight is a bucket boundary in every time zone.
    pub quarter: Timestamp,
    pub user: UserName,
    pub queue: QueueName,
    /// The job's name.
    pub name: String,
}

/// Resource usage in GPU hours and CPU hours. A share of a GPU counts proportionally.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Usage {
    /// Number of finished and running attempts.
    pub attempts: u64,
    /// Allocated GPU time.
    #[serde(serialize_with = "hours")]
    pub gpu_hours_asked: Millis,
    /// The part of the allocated GPU time for which workers reported GPU utilization.
    #[serde(serialize_with = "hours")]
    pub gpu_hours_measured: Millis,
    /// Time for which the GPUs were busy: an hour at 50% utilization counts as half an hour. Covers only time with utilization
    /// reports.
    #[serde(serialize_with = "hours")]
    pub gpu_hours_used: Millis,
    /// GPU time allocated to attempts that were lost or retried.
    #[serde(serialize_with = "hours")]
    pub gpu_hours_wasted: Millis,
    /// Time spent waiting in the queue, multiplied by the requested GPUs.
    #[serde(serialize_with = "hours")]
    pub gpu_hours_waited: Millis,
    #[serde(serialize_with = "hours")]
    pub cpu_hours: Millis,
    #[serde(rename = "gpu_seconds_by_phase", skip_serializing_if = "is_default")]
    pub phases: PhaseTimes,
}

/// The grouping of a usage report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UsageBy {
    #[default]
    User,
    Queue,
    /// Groups usage by job name.
    Name,
}

const QUARTER: u64 = 15 * 60_000;
/// Maximum number of 15-minute usage buckets recorded for one run or wait: one year's worth. A longer time suggests a wrong clock,
/// so only its last year is recorded.
const MAX_QUARTERS: u64 = 4 * 24 * 366;

/// Returns the start of the 15-minute bucket that contains `at`.
pub fn quarter_of(at: Timestamp) -> Timestamp {
    Timestamp(at.0 - at.0 % QUARTER)
}

/// Returns the start of the first 15-minute bucket at or after `at`.
pub fn quarter_from(at: Timestamp) -> Timestamp {
    Timestamp(at.0.checked_next_multiple_of(QUARTER).unwrap_or(u64::MAX))
}

/// Splits an interval into 15-minute buckets. Yields each bucket's start and its overlap with the interval.
pub fn quarters(from: Timestamp, to: Timestamp) -> impl Iterator<Item = (Timestamp, Millis)> {
    let mut at = from.0.max(to.0.saturating_sub(MAX_QUARTERS * QUARTER));
    std::iter::from_fn(move || {
        let quarter = quarter_of(Timestamp(at));
        let end = to.0.min(quarter.0.saturating_add(QUARTER));
        let length = Millis(end.checked_sub(at).filter(|length| *length > 0)?);
        at = end;
        Some((quarter, length))
    })
}

impl AddAssign for Usage {
    fn add_assign(&mut self, other: Usage) {
        let Usage {
            attempts,
            gpu_hours_asked,
            gpu_hours_measured,
            gpu_hours_used,
            gpu_hours_wasted,
            gpu_hours_waited,
            cpu_hours,
            phases,
        } = other;
        self.phases += phases;
        self.attempts += attempts;
        self.gpu_hours_asked += gpu_hours_asked;
        self.gpu_hours_measured += gpu_hours_measured;
        self.gpu_hours_used += gpu_hours_used;
        self.gpu_hours_wasted += gpu_hours_wasted;
        self.gpu_hours_waited += gpu_hours_waited;
        self.cpu_hours += cpu_hours;
    }
}

/// Serializes a duration as hours with four decimals.
pub(crate) fn hours<S: Serializer>(length: &Millis, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_f64((length.0 as f64 / 360.0).round() / 10_000.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn intervals_are_split_into_buckets() {
        let split = |from, to| -> Vec<(u64, u64)> {
            let minutes = |at: u64| Timestamp(at * 60_000);
            let parts = quarters(minutes(from), minutes(to));
            parts.map(|(quarter, length)| (quarter.0 / 60_000, length.0 / 60_000)).collect()
        };
        assert_eq!(split(20, 50), [(15, 10), (30, 15), (45, 5)]);
        assert_eq!(split(30, 45), [(30, 15)]);
        assert_eq!(split(30, 30), []);
        assert_eq!(split(40, 30), []);
        let for_ever: Vec<_> = quarters(Timestamp(0), Timestamp(u64::MAX / 2)).collect();
        assert!(for_ever.len() as u64 <= MAX_QUARTERS + 1);
        assert_eq!(quarter_from(Timestamp(1)), Timestamp(QUARTER));
        assert_eq!(quarter_from(Timestamp(QUARTER)), Timestamp(QUARTER));
    }
}
