//! The inputs and the result of a scheduling round.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use crate::model::{
    AttemptId, Bytes, ForeignProgram, GpuUuid, JobId, Millis, Placement, Timestamp, UserName,
    WaitReason, Worker, WorkerId,
};

/// Scheduler inputs that are known only to the leader, and are not part of the replicated state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct View {
    pub now: Timestamp,
    /// Workers with a live connection to this leader. Only these receive placements.
    pub in_touch: BTreeSet<WorkerId>,
    /// Unhealthy workers, each with the reason. They receive no placements.
    pub unwell: BTreeMap<WorkerId, String>,
    /// Workers that take only [cleanup jobs](crate::model::JobSpec::CLEANUP_LABEL), each with the reason.
    pub low_disk: BTreeMap<WorkerId, String>,
    /// The workers that take only cleanup jobs from a user, whose output files fill their disks. Each has the reason.
    pub full_for: BTreeMap<UserName, BTreeMap<WorkerId, String>>,
    /// Time at which this controller became the leader. `drigs explain` uses it to predict when an attempt on an unreachable
    /// worker will be marked lost.
    pub leading_since: Timestamp,
    pub lease: Millis,
    /// Measured VRAM usage of each GPU. On a GPU without a measurement, jobs are assumed to use exactly the VRAM that they
    /// requested.
    pub vram: Arc<BTreeMap<GpuUuid, MeasuredVram>>,
    /// The programs outside DRIGS on each GPU. Only `drigs explain` uses it.
    pub foreign_programs: BTreeMap<GpuUuid, Vec<ForeignProgram>>,
    /// Has the workers on which memory is in use without being allocated.
    pub memory: Arc<BTreeMap<WorkerId, MeasuredMemory>>,
    /// The countdown of each unreachable worker that has attempts. Only `drigs explain` uses it.
    pub countdowns: BTreeMap<WorkerId, Countdown>,
    /// The attempts of models that have no request, and may go to sleep for a waiting job, each with the time of its last use.
    pub idle: BTreeMap<AttemptId, Timestamp>,
}

/// What the leader waits for before it gives up the attempts of an unreachable worker.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Countdown {
    /// The time from which `lost_after` counts.
    pub last_contact: Timestamp,
    /// The time from which the run lease counts, once all renewers are fenced.
    pub last_renewal: Option<Timestamp>,
    /// The renewers that are not fenced yet.
    pub unfenced: BTreeSet<u64>,
    /// The unfenced renewers that have left the cluster, and so can no longer be fenced.
    pub removed: BTreeSet<u64>,
}

/// The part of a worker's memory that is in use, although no job has requested it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MeasuredMemory {
    /// What processes outside DRIGS hold.
    pub outside: Bytes,
    /// What attempts hold beyond their requests.
    pub excess: BTreeMap<AttemptId, Bytes>,
}

/// VRAM in use on one GPU.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MeasuredVram {
    /// VRAM used by processes that are known to belong to this cluster's jobs.
    pub ours: Bytes,
    /// VRAM used by processes outside DRIGS.
    pub others: Bytes,
    /// VRAM used by a desktop session. Also counted in the VRAM of processes outside DRIGS.
    pub desktop: Bytes,
    /// VRAM reserved by the driver.
    pub reserved: Bytes,
}

impl MeasuredVram {
    /// Returns how much of a GPU's VRAM can still be allocated. Besides existing allocations, this excludes VRAM used by the
    /// driver, by processes outside DRIGS, and by jobs beyond their shares.
    pub fn left(self, total: Bytes, allocated: Bytes) -> Bytes {
        total - self.reserved - self.others - allocated.max(self.ours)
    }
}

impl View {
    /// Returns why the worker's disk has no room for the jobs of `user`, or without one for any job.
    pub(super) fn lack_of_disk(&self, id: WorkerId, user: Option<&UserName>) -> Option<&String> {
        self.low_disk.get(&id).or_else(|| self.full_for.get(user?)?.get(&id))
    }

    pub(super) fn accepts_tasks(&self, id: WorkerId, worker: &Worker) -> bool {
        worker.is_ready() && !self.unwell.contains_key(&id)
    }
}

/// The result of a scheduling round, which the leader proposes as commands.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// New placements, in scheduling order. They must be applied in this order.
    pub placements: Vec<Placement>,
    /// Attempts to withdraw from busy workers, to which they were sent in advance to wait for free resources. An attempt is
    /// withdrawn if its worker no longer accepts tasks, or if it has waited too long and fits on another worker.
    pub recalls: Vec<AttemptId>,
    /// Attempts to preempt.
    pub preemptions: Vec<AttemptId>,
    /// [Idle](View::idle) attempts to put to sleep.
    pub sleeps: Vec<AttemptId>,
    /// Number of jobs that still have waiting tasks, by waiting reason. Jobs queued behind an equivalent job that cannot start
    /// share its reason. Jobs that the round did not reach before its placement limit are not counted.
    pub waiting: BTreeMap<WaitReason, usize>,
    /// The backfill reservation for the first job that does not fit.
    pub reserved: Option<Reserved>,
    /// When to run the scheduler again even if nothing else happens, for example because a job's begin time arrives or its retry
    /// delay ends.
    pub next_change: Option<Timestamp>,
}

/// A backfill reservation: workers on which later jobs must not delay `job`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reserved {
    pub job: JobId,
    pub workers: Vec<WorkerId>,
    /// The time by which the job that holds this reservation can start. `None` if it waits for an attempt without a time limit.
    pub at: Option<Timestamp>,
}
