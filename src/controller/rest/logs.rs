//! `GET /v1/jobs/{id}/logs`: a task's output, as text or as server-sent events.

use std::{convert::Infallible, fmt, sync::Arc, time::Duration};

use axum::{
    body::{Body, Bytes},
    extract::State,
    http::{HeaderMap, HeaderValue, header},
    response::{
        IntoResponse, Response,
        sse::{Event, KeepAlive, Sse},
    },
};
use futures::{
    Stream, StreamExt as _,
    stream::{self, BoxStream},
};
use jiff::tz::TimeZone;
use serde::Deserialize;
use tokio::time::sleep;
use utoipa::IntoParams;

use super::{
    AppState, Problem,
    extract::{Caller, Params, Target},
    problem::with_warnings,
};
use drigs_client::api::{
    Api, ApiError, Consistency, ErrorKind, LogRequest, LogStream, TaskFilter,
    output::{self, Merger, Piece, Redraws},
    stamps::Stamps,
};
use drigs_core::model::{Role, TaskId, TaskState};

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct LogsQuery {
    /// Attempt number. Defaults to the latest.
    attempt: Option<u32>,
    /// Node of a multi-node job.
    node: Option<u32>,
    /// Rank of a distributed job.
    rank: Option<u32>,
    /// Return only this many lines from the end.
    #[param(value_type = Option<u64>, maximum = 4_294_967_295_u64)]
    tail: Option<u32>,
    /// Stream the output until the attempt finishes.
    #[serde(default)]
    follow: bool,
    /// Prefix each line with a UTC timestamp.
    #[serde(default)]
    timestamps: bool,
    /// Merge all ranks or nodes (at most 64), with `[N] ` before each line. Has no effect together with `rank` or `node`.
    #[serde(default)]
    all_ranks: bool,
    /// With server-sent events: also send `progress` events. Each holds a JSON array of the unfinished lines, such as progress bars,
    /// and replaces the previous one.
    #[serde(default)]
    progress: bool,
}

/// Longest interval for checking whether a waiting task has started, while a client follows its logs.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Get a task's output. A job ID selects the job's first task.
#[utoipa::path(get, path = "/v1/jobs/{id}/logs", tag = "jobs",
    params(("id" = String, Path, description = "Job ID, task ID or name, such as 12, 12.3 or train"), LogsQuery),
    responses((status = 200, content((String = "text/plain"), (String = "text/event-stream")),
        description = "Plain text. With `Accept: text/event-stream`: one event per line, then an `end` event, or a `broken` event with the error"), Problem))]
pub(super) async fn read(
    State(app): State<AppState>,
    Caller(api): Caller,
    Target(target): Target,
    Params(query): Params<LogsQuery>,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let permit = app.stream_permit()?;
    let job = target.job();
    let spec = api.job(job, Consistency::Linearizable).await?.spec;
    let task =
        TaskId { job, index: target.index().or_else(|| spec.indices().first()).unwrap_or(0) };
    let request = LogRequest {
        task,
        attempt: query.attempt,
        node: query.node.unwrap_or(0),
        rank: query.rank,
        follow: query.follow,
        tail: query.tail.map(u64::from),
        from: 0,
        times: query.timestamps,
    };
    let mut parts = Some(output::parts(&spec))
        .filter(|(_, count)| *count > 1 && query.rank.or(query.node).is_none());
    let mut warnings = Vec::new();
    if target.index().is_none() && spec.tasks() > 1 {
        warnings.push(format!(
            "{task} is the first of {} tasks; for the output of task N, name {job}.N",
            spec.tasks()
        ));
    }
    if let Some((_, count)) = parts.take_if(|_| !query.all_ranks) {
        warnings.push(format!(
            "this is the first of the {count} outputs of {task}; `all_ranks` merges them, and `rank` or `node` selects one"
        ));
    }
    let pieces = open(api, request, parts).await?.inspect(move |_| {
        let _held = &permit;
    });
    let merger = |redraws| Merger::new(redraws, &TimeZone::UTC, query.timestamps);
    if wants_events(&headers) && (query.progress || parts.is_some()) {
        let events = merged_events(pieces.boxed(), merger(Redraws::InPlace), query.progress);
        return Ok(with_warnings(event_response(events), warnings));
    }
    let mut merger =
        parts.map(|_| merger(if query.follow { Redraws::AsLines } else { Redraws::Verbatim }));
    let mut stamps = Stamps::new(&TimeZone::UTC, query.timestamps);
    let texts = pieces.map(move |(label, piece)| {
        piece.transpose().map(|chunk| match &mut merger {
            Some(merger) => merger.push(&label, chunk),
            None => chunk.map(|chunk| stamps.put(chunk)).unwrap_or_default(),
        })
    });
    if wants_events(&headers) {
        return Ok(with_warnings(event_response(events(texts)), warnings));
    }
    // Fuse the stream, because the compression layer polls it again after it ends.
    let mut response = Body::from_stream(texts.fuse()).into_response();
    let plain = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, plain);
    Ok(with_warnings(response, warnings))
}

/// Sends `events`. axum omits the `data` field of an empty line, and clients ignore such an event, so this restores the field.
fn event_response(
    events: impl Stream<Item = Result<Event, Infallible>> + Send + 'static,
) -> Response {
    let restore =
        |event: Bytes| if event == "\n" { Bytes::from_static(b"data: \n\n") } else { event };
    let response = Sse::new(events).keep_alive(KeepAlive::default()).into_response();
    // One write for each line would take most of the time.
    let join = move |ready: Vec<Result<Bytes, axum::Error>>| {
        ready
            .into_iter()
            .map(|it| it.map(restore))
            .collect::<Result<Vec<_>, _>>()
            .map(|it| it.concat())
    };
    response
        .map(|body| Body::from_stream(body.into_data_stream().ready_chunks(1024).map(join).fuse()))
}

/// Opens a stream of a task's output. If the client asked to follow the output and the task has not started, the stream waits for
/// it to start.
///
/// If `parts` is set, the stream merges several outputs of the task. Its value says whether to merge ranks or nodes, and how many
/// of them the task has.
async fn open(
    api: Arc<dyn Api>,
    request: LogRequest,
    parts: Option<(output::Part, u32)>,
) -> Result<BoxStream<'static, Piece>, ApiError> {
    let opened = api.logs(request.clone()).await;
    let is_waiting =
        request.follow && opened.as_ref().is_err_and(|error| error.kind == ErrorKind::Conflict);
    if !is_waiting || task_state(&*api, request.task).await?.is_none_or(|state| state.is_final()) {
        let chunks = if is_waiting { api.logs(request.clone()).await? } else { opened? };
        return Ok(match parts {
            Some((part, count)) => output::all_parts(api, &request, part, count),
            None => output::pieces(String::new(), await_first_chunk(chunks).await?),
        });
    }
    let once_started = async move {
        wait_for_start(&*api, request.task).await?;
        Ok::<_, ApiError>(match parts {
            Some((part, count)) => output::all_parts(api, &request, part, count),
            None => output::pieces(String::new(), api.logs(request).await?),
        })
    };
    let failed = |error| output::pieces(String::new(), stream::iter([Err(error)]));
    Ok(stream::once(async move { once_started.await.unwrap_or_else(failed) }).flatten().boxed())
}

/// Waits for the first chunk of a log before the response starts, so that a failure can still be sent as an HTTP error status.
/// After that, an error can only cut the response short.
async fn await_first_chunk(mut chunks: LogStream) -> Result<LogStream, ApiError> {
    let first = chunks.next().await.transpose()?;
    Ok(stream::iter(first.map(Ok)).chain(chunks).boxed())
}

async fn task_state(api: &dyn Api, task: TaskId) -> Result<Option<TaskState>, ApiError> {
    let page = api.tasks(TaskFilter::for_task(task), Consistency::Linearizable).await?;
    Ok(page.tasks.first().map(|task| task.status))
}

/// Returns when `task` has started, or has ended without starting.
async fn wait_for_start(api: &dyn Api, task: TaskId) -> Result<(), ApiError> {
    // On a free worker, a task starts within milliseconds.
    let mut pause = Duration::from_millis(5);
    loop {
        sleep(pause).await;
        pause = POLL_INTERVAL.min(pause * 3 / 2);
        api.allows(Role::Viewer, "read output")?;
        if !matches!(
            task_state(api, task).await?,
            Some(
                TaskState::Pending
                    | TaskState::Queued
                    | TaskState::Scheduled
                    | TaskState::Recovering
            )
        ) {
            return Ok(());
        }
    }
}

/// Converts the merged logs of several ranks or nodes to server-sent events. With `progress`, each update of a progress bar is
/// also an event.
fn merged_events(
    pieces: BoxStream<'static, Piece>,
    merger: Merger,
    progress: bool,
) -> impl Stream<Item = Result<Event, Infallible>> {
    let batches = stream::unfold(Some((pieces, merger)), move |state| async move {
        let (mut pieces, mut merger) = state?;
        let (label, chunk) = match pieces.next().await {
            None => return Some((vec![Event::default().event("end").data("")], None)),
            Some((_, Some(Err(error)))) => return Some((vec![broken(&error)], None)),
            Some((label, piece)) => (label, piece.and_then(Result::ok)),
        };
        let before = merger.unfinished();
        let complete = merger.push(&label, chunk);
        let mut events: Vec<Event> =
            complete.split_inclusive(|byte| *byte == b'\n').map(line).collect();
        let unfinished = merger.unfinished();
        if progress && unfinished != before {
            events.push(
                Event::default().event("progress").data(serde_json::json!(unfinished).to_string()),
            );
        }
        Some((events, Some((pieces, merger))))
    });
    batches.flat_map(stream::iter).map(Ok)
}

pub(super) fn wants_events(headers: &HeaderMap) -> bool {
    let accepts = headers.get(header::ACCEPT).and_then(|types| types.to_str().ok());
    accepts.is_some_and(|types| types.contains("text/event-stream"))
}

/// Converts a log stream to one server-sent event per line. The last event is named `end`, or `broken` if reading failed.
fn events<E: fmt::Display>(
    texts: impl Stream<Item = Result<Vec<u8>, E>>,
) -> impl Stream<Item = Result<Event, Infallible>> {
    let texts = texts.map(Some).chain(stream::once(async { None }));
    let mut buffer = Vec::new();
    let mut is_broken = false;
    texts.flat_map(move |text| {
        let mut events = Vec::new();
        match text {
            Some(Ok(text)) => {
                buffer.extend_from_slice(&text);
                let whole = buffer.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
                events.extend(buffer[..whole].split_inclusive(|byte| *byte == b'\n').map(line));
                buffer.drain(..whole);
            }
            Some(Err(error)) => {
                is_broken = true;
                events.push(broken(&error));
            }
            None if is_broken => {}
            None => {
                events.extend((!buffer.is_empty()).then(|| line(&buffer)));
                events.push(Event::default().event("end").data(""));
            }
        }
        stream::iter(events.into_iter().map(Ok))
    })
}

/// Builds the server-sent event named `broken`, which tells the client that the stream is ending because of an error.
pub(super) fn broken(error: &impl fmt::Display) -> Event {
    Event::default().event("broken").data(one_line(&error.to_string()))
}

fn line(bytes: &[u8]) -> Event {
    Event::default().data(one_line(&String::from_utf8_lossy(bytes)))
}

/// Flattens text to one line. Like a terminal, drops text that a carriage return overwrites.
fn one_line(text: &str) -> String {
    let text = text.trim_end_matches(['\n', '\r']);
    text.rsplit('\r').next().unwrap_or_default().replace('\n', " ")
}

#[cfg(test)]
mod tests {
    use expect_test::{Expect, expect};

    use super::*;

    async fn check(texts: &[Result<&'static str, &'static str>], expected: Expect) {
        let texts: Vec<_> =
            texts.iter().map(|text| text.map(|it| it.as_bytes().to_vec())).collect();
        let response = event_response(events(stream::iter(texts)));
        let body = axum::body::to_bytes(response.into_body(), 1000).await.unwrap();
        expected.assert_eq(&String::from_utf8_lossy(&body));
    }

    /// tokio-rs/axum#3571
    #[tokio::test]
    async fn an_empty_line_is_an_event() {
        check(&[Ok("one\n\n\r\n")], expect!["data: one\n\ndata: \n\ndata: \n\nevent: end\n\n"])
            .await;
    }

    #[tokio::test]
    async fn interrupted_output_ends_with_a_broken_event() {
        check(
            &[Ok("one\ntw"), Ok("o")],
            expect![[r#"
            data: one

            data: two

            event: end

        "#]],
        )
        .await;
        check(
            &[Ok("one\ntw"), Err("the worker is gone")],
            expect![[r#"
            data: one

            event: broken
            data: the worker is gone

        "#]],
        )
        .await;
    }
}
