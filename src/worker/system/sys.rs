//! Safe wrappers for system calls that the standard library and rustix do not provide.
#![expect(unsafe_code, reason = "every function here is one system call, made safe")]

use std::{
    ffi::{CStr, CString},
    io, mem,
    ops::RangeInclusive,
    os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd},
    os::unix::net::UnixStream,
    ptr,
    time::Duration,
};

use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
use rustix::{
    event::{PollFd, Timespec, poll},
    io::Errno,
    process::{Pid, Signal},
};

/// Proof that this process has only one thread, which the functions that fork require. With more threads, a forked child could
/// inherit a lock that is never released.
#[derive(Debug)]
pub struct SingleThreaded(());

#[derive(Debug)]
pub enum Fork {
    Parent(Pid),
    Child,
}

/// `struct clone_args` of `linux/sched.h`.
#[repr(C)]
#[derive(Default)]
struct CloneArguments {
    flags: u64,
    pidfd: u64,
    child_tid: u64,
    parent_tid: u64,
    exit_signal: u64,
    stack: u64,
    stack_size: u64,
    tls: u64,
    set_tid: u64,
    set_tid_size: u64,
    cgroup: u64,
}

/// The result of a non-blocking wait for any child process.
#[derive(Debug)]
pub enum Reaped {
    Child {
        pid: i32,
        status: WaitStatus,
        usage: Usage,
    },
    /// This process has child processes, but all of them are still running.
    NoneEnded,
    NoChildren,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitStatus {
    Exited(i32),
    Signaled(i32),
}

/// The resource usage of an exited child, including the descendants that it reaped.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    pub cpu: Duration,
    pub max_rss_bytes: u64,
}

/// Makes the kernel kill a [`KillTarget`] when this process dies, by any means. Dropping the value cancels that.
///
/// It holds both ends of a pipe in `O_ASYNC` mode, with SIGKILL as their signal. When the kernel closes one end, the other signals.
#[derive(Debug)]
pub struct KillOnDeath([OwnedFd; 2]);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum KillTarget {
    /// A process group, including the processes that join it later.
    Group(i32),
    Process(i32),
}

/// The `fcntl` command that chooses the signal of `O_ASYNC`. The libc crate lacks it.
const F_SETSIG: i32 = 10;

impl KillOnDeath {
    pub fn new(target: KillTarget) -> io::Result<KillOnDeath> {
        let (reader, writer) = io::pipe()?;
        let trigger = KillOnDeath([reader.into(), writer.into()]);
        trigger.fcntl(F_SETSIG, libc::SIGKILL)?;
        trigger.fcntl(libc::F_SETFL, libc::O_ASYNC)?;
        let owner = match target {
            KillTarget::Group(group) => -group,
            KillTarget::Process(pid) => pid,
        };
        trigger.fcntl(libc::F_SETOWN, owner).map(|()| trigger)
    }

    fn fcntl(&self, command: i32, value: i32) -> io::Result<()> {
        // SAFETY: the commands used here take an integer and touch no memory.
        let set = |end: &OwnedFd| check(unsafe { libc::fcntl(end.as_raw_fd(), command, value) });
        self.0.iter().try_for_each(|end| set(end).map(drop))
    }
}

impl Drop for KillOnDeath {
    fn drop(&mut self) {
        // Removing the owner cannot fail.
        let _ = self.fcntl(libc::F_SETOWN, 0);
    }
}

impl SingleThreaded {
    /// Fails if the process has more than one thread, or if `/proc` cannot be read.
    pub fn prove() -> io::Result<Self> {
        match std::fs::read_dir("/proc/self/task")?.count() {
            1 => Ok(SingleThreaded(())),
            threads => Err(io::Error::other(format!(
                "internal error: the process that starts jobs must have one thread to fork safely, but has {threads}; report this as a bug"
            ))),
        }
    }

    pub fn fork(&self) -> io::Result<Fork> {
        // SAFETY: no other thread exists, so the child may do whatever the parent may.
        Fork::from_returned(unsafe { libc::fork() })
    }

    /// Forks a sibling of this process (`CLONE_PARENT`). The new process is a child of this process's parent, which must reap it.
    pub fn fork_sibling(&self) -> io::Result<Fork> {
        let (flags, unused) = (libc::c_long::from(libc::CLONE_PARENT | libc::SIGCHLD), 0_usize);
        // SAFETY: no other thread exists. No stack is passed, so the child continues on a copy of this one, as after `fork`.
        let pid = unsafe { libc::syscall(libc::SYS_clone, flags, unused, unused, unused, unused) };
        Fork::from_returned(pid as i32)
    }

    /// Forks a child directly into the v2 cgroup directory `group`. Fails if the kernel or a container runtime disallows
    /// `clone3`.
    pub fn fork_into(&self, group: BorrowedFd<'_>) -> io::Result<Fork> {
        let mut arguments = CloneArguments {
            flags: CLONE_INTO_CGROUP,
            exit_signal: libc::SIGCHLD as u64,
            cgroup: group.as_raw_fd() as u64,
            ..CloneArguments::default()
        };
        let size = size_of::<CloneArguments>();
        // SAFETY: no other thread exists. No stack is passed, so the child continues on a copy of this one, as after `fork`.
        let pid = unsafe { libc::syscall(libc::SYS_clone3, &raw mut arguments, size) };
        Fork::from_returned(pid as i32)
    }
}

impl Fork {
    /// Interprets the return value of `fork` or `clone`, which is 0 in the child.
    fn from_returned(pid: i32) -> io::Result<Fork> {
        Ok(Pid::from_raw(check(pid)?).map_or(Fork::Child, Fork::Parent))
    }
}

/// The `clone3` flag that starts the child in a given cgroup. Defined here because the libc crate truncates it to 32 bits.
const CLONE_INTO_CGROUP: u64 = 0x2_0000_0000;

/// Gives this process its own mounts. It still sees those that the machine adds later. Needs `CAP_SYS_ADMIN`.
pub(crate) fn unshare_mounts() -> io::Result<()> {
    // SAFETY: a new mount namespace changes no memory and no descriptor.
    check(unsafe { libc::unshare(libc::CLONE_NEWNS) })?;
    mount(c"/", libc::MS_REC | libc::MS_SLAVE)
}

/// Passes this process's later mounts on to the namespaces of its children. Call it only after [`unshare_mounts`].
pub(crate) fn share_mounts() -> io::Result<()> {
    mount(c"/", libc::MS_REC | libc::MS_SHARED)
}

/// Sets the uid and gid with which this thread accesses files, and returns the previous ones.
pub(crate) fn replace_file_ids((uid, gid): (u32, u32)) -> (u32, u32) {
    // SAFETY: both calls take any id, and change no memory.
    unsafe { (libc::setfsuid(uid).cast_unsigned(), libc::setfsgid(gid).cast_unsigned()) }
}

/// Mounts `path` read-only onto itself. Call it only after [`unshare_mounts`].
pub(crate) fn mount_read_only(path: &std::path::Path) -> io::Result<()> {
    let path = CString::new(path.as_os_str().as_encoded_bytes())?;
    mount(&path, libc::MS_BIND | libc::MS_REC)?;
    // A remount clears the restrictions that it does not repeat. These three have the same bits in `statvfs`.
    let current = rustix::fs::statvfs(&*path)?.f_flag.bits() as libc::c_ulong;
    let kept = current & (libc::MS_NOSUID | libc::MS_NODEV | libc::MS_NOEXEC);
    mount(&path, libc::MS_BIND | libc::MS_REMOUNT | libc::MS_RDONLY | kept)
}

/// Makes the directory `source` also appear at `target`: for the whole machine, unless [`unshare_mounts`] was called.
pub(crate) fn bind(source: &std::path::Path, target: &std::path::Path) -> io::Result<()> {
    let [source, target] =
        [source, target].map(|it| CString::new(it.as_os_str().as_encoded_bytes()));
    let (source, target, flags) = (source?, target?, libc::MS_BIND | libc::MS_REC);
    // SAFETY: the paths outlive the call, and a bind mount takes no file system type or data.
    check(unsafe { libc::mount(source.as_ptr(), target.as_ptr(), ptr::null(), flags, ptr::null()) })
        .map(drop)
}

/// Unmounts `target` as soon as it is no longer in use.
pub(crate) fn detach(target: &std::path::Path) -> io::Result<()> {
    let target = CString::new(target.as_os_str().as_encoded_bytes())?;
    // SAFETY: the path outlives the call.
    check(unsafe { libc::umount2(target.as_ptr(), libc::MNT_DETACH | libc::UMOUNT_NOFOLLOW) })
        .map(drop)
}

/// Mounts an empty tmpfs of `size` bytes, to which everyone can write. Call it only after [`unshare_mounts`].
pub(crate) fn mount_tmpfs(path: &CStr, size: u64) -> io::Result<()> {
    mount_new(c"tmpfs", path, &format!("mode=1777,size={size}"))
}

/// Call it only after [`unshare_mounts`].
pub(crate) fn mount_overlay(path: &std::path::Path, options: &str) -> io::Result<()> {
    mount_new(c"overlay", &CString::new(path.as_os_str().as_encoded_bytes())?, options)
}

/// Call it only after [`unshare_mounts`].
pub(crate) fn mount_proc(path: &std::path::Path, options: &str) -> io::Result<()> {
    mount_new(c"proc", &CString::new(path.as_os_str().as_encoded_bytes())?, options)
}

/// Returns the version of the system's glibc, or the empty string with another C library.
pub(crate) fn libc_version() -> String {
    /// `_CS_GNU_LIBC_VERSION`.
    const NAME: libc::c_int = 2;
    let mut text = [0u8; 64];
    // SAFETY: the call writes at most the length that it gets.
    unsafe { libc::confstr(NAME, text.as_mut_ptr().cast(), text.len()) };
    CStr::from_bytes_until_nul(&text).unwrap_or_default().to_string_lossy().into_owned()
}

/// Fails unless `path` is a mount point.
pub(crate) fn unmount(path: &std::path::Path) -> io::Result<()> {
    let path = CString::new(path.as_os_str().as_encoded_bytes())?;
    // SAFETY: the path outlives the call.
    check(unsafe { libc::umount2(path.as_ptr(), libc::MNT_DETACH | libc::UMOUNT_NOFOLLOW) })
        .map(drop)
}

fn mount_new(kind: &CStr, path: &CStr, options: &str) -> io::Result<()> {
    let (kind, flags, options) =
        (kind.as_ptr(), libc::MS_NOSUID | libc::MS_NODEV, CString::new(options)?);
    // SAFETY: all strings outlive the call.
    check(unsafe { libc::mount(kind, path.as_ptr(), kind, flags, options.as_ptr().cast()) })
        .map(drop)
}

fn mount(path: &CStr, flags: libc::c_ulong) -> io::Result<()> {
    // SAFETY: the path outlives the call, and these operations take no file system type or data.
    check(unsafe { libc::mount(path.as_ptr(), path.as_ptr(), ptr::null(), flags, ptr::null()) })
        .map(drop)
}

/// Exits without running destructors or flushing buffers inherited from the parent.
pub fn exit_now(code: i32) -> ! {
    // SAFETY: _exit takes any code and does not return.
    unsafe { libc::_exit(code) }
}

/// Returns the remaining arguments, if this process was started as the helper whose first argument is `name`.
pub fn helper_arguments(name: &str) -> Option<std::env::ArgsOs> {
    let mut arguments = std::env::args_os();
    (arguments.nth(1)? == name).then_some(arguments)
}

/// Calls `execve(2)`. Returns only on failure.
pub fn exec(program: &CStr, argv: &[CString], env: &[CString]) -> io::Error {
    let pointers = |strings: &[CString]| -> Vec<*const libc::c_char> {
        strings.iter().map(|string| string.as_ptr()).chain([ptr::null()]).collect()
    };
    let (argv, env) = (pointers(argv), pointers(env));
    // SAFETY: both arrays end in a null pointer and outlive the call, as do the strings they point to.
    unsafe { libc::execve(program.as_ptr(), argv.as_ptr(), env.as_ptr()) };
    io::Error::last_os_error()
}

/// Closes all file descriptors numbered `first` or higher. Call it only in a newly forked or started process, where no Rust value
/// that is still in use owns one of them.
pub fn close_from(first: RawFd) {
    close_range(first..=RawFd::MAX);
}

/// Like [`close_from`], but leaves all of `keep` open.
pub fn close_from_all_but(mut first: RawFd, keep: &[BorrowedFd<'_>]) {
    let mut keep: Vec<RawFd> = keep.iter().map(AsRawFd::as_raw_fd).collect();
    keep.sort_unstable();
    for number in keep {
        close_range(first..=number - 1);
        first = first.max(number + 1);
    }
    close_from(first);
}

fn close_range(range: RangeInclusive<RawFd>) {
    if range.is_empty() {
        return;
    }
    // SAFETY: closing descriptors touches no memory, and the caller guarantees that nothing owns them.
    let closed = unsafe { libc::syscall(libc::SYS_close_range, *range.start(), *range.end(), 0) };
    if closed == 0 {
        return;
    }
    let open = std::fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    let numbers: Vec<RawFd> =
        open.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    for number in numbers.into_iter().filter(|number| range.contains(number)) {
        // SAFETY: the caller guarantees that nothing owns the descriptor. If it is already closed, the call returns EBADF.
        unsafe { libc::close(number) };
    }
}

/// Duplicates `descriptor` onto the standard descriptor `number` (0, 1 or 2).
pub fn duplicate_onto(descriptor: BorrowedFd<'_>, number: RawFd) -> io::Result<()> {
    // SAFETY: dup2 touches no memory, and nothing in this program owns the standard descriptors.
    check(unsafe { libc::dup2(descriptor.as_raw_fd(), number) }).map(drop)
}

/// Waits until `descriptor` is readable or its peer has closed. Returns `false` on timeout or interruption.
pub fn wait_readable(descriptor: BorrowedFd<'_>, timeout: Duration) -> io::Result<bool> {
    Ok(poll_readable(&[descriptor], timeout)?[0])
}

/// Like [`wait_readable`] for several descriptors. Returns which of them are readable.
pub fn poll_readable(descriptors: &[BorrowedFd<'_>], timeout: Duration) -> io::Result<Vec<bool>> {
    let entry =
        |fd: &BorrowedFd<'_>| libc::pollfd { fd: fd.as_raw_fd(), events: libc::POLLIN, revents: 0 };
    let mut entries: Vec<libc::pollfd> = descriptors.iter().map(entry).collect();
    let millis = timeout.as_micros().div_ceil(1000).try_into().unwrap_or(i32::MAX);
    // SAFETY: the pointer and the length describe `entries`, which outlives the call.
    match check(unsafe { libc::poll(entries.as_mut_ptr(), entries.len() as libc::nfds_t, millis) })
    {
        Err(error) if error.kind() != io::ErrorKind::Interrupted => Err(error),
        Ok(_) | Err(_) => Ok(entries.iter().map(|entry| entry.revents != 0).collect()),
    }
}

/// Waits until one of `events` occurs, the timeout passes, or a signal interrupts the wait.
pub fn poll_events(events: &mut [PollFd<'_>], timeout: Duration) -> io::Result<()> {
    match poll(events, Timespec::try_from(timeout).ok().as_ref()) {
        Ok(_) | Err(Errno::INTR) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

/// Returns a signalfd that is readable while a blocked signal is pending. [`wait_signal`] then returns that signal.
pub fn signal_fd() -> io::Result<OwnedFd> {
    let signals = every_signal();
    // SAFETY: the set is valid for the whole call.
    let fd = check(unsafe { libc::signalfd(-1, &raw const signals, libc::SFD_CLOEXEC) })?;
    // SAFETY: the descriptor is new, so nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Returns the uid that the socket's peer had when it connected.
pub fn peer_uid(stream: &UnixStream) -> io::Result<u32> {
    Ok(peer_credentials(stream)?.uid)
}

/// Returns the ids that the socket's peer had when it connected. The pid is 0 if the peer is outside this PID namespace.
pub fn peer_credentials(stream: &UnixStream) -> io::Result<libc::ucred> {
    Ok(getsockopt(stream, PeerCredentials)?.into())
}

/// Returns the number of clock ticks per second, the unit of process start times.
pub fn ticks_per_second() -> u64 {
    rustix::param::clock_ticks_per_second()
}

/// Blocks all signals, so that [`wait_signal`] can receive them synchronously.
pub fn block_signals() {
    set_signal_mask(&every_signal());
}

pub fn unblock_signals() {
    // SAFETY: a sigset_t is plain bits, for which zeroes are valid, and sigemptyset then initialises it.
    let mut none = unsafe { mem::zeroed() };
    // SAFETY: `none` is a valid sigset_t.
    unsafe { libc::sigemptyset(&raw mut none) };
    set_signal_mask(&none);
}

pub fn ignore_signal(signal: Signal) {
    // SAFETY: SIG_IGN runs no code of ours.
    unsafe { libc::signal(signal.as_raw(), libc::SIG_IGN) };
}

/// Restores the default action of `signal`. An ignored signal would otherwise stay ignored after `exec`.
pub fn reset_signal(signal: Signal) {
    reset(signal.as_raw());
}

/// Restores the default action of every signal.
pub fn reset_all_signals() {
    (1..=libc::SIGRTMAX()).for_each(reset);
}

fn reset(signal: i32) {
    // SAFETY: SIG_DFL runs no code of ours; for KILL and STOP the call only fails.
    unsafe { libc::signal(signal, libc::SIG_DFL) };
}

/// Waits for a blocked signal and returns its number, or `None` on timeout.
pub fn wait_signal(timeout: Duration) -> Option<i32> {
    let timeout = libc::timespec {
        tv_sec: timeout.as_secs().try_into().unwrap_or(libc::time_t::MAX),
        tv_nsec: timeout.subsec_nanos().into(),
    };
    let signals = every_signal();
    // SAFETY: the set and the time are valid for the whole call, and no details are asked for.
    let signal =
        unsafe { libc::sigtimedwait(&raw const signals, ptr::null_mut(), &raw const timeout) };
    (signal > 0).then_some(signal)
}

/// Reaps one exited child without blocking.
pub fn reap() -> Reaped {
    let mut status = 0;
    // SAFETY: a rusage is plain numbers, for which zeroes are valid.
    let mut usage: libc::rusage = unsafe { mem::zeroed() };
    // SAFETY: both buffers are valid for the whole call.
    let pid = unsafe { libc::wait4(-1, &raw mut status, libc::WNOHANG, &raw mut usage) };
    match pid {
        0 => Reaped::NoneEnded,
        1.. => Reaped::Child { pid, status: read_status(status), usage: read_usage(&usage) },
        _ => Reaped::NoChildren,
    }
}

/// Reaps all exited children, passing each to `on_exit`, and returns whether any children remain.
pub fn reap_all(mut on_exit: impl FnMut(i32, WaitStatus, Usage)) -> bool {
    loop {
        match reap() {
            Reaped::Child { pid, status, usage } => on_exit(pid, status, usage),
            Reaped::NoneEnded => return true,
            Reaped::NoChildren => return false,
        }
    }
}

/// Sends SIGSTOP to one thread of the process `pid`.
pub fn stop_thread(pid: i32, thread: i32) -> io::Result<()> {
    // SAFETY: tgkill touches no memory.
    check(unsafe { libc::syscall(libc::SYS_tgkill, pid, thread, libc::SIGSTOP) } as i32).map(drop)
}

/// Traces `thread`, and so keeps it stopped until [`untrace`]. If the calling thread exits first, the kernel releases it, or with
/// `kills` kills it. Returns `thread`.
pub fn trace(thread: i32, kills: bool) -> io::Result<i32> {
    ptrace(libc::PTRACE_SEIZE.into(), thread, if kills { libc::PTRACE_O_EXITKILL } else { 0 })?;
    // The thread may have been resumed just before. This fails only if it has exited.
    let _ = ptrace(libc::PTRACE_INTERRUPT.into(), thread, 0);
    Ok(thread)
}

/// Stops tracing `thread`. Fails while the thread has not stopped yet.
pub fn untrace(thread: i32) -> io::Result<()> {
    // SAFETY: a siginfo_t is plain numbers, for which zeroes are valid.
    let mut info: libc::siginfo_t = unsafe { mem::zeroed() };
    let (request, pid) = (i64::from(libc::PTRACE_GETSIGINFO), libc::c_long::from(thread));
    // SAFETY: the request writes one siginfo_t.
    check(unsafe { libc::syscall(libc::SYS_ptrace, request, pid, 0_usize, &raw mut info) } as i32)?;
    // A thread that has stopped to receive a signal gets only the one that is passed here.
    let signal = if info.si_code >> 8 == libc::PTRACE_EVENT_STOP { 0 } else { info.si_signo };
    ptrace(libc::PTRACE_DETACH.into(), thread, signal)
}

fn ptrace(request: i64, thread: i32, data: i32) -> io::Result<()> {
    let (thread, data) = (libc::c_long::from(thread), libc::c_long::from(data));
    // SAFETY: the requests used here take no address and touch no memory.
    check(unsafe { libc::syscall(libc::SYS_ptrace, request, thread, 0_usize, data) } as i32)
        .map(drop)
}

/// Loads all of this program into memory and keeps it there, so that no process that runs it has to read its code from a disk.
pub fn lock_program_in_memory() -> io::Result<()> {
    // SAFETY: mlockall changes no memory contents.
    check(unsafe { libc::mlockall(libc::MCL_CURRENT) }).map(drop)
}

/// Formats an I/O error without the `(os error 2)` suffix.
pub fn error_text(error: &io::Error) -> String {
    let text = error.to_string();
    match text.split_once(" (os error") {
        Some((text, _)) => text.to_lowercase(),
        None => text,
    }
}

/// Adjusts how likely the OOM killer is to choose this process. Best effort, because lowering the score needs privileges.
pub fn set_oom_score(adjustment: i16) {
    let _ = std::fs::write("/proc/self/oom_score_adj", adjustment.to_string());
}

fn read_status(status: i32) -> WaitStatus {
    if libc::WIFSIGNALED(status) {
        WaitStatus::Signaled(libc::WTERMSIG(status))
    } else {
        WaitStatus::Exited(libc::WEXITSTATUS(status))
    }
}

fn read_usage(usage: &libc::rusage) -> Usage {
    let duration = |time: libc::timeval| {
        Duration::from_secs(time.tv_sec.unsigned_abs())
            + Duration::from_micros(time.tv_usec.unsigned_abs())
    };
    Usage {
        cpu: duration(usage.ru_utime) + duration(usage.ru_stime),
        max_rss_bytes: usage.ru_maxrss.unsigned_abs() * 1024,
    }
}

fn every_signal() -> libc::sigset_t {
    // SAFETY: a sigset_t is plain bits, for which zeroes are valid.
    let mut signals = unsafe { mem::zeroed() };
    // SAFETY: `signals` is a valid sigset_t.
    unsafe { libc::sigfillset(&raw mut signals) };
    signals
}

fn set_signal_mask(mask: &libc::sigset_t) {
    // SAFETY: the mask is valid, and the old one is not asked for.
    unsafe { libc::sigprocmask(libc::SIG_SETMASK, mask, ptr::null_mut()) };
}

fn check(returned: i32) -> io::Result<i32> {
    if returned < 0 { Err(io::Error::last_os_error()) } else { Ok(returned) }
}

/// Whether a file name matches a shell pattern. As in a shell, a wildcard does not match a leading dot.
pub fn matches_pattern(pattern: &[u8], name: &[u8]) -> bool {
    let (Ok(pattern), Ok(name)) = (CString::new(pattern), CString::new(name)) else { return false };
    // SAFETY: both strings end in NUL and outlive the call.
    unsafe { libc::fnmatch(pattern.as_ptr(), name.as_ptr(), libc::FNM_PERIOD) == 0 }
}
