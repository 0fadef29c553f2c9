//! The session process, which relays input and output between one `drigs exec` or `drigs shell` command and its client.

use std::{
    io,
    os::fd::{AsFd as _, BorrowedFd, OwnedFd},
    os::unix::net::UnixListener,
    time::{Duration, Instant},
};

use rustix::{
    event::{PollFd, PollFlags},
    process::{Signal, getpid, set_child_subreaper},
    thread::set_name,
};

use super::{
    command::{Command, FINAL_READS, OUTPUT_GRACE, Pipes},
    connection::{Connection, accept},
    idle::{IN_USE, IdleTimer},
};
use crate::{
    shim::checkpoint_signal,
    system::{process::Process, sys},
};
use drigs_client::api::exec::{ExecRequest, ExitStatus, Frame, IN_USE_INTERVAL, RECONNECT_TIMEOUT};

/// Time between asking a command to exit and killing it.
pub const KILL_AFTER: Duration = Duration::from_secs(1);
/// How long a job that is ending waits for the client to receive the command's exit status.
pub const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);
/// The signal with which a job's supervisor tells the processes that serve `drigs exec` and steps that the job has ended. It must
/// differ from the job's stop and checkpoint signals, which those processes also receive.
pub const JOB_ENDED: Signal = Signal::POWER;
const POLL_INTERVAL: Duration = Duration::from_secs(60);
/// The exit code with which a shell reports SIGHUP.
const HUNG_UP: u8 = 129;

pub struct Session {
    client: Option<Connection>,
    disconnected_at: Instant,
    /// The listening socket on which a disconnected client can reconnect. If it is `None`, a disconnect ends the command at once.
    pub listener: Option<UnixListener>,
    /// Whether a disconnect only closes the command's pipes, and leaves it to the command to exit.
    pub outlives_client: bool,
    /// The main processes of the `drigs shell` job that this session keeps from being idle.
    pub shells: Vec<Process>,
    /// If set, the command is ended when this timer expires.
    pub idle: Option<IdleTimer>,
    /// The signal that asks the job to save a checkpoint, if this process should forward it to the command.
    pub checkpoint_signal: Option<Signal>,
    /// The signals by which this process learns that the job is ending.
    stop_signals: Vec<i32>,
    signals: OwnedFd,
    pub is_job_ending: bool,
}

/// Sets up a newly forked process that will serve one `drigs exec` or `drigs shell` command. Closes the file descriptors inherited
/// from the job's shim, but returns a copy of `socket`, which stays open.
pub fn detach(socket: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    sys::duplicate_onto(socket, 0)?;
    sys::close_from(3);
    set_name(c"drigs-exec")?;
    // Processes that the command daemonizes must stay descendants, so that they can be killed with it.
    set_child_subreaper(Some(getpid()))?;
    io::stdin().as_fd().try_clone_to_owned()
}

impl Session {
    pub fn new(client: Option<Connection>, stop_signals: Vec<i32>) -> io::Result<Session> {
        Ok(Session {
            client,
            disconnected_at: Instant::now(),
            listener: None,
            outlives_client: false,
            shells: Vec::new(),
            idle: None,
            checkpoint_signal: None,
            stop_signals,
            signals: sys::signal_fd()?,
            is_job_ending: false,
        })
    }

    /// Waits for a client and returns its request. Returns `None` if the job ends or `timeout` passes first.
    pub fn wait_for_client(&mut self, timeout: Duration) -> Option<ExecRequest> {
        let deadline = Instant::now() + timeout;
        while !self.is_job_ending && Instant::now() < deadline {
            if let Some(request) = self.accept_client() {
                return Some(request);
            }
            self.wait(None, Some(deadline));
        }
        None
    }

    /// Sleeps until the job ends or `timeout` passes. Handles signals meanwhile, but relays no data to or from the client.
    pub fn sleep(&mut self, timeout: Duration) {
        let began = Instant::now();
        while let Some(left) = timeout.checked_sub(began.elapsed()).filter(|_| !self.is_job_ending)
        {
            self.receive_signals(left.min(POLL_INTERVAL));
        }
    }

    /// Relays input and output until the command ends, then sends its exit status to the client and returns it.
    pub fn run(&mut self, started: Result<Command, ExitStatus>) -> ExitStatus {
        let status = match started {
            Ok(mut command) => {
                let status = self.relay(&mut command).unwrap_or_else(|cause| {
                    self.terminate(&mut command);
                    ExitStatus { code: HUNG_UP, message: cause.to_owned() }
                });
                if let Some(client) = &mut self.client {
                    let frames = (0..FINAL_READS).flat_map(|_| command.pipes.read_frames());
                    frames.for_each(|frame| client.queue(&frame));
                }
                status
            }
            Err(status) => status,
        };
        self.listener = None;
        self.send_exit(&status);
        status
    }

    /// Relays input and output until the command exits, and returns its exit status. An error gives the reason why the command must
    /// be stopped early, such as a disconnected client.
    fn relay(&mut self, command: &mut Command) -> Result<ExitStatus, &'static str> {
        let (mut output_deadline, mut next_notice) = (None, Instant::now());
        loop {
            command.reap();
            if let Some(request) = self.accept_client() {
                command.pipes.discard_input();
                request.terminal.iter().for_each(|it| command.pipes.resize(it.rows, it.columns));
            }
            match self.exchange(command) {
                Ok(true) => {}
                Ok(false) => return Err("the command was interrupted"),
                Err(_) => {
                    self.client = None;
                    self.disconnected_at = Instant::now();
                    command.pipes.discard_input();
                    if self.outlives_client {
                        command.pipes = Pipes::default();
                    }
                }
            }
            let now = Instant::now();
            if now >= next_notice {
                self.shells.iter().for_each(|shell| drop(shell.signal(IN_USE)));
                next_notice = now + IN_USE_INTERVAL;
            }
            let grace = if self.listener.is_some() { RECONNECT_TIMEOUT } else { Duration::ZERO };
            let is_abandoned = self.client.is_none() && !self.outlives_client;
            let reconnect_deadline = is_abandoned.then(|| self.disconnected_at + grace);
            if let Some(status) = &command.status {
                let deadline = *output_deadline.get_or_insert(now + OUTPUT_GRACE);
                if command.pipes.is_output_closed() || now >= deadline {
                    return Ok(status.clone());
                }
            } else if self.is_job_ending {
                return Err("the command was stopped because the job ended");
            } else if reconnect_deadline.is_some_and(|deadline| now >= deadline) {
                return Err("the client disconnected");
            } else if self.idle.as_mut().is_some_and(IdleTimer::has_expired) {
                return Err("the shell was closed because it was idle for its --idle-timeout");
            }
            let next_check = self.idle.as_ref().map(IdleTimer::next_check);
            let next_notice = (!self.shells.is_empty()).then_some(next_notice);
            let next = [reconnect_deadline, next_check, next_notice].into_iter().flatten().min();
            self.wait(Some(&command.pipes), output_deadline.or(next));
        }
    }

    /// Passes pending input and signals from the client to the command, and pending output back. Returns `false` if a signal could
    /// not be delivered. Fails if the client has disconnected.
    fn exchange(&mut self, command: &mut Command) -> io::Result<bool> {
        let Some(client) = &mut self.client else { return Ok(true) };
        let mut delivered = true;
        client.read()?;
        while let Some(frame) = client.next_frame()? {
            match frame {
                Frame::Stdin(bytes) => {
                    self.idle.iter_mut().for_each(IdleTimer::restart);
                    command.pipes.queue_input(&bytes)?;
                }
                Frame::StdinEnd => command.pipes.end_input(),
                Frame::Resize { rows, columns } => command.pipes.resize(rows, columns),
                Frame::Signal(number) => {
                    let signal = Signal::from_named_raw(number.into());
                    delivered &= signal.is_none_or(|signal| command.signal(signal));
                }
                Frame::Ready
                | Frame::Request(_)
                | Frame::Stdout(_)
                | Frame::Stderr(_)
                | Frame::StdinAck(_)
                | Frame::Exit(_)
                | Frame::Message(..)
                | Frame::Received(_)
                | Frame::Close => return Err(io::ErrorKind::InvalidData.into()),
            }
        }
        command.pipes.write_input();
        client.write()?;
        if client.has_capacity() {
            for frame in command.pipes.read_frames() {
                self.idle.iter_mut().for_each(IdleTimer::restart);
                client.queue(&frame);
            }
        }
        Ok(delivered)
    }

    /// Accepts a pending client connection, and returns its request. The new connection replaces the current one, which may have
    /// failed unnoticed.
    fn accept_client(&mut self) -> Option<ExecRequest> {
        let (mut client, request) = Connection::handshake(accept(self.listener.as_ref()?)?).ok()?;
        if request.idle_timeout.is_some() {
            client.queue(&Frame::Ready);
        }
        self.client = Some(client);
        Some(request)
    }

    fn terminate(&mut self, command: &mut Command) {
        command.hang_up();
        let began = Instant::now();
        // Processes in a container are not children of this one, so their exit cannot be awaited.
        while (command.reap() || command.in_container.is_some())
            && let Some(left) = KILL_AFTER.checked_sub(began.elapsed())
        {
            self.receive_signals(left);
        }
        command.kill();
    }

    /// Sends the remaining output and the exit status, and waits for the client to close the connection. Closing first would
    /// reset the connection if input is still arriving, and the client could lose output.
    fn send_exit(&mut self, status: &ExitStatus) {
        self.client.iter_mut().for_each(|client| client.queue(&Frame::Exit(status.clone())));
        let flush = |client: &mut Connection| {
            client.write()?;
            client.read()?;
            while client.next_frame()?.is_some() {}
            io::Result::Ok(())
        };
        let mut deadline = None;
        while self.client.as_mut().is_some_and(|client| flush(client).is_ok()) {
            let now = Instant::now();
            if self.is_job_ending && now >= *deadline.get_or_insert(now + FLUSH_TIMEOUT) {
                break;
            }
            self.wait(None, deadline);
        }
        self.client = None;
    }

    /// Waits until data can be moved, a client connects, a signal arrives or `deadline` passes.
    fn wait(&mut self, pipes: Option<&Pipes>, deadline: Option<Instant>) {
        let wants_output = self.client.as_ref().is_some_and(Connection::has_capacity);
        let mut fds = pipes.map(|pipes| pipes.poll_fds(wants_output)).unwrap_or_default();
        fds.push(PollFd::new(&self.signals, PollFlags::IN));
        fds.extend(self.listener.iter().map(|listener| PollFd::new(listener, PollFlags::IN)));
        fds.extend(self.client.iter().map(Connection::poll_fd));
        let timeout = deadline.map_or(POLL_INTERVAL, |at| at.duration_since(Instant::now()));
        // After an interruption, the caller finds nothing ready and waits again.
        let _ = sys::poll_events(&mut fds, timeout);
        self.receive_signals(Duration::ZERO);
    }

    /// Waits up to `timeout` for a signal, and handles all that are pending.
    fn receive_signals(&mut self, mut timeout: Duration) {
        while let Some(number) = sys::wait_signal(std::mem::take(&mut timeout)) {
            if self.stop_signals.contains(&number) {
                self.is_job_ending = true;
            } else if let Some(signal) = self.checkpoint_signal.filter(|it| it.as_raw() == number) {
                checkpoint_signal::send(signal);
            } else if number == IN_USE.as_raw() {
                self.idle.iter_mut().for_each(IdleTimer::restart);
            }
        }
    }
}
