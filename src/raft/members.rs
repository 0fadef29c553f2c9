//! Membership changes and leadership transfer.

mod successor;
mod unfinished;
mod unfound;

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

pub(super) use self::{unfinished::finish_changes, unfound::Unfound};
use crate::raft::{
    MemberError, NodeId, NotLeader, Raft,
    proposer::{MOMENT, is_momentary},
    status::{matched, voters},
    types::{Metrics, Types},
};

/// Time allowed for the target of a leadership transfer to become the leader.
const HAND_OVER: Duration = Duration::from_secs(3);
/// Maximum replication lag, in log entries, at which a learner may become a voter.
const CLOSE_ENOUGH: u64 = 256;
const PEER_PATIENCE: Duration = Duration::from_secs(2);
/// Time that a membership change waits for the previous one. Shorter than the client's timeout.
const TURN: Duration = Duration::from_secs(4);
/// A controller counts as unreachable after this many maximum election timeouts without contact.
pub(super) const LATELY: u32 = 3;

impl Raft {
    pub(super) async fn hand_over(&self, to: Option<NodeId>) -> Result<(), MemberError> {
        let metrics = self.leading()?;
        let to = match to {
            Some(to) if to == self.inner.id => return Ok(()),
            Some(to) if !voters(&metrics).contains(&to) => {
                return Err(MemberError::Refused(format!("controller {to} is not a voter")));
            }
            Some(to) if !self.answers(&metrics, to).await => {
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
            taken = timeout(HAND_OVER, taken) => taken,
            () = self.until_gone(&metrics, to) => {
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
        let (_only, metrics) = self.begin_change().await?;
        let membership = metrics.membership_config.membership();
        let known = membership.get_node(&id).cloned();
        if let Some(known) = known.as_ref().filter(|known| known.addr != address) {
            let there = &known.addr;
            return refuse(format!(
                "controller {id} is already a member at {there}; to change its address, run `drigs cluster move {id} {address}`"
            ));
        }
        if voters(&metrics).contains(&id) {
            return Ok(());
        }
        if known.is_none() && self.inner.shared.was_removed(id) {
            return refuse(format!(
                "controller {id} was removed, and IDs cannot be reused: start the new controller with an empty data directory and an ID above {}",
                self.highest_number()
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
        reached.map_err(|why| {
            MemberError::Refused(format!("cannot add controller {id} at {address}: {why}"))
        })?;
        if known.is_none() {
            let nodes = BTreeMap::from([(id, BasicNode { addr: address })]);
            self.change(ChangeMembers::AddNodes(nodes)).await?;
        }
        Ok(())
    }

    /// Promotes a learner that has caught up to a voter.
    pub(super) async fn give_vote(&self, id: NodeId) -> Result<(), MemberError> {
        let (_only, metrics) = self.begin_change().await?;
        let mut voters = voters(&metrics);
        if voters.contains(&id) {
            return Ok(());
        }
        self.must_have_caught_up(&metrics, id)?;
        voters.insert(id);
        self.needs_majority(&metrics, &voters, &format!("with controller {id}")).await?;
        self.change(ChangeMembers::AddVoterIds(BTreeSet::from([id]))).await
    }

    /// Replaces voter `old` with learner `new` in one change. The number of voters never grows, so a failure of `new` cannot cost
    /// the quorum.
    pub(super) async fn put_in_place(&self, old: NodeId, new: NodeId) -> Result<(), MemberError> {
        let (_only, metrics) = self.begin_change().await?;
        let mut rest = voters(&metrics);
        let newcomer_votes = rest.contains(&new);
        if !rest.remove(&old) {
            return match newcomer_votes && self.inner.shared.was_removed(old) {
                true => Ok(()),
                false => refuse(format!("controller {old} is not a voter")),
            };
        }
        if !newcomer_votes {
            self.must_have_caught_up(&metrics, new)?;
        }
        rest.insert(new);
        let when = format!("with controller {new} replacing {old}");
        self.needs_majority(&metrics, &rest, &when).await?;
        if old == self.inner.id {
            return self.leave_it_to_another().await;
        }
        self.change(ChangeMembers::ReplaceAllVoters(rest)).await
    }

    fn must_have_caught_up(&self, metrics: &Metrics, id: NodeId) -> Result<(), MemberError> {
        if metrics.membership_config.membership().get_node(&id).is_none() {
            return refuse(format!("there is no controller {id}; add it with `drigs cluster add`"));
        }
        let has = matched(metrics, id).filter(|_| self.is_reachable(metrics, id));
        let Some(has) = has else {
            return refuse(format!("controller {id} is unreachable and cannot become a voter"));
        };
        let lacks = metrics.last_log_index.unwrap_or(0).saturating_sub(has);
        if lacks > CLOSE_ENOUGH {
            return refuse(format!(
                "controller {id} is {lacks} log entries behind; it must catch up before it can vote"
            ));
        }
        Ok(())
    }

    pub(super) async fn take_out(&self, id: NodeId) -> Result<(), MemberError> {
        let (_only, metrics) = self.begin_change().await?;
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
        self.needs_majority(&metrics, &rest, &format!("without controller {id}")).await?;
        if id == self.inner.id {
            return self.leave_it_to_another().await;
        }
        self.change(ChangeMembers::RemoveVoters(BTreeSet::from([id]))).await
    }

    /// Transfers leadership and returns `NotLeader`, so that the next leader removes this controller.
    async fn leave_it_to_another(&self) -> Result<(), MemberError> {
        self.hand_over(None).await?;
        let leader = self.leadership().borrow().leader;
        Err(NotLeader { leader }.into())
    }

    /// Changes the address of a controller that has moved with its data.
    pub(super) async fn move_to(&self, id: NodeId, address: String) -> Result<(), MemberError> {
        let (_only, metrics) = self.begin_change().await?;
        let membership = metrics.membership_config.membership();
        let Some(known) = membership.get_node(&id) else {
            return refuse(format!("there is no controller {id}"));
        };
        if known.addr == address {
            return Ok(());
        }
        let moved = self.recognize(id, &address).await;
        moved.map_err(|why| {
            MemberError::Refused(format!("controller {id} is not at {address}: {why}"))
        })?;
        let nodes = BTreeMap::from([(id, BasicNode { addr: address })]);
        self.change(ChangeMembers::SetNodes(nodes)).await
    }

    /// Takes the membership lock and completes any change that an earlier leader left unfinished. Waits for the lock, because a
    /// client may send the same request through two controllers.
    async fn begin_change(&self) -> Result<(MutexGuard<'_, ()>, Metrics), MemberError> {
        let only = timeout(TURN, self.inner.changing.lock()).await;
        let only = only.map_err(|_| MemberError::Busy)?;
        let metrics = self.leading()?;
        if !unfinished::is_unfinished(&metrics) {
            return Ok((only, metrics));
        }
        self.finish_change().await?;
        Ok((only, self.leading()?))
    }

    /// Fails unless a majority of `voters` reply to a probe. Heartbeats are not enough: they miss a recent crash, and a new
    /// leader has none yet.
    async fn needs_majority(
        &self,
        metrics: &Metrics,
        voters: &BTreeSet<NodeId>,
        when: &str,
    ) -> Result<(), MemberError> {
        let asking =
            voters.iter().map(async |id| *id == self.inner.id || self.answers(metrics, *id).await);
        let answers = futures::future::join_all(asking).await;
        let reachable = answers.into_iter().filter(|answers| *answers).count();
        match reachable > voters.len() / 2 {
            true => Ok(()),
            false => refuse(format!(
                "{when}, only {reachable} of {} voters would be reachable, leaving no majority",
                voters.len()
            )),
        }
    }

    fn highest_number(&self) -> NodeId {
        self.inner.shared.stored().members_ever.last().copied().unwrap_or(0)
    }

    /// Whether controller `id` has recently replied to this leader.
    pub(super) fn is_reachable(&self, metrics: &Metrics, id: NodeId) -> bool {
        let heard = metrics.heartbeat.as_ref().and_then(|heard| heard.get(&id).copied().flatten());
        let lately = LATELY * self.inner.election_max;
        id == self.inner.id || heard.is_some_and(|at| at.into_inner().elapsed() < lately)
    }

    pub(super) fn leading(&self) -> Result<Metrics, MemberError> {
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

    async fn invite(&self, id: NodeId, address: &str, was_let_in: bool) -> anyhow::Result<()> {
        let cluster_id = self.cluster_id();
        let mut peer = self.inner.network.peer(id, address)?;
        let found = peer.probe_patiently(PEER_PATIENCE).await?;
        let ours = found.cluster_id == cluster_id;
        anyhow::ensure!(
            found.cluster_id.is_empty() || ours,
            "the controller belongs to cluster {}. Start it with an empty data directory, and list this cluster's controllers and itself in --peers",
            found.cluster_id
        );
        // A controller stores the cluster ID before it becomes a member, so a member without the ID has lost data.
        anyhow::ensure!(
            ours || !was_let_in,
            "the controller has lost its data since it was added. Run `drigs cluster remove {id}`, start it with an empty data directory and a new ID, then run `drigs cluster add`"
        );
        anyhow::ensure!(
            found.empty || was_let_in,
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
        peer.join(&cluster_id, PEER_PATIENCE).await?;
        Ok(())
    }

    /// Verifies that controller `id`, with its data, is listening at `address`.
    async fn recognize(&self, id: NodeId, address: &str) -> anyhow::Result<()> {
        let mut peer = self.inner.network.peer(id, address)?;
        let found = peer.probe_patiently(PEER_PATIENCE).await?;
        anyhow::ensure!(
            found.cluster_id == self.cluster_id(),
            "the controller at that address does not belong to this cluster"
        );
        anyhow::ensure!(!found.empty, "the controller at that address has an empty data directory");
        Ok(())
    }

    async fn change(&self, change: ChangeMembers<NodeId, BasicNode>) -> Result<(), MemberError> {
        let deadline = Instant::now() + self.inner.patience;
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
                    if is_momentary(&forward) && Instant::now() < deadline =>
                {
                    sleep(MOMENT).await;
                }
                Err(error) => return Err(refusal(error)),
            }
        }
    }
}

fn refuse<T>(why: String) -> Result<T, MemberError> {
    Err(MemberError::Refused(why))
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
