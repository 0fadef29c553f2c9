//! A log stream that resumes at its last offset after a connection failure.

use std::{sync::Arc, time::Duration};

use futures::StreamExt;
use tokio::time::{Instant, timeout};

use super::{
    retry::{Retries, TryError},
    route::Connection,
    sender::{Frames, Sender},
};
use crate::api::{Api as _, ApiError, Call, Consistency, LogChunk, LogRequest, LogStream};
use crate::rpc::{
    convert::{decode, malformed_response},
    proto,
};

pub(super) struct LogReader {
    sender: Arc<Sender>,
    /// The request for reopening the stream: it selects the output that has not been received yet.
    resume: LogRequest,
    connection: Connection,
    chunks: Frames,
    opened_at: Instant,
    /// Whether any job output has arrived since the log stream was last opened. If so, and the stream then breaks, the client again
    /// gets its full timeout for reconnecting.
    received: bool,
    retries: Retries,
    /// When to refresh the list of controller addresses next. A long log stream can outlive all the controllers known at its
    /// start.
    refresh_at: Instant,
}

const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);

impl LogReader {
    /// Opens a resumable stream of a task's output.
    ///
    /// # Errors
    /// The output does not exist, or no controller is reachable.
    pub(super) async fn open(
        sender: Arc<Sender>,
        request: LogRequest,
    ) -> Result<LogReader, ApiError> {
        let mut retries = Retries::new(sender.deadline);
        let (connection, chunks) = read(&sender, &request, &mut retries).await?;
        let opened_at = Instant::now();
        let refresh_at = opened_at + REFRESH_INTERVAL;
        Ok(LogReader {
            sender,
            resume: request,
            connection,
            chunks,
            opened_at,
            received: false,
            retries,
            refresh_at,
        })
    }

    pub(super) fn into_stream(self) -> LogStream {
        futures::stream::unfold(Some(self), |reader| async {
            let mut reader = reader?;
            match reader.next().await? {
                Ok(chunk) => Some((Ok(chunk), Some(reader))),
                Err(error) => Some((Err(error), None)),
            }
        })
        .fuse()
        .boxed()
    }

    async fn next(&mut self) -> Option<Result<LogChunk, ApiError>> {
        loop {
            let message = tokio::select! {
                message = self.chunks.next() => message,
                () = tokio::time::sleep_until(self.refresh_at) => {
                    // Any response carries the member list. A failed refresh is repeated later.
                    let _ = timeout(REFRESH_TIMEOUT, self.sender.status(Consistency::Stale)).await;
                    self.refresh_at = Instant::now() + REFRESH_INTERVAL;
                    continue;
                }
            };
            let failure = match message? {
                Ok(frame) => match decode::<proto::LogChunk, _>(frame) {
                    Ok(chunk) => match self.advance(chunk) {
                        Some(chunk) => return Some(Ok(chunk)),
                        None => continue,
                    },
                    Err(error) => {
                        return Some(Err(malformed_response(&self.connection.address, &error)));
                    }
                },
                Err(status) => self.sender.classify(&self.connection, &status),
            };
            if let Err(error) = self.reopen(failure).await {
                return Some(Err(error));
            }
        }
    }

    /// Records `chunk` as received, so that a reconnect resumes after it. Returns it without the bytes that were already
    /// delivered, or `None` if none are new.
    fn advance(&mut self, mut chunk: LogChunk) -> Option<LogChunk> {
        self.received = true;
        let length = chunk.bytes.len() as u64;
        let is_resumed = self.resume.attempt == Some(chunk.attempt.number);
        let overlap = if is_resumed { self.resume.from.saturating_sub(chunk.offset) } else { 0 };
        if overlap > 0 && overlap >= length {
            return None;
        }
        // Pin the attempt, so that a reopened stream does not continue with a later attempt's output.
        self.resume.attempt = Some(chunk.attempt.number);
        self.resume.from = chunk.offset + length;
        self.resume.tail = None;
        let overlap = usize::try_from(overlap).expect("the overlap is shorter than the chunk");
        chunk.bytes.drain(..overlap);
        chunk.offset += overlap as u64;
        Some(chunk)
    }

    async fn reopen(&mut self, failure: TryError) -> Result<(), ApiError> {
        // A stream that worked for a while gets a new deadline. One that keeps failing at once does not.
        if self.received || self.opened_at.elapsed() > self.sender.deadline {
            self.retries = Retries::new(self.sender.deadline);
        }
        if self.sender.forwarding {
            return Err(failure.into_error());
        }
        self.retries.back_off(failure).await?;
        let (connection, chunks) = read(&self.sender, &self.resume, &mut self.retries).await?;
        self.connection = connection;
        self.chunks = chunks;
        self.opened_at = Instant::now();
        self.received = false;
        Ok(())
    }
}

async fn read(
    sender: &Sender,
    request: &LogRequest,
    retries: &mut Retries,
) -> Result<(Connection, Frames), ApiError> {
    sender.send(&sender.encode(Call::ReadLog { request: request.clone() })?, retries).await
}
