use serde::{Deserialize, Serialize};

use crate::model::{Bytes, Epoch, GpuUuid, MilliCpus, TaskId, WorkerId};

/// The resources that one attempt holds on one worker. An attempt has one slice per worker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slice {
    pub worker: WorkerId,
    /// The worker epoch that the slice was planned for. The slice is void in later epochs.
    pub epoch: Epoch,
    pub cpus: MilliCpus,
    pub memory: Bytes,
    pub gpus: Vec<GpuGrant>,
    /// The worker runs the ranks `first_rank..first_rank + ranks`.
    pub first_rank: u32,
    pub ranks: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuGrant {
    pub gpu: GpuUuid,
    /// The VRAM allocated on a shared GPU, or `None` for exclusive use.
    pub share: Option<Bytes>,
}

/// The scheduler's decision to run a task's next attempt on `slices`. Applied atomically.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    pub task: TaskId,
    pub slices: Vec<Slice>,
    /// Queues the attempt on the worker, where it holds no resources until another attempt of its job ends. This saves a round
    /// trip between short tasks.
    pub prefetch: bool,
}
