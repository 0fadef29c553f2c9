//! Stores, finds and expires idempotency keys.
//!
//! Memory holds only the newest keys. Older ones are *archived*: they stay in the database until they expire. Before a batch is
//! applied, its caller looks up [`State::archived_keys_needed`] there, and passes the result to [`State::recall_keys`].

use crate::level::{ARCHIVED_KEYS, WRITE_KEYS};
use crate::model::{Collect as _, IdempotencyKey, JobId, Millis, Timestamp};
use crate::state::{
    Batch, Command, Conflict, Counters, Digest, KeyUse, Outcome, Rejection, State, WriteKey,
};

/// Retention time of idempotency keys.
const KEY_TTL: Millis = Millis::from_hours(24);
/// Number of the newest idempotency keys that stay at any age, because a jump of the clock makes all of them look old.
const MIN_KEYS_KEPT: usize = 10_000;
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
        let is_current = |usage: &&KeyUse| usage.at + KEY_TTL >= self.counters.log_time();
        let counts_at_any_age = self.counters.feature_level < WRITE_KEYS || key.is_random();
        let in_memory = self.keys.get(key).filter(|it| counts_at_any_age || is_current(it));
        in_memory.or_else(|| self.recalled_keys.get(key).filter(is_current))
    }

    /// Returns whether the write has already been applied.
    ///
    /// # Errors
    /// The write is [superseded](WriteKey).
    pub fn check_write(&self, key: WriteKey) -> Result<bool, Rejection> {
        let [write, latest] = key.rows().map(|row| self.key_use(&row));
        if write.is_none() && latest.is_some_and(|it| it.digest.0 >= key.number.into()) {
            return Err(Conflict::Superseded.into());
        }
        Ok(write.is_some())
    }

    pub(in crate::state) fn apply_keyed(
        &mut self,
        key: WriteKey,
        commands: Vec<Command>,
        apply: fn(&mut State, Command) -> Outcome,
    ) -> Outcome {
        if self.check_write(key)? {
            return Ok(Vec::new());
        }
        let mut outcomes = Vec::from_iter(commands.into_iter().map(|it| apply(self, it)));
        let ([write, latest], number) = (key.rows(), Digest(key.number.into()));
        if outcomes.iter().any(Result::is_ok) {
            self.put_key(write, JobId(0), number);
        } else if let Some(rejected) = outcomes.pop() {
            return rejected;
        }
        self.put_key(latest, JobId(0), number);
        Ok(outcomes.into_iter().flatten().flatten().collect())
    }

    pub(super) fn put_key(&mut self, key: IdempotencyKey, job: JobId, digest: Digest) {
        let (at, ages) = (self.counters.log_time(), &mut self.indexes.key_ages);
        let replaced = self.keys.get(&key).map(|old| ages.binary_search(&(old.at, key.clone())));
        if let Some(Ok(index)) = replaced {
            ages.remove(index);
        }
        self.indexes.add_key(at, key.clone());
        self.keys.insert(key, KeyUse { job, at, digest });
    }

    /// Deletes the oldest idempotency keys in memory, if they have expired.
    pub(super) fn expire_keys(&mut self) {
        let kept = if self.counters.feature_level >= WRITE_KEYS { MIN_KEYS_KEPT } else { 0 };
        for _ in 0..MAX_KEYS_EXPIRED.min(self.keys.len().saturating_sub(kept)) {
            let Some((at, key)) = self.indexes.key_ages.front().cloned() else { return };
            if at + KEY_TTL >= self.counters.log_time() {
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
        let before = (ages[last].0 + Millis(1)).min(self.counters.log_time());
        let count = ages.partition_point(|(at, _)| *at < before);
        ages.drain(..count).for_each(|(_, key)| self.keys.unload(&key));
        self.counters.keys_archived_before = before;
    }
}

impl Counters {
    /// Returns the time before which all idempotency keys are both archived and expired, so that the database can delete them.
    pub fn keys_deletable_before(&self) -> Timestamp {
        self.keys_archived_before.min(self.log_time().before(KEY_TTL))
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
    } else if let Command::Keyed { key, commands } = command {
        keys.extend(key.rows());
        commands.iter().for_each(|command| add_keys(command, keys));
    }
}
