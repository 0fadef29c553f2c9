//! Starts and stops attempts, and reports their state changes. All operations are idempotent, and all state is on disk, so the
//! agent can crash at any time.

mod launcher;
mod watcher;

use std::{
    collections::BTreeMap,
    fs::{File, OpenOptions},
    io::{self, ErrorKind},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use rustix::{
    fs::{FlockOperation, flock},
    process::Signal,
};
use tokio::{
    net::UnixDatagram,
    sync::mpsc,
    task::JoinHandle,
    time::{Instant, sleep},
};

use self::launcher::Launcher;
pub use self::watcher::Event;
use self::watcher::{Command, Watcher};
use crate::data::attempt_dir::{
    DataDir, Ended, Exit, Found, Intent, Launch, Status, StopCause, Stopped, scan,
};
use crate::data::control::{self, ToShim};
use crate::data::room;
use crate::data::secrets::SecretEnv;
use crate::system::clock::{boot_id, wall_clock};
use crate::system::process::Stat;
use drigs_client::spawn_blocking;
use drigs_core::model::AttemptId;

/// Capacity of the queue of requests to the background task that watches attempts. Requests pile up only while that task waits for
/// the launcher to come up.
const COMMAND_CAPACITY: usize = 64;
/// Time to wait for the directory lock, which a child of the previous agent holds until it calls `exec`.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub struct Supervisor {
    dir: DataDir,
    boot_id: Arc<str>,
    commands: mpsc::Sender<Command>,
    watcher: JoinHandle<()>,
    /// Exclusive lock on the data directory, held while the agent runs.
    _lock: File,
}

/// Receives the events that report when attempts start and end. An event is repeated only after an agent restart. A short attempt
/// may report only its end.
#[derive(Debug)]
pub struct Events(mpsc::UnboundedReceiver<Event>);

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("another worker already uses {}", .0.display())]
    InUse(PathBuf),
    #[error("attempt {0} is not on this worker")]
    NotFound(AttemptId),
    #[error("attempt {0} is not running")]
    NotRunning(AttemptId),
    #[error("{0} is not a valid signal number")]
    NoSignal(i32),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl Supervisor {
    /// Creates or opens the data directory, locks it, and returns the attempts in it. Unfinished attempts also produce events.
    ///
    /// # Errors
    /// Another agent has locked the directory, or the directory cannot be used.
    pub async fn open(root: &Path) -> Result<(Supervisor, Events, Vec<Found>), Error> {
        Supervisor::open_with(root, Path::new("/proc/self/exe")).await
    }

    /// Like [`open`](Self::open), but uses the given executable for the helper process that starts jobs.
    pub async fn open_with(
        root: &Path,
        program: &Path,
    ) -> Result<(Supervisor, Events, Vec<Found>), Error> {
        let dir = DataDir::create(root)?;
        let lock = lock(&dir).await?;
        let boot_id: Arc<str> = boot_id()?.into();
        let socket = UnixDatagram::from_std(control::bind_agent(&dir)?)?;
        let launcher = Launcher::new(dir.clone(), program.to_owned())?;
        let found = blocking({
            let (dir, boot_id) = (dir.clone(), boot_id.clone());
            move || scan(&dir, &boot_id)
        })
        .await?;

        let (events, event_rx) = mpsc::unbounded_channel();
        let (commands, command_rx) = mpsc::channel(COMMAND_CAPACITY);
        let live = found.iter().filter(|found| found.is_live()).map(|found| found.attempt);
        let watcher = Watcher::new(dir.clone(), boot_id.clone(), launcher, events, live.collect());
        let watcher = drigs_client::spawn(watcher.run(command_rx, socket));
        let supervisor = Supervisor { dir, boot_id, commands, watcher, _lock: lock };
        Ok((supervisor, Events(event_rx), found))
    }

    pub fn dir(&self) -> &DataDir {
        &self.dir
    }

    /// Starts attempts, skipping those already started. A failed start is reported as [`Event::Ended`].
    ///
    /// # Errors
    /// The supervisor has shut down.
    pub async fn start(&self, launches: Vec<Launch>) -> Result<(), Error> {
        self.start_with_secrets(launches.into_iter().map(|launch| (launch, None)).collect()).await
    }

    /// Starts attempts like [`start`](Self::start), and also passes them their secret environment variables without writing those
    /// to disk.
    pub(crate) async fn start_with_secrets(
        &self,
        launches: Vec<(Launch, Option<SecretEnv>)>,
    ) -> Result<(), Error> {
        let (dir, boot_id) = (self.dir.clone(), self.boot_id.clone());
        let commands = self.commands.clone();
        // The blocking thread sends the command itself, so that the start does not wait for this task to be woken.
        let start = move || {
            commands.blocking_send(prepare(&dir, &boot_id, launches)).map_err(|_| shut_down())
        };
        Ok(blocking(start).await?)
    }

    /// Checks that the data directory is writable and has space for new attempts.
    pub async fn probe(&self) -> Result<(), String> {
        let dir = self.dir.clone();
        blocking(move || room::retry(&dir, || dir.probe()))
            .await
            .map_err(|error| cannot_write(&self.dir, &error))
    }

    /// Requests that an attempt stop. A repeated request can shorten the grace period, but not extend it.
    ///
    /// # Errors
    /// The attempt is not on this worker, or the request cannot be delivered to its shim.
    pub async fn stop(&self, attempt: AttemptId, intent: Intent) -> Result<(), Error> {
        let (dir, boot_id) = (self.dir.clone(), self.boot_id.clone());
        blocking(move || Ok(stop(&dir, &boot_id, attempt, &intent))).await??;
        send(&self.commands, Command::Poll(attempt)).await
    }

    /// Signals an attempt's main process group, for example to request a checkpoint.
    ///
    /// # Errors
    /// The attempt is not running, or the signal number is invalid.
    pub async fn signal(&self, attempt: AttemptId, signal: i32) -> Result<(), Error> {
        let known = Signal::from_named_raw(signal).ok_or(Error::NoSignal(signal))?;
        let (dir, boot_id) = (self.dir.attempt(attempt), self.boot_id.clone());
        let signal_group = move || -> Result<(), Error> {
            let Status::Running { main: Some(main), .. } = dir.status(&boot_id)? else {
                return Err(Error::NotRunning(attempt));
            };
            let mut group = Stat::read_all().into_iter().filter(|stat| stat.group == main.pid);
            Ok(group.try_for_each(|stat| stat.process.signal(known))?)
        };
        blocking(move || Ok(signal_group())).await?
    }

    /// Moves the directories of attempts to `finished/` and stops tracking them. Call it once the controllers have recorded their
    /// results. Their output stays readable until it expires.
    ///
    /// # Errors
    /// A directory cannot be moved. The call is safe to repeat.
    pub fn forget(
        &self,
        attempts: Vec<AttemptId>,
    ) -> impl Future<Output = Result<(), Error>> + Send + 'static {
        let (dir, commands) = (self.dir.clone(), self.commands.clone());
        async move {
            let finished = attempts.clone();
            blocking(move || finished.into_iter().try_for_each(|attempt| dir.settle(attempt)))
                .await?;
            send(&commands, Command::Forget(attempts)).await
        }
    }

    /// Shuts the supervisor down. Attempts keep running.
    pub async fn close(self) {
        let Supervisor { commands, watcher, .. } = self;
        drop(commands);
        // The only possible error is a panic, which has already been printed.
        let _ = watcher.await;
    }
}

async fn send(commands: &mpsc::Sender<Command>, command: Command) -> Result<(), Error> {
    commands.send(command).await.map_err(|_| Error::Io(shut_down()))
}

fn shut_down() -> io::Error {
    io::Error::other("the worker's process supervisor has shut down")
}

impl Events {
    /// Waits for the next state change of an attempt. Returns `None` once the supervisor is closed. Cancel safe.
    pub async fn next(&mut self) -> Option<Event> {
        self.0.recv().await
    }
}

async fn lock(dir: &DataDir) -> Result<File, Error> {
    let path = dir.root().join("agent.lock");
    let file = OpenOptions::new().append(true).create(true).mode(0o600).open(path)?;
    let deadline = Instant::now() + LOCK_TIMEOUT;
    while let Err(errno) = flock(&file, FlockOperation::NonBlockingLockExclusive) {
        if errno != rustix::io::Errno::WOULDBLOCK {
            return Err(Error::Io(errno.into()));
        }
        if Instant::now() >= deadline {
            return Err(Error::InUse(dir.root().to_owned()));
        }
        sleep(Duration::from_millis(10)).await;
    }
    Ok(file)
}

/// Creates each attempt's directory and saves the settings for starting it there. Returns the attempts that are ready to start,
/// and a failure result for each one whose files could not be written.
fn prepare(dir: &DataDir, boot_id: &str, launches: Vec<(Launch, Option<SecretEnv>)>) -> Command {
    let (mut pending, mut failed) = (Vec::new(), BTreeMap::new());
    for (launch, secrets) in launches {
        let attempt = launch.attempt;
        match room::retry(dir, || dir.attempt(attempt).create(launch.clone(), boot_id)) {
            Ok(_) => pending.push((attempt, secrets)),
            Err(error) => {
                let ended = Ended::WorkerFailed { message: cannot_write(dir, &error) };
                failed.insert(attempt, Exit::at_once(ended, wall_clock()));
            }
        }
    }
    Command::Launch { pending, failed }
}

fn cannot_write(dir: &DataDir, error: &io::Error) -> String {
    format!("cannot write to {}: {error}", dir.attempts().display())
}

fn stop(dir: &DataDir, boot_id: &str, attempt: AttemptId, intent: &Intent) -> Result<(), Error> {
    let attempt_dir = dir.attempt(attempt);
    // Write the request before checking the claim: a shim that is starting reads the request after claiming.
    match attempt_dir.write_intent(intent) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Err(Error::NotFound(attempt)),
        Err(error) => {
            let sent = control::send_to_shim(dir, attempt, &ToShim::Stop(intent.clone()));
            return sent.map_err(|_| error.into());
        }
        Ok(()) => {}
    }
    match attempt_dir.status(boot_id)? {
        Status::Running { shim, .. } => {
            shim.signal(Signal::TERM)?;
            // The job may have suspended its shim.
            Ok(shim.signal(Signal::CONT)?)
        }
        Status::Unclaimed if attempt_dir.void(boot_id)? => {
            let mut exit = Exit::at_once(Ended::NeverStarted, wall_clock());
            let cause = StopCause::Intent(intent.reason);
            exit.stopped = Some(Stopped { cause, by: intent.by.clone() });
            Ok(attempt_dir.write_exit(&exit)?)
        }
        Status::Unclaimed
        | Status::Void
        | Status::SupervisorLost { .. }
        | Status::Rebooted
        | Status::Ended(_) => Ok(()),
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    spawn_blocking(work).await?
}
