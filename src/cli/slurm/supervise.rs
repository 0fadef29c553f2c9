//! Runs a job's command in its container, and keeps the container alive while the job's steps stop.
//!
//! The kernel kills every process in a container when the container's first process exits. A script without a trap exits at once on
//! SIGTERM, which would leave the tasks of its steps no time to handle that signal.

use std::{
    io,
    os::unix::process::ExitStatusExt as _,
    process::{Command, ExitStatus},
    time::{Duration, Instant},
};

use futures::{StreamExt as _, stream};
use rustix::process::{Pid, Signal, getppid, kill_process};
use tokio::signal::unix::{SignalKind, signal};

use drigs_client::proc;
use drigs_core::model::JobSpec;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Whether this process is the command of a container, whose init process exits when the command does.
pub fn is_container_command() -> bool {
    getppid() == Some(Pid::INIT)
}

/// Runs `command`, passes signals on to it, and returns its exit code as a shell reports it. After SIGTERM, also waits for the
/// tasks in the container, for at most the default grace period.
pub fn run(command: Command) -> io::Result<u8> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (status, is_terminated) = runtime.block_on(forward_signals(command))?;
    let deadline = Instant::now() + Duration::from_millis(JobSpec::DEFAULT_GRACE.0);
    while is_terminated && has_tasks() && Instant::now() < deadline {
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(status.code().or(status.signal().map(|number| 128 + number)).unwrap_or(1) as u8)
}

/// Returns the command's exit status, and whether this process received SIGTERM while the command ran.
async fn forward_signals(command: Command) -> io::Result<(ExitStatus, bool)> {
    let kinds = (1..32).filter_map(Signal::from_named_raw).filter(|kind| *kind != Signal::CHILD);
    // Registration fails for the signals that cannot be caught.
    let mut signals = stream::select_all(kinds.filter_map(|kind| {
        let mut received = signal(SignalKind::from_raw(kind.as_raw())).ok()?;
        Some(stream::poll_fn(move |cx| received.poll_recv(cx)).map(move |()| kind))
    }));
    let mut child = tokio::process::Command::from(command).spawn()?;
    let mut is_terminated = false;
    loop {
        tokio::select! {
            biased;
            Some(kind) = signals.next() => {
                is_terminated |= kind == Signal::TERM;
                if let Some(pid) = child.id().and_then(|id| Pid::from_raw(id as i32)) {
                    // The command may have just exited.
                    let _ = kill_process(pid, kind);
                }
            }
            status = child.wait() => return Ok((status?, is_terminated)),
        }
    }
}

/// Whether a process that `docker exec` started is running in this container. The parent of such a process is outside the
/// container, so its parent id is shown as 0.
fn has_tasks() -> bool {
    proc::pids().any(|pid| pid != 1 && proc::stat(pid).is_some_and(|it| it.ppid == 0))
}
