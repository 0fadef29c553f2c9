//! What `/proc` shows about the processes of a stopping job.

use std::{
    fs::{self, File},
    io::{self, ErrorKind},
    os::{
        fd::AsRawFd as _,
        unix::fs::{FileTypeExt as _, MetadataExt as _, OpenOptionsExt as _},
    },
    path::PathBuf,
};

use rustix::{
    process::{Signal, dumpable_behavior, getegid, geteuid, set_dumpable_behavior},
    thread::{Gid, Uid, set_thread_res_gid, set_thread_res_uid},
};

use crate::system::process::{Process, Stat};
use drigs_client::proc;

/// `PF_FORKNOEXEC` of `linux/sched.h`.
const FORKED_WITHOUT_EXEC: u32 = 0x40;
/// Half of a pipe's default capacity.
const BACKLOG_BYTES: u64 = 32 << 10;

/// What the main thread of a process is waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Awaited {
    /// A child, by its pid in that namespace.
    Child(i32),
    AnyChild,
    /// The thread is asleep, but the kernel does not show why.
    Unknown,
}

/// Returns the process's id in each of its pid namespaces, outermost first.
pub fn pids(pid: i32) -> Vec<i32> {
    proc::status(pid).and_then(|it| it.nspid).unwrap_or_default()
}

/// Like [`pids`], for its process group.
pub fn groups(pid: i32) -> Vec<i32> {
    proc::status(pid).and_then(|it| it.nspgid).unwrap_or_default()
}

/// Returns the process to which a pidfd of `pid` refers.
pub fn pidfd_target(pid: i32, descriptor: i32) -> Option<i32> {
    let info = read(pid, &format!("fdinfo/{descriptor}"));
    info.lines().find_map(|it| it.strip_prefix("Pid:")?.trim().parse().ok())
}

pub fn describe(process: Process) -> String {
    format!("`{}` (pid {})", read(process.pid, "comm").trim_end().escape_debug(), process.pid)
}

/// Whether the main thread does not block `signal`.
pub fn accepts(process: Process, signal: i32) -> bool {
    proc::status(process.pid).is_some_and(|it| !proc::has_signal(it.sigblk, signal))
        && process.is_alive()
}

pub fn is_traced(process: Process) -> bool {
    proc::status(process.pid).is_some_and(|it| it.tracerpid != 0)
}

/// Whether the process catches `signal`, or blocks it to wait for it. A shell blocks all signals while it starts a command, even those
/// that no program waits for.
pub fn handles(process: Process, signal: Signal) -> bool {
    let blocks_all = || process.listens_to(Signal::ILL) && !process.catches(Signal::ILL);
    process.catches(signal) || (process.listens_to(signal) && !blocks_all())
}

pub fn is_fork(process: Process) -> bool {
    proc::stat(process.pid).is_some_and(|it| it.flags & FORKED_WITHOUT_EXEC != 0)
}

/// The kernel sends SIGHUP to a process group with a suspended member when it loses its last parent in the same session.
pub fn can_suspend(stat: &Stat, reaper: i32) -> bool {
    session(stat.process.pid).is_some_and(|it| it == stat.group || Some(it) == session(reaper))
}

/// Like [`can_suspend`], while the parent runs. A shell with job control would continue its script.
pub fn can_suspend_alone(stat: &Stat, reaper: i32) -> bool {
    let is_shells_job = session(stat.process.pid) != Some(stat.group)
        && Stat::read(stat.parent).is_none_or(|it| it.group != stat.group);
    !stat.stopped && !is_shells_job && can_suspend(stat, reaper)
}

/// Returns `None` if the main thread is not waiting for a child.
pub fn awaited(process: Process) -> Option<Awaited> {
    let read = |name| proc::read_text(&process.proc_dir().join(name));
    if let Ok(text) = inspect(process, || read("syscall")) {
        return awaited_in_call(&text);
    }
    // Yama hides the system call, but not the kernel function. That is `0` if it is hidden too.
    let function = inspect(process, || {
        read("wchan").ok().filter(|it| it != "0").ok_or(ErrorKind::PermissionDenied.into())
    });
    match function {
        Ok(name) => (name.starts_with("do_wait") || name.contains("sigsuspend"))
            .then_some(Awaited::AnyChild),
        Err(_) => (proc::stat(process.pid)?.state == 'S').then_some(Awaited::Unknown),
    }
}

fn awaited_in_call(text: &str) -> Option<Awaited> {
    let mut words = text.split(" 0x");
    let number = words.next()?.parse().ok()?;
    let mut argument = || Some(u64::from_str_radix(words.next()?, 16).ok()? as i32);
    match (number, argument()?, argument()?) {
        (libc::SYS_wait4, pid @ 1.., _) => Some(Awaited::Child(pid)),
        (libc::SYS_waitid, kind, pid) if kind == libc::P_PID as i32 => Some(Awaited::Child(pid)),
        // dash and zsh wait for SIGCHLD.
        (libc::SYS_wait4 | libc::SYS_waitid | libc::SYS_rt_sigsuspend, ..) => {
            Some(Awaited::AnyChild)
        }
        _ => None,
    }
}

/// Whether the open files of the process cannot be inspected.
pub fn is_hidden(process: Process) -> bool {
    link(process, "fd/0").is_err_and(|it| it.kind() == ErrorKind::PermissionDenied)
}

/// Whether the process has a file open for writing, besides its standard streams.
pub fn is_writing(process: Process) -> bool {
    fs::read_dir(process.proc_dir().join("fd")).into_iter().flatten().flatten().any(|it| {
        !matches!(it.file_name().to_str(), Some("0" | "1" | "2"))
            && it.metadata().is_ok_and(|it| it.mode() & libc::S_IWUSR != 0)
            && inspect(process, || fs::read_link(it.path()))
                .is_ok_and(|it| it.has_root() && !it.starts_with("/dev"))
    })
}

/// Whether output of `writer` is accumulating in a pipe that it has not inherited from `ancestor`.
pub fn has_backlog(writer: Process, ancestor: Process) -> bool {
    let inherited = [1, 2].map(|it| pipe(ancestor, it));
    let own = [1, 2]
        .into_iter()
        .filter(|it| pipe(writer, *it).is_some_and(|it| !inherited.contains(&Some(it))));
    own.filter_map(|it| open_pipe((writer, it)))
        .any(|it| rustix::io::ioctl_fionread(it).is_ok_and(|it| it >= BACKLOG_BYTES))
}

/// The job can replace the descriptor, so its type is checked before it is opened for reading.
pub fn open_pipe((process, descriptor): (Process, u8)) -> Option<File> {
    let open = |path: PathBuf, flags| File::options().read(true).custom_flags(flags).open(path);
    let path = process.proc_dir().join(format!("fd/{descriptor}"));
    let found = inspect(process, || open(path.clone(), libc::O_PATH)).ok()?;
    found.metadata().ok().filter(|it| it.file_type().is_fifo())?;
    open(format!("/proc/self/fd/{}", found.as_raw_fd()).into(), libc::O_NONBLOCK).ok()
}

pub fn pipe(process: Process, descriptor: u8) -> Option<PathBuf> {
    let target = link(process, &format!("fd/{descriptor}")).ok()?;
    target.to_str()?.starts_with("pipe:").then_some(target)
}

/// Reads the link `/proc/<pid>/<name>`.
pub fn link(process: Process, name: &str) -> io::Result<PathBuf> {
    inspect(process, || fs::read_link(process.proc_dir().join(name)))
}

/// Calls `read`, and if that is denied, again with the effective ids of `process`. Root needs those if it lacks `CAP_SYS_PTRACE`.
fn inspect<T>(process: Process, read: impl Fn() -> io::Result<T>) -> io::Result<T> {
    let denied = match read() {
        Err(error) if error.kind() == ErrorKind::PermissionDenied && geteuid().is_root() => error,
        result => return result,
    };
    let Some(proc::Status { euid: uid, egid: gid, .. }) = proc::status(process.pid) else {
        return Err(denied);
    };
    let (own_gid, dumpable) = (getegid(), dumpable_behavior()?);
    let changed = set_thread_res_gid(None, Gid::from_raw(gid), None)
        .and_then(|()| set_thread_res_uid(None, Uid::from_raw(uid), None));
    // A private `/proc` says that a process which the user may not inspect does not exist.
    let result = if changed.is_ok() && process.is_there() { read() } else { Err(denied) };
    set_thread_res_uid(None, Uid::ROOT, None)
        .and_then(|()| set_thread_res_gid(None, own_gid, None))
        .expect("a thread can return to its saved ids");
    // The change of ids has reset this.
    let _ = set_dumpable_behavior(dumpable);
    result
}

fn session(pid: i32) -> Option<i32> {
    proc::status(pid)?.nssid?.first().copied()
}

fn read(pid: i32, file: &str) -> String {
    proc::read_text(format!("/proc/{pid}/{file}").as_ref()).unwrap_or_default()
}
