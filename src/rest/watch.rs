//! `GET /v1/watch`: change notifications, so that the dashboard does not have to poll.

use std::{convert::Infallible, time::Duration};

use axum::{
    extract::State,
    response::sse::{Event, KeepAlive, Sse},
};
use futures::{Stream, stream};
use tokio::{
    sync::OwnedSemaphorePermit,
    time::{Instant, sleep},
};

use super::{Problem, Pulse, Site, change_payload, extract::Caller, logs::broken};
use crate::model::Role;
use crate::rpc::api::{Consistency, ErrorKind};

/// Interval for checking for changes, and the minimum time between notifications.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum time between notifications, for values that change without a log entry, such as utilization and reachability.
const MAX_INTERVAL: Duration = Duration::from_secs(10);

impl Site {
    /// Acquires a permit for a streaming response, or fails if the limit is reached.
    pub(super) fn stream_permit(&self) -> Result<OwnedSemaphorePermit, Problem> {
        self.watchers.clone().try_acquire_owned().map_err(|_| {
            Problem::new(ErrorKind::Overloaded, "too many open streams on this controller")
        })
    }
}

/// Stream server-sent `change` events with the leader and a cluster summary, at most two per second.
#[utoipa::path(get, path = "/v1/watch", tag = "cluster",
    responses((status = 200, content_type = "text/event-stream", body = String), Problem))]
pub(super) async fn watch(
    State(site): State<Site>,
    Caller(api): Caller,
) -> Result<Sse<impl Stream<Item = Result<Event, Infallible>>>, Problem> {
    let permit = site.stream_permit()?;
    let begin = (site, api, permit, None::<(Pulse, Instant)>);
    let changes = stream::unfold(Some(begin), |state| async {
        let (site, api, permit, sent) = state?;
        let mut pulse = site.entrance.pulse().await;
        let mut allowed = api.allows(Role::Viewer, "watch");
        while allowed.is_ok()
            && sent.is_some_and(|(last, at)| last == pulse && at.elapsed() < MAX_INTERVAL)
        {
            sleep(POLL_INTERVAL).await;
            pulse = site.entrance.pulse().await;
            allowed = api.allows(Role::Viewer, "watch");
        }
        if let Err(denied) = allowed {
            return Some((Ok(broken(&denied)), None));
        }
        let mut event = Event::default().event("change");
        if let Ok(status) = api.status(Consistency::Stale).await {
            event = event.data(change_payload(pulse, &status).to_string());
        }
        // Limit the notification rate during continuous changes.
        if sent.is_some_and(|(_, at)| at.elapsed() < POLL_INTERVAL) {
            sleep(POLL_INTERVAL).await;
        }
        Some((Ok(event), Some((site, api, permit, Some((pulse, Instant::now()))))))
    });
    Ok(Sse::new(changes).keep_alive(KeepAlive::default()))
}
