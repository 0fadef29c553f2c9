use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::model::{Bytes, Epoch, GpuUuid, JobId, MilliCpus, TaskId, WorkerId, is_default};

/// The CPUs, memory and GPUs that one attempt holds on one worker. A multi-node attempt has one such slice on each of its workers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slice {
    pub worker: WorkerId,
    /// The worker's epoch when these resources were allocated. The epoch is a counter that increases whenever the worker has lost
    /// all its jobs, as after a reboot. The allocation is valid only while the epoch stays the same.
    pub epoch: Epoch,
    pub cpus: MilliCpus,
    pub memory: Bytes,
    pub gpus: Vec<GpuGrant>,
    /// The lowest rank (process number in a distributed job) on this worker. The worker's other ranks follow consecutively.
    pub first_rank: u32,
    pub ranks: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuGrant {
    pub gpu: GpuUuid,
    /// The VRAM allocated on a shared GPU, or `None` for exclusive use.
    pub share: Option<Bytes>,
}

/// The scheduler's decision to run a task on specific workers with specific resources. Either all of the resources are allocated,
/// or none.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    pub task: TaskId,
    pub slices: Vec<Slice>,
    /// Whether the task is queued on a busy worker in advance. It waits there, holding no resources, until another task of the same
    /// job ends. This saves a round trip to the controller between short tasks.
    pub prefetch: bool,
    /// The job's [revision](crate::model::Job::revision) (its number of updates) when the scheduler planned this placement.
    #[serde(default, skip_serializing_if = "is_default")]
    pub revision: u32,
    /// The workers in `slices` without which the cluster could not run the task. The attempt gets no run lease on them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub pinned: BTreeSet<WorkerId>,
    /// The attempt's [lender](crate::model::Attempt::lender).
    #[serde(default, skip_serializing_if = "is_default")]
    pub lender: Option<JobId>,
}
