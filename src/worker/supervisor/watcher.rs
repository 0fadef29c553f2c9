//! Tracks live attempts. Checks an attempt when its shim sends a notification, and every second in case one is lost.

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
    task::{JoinSet, spawn_blocking},
    time::{MissedTickBehavior, interval},
};
use tracing::{error, info, warn};

use super::Event;
use crate::{
    model::AttemptId,
    worker::{
        attempt_dir::{AttemptDir, DataDir, Ended, Exit, Launch, Prepared, Status},
        launcher::{Client, Launcher, Reply},
        process::Process,
        strays::{self, Proof},
    },
};

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Maximum number of unanswered launcher requests. More could fill the socket buffers in both directions.
const IN_FLIGHT: usize = 256;
/// Maximum number of shim notifications handled in one batch.
const HINTS: usize = 256;
/// An attempt is voided if its shim has not claimed it within this time.
const CLAIM_PATIENCE: Duration = Duration::from_secs(10);
/// A launcher that does not reply within this time is considered hung, and is replaced. A reply normally takes under 1 ms.
const ANSWER_PATIENCE: Duration = Duration::from_secs(5);
/// Number of consecutive launcher failures after which the pending starts fail.
const MOST_LAUNCHER_FAILURES: u32 = 3;
/// Timeout of one try to remove a container.
const CONTAINER_PATIENCE: Duration = Duration::from_secs(20);
const FIRST_RESCUE_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_RESCUE_PAUSE: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub enum Command {
    Launch { wanted: Vec<AttemptId>, failed: BTreeMap<AttemptId, Exit> },
    Look(AttemptId),
    Forget(Vec<AttemptId>),
}

#[derive(Debug)]
pub struct Watcher {
    dir: DataDir,
    boot_id: Arc<str>,
    launcher: Launcher,
    client: Option<Client>,
    /// Start of the launcher's reply timeout. Reset by a reply, or by a request when none is pending.
    heard: Instant,
    launcher_failures: u32,
    /// Attempts whose start request has not been sent yet, in order.
    wanted: VecDeque<AttemptId>,
    /// All unfinished attempts.
    attempts: BTreeMap<AttemptId, Watched>,
    /// The event queue needs no bound: an attempt produces at most three events, and the controllers limit the attempts.
    events: mpsc::UnboundedSender<Event>,
    rescues: JoinSet<(AttemptId, io::Result<Exit>)>,
}

#[derive(Debug)]
struct Watched {
    launch: LaunchState,
    told_started: bool,
    rescue: Rescue,
}

/// The progress of the cleanup after an attempt's shim died.
#[derive(Clone, Copy, Debug)]
enum Rescue {
    None,
    UnderWay {
        pause: Duration,
    },
    /// The cleanup failed, for example on a full disk, and is retried at `at`.
    Again {
        at: Instant,
        pause: Duration,
    },
}

#[derive(Clone, Copy, Debug)]
enum LaunchState {
    Wanted,
    Asked,
    Forked { at: Instant },
}

impl Watcher {
    pub fn new(
        dir: DataDir,
        boot_id: Arc<str>,
        launcher: Launcher,
        events: mpsc::UnboundedSender<Event>,
        live: Vec<AttemptId>,
    ) -> Self {
        let found = |attempt| (attempt, Watched::new(LaunchState::Forked { at: Instant::now() }));
        Watcher {
            dir,
            boot_id,
            launcher,
            client: None,
            heard: Instant::now(),
            launcher_failures: 0,
            wanted: VecDeque::new(),
            attempts: live.into_iter().map(found).collect(),
            events,
            rescues: JoinSet::new(),
        }
    }

    /// Runs until the command channel is closed.
    pub async fn run(mut self, mut commands: mpsc::Receiver<Command>, socket: UnixDatagram) {
        let mut ticks = interval(LOOK_EVERY);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.connect().await;
        loop {
            tokio::select! {
                command = commands.recv() => match command {
                    Some(command) => self.obey(command).await,
                    None => return,
                },
                reply = next_reply(&mut self.client) => self.note_reply(reply).await,
                hints = receive_hints(&socket) => self.look(hints).await,
                Some(rescued) = self.rescues.join_next() => match rescued {
                    Ok((attempt, result)) => self.note_rescue(attempt, result),
                    Err(error) => error!(%error, "the cleanup task for a dead shim failed"),
                },
                _ = ticks.tick() => {
                    self.look(self.attempts.keys().copied().collect()).await;
                    self.mind_the_launcher();
                    self.ask().await;
                }
            }
        }
    }

    async fn obey(&mut self, command: Command) {
        match command {
            Command::Launch { wanted, failed } => {
                for (attempt, exit) in failed {
                    self.tell(Event::Ended { attempt, exit });
                }
                for attempt in wanted {
                    if let Entry::Vacant(place) = self.attempts.entry(attempt) {
                        place.insert(Watched::new(LaunchState::Wanted));
                        self.wanted.push_back(attempt);
                    }
                }
                self.ask().await;
            }
            Command::Look(attempt) => self.look(vec![attempt]).await,
            Command::Forget(attempts) => {
                self.attempts.retain(|attempt, _| !attempts.contains(attempt));
            }
        }
    }

    async fn connect(&mut self) {
        match self.launcher.connect().await {
            Ok(client) => self.client = Some(client),
            Err(error) => {
                error!(%error, "cannot start the launcher; retrying");
                self.launcher_failures += 1;
                if self.launcher_failures >= MOST_LAUNCHER_FAILURES {
                    self.give_up_wanted(&error).await;
                }
            }
        }
    }

    /// Fails all pending starts because no launcher is available, so that the tasks can run on another worker.
    async fn give_up_wanted(&mut self, error: &io::Error) {
        self.launcher_failures = 0;
        for attempt in std::mem::take(&mut self.wanted) {
            if let Some(watched) = self.attempts.get_mut(&attempt) {
                // If voiding fails now, the claim timeout retries it.
                watched.launch = LaunchState::Forked { at: Instant::now() };
            }
            self.give_up_start(attempt, format!("cannot start the launcher: {error}")).await;
        }
    }

    /// Drops an unresponsive launcher. A suspended launcher keeps its connection open, so only a timeout detects it.
    fn mind_the_launcher(&mut self) {
        if self.owed() > 0 && self.heard.elapsed() > ANSWER_PATIENCE {
            warn!("the launcher is not responding; replacing it");
            self.launcher_failures += 1;
            self.lose_launcher();
        }
    }

    /// Returns the number of unanswered start requests.
    fn owed(&self) -> usize {
        let is_asked = |watched: &&Watched| matches!(watched.launch, LaunchState::Asked);
        self.attempts.values().filter(is_asked).count()
    }

    /// Sends pending start requests to the launcher, up to the in-flight limit.
    async fn ask(&mut self) {
        if self.wanted.is_empty() {
            return;
        }
        if self.client.is_none() {
            self.connect().await;
        }
        let open = self.owed();
        let Some(client) = &mut self.client else { return };
        if open == 0 {
            self.heard = Instant::now();
        }
        let count = self.wanted.len().min(IN_FLIGHT.saturating_sub(open));
        let batch: Vec<AttemptId> = self.wanted.drain(..count).collect();
        for attempt in &batch {
            if let Some(watched) = self.attempts.get_mut(attempt) {
                watched.launch = LaunchState::Asked;
            }
        }
        if client.start(&batch).await.is_err() {
            self.lose_launcher();
        }
    }

    /// Drops the launcher connection and requeues its unanswered requests. A duplicate shim finds the attempt claimed, and exits.
    fn lose_launcher(&mut self) {
        self.client = None;
        for (attempt, watched) in &mut self.attempts {
            if matches!(watched.launch, LaunchState::Asked) {
                watched.launch = LaunchState::Wanted;
                self.wanted.push_back(*attempt);
            }
        }
    }

    async fn note_reply(&mut self, reply: io::Result<Reply>) {
        let reply = match reply {
            Ok(reply) => reply,
            Err(error) => {
                warn!(%error, "lost the connection to the launcher");
                return self.lose_launcher();
            }
        };
        self.heard = Instant::now();
        self.launcher_failures = 0;
        if let Some(watched) = self.attempts.get_mut(&reply.attempt) {
            watched.launch = LaunchState::Forked { at: Instant::now() };
        }
        if let Err(error) = reply.shim {
            let message = format!("cannot fork the job's shim process: {error}");
            self.give_up_start(reply.attempt, message).await;
        }
        if !self.wanted.is_empty() {
            self.ask().await;
        }
    }

    /// Reads the status of `attempts`, and emits an event for each change.
    async fn look(&mut self, mut attempts: Vec<AttemptId>) {
        attempts.retain(|attempt| self.attempts.contains_key(attempt));
        if attempts.is_empty() {
            return;
        }
        let (dir, boot_id) = (self.dir.clone(), self.boot_id.clone());
        let look = move || -> Vec<_> {
            let status = |attempt| {
                let status = dir.attempt(attempt).status(&boot_id);
                if let Ok(Status::Running { shim, .. }) = &status {
                    wake(attempt, *shim);
                }
                (attempt, status)
            };
            attempts.into_iter().map(status).collect()
        };
        let seen = spawn_blocking(look).await.unwrap_or_default();
        for (attempt, status) in seen {
            match status {
                Ok(status) => self.note(attempt, status).await,
                Err(error) => warn!(%error, "cannot read the status of attempt {attempt}"),
            }
        }
    }

    async fn note(&mut self, attempt: AttemptId, status: Status) {
        // A duplicate notification may refer to an attempt that has already finished.
        let Some(watched) = self.attempts.get_mut(&attempt) else { return };
        match status {
            Status::Running { shim, main: Some(main) } if !watched.told_started => {
                watched.told_started = true;
                self.tell(Event::Started { attempt, shim, main });
            }
            Status::Running { .. } => {}
            Status::Ended(exit) => self.end(attempt, exit),
            Status::SupervisorLost { main } => {
                let pause = match watched.rescue {
                    Rescue::None => FIRST_RESCUE_PAUSE,
                    Rescue::Again { at, pause } if Instant::now() >= at => pause,
                    Rescue::UnderWay { .. } | Rescue::Again { .. } => return,
                };
                let is_first = matches!(watched.rescue, Rescue::None);
                watched.rescue = Rescue::UnderWay { pause };
                if is_first {
                    self.tell(Event::ShimLost { attempt });
                }
                let dir = self.dir.attempt(attempt);
                self.rescues.spawn_blocking(move || (attempt, rescue(&dir, main)));
            }
            Status::Unclaimed => {
                if watched.is_overdue() {
                    let message =
                        "the shim process exited before starting the job (see launcher.log)";
                    self.give_up_start(attempt, message.to_owned()).await;
                }
            }
            // The attempt was voided, but its exit record could not be written at that time.
            Status::Void => self.conclude(attempt, Ended::NeverStarted).await,
            Status::Rebooted => self.conclude(attempt, Ended::Rebooted).await,
        }
    }

    /// Voids an attempt and reports a worker failure, unless a shim has already claimed the attempt.
    async fn give_up_start(&mut self, attempt: AttemptId, message: String) {
        let (dir, boot_id) = (self.dir.attempt(attempt), self.boot_id.clone());
        match spawn_blocking(move || dir.void(&boot_id)).await.map_err(io::Error::from).flatten() {
            Ok(true) => self.conclude(attempt, Ended::WorkerFailed { message }).await,
            Ok(false) => {}
            Err(error) => warn!(%attempt, %error, "cannot cancel the start of an attempt"),
        }
    }

    async fn conclude(&mut self, attempt: AttemptId, ended: Ended) {
        let dir = self.dir.attempt(attempt);
        let conclude = move || dir.conclude(ended, Vec::new());
        match spawn_blocking(conclude).await.map_err(io::Error::from).flatten() {
            Ok(exit) => self.end(attempt, exit),
            Err(error) => warn!(%attempt, %error, "cannot record the result of an attempt"),
        }
    }

    fn note_rescue(&mut self, attempt: AttemptId, result: io::Result<Exit>) {
        match result {
            Ok(exit) => self.end(attempt, exit),
            Err(error) => {
                let Some(watched) = self.attempts.get_mut(&attempt) else { return };
                let Rescue::UnderWay { pause } = watched.rescue else { return };
                let path = self.dir.attempt(attempt).path().display().to_string();
                warn!(path, %error, ?pause, "cannot clean up after a dead shim; retrying");
                let next = (pause * 2).min(LONGEST_RESCUE_PAUSE);
                watched.rescue = Rescue::Again { at: Instant::now() + pause, pause: next };
            }
        }
    }

    fn end(&mut self, attempt: AttemptId, exit: Exit) {
        if self.attempts.remove(&attempt).is_some() {
            info!(%attempt, ended = ?exit.ended, tree = ?exit.tree, "attempt ended");
            self.tell(Event::Ended { attempt, exit });
        }
    }

    /// Emits an event. The receiver is closed only while the agent shuts down.
    fn tell(&self, event: Event) {
        let _ = self.events.send(event);
    }
}

impl Watched {
    fn new(launch: LaunchState) -> Self {
        Watched { launch, told_started: false, rescue: Rescue::None }
    }

    fn is_overdue(&self) -> bool {
        match self.launch {
            LaunchState::Wanted | LaunchState::Asked => false,
            LaunchState::Forked { at } => at.elapsed() > CLAIM_PATIENCE,
        }
    }
}

/// Resumes a shim that was suspended, probably by its own job. A suspended shim enforces no limits or stop requests.
fn wake(attempt: AttemptId, shim: Process) {
    if shim.is_stopped() {
        warn!(%attempt, pid = shim.pid, "the attempt's shim was suspended; sending SIGCONT");
        if let Err(error) = shim.signal(Signal::CONT) {
            warn!(%attempt, %error, "cannot resume the suspended shim");
        }
    }
}

/// Kills the processes of an attempt whose shim died, and records the result. If the launch record is lost too, identifies the
/// processes by their recorded pids and their output files.
fn rescue(dir: &AttemptDir, main: Option<Process>) -> io::Result<Exit> {
    let prepared = dir.prepared().inspect_err(|error| {
        warn!(path = %dir.path().display(), %error, "cannot read launch.json");
    });
    let living = strays::by_output(dir);
    // The shim may still be alive if only its claim file was lost.
    strays::kill_shims(&living.shims);
    let mut known: Vec<Process> = main.into_iter().chain(living.shims).collect();
    if prepared.is_err() {
        known.extend(living.printers);
    }
    let left = strays::end(Proof { prepared: prepared.as_ref().ok(), known: &known });
    let left = left.iter().map(|process| process.pid).collect();
    if let Ok(Prepared { launch: Launch { container: Some(container), .. }, .. }) = &prepared {
        container.remove(CONTAINER_PATIENCE)?;
    }
    dir.conclude(Ended::SupervisorLost, left)
}

/// Waits for the launcher's next reply. Never completes while disconnected.
async fn next_reply(client: &mut Option<Client>) -> io::Result<Reply> {
    match client {
        Some(client) => client.next_reply().await,
        None => std::future::pending().await,
    }
}

/// Waits for a shim notification, then drains the queued ones. Returns their attempt ids, ignoring malformed messages.
async fn receive_hints(socket: &UnixDatagram) -> Vec<AttemptId> {
    let mut buffer = [0; 64];
    let mut hints = Vec::new();
    let mut received = socket.recv(&mut buffer).await;
    while let Ok(length) = received {
        let hint = std::str::from_utf8(&buffer[..length]).ok();
        hints.extend(hint.and_then(|hint| hint.parse::<AttemptId>().ok()));
        if hints.len() >= HINTS {
            break;
        }
        received = socket.try_recv(&mut buffer);
    }
    hints.sort_unstable();
    hints.dedup();
    hints
}
