//! Rate-limits log tails. An attempt's last lines of output enter the Raft log with its result, so most tails are dropped when
//! thousands of tasks finish at once.

use super::Agent;
use crate::{
    model::{EndReason, Ending, Millis},
    worker::clock::BootTime,
};

/// Limits the log tails of failed and successful attempts separately, so that successes cannot crowd out failures.
#[derive(Debug, Default)]
pub struct Allowance {
    failures: Pace,
    others: Pace,
}

/// GCRA state: the time at which the full burst is available again.
#[derive(Debug, Default)]
struct Pace(BootTime);

/// Sustained rate: one log tail per this interval.
const EACH: Millis = Millis::from_secs(10);
/// A burst may use the quota of this period.
const MOST: Millis = Millis::from_secs(300);

impl Allowance {
    pub fn apply(&mut self, ending: &mut Ending, now: BootTime) {
        let has_failed = ending.reason != EndReason::Success;
        let pace = if has_failed { &mut self.failures } else { &mut self.others };
        ending.tail.take_if(|_| !pace.grants(now));
    }
}

impl Pace {
    fn grants(&mut self, now: BootTime) -> bool {
        let paid = self.0.max(now) + EACH;
        let is_granted = paid.since(now) <= MOST;
        if is_granted {
            self.0 = paid;
        }
        is_granted
    }
}

impl Agent {
    /// Of what has ended before this agent began.
    pub(super) fn spare_tails(&mut self) {
        let endings = self.attempts.values_mut().filter_map(|entry| entry.ending.as_mut());
        endings.for_each(|ending| self.tails.apply(ending, BootTime::now()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Bytes, Tail, Timestamp};

    #[test]
    fn a_flood_of_ends_leaves_room_for_what_fails() {
        let mut allowance = Allowance::default();
        let mut told = |reason, at| {
            let tail = Tail { text: String::from("bye"), of: Bytes(3), rank: None };
            let mut ending = Ending::new(reason, Timestamp(0));
            ending.tail = Some(Box::new(tail));
            allowance.apply(&mut ending, BootTime(at));
            ending.tail.is_some()
        };
        let flood = (0..1000).filter(|at| told(EndReason::Success, *at)).count();
        assert_eq!(flood, 30);
        assert!(told(EndReason::Exit, 1000));
        assert!(!told(EndReason::Success, 1000) && told(EndReason::Success, 12_000));
    }
}
