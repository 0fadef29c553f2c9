//! Stores, finds and expires idempotency keys.
//!
//! Memory holds only the newest keys. Older ones are *archived*: they stay in the database until they expire. Before a batch is
//! applied, its caller looks up [`State::archived_keys_needed`] there, and passes the result to [`State::recall_keys`].

use crate::level::ARCHIVED_KEYS;
use crate::model::{Collect as _, IdempotencyKey, Millis, Timestamp};
use crate::state::{Batch, Command, Counters, KeyUse, State};

/// Retention time of idempotency keys.
const KEY_TTL: Millis = Millis::from_hours(24);
/// Maximum number of expired idempotency keys deleted while one Raft log entry is applied, so that the cleanup cannot delay the
/// entry for long.
const MAX_KEYS_EXPIRED: usize = 256;
/// Number of idempotency keys in memory above which the oldest ones are archived.
pub const MAX_KEYS_IN_MEMORY: usize = 100_000;
/// Number of idempotency keys after which one Raft log entry archives no more. It exceeds the number that an entry can add.
const MAX_KEYS_ARCHIVED: usize = 16_384;

impl State {
    /// Returns the idempotency keys of `batch` that are not in memory and may be archived.
    pub fn archived_keys_needed(&self, batch: &Batch) -> Vec<IdempotencyKey> {
        let mut keys = Vec::new();
        if self.counters.keys_archived_before > Timestamp(0) {
            batch.commands.iter().for_each(|command| add_keys(command, &mut keys));
            keys.dedup();
            keys.retain(|key| !self.keys.contains(key));
        }
        keys
    }

    /// Makes archived idempotency keys known to the next [`State::apply_batch`].
    pub fn recall_keys(&mut self, keys: Vec<(IdempotencyKey, KeyUse)>) {
        self.recalled_keys = keys.into_map();
    }

    /// Returns the first request that used `key`, unless the key has expired.
    pub(in crate::state) fn key_use(&self, key: &IdempotencyKey) -> Option<&KeyUse> {
        let is_current = |usage: &&KeyUse| usage.at + KEY_TTL >= self.counters.now;
        self.keys.get(key).or_else(|| self.recalled_keys.get(key).filter(is_current))
    }

    pub(super) fn put_key(&mut self, key: IdempotencyKey, usage: KeyUse) {
        self.indexes.add_key(usage.at, key.clone());
        self.keys.insert(key, usage);
    }

    /// Deletes the oldest idempotency keys in memory, if they have expired.
    pub(super) fn expire_keys(&mut self) {
        for _ in 0..MAX_KEYS_EXPIRED {
            let Some((at, key)) = self.indexes.key_ages.front().cloned() else { return };
            if at + KEY_TTL >= self.counters.now {
                return;
            }
            self.indexes.key_ages.pop_front();
            self.keys.delete(&key);
        }
    }

    /// Archives the oldest idempotency keys if memory holds too many. Keys of the same millisecond are archived together, so one
    /// time tells which keys are archived, and no row has to be rewritten.
    pub(super) fn archive_keys(&mut self) {
        self.recalled_keys.clear();
        if self.counters.feature_level < ARCHIVED_KEYS {
            return;
        }
        let excess = self.keys.len().saturating_sub(MAX_KEYS_IN_MEMORY).min(MAX_KEYS_ARCHIVED);
        let Some(last) = excess.checked_sub(1) else { return };
        let ages = &mut self.indexes.key_ages;
        // Later entries can still add keys with the current time.
        let before = (ages[last].0 + Millis(1)).min(self.counters.now);
        let count = ages.partition_point(|(at, _)| *at < before);
        ages.drain(..count).for_each(|(_, key)| self.keys.unload(&key));
        self.counters.keys_archived_before = before;
    }
}

impl Counters {
    /// Returns the time before which all idempotency keys are both archived and expired, so that the database can delete them.
    pub fn keys_deletable_before(&self) -> Timestamp {
        self.keys_archived_before.min(Timestamp(self.now.0.saturating_sub(KEY_TTL.0)))
    }
}

/// Adds the idempotency keys that applying `command` looks up.
fn add_keys(command: &Command, keys: &mut Vec<IdempotencyKey>) {
    if let Command::SubmitJob(submission) | Command::SubmitJobWithFiles { submission, .. } = command
    {
        keys.extend([submission.key.scoped_to(&submission.user), submission.key.clone()]);
    } else if let Command::Once { key, command, .. } = command {
        keys.push(key.clone());
        add_keys(command, keys);
    }
}
