//! The launcher is a small, single-threaded process that forks a watchdog, and through it a shim, for each attempt. A fork takes about
//! 0.1 ms, whereas an exec of the whole program takes several. The launcher outlives the worker daemon (agent), and shims outlive
//! the launcher. The shim of a very short array task is reused for a later task of that array.
//!
//! The protocol is line-based. The reply to `start 12.0.1` is `12.0.1 PID` or `12.0.1 error ERRNO`. After an upgrade, `retire`
//! makes the launcher exit once its shims have exited. `start-with-secrets` is like `start`, and comes with the descriptor of a
//! file that holds the job's secrets.

pub(crate) mod standby;

use std::{
    collections::VecDeque,
    fs,
    io::{self, BufRead, BufReader, BufWriter, Write},
    os::{
        fd::{AsFd, OwnedFd},
        unix::{
            fs::{MetadataExt, PermissionsExt},
            net::{UnixListener, UnixStream},
        },
    },
    path::Path,
    time::{Duration, Instant},
};

use rustix::{
    fs::Mode,
    process::{Pid, WaitOptions, chdir, getuid, setsid, umask, wait},
};

use crate::data::attempt_dir::DataDir;
use crate::shim;
use crate::shim::pool::{Membership, Pool};
use crate::system::clock::boot_id;
use crate::system::descriptors;
use crate::system::sys::{self, Fork, SingleThreaded};
use drigs_client::telemetry::print_stderr;
use drigs_core::model::AttemptId;

pub(crate) const ARGUMENT: &str = "__launcher";
pub(crate) const SOCKET: &str = "launcher.sock";
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// If this process was started as the launcher, runs the launcher and never returns.
pub fn run_if_asked() {
    let Some(mut arguments) = sys::helper_arguments(ARGUMENT) else { return };
    let dir = arguments.next().unwrap_or_default();
    let code = match run(Path::new(&dir)) {
        Ok(()) => 0,
        Err(error) => {
            print_stderr(format_args!(
                "the job launcher process for data directory {} failed: {error}",
                dir.display()
            ));
            1
        }
    };
    sys::exit_now(code)
}

/// Returns an id for this build of `program`, so that an upgraded agent can detect an outdated launcher.
pub(crate) fn build_id(program: &Path) -> io::Result<String> {
    let file = fs::metadata(program)?;
    let version = env!("CARGO_PKG_VERSION");
    Ok(format!("{version}-{}-{}-{}.{}", file.dev(), file.ino(), file.mtime(), file.mtime_nsec()))
}

struct Zygote {
    proof: SingleThreaded,
    listener: UnixListener,
    /// Device and inode of the launcher's socket file, kept to detect that the file was replaced or deleted.
    address: (u64, u64),
    boot_id: String,
    build: String,
}

enum Disconnect {
    /// The agent disconnected. The launcher waits for the next connection.
    Closed,
    Retired,
}

/// Daemonizes the launcher. The parent returns once the socket is listening; the child returns when the launcher stops.
fn run(dir: &Path) -> io::Result<()> {
    chdir(dir)?;
    sys::close_from(3);
    sys::unblock_signals();
    sys::reset_all_signals();
    shim::LAUNCHER_IGNORES.into_iter().for_each(sys::ignore_signal);
    umask(Mode::from_bits_truncate(0o077));
    rustix::thread::set_name(c"drigs-launcher")?;
    // The OOM killer should choose a job before the launcher or a shim.
    sys::set_oom_score(-900);

    let listener = listen()?;
    let zygote = Zygote {
        proof: SingleThreaded::prove()?,
        listener,
        address: socket_address()?,
        boot_id: boot_id()?,
        build: build_id(Path::new("/proc/self/exe"))?,
    };
    setsid().ok();
    match zygote.proof.fork()? {
        Fork::Parent(_) => Ok(()),
        Fork::Child => {
            if let Err(error) = sys::lock_program_in_memory() {
                print_stderr(format_args!(
                    "cannot lock the program in memory ({error}), so jobs may not pause if the disk that holds it hangs; raise `ulimit -l`"
                ));
            }
            zygote.serve()
        }
    }
}

/// Binds the launcher socket, atomically replacing any earlier one. Existing connections are unaffected.
fn listen() -> io::Result<UnixListener> {
    let temp = format!("{SOCKET}.{}", std::process::id());
    let listener = UnixListener::bind(&temp)?;
    // Anyone who can connect can start processes.
    fs::set_permissions(&temp, fs::Permissions::from_mode(0o600))?;
    fs::rename(temp, SOCKET)?;
    Ok(listener)
}

impl Zygote {
    /// The launcher's main loop: accepts the agent's connection and handles its requests to start jobs. Serves one connection at
    /// a time, so a restarted agent gets in only after all requests from before its crash have been handled.
    fn serve(self) -> io::Result<()> {
        let mut idle_since = Instant::now();
        loop {
            if sys::wait_readable(self.listener.as_fd(), POLL_INTERVAL)? {
                let (stream, _) = self.listener.accept()?;
                if sys::peer_uid(&stream)? != getuid().as_raw() {
                    continue;
                }
                match self.serve_agent(&stream) {
                    Ok(Disconnect::Retired) => return wait_for_shims(),
                    Ok(Disconnect::Closed) | Err(_) => idle_since = Instant::now(),
                }
            } else if (idle_since.elapsed() > IDLE_TIMEOUT || !self.is_reachable()) && !has_shims()
            {
                return Ok(());
            }
        }
    }

    fn serve_agent(&self, stream: &UnixStream) -> io::Result<Disconnect> {
        let mut requests =
            BufReader::new(descriptors::Reader { socket: stream, descriptors: VecDeque::new() });
        let mut replies = BufWriter::new(stream);
        writeln!(replies, "{}", self.build)?;
        let mut line = String::new();
        let mut pool = Pool::default();
        loop {
            if requests.buffer().is_empty() {
                replies.flush()?;
            }
            line.clear();
            if requests.read_line(&mut line)? == 0 {
                return Ok(Disconnect::Closed);
            }
            match line.trim_end().split_once(' ') {
                Some(("start", attempt)) => {
                    let attempt = attempt.parse().map_err(io::Error::other)?;
                    let shim = match pool.dispatch(attempt) {
                        Some(idle) => Ok(idle),
                        None => self.fork_into_pool(attempt, &mut pool),
                    };
                    reply(&mut replies, attempt, shim)?;
                }
                Some(("start-with-secrets", attempt)) => {
                    let attempt = attempt.parse().map_err(io::Error::other)?;
                    let secrets = requests.get_mut().descriptors.pop_front();
                    let secrets = secrets.ok_or(io::ErrorKind::InvalidData)?;
                    reply(&mut replies, attempt, self.fork_shim(attempt, Some(secrets), None))?;
                }
                None if line == "retire\n" => return Ok(Disconnect::Retired),
                _ => {
                    return Err(io::Error::other(
                        "the job launcher received an invalid request from the worker",
                    ));
                }
            }
        }
    }

    /// Forks a shim for an attempt without secrets, and adds the shim to `pool` if it may be reused.
    fn fork_into_pool(&self, attempt: AttemptId, pool: &mut Pool) -> io::Result<Pid> {
        let (socket, membership) = pool.connect(attempt).unzip();
        let pid = self.fork_shim(attempt, None, membership)?;
        if let Some(socket) = socket {
            pool.insert(attempt.task.job, pid, socket);
        }
        Ok(pid)
    }

    fn fork_shim(
        &self,
        attempt: AttemptId,
        secrets: Option<OwnedFd>,
        membership: Option<Membership>,
    ) -> io::Result<Pid> {
        if let Fork::Parent(pid) = self.proof.fork()? {
            return Ok(pid);
        }
        let data = DataDir::at(".");
        match shim::serve(&self.proof, data, attempt, &self.boot_id, secrets, membership) {
            Ok(()) => sys::exit_now(0),
            Err(error) => {
                print_stderr(format_args!(
                    "the supervising process (shim) of attempt {attempt} failed: {error}"
                ));
                sys::exit_now(1)
            }
        }
    }

    /// Whether the socket file still belongs to this launcher, and has not been replaced or deleted.
    fn is_reachable(&self) -> bool {
        socket_address().is_ok_and(|address| address == self.address)
    }
}

fn reply(replies: &mut impl Write, attempt: AttemptId, shim: io::Result<Pid>) -> io::Result<()> {
    match shim {
        Ok(pid) => writeln!(replies, "{attempt} {}", pid.as_raw_nonzero()),
        Err(error) => writeln!(replies, "{attempt} error {}", error.raw_os_error().unwrap_or(0)),
    }
}

fn socket_address() -> io::Result<(u64, u64)> {
    fs::symlink_metadata(SOCKET).map(|file| (file.dev(), file.ino()))
}

fn wait_for_shims() -> io::Result<()> {
    while has_shims() {
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Whether any of the launcher's children, the processes that supervise jobs, is running. The kernel reaps those that exit, so
/// `wait` fails exactly when there are no children.
fn has_shims() -> bool {
    wait(WaitOptions::NOHANG).is_ok()
}
