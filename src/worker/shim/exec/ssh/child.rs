//! Waits for a child process without a thread or a signal handler.

use std::io;

use rustix::process::{Pid, PidfdFlags, WaitOptions, pidfd_open, waitpid};
use tokio::io::{Interest, unix::AsyncFd};

use crate::system::sys::WaitStatus;

/// Waits until the child `pid` exits, and reaps it. Cancel safe.
pub async fn wait(pid: i32) -> io::Result<WaitStatus> {
    let pid = Pid::from_raw(pid).expect("a child's pid is positive");
    let exited = AsyncFd::with_interest(pidfd_open(pid, PidfdFlags::empty())?, Interest::READABLE)?;
    loop {
        exited.readable().await?.clear_ready();
        if let Some((_, status)) = waitpid(Some(pid), WaitOptions::NOHANG)? {
            return Ok(match status.terminating_signal() {
                Some(signal) => WaitStatus::Signaled(signal),
                None => WaitStatus::Exited(status.exit_status().expect("the child has exited")),
            });
        }
    }
}
