//! Identifies processes by pid *and* start time, because pids are reused.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
};

use rustix::{
    io::Errno,
    process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal},
};
use serde::{Deserialize, Serialize};

use drigs_client::proc::{self, Status};

/// The name that `ps` shows for an attempt's shim.
pub const SHIM_NAME: &std::ffi::CStr = c"drigs-shim";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Process {
    pub pid: i32,
    /// Start time in clock ticks since boot (field 22 of `/proc/<pid>/stat`).
    pub start: u64,
}

/// The variables with which a process has started, each ended by a zero byte.
pub(crate) struct Environment(pub Vec<u8>);

/// Selected fields of `/proc/<pid>/stat`.
#[derive(Clone, Copy, Debug)]
pub struct Stat {
    pub process: Process,
    pub parent: i32,
    pub group: i32,
    /// The process is suspended by a signal such as SIGSTOP.
    pub stopped: bool,
    /// The process has exited but has not been reaped.
    pub zombie: bool,
}

impl Process {
    pub(crate) fn is_shim(self) -> bool {
        let name = fs::read(self.proc_dir().join("comm")).unwrap_or_default();
        name.trim_ascii_end() == SHIM_NAME.to_bytes()
    }

    pub fn current() -> io::Result<Process> {
        let own = Process::with_pid(std::process::id().cast_signed());
        own.ok_or_else(|| io::Error::other("cannot read /proc"))
    }

    /// Returns the process that currently has `pid`.
    pub fn with_pid(pid: i32) -> Option<Process> {
        Stat::read(pid).map(|stat| stat.process)
    }

    /// Whether the process exists and is not a zombie.
    pub fn is_alive(self) -> bool {
        Stat::read(self.pid).is_some_and(|stat| stat.process == self && !stat.zombie)
    }

    /// Whether the process has exited or released its memory, which it does before its files are closed. One that is hidden has not.
    pub(crate) fn is_exiting(self) -> bool {
        match proc::read_text(&self.proc_dir().join("statm")) {
            Ok(sizes) => sizes.starts_with("0 "),
            Err(_) => Pid::from_raw(self.pid)
                .is_some_and(|it| rustix::process::test_kill_process(it) == Err(Errno::SRCH)),
        }
    }

    /// Whether the process exists, possibly as a zombie.
    pub fn is_there(self) -> bool {
        Process::with_pid(self.pid) == Some(self)
    }

    /// Whether the process is suspended by a signal such as SIGSTOP.
    pub fn is_stopped(self) -> bool {
        Stat::read(self.pid).is_some_and(|stat| stat.process == self && stat.stopped)
    }

    /// Signals this process, if it still exists. Opens a pidfd and then checks the start time, so a reused pid is never
    /// signalled.
    ///
    /// # Errors
    /// The process belongs to another user, or the kernel lacks pidfds (before Linux 5.3).
    pub fn signal(self, signal: Signal) -> io::Result<()> {
        let Some(pid) = Pid::from_raw(self.pid).filter(|pid| *pid != Pid::INIT) else {
            return Err(io::Error::other(format!(
                "refusing to signal pid {}: it is init or not a valid pid",
                self.pid
            )));
        };
        let opened = match pidfd_open(pid, PidfdFlags::empty()) {
            Ok(opened) => opened,
            Err(Errno::SRCH) => return Ok(()),
            Err(error) => return Err(error.into()),
        };
        if !self.is_there() {
            return Ok(());
        }
        match pidfd_send_signal(opened, signal) {
            Ok(()) | Err(Errno::SRCH) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Whether the process handles or blocks `signal`. Most signals terminate a process that does neither.
    pub fn listens_to(self, signal: Signal) -> bool {
        self.has_in_mask(signal, |it| it.sigcgt | it.sigblk)
    }

    /// Whether the process has a handler for `signal`. Also works for a zombie.
    pub fn catches(self, signal: Signal) -> bool {
        self.has_in_mask(signal, |it| it.sigcgt)
    }

    /// Whether the process ignores `signal`.
    pub(crate) fn ignores(self, signal: Signal) -> bool {
        self.has_in_mask(signal, |it| it.sigign)
    }

    /// Whether `signal` has been sent to the process, but not yet delivered.
    pub(crate) fn has_pending(self, signal: Signal) -> bool {
        self.has_in_mask(signal, |it| it.shdpnd | it.sigpnd)
    }

    fn has_in_mask(self, signal: Signal, mask: fn(Status) -> u64) -> bool {
        proc::status(self.pid).is_some_and(|it| proc::has_signal(mask(it), signal.as_raw()))
    }

    /// Whether the process runs in the container `id`. Docker names a container's cgroup after its id.
    pub(crate) fn is_in_container(self, id: &str) -> bool {
        proc::cgroups(self.pid).iter().any(|it| it.pathname.contains(id))
    }

    /// Returns `/proc/<pid>`, which describes a different process if the pid has been reused.
    pub fn proc_dir(self) -> PathBuf {
        Path::new("/proc").join(self.pid.to_string())
    }

    /// Returns the ids of the process's threads.
    pub(crate) fn threads(self) -> Vec<i32> {
        proc::threads(self.pid).collect()
    }

    /// Reads the state of one of the process's threads.
    pub(crate) fn thread(self, thread: i32) -> Option<Stat> {
        proc::thread_stat(self.pid, thread).map(Stat::select)
    }

    /// # Errors
    /// See [`proc::read_memory_file`].
    pub(crate) fn environment(self) -> io::Result<Environment> {
        proc::read_memory_file(self.pid, "environ").map(Environment)
    }

    /// Whether the process started with `entry` (`NAME=value`) in its environment. Returns `false` if that cannot be read.
    pub fn has_in_environment(self, entry: &str) -> bool {
        self.environment().is_ok_and(|it| it.entries().any(|found| found == entry.as_bytes()))
    }
}

impl Environment {
    pub fn get(&self, name: &str) -> Option<&str> {
        let value =
            self.entries().find_map(|it| it.strip_prefix(name.as_bytes())?.strip_prefix(b"="));
        str::from_utf8(value?).ok()
    }

    fn entries(&self) -> impl Iterator<Item = &[u8]> {
        self.0.split(|byte| *byte == 0)
    }
}

impl Stat {
    pub fn read(pid: i32) -> Option<Stat> {
        proc::stat(pid).map(Stat::select)
    }

    fn select(stat: proc::Stat) -> Stat {
        Stat {
            process: Process { pid: stat.pid, start: stat.starttime },
            parent: stat.ppid,
            group: stat.pgrp,
            stopped: stat.state == 'T',
            zombie: matches!(stat.state, 'Z' | 'X' | 'x'),
        }
    }

    /// Reads all visible processes. The snapshot is not atomic.
    pub fn read_all() -> Vec<Stat> {
        proc::pids().filter_map(Stat::read).collect()
    }
}

/// Returns the descendants of the process `root`, parents first, including zombies. Where the kernel lists each thread's children,
/// it reads no other process. A process whose parent exits meanwhile can be missed.
pub(crate) fn subtree(root: i32) -> Vec<Stat> {
    let all = (!Path::new("/proc/thread-self/children").exists()).then(Stat::read_all);
    let (mut found, mut seen, mut parents) = (Vec::new(), BTreeSet::new(), vec![root]);
    while let Some(parent) = parents.pop() {
        for child in all.clone().unwrap_or_else(|| listed_children(parent)) {
            if child.parent == parent && seen.insert(child.process.pid) {
                parents.push(child.process.pid);
                found.push(child);
            }
        }
    }
    found
}

fn listed_children(pid: i32) -> Vec<Stat> {
    let list =
        |thread| proc::read_text(format!("/proc/{pid}/task/{thread}/children").as_ref()).ok();
    let lists: String = proc::threads(pid).filter_map(list).collect();
    lists.split_whitespace().filter_map(|pid| Stat::read(pid.parse().ok()?)).collect()
}

/// Returns the live descendants of the given processes, excluding those processes themselves.
///
/// The process table is not read atomically, so a pid may have been reused meanwhile. A parent link therefore counts only if the
/// parent still exists and is not younger than the child.
pub fn descendants(
    all: &[Stat],
    roots: &[Process],
    exists: impl Fn(Process) -> bool,
) -> Vec<Process> {
    let mut found = Vec::new();
    let mut parents = roots.to_vec();
    while let Some(parent) = parents.pop() {
        if !exists(parent) {
            continue;
        }
        let is_child =
            |stat: &&Stat| stat.parent == parent.pid && stat.process.start >= parent.start;
        for child in all.iter().filter(is_child) {
            parents.push(child.process);
            if !child.zombie {
                found.push(child.process);
            }
        }
    }
    found
}
