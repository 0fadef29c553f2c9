//! The request, response and cursor of the call that lists events.

use std::{collections::BTreeMap, fmt, str::FromStr, time::Duration};

use serde::Serialize;

use super::views::EventView;
use drigs_core::model::{JobId, ParseIdError, Timestamp};

/// Selects events. An unset field matches every event.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventFilter {
    pub since: Option<Timestamp>,
    pub job: Option<JobId>,
    /// Only events that involve the worker with this name.
    pub worker: Option<String>,
    /// Only events that this user caused, or that concern this user's jobs.
    pub user: Option<String>,
    /// Exclude job events.
    pub no_jobs: bool,
    /// Pagination cursor: list only events after this position. Use the `next` field of the previous page. If unset, the latest
    /// events are returned.
    pub after: Option<EventCursor>,
    /// Maximum number of events; 1 to 10,000.
    pub limit: u32,
    /// Long-poll timeout: how long to wait for a matching event.
    pub patience: Duration,
    /// Return only the audit records of the controller that receives the call. Audit records are not replicated.
    pub own: bool,
}

/// A pagination cursor for events. It holds a position in the Raft log and a position in each controller's audit log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventCursor {
    /// The cursor's position in the Raft log, as (entry index, event number). One log entry can produce several events.
    pub log: (u64, u32),
    /// How far the client has read each controller's audit log: a map from controller ID to the sequence number of the last record.
    ///
    /// No controller has the ID 0, so that entry holds a hash of the cluster's ID. The hash detects a cursor from another cluster.
    pub own: BTreeMap<u64, u64>,
}

/// A page of events, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct EventPage {
    pub events: Vec<EventView>,
    #[serde(skip)]
    pub next: EventCursor,
    /// The time from which the event history is complete. Older events may have been discarded.
    pub known_since_at: Timestamp,
    pub answered_by: u64,
}

/// Formats the cursor like `70000.2/1:17`, which means event 2 of Raft log entry 70000, and audit record 17 of controller 1.
impl fmt::Display for EventCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.log.0, self.log.1)?;
        self.own.iter().try_for_each(|(node, number)| write!(f, "/{node}:{number}"))
    }
}

impl FromStr for EventCursor {
    type Err = ParseIdError;

    fn from_str(text: &str) -> Result<EventCursor, ParseIdError> {
        let read = || {
            let mut parts = text.split('/');
            let (entry, number) = parts.next()?.split_once('.')?;
            let own = parts.map(|part| {
                let (node, number) = part.split_once(':')?;
                Some((node.parse().ok()?, number.parse().ok()?))
            });
            let log = (entry.parse().ok()?, number.parse().ok()?);
            Some(EventCursor { log, own: own.collect::<Option<_>>()? })
        };
        let expected = "a position in the event log (a cursor such as 70000.2/1:17)";
        read().ok_or_else(|| ParseIdError { text: text.to_owned(), expected })
    }
}
