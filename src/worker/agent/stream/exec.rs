//! Connects a `drigs exec` or `drigs shell` client to the job's shim. The shim runs the command, so the worker's main process only
//! copies bytes and keeps no state.

use std::{io, os::fd::AsRawFd as _, time::Duration};

use bytes::BytesMut;
use tokio::{
    fs::File,
    io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _},
    net::UnixStream,
    time::{Instant, timeout_at},
};

use crate::data::attempt_dir::AttemptDir;
use crate::shim::exec::{ATTACH_SOCKET, EXEC_SOCKET, NEW_STEP_SOCKET, socket_name};
use drigs_client::api::exec::{ExecRequest, Frame};
use drigs_client::api::{ApiError, ErrorKind, stream::Duplex};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);
const READ_BYTES: usize = 128 << 10;

/// Reads the command to execute from the client's `stream`, and passes it to the job's shim. Then relays bytes between the two
/// until either closes.
///
/// # Errors
/// The attempt has finished, was started by an older version, or already runs too many commands.
pub async fn serve(dir: AttemptDir, mut stream: Duplex) -> Result<(), ApiError> {
    let mut received = BytesMut::new();
    let invalid = |message| ApiError::new(ErrorKind::Invalid, message);
    let request = match read_frame(&mut stream, &mut received).await {
        Ok(Frame::Request(request)) => request,
        Ok(_) => return Err(invalid("an exec stream must begin with a request".to_owned())),
        Err(error) => return Err(invalid(format!("cannot read the exec request: {error}"))),
    };
    let mut socket = connect(&dir, &request).await.map_err(|error| explain(&error, &request))?;
    let (mut reader, mut writer) = socket.split();
    let to_command = async {
        let mut next = Some(received.freeze());
        while let Some(bytes) = next {
            // If the shim's end has closed, its last output must still reach the client.
            let _ = writer.write_all(&bytes).await;
            next = stream.recv().await?;
        }
        Ok(())
    };
    let to_client = async {
        let mut bytes = BytesMut::with_capacity(READ_BYTES);
        while let Ok(1..) = reader.read_buf(&mut bytes).await {
            stream.send(bytes.split().freeze()).await?;
            bytes.reserve(READ_BYTES / 2);
        }
        Ok(())
    };
    tokio::select! {
        result = to_command => result,
        result = to_client => result,
        () = stream.closed() => Ok(()),
    }
}

async fn connect(dir: &AttemptDir, request: &ExecRequest) -> io::Result<UnixStream> {
    let name = if request.attach { ATTACH_SOCKET } else { EXEC_SOCKET };
    // The directory's own path may be too long for a socket address.
    let directory = File::open(dir.path()).await.map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => io::ErrorKind::ConnectionRefused.into(),
        _ => error,
    })?;
    let open =
        |name: &str| UnixStream::connect(format!("/proc/self/fd/{}/{name}", directory.as_raw_fd()));
    let mut socket = match request.step {
        Some(step) => match open(&socket_name(step.id)).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => open(NEW_STEP_SOCKET).await?,
            existing => existing?,
        },
        None => open(name).await?,
    };
    if let Frame::Exit(refusal) = read_frame(&mut socket, &mut BytesMut::new()).await? {
        return Err(io::Error::other(refusal.message));
    }
    socket.write_all(&Frame::Request(request.clone()).to_bytes()).await?;
    Ok(socket)
}

async fn read_frame(
    source: &mut (impl AsyncRead + Unpin),
    received: &mut BytesMut,
) -> io::Result<Frame> {
    let deadline = Instant::now() + HANDSHAKE_TIMEOUT;
    loop {
        if let Some(frame) = Frame::decode(received)? {
            return Ok(frame);
        }
        if timeout_at(deadline, source.read_buf(received)).await?? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
}

fn explain(error: &io::Error, request: &ExecRequest) -> ApiError {
    use io::ErrorKind::{ConnectionRefused, ConnectionReset, NotFound, UnexpectedEof};

    if request.step.is_some() {
        let (kind, cause) = match error.kind() {
            NotFound => (
                ErrorKind::Invalid,
                "cannot run a step, because the job was not submitted with `sbatch`, `salloc` or `srun`; use `drigs exec`"
                    .to_owned(),
            ),
            ConnectionRefused => (ErrorKind::Conflict, "the step or its job has ended".to_owned()),
            // The client retries, and then reaches the step or learns that the step has ended.
            _ => (ErrorKind::Overloaded, error.to_string()),
        };
        return ApiError::new(kind, cause);
    }
    let cause = match error.kind() {
        NotFound if request.attach => {
            "there is no shell to attach to, because the job was not started by `drigs shell`"
        }
        NotFound => {
            "the job has no socket for `drigs exec`, because it started before its worker was upgraded, or while the worker's disk was full; restart the job with `drigs requeue`"
        }
        ConnectionRefused | ConnectionReset | UnexpectedEof => "it has finished",
        _ => &error.to_string(),
    };
    ApiError::new(ErrorKind::Conflict, format!("cannot run a command in the job: {cause}"))
}
