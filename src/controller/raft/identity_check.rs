//! Checks, at startup and every few seconds, that this controller may still take part in the cluster. It may not if it was
//! removed, another process uses its ID, or its state differs from the majority's.
//!
//! The controller also probes its own registered address. If another process answers there with the same ID, one data directory
//! is a copy, and only the process that peers reach may vote.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use rand::RngExt as _;
use tracing::error;

use crate::raft::{
    NodeId,
    address_check::AddressCheck,
    eviction::Eviction,
    network::Network,
    peers::Peers,
    state_machine::{Shared, addresses},
    status::hex_hash,
};
use drigs_client::rpc::proto::{ProbeRequest, ProbeResponse};
use drigs_core::level::FEATURE_LEVEL;
use drigs_core::model::Collect as _;

pub struct IdentityCheck {
    pub network: Network,
    pub shared: Arc<Shared>,
    /// Configured peer addresses, which are probed in addition to the stored membership.
    pub peers: BTreeMap<NodeId, String>,
}

/// Time to wait for each peer when checking that this controller is still a valid member.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// Range of the random interval between checks that this controller is still a valid member, in milliseconds.
const INTERVAL_MS: std::ops::Range<u64> = 4000..7000;

impl IdentityCheck {
    /// Asks all peers once whether this controller is still a valid member. Also checks that its replicated state matches theirs,
    /// by comparing the hashes that each computed after the log entry with index `compared`.
    pub async fn run(&self, compared: u64) -> Option<Eviction> {
        let own = self.network.dir.cluster_id()?;
        let answers = self.probe_all(compared).await;
        let mut evictions =
            answers.iter().filter_map(|(id, found)| match *id == self.network.identity.id {
                true => self.is_duplicate(&own, found).then_some(Eviction::Duplicate),
                false => Eviction::from_peer(&own, &found.cluster_id, found.sender_removed),
            });
        let eviction = evictions.find(|it| self.network.evictor.applies(it));
        eviction.or_else(|| self.compare_hashes(compared, &own, &answers))
    }

    async fn probe_all(&self, compared: u64) -> BTreeMap<NodeId, ProbeResponse> {
        let mut known = self.peers.clone();
        known.extend(addresses(self.shared.stored().membership.membership()));
        let probe = ProbeRequest { compared, ..ProbeRequest::default() };
        self.network.probe_all(Vec::from_iter(known), probe, PROBE_TIMEOUT).await
    }

    fn is_duplicate(&self, own: &str, found: &ProbeResponse) -> bool {
        found.cluster_id == own && found.incarnation != self.network.identity.incarnation
    }

    /// Compares state hashes with the peers. All replicas apply the same log, so a difference means a bug or corruption. Only a
    /// majority can tell which replica is wrong.
    fn compare_hashes(
        &self,
        entry: u64,
        cluster_id: &str,
        answers: &BTreeMap<NodeId, ProbeResponse>,
    ) -> Option<Eviction> {
        // During an upgrade, different versions may encode the same row differently.
        if self.shared.feature_level() != FEATURE_LEVEL {
            return None;
        }
        let own = hex_hash(&self.shared.hash_after(entry)?);
        let voters = self.shared.stored().membership.membership().voter_ids().into_set();
        // Ignore other clusters, such as one restored at a member's address.
        let same = answers.iter().filter(|(id, found)| {
            voters.contains(id) && found.cluster_id == cluster_id && !found.compared_hash.is_empty()
        });
        let hashes: Vec<&str> = same.map(|(_, found)| found.compared_hash.as_str()).collect();
        if hashes.iter().any(|hash| *hash != own) {
            error!(
                entry,
                "this controller's state hash differs from a peer's, which indicates corruption or a bug; a controller that disagrees with the majority will exit"
            );
        }
        is_outvoted(&own, &hashes, voters.len()).then_some(Eviction::Diverged { entry })
    }
}

/// Whether a majority of the voters agree on a state hash that differs from this controller's.
fn is_outvoted(own: &str, others: &[&str], voters: usize) -> bool {
    let count = |hash: &str| others.iter().filter(|other| **other == hash).count();
    others.iter().any(|hash| *hash != own && 2 * count(hash) > voters)
}

/// Asks the peers every few seconds whether this controller is still a valid member, and shuts it down if not. Polling is needed
/// because a removed controller receives no more Raft messages.
pub async fn repeat(check: IdentityCheck, peers: Peers) {
    let mut compared = 0;
    let mut address_check = AddressCheck::default();
    loop {
        let pause = rand::rng().random_range(INTERVAL_MS);
        tokio::time::sleep(Duration::from_millis(pause)).await;
        if let Some(eviction) = check.run(compared).await {
            return check.network.evictor.evict(&eviction);
        }
        address_check.run(&peers, &check.peers[&peers.id]).await;
        // The peers will have applied this entry by the next check.
        compared = check.shared.stored().applied.map_or(0, |applied| applied.index);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn divergence_requires_an_agreeing_majority() {
        assert!(is_outvoted("a", &["b", "b"], 3));
        assert!(!is_outvoted("a", &["b"], 3));
        assert!(!is_outvoted("a", &["a", "b"], 3));
        assert!(!is_outvoted("a", &["b", "c"], 3), "the peers disagree");
        assert!(!is_outvoted("a", &["b", "b"], 5));
    }
}
