//! Tracks the size of the Raft log in bytes, by log index.

use std::collections::VecDeque;

/// Approximate size of the Raft log. Entries are summed in buckets, so that a long log needs little memory.
#[derive(Clone, Debug, Default)]
pub struct LogSize {
    buckets: VecDeque<Bucket>,
}

#[derive(Clone, Copy, Debug)]
struct Bucket {
    last: u64,
    bytes: u64,
}

/// To save memory, the Raft log's size is tracked per group (bucket) of consecutive entries. A new bucket starts once the current
/// one holds this many bytes.
const BUCKET_BYTES: u64 = 64 << 10;

impl LogSize {
    /// Adds a newly appended log entry to the tracked size.
    pub fn push(&mut self, index: u64, bytes: usize) {
        let bytes = bytes as u64;
        match self.buckets.back_mut() {
            Some(bucket) if bucket.bytes < BUCKET_BYTES => {
                *bucket = Bucket { last: index, bytes: bucket.bytes + bytes };
            }
            _ => self.buckets.push_back(Bucket { last: index, bytes }),
        }
    }

    /// Subtracts the entries that log compaction removed, up to and including `index`, from the tracked size.
    pub fn purge(&mut self, index: u64) {
        while self.buckets.front().is_some_and(|bucket| bucket.last <= index) {
            self.buckets.pop_front();
        }
    }

    /// Subtracts the truncated entries, from `index` onwards, from the tracked size. Sizes are kept per bucket of entries, and a
    /// partly truncated bucket still counts in full.
    pub fn truncate_from(&mut self, index: u64) {
        while self.buckets.back().is_some_and(|bucket| bucket.last >= index) {
            let Some(cut) = self.buckets.pop_back() else { return };
            let begin = self.buckets.back().map_or(0, |before| before.last + 1);
            if begin < index {
                self.buckets.push_back(Bucket { last: index - 1, ..cut });
                return;
            }
        }
    }

    /// Returns the size of the log in bytes. It may include a few compacted entries, because sizes are tracked per bucket of
    /// entries.
    pub fn bytes(&self) -> u64 {
        self.buckets.iter().map(|bucket| bucket.bytes).sum()
    }

    /// Returns the size in bytes of the log entries after `index`. It may include up to 64 KiB of earlier entries.
    pub fn bytes_after(&self, index: u64) -> u64 {
        let after = self.buckets.iter().rev().take_while(|bucket| bucket.last > index);
        after.map(|bucket| bucket.bytes).sum()
    }

    /// Returns a log index up to which the log can be compacted while keeping at least `bytes` bytes of entries. Returns `None`
    /// if the log is too small.
    pub fn followed_by(&self, bytes: u64) -> Option<u64> {
        let mut after = 0;
        for bucket in self.buckets.iter().rev() {
            if after >= bytes {
                return Some(bucket.last);
            }
            after += bucket.bytes;
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the size tracker for entries 1 to `count`, each of which fills one bucket.
    fn buckets(count: u64) -> LogSize {
        let mut size = LogSize::default();
        (1..=count).for_each(|index| size.push(index, BUCKET_BYTES as usize));
        size
    }

    #[test]
    fn purged_entries_are_not_counted() {
        let mut size = buckets(10);
        assert_eq!((size.bytes(), size.bytes_after(7)), (10 * BUCKET_BYTES, 3 * BUCKET_BYTES));
        size.purge(4);
        assert_eq!((size.bytes(), size.bytes_after(0)), (6 * BUCKET_BYTES, 6 * BUCKET_BYTES));
        size.purge(10);
        assert_eq!((size.bytes(), size.followed_by(0)), (0, None));
    }

    #[test]
    fn truncated_entries_are_not_counted() {
        let mut size = buckets(10);
        size.truncate_from(4);
        assert_eq!(size.bytes(), 3 * BUCKET_BYTES);
        size.push(4, 100);
        assert_eq!((size.bytes_after(3), size.followed_by(100)), (100, Some(3)));
        size.truncate_from(0);
        assert_eq!(size.bytes(), 0);
    }

    #[test]
    fn small_entries_share_a_bucket() {
        let mut size = LogSize::default();
        (0..1000).for_each(|index| size.push(index, 1024));
        assert!(size.buckets.len() < 20, "{}", size.buckets.len());
        assert_eq!(size.bytes(), 1000 << 10);
        let after = size.bytes_after(899);
        assert!((100 << 10..=(100 << 10) + BUCKET_BYTES).contains(&after), "{after}");
        let cut = size.followed_by(300 << 10).unwrap();
        assert!((630..700).contains(&cut), "{cut}");
        size.truncate_from(500);
        assert!(
            (500 << 10..=(500 << 10) + BUCKET_BYTES).contains(&size.bytes()),
            "{}",
            size.bytes()
        );
        assert_eq!(size.bytes_after(499), 0);
    }
}
