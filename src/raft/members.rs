//! Membership changes and leadership transfer.

mod address_check;
mod successor;
mod unfinished;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use openraft::{
    BasicNode, ChangeMembers,
    async_runtime::Instant as _,
    errors::{ChangeMembershipError, ClientWriteError, RaftError},
};
use tokio::{
    sync::MutexGuard,
    time::{Instant, sleep, timeout, timeout_at},
};

pub(super) use self::{address_check::AddressCheck, unfinished::finish_changes};
use crate::raft::{
    MemberError, NodeId, NotLeader, Raft,
    proposer::{RETRY_DELAY, is_transient},
    status::{matched, voters},
    types::{Metrics, Types},
};

/// Time allowed for the target of a leadership transfer to become the leader.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum replication lag, in log entries, at which a learner may become a voter.
const MAX_PROMOTION_LAG: u64 = 256;
const PEER_TIMEOUT: Duration = Duration::from_secs(2);
/// Time that a membership change waits for the previous one. Shorter than the client's timeout.
const LOCK_TIMEOUT: Duration = Duration::from_secs(4);
/// A controller counts as unreachable after this many maximum election timeouts without contact.
pub(super) const UNREACHABLE_AFTER: u32 = 3;

impl Raft {
    pub(super) async fn hand_over(&self, to: Option<NodeId>) -> Result<(), MemberError> {
        let metrics = self.leader_metrics()?;
        let to = match to {
            Some(to) if to == self.inner.id => return Ok(()),
            Some(to) if !voters(&metrics).contains(&to) => {
                return Err(MemberError::Refused(format!("controller {to} is not a voter")));
            }
            Some(to) if !self.responds(&metrics, to).await => {
                return Err(MemberError::Refused(format!(
                    "cannot transfer leadership: controller {to} does not answer"
                )));
            }
            Some(to) => to,
            None => self.successor(&metrics).await?,
        };
        let mut leadership = self.leadership();
        self.inner.core.trigger().transfer_leader(to).await.map_err(|_| MemberError::Shutdown)?;
        let taken = leadership.wait_for(|now| !now.is_me && now.leader.is_some());
        let taken = tokio::select! {
            taken = timeout(TRANSFER_TIMEOUT, taken) => taken,
            () = self.until_unreachable(&metrics, to) => {
                return Err(MemberError::TimedOut(format!("controller {to} became unreachable during the leadership transfer")));
            }
        };
        match taken {
            Ok(Ok(now)) => match now.leader {
                Some(other) if other != to => Err(MemberError::TimedOut(format!(
                    "controller {other} became the leader instead of controller {to}"
                ))),
                Some(_) | None => Ok(()),
            },
            Ok(Err(_)) => Err(MemberError::Shutdown),
            Err(_) => Err(MemberError::TimedOut(format!(
                "leadership transfer to controller {to} timed out"
            ))),
        }
    }

    /// Adds a controller as a learner, which replicates the log but does not vote.
    pub(super) async fn let_in(&self, id: NodeId, address: String) -> Result<(), MemberError> {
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
        if known.is_none() && self.inner.shared.was_removed(id) {
            return refuse(format!(
                "controller {id} was removed, and IDs cannot be reused: start the new controller with an empty data directory and an ID above {}",
                self.highest_id()
            ));
        }
        if let Some((other, node)) =
            membership.nodes().find(|(it, node)| **it != id && node.addr == address)
        {
            return refuse(format!("controller {other} is already at {}", node.addr));
        }
        let waiting = membership.learner_ids().find(|it| *it != id);
        if let Some(other) = waiting.filter(|_| known.is_none()) {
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
    pub(super) async fn give_vote(&self, id: NodeId) -> Result<(), MemberError> {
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

    /// Replaces voter `old` with learner `new` in one change. The number of voters never grows, so a failure of `new` cannot cost
    /// the quorum.
    pub(super) async fn put_in_place(&self, old: NodeId, new: NodeId) -> Result<(), MemberError> {
        let (_guard, metrics) = self.begin_change().await?;
        let mut rest = voters(&metrics);
        let newcomer_votes = rest.contains(&new);
        if !rest.remove(&old) {
            return match newcomer_votes && self.inner.shared.was_removed(old) {
                true => Ok(()),
                false => refuse(format!("controller {old} is not a voter")),
            };
        }
        if !newcomer_votes {
            self.check_caught_up(&metrics, new)?;
        }
        rest.insert(new);
        let when = format!("with controller {new} replacing {old}");
        self.check_quorum(&metrics, &rest, &when).await?;
        if old == self.inner.id {
            return self.defer_to_next_leader().await;
        }
        self.change(ChangeMembers::ReplaceAllVoters(rest)).await
    }

    fn check_caught_up(&self, metrics: &Metrics, id: NodeId) -> Result<(), MemberError> {
        if metrics.membership_config.membership().get_node(&id).is_none() {
            return refuse(format!("there is no controller {id}; add it with `drigs cluster add`"));
        }
        let replicated = matched(metrics, id).filter(|_| self.is_reachable(metrics, id));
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

    pub(super) async fn take_out(&self, id: NodeId) -> Result<(), MemberError> {
        let (_guard, metrics) = self.begin_change().await?;
        if metrics.membership_config.membership().get_node(&id).is_none() {
            // A repeated removal succeeds, because the first reply may have been lost.
            return match self.inner.shared.was_removed(id) {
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
        if id == self.inner.id {
            return self.defer_to_next_leader().await;
        }
        self.change(ChangeMembers::RemoveVoters(BTreeSet::from([id]))).await
    }

    /// Transfers leadership and returns `NotLeader`, so that the next leader removes this controller.
    async fn defer_to_next_leader(&self) -> Result<(), MemberError> {
        self.hand_over(None).await?;
        let leader = self.leadership().borrow().leader;
        Err(NotLeader { leader }.into())
    }

    /// Changes the address of a controller that has moved with its data.
    pub(super) async fn move_to(&self, id: NodeId, address: String) -> Result<(), MemberError> {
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

    /// Takes the membership lock and completes any change that an earlier leader left unfinished. Waits for the lock, because a
    /// client may send the same request through two controllers.
    async fn begin_change(&self) -> Result<(MutexGuard<'_, ()>, Metrics), MemberError> {
        let guard = timeout(LOCK_TIMEOUT, self.inner.membership_lock.lock()).await;
        let guard = guard.map_err(|_| MemberError::Busy)?;
        let metrics = self.leader_metrics()?;
        if !unfinished::is_joint(&metrics) {
            return Ok((guard, metrics));
        }
        self.finish_change().await?;
        Ok((guard, self.leader_metrics()?))
    }

    /// Fails unless a majority of `voters` reply to a probe. Heartbeats are not enough: they miss a recent crash, and a new
    /// leader has none yet.
    async fn check_quorum(
        &self,
        metrics: &Metrics,
        voters: &BTreeSet<NodeId>,
        when: &str,
    ) -> Result<(), MemberError> {
        let probes =
            voters.iter().map(async |id| *id == self.inner.id || self.responds(metrics, *id).await);
        let answers = futures::future::join_all(probes).await;
        let reachable = answers.into_iter().filter(|answers| *answers).count();
        match reachable > voters.len() / 2 {
            true => Ok(()),
            false => refuse(format!(
                "{when}, only {reachable} of {} voters would be reachable, leaving no majority",
                voters.len()
            )),
        }
    }

    fn highest_id(&self) -> NodeId {
        self.inner.shared.stored().members_ever.last().copied().unwrap_or(0)
    }

    /// Whether controller `id` has recently replied to this leader.
    pub(super) fn is_reachable(&self, metrics: &Metrics, id: NodeId) -> bool {
        let acks = metrics.heartbeat.as_ref().and_then(|acks| acks.get(&id).copied().flatten());
        let max_silence = UNREACHABLE_AFTER * self.inner.election_max;
        id == self.inner.id || acks.is_some_and(|at| at.into_inner().elapsed() < max_silence)
    }

    pub(super) fn leader_metrics(&self) -> Result<Metrics, MemberError> {
        let leadership = self.leadership().borrow().clone();
        match leadership.is_me {
            true => Ok(self.metrics()),
            false => Err(NotLeader { leader: leadership.leader }.into()),
        }
    }

    pub(super) fn most_caught_up(&self, metrics: &Metrics) -> Option<NodeId> {
        let matched = |id: &NodeId| matched(metrics, *id);
        let others = voters(metrics).into_iter().filter(|id| *id != self.inner.id);
        others.max_by_key(|id| (self.is_reachable(metrics, *id), matched(id)))
    }

    async fn invite(&self, id: NodeId, address: &str, is_member: bool) -> anyhow::Result<()> {
        let cluster_id = self.cluster_id();
        let mut peer = self.inner.network.peer(id, address)?;
        let found = peer.probe_with_retry(PEER_TIMEOUT).await?;
        let same_cluster = found.cluster_id == cluster_id;
        anyhow::ensure!(
            found.cluster_id.is_empty() || same_cluster,
            "the controller belongs to cluster {}. Start it with an empty data directory, and list this cluster's controllers and itself in --peers",
            found.cluster_id
        );
        // A controller stores the cluster ID before it becomes a member, so a member without the ID has lost data.
        anyhow::ensure!(
            same_cluster || !is_member,
            "the controller has lost its data since it was added. Run `drigs cluster remove {id}`, start it with an empty data directory and a new ID, then run `drigs cluster add`"
        );
        anyhow::ensure!(
            found.empty || is_member,
            "the controller already has data: start it with an empty data directory"
        );
        let level = self.read(|state| state.counters.feature_level);
        // Versions that do not report a feature level support level 1.
        anyhow::ensure!(
            found.feature_level.max(1) >= level,
            "the controller runs version {}, which supports feature level {}, but the cluster is at level {level}: upgrade it first",
            found.version,
            found.feature_level
        );
        peer.join(&cluster_id, PEER_TIMEOUT).await?;
        Ok(())
    }

    /// Verifies that controller `id`, with its data, is listening at `address`.
    async fn verify_address(&self, id: NodeId, address: &str) -> anyhow::Result<()> {
        let mut peer = self.inner.network.peer(id, address)?;
        let found = peer.probe_with_retry(PEER_TIMEOUT).await?;
        anyhow::ensure!(
            found.cluster_id == self.cluster_id(),
            "the controller at that address does not belong to this cluster"
        );
        anyhow::ensure!(!found.empty, "the controller at that address has an empty data directory");
        Ok(())
    }

    async fn change(&self, change: ChangeMembers<NodeId, BasicNode>) -> Result<(), MemberError> {
        let deadline = Instant::now() + self.inner.timeout;
        // Membership entries take the timestamp of the previous entry, so commit an empty batch first. If that fails, the change
        // proceeds anyway.
        let _ = timeout_at(deadline, self.inner.proposer.propose(None, &[])).await;
        loop {
            let changed = self.inner.core.change_membership(change.clone(), false);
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
