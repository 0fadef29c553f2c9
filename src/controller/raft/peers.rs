//! Reachability of the other members, and leadership transfer to one of them.

use std::{collections::BTreeSet, time::Duration};

use openraft::async_runtime::{Instant as _, WatchReceiver as _};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use crate::raft::{
    Leadership, MemberError, NodeId, NotLeader,
    network::Network,
    state_machine::{Core, addresses},
    status::{matched, voters},
    types::Metrics,
};
use drigs_client::rpc::proto::ProbeRequest;
use drigs_core::model::Sort as _;

/// This controller's view of the other members.
#[derive(Clone)]
pub struct Peers {
    /// ID of this controller.
    pub id: NodeId,
    pub core: Core,
    pub network: Network,
    pub leadership: watch::Receiver<Leadership>,
    /// Time without contact after which a controller counts as unreachable.
    pub max_silence: Duration,
}

/// Time allowed for the target of a leadership transfer to become the leader.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout of a probe that checks whether a controller is alive.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which the leader checks, during a leadership transfer, that its successor is still reachable.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

impl Peers {
    pub fn metrics(&self) -> Metrics {
        self.core.metrics().borrow_watched().clone()
    }

    /// Returns openraft's metrics if this controller is the leader, and `NotLeader` otherwise.
    pub fn leader_metrics(&self) -> Result<Metrics, MemberError> {
        let leadership = self.leadership.borrow().clone();
        match leadership.is_me {
            true => Ok(self.metrics()),
            false => Err(NotLeader { leader: leadership.leader }.into()),
        }
    }

    /// Returns the ID and address of every other member.
    pub fn others(&self, metrics: &Metrics) -> Vec<(NodeId, String)> {
        addresses(metrics.membership_config.membership()).filter(|(id, _)| *id != self.id).collect()
    }

    /// Whether controller `id` has recently replied to this leader.
    pub fn is_reachable(&self, metrics: &Metrics, id: NodeId) -> bool {
        let acks = metrics.heartbeat.as_ref().and_then(|acks| acks.get(&id).copied().flatten());
        id == self.id || acks.is_some_and(|at| at.into_inner().elapsed() < self.max_silence)
    }

    pub fn most_caught_up(&self, metrics: &Metrics) -> Option<NodeId> {
        let matched = |id: &NodeId| matched(metrics, *id);
        let others = voters(metrics).into_iter().filter(|id| *id != self.id);
        others.max_by_key(|id| (self.is_reachable(metrics, *id), matched(id)))
    }

    pub async fn transfer_leadership(&self, to: Option<NodeId>) -> Result<(), MemberError> {
        let metrics = self.leader_metrics()?;
        let to = match to {
            Some(to) if to == self.id => return Ok(()),
            Some(to) if !voters(&metrics).contains(&to) => {
                return Err(MemberError::Refused(format!(
                    "controller {to} is not a voter, so it cannot become the leader"
                )));
            }
            Some(to) if !self.responds(&metrics, to).await => {
                return Err(MemberError::Refused(format!(
                    "cannot transfer leadership: controller {to} does not answer"
                )));
            }
            Some(to) => to,
            None => self.successor(&metrics).await?,
        };
        let mut leadership = self.leadership.clone();
        self.core.trigger().transfer_leader(to).await.map_err(|_| MemberError::Shutdown)?;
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

    /// Chooses the next leader: the most up-to-date of the other voters that reply to a probe.
    pub async fn successor(&self, metrics: &Metrics) -> Result<NodeId, MemberError> {
        let rank = |id: &NodeId| (self.is_reachable(metrics, *id), matched(metrics, *id));
        let mut others: Vec<NodeId> =
            voters(metrics).into_iter().filter(|id| *id != self.id).collect();
        others.order_by_key(|id| std::cmp::Reverse(rank(id)));
        for id in others {
            if self.responds(metrics, id).await {
                return Ok(id);
            }
        }
        Err(MemberError::Refused(String::from("no other voter is reachable to become the leader")))
    }

    /// Returns once controller `id` fails a liveness probe. Used to stop waiting for a leadership transfer whose target has died.
    async fn until_unreachable(&self, metrics: &Metrics, id: NodeId) {
        loop {
            sleep(CHECK_INTERVAL).await;
            if !self.responds(metrics, id).await {
                return;
            }
        }
    }

    async fn responds(&self, metrics: &Metrics, id: NodeId) -> bool {
        self.count_alive(metrics, &BTreeSet::from([id])).await == 1
    }

    /// Returns how many of the given controllers reply to a probe. If this controller is among them, it counts as alive.
    pub async fn count_alive(&self, metrics: &Metrics, members: &BTreeSet<NodeId>) -> usize {
        let mut others = self.others(metrics);
        others.retain(|(id, _)| members.contains(id));
        let replies = self.network.probe_all(others, ProbeRequest::default(), PROBE_TIMEOUT).await;
        replies.len() + usize::from(members.contains(&self.id))
    }
}
