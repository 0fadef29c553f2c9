//! Reads the progress of an attempt's [setup](crate::shim::setup) from its directory.

use std::time::UNIX_EPOCH;

use crate::agent::attempts::lifecycle::Step;
use crate::data::attempt_dir::AttemptDir;
use crate::data::settings::setup::{ENV_DIR, SETUP_DONE};
use drigs_core::model::{EndReason, Ending, Millis, Timestamp};

/// Returns the step of an attempt whose first process exists.
pub fn step(dir: &AttemptDir) -> Step {
    let has = |name| dir.path().join(name).exists();
    if has(ENV_DIR) && !has(SETUP_DONE) { Step::Setup } else { Step::Command }
}

/// Returns the part of a finished attempt's run time that its setup took, if it had one.
pub fn duration(dir: &AttemptDir, outcome: &Ending) -> Option<Millis> {
    let ran_for = outcome.ran_for.filter(|_| dir.path().join(ENV_DIR).exists())?;
    let modified = dir.path().join(SETUP_DONE).metadata().and_then(|it| it.modified()).ok();
    let done = modified
        .and_then(|at| at.duration_since(UNIX_EPOCH).ok())
        .filter(|_| outcome.reason != EndReason::StartFailed);
    let command = done.map_or(Millis(0), |at| outcome.at.since(Timestamp(at.as_millis() as u64)));
    Some(ran_for - command.min(ran_for))
}
