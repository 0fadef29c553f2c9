//! The request and response of the call that reads the utilization history.

use serde::Serialize;

use super::error::{ApiError, ErrorKind};
use drigs_core::model::{Millis, Timestamp, UtilizationPoint};

/// Selects the period and resolution of the utilization history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UtilizationFilter {
    /// Start of the period. It is rounded down to a multiple of `step`, and limited to the 30 days that controllers keep.
    pub since: Timestamp,
    /// End of the period. Defaults to now.
    pub until: Option<Timestamp>,
    /// The interval that each point averages: whole minutes, up to 30 days.
    pub step: Millis,
}

/// The cluster's load over time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct UtilizationReport {
    pub since_at: Timestamp,
    pub until_at: Timestamp,
    pub step_seconds: u64,
    /// The intervals that have samples, oldest first.
    pub points: Vec<UtilizationPoint>,
    /// Controllers whose history could not be read. Intervals that only they recorded are missing.
    pub unreachable: Vec<u64>,
}

/// Maximum number of intervals (steps) into which one request may divide its period.
const MAX_STEPS: u64 = 10_000;
const DEFAULT_STEP_MINUTES: [u64; 10] = [1, 2, 5, 15, 30, 60, 120, 360, 720, 1440];

impl UtilizationFilter {
    /// Chooses the interval between the points of a utilization report: the shortest round duration, up to a day, that divides
    /// `period` into at most `steps` intervals.
    pub fn default_step(period: Millis, steps: u64) -> Millis {
        let minutes = period.min(UtilizationPoint::RETENTION).0 / 60_000;
        let fitting = DEFAULT_STEP_MINUTES.into_iter().find(|step| minutes <= step * steps);
        Millis::from_secs(60 * fitting.unwrap_or(1440))
    }

    /// Validates this filter and returns a report for its period, with no data points yet. `now` is the current time.
    ///
    /// # Errors
    /// `Invalid` if the period is empty or has too many steps, or the step is out of range.
    pub fn empty_report(&self, now: Timestamp) -> Result<UtilizationReport, ApiError> {
        let invalid = |message: String| Err(ApiError::new(ErrorKind::Invalid, message));
        let (step, minute) = (self.step, UtilizationPoint::RESOLUTION);
        if !(minute..=UtilizationPoint::RETENTION).contains(&step)
            || !step.0.is_multiple_of(minute.0)
        {
            return invalid(format!("step {step} is invalid: use whole minutes, from 1m to 30d"));
        }
        if self.until.unwrap_or(now) <= self.since {
            return invalid(String::from(
                "the period is empty: `since` must be earlier than `until`, which defaults to now",
            ));
        }
        let until = self.until.map_or(now, |until| until.min(now));
        let oldest = Timestamp(now.0.saturating_sub(UtilizationPoint::RETENTION.0));
        let since = self.since.max(oldest).min(until);
        let steps = until.since(since).0 / step.0;
        if steps > MAX_STEPS {
            return invalid(format!(
                "the period has {steps} steps of {step}, and the limit is {MAX_STEPS}: use a longer step or a shorter period"
            ));
        }
        Ok(UtilizationReport {
            since_at: Timestamp(since.0 - since.0 % step.0),
            until_at: until,
            step_seconds: step.0 / 1000,
            ..UtilizationReport::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 86_400_000;
    const NOW: Timestamp = Timestamp(100 * DAY + 90_000);

    fn report(since: u64, until: Option<u64>, step: u64) -> Result<(u64, u64), String> {
        let (since, until, step) = (Timestamp(since), until.map(Timestamp), Millis(step));
        let report = UtilizationFilter { since, until, step }.empty_report(NOW);
        report.map(|it| (it.since_at.0, it.until_at.0)).map_err(|error| error.message)
    }

    #[test]
    fn the_period_is_aligned_and_limited_to_the_retention() {
        assert_eq!(report(99 * DAY + 61_000, None, 60_000), Ok((99 * DAY + 60_000, NOW.0)));
        assert_eq!(report(0, Some(u64::MAX), DAY), Ok((70 * DAY, NOW.0)));
        assert_eq!(report(0, Some(DAY), DAY), Ok((DAY, DAY)));
    }

    #[test]
    fn invalid_periods_and_steps_are_refused() {
        for (since, until, step, problem) in [
            (99 * DAY, None, 0, "use whole minutes"),
            (99 * DAY, None, 90_000, "use whole minutes"),
            (99 * DAY, None, 31 * DAY, "from 1m to 30d"),
            (99 * DAY, Some(98 * DAY), 60_000, "the period is empty"),
            (101 * DAY, None, 60_000, "the period is empty"),
            (0, None, 60_000, "has 43200 steps of 1m, and the limit is 10000"),
        ] {
            let message = report(since, until, step).unwrap_err();
            assert!(message.contains(problem), "{message}");
        }
    }

    #[test]
    fn the_default_step_grows_with_the_period() {
        let minutes = |period| UtilizationFilter::default_step(Millis(period), 720).0 / 60_000;
        assert_eq!([DAY / 24, DAY, 7 * DAY, 30 * DAY, 365 * DAY].map(minutes), [1, 2, 15, 60, 60]);
    }
}
