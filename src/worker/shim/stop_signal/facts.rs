//! What `/proc` shows about the processes of a stopping job.

use std::{
    fs::{self, File},
    os::{
        fd::AsRawFd as _,
        unix::fs::{FileTypeExt as _, MetadataExt as _, OpenOptionsExt as _},
    },
    path::PathBuf,
};

use crate::system::process::{Process, read_kernel_file};

/// `PF_FORKNOEXEC` of `linux/sched.h`.
const FORKED_WITHOUT_EXEC: u32 = 0x40;
/// Half of a pipe's default capacity.
const BACKLOG_BYTES: u64 = 32 << 10;

/// Returns the numbers after `name` in `/proc/<pid>/<file>`. Fields such as `NSpid:` have one for each namespace, outermost first.
pub fn numbers(pid: i32, file: &str, name: &str) -> Vec<i32> {
    let text = read(pid, file);
    let line = text.lines().find_map(|it| it.strip_prefix(name)).unwrap_or_default();
    line.split_whitespace().filter_map(|it| it.parse().ok()).collect()
}

pub fn describe(process: Process) -> String {
    format!("`{}` (pid {})", read(process.pid, "comm").trim_end().escape_debug(), process.pid)
}

/// Whether the main thread does not block `signal`.
pub fn accepts(process: Process, signal: i32) -> bool {
    let status = read(process.pid, "status");
    let mask =
        status.lines().find_map(|it| u64::from_str_radix(it.strip_prefix("SigBlk:\t")?, 16).ok());
    mask.is_some_and(|it| (it >> (signal - 1)) & 1 == 0) && process.is_alive()
}

pub fn is_fork(process: Process) -> bool {
    let stat = read(process.pid, "stat");
    let flags = stat.rsplit_once(") ").and_then(|it| it.1.split(' ').nth(6)?.parse::<u32>().ok());
    flags.is_some_and(|it| it & FORKED_WITHOUT_EXEC != 0)
}

/// Returns the child for which the main thread is waiting, by its pid in that namespace, or -1 for any child.
pub fn awaited(process: Process) -> Option<i32> {
    let text = read(process.pid, "syscall");
    let mut words = text.split(" 0x");
    let number = words.next()?.parse().ok()?;
    let mut argument = || Some(u64::from_str_radix(words.next()?, 16).ok()? as i32);
    match (number, argument()?, argument()?) {
        (libc::SYS_wait4, pid, _) => Some(pid),
        (libc::SYS_waitid, kind, pid) if kind == libc::P_PID as i32 => Some(pid),
        // dash and zsh wait for SIGCHLD.
        (libc::SYS_waitid | libc::SYS_rt_sigsuspend, ..) => Some(-1),
        _ => None,
    }
}

/// Whether the process has a file open for writing, besides its standard streams.
pub fn is_writing(process: Process) -> bool {
    fs::read_dir(process.proc_dir().join("fd")).into_iter().flatten().flatten().any(|it| {
        !matches!(it.file_name().to_str(), Some("0" | "1" | "2"))
            && it.metadata().is_ok_and(|it| it.mode() & libc::S_IWUSR != 0)
            && fs::read_link(it.path()).is_ok_and(|it| it.has_root() && !it.starts_with("/dev"))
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
    let open =
        |path: PathBuf, flags| File::options().read(true).custom_flags(flags).open(path).ok();
    let found = open(process.proc_dir().join(format!("fd/{descriptor}")), libc::O_PATH)?;
    found.metadata().ok().filter(|it| it.file_type().is_fifo())?;
    open(format!("/proc/self/fd/{}", found.as_raw_fd()).into(), libc::O_NONBLOCK)
}

pub fn pipe(process: Process, descriptor: u8) -> Option<PathBuf> {
    let target = fs::read_link(process.proc_dir().join(format!("fd/{descriptor}"))).ok()?;
    target.to_str()?.starts_with("pipe:").then_some(target)
}

fn read(pid: i32, file: &str) -> String {
    read_kernel_file(format!("/proc/{pid}/{file}").as_ref()).unwrap_or_default()
}
