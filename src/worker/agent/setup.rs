//! Reads the progress of an attempt's [setup](crate::project) from its directory.

use std::time::UNIX_EPOCH;

use crate::attempt_dir::{AttemptDir, DataDir};
use crate::project::{ENV_DIR, SETUP_DONE};
use drigs_core::model::{Assignment, EndReason, Ending, Millis, Timestamp};

/// Whether an executing attempt is in its setup.
pub fn is_pending(dir: &DataDir, Assignment { attempt, spec, .. }: &Assignment) -> bool {
    let has = |name| dir.attempt(*attempt).path().join(name).exists();
    // A container has a setup if it runs in Apptainer.
    (spec.project().needs_setup() || spec.uses_container() && has(ENV_DIR)) && !has(SETUP_DONE)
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
