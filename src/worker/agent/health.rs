//! Pauses the starting of jobs after one fails to start because of a problem on this worker, so that a broken worker does not fail
//! one job after another.

use std::time::Duration;

use tokio::time::Instant;
use tracing::warn;

use drigs_core::model::AttemptId;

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

    /// Marks the worker unhealthy after a job failed to start, and schedules a health check. If the worker is already unhealthy,
    /// does nothing, so that more failures from the same cause do not postpone the check.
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

    /// Marks the worker healthy after it has passed a health check, so that it starts jobs again. Does not reset the growing delay
    /// between health checks: only a successful job start proves that the problem is gone.
    pub fn probe_succeeded(&mut self) {
        self.problem = None;
    }
}
