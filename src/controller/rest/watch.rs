//! `GET /v1/watch`: change notifications, so that clients do not have to poll.

use std::{convert::Infallible, time::Duration};

use axum::{
    extract::State,
    response::sse::{Event, KeepAlive, Sse},
};
use futures::{Stream, stream};
use tokio::time::{Instant, sleep};

use super::{AppState, Problem, RaftStatus, extract::Caller, logs::broken};
use drigs_client::api::{Consistency, StatusView};
use drigs_core::model::Role;

/// How often a `/v1/watch` stream checks the cluster for changes. A client is therefore notified at most once per interval.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A `/v1/watch` client is notified at least this often, even if no change was detected. Changes in utilization and reachability
/// write no Raft log entry, so the client would otherwise miss them.
const MAX_INTERVAL: Duration = Duration::from_secs(10);

/// Stream server-sent `change` events with the leader and a cluster summary, at most two per second.
#[utoipa::path(get, path = "/v1/watch", tag = "cluster",
    responses((status = 200, content_type = "text/event-stream", body = String), Problem))]
pub(super) async fn watch(
    State(app): State<AppState>,
    Caller(api): Caller,
) -> Result<Sse<impl Stream<Item = Result<Event, Infallible>>>, Problem> {
    let permit = app.stream_permit()?;
    let begin = (app, api, permit, None::<(RaftStatus, Instant)>);
    let changes = stream::unfold(Some(begin), |state| async {
        let (app, api, permit, sent) = state?;
        let mut raft = app.entrance.pulse().await;
        let mut allowed = api.allows(Role::Viewer, "watch");
        while allowed.is_ok()
            && sent.is_some_and(|(last, at)| last == raft && at.elapsed() < MAX_INTERVAL)
        {
            sleep(POLL_INTERVAL).await;
            raft = app.entrance.pulse().await;
            allowed = api.allows(Role::Viewer, "watch");
        }
        if let Err(denied) = allowed {
            return Some((Ok(broken(&denied)), None));
        }
        let mut event = Event::default().event("change");
        if let Ok(status) = api.status(Consistency::Stale).await {
            event = event.data(change_payload(raft, &status).to_string());
        }
        // Limit the notification rate during continuous changes.
        if sent.is_some_and(|(_, at)| at.elapsed() < POLL_INTERVAL) {
            sleep(POLL_INTERVAL).await;
        }
        Some((Ok(event), Some((app, api, permit, Some((raft, Instant::now()))))))
    });
    Ok(Sse::new(changes).keep_alive(KeepAlive::default()))
}

/// Returns the payload of a `change` event: the Raft status and the cluster summary.
fn change_payload(raft: RaftStatus, status: &StatusView) -> serde_json::Value {
    let mut payload = serde_json::json!({
        "leader": raft.leader,
        "term": raft.term,
        "applied": raft.applied,
        "answered_by": raft.answered_by,
    });
    payload["status"] = drigs_client::api::json::to_value(status);
    payload
}
