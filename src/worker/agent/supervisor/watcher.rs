//! Tracks unfinished attempts. Checks an attempt's status when its shim sends a notification, and every second in case a
//! notification is lost.

use std::{
    collections::{BTreeMap, VecDeque, btree_map::Entry},
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use rustix::process::Signal;
use tokio::{
    net::UnixDatagram,
    sync::mpsc,
    task::JoinSet,
    time::{MissedTickBehavior, interval},
};
use tracing::{error, info, warn};

use super::launcher::{Client, Launcher, Reply};
use crate::data::attempt_dir::orphans::{self, Proof};
use crate::data::attempt_dir::{AttemptDir, DataDir, Ended, Exit, Launch, Prepared, Status};
use crate::data::control::{self, ToAgent};
use crate::data::secrets::SecretEnv;
use crate::system::{clock::wall_clock, process::Process};
use drigs_client::spawn_blocking;
use drigs_core::model::{AttemptId, Collect as _, Progress, Results};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of requests to start an attempt that the launcher has not answered yet. With more, the socket buffers could fill
/// in both directions, blocking both sides.
const MAX_IN_FLIGHT: usize = 256;
/// Maximum number of state-change notifications from supervising processes (shims) that are handled in one batch.
const MAX_HINTS: usize = 256;
/// An attempt's start is cancelled if no shim has taken ownership of it within this time.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(10);
/// The launcher is considered hung, and is replaced, if it does not reply within this time. A reply normally takes under 1 ms.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// How many times in a row the job launcher process may fail before the attempts that wait to start are reported as failed.
const MAX_LAUNCHER_FAILURES: u32 = 3;
/// Timeout of one try to remove a container.
const CONTAINER_TIMEOUT: Duration = Duration::from_secs(20);
const MIN_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(30);

#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "boxing `Exit` would change a released type")]
pub enum Event {
    Started {
        attempt: AttemptId,
        shim: Process,
        main: Process,
    },
    /// All of the attempt's processes have exited or are unkillable.
    Ended {
        attempt: AttemptId,
        exit: Exit,
    },
    /// The attempt's shim was killed. The agent is killing the job's remaining processes, and an `Ended` event follows.
    ShimLost {
        attempt: AttemptId,
    },
    /// The job has a process that cannot be paused, so its task must not restart elsewhere when its run lease expires.
    Unpausable {
        attempt: AttemptId,
    },
    /// The job has started with this [warning](Exit::warning).
    Warning {
        attempt: AttemptId,
        text: String,
    },
    /// The latest values in the job's results file.
    Results {
        attempt: AttemptId,
        results: Results,
    },
    /// The progress of this node of a coordinated attempt.
    Progress {
        attempt: AttemptId,
        progress: Progress,
    },
}

#[derive(Debug)]
pub enum Command {
    Launch { pending: Vec<(AttemptId, Option<SecretEnv>)>, failed: BTreeMap<AttemptId, Exit> },
    Poll(AttemptId),
    Forget(Vec<AttemptId>),
}

#[derive(Debug)]
pub struct Watcher {
    dir: DataDir,
    boot_id: Arc<str>,
    launcher: Launcher,
    client: Option<Client>,
    /// When the wait for the job launcher's next reply began. Used to detect a hung launcher.
    waiting_since: Instant,
    launcher_failures: u32,
    /// Attempts whose start request has not been sent yet, in order.
    pending: VecDeque<AttemptId>,
    /// All unfinished attempts.
    attempts: BTreeMap<AttemptId, Watched>,
    /// Sends attempt state changes to the agent. The queue needs no bound: an attempt produces at most four events besides
    /// its results every two seconds, and the controllers limit the number of attempts.
    events: mpsc::UnboundedSender<Event>,
    cleanups: JoinSet<(AttemptId, io::Result<Exit>)>,
}

#[derive(Debug, Default)]
struct Watched {
    launch: LaunchState,
    /// The job's secrets, kept in memory until its shim has been forked and has received them.
    secrets: Option<SecretEnv>,
    start_reported: bool,
    unpausable_reported: bool,
    cleanup: Cleanup,
}

/// Progress in killing an attempt's leftover processes and recording its result, after its shim died.
#[derive(Clone, Copy, Debug, Default)]
enum Cleanup {
    #[default]
    None,
    Running {
        backoff: Duration,
    },
    /// Cleaning up after the attempt failed, for example on a full disk. A retry is scheduled.
    Retry {
        at: Instant,
        backoff: Duration,
    },
}

#[derive(Clone, Copy, Debug, Default)]
enum LaunchState {
    #[default]
    Pending,
    Requested,
    Forked(Instant),
}

impl Watcher {
    pub fn new(
        dir: DataDir,
        boot_id: Arc<str>,
        launcher: Launcher,
        events: mpsc::UnboundedSender<Event>,
        live: Vec<AttemptId>,
    ) -> Self {
        let launch = LaunchState::Forked(Instant::now());
        let found = |attempt| (attempt, Watched { launch, ..Watched::default() });
        Watcher {
            dir,
            boot_id,
            launcher,
            client: None,
            waiting_since: Instant::now(),
            launcher_failures: 0,
            pending: VecDeque::new(),
            attempts: live.into_iter().map(found).into_map(),
            events,
            cleanups: JoinSet::new(),
        }
    }

    /// The main loop of the task that watches attempts: handles commands, and checks attempts for state changes. Returns when the
    /// command channel is closed.
    pub async fn run(mut self, mut commands: mpsc::Receiver<Command>, socket: UnixDatagram) {
        let mut ticks = interval(POLL_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.connect().await;
        let mut buffer = vec![0; control::MAX_MESSAGE_BYTES];
        loop {
            tokio::select! {
                command = commands.recv() => match command {
                    Some(command) => self.handle(command).await,
                    None => return,
                },
                reply = next_reply(&mut self.client) => self.on_reply(reply).await,
                hints = receive_hints(&socket, &mut buffer) => self.on_hints(hints).await,
                Some(joined) = self.cleanups.join_next() => match joined {
                    Ok((attempt, result)) => self.on_cleanup(attempt, result),
                    Err(error) => error!(%error, "internal error while cleaning up a job whose supervising process (shim) died; the job's processes may still be running"),
                },
                _ = ticks.tick() => {
                    self.poll(self.attempts.keys().copied().collect()).await;
                    self.check_launcher();
                    self.send_requests().await;
                }
            }
        }
    }

    async fn handle(&mut self, command: Command) {
        match command {
            Command::Launch { pending, failed } => {
                for (attempt, exit) in failed {
                    self.emit(Event::Ended { attempt, exit });
                }
                for (attempt, secrets) in pending {
                    if let Entry::Vacant(entry) = self.attempts.entry(attempt) {
                        entry.insert(Watched { secrets, ..Watched::default() });
                        self.pending.push_back(attempt);
                    }
                }
                self.send_requests().await;
            }
            Command::Poll(attempt) => self.poll(vec![attempt]).await,
            Command::Forget(attempts) => {
                self.attempts.retain(|attempt, _| !attempts.contains(attempt));
            }
        }
    }

    async fn connect(&mut self) {
        match self.launcher.connect().await {
            Ok(client) => self.client = Some(client),
            Err(error) => {
                error!(%error, "cannot start the worker's job launcher process; retrying");
                self.launcher_failures += 1;
                if self.launcher_failures >= MAX_LAUNCHER_FAILURES {
                    self.fail_pending(&error).await;
                }
            }
        }
    }

    /// Fails all attempts that wait to start, so that their tasks can run on another worker. Used when the helper process that
    /// starts jobs is unavailable.
    async fn fail_pending(&mut self, error: &io::Error) {
        self.launcher_failures = 0;
        for attempt in std::mem::take(&mut self.pending) {
            if let Some(watched) = self.attempts.get_mut(&attempt) {
                // If the start cannot be cancelled now, that is retried after `CLAIM_TIMEOUT`.
                watched.launch = LaunchState::Forked(Instant::now());
            }
            self.fail_start(attempt, format!("cannot start the launcher: {error}")).await;
        }
    }

    /// Disconnects from the job launcher process if it has stopped replying. A suspended process keeps its connection open, so
    /// only a timeout detects it.
    fn check_launcher(&mut self) {
        if self.in_flight() > 0 && self.waiting_since.elapsed() > REPLY_TIMEOUT {
            warn!("the worker's job launcher process is not responding; replacing it");
            self.launcher_failures += 1;
            self.disconnect();
        }
    }

    /// Returns the number of start requests that the job launcher process has not answered yet.
    fn in_flight(&self) -> usize {
        let is_requested = |watched: &&Watched| matches!(watched.launch, LaunchState::Requested);
        self.attempts.values().filter(is_requested).count()
    }

    /// Asks the launcher to start the waiting attempts, up to the limit on unanswered requests.
    async fn send_requests(&mut self) {
        if self.pending.is_empty() {
            return;
        }
        if self.client.is_none() {
            self.connect().await;
        }
        let open = self.in_flight();
        let Some(client) = &mut self.client else { return };
        if open == 0 {
            self.waiting_since = Instant::now();
        }
        let count = self.pending.len().min(MAX_IN_FLIGHT.saturating_sub(open));
        let mut batch = Vec::new();
        for attempt in self.pending.drain(..count) {
            if let Some(watched) = self.attempts.get_mut(&attempt) {
                batch.push((attempt, watched.secrets.clone()));
                watched.launch = LaunchState::Requested;
            }
        }
        if client.start(&batch).await.is_err() {
            self.disconnect();
        }
    }

    /// Disconnects from the job launcher process, and queues its unanswered start requests to be sent again. This cannot start a
    /// job twice: a second shim sees that the attempt already has one, and exits.
    fn disconnect(&mut self) {
        self.client = None;
        for (attempt, watched) in &mut self.attempts {
            if matches!(watched.launch, LaunchState::Requested) {
                watched.launch = LaunchState::Pending;
                self.pending.push_back(*attempt);
            }
        }
    }

    async fn on_reply(&mut self, reply: io::Result<Reply>) {
        let reply = match reply {
            Ok(reply) => reply,
            Err(error) => {
                warn!(%error, "lost the connection to the worker's job launcher process");
                return self.disconnect();
            }
        };
        self.waiting_since = Instant::now();
        self.launcher_failures = 0;
        if let Some(watched) = self.attempts.get_mut(&reply.attempt) {
            watched.secrets = None;
            watched.launch = LaunchState::Forked(Instant::now());
        }
        if let Err(error) = reply.shim {
            let message = format!("cannot fork the job's supervising process (shim): {error}");
            self.fail_start(reply.attempt, message).await;
        }
        if !self.pending.is_empty() {
            self.send_requests().await;
        }
    }

    async fn on_hints(&mut self, hints: Vec<(AttemptId, Option<ToAgent>)>) {
        let attempts = hints.iter().map(|(attempt, _)| *attempt).into_set();
        for (attempt, message) in hints {
            match (message, self.attempts.get_mut(&attempt)) {
                (Some(ToAgent::Ended(exit)), _) => self.finish(attempt, *exit),
                (Some(ToAgent::Unpausable), Some(watched)) if !watched.unpausable_reported => {
                    watched.unpausable_reported = true;
                    self.emit(Event::Unpausable { attempt });
                }
                (Some(ToAgent::Warning(text)), _) => self.emit(Event::Warning { attempt, text }),
                (Some(ToAgent::Results(results)), _) => {
                    self.emit(Event::Results { attempt, results })
                }
                (Some(ToAgent::Progress(progress)), _) => {
                    self.emit(Event::Progress { attempt, progress })
                }
                (Some(ToAgent::Unpausable) | None, _) => {}
            }
        }
        self.poll(attempts.into_iter().collect()).await;
    }

    /// Reads the status of `attempts`, and emits an event for each change.
    async fn poll(&mut self, mut attempts: Vec<AttemptId>) {
        attempts.retain(|attempt| self.attempts.contains_key(attempt));
        if attempts.is_empty() {
            return;
        }
        let (dir, boot_id) = (self.dir.clone(), self.boot_id.clone());
        let poll = move || -> Vec<_> {
            let status = |attempt| {
                let status = dir.attempt(attempt).status(&boot_id);
                if let Ok(Status::Running { shim, .. }) = &status {
                    resume(attempt, *shim);
                }
                (attempt, status)
            };
            attempts.into_iter().map(status).collect()
        };
        let statuses = spawn_blocking(poll).await.unwrap_or_default();
        for (attempt, status) in statuses {
            match status {
                Ok(status) => self.on_status(attempt, status).await,
                Err(error) => warn!(%error, "cannot read the status of attempt {attempt}"),
            }
        }
    }

    async fn on_status(&mut self, attempt: AttemptId, status: Status) {
        // A duplicate notification may refer to an attempt that has already finished.
        let Some(watched) = self.attempts.get_mut(&attempt) else { return };
        match status {
            Status::Running { shim, main: Some(main) } if !watched.start_reported => {
                watched.start_reported = true;
                self.emit(Event::Started { attempt, shim, main });
            }
            Status::Running { .. } => {}
            Status::Ended(exit) => self.finish(attempt, exit),
            Status::SupervisorLost { main } => {
                let backoff = match watched.cleanup {
                    Cleanup::None => MIN_BACKOFF,
                    Cleanup::Retry { at, backoff } if Instant::now() >= at => backoff,
                    Cleanup::Running { .. } | Cleanup::Retry { .. } => return,
                };
                let is_first = matches!(watched.cleanup, Cleanup::None);
                watched.cleanup = Cleanup::Running { backoff };
                if is_first {
                    self.emit(Event::ShimLost { attempt });
                }
                let dir = self.dir.attempt(attempt);
                self.cleanups.spawn_blocking(move || (attempt, cleanup(&dir, main)));
            }
            Status::Unclaimed => {
                if matches!(watched.launch, LaunchState::Forked(at) if at.elapsed() > CLAIM_TIMEOUT)
                {
                    let message = "the supervising process (shim) exited before starting the job (see launcher.log)";
                    self.fail_start(attempt, message.to_owned()).await;
                }
            }
            // The attempt's start was cancelled, but its exit record could not be written at that time.
            Status::Void => self.conclude(attempt, Ended::NeverStarted).await,
            Status::Rebooted => self.conclude(attempt, Ended::Rebooted).await,
        }
    }

    /// Gives up on starting an attempt, and reports the failure as the worker's fault instead of the job's. Does nothing if the
    /// attempt already has a shim.
    async fn fail_start(&mut self, attempt: AttemptId, message: String) {
        let (dir, boot_id) = (self.dir.attempt(attempt), self.boot_id.clone());
        match spawn_blocking(move || dir.void(&boot_id)).await.map_err(io::Error::from).flatten() {
            Ok(true) => self.conclude(attempt, Ended::WorkerFailed { message }).await,
            Ok(false) => {}
            // No shim can claim the attempt either.
            Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => {
                self.conclude(attempt, Ended::WorkerFailed { message }).await
            }
            Err(error) => {
                warn!(%attempt, %error, "an attempt did not start, and the worker cannot record that on disk; check the worker's data directory")
            }
        }
    }

    async fn conclude(&mut self, attempt: AttemptId, ended: Ended) {
        let dir = self.dir.attempt(attempt);
        let conclude = move || conclude(&dir, ended, Vec::new());
        match spawn_blocking(conclude).await.map_err(io::Error::from).flatten() {
            Ok(exit) => self.finish(attempt, exit),
            Err(error) => warn!(%attempt, %error, "cannot record the result of an attempt"),
        }
    }

    fn on_cleanup(&mut self, attempt: AttemptId, result: io::Result<Exit>) {
        match result {
            Ok(exit) => self.finish(attempt, exit),
            Err(error) => {
                let Some(watched) = self.attempts.get_mut(&attempt) else { return };
                let Cleanup::Running { backoff } = watched.cleanup else { return };
                let path = self.dir.attempt(attempt).path().display().to_string();
                warn!(path, %error, ?backoff, "cannot clean up a job whose supervising process (shim) died; retrying");
                let next = (backoff * 2).min(MAX_BACKOFF);
                watched.cleanup = Cleanup::Retry { at: Instant::now() + backoff, backoff: next };
            }
        }
    }

    fn finish(&mut self, attempt: AttemptId, exit: Exit) {
        if self.attempts.remove(&attempt).is_some() {
            info!(%attempt, outcome = ?exit.ended, processes = ?exit.tree, "attempt ended");
            self.emit(Event::Ended { attempt, exit });
        }
    }

    /// Sends an attempt's state change to the agent. Errors are ignored, because the receiver closes only when the agent shuts
    /// down.
    fn emit(&self, event: Event) {
        let _ = self.events.send(event);
    }
}

/// Sends SIGCONT to an attempt's shim if it was suspended, probably by its own job. While suspended, it enforces no limits or stop
/// requests.
fn resume(attempt: AttemptId, shim: Process) {
    if shim.is_stopped() {
        warn!(%attempt, pid = shim.pid, "the attempt's supervising process (shim) was suspended; sending SIGCONT");
        if let Err(error) = shim.signal(Signal::CONT) {
            warn!(%attempt, %error, "cannot resume the attempt's supervising process (shim); time limits and stop requests have no effect while it is suspended");
        }
    }
}

/// Kills the processes of an attempt whose shim died, and records the result. Normally the attempt's `launch.json` says how to find
/// them. If it is unreadable, they are found by their recorded pids and by the output files that they have open.
fn cleanup(dir: &AttemptDir, main: Option<Process>) -> io::Result<Exit> {
    let prepared = dir.prepared().inspect_err(|error| {
        warn!(path = %dir.path().display(), %error, "cannot read the attempt's launch.json; finding its processes by recorded pids and open output files instead");
    });
    let alive = orphans::by_output(&dir.outputs());
    // The shim may still be alive if only its claim file was lost.
    orphans::kill_shims(&alive.shims);
    let mut known: Vec<Process> = main.into_iter().chain(alive.shims).collect();
    if prepared.is_err() {
        known.extend(alive.writers);
    }
    let left = orphans::terminate(Proof { prepared: prepared.as_ref().ok(), known: &known });
    let left = left.iter().map(|process| process.pid).collect();
    if let Ok(Prepared { launch: Launch { container: Some(container), .. }, .. }) = &prepared {
        container.remove(CONTAINER_TIMEOUT)?;
    }
    conclude(dir, Ended::SupervisorLost, left)
}

/// Records an attempt's result in place of its shim. On a read-only disk, which may stay so until the machine is repaired, the result
/// is returned without being recorded.
fn conclude(dir: &AttemptDir, ended: Ended, survivors: Vec<i32>) -> io::Result<Exit> {
    match dir.conclude(ended.clone(), survivors) {
        Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => {
            Ok(dir.exit().unwrap_or_else(|| Exit::at_once(ended, wall_clock())))
        }
        concluded => concluded,
    }
}

/// Waits for the next reply from the launcher. Without a connection to it, waits forever.
async fn next_reply(client: &mut Option<Client>) -> io::Result<Reply> {
    match client {
        Some(client) => client.next_reply().await,
        None => std::future::pending().await,
    }
}

/// Waits until a shim reports that its attempt has changed, then reads further reports that are already queued. Ignores malformed
/// messages.
async fn receive_hints(
    socket: &UnixDatagram,
    buffer: &mut [u8],
) -> Vec<(AttemptId, Option<ToAgent>)> {
    let mut hints = Vec::new();
    let mut received = socket.recv(buffer).await;
    while let Ok(length) = received {
        hints.extend(control::parse_notification(&buffer[..length]));
        if hints.len() >= MAX_HINTS {
            break;
        }
        received = socket.try_recv(buffer);
    }
    hints
}
