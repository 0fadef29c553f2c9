//! A token-bucket rate limiter. It stores only the time at which the bucket will be full again (the GCRA algorithm).

use crate::system::clock::BootTime;
use drigs_core::model::Millis;

#[derive(Clone, Copy, Debug)]
pub struct TokenBucket {
    interval: Millis,
    /// The time that an empty bucket takes to fill.
    window: Millis,
    full_at: BootTime,
}

impl TokenBucket {
    /// Returns a full bucket that holds `burst` tokens, and gains one per `interval`.
    pub const fn new(interval: Millis, burst: u64) -> TokenBucket {
        TokenBucket { interval, window: Millis(interval.0 * burst), full_at: BootTime(0) }
    }

    pub fn try_acquire(&mut self, now: BootTime) -> bool {
        let mut after = *self;
        let is_granted = after.reserve(now) == Millis(0);
        if is_granted {
            *self = after;
        }
        is_granted
    }

    /// Reserves a token, even if the bucket is empty. Returns how long the caller must wait before it performs the rate-limited
    /// action.
    pub fn reserve(&mut self, now: BootTime) -> Millis {
        self.full_at = self.full_at.max(now) + self.interval;
        self.full_at.since(now + self.window)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reservations_queue_after_a_burst() {
        let mut bucket = TokenBucket::new(Millis(10), 2);
        assert_eq!([(); 4].map(|()| bucket.reserve(BootTime(100)).0), [0, 0, 10, 20]);

        assert!(!bucket.try_acquire(BootTime(129)) && bucket.try_acquire(BootTime(130)));
    }
}
