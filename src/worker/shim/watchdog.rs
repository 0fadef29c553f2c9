//! The watchdog is the parent process of a shim. It pauses the job when its lease expires, keeps it paused, and kills it if the shim
//! dies. It must work while the shim is blocked on a hung disk, so it uses only its socket, a timer, `/proc` and cgroup files. It
//! prints nothing and runs no program. It also [suspends](super::halt) the job for snapshots.

use std::{
    io,
    os::{
        fd::{AsFd as _, BorrowedFd, OwnedFd},
        unix::net::{UnixDatagram, UnixStream},
    },
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use rustix::{
    process::{Pid, Signal, getpid, kill_process, set_child_subreaper, setpgid},
    thread::set_name,
    time::{
        Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
        timerfd_settime,
    },
};
use serde::{Deserialize, Serialize};

use super::{freeze::Freezer, halt::Request, start};
use crate::data::scope::Scope;
use crate::system::{
    clock::BootTime,
    descriptors,
    sys::{self, Fork, SingleThreaded},
};
use drigs_core::model::Millis;

/// The shim's connection to its watchdog.
#[derive(Debug)]
pub struct Watchdog {
    socket: UnixDatagram,
    pid: Pid,
}

/// A shim's instructions to its watchdog. Each replaces the previous one.
#[derive(Debug, Serialize, Deserialize)]
pub struct Watch {
    pub scope: Scope,
    /// The job must not execute from this time on.
    pub pause_at: Option<BootTime>,
}

/// The name that `ps` shows.
const NAME: &std::ffi::CStr = c"drigs-watchdog";
/// Longest interval between the checks that a paused job is still paused. The first checks follow each other faster, because
/// processes can fork while they are being paused.
const RECHECK_INTERVAL: Millis = Millis(100);
const MAX_MESSAGE_BYTES: usize = 16 << 10;

impl Watchdog {
    /// Turns this process into a watchdog, and returns in its new child process, the shim. The watchdog exits when the shim does,
    /// and the shim is killed if the watchdog dies. All signals must be blocked.
    pub fn fork(proof: &SingleThreaded) -> io::Result<Watchdog> {
        let (socket, inbox) = UnixDatagram::pair()?;
        inbox.set_nonblocking(true)?;
        // Unlike the timeout of `poll`, this clock counts the time for which the machine is suspended.
        let timer = timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::CLOEXEC)?;
        let signals = sys::signal_fd()?;
        let pid = getpid();
        setpgid(None, None)?;
        // The job's processes stay descendants of the watchdog when the shim dies.
        set_child_subreaper(Some(pid))?;
        set_name(NAME)?;
        match proof.fork()? {
            Fork::Child => start::die_with_parent(pid).map(|()| Watchdog { socket, pid }),
            Fork::Parent(shim) => {
                sys::close_from_all_but(3, &[inbox.as_fd(), timer.as_fd(), signals.as_fd()]);
                run(shim.as_raw_nonzero().get(), &inbox, &timer, signals.as_fd());
                sys::exit_now(0)
            }
        }
    }

    /// Tells the watchdog what to watch; `None` if no job is running.
    pub fn send(&self, watch: Option<&Watch>) -> io::Result<()> {
        // The job may have suspended the watchdog.
        kill_process(self.pid, Signal::CONT)?;
        self.socket.send(&serde_json::to_vec(&watch)?).map(drop)
    }

    /// Has the job suspended for `agent`. Returns a socket that closes when the job continues. Shutting it down causes that.
    pub fn suspend(&self, agent: &UnixStream) -> io::Result<UnixStream> {
        let (socket, other_end) = UnixStream::pair()?;
        kill_process(self.pid, Signal::CONT)?;
        descriptors::send_all(
            self.socket.as_fd(),
            b"suspend",
            &[agent.as_fd(), other_end.as_fd()],
        )?;
        Ok(socket)
    }
}

fn run(shim: i32, inbox: &UnixDatagram, timer: &OwnedFd, signals: BorrowedFd<'_>) {
    let mut buffer = vec![0; MAX_MESSAGE_BYTES];
    let mut watch: Option<Watch> = None;
    let freezer = Arc::new(Mutex::new(Freezer::default()));
    loop {
        while sys::wait_signal(Duration::ZERO).is_some() {}
        // A shim that exits has sent its last message before, so the messages are read afterwards.
        let mut is_shim_gone = false;
        sys::reap_all(|pid, _, _| is_shim_gone |= pid == shim);
        while let Ok((length, sockets)) = descriptors::receive(inbox.as_fd(), &mut buffer) {
            match (<[OwnedFd; 2]>::try_from(sockets), &watch) {
                (Ok(sockets), Some(Watch { scope, .. })) => {
                    let [agent, interrupt] = sockets.map(UnixStream::from);
                    let (scope, freezer) = (scope.clone(), freezer.clone());
                    Request { scope, shim, freezer, agent, interrupt }.spawn();
                }
                _ => watch = serde_json::from_slice(&buffer[..length]).unwrap_or(watch),
            }
        }
        if is_shim_gone {
            return watch.map_or((), |mut watch| watch.scope.kill(shim));
        }
        let now = BootTime::now();
        let wake_at = match &mut watch {
            Some(Watch { scope, pause_at: Some(at) }) if now >= *at => {
                let mut freezer = freezer.lock();
                freezer.freeze(scope, shim);
                let delay = now.since(freezer.changed_at).clamp(Millis(1), RECHECK_INTERVAL);
                Some(now + delay)
            }
            _ if !freezer.lock().thaw() => Some(now + RECHECK_INTERVAL),
            watch => watch.as_ref().and_then(|watch| watch.pause_at),
        };
        let timeout = set_timer(timer, wake_at).map_or(RECHECK_INTERVAL, |()| Millis(u64::MAX));
        let _ = sys::poll_readable(&[inbox.as_fd(), timer.as_fd(), signals], timeout.to_duration());
    }
}

/// Makes `timer` readable from the time `at` on, or never.
fn set_timer(timer: &OwnedFd, at: Option<BootTime>) -> io::Result<()> {
    let timespec = |millis| Timespec::try_from(Duration::from_millis(millis));
    let it_value = timespec(at.map_or(0, |at| at.0)).map_err(io::Error::other)?;
    let setting = Itimerspec { it_interval: Timespec { tv_sec: 0, tv_nsec: 0 }, it_value };
    Ok(timerfd_settime(timer, TimerfdTimerFlags::ABSTIME, &setting).map(drop)?)
}
