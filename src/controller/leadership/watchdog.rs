//! Terminates the leader's process if its reconcile loop is stuck. Otherwise jobs would stay queued while the cluster looks
//! healthy.

use std::{io, sync::Arc, time::Duration};

use tokio::sync::watch;

use crate::blocking::PeriodicTask;
use crate::leadership::term::Term;
use crate::raft::Raft;

pub const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Consecutive checks without progress after which the loop counts as stuck. Counting checks rather than elapsed time avoids a
/// false alarm after the process was suspended.
const MAX_STALLED_CHECKS: u32 = 60;

/// Checks the reconcile loop periodically until the returned handle is dropped. Fails if no thread can be spawned.
pub fn start(
    raft: Raft,
    terms: watch::Receiver<Option<Arc<Term>>>,
    every: Duration,
) -> io::Result<PeriodicTask> {
    let mut detector = StallDetector::default();
    let executor = raft.executor().clone();
    executor.repeat("leader watchdog", every, move || {
        let term = terms.borrow().clone();
        // Without a quorum, the loop is expected to block.
        let leads = term.filter(|term| !term.ended.is_cancelled() && !raft.lacks_quorum());
        if detector.is_stuck(leads.map(|term| (term.number, term.rounds()))) {
            raft.give_up(format!(
                "the leader's scheduling loop made no progress for {:?} although it has a quorum",
                every * MAX_STALLED_CHECKS
            ));
        }
    })
}

/// Counts consecutive watchdog checks in which the reconcile loop made no progress.
#[derive(Debug, Default)]
struct StallDetector {
    last: Option<(u64, u64)>,
    checks: u32,
}

impl StallDetector {
    /// Records one watchdog check, and returns whether the leader's reconcile loop has made no progress for too many checks in a
    /// row. The argument is the current Raft term and the loop's iteration count, or `None` on a follower.
    fn is_stuck(&mut self, now: Option<(u64, u64)>) -> bool {
        self.checks = if now.is_some() && now == self.last { self.checks + 1 } else { 0 };
        self.last = now;
        self.checks >= MAX_STALLED_CHECKS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loop_is_stuck_only_when_leading_without_progress() {
        let mut detector = StallDetector::default();
        let mut check = |now, times: u32| (0..times).any(|_| detector.is_stuck(now));
        assert!(!check(Some((1, 7)), MAX_STALLED_CHECKS));
        assert!(!check(Some((1, 8)), MAX_STALLED_CHECKS), "the loop made progress");
        assert!(!check(None, 3 * MAX_STALLED_CHECKS), "the controller is not the leader");
        assert!(!check(Some((2, 8)), MAX_STALLED_CHECKS), "a new term resets the count");
        assert!(check(Some((2, 8)), 1));
    }
}
