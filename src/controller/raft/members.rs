//! Membership changes.
//!
//! Changing the voters takes two log entries. Between them, commits need majorities of both the old and the new voters (section 6
//! of the Raft paper). If the leader fails at that point, one further failure can stall a cluster of three.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use openraft::{
    BasicNode, ChangeMembers,
    errors::{ChangeMembershipError, ClientWriteError, RaftError},
};
use tokio::{
    sync::{Mutex, MutexGuard},
    time::{Instant, sleep, timeout, timeout_at},
};
use tracing::{info, warn};

use crate::raft::{
    MemberError, NodeId, NotLeader,
    peers::Peers,
    proposer::{Proposer, RETRY_DELAY, is_transient},
    state_machine::Shared,
    status::{matched, voters},
    types::{Metrics, Types},
};

/// Maximum replication lag, in log entries, at which a learner may become a voter.
pub const MAX_PROMOTION_LAG: u64 = 256;
const PEER_TIMEOUT: Duration = Duration::from_secs(2);
/// Time that a membership change waits for the previous one. Shorter than the client's timeout.
const LOCK_TIMEOUT: Duration = Duration::from_secs(4);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Changes the membership of the cluster, one change at a time.
pub struct Members {
    peers: Peers,
    shared: Arc<Shared>,
    proposer: Proposer,
    /// Time allowed for a membership change to commit.
    timeout: Duration,
    lock: Mutex<()>,
}

impl Members {
    pub fn new(peers: Peers, shared: Arc<Shared>, proposer: Proposer, timeout: Duration) -> Self {
        Members { peers, shared, proposer, timeout, lock: Mutex::new(()) }
    }

    /// Adds a controller as a learner, which replicates the log but does not vote. With `alone`, fails if there is another learner.
    pub async fn add_learner(
        &self,
        id: NodeId,
        address: String,
        alone: bool,
    ) -> Result<(), MemberError> {
        let (_guard, metrics) = self.begin_change().await?;
        let membership = metrics.membership_config.membership();
        let known = membership.get_node(&id).cloned();
        if let Some(known) = known.as_ref().filter(|known| known.addr != address) {
            let current = &known.addr;
            return refuse(format!(
                "controller {id} is already a member at {current}; to change its address, run `drigs cluster move {id} {address}`"
            ));
        }
        if voters(&metrics).contains(&id) {
            return Ok(());
        }
        if known.is_none() && self.shared.was_removed(id) {
            return refuse(format!(
                "controller {id} was removed, and IDs cannot be reused: start the new controller with an empty data directory and an ID above {}",
                self.highest_id()
            ));
        }
        if let Some((other, node)) =
            membership.nodes().find(|(it, node)| **it != id && node.addr == address)
        {
            return refuse(format!(
                "controller {other} already uses the address {}: choose another address",
                node.addr
            ));
        }
        let waiting = membership.learner_ids().find(|it| *it != id);
        if let Some(other) = waiting.filter(|_| alone && known.is_none()) {
            return refuse(format!(
                "controllers are added one at a time: wait until controller {other} is a voter, or run `drigs cluster remove {other}`"
            ));
        }
        let reached = self.invite(id, &address, known.is_some()).await;
        reached.map_err(|reason| {
            MemberError::Refused(format!("cannot add controller {id} at {address}: {reason}"))
        })?;
        if known.is_none() {
            let nodes = BTreeMap::from([(id, BasicNode { addr: address })]);
            self.change(ChangeMembers::AddNodes(nodes)).await?;
        }
        Ok(())
    }

    /// Promotes a learner that has caught up to a voter.
    pub async fn promote(&self, id: NodeId) -> Result<(), MemberError> {
        let (_guard, metrics) = self.begin_change().await?;
        let mut voters = voters(&metrics);
        if voters.contains(&id) {
            return Ok(());
        }
        self.check_caught_up(&metrics, id)?;
        voters.insert(id);
        self.check_quorum(&metrics, &voters, &format!("with controller {id}")).await?;
        self.change(ChangeMembers::AddVoterIds(BTreeSet::from([id]))).await
    }

    /// Replaces the voter `old` with the learner `new` in a single membership change. In two steps, the cluster would briefly have
    /// an extra voter. That can raise the size of a majority, so that a failure of the new voter would cost the cluster its quorum.
    pub async fn replace(&self, old: NodeId, new: NodeId) -> Result<(), MemberError> {
        let (_guard, metrics) = self.begin_change().await?;
        let mut rest = voters(&metrics);
        let newcomer_votes = rest.contains(&new);
        if !rest.remove(&old) {
            return match newcomer_votes && self.shared.was_removed(old) {
                true => Ok(()),
                false => {
                    refuse(format!("controller {old} is not a voter, so it cannot be replaced"))
                }
            };
        }
        if !newcomer_votes {
            self.check_caught_up(&metrics, new)?;
        }
        rest.insert(new);
        let when = format!("with controller {new} replacing {old}");
        self.check_quorum(&metrics, &rest, &when).await?;
        if old == self.peers.id {
            return self.defer_to_next_leader().await;
        }
        self.change(ChangeMembers::ReplaceAllVoters(rest)).await
    }

    /// Replaces the voters `old` with `new`, which must include this leader, in a single membership change.
    pub async fn set_voters(
        &self,
        old: &BTreeSet<NodeId>,
        new: &BTreeSet<NodeId>,
    ) -> Result<(), MemberError> {
        let (_guard, metrics) = self.begin_change().await?;
        if voters(&metrics) != *old {
            return Err(MemberError::Busy);
        }
        new.difference(old).try_for_each(|id| self.check_caught_up(&metrics, *id))?;
        self.check_quorum(&metrics, new, "after the change").await?;
        self.change(ChangeMembers::ReplaceAllVoters(new.clone())).await
    }

    fn check_caught_up(&self, metrics: &Metrics, id: NodeId) -> Result<(), MemberError> {
        if metrics.membership_config.membership().get_node(&id).is_none() {
            return refuse(format!("there is no controller {id}; add it with `drigs cluster add`"));
        }
        let replicated = matched(metrics, id).filter(|_| self.peers.is_reachable(metrics, id));
        let Some(replicated) = replicated else {
            return refuse(format!("controller {id} is unreachable and cannot become a voter"));
        };
        let lag = metrics.last_log_index.unwrap_or(0).saturating_sub(replicated);
        if lag > MAX_PROMOTION_LAG {
            return refuse(format!(
                "controller {id} is {lag} log entries behind; it must catch up before it can vote"
            ));
        }
        Ok(())
    }

    pub async fn remove(&self, id: NodeId) -> Result<(), MemberError> {
        let (_guard, metrics) = self.begin_change().await?;
        if metrics.membership_config.membership().get_node(&id).is_none() {
            // A repeated removal succeeds, because the first reply may have been lost.
            return match self.shared.was_removed(id) {
                true => Ok(()),
                false => refuse(format!("there is no controller {id}")),
            };
        }
        let mut rest = voters(&metrics);
        if !rest.remove(&id) {
            return self.change(ChangeMembers::RemoveNodes(BTreeSet::from([id]))).await;
        }
        if rest.is_empty() {
            return refuse(format!(
                "controller {id} is the only voter: add another controller before removing it"
            ));
        }
        self.check_quorum(&metrics, &rest, &format!("without controller {id}")).await?;
        if id == self.peers.id {
            return self.defer_to_next_leader().await;
        }
        self.change(ChangeMembers::RemoveVoters(BTreeSet::from([id]))).await
    }

    /// Handles a request to remove the leader itself. Transfers leadership and returns `NotLeader`, so that the caller repeats
    /// the request on the new leader.
    async fn defer_to_next_leader(&self) -> Result<(), MemberError> {
        self.peers.transfer_leadership(None).await?;
        let leader = self.peers.leadership.borrow().leader;
        Err(NotLeader { leader }.into())
    }

    /// Changes the address of a controller that has moved with its data.
    pub async fn set_address(&self, id: NodeId, address: String) -> Result<(), MemberError> {
        let (_guard, metrics) = self.begin_change().await?;
        let membership = metrics.membership_config.membership();
        let Some(known) = membership.get_node(&id) else {
            return refuse(format!("there is no controller {id}"));
        };
        if known.addr == address {
            return Ok(());
        }
        let moved = self.verify_address(id, &address).await;
        moved.map_err(|reason| {
            MemberError::Refused(format!("controller {id} is not at {address}: {reason}"))
        })?;
        let nodes = BTreeMap::from([(id, BasicNode { addr: address })]);
        self.change(ChangeMembers::SetNodes(nodes)).await
    }

    /// Takes the lock that serializes membership changes, and completes any change that an earlier leader left unfinished. Waits
    /// briefly if the lock is held, because the same client request may arrive through two controllers.
    async fn begin_change(&self) -> Result<(MutexGuard<'_, ()>, Metrics), MemberError> {
        let guard = timeout(LOCK_TIMEOUT, self.lock.lock()).await;
        let guard = guard.map_err(|_| MemberError::Busy)?;
        let metrics = self.peers.leader_metrics()?;
        if !is_joint(&metrics) {
            return Ok((guard, metrics));
        }
        self.finish_change().await?;
        Ok((guard, self.peers.leader_metrics()?))
    }

    /// Periodically completes any unfinished membership change while this controller is the leader.
    pub async fn finish_changes(self: Arc<Self>) {
        loop {
            sleep(CHECK_INTERVAL).await;
            if !self.peers.leader_metrics().is_ok_and(|metrics| is_joint(&metrics)) {
                continue;
            }
            // A membership change in progress completes the unfinished one itself.
            let Ok(_guard) = self.lock.try_lock() else { continue };
            match self.finish_change().await {
                Ok(()) => info!("completed a membership change that an earlier leader started"),
                Err(error) => {
                    warn!(%error, "cannot complete an interrupted membership change; retrying")
                }
            }
        }
    }

    /// Completes a half-finished membership change (Raft joint consensus). openraft does this when asked to add an empty set of
    /// voters.
    async fn finish_change(&self) -> Result<(), MemberError> {
        self.change(ChangeMembers::AddVoterIds(BTreeSet::new())).await
    }

    /// Fails unless a majority of the voters in the proposed membership reply to a probe. Past heartbeats are not used, because
    /// they miss a recent crash and a new leader has none yet.
    async fn check_quorum(
        &self,
        metrics: &Metrics,
        voters: &BTreeSet<NodeId>,
        when: &str,
    ) -> Result<(), MemberError> {
        let reachable = self.peers.count_alive(metrics, voters).await;
        match reachable > voters.len() / 2 {
            true => Ok(()),
            false => refuse(format!(
                "{when}, only {reachable} of {} voters would be reachable, leaving no majority",
                voters.len()
            )),
        }
    }

    pub fn highest_id(&self) -> NodeId {
        self.shared.stored().members_ever.last().copied().unwrap_or(0)
    }

    async fn invite(&self, id: NodeId, address: &str, is_member: bool) -> anyhow::Result<()> {
        let cluster_id = self.peers.network.dir.cluster_id().unwrap_or_default();
        let mut peer = self.peers.network.peer(id, address)?;
        let found = peer.probe_with_retry(PEER_TIMEOUT).await?;
        let same_cluster = found.cluster_id == cluster_id;
        anyhow::ensure!(
            found.cluster_id.is_empty() || same_cluster,
            "the controller to add already belongs to cluster {}, a different cluster. Restart it with an empty data directory, and with --peers listing its own address and those of the controllers that it should join",
            found.cluster_id
        );
        // A controller stores the cluster ID before it becomes a member, so a member without the ID has lost data.
        anyhow::ensure!(
            same_cluster || !is_member,
            "controller {id} has lost its data since it was added. Run `drigs cluster remove {id}`, start it with an empty data directory and a new ID, then run `drigs cluster add`"
        );
        anyhow::ensure!(
            found.empty || is_member,
            "the controller to add already has data: start it with an empty data directory"
        );
        let level = self.shared.feature_level();
        anyhow::ensure!(
            found.feature_level >= level,
            "the controller to add runs version {}, which is too old for this cluster (it supports feature level {}, but the cluster is at level {level}): upgrade it first",
            found.version,
            found.feature_level
        );
        peer.join(&cluster_id, PEER_TIMEOUT).await?;
        Ok(())
    }

    /// Verifies that controller `id` answers at `address`, belongs to this cluster and still has its data.
    async fn verify_address(&self, id: NodeId, address: &str) -> anyhow::Result<()> {
        let mut peer = self.peers.network.peer(id, address)?;
        let found = peer.probe_with_retry(PEER_TIMEOUT).await?;
        anyhow::ensure!(
            found.cluster_id == self.peers.network.dir.cluster_id().unwrap_or_default(),
            "the controller at the new address does not belong to this cluster"
        );
        anyhow::ensure!(
            !found.empty,
            "the controller at the new address has an empty data directory; start it with the data directory that it used before the move"
        );
        Ok(())
    }

    async fn change(&self, change: ChangeMembers<NodeId, BasicNode>) -> Result<(), MemberError> {
        let deadline = Instant::now() + self.timeout;
        // Membership entries take the timestamp of the previous entry, so commit an empty batch first. If that fails, the change
        // proceeds anyway.
        let _ = timeout_at(deadline, self.proposer.propose(None, &[])).await;
        loop {
            let changed = self.peers.core.change_membership(change.clone(), false);
            let Ok(changed) = timeout_at(deadline, changed).await else {
                return Err(MemberError::TimedOut(String::from(
                    "the membership change is not committed yet; check its progress with `drigs cluster status`",
                )));
            };
            match changed {
                Ok(_) => return Ok(()),
                Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward)))
                    if is_transient(&forward) && Instant::now() < deadline =>
                {
                    sleep(RETRY_DELAY).await;
                }
                Err(error) => return Err(refusal(error)),
            }
        }
    }
}

fn is_joint(metrics: &Metrics) -> bool {
    metrics.membership_config.membership().get_joint_config().len() > 1
}

fn refuse<T>(reason: String) -> Result<T, MemberError> {
    Err(MemberError::Refused(reason))
}

fn refusal(error: RaftError<Types, ClientWriteError<Types>>) -> MemberError {
    match error {
        RaftError::Fatal(_) => MemberError::Shutdown,
        RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => {
            NotLeader { leader: forward.leader_id }.into()
        }
        RaftError::APIError(ClientWriteError::ChangeMembershipError(
            ChangeMembershipError::InProgress(_),
        )) => MemberError::Busy,
        RaftError::APIError(error) => MemberError::Refused(error.to_string()),
    }
}
