//! Streams an attempt's output to a controller, over a stream that the worker opens.

use std::{io, time::Duration};

use futures::Stream;
use tracing::debug;

use crate::data::attempt_dir::{AttemptDir, DataDir};
use crate::data::curves;
use crate::data::output::{self, Chunk, times};
use crate::system::clock::wall_clock;
use drigs_client::api::{ApiError, ErrorKind, LogChunk, LogRequest, Printed};
use drigs_client::blob::log::CURVES_RANK;
use drigs_client::rpc::hub_client::HubClient;
use drigs_core::model::{AttemptId, TaskId};

const CHUNK_BYTES: usize = 256 << 10;
/// How often a job's output file is checked for new data while a client follows the log.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of bytes searched at the end of a job's output when a client asks for its last N lines.
const MAX_TAIL_BYTES: u64 = 4 << 20;

/// Sends the requested job output to the controller. Runs in a separate task, so that a slow client does not block the worker.
pub fn send(dir: DataDir, hub: HubClient, stream: u64, request: LogRequest) {
    // The task exits at the end of the output, or when the controller closes the stream.
    drigs_client::spawn(async move {
        if let Err(error) = hub.upload_log(stream, chunks(dir, request)).await {
            debug!(stream, %error, "streaming a job's output to the controller ended early");
        }
    });
}

/// How far a client's log request has read in an attempt's output.
#[derive(Clone)]
struct Position {
    dir: DataDir,
    attempt: AttemptId,
    rank: Option<u32>,
    offset: u64,
    follow: bool,
    times: bool,
}

fn chunks(
    dir: DataDir,
    request: LogRequest,
) -> impl Stream<Item = Result<LogChunk, ApiError>> + Send + 'static {
    futures::stream::try_unfold(Progress::New(dir, request), |progress| async move {
        // The first chunk is sent even if it is empty, so that the client gets a prompt reply for a quiet job.
        let (mut position, is_first) = match progress {
            Progress::New(dir, request) if request.rank == Some(CURVES_RANK) => {
                let chunk = blocking(move || read_curves(&dir, &request)).await??;
                return Ok(Some((chunk, Progress::Done)));
            }
            Progress::New(dir, request) => (blocking(move || locate(dir, &request)).await??, true),
            Progress::At(position) => (position, false),
            Progress::Done => return Ok(None),
        };
        loop {
            let reader = position.clone();
            let (chunk, times, is_last) = blocking(move || reader.read()).await??;
            if chunk.bytes.is_empty() && !is_last && !is_first {
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
            position.offset = chunk.offset + chunk.bytes.len() as u64;
            let sent = LogChunk {
                attempt: position.attempt,
                offset: chunk.offset,
                dropped: chunk.dropped_before,
                bytes: chunk.bytes,
                times,
            };
            let next = if is_last { Progress::Done } else { Progress::At(position) };
            return Ok(Some((sent, next)));
        }
    })
}

impl Position {
    /// Returns the next chunk of an attempt's output, the times at which it was printed, and whether it is the last chunk. Repeats
    /// the read if the attempt's directory was moved meanwhile, which happens when the attempt finishes.
    fn read(&self) -> Result<(Chunk, Vec<Printed>, bool), ApiError> {
        loop {
            let dir = self.dir.find(self.attempt).ok_or_else(|| not_found(self.attempt.task))?;
            let rank = self.rank.or_else(|| default_rank(&dir));
            let chunk =
                output::read_with_head(&dir, rank, self.offset, CHUNK_BYTES).map_err(internal)?;
            let end = chunk.offset + chunk.bytes.len() as u64;
            let times = match self.times {
                true => {
                    let otherwise = dir.exit().map_or_else(wall_clock, |exit| exit.ended_at);
                    times::of(&dir.output_of(rank), chunk.offset, end, otherwise)
                }
                false => Vec::new(),
            };
            if !dir.path().is_dir() {
                continue;
            }
            let at_end = end >= chunk.end;
            // An attempt whose shim died can be archived without an exit record.
            let archived = dir.path().starts_with(self.dir.finished());
            let is_last = chunk.complete || (at_end && (archived || !self.follow));
            return Ok((chunk, times, is_last));
        }
    }
}

enum Progress {
    New(DataDir, LogRequest),
    At(Position),
    Done,
}

/// Returns an attempt's encoded curves. The directory moves when the attempt ends, so the running attempt's path is tried first.
fn read_curves(data: &DataDir, request: &LogRequest) -> Result<LogChunk, ApiError> {
    let attempt = AttemptId { task: request.task, number: request.attempt.unwrap_or_default() };
    let bytes = match curves::read(&data.attempt(attempt)).map_err(internal)? {
        Some(bytes) => Some(bytes),
        None => curves::read(&data.find(attempt).ok_or_else(|| not_found(attempt.task))?)
            .map_err(internal)?,
    };
    Ok(LogChunk {
        attempt,
        offset: 0,
        dropped: 0,
        bytes: bytes.unwrap_or_default(),
        times: Vec::new(),
    })
}

fn locate(data: DataDir, request: &LogRequest) -> Result<Position, ApiError> {
    let LogRequest { task, node, rank, from, tail, follow, times, .. } = *request;
    let number = match request.attempt {
        Some(number) => number,
        None => latest(&data, task).map_err(internal)?.ok_or_else(|| not_found(task))?,
    };
    let attempt = AttemptId { task, number };
    // For an earlier attempt the controllers query all workers, so check that this one ran the requested node or rank.
    let has_part = |dir: &AttemptDir| {
        let portion = dir.prepared().ok().and_then(|prepared| prepared.launch.portion);
        portion.is_none_or(|portion| portion.has(node, rank))
    };
    let dir = data.find(attempt).filter(has_part).ok_or_else(|| not_found(task))?;
    // Ranks started by an external launcher share one output file.
    let rank = rank.filter(|_| !dir.output().exists()).or_else(|| default_rank(&dir));
    let offset = match (from, tail) {
        (0, Some(lines)) => tail_offset(&dir, rank, lines).map_err(internal)?,
        (from, _) => from,
    };
    Ok(Position { dir: data, attempt, rank, offset, follow, times })
}

/// Returns the rank whose output a request without a rank reads, if each rank has its own file.
fn default_rank(dir: &AttemptDir) -> Option<u32> {
    if dir.output().exists() {
        return None;
    }
    dir.prepared().ok()?.launch.ranks.first().map(|first| first.rank)
}

/// Returns the highest attempt number of `task` on this worker.
fn latest(dir: &DataDir, task: TaskId) -> io::Result<Option<u32>> {
    let mut latest = None;
    for parent in [dir.attempts(), dir.finished()] {
        for entry in std::fs::read_dir(parent)? {
            let name = entry?.file_name();
            let attempt = name.to_str().and_then(|name| name.parse::<AttemptId>().ok());
            if let Some(attempt) = attempt.filter(|attempt| attempt.task == task) {
                latest = latest.max(Some(attempt.number));
            }
        }
    }
    Ok(latest)
}

/// Returns the byte offset at which the last `lines` lines of an attempt's output begin.
fn tail_offset(dir: &AttemptDir, rank: Option<u32>, lines: u64) -> io::Result<u64> {
    let end = output::read_of(dir, rank, u64::MAX, 0)?.end;
    let from = end.saturating_sub(MAX_TAIL_BYTES);
    let mut bytes = Vec::new();
    let mut offset = from;
    loop {
        let chunk = output::read_of(dir, rank, offset, CHUNK_BYTES)?;
        if chunk.bytes.is_empty() || offset >= end {
            break;
        }
        offset = chunk.offset + chunk.bytes.len() as u64;
        bytes.extend_from_slice(&chunk.bytes);
    }
    let start = offset - bytes.len() as u64;
    let body = bytes.strip_suffix(b"\n").unwrap_or(&bytes);
    let breaks = body.iter().enumerate().rev().filter(|(_, byte)| **byte == b'\n');
    let wanted = usize::try_from(lines).unwrap_or(usize::MAX);
    let cut = match wanted {
        0 => bytes.len(),
        _ => breaks.map(|(at, _)| at + 1).nth(wanted - 1).unwrap_or(0),
    };
    Ok(start + cut as u64)
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ApiError> {
    drigs_client::spawn_blocking(work).await.map_err(internal)
}

fn not_found(task: TaskId) -> ApiError {
    ApiError::new(
        ErrorKind::NotFound,
        format!("this worker has no output of task {task}; the output may have expired"),
    )
}

fn internal(error: impl std::fmt::Display) -> ApiError {
    ApiError::new(ErrorKind::Internal, format!("cannot read the job's output: {error}"))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use futures::{StreamExt as _, stream::BoxStream};
    use tempfile::TempDir;

    use super::*;
    use drigs_core::model::JobId;

    const TASK: TaskId = TaskId { job: JobId(1), index: 0 };
    const ATTEMPT: AttemptId = AttemptId { task: TASK, number: 1 };

    /// Follows the output of an attempt that has printed `text`.
    fn follow(
        root: &TempDir,
        text: &str,
    ) -> (DataDir, BoxStream<'static, Result<LogChunk, ApiError>>) {
        let dir = DataDir::create(root.path()).unwrap();
        let active = dir.attempt(ATTEMPT);
        fs::create_dir(active.path()).unwrap();
        fs::write(active.output(), text).unwrap();
        let request = LogRequest {
            task: TASK,
            attempt: None,
            node: 0,
            rank: None,
            follow: true,
            tail: None,
            from: 0,
            times: false,
        };
        (dir.clone(), chunks(dir, request).boxed())
    }

    /// Without a first chunk, the client would assume that the worker is not responding.
    #[tokio::test]
    async fn an_empty_output_yields_a_first_chunk() {
        let root = TempDir::new().unwrap();
        let (_, mut chunks) = follow(&root, "");
        let first = tokio::time::timeout(test_support::wait::TIMEOUT, chunks.next()).await;
        assert_eq!(first.expect("the first chunk arrives").unwrap().unwrap().bytes, b"");
    }

    /// A follower must get the output written just before archiving, and then the end of the stream.
    #[tokio::test]
    async fn following_continues_after_archiving() {
        let root = TempDir::new().unwrap();
        let (dir, mut chunks) = follow(&root, "one");
        let active = dir.attempt(ATTEMPT);
        assert_eq!(chunks.next().await.unwrap().unwrap().bytes, b"one");

        fs::write(active.output(), "one, two").unwrap();
        dir.settle(ATTEMPT).unwrap();
        assert_eq!(chunks.next().await.unwrap().unwrap().bytes, b", two");
        let end = tokio::time::timeout(test_support::wait::TIMEOUT, chunks.next()).await;
        assert!(end.expect("the stream ends").is_none());
    }
}
