//! Detects that a job ended because its machine is shutting down.
//!
//! A shutdown signals processes in no particular order, so the job may end, even with exit code 0, before its shim gets
//! SIGTERM. If anything suggests a shutdown, the shim waits briefly for that signal before it records the result. Other
//! jobs are not delayed.

use std::{
    io,
    os::fd::AsFd as _,
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

use crate::{data::attempt_dir::Exit, system::sys};
use drigs_core::model::Millis;

const SHORT_WINDOW: Millis = Millis(500);
const LONG_WINDOW: Millis = Millis::from_secs(2);
/// If a job has run at least this long, its supervisor waits half a second or more after the exit to see whether a system shutdown
/// caused it. For such a job, half a second adds at most 1% to the run time.
const LONG_JOB: Millis = Millis::from_secs(50);
const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns how long the job's supervisor (shim) waits after the job has exited, to detect a system shutdown. If the supervisor
/// receives SIGTERM in that time, the shutdown is recorded as the cause of the job's exit.
pub fn attribution_window(exit: &Exit, handles_sigterm: bool, agent_is_down: bool) -> Millis {
    if exit.ended.is_termination() || (handles_sigterm && agent_is_down) {
        LONG_WINDOW
    } else if handles_sigterm || agent_is_down || exit.ran_for >= LONG_JOB {
        SHORT_WINDOW
    } else {
        Millis(0)
    }
}

/// Whether systemd is shutting the machine down. It stops Docker, mounts and the network long before it signals the shims.
pub fn system_is_stopping() -> bool {
    Path::new("/run/systemd/system").exists()
        && system_state().is_some_and(|state| state.trim() == "stopping")
}

fn system_state() -> Option<String> {
    let mut child = Command::new("systemctl")
        .arg("is-system-running")
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .ok()?;
    let stdout = child.stdout.take();
    let answer =
        stdout.filter(|it| sys::wait_readable(it.as_fd(), SYSTEMCTL_TIMEOUT).unwrap_or(false));
    let _ = child.kill();
    let _ = child.wait();
    io::read_to_string(answer?).ok()
}
