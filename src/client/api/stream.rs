//! Byte streams between a client and a running attempt. They carry `drigs exec`, `port-forward`, `cp` and HTTP requests to
//! services.

use std::{
    collections::VecDeque,
    future::poll_fn,
    io,
    pin::Pin,
    sync::{Arc, OnceLock},
    task::{Context, Poll, Waker, ready},
};

use bytes::{Bytes, BytesMut};
use futures::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio_util::sync::CancellationToken;

use super::error::{ApiError, ErrorKind};
use drigs_core::model::AttemptId;

/// What a stream connects to inside a running job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamTarget {
    /// A TCP port on which one of the attempt's processes listens.
    Port(u16),
    /// A new process in the job. Its command is sent over the opened stream, so that retrying the request to open the stream cannot
    /// run the command twice.
    Exec,
    /// A file or directory in the attempt's working directory. An attempt can also be read after it has ended, for as long as its
    /// worker keeps it.
    Files(String),
    /// The attempt's output files, also after it has ended.
    Output(super::output_files::WorkerRequest),
    /// The standard streams that the attempt [relays](super::stdio), also after it has ended.
    Stdio,
}

/// A request to open a stream to a running attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamRequest {
    pub attempt: AttemptId,
    /// The node of a multi-node job, counted from 0.
    pub node: u32,
    pub target: StreamTarget,
}

/// One end of a two-way byte stream with a bounded buffer. One task may read while another writes.
///
/// `shutdown` closes only the sending direction, and the data is still delivered if the end is then dropped. Dropping an end without
/// `shutdown` aborts the stream: the peer reads an error, so it never mistakes truncated data for complete data.
#[derive(derive_more::Debug)]
#[debug("Duplex {{ error: {:?}, .. }}", self.error())]
pub struct Duplex(Arc<End>);

/// Watches one end of a stream and can abort the stream, but does not keep it open.
pub struct Monitor {
    pipe: Arc<Pipe>,
    side: usize,
}

/// Maximum size of the pieces in which a stream's data is buffered and sent.
pub const MAX_FRAME_BYTES: usize = 64 << 10;
/// Number of pieces of data that a stream buffers in each direction before the writer must wait.
const BUFFERED_FRAMES: usize = 4;

struct End {
    pipe: Arc<Pipe>,
    /// Which of the stream's two ends this is: 0 or 1.
    side: usize,
}

#[derive(Default)]
struct Pipe {
    /// The data that each end has written and the other has not read yet.
    buffers: [Mutex<Buffer>; 2],
    error: OnceLock<ApiError>,
    aborted: CancellationToken,
    dropped: [CancellationToken; 2],
}

#[derive(Default)]
struct Buffer {
    frames: VecDeque<Bytes>,
    /// Total number of bytes written so far.
    written: u64,
    eof: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

impl StreamTarget {
    pub fn is_port(&self) -> bool {
        matches!(self, StreamTarget::Port(_))
    }

    /// Whether the target outlasts the attempt's processes.
    pub fn is_on_disk(&self) -> bool {
        matches!(self, StreamTarget::Files(_) | StreamTarget::Output(_) | StreamTarget::Stdio)
    }
}

impl Duplex {
    /// Returns the two ends of a new stream.
    pub fn pair() -> (Duplex, Duplex) {
        let pipe = Arc::<Pipe>::default();
        [0, 1].map(|side| Duplex(Arc::new(End { pipe: pipe.clone(), side }))).into()
    }

    /// Sends `data` without copying it, and waits while the buffer is full.
    ///
    /// # Errors
    /// The stream was aborted or closed.
    pub async fn send(&self, mut data: Bytes) -> Result<(), ApiError> {
        while !data.is_empty() {
            poll_fn(|cx| self.poll_send(cx, || data.split_to(data.len().min(MAX_FRAME_BYTES))))
                .await?;
        }
        Ok(())
    }

    /// Returns the next piece of data, or `None` once the peer has finished sending. Cancelling the call loses no data.
    ///
    /// # Errors
    /// The stream was aborted before the peer finished sending.
    pub async fn recv(&self) -> Result<Option<Bytes>, ApiError> {
        poll_fn(|cx| self.poll_recv(cx, MAX_FRAME_BYTES)).await
    }

    /// Closes the sending direction, like `shutdown` on a socket. Does nothing if the stream was aborted.
    pub fn finish(&self) {
        let mut buffer = self.0.pipe.buffer(self.0.side);
        buffer.eof |= self.0.pipe.error.get().is_none();
        wake(&mut buffer.reader);
    }

    /// Aborts the stream in both directions. The peer gets `error` after the data that is already buffered.
    pub fn abort(&self, error: ApiError) {
        self.0.pipe.abort(error);
    }

    /// Resolves when the peer has dropped its end or the stream is aborted, even if data is still unread.
    pub fn closed(&self) -> BoxFuture<'static, ()> {
        let (pipe, peer) = (self.0.pipe.clone(), 1 - self.0.side);
        Box::pin(async move {
            pipe.aborted.run_until_cancelled(pipe.dropped[peer].cancelled()).await;
        })
    }

    /// Resolves with the error when the stream is aborted.
    pub(crate) async fn aborted(&self) -> ApiError {
        self.0.pipe.aborted.cancelled().await;
        self.error().expect("the error is stored before the abort is signalled")
    }

    /// Returns the error with which the stream was aborted, if it was.
    pub fn error(&self) -> Option<ApiError> {
        self.0.pipe.error.get().cloned()
    }

    /// Returns another handle to the same end of the stream. That end stays open until all its handles are dropped.
    pub fn share(&self) -> Duplex {
        Duplex(self.0.clone())
    }

    pub fn monitor(&self) -> Monitor {
        Monitor { pipe: self.0.pipe.clone(), side: self.0.side }
    }

    /// Sends everything from `reader`, then closes the sending direction. Returns early, without an error, if the stream closes.
    pub(crate) async fn send_from(
        &self,
        reader: &mut (dyn AsyncRead + Send + Unpin),
    ) -> io::Result<()> {
        let sending = async {
            let mut buffer = BytesMut::new();
            loop {
                if buffer.capacity() < MAX_FRAME_BYTES / 4 {
                    buffer = BytesMut::with_capacity(MAX_FRAME_BYTES);
                }
                if reader.read_buf(&mut buffer).await? == 0 {
                    self.finish();
                    return Ok(());
                }
                if self.send(buffer.split().freeze()).await.is_err() {
                    return Ok(());
                }
            }
        };
        tokio::select! {
            result = sending => result,
            () = self.closed() => Ok(()),
        }
    }

    /// Writes everything that the peer sends to `writer`, then shuts `writer` down.
    pub(crate) async fn recv_into(
        &self,
        writer: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> io::Result<()> {
        while let Some(data) = self.recv().await.map_err(io_error)? {
            writer.write_all(&data).await?;
            writer.flush().await?;
        }
        writer.shutdown().await
    }

    /// Copies between the stream and the two halves of a socket until both directions have ended.
    ///
    /// # Errors
    /// The stream was aborted, or the socket failed.
    pub(crate) async fn splice(
        &self,
        reader: &mut (dyn AsyncRead + Send + Unpin),
        writer: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> Result<(), ApiError> {
        let receiving = async {
            match self.recv_into(writer).await {
                // A write consumes a socket's reset error, after which a read would report a normal end of the data.
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset => Err(error),
                // After another write error, the socket's peer has closed it, and its last data must still be delivered.
                Ok(()) | Err(_) => Ok(()),
            }
        };
        tokio::select! {
            biased;
            copied = futures::future::try_join(self.send_from(reader), receiving) => {
                copied.map_err(api_error)?;
            }
            _ = self.aborted() => {}
        }
        self.error().map_or(Ok(()), Err)
    }

    fn poll_send(
        &self,
        cx: &Context<'_>,
        frame: impl FnOnce() -> Bytes,
    ) -> Poll<Result<(), ApiError>> {
        let End { pipe, side } = &*self.0;
        let mut buffer = pipe.buffer(*side);
        if let Some(error) = self.error() {
            return Poll::Ready(Err(error));
        }
        if buffer.eof || pipe.dropped[1 - side].is_cancelled() {
            return Poll::Ready(Err(ApiError::new(ErrorKind::Unavailable, "the stream is closed")));
        }
        if buffer.frames.len() >= BUFFERED_FRAMES {
            buffer.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let frame = frame();
        buffer.written += frame.len() as u64;
        buffer.frames.push_back(frame);
        wake(&mut buffer.reader);
        Poll::Ready(Ok(()))
    }

    fn poll_recv(&self, cx: &Context<'_>, limit: usize) -> Poll<Result<Option<Bytes>, ApiError>> {
        let mut buffer = self.0.pipe.buffer(1 - self.0.side);
        if let Some(frame) = buffer.frames.front_mut() {
            if frame.len() > limit {
                return Poll::Ready(Ok(Some(frame.split_to(limit))));
            }
            wake(&mut buffer.writer);
            return Poll::Ready(Ok(buffer.frames.pop_front()));
        }
        if buffer.eof {
            return Poll::Ready(Ok(None));
        }
        if let Some(error) = self.error() {
            return Poll::Ready(Err(error));
        }
        buffer.reader = Some(cx.waker().clone());
        Poll::Pending
    }
}

impl Monitor {
    pub fn abort(&self, error: ApiError) {
        self.pipe.abort(error);
    }

    /// Resolves when both ends of the stream have been dropped.
    pub async fn released(&self) {
        for end in &self.pipe.dropped {
            end.cancelled().await;
        }
    }

    /// Returns the total number of bytes received, or `None` if there is unread data or the peer has finished sending. If two calls
    /// return the same number, the stream was idle between them.
    pub fn idle_position(&self) -> Option<u64> {
        let buffer = self.pipe.buffer(1 - self.side);
        (buffer.frames.is_empty() && !buffer.eof).then_some(buffer.written)
    }
}

/// Converts an I/O error on a stream to an API error. For an aborted stream, returns the error that the peer sent.
pub fn api_error(error: io::Error) -> ApiError {
    error.downcast().unwrap_or_else(|error: io::Error| {
        ApiError::new(ErrorKind::Unavailable, format!("the connection failed: {error}"))
    })
}

/// Returns the error with which an API implementation that does not support streams answers a request to open one.
pub fn unsupported() -> BoxFuture<'static, Result<Duplex, ApiError>> {
    let message = "this API implementation does not support streams";
    Box::pin(std::future::ready(Err(ApiError::new(ErrorKind::Invalid, message))))
}

fn io_error(error: ApiError) -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionAborted, error)
}

fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}

impl Pipe {
    fn buffer(&self, side: usize) -> MutexGuard<'_, Buffer> {
        self.buffers[side].lock()
    }

    fn abort(&self, error: ApiError) {
        self.error.get_or_init(|| error);
        self.aborted.cancel();
        for side in [0, 1] {
            let mut buffer = self.buffer(side);
            wake(&mut buffer.reader);
            wake(&mut buffer.writer);
        }
    }
}

impl Drop for End {
    fn drop(&mut self) {
        let has_finished = self.pipe.buffer(self.side).eof;
        if !has_finished {
            let message =
                "the other end closed the stream unexpectedly, before it had finished sending";
            self.pipe.abort(ApiError::new(ErrorKind::Unavailable, message));
        }
        self.pipe.dropped[self.side].cancel();
        wake(&mut self.pipe.buffer(1 - self.side).writer);
    }
}

impl AsyncRead for Duplex {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(data) = ready!(self.poll_recv(cx, buffer.remaining())).map_err(io_error)? {
            buffer.put_slice(&data);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Duplex {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        let frame = &data[..data.len().min(MAX_FRAME_BYTES)];
        if !frame.is_empty() {
            ready!(self.poll_send(cx, || Bytes::copy_from_slice(frame))).map_err(io_error)?;
        }
        Poll::Ready(Ok(frame.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.finish();
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn a_half_closed_stream_still_carries_the_reply() {
        let (mut client, mut server) = Duplex::pair();
        client.write_all(b"ping").await.unwrap();
        client.shutdown().await.unwrap();
        assert_eq!(server.read_u8().await.unwrap(), b'p');
        assert_eq!(server.recv().await, Ok(Some("ing".into())));
        assert_eq!(server.recv().await, Ok(None));
        assert_eq!(server.closed().now_or_never(), None);
        server.send("pong".into()).await.unwrap();
        server.finish();
        drop(server);
        assert_eq!(client.closed().now_or_never(), Some(()));
        assert_eq!(client.recv().await, Ok(Some("pong".into())));
        assert_eq!(client.recv().await, Ok(None));
    }

    #[tokio::test]
    async fn an_abort_follows_the_buffered_data_and_never_becomes_eof() {
        let (mut client, server) = Duplex::pair();
        let revoked = ApiError::new(ErrorKind::Denied, "revoked");
        server.send("part".into()).await.unwrap();
        server.abort(revoked.clone());
        server.finish();
        let mut data = Vec::new();
        assert_eq!(client.read_to_end(&mut data).await.map_err(api_error), Err(revoked.clone()));
        assert_eq!(data, b"part");
        assert_eq!(client.send("more".into()).await, Err(revoked));
    }

    #[tokio::test]
    async fn dropping_the_last_handle_without_shutdown_aborts() {
        let (client, server) = Duplex::pair();
        drop(server.share());
        assert_eq!(client.recv().now_or_never(), None);
        drop(server);
        assert_eq!(client.recv().await.unwrap_err().kind, ErrorKind::Unavailable);
    }

    #[tokio::test]
    async fn a_full_buffer_blocks_the_writer_until_the_reader_closes() {
        let (client, server) = Duplex::pair();
        client.send(vec![0; BUFFERED_FRAMES * MAX_FRAME_BYTES].into()).await.unwrap();
        let blocked = tokio::spawn(async move { client.send("x".into()).await });
        tokio::task::yield_now().await;
        assert!(!blocked.is_finished());
        server.finish();
        drop(server);
        assert_eq!(blocked.await.unwrap().unwrap_err().message, "the stream is closed");
    }
}
