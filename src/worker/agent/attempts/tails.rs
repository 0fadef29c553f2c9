//! Rate-limits log tails: the last lines of an attempt's output, which are stored in the Raft log with its result. To keep that log
//! small, most tails are dropped when thousands of tasks finish at once.

use crate::system::{clock::BootTime, token_bucket::TokenBucket};
use drigs_core::model::{EndReason, Ending, Millis};

/// Rate limiter for the last lines of output that are sent with each attempt's result. Failed and successful attempts have separate
/// limits, so that successes cannot crowd out failures.
#[derive(Debug)]
pub struct TailLimiter {
    failures: TokenBucket,
    successes: TokenBucket,
}

/// The rate limit for log tails (an attempt's last lines of output): a burst of 30, and then one every 10 seconds.
const ALLOWANCE: TokenBucket = TokenBucket::new(Millis::from_secs(10), 30);

impl Default for TailLimiter {
    fn default() -> Self {
        TailLimiter { failures: ALLOWANCE, successes: ALLOWANCE }
    }
}

impl TailLimiter {
    pub fn apply(&mut self, outcome: &mut Ending, now: BootTime) {
        let has_failed = outcome.reason != EndReason::Success;
        let bucket = if has_failed { &mut self.failures } else { &mut self.successes };
        outcome.tail.take_if(|_| !bucket.try_acquire(now));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use drigs_core::model::{Bytes, Tail, Timestamp};

    #[test]
    fn successes_do_not_use_up_the_quota_of_failures() {
        let mut limiter = TailLimiter::default();
        let mut keeps_tail = |reason, at| {
            let tail = Tail { text: String::from("bye"), of: Bytes(3), rank: None };
            let mut outcome = Ending::new(reason, Timestamp(0));
            outcome.tail = Some(Box::new(tail));
            limiter.apply(&mut outcome, BootTime(at));
            outcome.tail.is_some()
        };
        let flood = (0..1000).filter(|at| keeps_tail(EndReason::Success, *at)).count();
        assert_eq!(flood, 30);
        assert!(keeps_tail(EndReason::Exit, 1000));
        assert!(!keeps_tail(EndReason::Success, 1000) && keeps_tail(EndReason::Success, 12_000));
    }
}
