//! Connects blocking file readers and writers, which run on their own threads, to async code. Once the async side is dropped, the
//! thread stops at its next read or write.

use std::io::{self, BufWriter, Read, Write};

use bytes::{Buf as _, Bytes};
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream, stream::BoxStream};
use tokio::sync::{mpsc, oneshot};

use super::error::{Error, Result};

/// Capacity, in buffers, of the channel between a blocking thread and its async task.
const QUEUE_LEN: usize = 4;
const WRITE_BUFFER_SIZE: usize = 128 << 10;

/// Blocking reader of an async stream.
#[derive(Debug)]
pub struct BlockingReader {
    receiver: mpsc::Receiver<Option<Result<Bytes>>>,
    current: Bytes,
    has_ended: bool,
}

struct BlockingWriter(mpsc::Sender<Bytes>);

/// Runs `work` on a new thread. The thread is never reused, so `work` may change its credentials.
pub async fn on_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let (sender, receiver) = oneshot::channel();
    spawn(Box::new(move || drop(sender.send(work()))))?;
    receiver.await.unwrap_or(Err(Error::Cancelled))
}

/// Returns a blocking reader of `source` for use on another thread, and a future that must be polled to supply it with data. See
/// [`run_with`].
pub fn blocking_reader(
    source: BoxStream<'static, Result<Bytes>>,
) -> (BlockingReader, BoxFuture<'static, ()>) {
    let (sender, receiver) = mpsc::channel(QUEUE_LEN);
    let feed = forward(source, sender);
    (BlockingReader { receiver, current: Bytes::new(), has_ended: false }, feed.boxed())
}

/// Runs the future `work` to completion, while also polling the future `feed`, which supplies its input.
pub async fn run_with<T>(feed: BoxFuture<'_, ()>, work: impl Future<Output = T>) -> T {
    let mut work = std::pin::pin!(work);
    tokio::select! {
        biased;
        result = &mut work => result,
        () = feed => work.await,
    }
}

/// Exposes the output of blocking code as an async byte stream.
///
/// The callback `start` receives a blocking writer. It must return a future that does the writing on another thread. The stream
/// yields the written bytes, and an error if that future fails.
pub fn written_stream(
    start: impl FnOnce(Box<dyn Write + Send>) -> BoxFuture<'static, Result<()>>,
) -> BoxStream<'static, Result<Bytes>> {
    let (sender, mut receiver) = mpsc::channel(QUEUE_LEN);
    let work = start(Box::new(BufWriter::with_capacity(WRITE_BUFFER_SIZE, BlockingWriter(sender))));
    let failure = work.into_stream().filter_map(|result| async { result.err().map(Err) });
    let written = stream::poll_fn(move |context| receiver.poll_recv(context)).map(Ok);
    stream::select(written, failure).boxed()
}

/// Forwards a stream's items to a channel, up to the first error. Sends `None` at the end of the stream, so that the receiver can
/// tell the end from a cancellation.
pub async fn forward<T>(
    mut source: BoxStream<'static, Result<T>>,
    sender: mpsc::Sender<Option<Result<T>>>,
) {
    loop {
        let item = source.next().await;
        let is_last = !matches!(item, Some(Ok(_)));
        if sender.send(item).await.is_err() || is_last {
            return;
        }
    }
}

fn spawn(work: Box<dyn FnOnce() + Send>) -> Result<()> {
    let thread = std::thread::Builder::new().name("transfer".into()).spawn(work);
    thread.map(drop).map_err(|error| Error::io("cannot start a thread for the transfer", error))
}

impl Read for BlockingReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.current.is_empty() && !self.has_ended {
            match self.receiver.blocking_recv().unwrap_or(Some(Err(Error::Cancelled))) {
                Some(item) => self.current = item.map_err(io::Error::other)?,
                None => self.has_ended = true,
            }
        }
        let len = buffer.len().min(self.current.len());
        self.current.copy_to_slice(&mut buffer[..len]);
        Ok(len)
    }
}

impl Write for BlockingWriter {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let sent = self.0.blocking_send(Bytes::copy_from_slice(data));
        sent.map(|()| data.len()).map_err(|_| io::Error::other(Error::Cancelled))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
