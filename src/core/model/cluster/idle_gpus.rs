//! A queue's rule for jobs that leave their GPUs idle.

use serde::{Deserialize, Serialize};

use crate::model::Millis;

/// How long all of an attempt's GPUs on one worker may be idle without interruption. The default is no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdleGpuRule {
    /// How long a job's GPUs may be idle before a warning is written to the job's output. Defaults to half of the idle time after
    /// which the job is stopped (`timeout`).
    pub warning: Option<Millis>,
    /// How long an attempt's GPUs may be idle before the attempt is stopped. If `None`, idle GPUs never cause it to be stopped.
    pub timeout: Option<Millis>,
}

impl IdleGpuRule {
    /// Returns how long a job's GPUs may be idle before it is warned, or `None` if there is no limit.
    pub fn warn_after(self) -> Option<Millis> {
        self.warning.or(self.timeout.map(|timeout| Millis(timeout.0 / 2)))
    }

    /// Returns an error message if the idle GPU warning time or timeout is under a second, or if they are in the wrong order.
    pub(crate) fn problem(self) -> Option<String> {
        let mut times = self.warning.into_iter().chain(self.timeout);
        match times.any(|time| time < Millis::from_secs(1)) {
            true => Some(String::from(
                "the warning time and the timeout for idle GPUs must be at least 1s",
            )),
            false => self.conflict(),
        }
    }

    /// Returns an error message unless a job with idle GPUs would be warned before it is stopped. Returns `None` if either time is
    /// unset.
    pub fn conflict(self) -> Option<String> {
        let (warning, timeout) = self.warning.zip(self.timeout).filter(|it| it.0 >= it.1)?;
        Some(format!(
            "the idle GPU warning after {warning} must come before the timeout of {timeout}; lower the warning time or raise the timeout"
        ))
    }
}
