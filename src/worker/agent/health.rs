//! Pauses the starting of jobs after one fails to start because of a problem on this worker, so that a broken worker does not fail
//! one job after another.

use std::time::Duration;

use tokio::time::Instant;
use tracing::warn;

use crate::model::AttemptId;

#[derive(Default)]
pub struct Health {
    /// Set while the worker is unhealthy: the error that prevented a job from starting, and the time of the next health check.
    problem: Option<(String, Instant)>,
    backoff: Duration,
}

const MIN_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(30);

impl Health {
    pub fn problem(&self) -> Option<&str> {
        self.problem.as_ref().map(|(reason, _)| reason.as_str())
    }

    /// Marks the worker unhealthy after a job failed to start, and schedules a health check. Does nothing if it is already
    /// unhealthy: further failures share the cause, and should not delay the check.
    pub fn start_failed(&mut self, attempt: AttemptId, message: &str) {
        if self.problem.is_none() {
            warn!(%attempt, message, "cannot start attempts; marking the worker unhealthy");
            self.back_off(message.to_owned());
        }
    }

    pub fn back_off(&mut self, reason: String) {
        self.backoff = (self.backoff * 2).clamp(MIN_BACKOFF, MAX_BACKOFF);
        self.problem = Some((reason, Instant::now() + self.backoff));
    }

    pub fn is_probe_due(&self) -> bool {
        self.problem.as_ref().is_some_and(|(_, at)| Instant::now() >= *at)
    }

    /// Lets the worker start jobs again after it passes a health check. If the next start also fails, the wait between checks
    /// keeps growing, because only a successful start proves that the problem is gone.
    pub fn probe_succeeded(&mut self) {
        self.problem = None;
    }
}
