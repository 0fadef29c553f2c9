//! Converts cluster events and audit records to stored rows, and stored rows to API responses.

use crate::auth::audit::AuditRecord;
use crate::store::{EventCursor, EventStream, StoredEvent};
use drigs_client::api::{EventView, TargetRef};
use drigs_core::model::{ClusterEvent, UserName};

pub fn from_event((cursor, event): (EventCursor, ClusterEvent)) -> StoredEvent {
    let ClusterEvent { at, user, what } = event;
    let actor = what.by().map(ToString::to_string);
    StoredEvent {
        stream: if what.job().is_some() { EventStream::Jobs } else { EventStream::Cluster },
        cursor,
        at,
        kind: what.event().to_owned(),
        job: what.job(),
        workers: what.workers().iter().map(ToString::to_string).collect(),
        owner: user.as_ref().map(ToString::to_string),
        caller: actor.clone(),
        actor,
        text: what.to_string(),
    }
}

pub fn from_audit_record(record: AuditRecord) -> StoredEvent {
    let text = match &record.denied {
        Some(reason) => format!("{record}: {reason}"),
        None => record.to_string(),
    };
    let is_worker = record.what.ends_with(" workers") && !record.on.is_empty();
    StoredEvent {
        stream: EventStream::Audit,
        cursor: (record.number, 0),
        at: record.at,
        kind: String::from(if record.denied.is_some() { "DENIED" } else { "ASKED" }),
        job: record.job().map(TargetRef::job),
        workers: Vec::from_iter(is_worker.then_some(record.on)),
        owner: None,
        actor: record.user.as_ref().map(ToString::to_string),
        caller: Some(record.who),
        text,
    }
}

pub fn view(event: StoredEvent) -> EventView {
    EventView {
        happened_at: event.at,
        event: event.kind,
        job_id: event.job,
        workers: event.workers,
        user: event.owner.map(UserName::new),
        by: event.caller,
        text: event.text,
    }
}
