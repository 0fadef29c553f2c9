//! Recovers the state of attempts from disk after an agent restart.

use std::{
    fs,
    io::{self, ErrorKind},
    path::Path,
};

use super::{AttemptDir, Claim, DataDir, Ended, Exit, Launch, Tree, is_full};
use crate::{
    model::{AttemptId, Millis},
    worker::{
        clock::{BootTime, wall_clock},
        orphans,
        process::Process,
    },
};

/// A start takes milliseconds, so `/proc` is searched for an unclaimed attempt's processes only after this long.
const CLAIM_DELAY: Millis = Millis::from_secs(5);

/// An attempt's state according to its directory and the process table.
#[derive(Clone, Debug)]
pub enum Status {
    /// No shim has claimed the attempt, but a start may be in progress.
    Unclaimed,
    /// The agent has claimed the attempt, so it can never start.
    Void,
    /// The shim is alive. `main` is `None` until the job has started.
    Running {
        shim: Process,
        main: Option<Process>,
    },
    /// The shim died without recording a final result.
    SupervisorLost {
        main: Option<Process>,
    },
    /// The attempt belongs to an earlier boot of the machine.
    Rebooted,
    Ended(Exit),
}

/// An attempt that an agent finds when it starts.
#[derive(Clone, Debug)]
pub struct Found {
    pub attempt: AttemptId,
    /// The launch record; `None` if the agent crashed while writing it, in which case the attempt never started.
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
pub enum FoundState {
    /// The attempt has not started, and cannot start from this directory.
    NeverStarted,
    Running {
        shim: Process,
        main: Option<Process>,
    },
    /// The shim died. The remaining processes are being killed, and an event will report the result.
    SupervisorLost {
        main: Option<Process>,
    },
    Ended(Exit),
}

impl AttemptDir {
    /// Returns the attempt's state. An attempt with a corrupt claim may have run, so it is never started again.
    ///
    /// # Errors
    /// The claim exists but cannot be read.
    pub fn status(&self, boot_id: &str) -> io::Result<Status> {
        if let Some(exit) = self.exit().filter(Exit::is_final) {
            return Ok(Status::Ended(exit));
        }
        let (claim, main) = match self.claimed() {
            Ok(Some(claimed)) => claimed,
            Ok(None) => return Ok(self.unclaimed(boot_id)),
            Err(error) if error.kind() == ErrorKind::InvalidData => {
                return Ok(Status::SupervisorLost { main: None });
            }
            Err(error) => return Err(with_path(&self.path, &error)),
        };
        if claim.boot_id != boot_id {
            return Ok(Status::Rebooted);
        }
        let Some(shim) = claim.shim else { return Ok(Status::Void) };
        if shim.is_alive() {
            return Ok(Status::Running { shim, main });
        }
        // The shim may have written its result and exited since the first check.
        Ok(match self.exit().filter(Exit::is_final) {
            Some(exit) => Status::Ended(exit),
            None => Status::SupervisorLost { main },
        })
    }

    /// Returns the state of an attempt without a claim. Such an attempt has no processes, unless its claim was deleted.
    fn unclaimed(&self, boot_id: &str) -> Status {
        let Ok(prepared) = self.prepared() else { return Status::Unclaimed };
        if prepared.boot_id != boot_id {
            return Status::Rebooted;
        }
        let age = BootTime::now().since(prepared.prepared_at);
        match age > CLAIM_DELAY && orphans::any(&prepared) {
            true => Status::SupervisorLost { main: None },
            false => Status::Unclaimed,
        }
    }

    /// Claims the attempt so that it can never start. Returns `false` if it was already claimed.
    ///
    /// # Errors
    /// The claim cannot be written.
    pub fn void(&self, boot_id: &str) -> io::Result<bool> {
        let claim = Claim { boot_id: boot_id.to_owned(), shim: None };
        match self.claim(&claim) {
            Err(error) if is_full(&error) => self.void_on_full_disk(),
            claimed => Ok(claimed?.is_some()),
        }
    }

    /// Voids the attempt by hard-linking `launch.json` as the claim, which needs no disk space.
    fn void_on_full_disk(&self) -> io::Result<bool> {
        match fs::hard_link(self.path.join("launch.json"), self.path.join("shim.json")) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Writes the final exit record in place of the shim, keeping any exit status that the shim recorded.
    ///
    /// # Errors
    /// The record cannot be written.
    pub fn conclude(&self, ended: Ended, survivors: Vec<i32>) -> io::Result<Exit> {
        let mut exit = self.exit().unwrap_or_else(|| Exit::at_once(ended, wall_clock()));
        exit.tree = if survivors.is_empty() { Tree::Empty } else { Tree::Unkillable(survivors) };
        self.write_exit(&exit)?;
        Ok(exit)
    }
}

/// Returns all attempts that are not archived. Voids the unclaimed ones, so no start is in progress afterwards.
///
/// # Errors
/// The data directory cannot be read or written.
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
    found.sort_by_key(|found| found.attempt);
    Ok(found)
}

fn with_path(path: &Path, error: &io::Error) -> io::Error {
    match error.get_ref() {
        // The error already includes a path.
        Some(_) => io::Error::new(error.kind(), error.to_string()),
        None => io::Error::new(error.kind(), format!("{}: {error}", path.display())),
    }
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

/// Blames the shutdown for a job that was terminated during an earlier boot and whose result was never committed. The shim may
/// have been killed before it could detect the shutdown.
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
