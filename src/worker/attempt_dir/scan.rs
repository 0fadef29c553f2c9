//! What became of the attempts: how a restarted agent finds them again.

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
        process::Process,
        strays,
    },
};

/// A start takes milliseconds; only after this is an attempt without a claim looked for among the processes.
const CLAIMED_WITHIN: Millis = Millis::from_secs(5);

/// What an attempt's directory, and a look at its processes, say.
#[derive(Clone, Debug)]
pub enum Status {
    /// Its start may still be under way.
    Unclaimed,
    /// It was made sure that it never starts.
    Void,
    /// Its shim lives; `main` is `None` until the job was started.
    Running {
        shim: Process,
        main: Option<Process>,
    },
    /// Its shim is gone and has not said how it ended.
    SupervisorLost {
        main: Option<Process>,
    },
    /// What ran then ran before the machine's last start.
    Rebooted,
    Ended(Exit),
}

/// An attempt that an agent finds when it starts.
#[derive(Clone, Debug)]
pub struct Found {
    pub attempt: AttemptId,
    /// `None` when the agent died while it wrote it; such an attempt never started.
    pub launch: Option<Launch>,
    pub state: FoundState,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FoundState {
    /// And never will, unless it is forgotten and started anew.
    NeverStarted,
    Running {
        shim: Process,
        main: Option<Process>,
    },
    /// Its shim is gone. What is left of it is being ended; its end will be told as an event.
    SupervisorLost {
        main: Option<Process>,
    },
    Ended(Exit),
}

impl AttemptDir {
    /// What cannot be understood of it counts as the worse: it may have run, and is never started again.
    ///
    /// # Errors
    /// The claim is there, but cannot be read.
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
            Err(error) => return Err(named(&self.path, &error)),
        };
        if claim.boot_id != boot_id {
            return Ok(Status::Rebooted);
        }
        let Some(shim) = claim.shim else { return Ok(Status::Void) };
        if shim.is_alive() {
            return Ok(Status::Running { shim, main });
        }
        // It may have written its last word between the two looks.
        Ok(match self.exit().filter(Exit::is_final) {
            Some(exit) => Status::Ended(exit),
            None => Status::SupervisorLost { main },
        })
    }

    /// A claim is written before anything runs, so without one nothing does, unless somebody has removed it.
    fn unclaimed(&self, boot_id: &str) -> Status {
        let Ok(prepared) = self.prepared() else { return Status::Unclaimed };
        if prepared.boot_id != boot_id {
            return Status::Rebooted;
        }
        let age = BootTime::now().since(prepared.prepared_at);
        match age > CLAIMED_WITHIN && strays::any(&prepared) {
            true => Status::SupervisorLost { main: None },
            false => Status::Unclaimed,
        }
    }

    /// Sees to it that an unclaimed attempt never starts; `false` when a shim was quicker.
    ///
    /// # Errors
    /// The claim cannot be written.
    pub fn void(&self, boot_id: &str) -> io::Result<bool> {
        let claim = Claim { boot_id: boot_id.to_owned(), shim: None };
        match self.claim(&claim) {
            Err(error) if is_full(&error) => self.void_without_room(),
            claimed => Ok(claimed?.is_some()),
        }
    }

    /// What was prepared becomes the claim of nobody, which takes no room.
    fn void_without_room(&self) -> io::Result<bool> {
        match fs::hard_link(self.path.join("launch.json"), self.path.join("shim.json")) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Records the end of an attempt whose shim cannot, keeping what it may have said of the main process.
    ///
    /// # Errors
    /// The record cannot be written.
    pub fn conclude(&self, ended: Ended, left: Vec<i32>) -> io::Result<Exit> {
        let mut exit = self.exit().unwrap_or_else(|| Exit::at_once(ended, wall_clock()));
        exit.tree = if left.is_empty() { Tree::Empty } else { Tree::Unkillable(left) };
        self.write_exit(&exit)?;
        Ok(exit)
    }
}

/// Every attempt that was not settled yet. Settles nothing itself, but when it returns, no start is under way.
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
        let state = state.map_err(|error| named(attempt_dir.path(), &error))?;
        found.push(Found { attempt, launch, state });
    }
    found.sort_by_key(|found| found.attempt);
    Ok(found)
}

fn named(path: &Path, error: &io::Error) -> io::Error {
    match error.get_ref() {
        // It is named already.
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

/// Blames the shutdown for a job that was terminated during an earlier boot and whose end was never settled. Its shim may have
/// been killed before it could tell.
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
