//! Rate-limits log tails. An attempt's last lines of output enter the Raft log with its result, so most tails are dropped when
//! thousands of tasks finish at once.

use crate::{
    model::{EndReason, Ending, Millis},
    worker::clock::BootTime,
};

/// Limits the log tails of failed and successful attempts separately, so that successes cannot crowd out failures.
#[derive(Debug, Default)]
pub struct TailLimiter {
    failures: Bucket,
    successes: Bucket,
}

/// A token-bucket rate limiter. It stores only the time at which the bucket will be full again (the GCRA algorithm).
#[derive(Debug, Default)]
struct Bucket(BootTime);

/// Rate limit on sending job output to the controllers: on average, one finished attempt every 10 seconds may send its last
/// lines.
const INTERVAL: Millis = Millis::from_secs(10);
/// Time that the rate limit on job output takes to recover fully from a burst. After 300 quiet seconds, 30 finished attempts may
/// send their last lines of output at once.
const BURST_WINDOW: Millis = Millis::from_secs(300);

impl TailLimiter {
    pub fn apply(&mut self, outcome: &mut Ending, now: BootTime) {
        let has_failed = outcome.reason != EndReason::Success;
        let bucket = if has_failed { &mut self.failures } else { &mut self.successes };
        outcome.tail.take_if(|_| !bucket.try_acquire(now));
    }
}

impl Bucket {
    fn try_acquire(&mut self, now: BootTime) -> bool {
        let full_at = self.0.max(now) + INTERVAL;
        let is_granted = full_at.since(now) <= BURST_WINDOW;
        if is_granted {
            self.0 = full_at;
        }
        is_granted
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
