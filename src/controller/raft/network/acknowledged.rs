//! Tracks the log entries that members have acknowledged to this leader. A member with a shorter log has lost data that the
//! leader relies on, and must not vote again.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;

use crate::raft::NodeId;

/// The last log index that each member has acknowledged to this leader. An index is valid only in the Raft term in which it was
/// recorded, because a later leader may truncate uncommitted entries.
#[derive(Clone, Debug, Default)]
pub struct Acknowledged(Arc<Mutex<BTreeMap<NodeId, Upto>>>);

#[derive(Clone, Copy, Debug)]
struct Upto {
    term: u64,
    index: u64,
}

impl Acknowledged {
    pub fn index(&self, member: NodeId, term: u64) -> u64 {
        let known = self.0.lock().get(&member).copied();
        known.filter(|upto| upto.term == term).map_or(0, |upto| upto.index)
    }

    pub fn record(&self, member: NodeId, term: u64, index: u64) {
        let mut known = self.0.lock();
        let upto = known.entry(member).or_insert(Upto { term, index });
        if (upto.term, upto.index) < (term, index) {
            *upto = Upto { term, index };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_present_term_counts() {
        let acknowledged = Acknowledged::default();
        assert_eq!(acknowledged.index(2, 5), 0);
        acknowledged.record(2, 5, 40);
        acknowledged.record(2, 5, 30);
        assert_eq!((acknowledged.index(2, 5), acknowledged.index(3, 5)), (40, 0));
        acknowledged.record(2, 7, 35);
        // A late acknowledgement from a stream of the earlier term is ignored.
        acknowledged.record(2, 5, 90);
        assert_eq!((acknowledged.index(2, 7), acknowledged.index(2, 5)), (35, 0));
    }
}
