//! Decides which task starts where, and explains why other tasks wait. The scheduler only reads the state; `State::apply`
//! validates every placement again.
//!
//! Equivalent jobs wait in one `subqueue`. The policy's `order` selects the next job, and its `placement` rule selects the
//! worker. A [`Planner`] caches both between rounds, so the cost of a round depends on what changed. `backfill` keeps the first
//! job that does not fit from starving.

mod backfill;
mod capacity;
mod class;
mod context;
mod explain;
mod fair_share;
mod fleet;
mod fragmentation;
mod gang;
mod hosts;
mod ledger;
mod order;
mod placement;
mod plan;
mod planner;
mod preemption;
mod prefetch;
mod reason;
mod rings;
mod round;
mod runtime_estimator;
mod subqueue;
mod time_window;

pub use self::explain::{beyond_quota, explain, infeasible};
pub use self::fair_share::standings;
pub use self::plan::{MeasuredVram, Plan, Reserved, View};
pub use self::planner::Planner;
pub use self::reason::Reasons;

#[cfg(test)]
mod tests;
