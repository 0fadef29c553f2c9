//! Recovers the state of attempts from disk after an agent restart.

use std::{fs, io};

use super::{AttemptDir, DataDir, Ended, Exit, Launch, Status, layout::with_path};
use crate::system::process::Process;
use drigs_core::model::{AttemptId, Sort as _};

/// An attempt whose directory the worker finds on disk at startup.
#[derive(Clone, Debug)]
pub struct Found {
    pub attempt: AttemptId,
    /// The saved settings for starting the attempt, such as its command and environment. `None` if the agent crashed while saving
    /// them, in which case the attempt never started.
    pub launch: Option<Launch>,
    pub state: FoundState,
}

impl Found {
    /// Whether the attempt may still have processes.
    pub fn is_live(&self) -> bool {
        matches!(self.state, FoundState::Running { .. } | FoundState::SupervisorLost { .. })
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "boxing `Exit` would change a released type")]
pub enum FoundState {
    /// The attempt never started. Its directory is marked as cancelled, so a delayed shim cannot start it.
    NeverStarted,
    Running {
        shim: Process,
        main: Option<Process>,
    },
    /// The attempt's shim died. The job's remaining processes are being killed, and a later event reports the result.
    SupervisorLost {
        main: Option<Process>,
    },
    Ended(Exit),
}

/// Returns all attempts in the worker's `attempts/` directory. Cancels any attempt that no shim has taken ownership of yet, so that
/// it cannot start unnoticed after the scan.
pub fn scan(dir: &DataDir, boot_id: &str) -> io::Result<Vec<Found>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir.attempts())? {
        let name = entry?.file_name();
        let Some(attempt) = name.to_str().and_then(|name| name.parse().ok()) else { continue };
        let attempt_dir = dir.attempt(attempt);
        let launch = attempt_dir.prepared().ok().map(|prepared| prepared.launch);
        let state = find_state(&attempt_dir, boot_id);
        let state = state.map_err(|error| with_path(attempt_dir.path(), &error))?;
        found.push(Found { attempt, launch, state });
    }
    found.order_by_key(|found| found.attempt);
    Ok(found)
}

fn find_state(attempt: &AttemptDir, boot_id: &str) -> io::Result<FoundState> {
    loop {
        return Ok(match attempt.status(boot_id)? {
            Status::Unclaimed if attempt.void(boot_id)? => FoundState::NeverStarted,
            Status::Unclaimed => continue,
            Status::Void => FoundState::NeverStarted,
            Status::Running { shim, main } => FoundState::Running { shim, main },
            Status::SupervisorLost { main } => FoundState::SupervisorLost { main },
            Status::Rebooted => {
                let exit = attempt.conclude(Ended::Rebooted, vec![])?;
                FoundState::Ended(attribute_to_reboot(attempt, exit, boot_id))
            }
            Status::Ended(exit) => FoundState::Ended(attribute_to_reboot(attempt, exit, boot_id)),
        });
    }
}

/// Blames a job's exit on a system shutdown if a signal that DRIGS did not send killed the job, and the machine has rebooted since.
/// This covers shutdowns that killed the job's supervising process before it could record the cause itself.
fn attribute_to_reboot(attempt: &AttemptDir, mut exit: Exit, boot_id: &str) -> Exit {
    let was_killed = exit.ended == Ended::Signal(libc::SIGKILL) && !exit.oom_killed;
    if exit.stopped.is_none()
        && (exit.ended.is_termination() || was_killed)
        && attempt.prepared().is_ok_and(|prepared| prepared.boot_id != boot_id)
    {
        exit.blame_shutdown();
        // If the write fails, the next scan comes to the same conclusion.
        let _ = attempt.write_exit(&exit);
    }
    exit
}
