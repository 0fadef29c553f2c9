//! Passes a job's changed time limit from the leader to the job's supervisor process (shim), which enforces it.

use std::io::ErrorKind;

use tracing::warn;

use crate::agent::attempts::Attempts;
use crate::data::attempt_dir::DataDir;
use crate::data::control::{self, ToShim};

/// Writes each changed time limit to its attempt's directory. The job's supervisor process (shim) reads it there every second, and
/// again before enforcing the limit. A failed write is retried when the leader next sends assignments.
pub(super) fn publish(attempts: &mut Attempts, dir: &DataDir) {
    for (attempt, limit) in attempts.changed_time_limits() {
        // The message takes precedence over the file, and also works on a read-only disk.
        let sent = control::send_to_shim(dir, attempt, &ToShim::TimeLimit(limit));
        match dir.attempt(attempt).write_time_limit(limit) {
            Ok(()) if sent.as_ref().is_err_and(|it| it.kind() == ErrorKind::WouldBlock) => {}
            Err(_) if sent.is_ok() => attempts.set_time_limit(attempt, limit),
            Ok(()) => attempts.set_time_limit(attempt, limit),
            // The attempt's directory is still being created.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => {
                warn!(%attempt, %error, "cannot record the attempt's time limit; its previous limit applies until the new one is recorded")
            }
        }
    }
}
