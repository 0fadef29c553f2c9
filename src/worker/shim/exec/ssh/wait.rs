//! Waits for child processes and signals, without a thread or a signal handler.

use std::{io, os::fd::OwnedFd, time::Duration};

use rustix::process::{Pid, PidfdFlags, Signal, WaitOptions, pidfd_open, waitpid};
use tokio::net::unix::pipe::Receiver;

use crate::{
    shim::exec::connection::if_ready,
    system::sys::{self, WaitStatus},
};

/// Waits until the child `pid` exits, and reaps it.
pub async fn child(pid: i32) -> io::Result<WaitStatus> {
    let pid = Pid::from_raw(pid).expect("a child's pid is positive");
    let reap = || Ok(waitpid(Some(pid), WaitOptions::NOHANG)?);
    let (_, status) = until(pidfd_open(pid, PidfdFlags::empty())?, reap).await?;
    Ok(match status.terminating_signal() {
        Some(signal) => WaitStatus::Signaled(signal),
        None => WaitStatus::Exited(status.exit_status().expect("the child has exited")),
    })
}

/// Waits for a blocked `signal`, and discards all others.
pub async fn signal(signal: Signal) -> io::Result<()> {
    let pending = || std::iter::from_fn(|| sys::wait_signal(Duration::ZERO));
    until(sys::signal_fd()?, || Ok(pending().any(|it| it == signal.as_raw()).then_some(()))).await
}

/// Calls `check` whenever `descriptor` becomes readable, until it returns a value.
async fn until<T>(descriptor: OwnedFd, check: impl Fn() -> io::Result<Option<T>>) -> io::Result<T> {
    // This type only polls the descriptor. `AsyncFd` would need unsafe code.
    let events = Receiver::from_owned_fd_unchecked(descriptor)?;
    loop {
        events.readable().await?;
        let checked = events.try_io(|| check()?.ok_or_else(|| io::ErrorKind::WouldBlock.into()));
        if let Some(value) = if_ready(checked)? {
            return Ok(value);
        }
    }
}
