//! Creates, freezes, kills and removes the cgroup of one attempt.

use std::{
    collections::BTreeMap,
    fs::{self, File, OpenOptions, Permissions},
    io::{self, ErrorKind, Write},
    os::{
        fd::{AsFd, BorrowedFd},
        unix::fs::PermissionsExt as _,
    },
    path::{Path, PathBuf},
    time::Duration,
};

use rustix::process::Signal;
use serde::{Deserialize, Serialize};

use crate::system::process::Process;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    pub path: PathBuf,
    pub kind: Kind,
    /// Values written to the cgroup's control files after its creation, by file name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub settings: BTreeMap<String, String>,
    /// Whether this cgroup restricts which GPUs the job can open. If such a cgroup disappears, the job must not start, because
    /// recreating the cgroup would not restore the restriction.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_device_filter: bool,
}

/// Name of a temporary cgroup that the worker creates to test whether cgroups and device filters work on this machine.
pub const PROBE: &str = "probe";
/// The swap limit files of cgroup v2 and v1. They exist only if the kernel accounts for swap.
pub const SWAP_MAX: &str = "memory.swap.max";
pub const MEMORY_AND_SWAP_LIMIT: &str = "memory.memsw.limit_in_bytes";
pub const PIDS_MAX: &str = "pids.max";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// A cgroup in the unified (v2) hierarchy.
    Unified,
    /// A cgroup in the v1 freezer hierarchy, which can pause a job's processes so that all of them can be killed.
    Freezer,
    Limits,
}

/// The open control files through which a process joins a cgroup. Opening them in advance lets a process join without having
/// permission to open them itself.
#[derive(Debug)]
pub enum CgroupHandle {
    /// The open files of a v2 cgroup: its directory, used to start a new process inside it, and its `cgroup.procs`, used to move a
    /// running process into it.
    Unified { directory: File, processes: File },
    /// The open `tasks` file of a v1 cgroup. A thread that moves only itself avoids the machine-wide lock, and so the pause of several
    /// milliseconds, that `cgroup.procs` needs. Older kernels take the lock for both files.
    Other(File),
}

/// Maximum number of polls while waiting for a cgroup to freeze, or for an empty cgroup to become removable.
const MAX_POLLS: u32 = 100;
const POLL_INTERVAL: Duration = Duration::from_millis(1);

impl Kind {
    /// Returns what to write to [`Self::memory_file`].
    pub(crate) fn memory_text(self, limit: Option<u64>) -> String {
        limit.map_or(String::from(if self == Kind::Unified { "max" } else { "-1" }), |it| {
            it.to_string()
        })
    }

    pub(crate) fn memory_file(self) -> &'static str {
        match self {
            Kind::Unified => "memory.max",
            Kind::Freezer | Kind::Limits => "memory.limit_in_bytes",
        }
    }

    /// Whether this kind of cgroup can list and kill all its processes.
    pub fn can_kill(self) -> bool {
        match self {
            Kind::Unified | Kind::Freezer => true,
            Kind::Limits => false,
        }
    }
}

impl Group {
    /// Creates the cgroup and writes its settings.
    ///
    /// # Errors
    /// The cgroup cannot be created, or rejects a setting.
    pub fn create(&self) -> io::Result<()> {
        if !self.has_device_filter
            && let Err(error) = fs::create_dir(&self.path)
            && error.kind() != ErrorKind::AlreadyExists
        {
            return Err(self.with_path(&error));
        }
        // Whatever the umask, the job must be able to read its limits: the JVM, Node.js and .NET size their heaps by them.
        fs::set_permissions(&self.path, Permissions::from_mode(0o755))
            .map_err(|error| self.with_path(&error))?;
        self.apply_settings()
    }

    /// Writes the cgroup's limits to its control files. They are written in order of file name, which puts the memory limit before
    /// the swap limit, as cgroup v1 requires.
    ///
    /// # Errors
    /// The cgroup does not exist, or rejects a setting.
    pub fn apply_settings(&self) -> io::Result<()> {
        for (file, value) in &self.settings {
            let path = self.path.join(file);
            if ![SWAP_MAX, MEMORY_AND_SWAP_LIMIT].contains(&file.as_str()) || path.exists() {
                fs::write(path, value).map_err(|error| self.with_path(&error))?;
            }
        }
        Ok(())
    }

    /// Opens the files through which a process can enter the cgroup.
    ///
    /// # Errors
    /// The cgroup does not exist, or this process may not add processes to it.
    pub fn open(&self) -> io::Result<CgroupHandle> {
        let open = |name: &str| {
            let file = OpenOptions::new().write(true).open(self.path.join(name));
            file.map_err(|error| self.with_path(&error))
        };
        Ok(match self.kind {
            Kind::Unified => {
                let processes = open("cgroup.procs")?;
                CgroupHandle::Unified { directory: File::open(&self.path)?, processes }
            }
            Kind::Freezer | Kind::Limits => CgroupHandle::Other(open("tasks")?),
        })
    }

    fn with_path(&self, error: &io::Error) -> io::Error {
        io::Error::new(error.kind(), format!("cgroup {}: {error}", self.path.display()))
    }

    pub(crate) fn memory_limit(&self) -> Option<u64> {
        self.settings.get(self.kind.memory_file())?.parse().ok()
    }

    /// Returns the limit on processes and threads, if the cgroup was refused one.
    pub(crate) fn reached_process_limit(&self) -> Option<u64> {
        let limit = self.settings.get(PIDS_MAX)?.parse().ok()?;
        (self.counter("pids.events", "max ")? > 0).then_some(limit)
    }

    pub(crate) fn counter(&self, file: &str, prefix: &str) -> Option<u64> {
        fs::read_to_string(self.path.join(file))
            .ok()?
            .lines()
            .find_map(|it| it.strip_prefix(prefix)?.parse().ok())
    }

    /// Returns the pids in the cgroup and all its descendants.
    pub fn members(&self) -> Vec<i32> {
        members(&self.path)
    }

    /// Freezes or thaws all processes in the cgroup.
    ///
    /// # Errors
    /// The cgroup has no freezer, or this process may not use it.
    pub(crate) fn set_frozen(&self, frozen: bool) -> io::Result<()> {
        let (file, value) = match self.kind {
            Kind::Unified => ("cgroup.freeze", if frozen { "1" } else { "0" }),
            Kind::Freezer => ("freezer.state", if frozen { "FROZEN" } else { "THAWED" }),
            Kind::Limits => return Err(ErrorKind::Unsupported.into()),
        };
        fs::write(self.path.join(file), value).map_err(|error| self.with_path(&error))
    }

    /// Whether freezing has reached all processes in the cgroup.
    pub(crate) fn is_frozen(&self) -> bool {
        let read = |name| fs::read_to_string(self.path.join(name)).unwrap_or_default();
        match self.kind {
            Kind::Unified => read("cgroup.events").contains("frozen 1"),
            Kind::Freezer => read("freezer.state").trim() == "FROZEN",
            Kind::Limits => false,
        }
    }

    /// Sends SIGKILL to all processes in the cgroup. Where the kernel allows it, no process can escape by forking.
    pub fn kill(&self) {
        match self.kind {
            // `cgroup.kill` exists since Linux 5.14.
            Kind::Unified => {
                if fs::write(self.path.join("cgroup.kill"), "1").is_err() {
                    self.kill_each();
                }
            }
            Kind::Freezer => {
                // A frozen process cannot fork, and handles SIGKILL when it is thawed.
                let _ = self.set_frozen(true);
                for _ in (0..MAX_POLLS).take_while(|_| !self.is_frozen()) {
                    std::thread::sleep(POLL_INTERVAL);
                }
                self.kill_each();
                let _ = self.set_frozen(false);
            }
            Kind::Limits => {}
        }
    }

    fn kill_each(&self) {
        for process in self.members().into_iter().filter_map(Process::with_pid) {
            // Callers detect a failure by checking for surviving processes.
            let _ = process.signal(Signal::KILL);
        }
    }
}

impl CgroupHandle {
    /// Returns the cgroup's open directory, or `None` for cgroup v1. With `CLONE_INTO_CGROUP`, it lets a process start inside the
    /// cgroup, which saves the milliseconds needed to move it there.
    pub fn directory(&self) -> Option<BorrowedFd<'_>> {
        match self {
            CgroupHandle::Unified { directory, .. } => Some(directory.as_fd()),
            CgroupHandle::Other(_) => None,
        }
    }

    /// Moves the calling process, which must have only one thread, into the cgroup.
    ///
    /// # Errors
    /// The kernel rejects the move.
    pub fn enter(&self) -> io::Result<()> {
        let (CgroupHandle::Unified { processes, .. } | CgroupHandle::Other(processes)) = self;
        (&*processes).write_all(b"0")
    }
}

fn members(group: &Path) -> Vec<i32> {
    let text = fs::read_to_string(group.join("cgroup.procs")).unwrap_or_default();
    // A process in another pid namespace is listed as 0.
    let own = text.lines().filter_map(|line| line.parse().ok()).filter(|pid| *pid > 0);
    own.chain(children(group).iter().flat_map(|group| members(group))).collect()
}

fn children(group: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(group).into_iter().flatten().flatten();
    let directories = entries.filter(|entry| entry.file_type().is_ok_and(|it| it.is_dir()));
    directories.map(|entry| entry.path()).collect()
}

/// Removes a cgroup and its descendants.
///
/// # Errors
/// The cgroup still contains a process.
pub fn remove(group: &Path) -> io::Result<()> {
    // Most cgroups have no children, and listing a cgroup's files is slow.
    if fs::remove_dir(group).is_ok() {
        return Ok(());
    }
    for group in children(group) {
        remove(&group)?;
    }
    let mut polls = 0;
    loop {
        match fs::remove_dir(group) {
            // A cgroup stays busy for a moment after its last process has exited.
            Err(error)
                if error.kind() == ErrorKind::ResourceBusy
                    && polls < MAX_POLLS
                    && members(group).is_empty() =>
            {
                polls += 1;
                std::thread::sleep(POLL_INTERVAL);
            }
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            removed => return removed,
        }
    }
}
