//! Relays job output from a worker to a client, without storing it.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering},
};

use futures::{StreamExt, stream::BoxStream};
use parking_lot::Mutex;
use tokio::sync::mpsc;

use drigs_client::api::{ApiError, ErrorKind, LogChunk};
use drigs_core::model::WorkerId;

/// Pairs each log stream that a worker opens to this controller with the client that asked for that job output.
#[derive(Debug, Default)]
pub struct LogBroker {
    next: AtomicU64,
    waiting: Mutex<BTreeMap<u64, Reader>>,
}

/// A log stream that was requested from a worker. Dropping this value cancels the request.
#[derive(Debug)]
pub struct PendingStream<'a> {
    pub stream: u64,
    broker: &'a LogBroker,
}

#[derive(Debug)]
struct Reader {
    /// The worker that was asked for the job output. Uploads from any other worker are rejected.
    worker: WorkerId,
    chunks: mpsc::Sender<Result<LogChunk, ApiError>>,
}

/// Number of chunks buffered for a slow reader before the worker is blocked.
const BUFFERED_CHUNKS: usize = 16;

impl LogBroker {
    /// Allocates a stream id for `worker`, and returns it with the receiver of the stream's chunks.
    pub fn register(
        &self,
        worker: WorkerId,
    ) -> (PendingStream<'_>, mpsc::Receiver<Result<LogChunk, ApiError>>) {
        let (chunks, receiver) = mpsc::channel(BUFFERED_CHUNKS);
        let stream = self.next.fetch_add(1, Ordering::Relaxed) + 1;
        self.waiting.lock().insert(stream, Reader { worker, chunks });
        (PendingStream { stream, broker: self }, receiver)
    }

    /// Forwards a worker's job output to the client that requested it, until either side closes.
    ///
    /// # Errors
    /// `stream` was not requested from this worker, or its reader has disconnected.
    pub async fn relay(
        &self,
        stream: u64,
        mut chunks: BoxStream<'static, Result<LogChunk, ApiError>>,
        can_act_for: impl Fn(WorkerId) -> bool,
    ) -> Result<(), ApiError> {
        let gone =
            || ApiError::new(ErrorKind::NotFound, "the reader of this log stream has disconnected");
        let expected = self.waiting.lock().get(&stream).map(|reader| reader.worker);
        expected.filter(|worker| can_act_for(*worker)).ok_or_else(gone)?;
        let reader = self.waiting.lock().remove(&stream).ok_or_else(gone)?.chunks;
        loop {
            tokio::select! {
                chunk = chunks.next() => match chunk {
                    Some(chunk) => reader.send(chunk).await.map_err(|_| gone())?,
                    None => return Ok(()),
                },
                () = reader.closed() => return Err(gone()),
            }
        }
    }
}

impl Drop for PendingStream<'_> {
    fn drop(&mut self) {
        // A stream that the worker has opened was already removed.
        self.broker.waiting.lock().remove(&self.stream);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_requested_worker_may_upload() {
        let broker = LogBroker::default();
        let (expected, other) = (WorkerId(1), WorkerId(2));
        let (pending, mut chunks) = broker.register(expected);
        let stream = pending.stream;
        let error = || ApiError::new(ErrorKind::Internal, "forged");
        let upload = || futures::stream::iter([Err(error())]).boxed();
        assert!(broker.relay(stream, upload(), |worker| worker == other).await.is_err());
        assert!(broker.relay(stream, upload(), |worker| worker == expected).await.is_ok());
        assert_eq!((chunks.recv().await, chunks.recv().await), (Some(Err(error())), None));

        let (pending, _chunks) = broker.register(expected);
        let stream = pending.stream;
        drop(pending);
        assert!(broker.relay(stream, upload(), |worker| worker == expected).await.is_err());
    }
}
