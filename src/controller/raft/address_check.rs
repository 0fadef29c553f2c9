//! Makes a leader step down when the other controllers cannot reach it at the address in the cluster membership.
//!
//! A controller at a new address, or behind a new firewall rule, can still lead, but calls that are forwarded to it get lost.
//! Connecting to itself would prove nothing, so it asks its peers to try, and steps down if a majority of the voters cannot reach it.

use std::time::Duration;

use openraft::{
    network::{RPCOption, RaftNetworkV2 as _},
    raft::{AppendEntriesRequest, VoteRequest},
};
use tokio::time::sleep;
use tracing::{info, warn};

use crate::raft::{MemberError, NodeId, peers::Peers, status::voters, types::Metrics};
use drigs_client::rpc::proto::ProbeRequest;

/// Counts the consecutive checks in which no peer could reach this leader.
#[derive(Default)]
pub struct AddressCheck {
    checks: u32,
    warned: bool,
}

/// Number of consecutive checks in which peers must fail to reach the leader before it steps down. A single failure may be due to
/// load.
const REQUIRED_CHECKS: u32 = 2;
/// Time allowed for a peer to probe this leader and reply.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval at which a leader that steps down polls for the new leader.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const MAX_POLLS: u32 = 15;

impl AddressCheck {
    /// Checks whether the other controllers can reach this leader, and steps down if a majority repeatedly cannot. Call this every
    /// few seconds.
    ///
    /// `configured` is its address from `--peers`, and is used only in the logged warning.
    pub async fn run(&mut self, peers: &Peers, configured: &str) {
        let Ok(metrics) = peers.leader_metrics() else { return *self = AddressCheck::default() };
        let failures = count_failed_probes(peers, &metrics).await;
        if failures == 0 {
            return *self = AddressCheck::default();
        }
        self.checks += 1;
        if self.checks < REQUIRED_CHECKS {
            return;
        }
        let is_majority = failures > voters(&metrics).len() / 2;
        if !self.warned || is_majority {
            warn_unreachable(peers, configured, is_majority);
            self.warned = true;
        }
        if is_majority {
            self.checks = 0;
            match step_down(peers, &metrics).await {
                Ok(successor) => {
                    info!(successor, "transferred leadership to a reachable controller")
                }
                Err(error) => {
                    warn!(%error, "the other controllers cannot reach this leader, and it cannot transfer leadership to a reachable controller; retrying")
                }
            }
        }
    }
}

/// Returns how many voters report that they cannot reach this leader. Returns 0 if at least one other voter can reach it.
async fn count_failed_probes(peers: &Peers, metrics: &Metrics) -> usize {
    let (mut others, voters) = (peers.others(metrics), voters(metrics));
    others.retain(|(id, _)| voters.contains(id));
    let probe = ProbeRequest { look_for_sender: true, ..ProbeRequest::default() };
    let replies = peers.network.probe_all(others, probe, PROBE_TIMEOUT).await;
    if replies.values().all(|reply| reply.sender_not_found) { replies.len() } else { 0 }
}

fn warn_unreachable(peers: &Peers, configured: &str, steps_down: bool) {
    let id = peers.id;
    let known = peers.network.book.address(id).unwrap_or_default();
    let own = if configured == known { "HOST:PORT" } else { configured };
    let action = if steps_down {
        "stepping down"
    } else {
        "this controller remains the leader because there is no quorum to elect another leader"
    };
    warn!(
        "the other controllers cannot reach this leader at its registered address {known}; {action}. \
         Open that port in its firewall or, if its address has changed, run `drigs -H {own} cluster move {id} {own}`"
    );
}

async fn step_down(peers: &Peers, metrics: &Metrics) -> Result<NodeId, MemberError> {
    let to = peers.successor(metrics).await?;
    let (transferred, ()) =
        tokio::join!(peers.transfer_leadership(Some(to)), poll_new_leader(peers, metrics, to));
    transferred.map(|()| to)
}

/// After this leader has handed over leadership, polls the chosen successor to learn who won the election. Polling is needed
/// because the new leader cannot reach this controller.
async fn poll_new_leader(peers: &Peers, metrics: &Metrics, successor: NodeId) {
    let Some(address) = peers.network.book.address(successor) else { return };
    let Ok(mut peer) = peers.network.peer(successor, &address) else { return };
    for _ in 0..MAX_POLLS {
        sleep(POLL_INTERVAL).await;
        if !peers.leadership.borrow().is_me {
            return;
        }
        // A pre-vote with an empty log is always rejected, and the reply names the peer's current leader.
        let probe = VoteRequest::new(metrics.vote, None);
        let Ok(answer) = peer.pre_vote(probe, RPCOption::new(PROBE_TIMEOUT)).await else {
            continue;
        };
        if !answer.vote.committed || answer.vote.leader_id.term <= metrics.vote.leader_id.term {
            continue;
        }
        // Feed the core the heartbeat that the new leader cannot deliver.
        let heartbeat = AppendEntriesRequest {
            vote: answer.vote,
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: None,
        };
        // An error means that the Raft core has stopped, so it no longer leads.
        let _ = peers.core.append_entries(heartbeat).await;
    }
}
