//! `GET /v1/jobs/{id}/logs/page`: a task's output in pages of lines, for clients that cannot hold a connection open.
//!
//! The controller keeps no state between pages. A cursor points at the start of the lines that can still be redrawn, so the next page
//! reads those again.

use std::{future::ready, time::Duration};

use axum::Json;
use futures::{StreamExt as _, TryStreamExt as _, future::join_all};
use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use utoipa::{IntoParams, ToSchema};

use super::{
    Problem,
    extract::{Caller, Params, Target},
};
use drigs_client::api::{
    Api, ApiError, Consistency, ErrorKind, LogChunk, LogRequest, TaskFilter,
    output::{self, MAX_PARTS, Merger, Redraws},
};
use drigs_core::model::{TaskId, TaskState};

/// A page ends with the chunk that takes a rank or node to this size. A longer line is wrapped.
const PART_BYTES: usize = 256 << 10;
/// Above this size, the earlier redraws of an unfinished line are not read again.
const MAX_REREAD_BYTES: usize = 16 << 10;
/// How long a page waits for the worker of a running attempt. A browser has few connections, which all its tabs share.
const WORKER_TIMEOUT: Duration = Duration::from_secs(4);
/// The end of the note that follows the uploaded part of a log whose worker is away.
const UPLOAD_NOTE_END: &[u8] = b"; any later output was not uploaded\n";

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct PageQuery {
    /// Attempt number. Defaults to the latest.
    attempt: Option<u32>,
    /// One node of a multi-node job. By default, the first 64 nodes or ranks are merged, with `[N] ` before each line.
    node: Option<u32>,
    /// One rank of a distributed job.
    rank: Option<u32>,
    /// Start this many lines before the end of each rank or node, instead of at the beginning.
    #[param(value_type = Option<u64>, maximum = 4_294_967_295_u64)]
    tail: Option<u32>,
    /// Prefix each line with a UTC timestamp.
    #[serde(default)]
    timestamps: bool,
    /// The previous page's `cursor`. The other parameters must stay the same, and name the attempt.
    #[param(pattern = "^[0-9,]*$")]
    cursor: Option<String>,
}

#[derive(Debug, Default, Serialize, ToSchema)]
pub(super) struct LogPage {
    /// Complete lines, as a terminal would show them.
    lines: Vec<String>,
    /// Lines that can still change, such as progress bars. They replace those of the previous page.
    unfinished: Vec<String>,
    cursor: String,
    /// Whether the next page can be read at once.
    has_more: bool,
    /// Whether the attempt has ended, and this is its last page.
    is_last: bool,
    /// Whether `tail` has left out earlier output.
    skips_start: bool,
    /// Why some ranks or nodes could not be read. The next page tries them again.
    problems: Vec<String>,
}

/// Contiguous output of one rank or node.
struct Piece {
    chunk: LogChunk,
    has_more: bool,
    /// Whether the output that directly follows was dropped.
    ends_at_gap: bool,
}

/// Get a page of a task's output. A job ID selects the job's first task.
#[utoipa::path(get, path = "/v1/jobs/{id}/logs/page", tag = "jobs", operation_id = "read_log_page",
    params(("id" = String, Path, description = "Job ID, task ID or name, such as 12, 12.3 or train"), PageQuery),
    responses((status = 200, body = LogPage), Problem))]
pub(super) async fn read(
    Caller(api): Caller,
    Target(target): Target,
    Params(query): Params<PageQuery>,
) -> Result<Json<LogPage>, Problem> {
    let job = target.job();
    let spec = api.job(job, Consistency::Linearizable).await?.spec;
    let id = TaskId { job, index: target.index().or_else(|| spec.indices().first()).unwrap_or(0) };
    let (part, count) = output::parts(&spec);
    let count = if query.rank.or(query.node).is_some() { 1 } else { count.clamp(1, MAX_PARTS) };
    let mut offsets = parse_cursor(query.cursor.as_deref(), count)?;
    // The state is read first, so that the output of an attempt that has ended is complete.
    let task = api.tasks(TaskFilter::for_task(id), Consistency::Linearizable).await?.tasks.pop();
    let task = task.ok_or_else(|| Problem::new(ErrorKind::NotFound, format!("no task {id}")))?;
    let is_active =
        matches!(task.status, TaskState::Scheduled | TaskState::Running | TaskState::Recovering);
    let has_ended = match query.attempt {
        Some(number) if number < task.attempt => true,
        Some(_) | None => task.status.is_final() || (task.attempt > 0 && !is_active),
    };
    let requests = Vec::from_iter((0..).zip(&offsets).map(|(number, from)| {
        let request = LogRequest {
            attempt: query.attempt,
            node: query.node.unwrap_or(0),
            rank: query.rank,
            tail: query.tail.map(u64::from).filter(|_| from.is_none()),
            from: from.unwrap_or(0),
            times: query.timestamps,
            ..LogRequest::new(id)
        };
        let request = if count > 1 { part.of(request, number) } else { request };
        Box::pin(read_piece(&*api, request, has_ended))
    }));
    let pieces = join_all(requests).await;
    let (mut page, width) = (LogPage::default(), (count - 1).to_string().len());
    for (number, (piece, offset)) in pieces.into_iter().zip(&mut offsets).enumerate() {
        match piece {
            Ok(None) => {}
            Ok(Some(piece)) => {
                let label = if count > 1 { format!("{number:>width$}") } else { String::new() };
                *offset = Some(page.add(&label, piece, *offset, &query, has_ended));
            }
            // The attempt, or this part of it, has not started yet.
            Err(error)
                if !has_ended
                    && matches!(error.kind, ErrorKind::Conflict | ErrorKind::NotFound) => {}
            Err(error) if count == 1 || error.kind == ErrorKind::Denied => return Err(error.into()),
            Err(error) => {
                page.problems.push(format!("{} {number}: {}", part.name(), error.message))
            }
        }
    }
    let offsets = offsets.iter().map(|it| it.map(|it| it.to_string()).unwrap_or_default());
    page.cursor = Vec::from_iter(offsets).join(",");
    page.is_last = has_ended && !page.has_more && page.problems.is_empty();
    Ok(Json(page))
}

impl LogPage {
    /// Adds the lines of `piece`, which was requested at the offset `from`. Returns the offset for the next page.
    fn add(
        &mut self,
        label: &str,
        Piece { mut chunk, has_more, ends_at_gap }: Piece,
        from: Option<u64>,
        query: &PageQuery,
        has_ended: bool,
    ) -> u64 {
        let (start, mut text) = (chunk.offset, Vec::new());
        let mut merger = Merger::new(Redraws::InPlace, &TimeZone::UTC, query.timestamps);
        if from.is_none() && query.tail.is_some() {
            self.skips_start |= start > 0;
        } else if start > from.unwrap_or(0) {
            let notice = b"(output is missing here)\n".to_vec();
            text = merger.push(label, Some(LogChunk { bytes: notice, times: Vec::new(), ..chunk }));
        }
        let mut settled = settled_len(&chunk.bytes);
        let is_wrapped = has_more && settled == 0 && !ends_at_gap;
        if is_wrapped {
            let last_char = chunk.bytes.iter().rposition(|byte| byte & 0xc0 != 0x80);
            chunk.bytes.truncate(last_char.filter(|at| *at > 0).unwrap_or(chunk.bytes.len()));
        }
        let is_closed = is_wrapped || ends_at_gap || (has_ended && !has_more);
        if is_closed {
            settled = chunk.bytes.len();
        }
        text.extend(merger.push(label, Some(chunk)));
        if is_closed {
            text.extend(merger.push(label, None));
        }
        self.lines.extend(String::from_utf8_lossy(&text).lines().map(String::from));
        self.unfinished.extend(merger.unfinished());
        self.has_more |= has_more;
        start + settled as u64
    }
}

fn parse_cursor(text: Option<&str>, count: u32) -> Result<Vec<Option<u64>>, Problem> {
    let Some(text) = text else { return Ok(vec![None; count as usize]) };
    let offsets = text.split(',').map(|it| (!it.is_empty()).then(|| it.parse()).transpose());
    let offsets = offsets.collect::<Result<Vec<_>, _>>().ok();
    offsets.filter(|it| it.len() == count as usize).ok_or_else(|| {
        Problem::invalid("`cursor` does not belong to this output; use that of the previous page")
    })
}

async fn read_piece(
    api: &dyn Api,
    request: LogRequest,
    has_ended: bool,
) -> Result<Option<Piece>, ApiError> {
    let reading = read_chunks(api, request, has_ended);
    if has_ended {
        return reading.await;
    }
    timeout(WORKER_TIMEOUT, reading).await.unwrap_or_else(|_| Err(silent_worker()))
}

fn silent_worker() -> ApiError {
    ApiError::new(ErrorKind::Unavailable, "the task's worker does not answer")
}

async fn read_chunks(
    api: &dyn Api,
    request: LogRequest,
    has_ended: bool,
) -> Result<Option<Piece>, ApiError> {
    let mut chunks = api.logs(request).await?.and_then(|chunk| {
        // The cursor must not pass this note, or it would skip output once the worker is back.
        let is_note = !has_ended && chunk.bytes.ends_with(UPLOAD_NOTE_END);
        ready(if is_note { Err(silent_worker()) } else { Ok(chunk) })
    });
    let Some(mut chunk) = chunks.try_next().await? else { return Ok(None) };
    while let Some(next) = chunks.next().await {
        let next = match next {
            Err(_) if !has_ended && chunk.bytes.contains(&b'\n') => break,
            next => next?,
        };
        let ends_at_gap = next.offset != chunk.offset + chunk.bytes.len() as u64;
        if ends_at_gap || chunk.bytes.len() >= PART_BYTES {
            return Ok(Some(Piece { chunk, has_more: true, ends_at_gap }));
        }
        chunk.bytes.extend(next.bytes);
        chunk.times.extend(next.times);
    }
    Ok(Some(Piece { chunk, has_more: false, ends_at_gap: false }))
}

/// Returns how many of `bytes` the next page does not need: those before the line on which a terminal's cursor ends.
fn settled_len(bytes: &[u8]) -> usize {
    let (mut start, mut lines_up) = (0, 0_usize);
    for (at, byte) in bytes.iter().enumerate().rev() {
        match byte {
            b'\n' if lines_up == 0 => {
                start = at + 1;
                break;
            }
            b'\n' => lines_up -= 1,
            b'\x1b' => lines_up += cursor_up(&bytes[at..]).unwrap_or(0),
            _ => {}
        }
    }
    if bytes.len() - start <= MAX_REREAD_BYTES {
        return start;
    }
    let is_redraw = |pair: &[u8]| pair[0] == b'\r' && !pair[1].is_ascii_control();
    start + bytes[start..].windows(2).rposition(is_redraw).unwrap_or(0)
}

/// Returns the number of lines if `bytes` start with the ANSI sequence that moves the cursor up.
fn cursor_up(bytes: &[u8]) -> Option<usize> {
    let rest = bytes.strip_prefix(b"\x1b[")?;
    let digits = rest.iter().take_while(|it| it.is_ascii_digit()).count();
    let count = String::from_utf8_lossy(&rest[..digits]).parse::<u16>().unwrap_or(1);
    (rest.get(digits) == Some(&b'A')).then_some(count.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_that_can_change_are_read_again() {
        let long_bar = format!("a\n{}\r99%\r", "\r1%".repeat(MAX_REREAD_BYTES));
        for (text, rest) in [
            ("a\nb\n", ""),
            ("a\nb\r", "b\r"),
            ("a\n\router\n\rinner\x1b[A", "\router\n\rinner\x1b[A"),
            ("a\nb\nc\n\x1b[2A\x1b[0m", "b\nc\n\x1b[2A\x1b[0m"),
            (&long_bar, "\r99%\r"),
        ] {
            assert_eq!(&text[settled_len(text.as_bytes())..], rest);
        }
    }
}
