//! A log stream that resumes at its last offset after a connection failure.

use std::{sync::Arc, time::Duration};

use futures::StreamExt;
use tokio::time::Instant;
use tonic::Streaming;

use crate::rpc::{
    api::{ApiError, LogChunk, LogRequest, LogStream},
    client::{
        asker::{self, Asker},
        route::{Line, Stub},
        tries::{Miss, Tries},
    },
    proto,
};

pub(super) struct LogReader {
    asker: Arc<Asker>,
    /// The request for reopening the stream: it selects the output that has not been received yet.
    rest: LogRequest,
    line: Line,
    chunks: Streaming<proto::LogChunk>,
    opened_at: Instant,
    /// Whether a chunk has arrived since the stream was opened.
    sound: bool,
    tries: Tries,
    /// The time of the next member list refresh. A stream can outlive all controllers that were known when it was opened.
    looks_around_at: Instant,
}

const LOOK_AROUND_EVERY: Duration = Duration::from_secs(60);

impl LogReader {
    /// # Errors
    /// The output does not exist, or no controller is reachable.
    pub(super) async fn open(
        asker: Arc<Asker>,
        request: LogRequest,
    ) -> Result<LogReader, ApiError> {
        let mut tries = Tries::new(asker.deadline);
        let (line, chunks) = read(&asker, &request, &mut tries).await?;
        let opened_at = Instant::now();
        let looks_around_at = opened_at + LOOK_AROUND_EVERY;
        Ok(LogReader {
            asker,
            rest: request,
            line,
            chunks,
            opened_at,
            sound: false,
            tries,
            looks_around_at,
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
                message = self.chunks.message() => message,
                () = tokio::time::sleep_until(self.looks_around_at) => {
                    self.asker.look_around().await;
                    self.looks_around_at = Instant::now() + LOOK_AROUND_EVERY;
                    continue;
                }
            };
            let miss = match message {
                Ok(Some(chunk)) => match LogChunk::try_from(chunk) {
                    Ok(chunk) => match self.take(chunk) {
                        Some(chunk) => return Some(Ok(chunk)),
                        None => continue,
                    },
                    Err(fault) => return Some(Err(asker::nonsense(&self.line, &fault))),
                },
                Ok(None) => return None,
                Err(status) => self.asker.missed(&self.line, &status),
            };
            if let Err(error) = self.reopen(miss).await {
                return Some(Err(error));
            }
        }
    }

    /// Advances past `chunk` and strips bytes that were already delivered. Returns `None` if no new bytes remain.
    fn take(&mut self, mut chunk: LogChunk) -> Option<LogChunk> {
        self.sound = true;
        let length = chunk.bytes.len() as u64;
        let is_resumed = self.rest.attempt == Some(chunk.attempt.number);
        let known = if is_resumed { self.rest.from.saturating_sub(chunk.offset) } else { 0 };
        if known > 0 && known >= length {
            return None;
        }
        // Pin the attempt, so that a reopened stream does not continue with a later attempt's output.
        self.rest.attempt = Some(chunk.attempt.number);
        self.rest.from = chunk.offset + length;
        self.rest.tail = None;
        let known = usize::try_from(known).expect("the overlap is shorter than the chunk");
        chunk.bytes.drain(..known);
        chunk.offset += known as u64;
        Some(chunk)
    }

    async fn reopen(&mut self, miss: Miss) -> Result<(), ApiError> {
        // A stream that worked for a while gets a new deadline. One that keeps failing at once does not.
        if self.sound || self.opened_at.elapsed() > self.asker.deadline {
            self.tries = Tries::new(self.asker.deadline);
        }
        if self.asker.passing_on {
            return Err(miss.into_error());
        }
        self.tries.after(miss).await?;
        let (line, chunks) = read(&self.asker, &self.rest, &mut self.tries).await?;
        self.line = line;
        self.chunks = chunks;
        self.opened_at = Instant::now();
        self.sound = false;
        Ok(())
    }
}

async fn read(
    asker: &Asker,
    request: &LogRequest,
    tries: &mut Tries,
) -> Result<(Line, Streaming<proto::LogChunk>), ApiError> {
    let question = proto::LogRequest::from(request.clone());
    let method = |mut stub: Stub, it| async move { stub.read_log(it).await };
    asker.call(&question, Duration::ZERO, tries, method).await
}
