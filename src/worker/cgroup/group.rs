//! The control group of one attempt.

use std::{
    collections::BTreeMap,
    fs::{self, File, OpenOptions},
    io::{self, ErrorKind, Write},
    os::fd::{AsFd, BorrowedFd},
    path::{Path, PathBuf},
    time::Duration,
};

use rustix::process::Signal;
use serde::{Deserialize, Serialize};

use crate::worker::process::Process;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    pub path: PathBuf,
    pub kind: Kind,
    /// What its files are told once it is there.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub settings: BTreeMap<String, String>,
    /// The agent has created the cgroup with a device filter. If the cgroup is missing, the job must not start.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_device_filter: bool,
}

/// The swap limit files of cgroup v2 and v1. They exist only if the kernel accounts for swap.
pub const SWAP_MAX: &str = "memory.swap.max";
pub const MEMORY_AND_SWAP_LIMIT: &str = "memory.memsw.limit_in_bytes";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// Of version 2.
    Unified,
    /// Of version 1, as are the others.
    Freezer,
    Limits,
}

/// The way into a group, opened by who may enter it for one who may not.
#[derive(Debug)]
pub enum Door {
    /// A directory of version 2: a process can begin there.
    Unified {
        directory: File,
        processes: File,
    },
    Other(File),
}

/// How often a freezer is looked at before its processes are ended as they are, and an empty group before it stays.
const LOOKS: u32 = 100;
const LOOK_AGAIN_AFTER: Duration = Duration::from_millis(1);

impl Kind {
    /// Whether all processes of such a group can be found and ended.
    pub fn finds(self) -> bool {
        match self {
            Kind::Unified | Kind::Freezer => true,
            Kind::Limits => false,
        }
    }
}

impl Group {
    /// # Errors
    /// It cannot be made, or takes no such settings.
    pub fn create(&self) -> io::Result<()> {
        if !self.has_device_filter
            && let Err(error) = fs::create_dir(&self.path)
            && error.kind() != ErrorKind::AlreadyExists
        {
            return Err(self.named(&error));
        }
        self.apply_settings()
    }

    /// Writes the settings in the order of their names, which puts the memory limit before the swap limit, as cgroup v1 requires.
    ///
    /// # Errors
    /// The cgroup does not exist, or rejects a setting.
    pub fn apply_settings(&self) -> io::Result<()> {
        for (file, value) in &self.settings {
            let path = self.path.join(file);
            if ![SWAP_MAX, MEMORY_AND_SWAP_LIMIT].contains(&file.as_str()) || path.exists() {
                fs::write(path, value).map_err(|error| self.named(&error))?;
            }
        }
        Ok(())
    }

    /// # Errors
    /// Nothing may be put into it.
    pub fn open(&self) -> io::Result<Door> {
        let processes = OpenOptions::new().write(true).open(self.path.join("cgroup.procs"));
        let processes = processes.map_err(|error| self.named(&error))?;
        Ok(match self.kind {
            Kind::Unified => Door::Unified { directory: File::open(&self.path)?, processes },
            Kind::Freezer | Kind::Limits => Door::Other(processes),
        })
    }

    fn named(&self, error: &io::Error) -> io::Error {
        io::Error::new(error.kind(), format!("control group {}: {error}", self.path.display()))
    }

    /// The processes in it and in all groups that they have made below it.
    pub fn members(&self) -> Vec<i32> {
        members(&self.path)
    }

    /// Ends all of them, as far as they can be ended now: none can escape by being quick.
    pub fn kill(&self) {
        let write = |file: &str, text: &str| fs::write(self.path.join(file), text);
        match self.kind {
            // Since Linux 5.14.
            Kind::Unified => {
                if write("cgroup.kill", "1").is_err() {
                    self.kill_each();
                }
            }
            Kind::Freezer => {
                // Whoever is frozen starts no others, and ends when it is thawed.
                let _ = write("freezer.state", "FROZEN");
                let is_frozen = || {
                    let state = fs::read_to_string(self.path.join("freezer.state"));
                    state.is_ok_and(|state| state.trim() == "FROZEN")
                };
                for _ in (0..LOOKS).take_while(|_| !is_frozen()) {
                    std::thread::sleep(LOOK_AGAIN_AFTER);
                }
                self.kill_each();
                let _ = write("freezer.state", "THAWED");
            }
            Kind::Limits => {}
        }
    }

    fn kill_each(&self) {
        for process in self.members().into_iter().filter_map(Process::with_pid) {
            // Failures show in what stays alive.
            let _ = process.signal(Signal::KILL);
        }
    }
}

impl Door {
    /// Where a process can begin in the group, which spares the machine a pause of milliseconds.
    pub fn directory(&self) -> Option<BorrowedFd<'_>> {
        match self {
            Door::Unified { directory, .. } => Some(directory.as_fd()),
            Door::Other(_) => None,
        }
    }

    /// Puts the calling process into the group.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn enter(&self) -> io::Result<()> {
        let (Door::Unified { processes, .. } | Door::Other(processes)) = self;
        (&*processes).write_all(b"0")
    }
}

fn members(group: &Path) -> Vec<i32> {
    let text = fs::read_to_string(group.join("cgroup.procs")).unwrap_or_default();
    // 0 stands for one that this process cannot see.
    let own = text.lines().filter_map(|line| line.parse().ok()).filter(|pid| *pid > 0);
    own.chain(below(group).iter().flat_map(|group| members(group))).collect()
}

fn below(group: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(group).into_iter().flatten().flatten();
    let directories = entries.filter(|entry| entry.file_type().is_ok_and(|it| it.is_dir()));
    directories.map(|entry| entry.path()).collect()
}

/// With all groups below it.
///
/// # Errors
/// Something lives in it.
pub fn remove(group: &Path) -> io::Result<()> {
    for group in below(group) {
        remove(&group)?;
    }
    let mut looks = 0;
    loop {
        match fs::remove_dir(group) {
            // Whoever has just ended is let go of a moment later.
            Err(error)
                if error.kind() == ErrorKind::ResourceBusy
                    && looks < LOOKS
                    && members(group).is_empty() =>
            {
                looks += 1;
                std::thread::sleep(LOOK_AGAIN_AFTER);
            }
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            removed => return removed,
        }
    }
}
