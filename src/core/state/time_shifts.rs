//! The record of how cluster time has jumped, from which a jump can be undone.

use serde::{Deserialize, Serialize};

use crate::model::{Millis, Timestamp};

/// *Log time* is cluster time plus `set_back`, so it never decreases. Log entries and idempotency keys are dated in it. An entry
/// that was proposed before cluster time was set back therefore cannot move it forward again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimeShifts {
    /// The total by which cluster time was set back.
    pub set_back: Millis,
    /// The newest and the longest gaps, oldest first.
    gaps: Vec<Gap>,
}

/// A period without log entries: idle time, a shutdown or a jump of the clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Gap {
    end: Timestamp,
    pub length: Millis,
}

/// Changing these limits needs a new feature level.
const MIN_GAP: Millis = Millis::from_secs(15 * 60);
const MAX_GAPS: usize = 32;

impl TimeShifts {
    /// Whether cluster time can have jumped ahead by `length`. If not, clocks that are so far behind it may be the wrong ones.
    pub fn explains(&self, length: Millis) -> bool {
        length.0 <= self.gaps.iter().fold(MIN_GAP.0, |sum, gap| sum.saturating_add(gap.length.0))
    }

    pub(super) fn record(&mut self, start: Timestamp, end: Timestamp) {
        if end.since(start) <= MIN_GAP {
            return;
        }
        if self.gaps.len() == MAX_GAPS {
            let shortest = (0..MAX_GAPS / 2).min_by_key(|index| self.gaps[*index].length);
            self.gaps.remove(shortest.unwrap_or(0));
        }
        self.gaps.push(Gap { end, length: end.since(start) });
    }

    /// Takes up to `excess` out of the past, and returns the removed period. It comes from the newest gap that is long enough, or
    /// else from the longest. If the gaps cannot explain it, the period ends `now`.
    pub(super) fn remove(&mut self, excess: Millis, now: Timestamp) -> Gap {
        let usable = self.gaps.iter().map(|it| Gap { length: it.length.min(excess), ..*it });
        let best =
            usable.max_by_key(|it| it.length).filter(|_| excess > MIN_GAP && self.explains(excess));
        let removed = best.unwrap_or(Gap { end: now, length: excess });
        self.gaps.retain_mut(|gap| {
            let (start, end) =
                (removed.correct(gap.end.before(gap.length)), removed.correct(gap.end));
            *gap = Gap { end, length: end.since(start) };
            start < end
        });
        self.set_back = Millis(self.set_back.0.saturating_add(removed.length.0));
        removed
    }
}

impl Gap {
    /// Returns what `time` is without this period. That keeps the order of all times, and the durations on either side.
    pub(super) fn correct(self, time: Timestamp) -> Timestamp {
        time.min(time.max(self.end).before(self.length))
    }
}
