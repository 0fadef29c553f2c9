//! Serves the standard streams that an attempt [relays](crate::data::relay) to `drigs run`.

use std::{
    fs::{File, OpenOptions},
    io::{self, ErrorKind as IoKind},
    os::unix::fs::{FileExt as _, OpenOptionsExt as _},
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::{Bytes, BytesMut};

use crate::data::attempt_dir::DataDir;
use crate::data::relay::{self, CLIENT, INPUT, INPUT_END, SPOOL};
use crate::system::env::JOB_USER;
use drigs_client::api::{ApiError, ErrorKind, stdio::Frame, stream::Duplex};
use drigs_client::spawn_blocking;
use drigs_core::model::AttemptId;

const CHUNK_BYTES: u64 = 1 << 20;
const MIN_INTERVAL: Duration = Duration::from_millis(1);
const MAX_INTERVAL: Duration = Duration::from_millis(100);

pub struct Stdio {
    data: DataDir,
    attempt: AttemptId,
    spool: File,
    /// Tells the shim that a client is connected. On a full disk it is missing.
    _lock: Option<File>,
}

impl Stdio {
    /// `owner` is the job's owner, if the controller names it. Blocks.
    pub fn open(
        data: &DataDir,
        attempt: AttemptId,
        owner: Option<&str>,
    ) -> Result<Stdio, ApiError> {
        // Clients retry `Unavailable`.
        let not_started = || {
            ApiError::new(
                ErrorKind::Unavailable,
                format!("attempt {attempt} has not started on its worker"),
            )
        };
        let gone = || {
            ApiError::new(
                ErrorKind::NotFound,
                format!("the worker does not have the output of attempt {attempt}"),
            )
        };
        // The controller names the owner once the attempt has started or ended.
        let missing = || if owner.is_some() { gone() } else { not_started() };
        let dir = data.find(attempt).ok_or_else(missing)?;
        let launch = dir.prepared().map_err(|_| not_started())?.launch;
        if owner.is_some() && owner != launch.env.get(JOB_USER).map(String::as_str) {
            return Err(gone());
        }
        let spool = OpenOptions::new().read(true).write(true).open(dir.path().join(SPOOL));
        let spool = spool.map_err(|_| if dir.exit().is_some() { gone() } else { not_started() })?;
        let lock =
            open_private(&dir.path().join(CLIENT)).and_then(|it| it.lock_shared().map(|()| it));
        Ok(Stdio { data: data.clone(), attempt, spool, _lock: lock.ok() })
    }

    /// Ends after the spool of an attempt that has ended.
    pub async fn serve(self, stream: Duplex) -> Result<(), ApiError> {
        let (this, mut buffer) = (Arc::new(self), BytesMut::new());
        let Some(Frame::Handled(start)) = next(&stream, &mut buffer).await? else {
            return Err(ApiError::new(
                ErrorKind::Invalid,
                "the stream does not start with an offset",
            ));
        };
        let receive = async {
            let mut handled = 0;
            let mut frame = Some(Frame::Handled(start));
            while let Some(received) = frame {
                let this = this.clone();
                handled = blocking(move || this.store(received, handled)).await?;
                frame = next(&stream, &mut buffer).await?;
            }
            Ok(())
        };
        let send = async {
            let (mut offset, mut active_at) = (start, Instant::now());
            loop {
                let this = this.clone();
                let Some(chunk) = blocking(move || this.read(offset)).await? else { return Ok(()) };
                if chunk.is_empty() {
                    tokio::time::sleep((active_at.elapsed() / 8).clamp(MIN_INTERVAL, MAX_INTERVAL))
                        .await;
                    continue;
                }
                (offset, active_at) = (offset + chunk.len() as u64, Instant::now());
                stream.send(chunk).await?;
            }
        };
        tokio::select! {
            result = receive => result,
            result = send => result,
        }
    }

    /// Returns `None` at the end of a spool that no longer grows.
    fn read(&self, offset: u64) -> io::Result<Option<Bytes>> {
        let has_ended = || {
            let dir = self.data.attempt(self.attempt);
            !dir.path().exists() || dir.exit().is_some_and(|it| it.is_final())
        };
        let available =
            || self.spool.metadata().map(|it| it.len().saturating_sub(offset).min(CHUNK_BYTES));
        if available()? == 0 && has_ended() && available()? == 0 {
            return Ok(None);
        }
        let mut chunk = vec![0; available()? as usize];
        self.spool.read_exact_at(&mut chunk, offset).map(|()| Some(chunk.into()))
    }

    /// Returns the offset up to which the client has handled the spool, which was `handled`.
    fn store(&self, frame: Frame, handled: u64) -> io::Result<u64> {
        let dir = self.data.attempt(self.attempt);
        let stored = match frame {
            Frame::Handled(offset) => {
                relay::free(&self.spool, handled, offset);
                return Ok(offset);
            }
            _ if dir.exit().is_some() => Ok(()),
            Frame::Input(offset, data) => open_private(&dir.path().join(INPUT)).and_then(|it| {
                match offset <= it.metadata()?.len() {
                    true => it.write_all_at(&data, offset),
                    false => Err(io::Error::other("a part of the input is missing")),
                }
            }),
            Frame::InputEnd(length) => dir.write_record(INPUT_END, &length),
            Frame::Stdout(_) | Frame::Stderr(_) | Frame::Consumed(_) | Frame::End => {
                Err(IoKind::InvalidData.into())
            }
        };
        // The directory moves when the attempt has ended.
        stored
            .or_else(|it| if it.kind() == IoKind::NotFound { Ok(()) } else { Err(it) })
            .map(|()| handled)
    }
}

async fn next(stream: &Duplex, buffer: &mut BytesMut) -> Result<Option<Frame>, ApiError> {
    loop {
        if let Some(frame) = Frame::take(buffer)? {
            return Ok(Some(frame));
        }
        let Some(data) = stream.recv().await? else { return Ok(None) };
        buffer.extend_from_slice(&data);
    }
}

fn open_private(path: &std::path::Path) -> io::Result<File> {
    OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(path)
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, ApiError> {
    let result = spawn_blocking(work).await.map_err(io::Error::from).flatten();
    result.map_err(|error| {
        ApiError::new(
            ErrorKind::Internal,
            format!("the worker cannot relay the job's streams: {error}"),
        )
    })
}
