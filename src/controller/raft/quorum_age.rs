//! Measures the age of a quorum's acknowledgement, including the time for which the machine was suspended.

use std::time::Duration;

use openraft::async_runtime::Instant as _;

use crate::raft::{Clock, types::Instant};
use drigs_core::model::Timestamp;

/// Converts openraft's acknowledgement times to a clock that counts suspended time.
///
/// openraft uses the monotonic clock, which stops during suspend. A leader that wakes up would take an old acknowledgement for a
/// recent one, and renew leases although another leader has been elected.
pub(super) struct QuorumAge {
    start: Reading,
    /// The reading that replaces `base` once an acknowledgement is later than it.
    next: Reading,
    /// The latest known reading that precedes `acknowledged`.
    base: Reading,
    acknowledged: Instant,
}

/// The two clocks at one moment.
#[derive(Clone, Copy)]
pub(super) struct Reading {
    boot: Timestamp,
    monotonic: Instant,
}

impl Reading {
    /// Reads `boot` first, so that a delay between the two can only make later ages longer.
    pub fn of(clock: &Clock) -> Self {
        Reading { boot: clock.boot(), monotonic: Instant::now() }
    }
}

impl QuorumAge {
    /// `start` must precede every acknowledgement.
    pub fn new(start: Reading) -> Self {
        QuorumAge { start, next: start, base: start, acknowledged: start.monotonic }
    }

    /// Returns an upper bound on the time since `acknowledged`. It is exact again two acknowledgements after a suspend.
    pub fn of(&mut self, acknowledged: Instant, now: Reading) -> Duration {
        if acknowledged > self.acknowledged.max(self.next.monotonic) {
            self.base = std::mem::replace(&mut self.next, now);
        }
        self.acknowledged = self.acknowledged.max(acknowledged);
        // A change of the voters can bring back an earlier acknowledgement.
        let base = if acknowledged >= self.base.monotonic { self.base } else { self.start };
        let since_base = now.boot.since(base.boot).to_duration();
        let age = since_base.saturating_sub(acknowledged.saturating_duration_since(base.monotonic));
        age.max(now.monotonic.saturating_duration_since(acknowledged))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs `script`, and returns the age at each `?`. `ack` is an acknowledgement, `+2` passes 2 s, and `z60` suspends for 60 s.
    fn ages(script: &str) -> Vec<u64> {
        let mut now = Reading { boot: Timestamp(5000), monotonic: Instant::now() };
        let (mut age, mut acknowledged, mut ages) = (QuorumAge::new(now), now.monotonic, vec![]);
        for word in script.split(' ') {
            match word {
                "ack" => acknowledged = now.monotonic,
                "?" => ages.push(age.of(acknowledged, now).as_secs()),
                _ => {
                    let seconds: u64 = word[1..].parse().unwrap();
                    now.boot.0 += 1000 * seconds;
                    now.monotonic += Duration::from_secs(if word < "z" { seconds } else { 0 });
                }
            }
        }
        ages
    }

    #[test]
    fn the_age_includes_suspended_time() {
        assert_eq!(ages("+1 ack +2 ? +1 ? ack ?"), [2, 3, 0]);
        assert_eq!(ages("+1 ack ? z60 ? +1 ? z30 ?"), [0, 60, 61, 91]);
        assert_eq!(ages("+1 ack ? +1 ack z60 ? ? +1 ?"), [0, 60, 60, 61], "first seen afterwards");
    }

    #[test]
    fn new_acknowledgements_end_the_effect_of_a_suspend() {
        assert_eq!(ages("+1 ack ? z60 +1 ack ? +1 ack ? +2 ?"), [0, 60, 0, 2]);
    }
}
