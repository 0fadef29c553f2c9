//! Replays a workload trace through the real scheduler on a virtual clock, for `drigs simulate`.
//!
//! This module makes no scheduling decisions. The `driver` submits the trace's jobs to a [`State`](crate::state::State), calls
//! the [`Planner`](crate::scheduler::Planner) as a leader does, and records the results.

mod driver;
mod fill;
mod plot;
mod read;
mod report;
mod trace;

pub use self::driver::{Replay, Run, Sample, replay, replay_with_progress};
pub use self::fill::{Filled, Rng, fill};
pub use self::plot::plot;
pub use self::read::{Format, ReadError, read};
pub use self::report::{Point, Report, Spread, UserReport, WaitBySize, report, report_by_user};
pub use self::trace::{Job, Machine, Model, ParseClusterError, Trace};

#[cfg(test)]
mod estimate_tests;
#[cfg(test)]
mod fair_share_tests;
#[cfg(test)]
mod tests;
