//! Records the past usage of each user in each queue, for the `fair-share` order. Unlike the accounting in `usage`, it affects
//! scheduling, so it is part of the replicated state.

use crate::level::SHARED_CLUSTER_LEVEL;
use crate::model::{Attempt, HalfLife, JobId, PastUsage, ResourceTime, ShareKey, Slice, Timestamp};
use crate::state::{State, usage::allocations};

/// Maximum number of past usage records, of which there is one per queue and user. Every replica enforces this limit, so changing
/// it needs a new [feature level](crate::level).
pub(super) const MAX_SHARE_KEYS: usize = 10_000;

impl State {
    /// Returns an attempt's fair-share usage up to `now`: its allocated resources multiplied by time, with older time decayed.
    pub fn decayed_usage(&self, attempt: &Attempt, now: Timestamp) -> ResourceTime {
        let half_life = self.policy().half_life();
        let mut usage = ResourceTime::default();
        for (slice, from, to) in allocations(attempt, now) {
            usage += self.usage_rate(slice).times(half_life.decayed_length(from, to, now));
        }
        usage
    }

    /// Returns how much fair-share usage (GPU, CPU and memory time) an attempt's allocation on one worker adds per millisecond.
    pub fn usage_rate(&self, slice: &Slice) -> ResourceTime {
        ResourceTime {
            milli_gpus: self.milli_gpus(slice).into(),
            milli_cpus: slice.cpus.0.into(),
            memory_mib: (slice.memory.0 >> 20).into(),
        }
    }

    /// Adds a finished attempt of job `id` to the past usage of the job's user and queue.
    pub(super) fn charge_share(&mut self, id: JobId, attempt: &Attempt) {
        let is_supported = self.counters.feature_level >= SHARED_CLUSTER_LEVEL;
        let Some(job) = self.jobs.get(&id).filter(|_| is_supported) else { return };
        let now = self.counters.now;
        let mut usage = self.decayed_usage(attempt, now);
        if usage == ResourceTime::default() {
            return;
        }
        let key = ShareKey { queue: job.spec.queue.clone(), user: job.user.clone() };
        match self.shares.get(&key) {
            Some(past) => usage += self.policy().half_life().decay(past, now),
            None => self.evict_shares(),
        }
        self.shares.insert(key, PastUsage { at: now, usage });
    }

    /// Prepares for a change of the half-life with which past fair-share usage decays. Decays all recorded usage up to now with the
    /// old half-life, so that the `new` one applies only to the time after the change.
    pub(super) fn prepare_half_life(&mut self, new: HalfLife) {
        let (old, now) = (self.policy().half_life(), self.counters.now);
        if new == old {
            return;
        }
        let rows: Vec<_> = self.shares.iter().map(|(key, past)| (key.clone(), *past)).collect();
        for (key, past) in rows {
            match old.has_expired(&past, now) {
                true => self.shares.delete(&key),
                false => {
                    self.shares.insert(key, PastUsage { at: now, usage: old.decay(&past, now) })
                }
            }
        }
    }

    /// Makes room for one more record of past usage. Deletes the expired records or, if there are none and the table is full, the
    /// least recently updated one.
    fn evict_shares(&mut self) {
        let (half_life, now) = (self.policy().half_life(), self.counters.now);
        let expired = self.shares.iter().filter(|(_, past)| half_life.has_expired(past, now));
        let mut evicted: Vec<ShareKey> = expired.map(|(key, _)| key.clone()).collect();
        if evicted.is_empty() && self.shares.len() >= MAX_SHARE_KEYS {
            let oldest = self.shares.iter().min_by_key(|(_, past)| past.at);
            evicted.extend(oldest.map(|(key, _)| key.clone()));
        }
        evicted.iter().for_each(|key| self.shares.delete(key));
    }
}
