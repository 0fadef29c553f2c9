//! The inputs and the result of a scheduling round.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use crate::model::{
    AttemptId, Bytes, GpuUuid, JobId, Millis, Placement, Timestamp, WaitReason, Worker, WorkerId,
};

/// Scheduler inputs that are known only to the leader, and are not part of the replicated state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct View {
    pub now: Timestamp,
    /// Workers with a live connection to this leader. Only these receive placements.
    pub in_touch: BTreeSet<WorkerId>,
    /// Unhealthy workers, each with the reason. They receive no placements.
    pub unwell: BTreeMap<WorkerId, String>,
    /// Start of this leadership. With `lease`, `explain` uses it to predict when an attempt is marked lost.
    pub leading_since: Timestamp,
    pub lease: Millis,
    /// Measured VRAM usage of each GPU. For a GPU without a measurement, only the declared shares count.
    pub vram: Arc<BTreeMap<GpuUuid, MeasuredVram>>,
}

/// VRAM in use on one GPU.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MeasuredVram {
    /// VRAM used by this cluster's attempts, as far as it can be attributed.
    pub ours: Bytes,
    /// VRAM used by foreign processes.
    pub others: Bytes,
    /// The part of the foreign VRAM (`others`) that a desktop session uses.
    pub desktop: Bytes,
    /// VRAM reserved by the driver.
    pub reserved: Bytes,
}

impl MeasuredVram {
    /// Returns the allocatable VRAM of a GPU with `total` VRAM, of which `allocated` is allocated. Excludes VRAM that foreign
    /// processes use, and VRAM that jobs use beyond their shares.
    pub fn left(self, total: Bytes, allocated: Bytes) -> Bytes {
        total - self.reserved - self.others - allocated.max(self.ours)
    }
}

impl View {
    pub(super) fn accepts_tasks(&self, id: WorkerId, worker: &Worker) -> bool {
        worker.is_ready() && !self.unwell.contains_key(&id)
    }
}

/// The result of a scheduling round, which the leader proposes as commands.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// New placements, in scheduling order. They must be applied in this order.
    pub placements: Vec<Placement>,
    /// Prefetched attempts to take back, because they are stalled on their worker.
    pub recalls: Vec<AttemptId>,
    /// Attempts to preempt.
    pub preemptions: Vec<AttemptId>,
    /// Number of jobs that still have waiting tasks, by reason. Jobs behind a blocked job of their subqueue share its reason.
    /// Jobs that the round did not reach within its budget are not counted.
    pub waiting: BTreeMap<WaitReason, usize>,
    /// The backfill reservation for the first job that does not fit.
    pub reserved: Option<Reserved>,
    /// The next time at which the plan may change without a state change, such as a begin time or the end of a backoff.
    pub next_change: Option<Timestamp>,
}

/// A backfill reservation: workers on which later jobs must not delay `job`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reserved {
    pub job: JobId,
    pub workers: Vec<WorkerId>,
    /// The job's latest start time, if all attempts that it waits for have a time limit.
    pub at: Option<Timestamp>,
}
