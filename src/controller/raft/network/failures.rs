//! Keeps the last replication error of each member, to explain why it is unreachable.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;

use crate::raft::NodeId;

#[derive(Clone, Debug, Default)]
pub struct Failures(Arc<Mutex<BTreeMap<NodeId, String>>>);

impl Failures {
    pub fn get(&self, member: NodeId) -> Option<String> {
        self.0.lock().get(&member).cloned()
    }

    pub fn record(&self, member: NodeId, reason: String) {
        self.0.lock().insert(member, reason);
    }

    pub fn clear(&self, member: NodeId) {
        self.0.lock().remove(&member);
    }
}
