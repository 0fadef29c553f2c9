//! Makes a leader step down when its peers cannot reach it at its registered address.
//!
//! A controller that restarts at a new address can still win an election, but calls forwarded to it are lost. A failed probe of
//! its own address is no proof, because some networks lack hairpin NAT. The leader therefore asks its peers, and steps down only
//! if a majority of the voters cannot reach it.

use std::{collections::BTreeSet, time::Duration};

use futures::future::join_all;
use openraft::{
    network::{RPCOption, RaftNetworkV2 as _},
    raft::{AppendEntriesRequest, VoteRequest},
};
use tokio::time::sleep;
use tracing::{info, warn};

use crate::raft::{MemberError, NodeId, Raft, status::voters, types::Metrics};
use crate::rpc::proto::ProbeRequest;

/// Counts the consecutive checks in which no peer could reach this leader.
#[derive(Default)]
pub struct AddressCheck {
    checks: u32,
    warned: bool,
}

/// Consecutive failed checks before the leader steps down. A single failure may be due to load.
const REQUIRED_CHECKS: u32 = 2;
/// Time allowed for a peer to probe this leader and reply.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval at which a leader that steps down polls for the new leader.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const MAX_POLLS: u32 = 15;

impl AddressCheck {
    /// Runs one check; call this every few seconds. `reaches_self` is whether this controller answered at its registered address.
    pub async fn run(&mut self, raft: &Raft, reaches_self: bool) {
        let metrics = raft.leader_metrics().ok().filter(|_| !reaches_self);
        let Some(metrics) = metrics else { return *self = AddressCheck::default() };
        let missing = raft.unreachable_from(&metrics).await;
        if missing.is_empty() {
            return *self = AddressCheck::default();
        }
        self.checks += 1;
        if self.checks < REQUIRED_CHECKS {
            return;
        }
        let is_majority = missing.len() > voters(&metrics).len() / 2;
        if !self.warned || is_majority {
            raft.warn_unreachable(is_majority);
            self.warned = true;
        }
        if is_majority {
            self.checks = 0;
            match raft.step_down(&metrics).await {
                Ok(successor) => {
                    info!(successor, "transferred leadership to a reachable controller")
                }
                Err(error) => warn!(%error, "cannot transfer leadership to a reachable controller"),
            }
        }
    }
}

impl Raft {
    /// Returns the voters that report that they cannot reach this leader. The set is empty if any voter can reach it.
    async fn unreachable_from(&self, metrics: &Metrics) -> BTreeSet<NodeId> {
        let others = voters(metrics).into_iter().filter(|id| *id != self.inner.id);
        let probes = others.map(async |id| {
            let address = self.inner.network.book.address(id)?;
            let mut peer = self.inner.network.peer(id, &address).ok()?;
            let probe = ProbeRequest { look_for_sender: true, ..ProbeRequest::default() };
            let found = peer.probe_with(probe, PROBE_TIMEOUT).await.ok()?;
            Some((id, found.sender_not_found))
        });
        let answers: Vec<(NodeId, bool)> = join_all(probes).await.into_iter().flatten().collect();
        match answers.iter().all(|(_, not_found)| *not_found) {
            true => answers.into_iter().map(|(id, _)| id).collect(),
            false => BTreeSet::new(),
        }
    }

    fn warn_unreachable(&self, steps_down: bool) {
        let id = self.inner.id;
        let known = self.inner.network.book.address(id).unwrap_or_default();
        let own = self.inner.identity_check.peers.get(&id).filter(|address| **address != known);
        let own = own.map_or("HOST:PORT", String::as_str);
        let action = if steps_down { "stepping down" } else { "no quorum to elect another leader" };
        warn!(
            "the other controllers cannot reach this leader at its registered address {known}; {action}. \
             If it has moved, run `drigs -H {own} cluster move {id} {own}`"
        );
    }

    async fn step_down(&self, metrics: &Metrics) -> Result<NodeId, MemberError> {
        let to = self.successor(metrics).await?;
        let (handed_over, ()) =
            tokio::join!(self.hand_over(Some(to)), self.poll_new_leader(metrics, to));
        handed_over.map(|()| to)
    }

    /// Polls `successor` for the election result, because the new leader cannot reach this controller to announce it.
    async fn poll_new_leader(&self, metrics: &Metrics, successor: NodeId) {
        let Some(address) = self.inner.network.book.address(successor) else { return };
        let Ok(mut peer) = self.inner.network.peer(successor, &address) else { return };
        for _ in 0..MAX_POLLS {
            sleep(POLL_INTERVAL).await;
            if !self.leadership().borrow().is_me {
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
            let _ = self.inner.core.append_entries(heartbeat).await;
        }
    }
}
