//! Identifies processes by pid *and* start time, because pids are reused.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, Read},
    path::{Path, PathBuf},
};

use rustix::{
    io::Errno,
    process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal},
};
use serde::{Deserialize, Serialize};

/// The name that `ps` shows for an attempt's shim.
pub const SHIM_NAME: &std::ffi::CStr = c"drigs-shim";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Process {
    pub pid: i32,
    /// Start time in clock ticks since boot (field 22 of `/proc/<pid>/stat`).
    pub start: u64,
}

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
        match read_kernel_file(&self.proc_dir().join("statm")) {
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
        self.has_in_masks(signal, &["SigCgt:", "SigBlk:"])
    }

    /// Whether the process has a handler for `signal`. Also works for a zombie.
    pub fn catches(self, signal: Signal) -> bool {
        self.has_in_masks(signal, &["SigCgt:"])
    }

    /// Whether the process ignores `signal`.
    pub(crate) fn ignores(self, signal: Signal) -> bool {
        self.has_in_masks(signal, &["SigIgn:"])
    }

    /// Whether `signal` has been sent to the process, but not yet delivered.
    pub(crate) fn has_pending(self, signal: Signal) -> bool {
        self.has_in_masks(signal, &["ShdPnd:", "SigPnd:"])
    }

    fn has_in_masks(self, signal: Signal, masks: &[&str]) -> bool {
        let status = read_kernel_file(&self.proc_dir().join("status")).unwrap_or_default();
        let is_set = |kind: &str| {
            let mask = status.lines().find_map(|line| line.strip_prefix(kind)).map(str::trim);
            let mask = mask.and_then(|mask| u64::from_str_radix(mask, 16).ok());
            mask.is_some_and(|mask| (mask >> (signal.as_raw() - 1)) & 1 == 1)
        };
        masks.iter().copied().any(is_set)
    }

    /// Returns `/proc/<pid>`, which describes a different process if the pid has been reused.
    pub fn proc_dir(self) -> PathBuf {
        Path::new("/proc").join(self.pid.to_string())
    }

    /// Returns the ids of the process's threads.
    pub(crate) fn threads(self) -> Vec<i32> {
        numbered_entries(&self.proc_dir().join("task")).collect()
    }

    /// Reads the state of one of the process's threads.
    pub(crate) fn thread(self, thread: i32) -> Option<Stat> {
        Stat::read_file(&format!("/proc/{}/task/{thread}/stat", self.pid), thread)
    }

    /// Whether the process started with `entry` (`NAME=value`) in its environment. Returns `false` if access is denied.
    pub fn has_in_environment(self, entry: &str) -> bool {
        let Ok(environment) = fs::read(self.proc_dir().join("environ")) else { return false };
        environment.split(|byte| *byte == 0).any(|found| found == entry.as_bytes())
    }
}

impl Stat {
    pub fn read(pid: i32) -> Option<Stat> {
        Stat::read_file(&format!("/proc/{pid}/stat"), pid)
    }

    fn read_file(path: &str, pid: i32) -> Option<Stat> {
        // Use a single read, because the kernel regenerates the text each time. The buffer is much larger than the text.
        let mut text = [0; 1024];
        let length = File::open(path).ok()?.read(&mut text).ok()?;
        let text = &text[..length];
        // The command name is in parentheses, and may contain parentheses or invalid UTF-8.
        let after_name = text.iter().rposition(|byte| *byte == b')')? + 2;
        let text = std::str::from_utf8(text.get(after_name..)?).ok()?;
        let mut fields = text.split(' ');
        let state = fields.next()?;
        let parent = fields.next()?.parse().ok()?;
        let group = fields.next()?.parse().ok()?;
        let start = fields.nth(16)?.parse().ok()?;
        Some(Stat {
            process: Process { pid, start },
            parent,
            group,
            stopped: state == "T",
            zombie: matches!(state, "Z" | "X" | "x"),
        })
    }

    /// Reads all visible processes. The snapshot is not atomic.
    pub fn read_all() -> Vec<Stat> {
        pids().filter_map(Stat::read).collect()
    }
}

/// Returns the ids of all visible processes.
pub(crate) fn pids() -> impl Iterator<Item = i32> {
    numbered_entries(Path::new("/proc"))
}

fn numbered_entries(dir: &Path) -> impl Iterator<Item = i32> + use<> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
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
    let tasks = PathBuf::from(format!("/proc/{pid}/task"));
    let list = |thread: i32| read_kernel_file(&tasks.join(format!("{thread}/children"))).ok();
    let lists: String = numbered_entries(&tasks).filter_map(list).collect();
    lists.split_whitespace().filter_map(|pid| Stat::read(pid.parse().ok()?)).collect()
}

/// Reads a small text file of `/proc` or `/sys`. Such files report no size, so `fs::read_to_string` would need up to ten reads.
pub(crate) fn read_kernel_file(path: &Path) -> io::Result<String> {
    let mut text = Vec::with_capacity(8 << 10);
    // `take` avoids the system calls with which a `File` determines its size.
    File::open(path)?.take(u64::MAX).read_to_end(&mut text)?;
    // The kernel cuts a process's name after 15 bytes, even within a character.
    Ok(String::from_utf8_lossy(&text).into_owned())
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
