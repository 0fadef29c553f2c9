//! Checks that a worker stays available to a user for a job's whole time limit.

use crate::{
    model::{Job, Timestamp, WorkerId},
    state::State,
};

/// Checks whether a job can finish on a worker before the worker shuts down or is reserved for other users.
#[derive(Clone, Copy)]
pub(super) struct TimeWindow<'a> {
    pub state: &'a State,
    pub job: &'a Job,
    pub now: Timestamp,
}

impl TimeWindow<'_> {
    /// Whether a job may start on a worker at the given time. Its time limit and grace period must end before the worker is reserved for other
    /// users or shuts down.
    ///
    /// A job without a time limit may not start if such a reservation is coming. It may start despite an announced shutdown,
    /// because short-lived workers would otherwise never get such jobs.
    pub fn may_start(&self, worker: WorkerId, at: Timestamp) -> bool {
        let until = self.job.spec.max_run_time().map(|length| at + length);
        let reserved = self.state.rules().reserved_from(worker, &self.job.user, self.now);
        let leaves_at = self.state.workers.get(&worker).and_then(|row| row.leaves_at);
        reserved.is_none_or(|(_, from)| until.is_some_and(|until| until <= from))
            && leaves_at.is_none_or(|leaves_at| until.unwrap_or(at) < leaves_at)
    }
}
