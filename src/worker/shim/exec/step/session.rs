//! The process that serves one step on this node. It carries out the client's instructions, and outlives the client's connection.

use std::{
    collections::VecDeque,
    fs, io,
    os::fd::{AsFd as _, OwnedFd},
    os::unix::net::{UnixListener, UnixStream},
    time::{Duration, Instant},
};

use bytes::Bytes;
use rustix::{
    event::{PollFd, PollFlags},
    process::Signal,
};

use super::{reservations, sockets::socket_name, tasks::Tasks};
use crate::data::attempt_dir::{AttemptDir, DataDir, Launch};
use crate::data::contact;
use crate::shim::exec::connection::{Connection, accept};
use crate::shim::exec::session::{FLUSH_TIMEOUT, JOB_ENDED, KILL_AFTER, detach};
use crate::shim::start;
use crate::system::clock::BootTime;
use crate::system::sys::{self, SingleThreaded};
use drigs_client::api::exec::{Frame, SignalRequest};
use drigs_client::api::step::{Channel, Event, Instruction, Start};
use drigs_core::model::{AllocatedNode, Millis};

/// Amount of unacknowledged output at which the tasks' pipes are no longer read, which pauses tasks that keep writing.
const MAX_BUFFERED_OUTPUT: usize = 8 << 20;
/// Maximum memory for instructions that wait for the job's container. A client that sends more loses its step.
const MAX_PENDING_BYTES: usize = 16 << 20;
/// Interval at which a step checks for released resources, for its container, and for contact with the controllers.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const CONTAINER_POLL_INTERVAL: Duration = Duration::from_millis(250);
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// If the worker has no contact with the leader for longer than this, the cluster counts as having been unavailable. A step's
/// disconnected client then gets its full time to reconnect again.
const MAX_CONTACT_GAP: Millis = Millis::from_secs(20);
/// How long a stopped step waits for a disconnected client, while the worker has contact with the leader. Clients retry every second.
const RETURN_TIMEOUT: Millis = Millis::from_secs(4);

/// The job in which a step runs.
#[derive(Clone, Copy)]
pub struct Job<'a> {
    pub data: &'a DataDir,
    pub dir: &'a AttemptDir,
    pub boot_id: &'a str,
    pub launch: &'a Launch,
}

struct Session<'a> {
    proof: &'a SingleThreaded,
    job: Job<'a>,
    listener: UnixListener,
    signals: OwnedFd,
    client: Option<Connection>,
    /// Whether the step was started by one of the job's own processes on this node. Such a client disconnects only by exiting, so
    /// it never reconnects.
    is_local: bool,
    channel: Channel<Event, Instruction>,
    /// The client's instructions for this step that have not been carried out yet. They wait here until the job's container is
    /// running.
    pending: VecDeque<(Instruction, Bytes)>,
    /// The memory that has been added to `pending` since that queue was last empty.
    pending_bytes: usize,
    /// The version of the job's reservations that the client has seen, while the client waits for resources.
    watched: Option<u64>,
    has_reservation: bool,
    number: Option<u32>,
    tasks: Option<Tasks>,
    is_job_ending: bool,
    /// Whether the job is ending because it was stopped, and not because its command has exited.
    is_stopped: bool,
    /// When to end the step because the job is ending, unless the step is stopped and [`Session::awaits_client`].
    flush_deadline: Option<Instant>,
    /// How long the step waits for a disconnected client to reconnect before it is aborted. An outage of the cluster restarts the
    /// wait. `None` waits until the job ends.
    abandon_after: Option<Millis>,
    /// The period for which the step's client has been disconnected while the cluster was reachable. Its start and end are times at
    /// which the worker had contact with the leader. `None` while the client is connected.
    absence: Option<(BootTime, BootTime)>,
}

/// Why a step ends on this node.
#[derive(PartialEq, Eq)]
enum End {
    /// The client ended the step normally, or disconnected before asking the step to do anything.
    Closed,
    /// The step was cut short: the job ended, or the client did not reconnect in time or violated the protocol.
    Aborted,
}

/// Serves a new step until it ends. Call it in a child of the job's shim.
pub fn serve(
    proof: &SingleThreaded,
    socket: &UnixStream,
    job: Job<'_>,
    is_local: bool,
) -> io::Result<u8> {
    let socket = detach(socket.as_fd())?;
    // The connection must close when this process drops it, so no other descriptor may refer to it.
    sys::duplicate_onto(fs::File::open("/dev/null")?.as_fd(), 0)?;
    let (client, request) = Connection::handshake(socket.into())?;
    let request = request.step.ok_or(io::ErrorKind::InvalidData)?;
    let path = job.dir.path().join(socket_name(request.id));
    // If an earlier connection has created the step meanwhile, this fails, and the client reconnects to that step.
    let listener = UnixListener::bind(&path)?;
    listener.set_nonblocking(true)?;
    start::set_limits();
    // The job determines how much memory this process uses, so the process must not share the shim's protection.
    sys::set_oom_score(start::JOB_OOM_SCORE);
    let mut session = Session {
        proof,
        job,
        listener,
        signals: sys::signal_fd()?,
        client: Some(client),
        is_local,
        channel: Channel::new(),
        pending: VecDeque::new(),
        pending_bytes: 0,
        watched: None,
        has_reservation: false,
        number: None,
        tasks: None,
        is_job_ending: false,
        is_stopped: false,
        flush_deadline: None,
        abandon_after: request.abandon_after,
        absence: None,
    };
    let end = session.run();
    session.tasks.iter_mut().filter(|tasks| !tasks.is_finished).for_each(Tasks::kill);
    if session.has_reservation {
        // Resources also count as released once this process has exited.
        let _ = reservations::release(job.dir);
    }
    // The socket of an aborted step stays, so that a client that returns is refused instead of starting the step again.
    if end == End::Closed || is_local {
        fs::remove_file(&path)?;
    }
    if let Some(client) = session.client.as_mut().filter(|_| end == End::Closed) {
        client.queue(&Frame::Close);
        // A client that misses the confirmation reconnects and closes the step again.
        let _ = client.write();
    }
    Ok(0)
}

impl Session<'_> {
    fn run(&mut self) -> End {
        loop {
            match self.advance() {
                Ok(None) => self.wait(),
                Ok(Some(end)) => return end,
                Err(_) => return End::Aborted,
            }
        }
    }

    /// Runs one pass of the step's event loop without blocking: handles signals, connections, the client's instructions and the
    /// tasks' I/O. Returns why the step has ended, or `None` if it continues.
    fn advance(&mut self) -> io::Result<Option<End>> {
        // The shim sends a stop request before it signals the job's end, and the two must be handled in that order.
        let signals: Vec<i32> = std::iter::from_fn(|| sys::wait_signal(Duration::ZERO)).collect();
        self.accept();
        if signals.contains(&JOB_ENDED.as_raw()) {
            self.end_with_job(Signal::TERM, KILL_AFTER);
        }
        if self.receive()? {
            return Ok(Some(End::Closed));
        }
        while let Some((instruction, data)) = self.next_instruction() {
            self.carry_out(instruction, &data)?;
        }
        if let Some(version) = self.watched
            && let Some(answer) = reservations::changes_since(self.job.dir, version).transpose()
        {
            self.watched = None;
            self.answer(answer)?;
        }
        let capacity = self.output_capacity();
        if let Some(tasks) = &mut self.tasks {
            tasks.advance(capacity);
            tasks
                .events
                .drain(..)
                .try_for_each(|(event, data)| self.channel.send(&event, &data))?;
        }
        self.send();
        Ok(self.check_end())
    }

    /// Accepts pending connections to this step's socket. A connection either delivers a signal for the step's tasks, or comes from
    /// the reconnecting client and replaces its old connection.
    fn accept(&mut self) {
        while let Some(socket) = accept(&self.listener) {
            let Ok((connection, request)) = Connection::handshake(socket) else { continue };
            if let Some(signal) = request.signal {
                self.deliver(signal);
            } else {
                (self.client, self.absence) = (Some(connection), None);
                self.channel.reconnect();
            }
        }
    }

    fn deliver(&mut self, request: SignalRequest) {
        let Some(signal) = Signal::from_named_raw(request.signal.into()) else { return };
        let is_meant = self.number.is_some_and(|own| request.step.is_none_or(|it| it == own));
        if request.is_stop {
            // The shim kills the tasks when the job's grace period is over.
            self.is_stopped |= !self.is_job_ending;
            self.end_with_job(signal, Duration::MAX);
        } else if is_meant {
            self.tasks.iter_mut().for_each(|tasks| tasks.signal(signal));
        }
    }

    fn end_with_job(&mut self, signal: Signal, grace: Duration) {
        if !std::mem::replace(&mut self.is_job_ending, true) {
            let marks = self.job.launch.checkpoints.is_some() && self.is_stopped;
            self.tasks
                .iter_mut()
                .for_each(|tasks| tasks.terminate(signal, grace, self.job.dir, marks));
        }
    }

    /// Reads the client's frames, and returns whether the client has closed the step.
    fn receive(&mut self) -> io::Result<bool> {
        let Some(client) = &mut self.client else { return Ok(false) };
        let is_connected = client.read().is_ok();
        if self.pending.is_empty() {
            self.pending_bytes = 0;
        }
        while let Some(frame) = client.next_frame()? {
            if frame == Frame::Close {
                return Ok(true);
            }
            let size = if let Frame::Message(_, message) = &frame { message.len() } else { 0 };
            let Some((instruction, data)) = self.channel.receive(frame)? else { continue };
            self.pending_bytes += size + size_of::<(Instruction, Bytes)>();
            if self.pending_bytes > MAX_PENDING_BYTES {
                return Err(io::Error::other(
                    "srun sent more control messages than the worker can buffer for a job step",
                ));
            }
            // The copy does not keep the connection's whole receive buffer allocated.
            self.pending.push_back((instruction, Bytes::copy_from_slice(&data)));
        }
        if !is_connected {
            self.client = None;
        }
        Ok(false)
    }

    fn send(&mut self) {
        let Some(client) = &mut self.client else { return };
        // After a write error, the next read finds the client's last frames and the end of the connection.
        while client.write().is_ok()
            && client.has_capacity()
            && let Some(frame) = self.channel.next_frame()
        {
            client.queue(&frame);
        }
    }

    /// Takes the client's next instruction from the queue. An instruction to start tasks stays queued until the job's container is
    /// running, because it can arrive while Docker is still pulling the image.
    fn next_instruction(&mut self) -> Option<(Instruction, Bytes)> {
        let starts_tasks = matches!(self.pending.front()?, (Instruction::Start(_), _));
        let container = self.job.launch.container.as_ref().filter(|_| starts_tasks);
        if self.is_job_ending || container.is_none_or(|container| container.is_running()) {
            return self.pending.pop_front();
        }
        None
    }

    fn carry_out(&mut self, instruction: Instruction, data: &[u8]) -> io::Result<()> {
        let launch = self.job.launch;
        match (instruction, &mut self.tasks) {
            (Instruction::ListNodes, _) => {
                self.answer(nodes(launch).map(|nodes| Event::Nodes { nodes }))?;
            }
            (Instruction::Reserve { shares }, _) => {
                self.has_reservation |= !shares.is_empty();
                let dir = self.job.dir;
                self.answer(nodes(launch).and_then(|it| reservations::reserve(dir, &it, shares)))?;
            }
            (Instruction::Watch { version }, _) => self.watched = Some(version),
            (Instruction::Start(start), None) => self.start(&start)?,
            (Instruction::Input, Some(tasks)) => tasks.queue_input(data)?,
            (Instruction::InputEnd, Some(tasks)) => tasks.pipes().for_each(|it| it.end_input()),
            (Instruction::Resize { rows, columns }, Some(tasks)) => {
                tasks.pipes().for_each(|pipes| pipes.resize(rows, columns));
            }
            (Instruction::Signal { signal }, Some(tasks)) => {
                Signal::from_named_raw(signal.into()).into_iter().for_each(|it| tasks.signal(it));
            }
            (Instruction::Terminate, Some(tasks)) => {
                let signal = Signal::from_named_raw(launch.stop_signal).unwrap_or(Signal::TERM);
                tasks.terminate(signal, launch.grace.to_duration(), self.job.dir, false);
            }
            (Instruction::Start(_) | Instruction::Unknown, _) | (_, None) => {}
        }
        Ok(())
    }

    fn start(&mut self, start: &Start) -> io::Result<()> {
        if self.is_job_ending {
            return self.answer(Ok(Event::Failed { message: "the job is ending".to_owned() }));
        }
        self.number = start.number;
        self.tasks = Some(Tasks::start(self.proof, self.job.launch, start));
        Ok(())
    }

    /// Queues the answer to an instruction. Fails if the buffer is full: a client asks before its tasks start, and reads each answer.
    fn answer(&mut self, answer: io::Result<Event>) -> io::Result<()> {
        if self.output_capacity() == 0 {
            return Err(io::Error::other(
                "srun is not reading the worker's replies, and the job step's output buffer is full",
            ));
        }
        let event = answer.unwrap_or_else(|error| Event::Failed {
            message: format!("the worker cannot update its record of the job's steps: {error}"),
        });
        self.channel.send(&event, &[])
    }

    fn output_capacity(&self) -> usize {
        MAX_BUFFERED_OUTPUT.saturating_sub(self.channel.unacknowledged_bytes())
    }

    fn check_end(&mut self) -> Option<End> {
        if self.client.is_none() && self.channel.is_unused() {
            return Some(End::Closed);
        }
        if self.is_job_ending && self.tasks.as_ref().is_none_or(|tasks| tasks.is_finished) {
            let now = Instant::now();
            if now >= *self.flush_deadline.get_or_insert(now + FLUSH_TIMEOUT) {
                if !(self.is_stopped && self.awaits_client()) {
                    return Some(End::Aborted);
                }
                self.flush_deadline = Some(now + FLUSH_TIMEOUT);
            }
        }
        // The tasks of a stopping job keep their grace period, even if the stop signal has killed the client.
        (self.client.is_none() && !self.is_job_ending && self.is_abandoned())
            .then_some(End::Aborted)
    }

    /// Whether a stopped step whose tasks have ended must stay for its client. The shim kills the step when the grace period is over.
    ///
    /// A local client may still be receiving output from other nodes, and keeps the job's grace period only while this step exists.
    fn awaits_client(&mut self) -> bool {
        if self.is_local {
            return self.client.is_some();
        }
        self.channel.unacknowledged_bytes() > 0
            && (self.client.is_some() || !self.is_absent_for(RETURN_TIMEOUT, RETURN_TIMEOUT))
    }

    /// Whether the disconnected client is gone for good.
    fn is_abandoned(&mut self) -> bool {
        let Some(limit) = self.abandon_after.filter(|_| !self.is_local) else {
            return self.is_local;
        };
        self.is_absent_for(limit, MAX_CONTACT_GAP)
    }

    /// Whether the client has been disconnected for `limit`. An outage, which is more than `max_gap` between two contacts of the
    /// worker with the leader, starts the wait anew, because no client can connect during it.
    fn is_absent_for(&mut self, limit: Millis, max_gap: Millis) -> bool {
        let contact = contact::last_contact(self.job.data, self.job.boot_id).unwrap_or_default();
        let unbroken = self.absence.filter(|(_, latest)| contact.since(*latest) <= max_gap);
        let first = unbroken.map_or(contact, |(first, _)| first);
        self.absence = Some((first, contact));
        contact.since(first) >= limit
    }

    /// Waits until data can be moved, a client connects, a signal arrives or a deadline passes.
    fn wait(&self) {
        let tasks = self.tasks.as_ref();
        let mut fds = tasks.map(|it| it.poll_fds(self.output_capacity() > 0)).unwrap_or_default();
        fds.push(PollFd::new(&self.signals, PollFlags::IN));
        fds.push(PollFd::new(&self.listener, PollFlags::IN));
        fds.extend(self.client.iter().map(Connection::poll_fd));
        let interval = if !self.pending.is_empty() {
            CONTAINER_POLL_INTERVAL
        } else if self.watched.is_some() || self.client.is_none() {
            CHECK_INTERVAL
        } else {
            IDLE_INTERVAL
        };
        let deadlines = tasks.and_then(Tasks::deadline).into_iter().chain(self.flush_deadline);
        let timeout =
            deadlines.map(|at| at.duration_since(Instant::now())).fold(interval, Duration::min);
        // After an interruption, the caller finds nothing ready and waits again.
        let _ = sys::poll_events(&mut fds, timeout);
    }
}

fn nodes(launch: &Launch) -> io::Result<Vec<AllocatedNode>> {
    Ok(serde_json::from_str(launch.env.get("DRIGS_NODE_LIST").map_or("[]", String::as_str))?)
}
