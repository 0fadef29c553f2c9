//! The released paths below `drigs::replay`.

pub use drigs_core::replay::{
    Filled, Format, Job, Machine, Model, ParseClusterError, Point, ReadError, Replay, Report, Rng,
    Run, Sample, Spread, Trace, UserReport, WaitBySize, fill, plot, read, replay,
    replay_with_progress, report, report_by_user,
};

deprecated_aliases! {
    drigs_core::replay::Rng as Dice,
}
