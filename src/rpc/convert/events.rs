//! What happened.

use std::time::Duration;

use crate::model::{JobId, Timestamp, UserName};
use crate::rpc::{
    api::{Consistency, EventCursor, EventFilter, EventPage, EventView},
    convert::{Malformed, all, job_request},
    proto,
};

/// Nobody has to wait longer in one call: it can be asked again.
const MAX_TIMEOUT: Duration = Duration::from_secs(60);

impl From<(EventFilter, Consistency)> for proto::EventsRequest {
    fn from((filter, consistency): (EventFilter, Consistency)) -> Self {
        proto::EventsRequest {
            since_ms: filter.since.map(|at| at.0),
            job: filter.job.map(|id| id.0),
            worker: filter.worker,
            user: filter.user,
            after: filter.after.map(|after| after.to_string()),
            limit: filter.limit,
            patience_ms: u64::try_from(filter.patience.as_millis()).unwrap_or(u64::MAX),
            own: filter.own,
            no_jobs: filter.no_jobs,
            stale: consistency.into(),
        }
    }
}

impl TryFrom<proto::EventsRequest> for (EventFilter, Consistency) {
    type Error = Malformed;

    fn try_from(request: proto::EventsRequest) -> Result<Self, Malformed> {
        let filter = EventFilter {
            since: request.since_ms.map(Timestamp),
            job: request.job.map(JobId),
            worker: request.worker,
            user: request.user,
            after: request.after.as_deref().map(cursor).transpose()?,
            limit: job_request::limit(request.limit)?,
            patience: Duration::from_millis(request.patience_ms).min(MAX_TIMEOUT),
            own: request.own,
            no_jobs: request.no_jobs,
        };
        Ok((filter, request.stale.into()))
    }
}

fn cursor(text: &str) -> Result<EventCursor, Malformed> {
    let problem = "no `next` of a page of events";
    text.parse().map_err(|_| Malformed::Invalid { field: "after", problem })
}

impl From<EventPage> for proto::EventPage {
    fn from(page: EventPage) -> Self {
        proto::EventPage {
            events: page.events.into_iter().map(Into::into).collect(),
            next: page.next.to_string(),
            known_since_ms: page.known_since_at.0,
            answered_by: page.answered_by,
        }
    }
}

impl TryFrom<proto::EventPage> for EventPage {
    type Error = Malformed;

    fn try_from(page: proto::EventPage) -> Result<Self, Malformed> {
        Ok(EventPage {
            events: all(page.events)?,
            next: cursor(&page.next)?,
            known_since_at: Timestamp(page.known_since_ms),
            answered_by: page.answered_by,
        })
    }
}

impl From<EventView> for proto::EventView {
    fn from(event: EventView) -> Self {
        proto::EventView {
            happened_at_ms: event.happened_at.0,
            event: event.event,
            job_id: event.job_id.map(|id| id.0),
            workers: event.workers,
            user: event.user.map(|user| user.to_string()),
            by: event.by,
            text: event.text,
        }
    }
}

impl TryFrom<proto::EventView> for EventView {
    type Error = Malformed;

    fn try_from(event: proto::EventView) -> Result<Self, Malformed> {
        Ok(EventView {
            happened_at: Timestamp(event.happened_at_ms),
            event: event.event,
            job_id: event.job_id.map(JobId),
            workers: event.workers,
            user: event.user.map(UserName::new),
            by: event.by,
            text: event.text,
        })
    }
}
