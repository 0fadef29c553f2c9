//! The rule for failing workers at feature levels 20 to 23. Later levels use [`Streaks`](crate::model::Streaks).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::model::{Millis, Timestamp, WorkerId};

/// A job's *quick failures* by worker: attempts whose command failed within [`QuickFailures::MAX_RUN_TIME`]. Changing a constant
/// here needs a new feature level.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct QuickFailures(BTreeMap<WorkerId, Record>);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    /// The number of failures since the last success.
    streak: u32,
    /// The longest streak that ended in a success. It shows how often the job's tasks fail on a worker that works.
    longest_ended: u32,
    times_avoided: u32,
    avoided_until: Timestamp,
}

const MIN_STREAK: u32 = 3;
const FIRST_PERIOD: Millis = Millis::from_secs(300);
const MAX_DOUBLINGS: u32 = 6;

impl QuickFailures {
    pub const MAX_RUN_TIME: Millis = Millis::from_secs(120);

    /// Returns the workers to avoid, each with the time at which the job tries it again.
    pub fn avoided(&self, now: Timestamp) -> impl Iterator<Item = (WorkerId, Timestamp)> {
        let current = self.0.iter().filter(move |(id, it)| {
            it.avoided_until > now && it.streak.max(it.longest_ended) >= self.threshold(**id)
        });
        current.map(|(id, it)| (*id, it.avoided_until))
    }

    pub(crate) fn times_mut(&mut self) -> impl Iterator<Item = &mut Timestamp> {
        self.0.values_mut().map(|it| &mut it.avoided_until)
    }

    pub(crate) fn has_streak(&self, worker: WorkerId) -> bool {
        self.0.get(&worker).is_some_and(|it| it.streak > 0)
    }

    /// `runs_elsewhere` says whether a worker without a streak has a task of the job.
    pub(crate) fn record_failure(
        &mut self,
        worker: WorkerId,
        now: Timestamp,
        runs_elsewhere: bool,
    ) {
        let threshold = self.threshold(worker);
        let record = self.0.entry(worker).or_default();
        record.streak = record.streak.saturating_add(1);
        if record.streak >= threshold && record.avoided_until <= now && runs_elsewhere {
            record.avoided_until = now + Millis(FIRST_PERIOD.0 << record.times_avoided);
            record.times_avoided = (record.times_avoided + 1).min(MAX_DOUBLINGS);
        }
    }

    /// A current period goes on, because only one of the worker's GPUs may be broken.
    pub(crate) fn record_success(&mut self, worker: WorkerId) {
        let record = self.0.entry(worker).or_default();
        record.longest_ended = record.longest_ended.max(std::mem::take(&mut record.streak));
    }

    /// Returns the shortest streak that the job's own failures do not explain.
    fn threshold(&self, worker: WorkerId) -> u32 {
        let others = self.0.iter().filter(|(id, _)| **id != worker);
        let usual = others.map(|(_, it)| it.longest_ended).max().unwrap_or(0);
        usual.saturating_mul(2).saturating_add(MIN_STREAK)
    }
}
