//! Ensures that this controller does not vote for two processes with the same controller ID in one Raft term. Such processes can
//! exist if a data directory was copied, and both could otherwise become the leader.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;

use crate::raft::NodeId;

/// For each candidate, the latest term in which it requested a vote and the random ID of the process that asked. Detects two
/// processes that use one controller ID.
#[derive(Clone, Debug, Default)]
pub struct Claims(Arc<Mutex<BTreeMap<NodeId, (u64, u64)>>>);

impl Claims {
    /// Records which process requested a vote. Returns false if a different process has already requested one with the same
    /// controller ID in the same Raft term. A controller that merely restarted is not rejected, because it always asks in a later
    /// term.
    pub fn admit(&self, candidate: NodeId, term: u64, incarnation: u64) -> bool {
        let mut claims = self.0.lock();
        let claim = claims.entry(candidate).or_insert((term, incarnation));
        if claim.0 < term {
            *claim = (term, incarnation);
        }
        claim.0 != term || claim.1 == incarnation
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_process_claims_the_vote() {
        let claims = Claims::default();
        let cases = [
            (2, 5, 111, true),
            (2, 5, 222, false),
            (3, 5, 333, true),
            (2, 5, 111, true),
            (2, 6, 222, true),
            (2, 6, 111, false),
            // A stale term passes here, because the Raft core rejects it.
            (2, 4, 111, true),
        ];
        for (candidate, term, incarnation, admitted) in cases {
            let result = claims.admit(candidate, term, incarnation);
            assert_eq!(result, admitted, "process {incarnation} of {candidate} in term {term}");
        }
    }
}
