//! The messages with which the nodes of a gang store one snapshot and one set of artifacts.

use uuid::Uuid;

use drigs_core::model::{AttemptId, BlobHash, BlobKind, Millis, Timestamp};

/// Maximum size of a [note](Exchange::note).
pub const MAX_NOTE_BYTES: usize = 64 << 10;

/// A node's request to post its note and read the [`Board`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Exchange {
    pub worker: Uuid,
    pub attempt: AttemptId,
    /// The node's whole state, which only workers interpret. An empty note leaves the previous one.
    pub note: bytes::Bytes,
}

/// What the leader knows about the uploads of an attempt's nodes. Their notes never enter the Raft log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Board {
    /// The cluster's time.
    pub now: Timestamp,
    /// One for each node, in order.
    pub peers: Vec<Peer>,
    /// The trees of the task's snapshot, which may be that of an earlier attempt.
    pub snapshot: Vec<NodeRoot>,
    /// How many snapshots this attempt has committed.
    pub snapshot_sequence: u64,
    /// How often this attempt has committed its artifacts.
    pub artifacts_sequence: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Peer {
    /// Empty if this leader has none.
    pub note: bytes::Bytes,
    /// The time since the note was last posted.
    pub age: Millis,
    pub has_ended: bool,
    pub has_succeeded: bool,
    /// See [`BlobKey::part`](drigs_core::model::BlobKey::part).
    pub checkpoint_part: Option<BlobHash>,
    pub artifacts_part: Option<BlobHash>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeRoot {
    pub node: u32,
    pub root: BlobHash,
}

/// A worker's request for a [`GangCommit`](drigs_core::model::GangCommit).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GangRoots {
    pub worker: Uuid,
    pub attempt: AttemptId,
    pub kind: BlobKind,
    pub roots: Vec<NodeRoot>,
    pub sequence: u64,
    /// Whether the trees have the attempt's final state.
    pub is_final: bool,
}
