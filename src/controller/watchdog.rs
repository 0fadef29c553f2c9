//! Exits a leader whose reconcile loop is stuck. Otherwise jobs would stay queued while the cluster looks healthy.

use std::{io, sync::Arc, time::Duration};

use tokio::sync::watch;

use crate::controller::leader::Term;
use crate::hands::Repeated;
use crate::raft::Raft;

pub const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Consecutive checks without progress after which the loop counts as stuck. Counting checks rather than elapsed time avoids a
/// false alarm after the process was suspended.
const LOOKS: u32 = 60;

/// Checks the reconcile loop periodically until the returned handle is dropped. Fails if no thread can be spawned.
pub fn start(
    raft: Raft,
    terms: watch::Receiver<Option<Arc<Term>>>,
    every: Duration,
) -> io::Result<Repeated> {
    let mut rounds = Rounds::default();
    let hands = raft.hands().clone();
    hands.repeat("leader watchdog", every, move || {
        let term = terms.borrow().clone();
        // Without a quorum, the loop is expected to block.
        let leads = term.filter(|term| !term.ended.is_cancelled() && !raft.lacks_quorum());
        if rounds.stand(leads.map(|term| (term.number, term.rounds()))) {
            raft.give_up(format!(
                "the leader's scheduling loop made no progress for {:?} although it has a quorum",
                every * LOOKS
            ));
        }
    })
}

/// Counts consecutive watchdog checks in which the reconcile loop made no progress.
#[derive(Debug, Default)]
struct Rounds {
    last: Option<(u64, u64)>,
    looks: u32,
}

impl Rounds {
    /// Records the loop's term and round (`None` on a follower), and returns whether the loop is stuck.
    fn stand(&mut self, now: Option<(u64, u64)>) -> bool {
        self.looks = if now.is_some() && now == self.last { self.looks + 1 } else { 0 };
        self.last = now;
        self.looks >= LOOKS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loop_stands_only_while_it_leads_and_does_not_come_round() {
        let mut rounds = Rounds::default();
        let mut look = |now, times: u32| (0..times).any(|_| rounds.stand(now));
        assert!(!look(Some((1, 7)), LOOKS));
        assert!(!look(Some((1, 8)), LOOKS), "the loop made progress");
        assert!(!look(None, 3 * LOOKS), "the controller is not the leader");
        assert!(!look(Some((2, 8)), LOOKS), "a new term resets the count");
        assert!(look(Some((2, 8)), 1));
    }
}
