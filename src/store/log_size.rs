//! Tracks the size of the Raft log in bytes, by log index.

use std::collections::VecDeque;

/// Approximate size of the Raft log. Entries are summed in buckets, so that a long log needs little memory.
#[derive(Clone, Debug, Default)]
pub struct LogSize {
    pieces: VecDeque<Piece>,
}

#[derive(Clone, Copy, Debug)]
struct Piece {
    last: u64,
    bytes: u64,
}

/// Size in bytes at which a new bucket of entries begins.
const PIECE: u64 = 64 << 10;

impl LogSize {
    /// Counts a newly appended log entry.
    pub fn push(&mut self, index: u64, bytes: usize) {
        let bytes = bytes as u64;
        match self.pieces.back_mut() {
            Some(piece) if piece.bytes < PIECE => {
                *piece = Piece { last: index, bytes: piece.bytes + bytes };
            }
            _ => self.pieces.push_back(Piece { last: index, bytes }),
        }
    }

    /// Discounts the entries up to and including `index`.
    pub fn purge(&mut self, index: u64) {
        while self.pieces.front().is_some_and(|piece| piece.last <= index) {
            self.pieces.pop_front();
        }
    }

    /// Discounts the entries from `index` onwards. A partly truncated bucket keeps its full size.
    pub fn truncate_from(&mut self, index: u64) {
        while self.pieces.back().is_some_and(|piece| piece.last >= index) {
            let Some(cut) = self.pieces.pop_back() else { return };
            let begin = self.pieces.back().map_or(0, |before| before.last + 1);
            if begin < index {
                self.pieces.push_back(Piece { last: index - 1, ..cut });
                return;
            }
        }
    }

    /// Returns the total size of the entries, overestimated by the purged part of the oldest bucket.
    pub fn bytes(&self) -> u64 {
        self.pieces.iter().map(|piece| piece.bytes).sum()
    }

    /// Returns the size of the entries after `index`, overestimated by at most one bucket.
    pub fn bytes_after(&self, index: u64) -> u64 {
        let after = self.pieces.iter().rev().take_while(|piece| piece.last > index);
        after.map(|piece| piece.bytes).sum()
    }

    /// Returns the last bucket boundary, as a log index, that is followed by at least `bytes` of entries.
    pub fn followed_by(&self, bytes: u64) -> Option<u64> {
        let mut after = 0;
        for piece in self.pieces.iter().rev() {
            if after >= bytes {
                return Some(piece.last);
            }
            after += piece.bytes;
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the size tracker for entries 1 to `count`, each of which fills one bucket.
    fn pieces(count: u64) -> LogSize {
        let mut size = LogSize::default();
        (1..=count).for_each(|index| size.push(index, PIECE as usize));
        size
    }

    #[test]
    fn what_is_purged_counts_no_more() {
        let mut size = pieces(10);
        assert_eq!((size.bytes(), size.bytes_after(7)), (10 * PIECE, 3 * PIECE));
        size.purge(4);
        assert_eq!((size.bytes(), size.bytes_after(0)), (6 * PIECE, 6 * PIECE));
        size.purge(10);
        assert_eq!((size.bytes(), size.followed_by(0)), (0, None));
    }

    #[test]
    fn what_is_taken_back_counts_no_more() {
        let mut size = pieces(10);
        size.truncate_from(4);
        assert_eq!(size.bytes(), 3 * PIECE);
        size.push(4, 100);
        assert_eq!((size.bytes_after(3), size.followed_by(100)), (100, Some(3)));
        size.truncate_from(0);
        assert_eq!(size.bytes(), 0);
    }

    #[test]
    fn small_entries_share_a_piece() {
        let mut size = LogSize::default();
        (0..1000).for_each(|index| size.push(index, 1024));
        assert!(size.pieces.len() < 20, "{}", size.pieces.len());
        assert_eq!(size.bytes(), 1000 << 10);
        let after = size.bytes_after(899);
        assert!((100 << 10..=(100 << 10) + PIECE).contains(&after), "{after}");
        let cut = size.followed_by(300 << 10).unwrap();
        assert!((630..700).contains(&cut), "{cut}");
        size.truncate_from(500);
        assert!((500 << 10..=(500 << 10) + PIECE).contains(&size.bytes()), "{}", size.bytes());
        assert_eq!(size.bytes_after(499), 0);
    }
}
