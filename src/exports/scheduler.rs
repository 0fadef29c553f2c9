//! The released paths below `drigs::scheduler`.

pub use drigs_core::scheduler::{
    MeasuredVram, Plan, Planner, Reasons, Reserved, View, beyond_quota, explain, infeasible,
    standings,
};
