//! Connects this process's standard streams, terminal and signals to a command in a job.

use std::{
    io::{self, IsTerminal as _},
    os::fd::{AsFd as _, BorrowedFd},
    time::{Duration, Instant},
};

use bytes::{Bytes, BytesMut};
use crossterm::terminal;
use libc::{SIGINT, SIGPIPE, SIGQUIT, SIGTERM, SIGWINCH};
use rustix::{
    event::{PollFd, PollFlags, poll},
    io::Errno,
};
use tokio::sync::{Semaphore, mpsc, oneshot};

use crate::{
    Failure,
    context::signals::{Signals, killed_by},
};
use drigs_client::api::exec::{ExecRequest, ExitStatus, Frame, STDIN_WINDOW, Terminal};
use drigs_client::api::{ApiError, ErrorKind, stream::Duplex};

const READ_BYTES: usize = 64 << 10;
/// Maximum number of reads or writes that are queued for stdin or the output streams.
const BACKLOG: usize = 8;
/// A second Ctrl-C within this time disconnects from the job, which kills a remote command that ignores SIGINT. `srun` does the
/// same.
const DISCONNECT_WINDOW: Duration = Duration::from_secs(1);
/// Signals that arrive within this time of each other are not treated as a second Ctrl-C, which would disconnect from the job. The
/// `timeout` program sends each signal twice: to its child and to the process group.
const DUPLICATE_WINDOW: Duration = Duration::from_millis(50);

/// The local stdin, terminal and signals that are connected to a remote command. It outlives a single connection to the job, so
/// that `drigs shell` can reconnect.
pub struct Console {
    input: mpsc::Receiver<io::Result<Bytes>>,
    signals: Signals,
    resizes: Signals,
    raw_mode: Option<RawMode>,
}

/// Keeps the terminal in raw mode until dropped.
pub struct RawMode;

/// Returns the type and size of the local terminal, or common defaults if there is none.
pub fn local_terminal() -> Terminal {
    let size = terminal::window_size().ok().filter(|size| size.rows > 0 && size.columns > 0);
    let (rows, columns) = size.map_or((24, 80), |size| (size.rows, size.columns));
    Terminal { term: std::env::var("TERM").unwrap_or_else(|_| "xterm".to_owned()), rows, columns }
}

/// Converts the remote command's exit status to a result that makes `drigs` exit with the same code.
pub fn exit_like(status: ExitStatus) -> Result<(), Failure> {
    match status.code {
        0 => Ok(()),
        code => Err(Failure::new(code, status.message).with_reason("COMMAND_FAILED")),
    }
}

/// Reads stdin on a detached thread, because a blocking read cannot be cancelled.
pub fn read_stdin() -> mpsc::Receiver<io::Result<Bytes>> {
    let (sender, receiver) = mpsc::channel(BACKLOG);
    std::thread::spawn(move || {
        let (stdin, mut bytes) = (io::stdin(), vec![0; READ_BYTES]);
        loop {
            let read = when_ready(stdin.as_fd(), PollFlags::IN, || {
                rustix::io::read(&stdin, &mut bytes[..])
            });
            let read = read.map(|count| Bytes::copy_from_slice(&bytes[..count]));
            if read.as_ref().is_ok_and(Bytes::is_empty) || sender.blocking_send(read).is_err() {
                return;
            }
        }
    });
    receiver
}

impl Console {
    pub fn open(request: &ExecRequest) -> Result<Console, Failure> {
        let is_raw = request.stdin && request.terminal.is_some() && io::stdin().is_terminal();
        Ok(Console {
            signals: Signals::catch(&[SIGINT, SIGTERM, SIGQUIT])?,
            resizes: Signals::catch(&[SIGWINCH])?,
            raw_mode: is_raw.then(RawMode::enable).transpose()?,
            input: if request.stdin { read_stdin() } else { mpsc::channel(1).1 },
        })
    }

    /// Sends `request` to the job, then relays the input, output and signals of the remote command until it has ended and all of
    /// its output is written.
    pub async fn relay(
        &mut self,
        stream: Duplex,
        request: ExecRequest,
    ) -> Result<ExitStatus, Failure> {
        stream.send(Frame::Request(request).to_bytes().freeze()).await?;
        let window = Semaphore::new(STDIN_WINDOW);
        let (frames, mut outgoing) = mpsc::channel::<Frame>(BACKLOG);
        let send = async {
            while let Some(frame) = outgoing.recv().await {
                // The receiving side reports a broken stream, after the output that has already arrived.
                let _ = stream.send(frame.to_bytes().freeze()).await;
            }
            std::future::pending().await
        };
        let resize = async {
            loop {
                self.resizes.next().await;
                let Terminal { rows, columns, .. } = local_terminal();
                let _ = frames.send(Frame::Resize { rows, columns }).await;
            }
        };
        let result = tokio::select! {
            result = print_output(&stream, &window) => result,
            failure = forward_input(&mut self.input, &window, &frames) => Err(failure),
            failure = forward_signals(&mut self.signals, self.raw_mode.is_some(), &frames) => Err(failure),
            never = send => never,
            never = resize => never,
        };
        result.inspect(|_| stream.finish())
    }
}

/// Sends local stdin to the remote command, as fast as the command consumes it. Returns only after a read error, so that the
/// command does not mistake the error for end-of-file.
async fn forward_input(
    input: &mut mpsc::Receiver<io::Result<Bytes>>,
    window: &Semaphore,
    frames: &mpsc::Sender<Frame>,
) -> Failure {
    while let Some(read) = input.recv().await {
        let bytes = match read {
            Ok(bytes) => bytes,
            Err(error) => return Failure::failed(format!("cannot read standard input: {error}")),
        };
        window.acquire_many(bytes.len() as u32).await.expect("the window is never closed").forget();
        let _ = frames.send(Frame::Stdin(bytes)).await;
    }
    let _ = frames.send(Frame::StdinEnd).await;
    std::future::pending().await
}

/// Forwards the signals that `drigs` receives to the remote command. Returns when `drigs` should exit instead: after two signals in
/// quick succession, if forwarding fails, or on any signal while the terminal is in raw mode. In raw mode, Ctrl-C causes no local
/// signal; it reaches the remote command as input.
async fn forward_signals(
    signals: &mut Signals,
    is_raw: bool,
    frames: &mpsc::Sender<Frame>,
) -> Failure {
    let mut previous: Option<Instant> = None;
    loop {
        let signal = signals.next().await;
        let pause = previous.replace(Instant::now()).map_or(Duration::MAX, |at| at.elapsed());
        let is_repeated = (DUPLICATE_WINDOW..DISCONNECT_WINDOW).contains(&pause);
        if is_raw || is_repeated {
            return killed_by(signal);
        }
        if frames.send_timeout(Frame::Signal(signal), DISCONNECT_WINDOW).await.is_err() {
            return killed_by(signal);
        }
    }
}

/// Prints the remote command's output and returns its exit status. Writes on a detached thread, so that a blocked stdout delays
/// neither input nor signals.
async fn print_output(stream: &Duplex, window: &Semaphore) -> Result<ExitStatus, Failure> {
    let (output, mut queued) = mpsc::channel::<(BorrowedFd<'static>, Bytes)>(BACKLOG);
    let (done, written) = oneshot::channel();
    std::thread::spawn(move || {
        let mut pieces = std::iter::from_fn(|| queued.blocking_recv());
        let _ = done.send(pieces.try_for_each(|(target, bytes)| write_all(target, &bytes)));
    });
    let written = async {
        written.await.expect("the writer thread reports its result").map_err(|error| {
            match error.kind() {
                io::ErrorKind::BrokenPipe => killed_by(SIGPIPE as u8),
                _ => error.into(),
            }
        })
    };
    let received = async { Ok::<_, Failure>(receive(stream, window, output).await) };
    tokio::try_join!(received, written)?.0
}

/// Handles the worker's frames.
async fn receive(
    stream: &Duplex,
    window: &Semaphore,
    output: mpsc::Sender<(BorrowedFd<'static>, Bytes)>,
) -> Result<ExitStatus, Failure> {
    let invalid = |error| Failure::failed(format!("invalid data from the worker: {error}"));
    let mut received = BytesMut::new();
    while let Some(bytes) = stream.recv().await? {
        received.extend_from_slice(&bytes);
        while let Some(frame) = Frame::decode(&mut received).map_err(invalid)? {
            match frame {
                // If the writer has failed, it reports that itself.
                Frame::Stdout(bytes) => drop(output.send((rustix::stdio::stdout(), bytes)).await),
                Frame::Stderr(bytes) => drop(output.send((rustix::stdio::stderr(), bytes)).await),
                Frame::StdinAck(count) => window.add_permits(count as usize),
                Frame::Exit(status) => return Ok(status),
                Frame::Ready
                | Frame::Request(_)
                | Frame::Stdin(_)
                | Frame::StdinEnd
                | Frame::Resize { .. }
                | Frame::Signal(_)
                | Frame::Message(..)
                | Frame::Received(_)
                | Frame::Close => {}
            }
        }
    }
    let message = "the job ended before the command's output and exit status had arrived";
    Err(ApiError::new(ErrorKind::Conflict, message).into())
}

/// Writes all of `bytes` to a standard stream, and blocks the thread even if the stream is non-blocking.
pub fn write_all(target: BorrowedFd<'_>, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        let count = when_ready(target, PollFlags::OUT, || rustix::io::write(target, bytes))?;
        bytes = &bytes[count..];
    }
    Ok(())
}

/// Repeats a read or write until it makes progress. Programs such as rsync make their child's standard streams non-blocking.
fn when_ready(
    stream: BorrowedFd<'_>,
    events: PollFlags,
    mut call: impl FnMut() -> Result<usize, Errno>,
) -> io::Result<usize> {
    loop {
        match call() {
            Err(Errno::AGAIN | Errno::INTR) => {
                let _ = poll(&mut [PollFd::new(&stream, events)], None);
            }
            other => return Ok(other?),
        }
    }
}

impl RawMode {
    pub fn enable() -> io::Result<RawMode> {
        terminal::enable_raw_mode().map(|()| RawMode)
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        // Ignore errors: a closed terminal does not need restoring.
        let _ = terminal::disable_raw_mode();
    }
}
