//! Passes changed time limits from the leader's assignments to the shims of running attempts.

use std::io::ErrorKind;

use tracing::warn;

use super::attempts::Attempts;
use crate::worker::attempt_dir::DataDir;

/// Writes each changed time limit to its attempt's directory, which the shim checks every second and before it enforces the
/// limit. A failed write is repeated with the next assignments.
pub(super) fn publish(attempts: &mut Attempts, dir: &DataDir) {
    for (attempt, limit) in attempts.changed_time_limits() {
        match dir.attempt(attempt).write_time_limit(limit) {
            Ok(()) => attempts.set_time_limit(attempt, limit),
            // The attempt's directory is still being created.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => {
                warn!(%attempt, %error, "cannot record the attempt's time limit; its previous limit applies until this succeeds")
            }
        }
    }
}
