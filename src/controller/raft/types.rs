//! Type configuration and aliases for openraft.

use bytes::Bytes;
use openraft::type_config::alias;

use drigs_core::state::Outcome;

/// A controller's ID, chosen by the operator and never reused.
pub type NodeId = u64;

openraft::declare_raft_types!(
    /// openraft's type parameters. Each log entry holds an encoded [`Batch`](drigs_core::state::Batch) of commands, and applying it
    /// returns one outcome per command.
    ///
    /// As in standard Raft, a term has at most one leader. Workers and fencing tokens rely on that to reject stale leaders.
    pub Types:
        D = Encoded,
        R = Outcomes,
        NodeId = NodeId,
        Node = openraft::BasicNode,
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, NodeId>,
        AsyncRuntime = openraft_rt_tokio::TokioRuntime,
);

/// A batch of commands in its stored and wire encoding. Only the state machine decodes it.
#[derive(Clone, PartialEq, Eq, derive_more::Debug, derive_more::Display)]
#[debug("{} bytes", self.0.len())]
#[display("{} bytes", self.0.len())]
pub struct Encoded(pub Bytes);

/// The result of applying one log entry: the outcome of each of its commands. Empty for Raft's no-op and membership entries.
#[derive(Debug, Default)]
pub struct Outcomes(pub Vec<Outcome>);

pub type CommittedLeader = alias::CommittedLeaderIdOf<Types>;
pub type Entry = alias::EntryOf<Types>;
pub type Instant = alias::InstantOf<Types>;
pub type LogId = alias::LogIdOf<Types>;
pub type Membership = openraft::Membership<NodeId, openraft::BasicNode>;
pub type Metrics = openraft::RaftMetrics<Types>;
pub type SnapshotMeta = alias::SnapshotMetaOf<Types>;
pub type Snapshot = alias::SnapshotOf<Types, crate::store::Snapshot>;
pub type StoredMembership = alias::StoredMembershipOf<Types>;
pub type Vote = alias::VoteOf<Types>;
