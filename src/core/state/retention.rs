//! When the uploads of finished jobs expire.
//!
//! Their age is measured on the *retention clock*, which runs only while the cluster works. It follows cluster time, but advances by
//! a bounded step from one log entry to the next. So a shutdown or a jump of the clock counts as one step. An idle leader keeps the
//! clock running with [checks](State::expiry_checks).

use super::State;
use crate::level::RETENTION_LEVEL;
use crate::model::{Bytes, Collect as _, JobId, Millis, Timestamp};

/// The largest step is the retention period divided by this, within [`STEP_LIMITS`]. Changing either needs a new feature level.
const STEPS_PER_PERIOD: u64 = 16;
const STEP_LIMITS: (Millis, Millis) = (Millis::from_secs(1), Millis::from_secs(600));

impl State {
    /// Returns the jobs whose uploads are past the retention period and are not an input of an unfinished job.
    pub fn expired_jobs(&self, now: Timestamp) -> impl Iterator<Item = JobId> {
        let all = self.blob_index.retained.iter();
        let expired = all.take_while(move |(at, _)| self.is_past_retention(*at, now));
        expired.map(|(_, job)| *job).filter(|job| self.consumer_of(*job).is_none())
    }

    /// Returns the jobs whose expiry the leader must propose. After half a step without a log entry, that includes the oldest job,
    /// whether or not it is due. Below [`RETENTION_LEVEL`] there are none, because ages then include shutdowns.
    pub fn expiry_checks(&self, now: Timestamp) -> impl Iterator<Item = JobId> {
        let is_idle = now.since(self.counters.now).0 >= self.max_step().0 / 2;
        let oldest = self.blob_index.retained.first().filter(|_| is_idle).map(|(_, job)| *job);
        let all = self.expired_jobs(now).chain(oldest);
        all.take_while(|_| self.counters.feature_level >= RETENTION_LEVEL)
    }

    /// Returns when a finished job's uploads expire, if the cluster keeps running and no other job needs them.
    pub fn expires_at(&self, job: JobId, now: Timestamp) -> Option<Timestamp> {
        let left = self.retention_left(*self.retained_jobs.get(&job)?, now);
        (self.counters.feature_level >= RETENTION_LEVEL).then(|| now + left)
    }

    /// Returns how many jobs would lose their uploads at once under the period `retention`, and the size of those uploads.
    pub fn expiring_under(&self, retention: Millis, now: Timestamp) -> (u64, Bytes) {
        let due = self
            .blob_index
            .retained
            .iter()
            .take_while(|(at, _)| self.retention_age(*at, now) >= retention);
        let jobs =
            Vec::from_iter(due.map(|(_, job)| *job).filter(|job| self.consumer_of(*job).is_none()));
        let blobs = jobs.iter().flat_map(|job| self.blobs_of(*job, None));
        let trees = blobs.map(|(_, it)| (&it.owner, it.tree)).into_set();
        (jobs.len() as u64, trees.iter().fold(Bytes(0), |sum, (_, tree)| sum + tree.size))
    }

    /// `finished_at` is a reading of the retention clock.
    pub(super) fn is_past_retention(&self, finished_at: Timestamp, now: Timestamp) -> bool {
        self.retention_left(finished_at, now) == Millis(0)
    }

    /// Reads the retention clock, as of a log entry at `now`.
    pub(super) fn retention_time(&self, now: Timestamp) -> Timestamp {
        (now + self.counters.time_shifts.set_back).before(self.retention_lag(now))
    }

    /// Returns how far the retention clock is behind [log time](super::TimeShifts), as of a log entry at `now`.
    pub(super) fn retention_lag(&self, now: Timestamp) -> Millis {
        if self.counters.feature_level < RETENTION_LEVEL || self.retained_jobs.is_empty() {
            return self.counters.retention_lag;
        }
        let skipped = now.since(self.counters.now + self.max_step());
        Millis(self.counters.retention_lag.0.saturating_add(skipped.0))
    }

    fn retention_left(&self, finished_at: Timestamp, now: Timestamp) -> Millis {
        Millis(self.settings().retention.0.saturating_sub(self.retention_age(finished_at, now).0))
    }

    fn retention_age(&self, finished_at: Timestamp, now: Timestamp) -> Millis {
        self.retention_time(now).since(finished_at.max(self.counters.retention_restarted_at))
    }

    fn max_step(&self) -> Millis {
        Millis(self.settings().retention.0 / STEPS_PER_PERIOD).clamp(STEP_LIMITS.0, STEP_LIMITS.1)
    }
}
