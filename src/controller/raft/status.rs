//! Status of a Raft replica, for operators.

use std::collections::BTreeSet;

use openraft::ServerState;

use crate::raft::{NodeId, types::Metrics};
use drigs_client::api::{ClusterView, MemberView};
use drigs_core::model::{Collect as _, lineage};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    pub id: NodeId,
    /// The cluster ID, which is empty until this replica joins a cluster.
    pub cluster_id: String,
    pub role: Role,
    pub term: u64,
    pub leader: Option<NodeId>,
    pub last_log: Option<u64>,
    /// Term of the last log entry.
    pub last_log_term: Option<u64>,
    /// Total size of the log entries, in bytes.
    pub log_bytes: u64,
    pub applied: Option<u64>,
    /// Index of the last log entry whose changes are synced to the state database. Entries up to it are not needed after a crash.
    pub snapshot: Option<u64>,
    pub purged: Option<u64>,
    /// Running hash of all applied log entries. It is equal on all replicas that have applied the log up to the same index.
    pub state_hash: String,
    /// Two [feature levels](drigs_core::level): the one that the cluster uses, and the highest that this replica supports.
    pub feature_levels: (u32, u32),
    pub members: Vec<Member>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Leader,
    Follower,
    Candidate,
    Learner,
    Stopped,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    pub id: NodeId,
    pub address: String,
    pub voter: bool,
    /// Whether the member recently replied to the leader. `None` if this status comes from a follower.
    pub reachable: Option<bool>,
    /// Index of the last log entry replicated to the member. `None` if this status comes from a follower.
    pub matched: Option<u64>,
    pub lag: Option<u64>,
}

impl From<Status> for ClusterView {
    fn from(status: Status) -> Self {
        let view = |member: Member| {
            let own = member.id == status.id;
            let role = match (Some(member.id) == status.leader, member.voter) {
                (true, _) => "LEADER",
                (false, true) => "VOTER",
                (false, false) => "LEARNER",
            };
            MemberView {
                id: member.id,
                address: member.address,
                role: role.to_owned(),
                reachable: member.reachable,
                matched: member.matched,
                lag: member.lag,
                applied: status.applied.filter(|_| own),
                state_hash: own.then(|| status.state_hash.clone()),
                version: own.then(|| env!("CARGO_PKG_VERSION").to_owned()),
                feature_level: own.then_some(status.feature_levels.1),
            }
        };
        ClusterView {
            cluster_id: status.cluster_id.clone(),
            answered_by: status.id,
            leader: status.leader,
            term: status.term,
            generation: lineage::generation(&status.cluster_id),
            last_log: status.last_log,
            last_log_term: status.last_log_term,
            feature_level: status.feature_levels.0,
            members: status.members.clone().into_iter().map(view).collect(),
            waits_for: None,
            spares: Vec::new(),
        }
    }
}

impl Status {
    /// Returns the members that do not answer the leader. A follower knows none.
    pub(crate) fn unreachable(&self) -> BTreeSet<NodeId> {
        self.members.iter().filter(|it| it.reachable == Some(false)).map(|it| it.id).into_set()
    }
}

impl Role {
    pub fn name(self) -> &'static str {
        match self {
            Role::Leader => "LEADER",
            Role::Follower => "FOLLOWER",
            Role::Candidate => "CANDIDATE",
            Role::Learner => "LEARNER",
            Role::Stopped => "STOPPED",
        }
    }
}

impl From<ServerState> for Role {
    fn from(state: ServerState) -> Self {
        match state {
            ServerState::Leader => Role::Leader,
            ServerState::Follower => Role::Follower,
            ServerState::Candidate => Role::Candidate,
            ServerState::Learner => Role::Learner,
            ServerState::Shutdown => Role::Stopped,
        }
    }
}

/// Formats a state hash as hexadecimal.
pub(super) fn hex_hash(hash: &[u8; 32]) -> String {
    blake3::Hash::from_bytes(*hash).to_hex().to_string()
}

pub(super) fn voters(metrics: &Metrics) -> BTreeSet<NodeId> {
    metrics.membership_config.membership().voter_ids().into_set()
}

/// Returns the index of the last log entry replicated to controller `id`.
pub(super) fn matched(metrics: &Metrics, id: NodeId) -> Option<u64> {
    let progress = metrics.replication.as_ref()?.get(&id)?.as_ref()?;
    Some(progress.index)
}
