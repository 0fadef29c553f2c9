//! Rate-limits log tails. An attempt's last lines of output enter the Raft log with its result, so most tails are dropped when
//! thousands of tasks finish at once.

use crate::{
    model::{EndReason, Ending, Millis},
    worker::{clock::BootTime, token_bucket::TokenBucket},
};

/// Limits the log tails of failed and successful attempts separately, so that successes cannot crowd out failures.
#[derive(Debug)]
pub struct TailLimiter {
    failures: TokenBucket,
    successes: TokenBucket,
}

/// Allows 30 tails at once, and then one every 10 seconds.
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
    use crate::model::{Bytes, Tail, Timestamp};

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
