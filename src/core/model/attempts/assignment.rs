//! Assignments from the leader to a worker, and the worker's reports. Both always carry the complete state, so the next message
//! makes up for a lost one.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::model::{
    AllocatedNode, AttemptId, CommonProgress, Ending, Epoch, IdleGpuRule, InputTree, JobSpec,
    LostAfter, Millis, RenewalGrant, Room, Slice, StopReason, UserName,
};

/// A worker's desired state: all attempts that the leader has assigned to it. Attempts that are queued on the worker (prefetched)
/// are listed in the order in which they must start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Assignments {
    pub stamp: AssignmentStamp,
    pub orders: Vec<Assignment>,
    /// The minimum time without contact before the leader considers the worker unreachable.
    pub lease: Millis,
    /// The controllers that the worker may ask to renew its [run lease](crate::model::RunLease) while it cannot reach a leader.
    pub renewal: RenewalGrant,
}

/// The version of a worker's assignments. A worker rejects versions older than the last one that it accepted.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct AssignmentStamp {
    pub term: u64,
    /// Index of the last Raft log entry that the leader had applied when it computed this worker's assignments.
    pub index: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Assignment {
    pub attempt: AttemptId,
    pub slice: Slice,
    pub spec: Arc<JobSpec>,
    /// How long the attempt keeps running after its worker loses contact with the leader.
    pub lost_after: LostAfter,
    /// How long the attempt may execute without contact with any controller before the worker pauses it. Set only with fast
    /// failover. It also changes what happens when the leader has been unreachable for `lost_after`: the attempt is paused instead
    /// of stopped.
    pub run_lease: Option<Millis>,
    /// If set, the worker must stop the attempt.
    pub stop: Option<StopReason>,
    /// Whether the attempt is queued on the worker in advance. If so, it starts only when earlier attempts free their resources.
    pub prefetched: bool,
    /// This worker's index among the attempt's nodes.
    pub node: u32,
    pub nodes: u32,
    pub world_size: u32,
    /// The address at which rank 0 of a distributed job listens, so that the job's other processes can connect to it. `None` if the
    /// task is not distributed.
    pub master: Option<Master>,
    /// Whether this attempt dates from before the cluster was recovered or restored from a backup, or was reinstated. If so, it may
    /// already have run, so the worker must not start it. The worker only reports whether the attempt is running, has ended or is
    /// lost.
    pub begun: bool,
    /// The job's owner. Older controllers do not send this field.
    pub user: Option<UserName>,
    /// How long the attempt may leave its GPUs idle before it is warned or stopped, as set by the job's queue.
    pub idle_gpus: IdleGpuRule,
    /// All nodes of the attempt, in order. Empty unless the job has steps, or 2 to 64 nodes.
    pub node_list: Vec<AllocatedNode>,
    /// The inputs and checkpoints that a [preparation](AttemptId::is_preparation) reads into the worker's cache.
    pub read_ahead: Vec<InputTree>,
    /// See [`Attempt::is_coordinated`](crate::model::Attempt::is_coordinated).
    pub is_coordinated: bool,
    /// Set from the common start of a coordinated attempt on. Until then, its command must wait.
    pub common: Option<CommonProgress>,
    /// See [`Task::needed_room`](crate::model::Task::needed_room).
    pub needed_room: Option<Box<Room>>,
}

/// The rendezvous address at which rank 0 listens for the other ranks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Master {
    pub address: String,
    pub port: u16,
}

impl Master {
    /// The ports that DRIGS chooses from. They are below the kernel's ephemeral range and `torchrun`'s default.
    pub const PORTS: std::ops::Range<u16> = 20_000..29_400;
}

/// A worker's status report for one attempt. The worker keeps sending the report to the leader until the leader removes the attempt
/// from the worker's assignments.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AttemptReport {
    pub attempt: AttemptId,
    pub epoch: Epoch,
    pub phase: Phase,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Phase {
    Running,
    /// The job has ended by itself with this outcome, and the worker is uploading its results. The attempt still counts as running.
    Uploading(Ending),
    Ended(Ending),
}
