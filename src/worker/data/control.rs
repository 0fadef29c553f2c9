//! Datagrams between the agent and the shims. They normally share state through files in the data directory; these messages carry
//! the same state when the disk cannot be written.

use std::{
    fs, io,
    os::fd::{AsFd as _, BorrowedFd, OwnedFd},
    os::unix::{fs::PermissionsExt as _, net::UnixDatagram},
    time::Duration,
};

use serde::{Deserialize, Serialize};

use super::attempt_dir::{AttemptDir, DataDir, Exit, Intent};
use crate::system::{clock::BootTime, descriptors};
use drigs_core::model::{AttemptId, Millis, Progress, Results};

/// A message to a shim. All but the last two replace a file that the agent could not write.
#[derive(Debug, Serialize, Deserialize)]
pub enum ToShim {
    Contact(BootTime),
    Renewal(BootTime),
    Stop(Intent),
    TimeLimit(Option<Millis>),
    /// The agent repeats this message.
    Gang(GangState),
    /// Comes with the socket of a [suspension](super::suspension).
    Suspend,
}

/// The common start of a coordinated attempt, and the progress of all its nodes together.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct GangState {
    pub started: BootTime,
    pub progress: Progress,
}

/// What a shim tells the agent about its attempt, besides that the attempt's files have changed.
#[derive(Debug, Serialize, Deserialize)]
pub enum ToAgent {
    /// The final result, which the shim could not write.
    Ended(Box<Exit>),
    /// The job has a process that the watchdog could not pause.
    Unpausable,
    /// The job has started with this [warning](Exit::warning). If the message is lost, the exit record still has it.
    Warning(String),
    /// The latest values in the job's results file. The shim repeats this message.
    Results(Results),
    /// The progress of this node of a coordinated attempt. The shim repeats this message.
    Progress(Progress),
}

/// The socket in an attempt's directory on which its shim receives [`ToShim`] messages.
#[derive(Debug)]
pub struct ShimSocket(pub UnixDatagram);

pub const AGENT_SOCKET: &str = "agent.sock";
/// The size of a receive buffer. The largest message is an exit record with its log tail.
pub const MAX_MESSAGE_BYTES: usize = 128 << 10;
const SHIM_SOCKET: &str = "control.sock";
/// A lost message to the agent is harmless: the agent polls the files every second, and the shim repeats the other messages.
const NOTIFY_TIMEOUT: Duration = Duration::from_millis(200);

impl ShimSocket {
    /// Binds the socket. The shim's umask makes it private.
    pub fn bind(dir: &AttemptDir) -> io::Result<ShimSocket> {
        let socket = UnixDatagram::bind(dir.path().join(SHIM_SOCKET))?;
        socket.set_nonblocking(true)?;
        Ok(ShimSocket(socket))
    }

    /// Returns the next queued message and its descriptor, without waiting.
    pub fn receive(&self) -> Option<(ToShim, Option<OwnedFd>)> {
        let mut buffer = [0; 4096];
        loop {
            let (length, mut attached) = descriptors::receive(self.0.as_fd(), &mut buffer).ok()?;
            // A message from a newer agent is skipped.
            if let Ok(message) = serde_json::from_slice(&buffer[..length]) {
                return Some((message, attached.pop()));
            }
        }
    }
}

/// Binds the agent's socket, replacing an earlier one. The caller must hold the data directory's lock.
pub fn bind_agent(dir: &DataDir) -> io::Result<UnixDatagram> {
    let path = dir.socket(AGENT_SOCKET)?;
    match fs::remove_file(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let socket = UnixDatagram::bind(&path)?;
    // Anyone who can send to the socket can report results.
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600))?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// Sends `message` to the shim of `attempt`, without waiting.
///
/// # Errors
/// The shim does not listen, because it has only just started, has exited or is from an older version; or its queue is full.
pub fn send_to_shim(dir: &DataDir, attempt: AttemptId, message: &ToShim) -> io::Result<()> {
    connect(dir, attempt)?.send(&serde_json::to_vec(message)?).map(drop)
}

/// Sends [`ToShim::Suspend`] with `socket`. Fails as [`send_to_shim`] does.
pub fn request_suspension(
    dir: &DataDir,
    attempt: AttemptId,
    socket: BorrowedFd<'_>,
) -> io::Result<()> {
    let message = serde_json::to_vec(&ToShim::Suspend)?;
    descriptors::send(connect(dir, attempt)?.as_fd(), &message, socket).map(drop)
}

fn connect(dir: &DataDir, attempt: AttemptId) -> io::Result<UnixDatagram> {
    let socket = UnixDatagram::unbound()?;
    socket.set_nonblocking(true)?;
    socket.connect(dir.socket(&format!("attempts/{attempt}/{SHIM_SOCKET}"))?)?;
    Ok(socket)
}

/// Sends `message` to every shim that listens.
///
/// # Errors
/// The data directory cannot be read.
pub fn send_to_all_shims(dir: &DataDir, message: &ToShim) -> io::Result<()> {
    for entry in fs::read_dir(dir.attempts())? {
        if let Some(attempt) = entry?.file_name().to_str().and_then(|name| name.parse().ok()) {
            let _ = send_to_shim(dir, attempt, message);
        }
    }
    Ok(())
}

/// Tells the agent, if it is running, to look at `attempt`. The datagram is the attempt's id, then any `message` as JSON.
pub fn notify_agent(data: &DataDir, attempt: AttemptId, message: Option<&ToAgent>) {
    let send = || {
        let text = match message {
            Some(message) => format!("{attempt} {}", serde_json::to_string(message)?),
            None => attempt.to_string(),
        };
        let socket = UnixDatagram::unbound()?;
        socket.set_write_timeout(Some(NOTIFY_TIMEOUT))?;
        socket.send_to(text.as_bytes(), data.root().join(AGENT_SOCKET))
    };
    let _ = send();
}

/// Parses a datagram from [`notify_agent`]. A message from a newer shim is left out.
pub fn parse_notification(datagram: &[u8]) -> Option<(AttemptId, Option<ToAgent>)> {
    let text = std::str::from_utf8(datagram).ok()?;
    let (attempt, message) = text.split_once(' ').unwrap_or((text, ""));
    Some((attempt.parse().ok()?, serde_json::from_str(message).ok()))
}
