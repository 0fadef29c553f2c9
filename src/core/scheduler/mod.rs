//! Decides which task starts where, and explains why other tasks wait. The scheduler only reads the state; `State::apply` validates
//! every placement again.
//!
//! Waiting jobs with identical needs are grouped (`subqueue`, `group`). The scheduling policy selects the next job (`order`,
//! `traversal`) and its worker (`placement`). A [`Planner`] caches the waiting jobs and the workers' scores between rounds, so the
//! cost of a round depends on what changed. Resources are reserved for the first job that does not fit, so that it does not starve
//! (`backfill`). `start_estimates` runs the planner forward to predict when the waiting tasks start.

mod avoidance;
mod backfill;
mod capacity;
mod class;
mod context;
pub mod directory;
mod explain;
mod fair_share;
mod feasibility;
mod fleet;
mod format;
mod fragmentation;
mod gang;
mod give_way;
mod gpu_choice;
mod group;
pub mod handover;
mod hosts;
mod idle;
mod infeasible;
mod ledger;
mod lending;
mod obstacle;
mod order;
mod placement;
mod plan;
mod planner;
mod preemption;
mod prefetch;
pub mod preparation;
mod quota;
mod reason;
mod rings;
mod round;
mod runtime_estimator;
mod simulation;
mod start_estimates;
mod subqueue;
mod time_window;
mod traversal;

pub use self::avoidance::{
    failing_workers, has_other_gpus, has_room_on, may_try_elsewhere, preferred_workers,
};
pub use self::explain::{explain, explain_with};
pub use self::fair_share::standings;
pub use self::feasibility::Destinations;
pub use self::infeasible::{beyond_quota, infeasible};
pub use self::plan::{Countdown, MeasuredMemory, MeasuredVram, Plan, Reserved, View};
pub use self::planner::Planner;
pub use self::reason::Reasons;
pub use self::start_estimates::{Scenario, StartEstimates};

#[cfg(test)]
mod tests;
