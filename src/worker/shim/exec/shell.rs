//! The main process of a job that `drigs shell` submitted. It waits for the client, runs the job's command on a pseudo-terminal,
//! and exits with that command's exit code.

use std::{
    fs::File,
    io,
    os::{fd::AsFd as _, unix::net::UnixListener},
    time::Duration,
};

use rustix::process::Signal;

use super::{
    command::Command,
    idle::IdleTimer,
    session::{Session, detach},
};
use crate::data::attempt_dir::{AttemptDir, Launch};
use crate::shim::gate::Waiter;
use crate::shim::start::{self, Main, StartError};
use crate::system::docker::stdio_flags;
use crate::system::sys::{self, SingleThreaded};
use drigs_client::api::exec::{ATTACH_TIMEOUT, EXEC_FAILED, ExitStatus, RECONNECT_TIMEOUT};
use drigs_client::telemetry::print_stderr;

/// Name of the Unix socket in an attempt's directory through which the worker daemon attaches `drigs shell` to the job's terminal.
pub const ATTACH_SOCKET: &str = "attach.sock";

/// Forks the main process of a `drigs shell` job. Only that process's own errors go to the log file `output`; the terminal's
/// contents are not logged. With a `waiter`, the client is accepted after the common start.
pub fn start_shell(
    proof: &SingleThreaded,
    dir: &AttemptDir,
    launch: &Launch,
    output: &File,
    waiter: Option<&Waiter>,
) -> Result<Main, StartError> {
    // A job with several ranks has one terminal, on its first rank. The others only hold their resources.
    let is_first = launch.portion.is_none_or(|portion| portion.node == 0)
        && (launch.ranks.is_empty() || launch.env.get("LOCAL_RANK").is_none_or(|rank| rank == "0"));
    let listener =
        is_first.then(|| UnixListener::bind(dir.path().join(ATTACH_SOCKET))).transpose()?;
    start::fork_helper(proof, || {
        waiter.inspect(|it| it.wait());
        sys::duplicate_onto(output.as_fd(), 2)?;
        let socket = detach(listener.as_ref().map_or(output.as_fd(), |it| it.as_fd()))?;
        let mut session = Session::new(None, vec![launch.stop_signal, Signal::TERM.as_raw()])?;
        if !is_first {
            session.sleep(Duration::MAX);
            return Ok(0);
        }
        serve(proof, session, socket.into(), launch)
    })
}

fn serve(
    proof: &SingleThreaded,
    mut session: Session,
    listener: UnixListener,
    job: &Launch,
) -> io::Result<u8> {
    listener.set_nonblocking(true)?;
    session.listener = Some(listener);
    let notice = job.checkpoints.as_ref().and_then(|checkpoints| checkpoints.notice);
    session.checkpoint_signal = notice.and_then(|notice| Signal::from_named_raw(notice.signal));
    let request = session.wait_for_client(ATTACH_TIMEOUT);
    let request = request
        .ok_or_else(|| io::Error::other("`drigs shell` did not connect to this job in time"))?;

    let mut launch = job.clone();
    if let Some(container) = &job.container {
        container.add_run_flags(&mut launch.argv, stdio_flags(&request));
    }
    let started = Command::start(proof, launch, &request).map_err(ExitStatus::from);
    session.idle = request.idle_timeout.map(|timeout| IdleTimer::new(timeout.to_duration(), job));
    let status = session.run(started);
    if !status.message.is_empty() {
        print_stderr(format_args!("drigs: {}", status.message));
    }
    let has_other_ranks =
        job.ranks.len() > 1 || job.env.get("DRIGS_NODES").is_some_and(|it| it != "1");
    if has_other_ranks && status.code == 0 {
        // Success would leave the other ranks running. The client cancels the job; if it is gone, a failure stops them.
        session.sleep(RECONNECT_TIMEOUT);
        return Ok(if session.is_job_ending { 0 } else { EXEC_FAILED });
    }
    Ok(status.code)
}
