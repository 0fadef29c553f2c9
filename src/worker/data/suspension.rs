//! Suspends a job's processes for a snapshot.
//!
//! The agent sends one end of a new socket to the shim, which passes it to its watchdog. The watchdog writes one line when the job is
//! suspended. The agent writes a byte to end that, and gets a second line. An empty line means success, and any other is an error.
//! The job also continues when the agent's end closes, when the job must stop, and at the [`DEADLINE`].

use std::{
    io::{self, BufRead as _, BufReader, ErrorKind, Write as _},
    os::{fd::AsFd as _, unix::net::UnixStream},
    time::{Duration, Instant},
};

use super::attempt_dir::{AttemptDir, DataDir, Status, Tree};
use super::{control, scope::Scope};
use crate::system::{cgroup::Group, clock::boot_id};
use drigs_core::model::{AttemptId, Collect as _};

/// The longest suspension. The node then lets the job continue by itself.
pub const DEADLINE: Duration = Duration::from_secs(300);
/// How long the job's processes may take to come to a halt.
pub(crate) const HALT_TIMEOUT: Duration = Duration::from_secs(4);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(6);
/// A shim does not listen while its job starts or ends.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);
const RETRY_PERIOD: Duration = Duration::from_secs(2);

/// Keeps a job suspended until it is dropped.
#[derive(Debug)]
pub struct Suspension {
    /// `None` if the job has ended.
    socket: Option<UnixStream>,
}

impl Suspension {
    /// Blocks until none of the job's processes executes or is inside a write. Call it with the worker's rights.
    ///
    /// # Errors
    /// That is not reached within a few seconds, or the job has not started, or has got its stop signal. The job then continues.
    pub fn begin(data: &DataDir, attempt: AttemptId) -> io::Result<Suspension> {
        let began = Instant::now();
        let has_ended = |dir: AttemptDir| {
            dir.exit().is_some() && processes(&dir).is_some_and(|it| it.is_empty())
        };
        while !data.find(attempt).is_none_or(has_ended) {
            let (socket, other_end) = UnixStream::pair()?;
            socket.set_read_timeout(Some(ANSWER_TIMEOUT))?;
            let sent = control::request_suspension(data, attempt, other_end.as_fd());
            drop(other_end);
            match sent.and_then(|()| read_answer(&socket)) {
                Ok(answer) => return answer.map(|()| Suspension { socket: Some(socket) }),
                Err(_) if began.elapsed() < RETRY_PERIOD => std::thread::sleep(RETRY_INTERVAL),
                Err(_) => {
                    return Err(io::Error::other(
                        "the job's supervisor does not answer; it may be from an older version",
                    ));
                }
            }
        }
        Ok(Suspension { socket: None })
    }

    /// Lets the job continue. Needs no rights.
    ///
    /// # Errors
    /// The job was not suspended for the whole time.
    pub fn end(self) -> io::Result<()> {
        let Some(mut socket) = self.socket else { return Ok(()) };
        // If the suspension is over, this fails, and the answer says why.
        let _ = socket.write_all(b"\n");
        read_answer(&socket)
            .map_err(|_| io::Error::other("the job's supervisor does not answer"))?
    }
}

/// Returns the pids of all the job's processes, or `None` if they are unknown. Blocks.
pub fn processes(dir: &AttemptDir) -> Option<Vec<i32>> {
    let shim = match dir.status(&boot_id().ok()?).ok()? {
        Status::Running { shim, .. } => shim.pid,
        Status::Ended(exit) => return (exit.tree == Tree::Empty).then(Vec::new),
        Status::Unclaimed | Status::Void | Status::Rebooted => return Some(Vec::new()),
        Status::SupervisorLost { .. } => return None,
    };
    let mut scope = Scope::of(&dir.prepared().ok()?.launch);
    let alive = scope.below(shim, shim).into_iter().filter(|it| !it.zombie);
    let members = scope.group.iter().flat_map(Group::members);
    let all = alive.map(|it| it.process.pid).chain(members).into_set();
    (!scope.lacks_container()).then(|| Vec::from_iter(all))
}

/// Writes a line to the agent, unless it has gone.
pub(crate) fn answer(mut socket: &UnixStream, result: Result<(), &str>) {
    let _ = socket.write_all(format!("{}\n", result.err().unwrap_or_default()).as_bytes());
}

/// The outer error means that there is no answer.
fn read_answer(socket: &UnixStream) -> io::Result<io::Result<()>> {
    let mut line = String::new();
    // A larger buffer could swallow the next line.
    BufReader::with_capacity(1, socket).read_line(&mut line)?;
    match line.strip_suffix('\n').ok_or(ErrorKind::UnexpectedEof)? {
        "" => Ok(Ok(())),
        error => Ok(Err(io::Error::other(error))),
    }
}
