//! `GET /v1/events`: cluster events, as a list or as server-sent events.

use std::{convert::Infallible, sync::Arc, time::Duration};

use axum::{
    Json,
    extract::State,
    http::{HeaderMap, HeaderValue},
    response::{
        IntoResponse, Response,
        sse::{Event, KeepAlive, Sse},
    },
};
use futures::{Stream, StreamExt as _, stream};
use serde::Deserialize;
use tokio::time::sleep;
use utoipa::{IntoParams, ToSchema};

use super::{
    AppState, Problem,
    extract::{Caller, Params, cursor, page_size, parse_time},
    logs::{broken, wants_events},
};
use drigs_client::api::{Api, ApiError, Consistency, EventFilter, EventPage, EventView, json};
use drigs_core::model::{JobId, Role};

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct EventsQuery {
    /// Start time: a duration ago (`1h`), a UTC date (`2026-01-31`) or a timestamp.
    #[param(pattern = "^[0-9]{1,3}[mhd]$", example = "1h")]
    since: Option<String>,
    /// Filter by job ID.
    #[param(value_type = Option<u64>, maximum = 4_294_967_295_u64)]
    job: Option<u32>,
    /// Filter by worker name.
    worker: Option<String>,
    /// Return only events about this user's jobs and requests.
    user: Option<String>,
    /// Include job events.
    #[param(default = true)]
    jobs: Option<bool>,
    /// Maximum number of events; the most recent are returned.
    #[param(minimum = 1, maximum = 10_000, default = 100)]
    limit: Option<u32>,
    /// Return events after this cursor, taken from the previous response's `X-Next-Cursor` header.
    #[param(pattern = "^[0-9]{1,18}\\.[0-9]{1,9}(/[0-9]{1,18}:[0-9]{1,18})*$")]
    cursor: Option<String>,
}

/// A cluster event.
#[derive(Debug, ToSchema)]
#[expect(dead_code, reason = "only the OpenAPI schema of `EventView`")]
#[schema(as = Happening)]
pub(super) struct ClusterEvent {
    #[schema(format = DateTime)]
    happened_at: String,
    /// Event type: SUBMITTED, STARTED, ENDED, COMPLETED, WORKER_SILENT (worker unreachable), GPU_QUARANTINED, LEADER, …
    event: String,
    job_id: Option<u64>,
    workers: Vec<String>,
    /// Owner of the job.
    user: Option<String>,
    /// User who requested the change, if known.
    by: Option<String>,
    /// One-line description of the event.
    text: String,
}

/// Timeout of one long poll for new events.
const POLL_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause between polls, so that bursts of events arrive in batches.
const POLL_PAUSE: Duration = Duration::from_millis(100);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// List or stream job, worker, GPU, controller and audit events, oldest first.
#[utoipa::path(get, path = "/v1/events", tag = "cluster", params(EventsQuery),
    responses((status = 200, content(([ClusterEvent] = "application/json"), (String = "text/event-stream")),
        headers(("X-Next-Cursor" = String, description = "The `cursor` for later events")),
        description = "A list of events, or a continuous stream with `Accept: text/event-stream`"), Problem))]
pub(super) async fn events(
    State(app): State<AppState>,
    Caller(api): Caller,
    Params(query): Params<EventsQuery>,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let limit = page_size(query.limit)?;
    // A reconnecting browser sends its position in `Last-Event-ID`.
    let last = headers.get("last-event-id").and_then(|id| id.to_str().ok());
    let after = last.or(query.cursor.as_deref()).map(cursor).transpose()?;
    let filter = EventFilter {
        since: query.since.as_deref().map(|text| parse_time("since", text)).transpose()?,
        job: query.job.map(|job| JobId(job.into())),
        worker: query.worker,
        user: query.user,
        no_jobs: query.jobs == Some(false),
        after,
        limit,
        ..EventFilter::default()
    };
    if wants_events(&headers) {
        let permit = app.stream_permit()?;
        let first = api.events(filter.clone(), Consistency::Linearizable).await?;
        let sse = follow(api, filter, first).map(move |event| {
            let _held = &permit;
            event
        });
        return Ok(Sse::new(sse).keep_alive(KeepAlive::default()).into_response());
    }
    let page = api.events(filter, Consistency::Linearizable).await?;
    let mut response = Json(json::to_value(&page.events)).into_response();
    let next = HeaderValue::try_from(page.next.to_string());
    response.headers_mut().extend(next.ok().map(|next| (NEXT, next)));
    Ok(response)
}

const NEXT: axum::http::HeaderName = axum::http::HeaderName::from_static("x-next-cursor");

/// Streams cluster events as server-sent events: first the page that the caller has already fetched, then each new event. The
/// stream continues when the leader changes. If the client loses permission to read events, it ends with an error event named
/// `broken`.
fn follow(
    api: Arc<dyn Api>,
    filter: EventFilter,
    first: EventPage,
) -> impl Stream<Item = Result<Event, Infallible>> {
    let begin = (api, EventFilter { patience: POLL_TIMEOUT, ..filter }, Some(first));
    let pages = stream::unfold(Some(begin), |state| async {
        let (api, mut filter, first) = state?;
        let page = match first {
            Some(page) => Ok(page),
            None => next_page(&api, &filter).await,
        };
        match page {
            Ok(page) => {
                filter.after = Some(page.next.clone());
                Some((to_sse(page), Some((api, filter, None))))
            }
            Err(denied) => Some((vec![broken(&denied)], None)),
        }
    });
    pages.flat_map(|events| stream::iter(events.into_iter().map(Ok)))
}

/// Waits for the next page of events, retrying after cluster errors. Fails only if the caller is no longer allowed to read
/// events.
async fn next_page(api: &Arc<dyn Api>, filter: &EventFilter) -> Result<EventPage, ApiError> {
    sleep(POLL_PAUSE).await;
    loop {
        api.allows(Role::Viewer, "read events")?;
        match api.events(filter.clone(), Consistency::Linearizable).await {
            Ok(page) => return Ok(page),
            Err(_) => sleep(RETRY_INTERVAL).await,
        }
    }
}

fn to_sse(page: EventPage) -> Vec<Event> {
    let last = page.events.len();
    let next = page.next.to_string();
    let event = |(number, event): (usize, EventView)| {
        let sse = Event::default().event("event").data(json::to_value(&event).to_string());
        // The cursor covers the whole page, so only the last event carries it.
        if number == last { sse.id(&next) } else { sse }
    };
    (1..).zip(page.events).map(event).collect()
}
