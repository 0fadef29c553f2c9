//! Chooses and monitors the target of a leadership transfer.

use std::time::Duration;

use tokio::time::sleep;

use crate::raft::{
    MemberError, NodeId, Raft,
    status::{matched, voters},
    types::Metrics,
};

/// Timeout of a probe that checks whether a controller is alive.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between probes of the target of a leadership transfer.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

impl Raft {
    /// Returns the most up-to-date other voter that replies to a probe.
    pub(super) async fn successor(&self, metrics: &Metrics) -> Result<NodeId, MemberError> {
        let rank = |id: &NodeId| (self.is_reachable(metrics, *id), matched(metrics, *id));
        let mut others: Vec<NodeId> =
            voters(metrics).into_iter().filter(|id| *id != self.inner.id).collect();
        others.sort_by_key(|id| std::cmp::Reverse(rank(id)));
        for id in others {
            if self.responds(metrics, id).await {
                return Ok(id);
            }
        }
        Err(MemberError::Refused(String::from("no other voter is reachable to become the leader")))
    }

    /// Waits until controller `id` stops replying to probes.
    pub(super) async fn until_unreachable(&self, metrics: &Metrics, id: NodeId) {
        loop {
            sleep(CHECK_INTERVAL).await;
            if !self.responds(metrics, id).await {
                return;
            }
        }
    }

    pub(super) async fn responds(&self, metrics: &Metrics, id: NodeId) -> bool {
        let node = metrics.membership_config.membership().get_node(&id);
        let peer = node.and_then(|node| self.inner.network.peer(id, &node.addr).ok());
        match peer {
            Some(mut peer) => peer.probe(PROBE_TIMEOUT).await.is_ok(),
            None => false,
        }
    }
}
