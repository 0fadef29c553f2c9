//! Accepts requests for new steps in a job's shim, and forks a process for each step.

use std::{
    io::Write as _,
    os::fd::{AsFd as _, BorrowedFd},
    os::linux::net::SocketAddrExt as _,
    os::unix::net::{SocketAddr, UnixListener, UnixStream},
};

use rustix::process::{Signal, getuid};
use uuid::Uuid;

use super::{
    session::{self, Job},
    sockets::{NEW_STEP_SOCKET, signal_steps},
};
use crate::data::attempt_dir::{AttemptDir, DataDir, Launch};
use crate::shim::exec::{connection::accept, session::JOB_ENDED};
use crate::shim::{start, tree};
use crate::system::process::Process;
use crate::system::sys::{self, SingleThreaded};
use drigs_client::api::exec::{ExitStatus, Frame, SignalRequest};
use drigs_client::api::step::LOCAL_SOCKET;

/// Maximum number of running and waiting steps of one attempt on one worker. Clients of further steps retry.
const MAX_STEPS: usize = 512;

pub struct StepListener {
    data: DataDir,
    dir: AttemptDir,
    boot_id: String,
    /// The socket for requests to start a step that come from outside this node or job, relayed by the worker daemon.
    remote: Option<UnixListener>,
    /// The socket on which the job's own processes on this node request new steps.
    local: Option<UnixListener>,
    steps: Vec<Process>,
    /// Whether the job is being stopped, and its stop signal has been forwarded to its running steps.
    is_stopping: bool,
}

impl StepListener {
    /// Starts listening for requests to start steps, if the job uses steps. Unless the job runs in a container, also adds an
    /// environment variable that tells its processes which socket to use.
    pub fn bind(data: &DataDir, boot_id: &str, launch: &mut Launch) -> StepListener {
        let dir = data.attempt(launch.attempt);
        let usable = |socket: &UnixListener| socket.set_nonblocking(true).is_ok();
        let (mut remote, mut local) = (None, None);
        if launch.steps.is_some() {
            remote = UnixListener::bind(dir.path().join(NEW_STEP_SOCKET)).ok().filter(usable);
        }
        // A container has its own network namespace or its own user ids, so its clients connect through a controller.
        if launch.steps.is_some() && launch.container.is_none() {
            let name = format!("drigs-steps-{}", Uuid::new_v4().simple());
            let address = SocketAddr::from_abstract_name(&name);
            local = address.and_then(|it| UnixListener::bind_addr(&it)).ok().filter(usable);
            launch.env.insert(LOCAL_SOCKET.to_owned(), name);
        }
        let (data, boot_id) = (data.clone(), boot_id.to_owned());
        StepListener { data, dir, boot_id, remote, local, steps: Vec::new(), is_stopping: false }
    }

    /// Returns the descriptors that are readable while a request is waiting.
    pub fn descriptors(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.remote.iter().chain(&self.local).map(|socket| socket.as_fd())
    }

    /// Accepts a pending request on each socket, if there is one. Only the job's own processes may use the socket for local
    /// clients. The uid alone does not identify them, because the jobs of several users can share a Unix account.
    pub fn accept(&mut self, proof: &SingleThreaded, launch: &Launch) {
        if let Some(socket) = self.remote.as_ref().and_then(accept) {
            self.fork(proof, launch, socket, false);
        }
        let user = launch.account.as_ref().map_or(getuid().as_raw(), |account| account.uid);
        if let Some((socket, _)) = self.local.as_ref().and_then(|it| it.accept().ok())
            && sys::peer_credentials(&socket)
                .is_ok_and(|it| it.uid == user && tree::contains(it.pid))
        {
            self.fork(proof, launch, socket, true);
        }
    }

    /// Sends `signal` to the tasks of all steps.
    pub fn signal(&self, signal: Signal) {
        signal_steps(&self.dir, request(signal));
    }

    /// Sends the job's stop signal to the tasks of all steps. Each step then ends once its tasks have exited and its client has
    /// their output.
    pub fn stop(&mut self, signal: Signal) {
        if !std::mem::replace(&mut self.is_stopping, true) && !self.steps.is_empty() {
            signal_steps(&self.dir, SignalRequest { is_stop: true, ..request(signal) });
        }
    }

    /// Whether a step that has been sent the job's stop signal is still running.
    pub fn has_stopping_steps(&self) -> bool {
        self.is_stopping && self.steps.iter().any(|step| step.is_alive())
    }

    /// Stops accepting new steps, and tells the running ones that the job has ended. A step that is already stopping keeps its
    /// grace period.
    pub fn close(&mut self) {
        (self.remote, self.local) = (None, None);
        for step in &self.steps {
            // A step that misses the signal is killed with the job's other processes.
            let _ = step.signal(JOB_ENDED);
        }
    }

    fn fork(
        &mut self,
        proof: &SingleThreaded,
        launch: &Launch,
        mut socket: UnixStream,
        is_local: bool,
    ) {
        self.steps.retain(|step| step.is_alive());
        let job = Job { data: &self.data, dir: &self.dir, boot_id: &self.boot_id, launch };
        let refusal = if self.steps.len() >= MAX_STEPS {
            ExitStatus::failed(format!(
                "the job already has the maximum of {MAX_STEPS} steps on one node"
            ))
        } else {
            match start::fork_helper(proof, || session::serve(proof, &socket, job, is_local)) {
                Ok(step) => return self.steps.push(step.process),
                Err(error) => error.into(),
            }
        };
        // The socket's buffer is empty, so this does not block.
        let _ = socket.write_all(&Frame::Exit(refusal).to_bytes());
    }
}

fn request(signal: Signal) -> SignalRequest {
    SignalRequest { signal: signal.as_raw() as u8, steps: true, ..SignalRequest::default() }
}
