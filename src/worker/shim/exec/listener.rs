//! Accepts `drigs exec` requests in a job's shim. For each, forks a session process that runs the command.

use std::{
    io::{self, Write as _},
    os::fd::{AsFd as _, BorrowedFd},
    os::unix::net::{UnixListener, UnixStream},
    time::{Duration, Instant},
};

use rustix::process::Signal;

use super::{
    command::Command,
    connection::{Connection, accept},
    session::{JOB_ENDED, Session, detach},
    ssh,
    step::signal_steps,
};
use crate::data::attempt_dir::{AttemptDir, Launch};
use crate::shim::start;
use crate::system::{docker::Contained, env::INTERACTIVE, process::Process, sys::SingleThreaded};
use drigs_client::api::exec::{ExecRequest, ExitStatus, Frame, SignalRequest};

/// Name of the Unix socket in an attempt's directory to which the worker daemon sends `drigs exec` requests.
pub const EXEC_SOCKET: &str = "exec.sock";
/// Maximum number of concurrent `drigs exec` commands and SSH connections in one attempt on one worker.
const MAX_SESSIONS: usize = 64;
/// How long `drigs exec` waits for the job's container to start. The job counts as running as soon as `docker run` is launched.
const CONTAINER_TIMEOUT: Duration = Duration::from_secs(15);
const CONTAINER_POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Default)]
pub struct ExecListener {
    socket: Option<UnixListener>,
    sessions: Vec<Process>,
}

impl ExecListener {
    /// Starts listening for `drigs exec` requests. If that fails, as on a full disk, the job still runs, but without `drigs exec`.
    pub fn bind(dir: &AttemptDir) -> ExecListener {
        let socket = UnixListener::bind(dir.path().join(EXEC_SOCKET)).ok();
        let socket = socket.filter(|socket| socket.set_nonblocking(true).is_ok());
        ExecListener { socket, sessions: Vec::new() }
    }

    /// Returns a descriptor that is readable while a request is waiting.
    pub fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        self.socket.as_ref().map(|socket| socket.as_fd())
    }

    /// Accepts a pending `drigs exec` request, if there is one, and forks a process to serve it.
    /// `mains` are the job's main processes.
    pub fn accept(
        &mut self,
        proof: &SingleThreaded,
        dir: &AttemptDir,
        job: &Launch,
        mains: impl Iterator<Item = Process>,
    ) {
        let Some(mut socket) = self.socket.as_ref().and_then(accept) else { return };
        self.sessions.retain(|session| session.is_alive());
        let refusal = if self.sessions.len() >= MAX_SESSIONS {
            ExitStatus::failed(format!(
                "the job already runs the maximum of {MAX_SESSIONS} `drigs exec` commands and SSH connections; wait for one to finish"
            ))
        } else {
            match start::fork_helper(proof, || serve(proof, &socket, dir, job, mains)) {
                Ok(session) => return self.sessions.push(session.process),
                Err(error) => error.into(),
            }
        };
        // The socket's buffer is empty, so this does not block.
        let _ = socket.write_all(&Frame::Exit(refusal).to_bytes());
    }

    /// Refuses further `drigs exec` requests, and tells the processes that serve earlier ones to end their commands.
    pub fn close(&mut self) {
        self.socket = None;
        for session in self.sessions.drain(..) {
            // A session that misses the signal is killed with the job's other processes.
            let _ = session.signal(JOB_ENDED);
        }
    }
}

fn serve(
    proof: &SingleThreaded,
    socket: &UnixStream,
    dir: &AttemptDir,
    job: &Launch,
    mains: impl Iterator<Item = Process>,
) -> io::Result<u8> {
    let (client, request) = Connection::handshake(detach(socket.as_fd())?.into())?;
    let mut session = Session::new(Some(client), vec![JOB_ENDED.as_raw()])?;
    let started = match request.signal {
        Some(signal) => Err(send_signal(signal, dir, job, mains)),
        None => {
            session.shells.extend(mains.filter(|_| job.env.contains_key(INTERACTIVE)));
            start_command(proof, &mut session, job, &request)
        }
    };
    Ok(session.run(started).code)
}

/// Handles a client's request to signal a job. Sends the signal to the job's steps (`srun` commands), its main processes or both,
/// as requested, and returns the status to report to the client.
fn send_signal(
    request: SignalRequest,
    dir: &AttemptDir,
    job: &Launch,
    mains: impl Iterator<Item = Process>,
) -> ExitStatus {
    let Some(signal) = Signal::from_named_raw(request.signal.into()) else {
        return ExitStatus::failed(format!(
            "signal {} cannot be sent; use a signal from 1 to 31",
            request.signal
        ));
    };
    if request.steps {
        signal_steps(dir, SignalRequest { is_stop: false, ..request });
    }
    // In a job with steps, the command runs only on the first node.
    let is_for_command = match job.steps {
        Some(_) => request.command && !job.is_standby(),
        None => request.command || request.steps,
    };
    match mains.filter(|_| is_for_command).try_for_each(|main| main.signal(signal)) {
        Ok(()) => ExitStatus { code: 0, message: String::new() },
        Err(error) => ExitStatus::failed(format!("cannot signal the job's command: {error}")),
    }
}

fn start_command(
    proof: &SingleThreaded,
    session: &mut Session,
    job: &Launch,
    request: &ExecRequest,
) -> Result<Command, ExitStatus> {
    if let Some(container) = &job.container {
        wait_for_container(session, container)?;
    }
    session.outlives_client = request.ssh;
    Ok(match request.ssh {
        true => ssh::start_server(proof, job)?,
        false => Command::start_in(proof, job, request)?,
    })
}

fn wait_for_container(session: &mut Session, container: &Contained) -> Result<(), ExitStatus> {
    let began = Instant::now();
    while !container.is_running() {
        session.sleep(CONTAINER_POLL_INTERVAL);
        if session.is_job_ending || began.elapsed() > CONTAINER_TIMEOUT {
            return Err(ExitStatus::failed(
                "the job's container is not running; `drigs logs` shows whether its image is still being pulled",
            ));
        }
    }
    Ok(())
}
