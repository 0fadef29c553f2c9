//! Which task goes where next, and why the others wait. Reads the state, changes nothing: `apply` checks every placement
//! again.
//!
//! Jobs that ask for the same wait in one line (`line`); whose turn it is says the policy's order, and which worker
//! it gets the policy's placement. A [`Planner`] remembers all that between two rounds, so that a round costs what changed.
//! What keeps the first who finds no room from starving stands in `reservation`.

mod class;
mod explain;
mod fleet;
mod fragmentation;
mod gang;
mod hosts;
mod ledger;
mod line;
mod order;
mod outlook;
mod planner;
mod preemption;
mod prefetch;
mod reason;
mod reservation;
mod rings;
mod room;
mod round;
mod rule;
mod scattered;
mod stay;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

pub use self::explain::{beyond_quota, explain, infeasible};
pub use self::planner::Planner;
pub use self::reason::Reasons;
use crate::model::{
    AttemptId, Bytes, GpuUuid, JobId, Millis, Placement, Timestamp, WaitReason, Worker, WorkerId,
};

/// What the scheduler is told beside the state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct View {
    pub now: Timestamp,
    /// The workers that this leader hears from, over a connection that stands: only they get placements.
    pub in_touch: BTreeSet<WorkerId>,
    /// Those that can start nothing for now, and why; they get none.
    pub unwell: BTreeMap<WorkerId, String>,
    /// When this leader began, and its lease: what `explain` says about giving up counts from them.
    pub leading_since: Timestamp,
    pub lease: Millis,
    /// What is measured to be in use of each GPU; for those that nobody measures only what was declared counts.
    pub vram: Arc<BTreeMap<GpuUuid, MeasuredVram>>,
}

/// VRAM in use on one GPU.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MeasuredVram {
    /// By attempts of this cluster, as far as is known.
    pub ours: Bytes,
    /// By anybody else.
    pub others: Bytes,
    /// The part of `others` that a desktop session uses.
    pub desktop: Bytes,
    /// Kept by the driver.
    pub reserved: Bytes,
}

impl MeasuredVram {
    /// What can be given of `all` VRAM of a GPU, of which so much is `given`: what others use is gone, and what ours use
    /// beyond their word as well.
    pub fn left(self, all: Bytes, given: Bytes) -> Bytes {
        all - self.reserved - self.others - given.max(self.ours)
    }
}

impl View {
    fn takes_work(&self, id: WorkerId, worker: &Worker) -> bool {
        worker.is_ready() && !self.unwell.contains_key(&id)
    }
}

/// What the leader should propose next.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// First to be served first. They are meant to be applied in this order.
    pub placements: Vec<Placement>,
    /// Prefetched attempts whose turn does not come although there is room elsewhere.
    pub recalls: Vec<AttemptId>,
    /// Attempts that have to make room for others.
    pub preemptions: Vec<AttemptId>,
    /// How many jobs are left with waiting tasks, by reason, as far as the round had to look: jobs that could not be placed
    /// anyway count as waiting for room, and those behind a spent budget not at all.
    pub waiting: BTreeMap<WaitReason, usize>,
    /// What is kept free for the first job that finds no room.
    pub reserved: Option<Reserved>,
    /// When the mere passing of time may change the plan next (a begin time, the end of a backoff).
    pub next_change: Option<Timestamp>,
}

/// Room that jobs behind `job` leave alone until it has started.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reserved {
    pub job: JobId,
    pub workers: Vec<WorkerId>,
    /// When it starts at the latest, if all that it waits for has a time limit.
    pub at: Option<Timestamp>,
}

#[cfg(test)]
mod tests;
