//! Keeps the last replication error of each member, to explain why it is unreachable.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;

use crate::raft::NodeId;
use drigs_client::rpc::{convert::root_cause, tls::blames_clock};

#[derive(Clone, Debug, Default)]
pub struct Failures(Arc<Mutex<BTreeMap<NodeId, Failure>>>);

#[derive(Debug)]
struct Failure {
    cause: String,
    blames_clock: bool,
}

impl Failures {
    pub fn get(&self, member: NodeId) -> Option<String> {
        self.0.lock().get(&member).map(|it| it.cause.clone())
    }

    /// Returns the error if the member's certificate has dates that do not fit the clock.
    pub fn of_clock(&self, member: NodeId) -> Option<String> {
        self.0.lock().get(&member).filter(|it| it.blames_clock).map(|it| it.cause.clone())
    }

    pub fn record(&self, member: NodeId, status: &tonic::Status) {
        let failure = Failure { cause: root_cause(status), blames_clock: blames_clock(status) };
        self.0.lock().insert(member, failure);
    }

    pub fn clear(&self, member: NodeId) {
        self.0.lock().remove(&member);
    }
}
