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

/// Size in bytes at which a new bucket of entries begins.
const BUCKET_BYTES: u64 = 64 << 10;

impl LogSize {
    /// Counts a newly appended log entry.
    pub fn push(&mut self, index: u64, bytes: usize) {
        let bytes = bytes as u64;
        match self.buckets.back_mut() {
            Some(bucket) if bucket.bytes < BUCKET_BYTES => {
                *bucket = Bucket { last: index, bytes: bucket.bytes + bytes };
            }
            _ => self.buckets.push_back(Bucket { last: index, bytes }),
        }
    }

    /// Discounts the entries up to and including `index`.
    pub fn purge(&mut self, index: u64) {
        while self.buckets.front().is_some_and(|bucket| bucket.last <= index) {
            self.buckets.pop_front();
        }
    }

    /// Discounts the entries from `index` onwards. A partly truncated bucket keeps its full size.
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

    /// Returns the total size of the entries, overestimated by the purged part of the oldest bucket.
    pub fn bytes(&self) -> u64 {
        self.buckets.iter().map(|bucket| bucket.bytes).sum()
    }

    /// Returns the size of the entries after `index`, overestimated by at most one bucket.
    pub fn bytes_after(&self, index: u64) -> u64 {
        let after = self.buckets.iter().rev().take_while(|bucket| bucket.last > index);
        after.map(|bucket| bucket.bytes).sum()
    }

    /// Returns the last bucket boundary, as a log index, that is followed by at least `bytes` of entries.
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
