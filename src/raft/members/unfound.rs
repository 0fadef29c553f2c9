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
pub struct Unfound {
    looks: u32,
    told: bool,
}

/// Consecutive failed checks before the leader steps down. A single failure may be due to load.
const LOOKS_BEFORE: u32 = 2;
/// Time allowed for a peer to probe this leader and reply.
const PATIENCE: Duration = Duration::from_secs(3);
/// Interval at which a leader that steps down polls for the new leader.
const LISTEN: Duration = Duration::from_millis(200);
const LISTENS: u32 = 15;

impl Unfound {
    /// Runs one check; call this every few seconds. `reaches_self` is whether this controller answered at its registered address.
    pub async fn look(&mut self, raft: &Raft, finds_itself: bool) {
        let metrics = raft.leading().ok().filter(|_| !finds_itself);
        let Some(metrics) = metrics else { return *self = Unfound::default() };
        let missing = raft.missed_by(&metrics).await;
        if missing.is_empty() {
            return *self = Unfound::default();
        }
        self.looks += 1;
        if self.looks < LOOKS_BEFORE {
            return;
        }
        let can_do_without = missing.len() > voters(&metrics).len() / 2;
        if !self.told || can_do_without {
            raft.tell_where_it_is(can_do_without);
            self.told = true;
        }
        if can_do_without {
            self.looks = 0;
            match raft.leave_the_lead(&metrics).await {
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
    async fn missed_by(&self, metrics: &Metrics) -> BTreeSet<NodeId> {
        let others = voters(metrics).into_iter().filter(|id| *id != self.inner.id);
        let asking = others.map(async |id| {
            let address = self.inner.network.book.address(id)?;
            let mut peer = self.inner.network.peer(id, &address).ok()?;
            let question = ProbeRequest { look_for_sender: true, ..ProbeRequest::default() };
            let found = peer.ask(question, PATIENCE).await.ok()?;
            Some((id, found.sender_not_found))
        });
        let answers: Vec<(NodeId, bool)> = join_all(asking).await.into_iter().flatten().collect();
        match answers.iter().all(|(_, not_found)| *not_found) {
            true => answers.into_iter().map(|(id, _)| id).collect(),
            false => BTreeSet::new(),
        }
    }

    fn tell_where_it_is(&self, hands_over: bool) {
        let id = self.inner.id;
        let known = self.inner.network.book.address(id).unwrap_or_default();
        let own = self.inner.roll_call.peers.get(&id).filter(|address| **address != known);
        let own = own.map_or("HOST:PORT", String::as_str);
        let then = if hands_over { "stepping down" } else { "no quorum to elect another leader" };
        warn!(
            "the other controllers cannot reach this leader at its registered address {known}; {then}. \
             If it has moved, run `drigs -H {own} cluster move {id} {own}`"
        );
    }

    async fn leave_the_lead(&self, metrics: &Metrics) -> Result<NodeId, MemberError> {
        let to = self.successor(metrics).await?;
        let (handed_over, ()) = tokio::join!(self.hand_over(Some(to)), self.listen(metrics, to));
        handed_over.map(|()| to)
    }

    /// Polls `successor` for the election result, because the new leader cannot reach this controller to announce it.
    async fn listen(&self, metrics: &Metrics, successor: NodeId) {
        let Some(address) = self.inner.network.book.address(successor) else { return };
        let Ok(mut peer) = self.inner.network.peer(successor, &address) else { return };
        for _ in 0..LISTENS {
            sleep(LISTEN).await;
            if !self.leadership().borrow().is_me {
                return;
            }
            // A pre-vote with an empty log is always rejected, and the reply names the peer's current leader.
            let question = VoteRequest::new(metrics.vote, None);
            let Ok(answer) = peer.pre_vote(question, RPCOption::new(PATIENCE)).await else {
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
