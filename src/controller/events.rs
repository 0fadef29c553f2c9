//! Serves `drigs events` by combining events from the replicated log with each controller's audit records.

use std::time::Duration;

use tokio::time::Instant;

use crate::api::{
    Consistency, EventCursor, EventFilter, EventPage, EventView, MAX_PAGE_SIZE, TargetRef,
};
use crate::controller::{
    audit::{AuditLog, AuditRecord},
    replica::Replica,
};
use crate::model::{ClusterEvent, EventKind, Timestamp};
use crate::raft::{NodeId, Raft};

/// Maximum duration of one long poll.
const MAX_TIMEOUT: Duration = Duration::from_secs(30);

/// Reads the cluster events and audit records that this controller holds.
#[derive(Debug)]
pub struct EventFeed {
    pub raft: Raft,
    pub audit: AuditLog,
}

impl EventFeed {
    /// Returns events as soon as one matches the filter, or an empty page when the filter's timeout expires.
    pub(super) async fn poll(
        &self,
        mut filter: EventFilter,
        consistency: Consistency,
    ) -> EventPage {
        let deadline = Instant::now() + filter.patience.min(MAX_TIMEOUT);
        let mut events = self.raft.events().watch();
        let mut audited = self.audit.watch();
        loop {
            events.mark_unchanged();
            audited.mark_unchanged();
            let page = self.read(&filter, consistency);
            if !page.events.is_empty() {
                return page;
            }
            let more = async {
                tokio::select! {
                    changed = events.changed(), if !filter.own => changed.is_ok(),
                    changed = audited.changed() => changed.is_ok(),
                }
            };
            if !matches!(tokio::time::timeout_at(deadline, more).await, Ok(true)) {
                return page;
            }
            // Do not scan the events that did not match again.
            filter.after = Some(page.next);
        }
    }

    fn read(&self, filter: &EventFilter, consistency: Consistency) -> EventPage {
        let (id, limit) = (self.raft.id(), filter.limit.clamp(1, MAX_PAGE_SIZE) as usize);
        let after = filter.after.clone();
        // After a linearizable read, a cursor beyond the log must come from another history, such as before a restore.
        let applied = self.raft.read_at(|_| ()).1.index;
        let is_foreign = consistency == Consistency::Linearizable
            && after.as_ref().is_some_and(|after| after.log.0 > applied);
        let position = after.as_ref().map(|after| if is_foreign { (0, 0) } else { after.log });
        let logged = match filter.own {
            true => None,
            false => Some(self.raft.events().read(position, limit, |it| matches_event(filter, it))),
        };
        // If the cursor has no entry for this controller, skip its old records instead of delivering them late.
        let audit_cursor = |after: &EventCursor| after.own.get(&id).copied();
        let number =
            after.as_ref().map(|after| audit_cursor(after).unwrap_or_else(|| self.audit.latest()));
        let latest = self.audit.latest();
        let records = self.audit.read(number, limit, |it| matches_record(filter, it));
        let last = records.last().map_or(0, |it| it.number);
        let mut next = after.unwrap_or_default();
        // Advance the cursor past the records that did not match.
        let number = if records.len() == limit { last } else { last.max(latest) };
        next.own.insert(id, number);
        let mut page = EventPage { answered_by: id, next, ..EventPage::default() };
        if let Some(logged) = logged {
            page.next.log = logged.next;
            page.known_since_at = logged.known_since;
            page.events.extend((logged.has_gap || is_foreign).then(|| gap(logged.known_since)));
            page.events.extend(logged.happenings.into_iter().map(|(_, it)| view(it)));
        }
        page.events.extend(records.into_iter().map(audit_view));
        // The stable sort keeps log order for events with the same time.
        page.events.sort_by_key(|event| event.happened_at);
        page
    }
}

/// Returns a line that says who cancelled a job or task, and when. Only the buffer of recent events records this, so the result
/// is `None` for old cancellations.
pub(super) fn who_cancelled(replica: &Replica, target: TargetRef) -> Option<String> {
    let job = target.job();
    let job_prefix = format!("job {job} ");
    let task_prefix = match target {
        TargetRef::Job(_) => String::new(),
        TargetRef::Task(task) => format!("task {task} "),
    };
    let is_cancel = |it: &ClusterEvent| match &it.what {
        EventKind::Other(note) if note.event == "CANCEL" && note.job == Some(job) => {
            note.text.starts_with(&job_prefix) || note.text.starts_with(&task_prefix)
        }
        _ => false,
    };
    let (_, last) = replica.raft.events().read(None, 1, is_cancel).happenings.pop()?;
    let ago = replica.clock.now().since(last.at);
    Some(format!("cancelled by {} {ago} ago", last.what.by()?))
}

fn matches_event(filter: &EventFilter, event: &ClusterEvent) -> bool {
    let ClusterEvent { at, user, what } = event;
    let is = |wanted: &String, name: Option<&str>| name == Some(wanted.as_str());
    filter.since.is_none_or(|since| *at >= since)
        && filter.job.is_none_or(|job| what.job() == Some(job))
        && !(filter.no_jobs && what.job().is_some())
        && filter
            .worker
            .as_ref()
            .is_none_or(|worker| what.workers().iter().any(|name| name.as_str() == worker.as_str()))
        && filter.user.as_ref().is_none_or(|wanted| {
            is(wanted, user.as_ref().map(|it| it.as_str()))
                || is(wanted, what.by().map(|it| it.as_str()))
        })
}

fn matches_record(filter: &EventFilter, record: &AuditRecord) -> bool {
    filter.since.is_none_or(|since| record.at >= since)
        && filter.job.is_none_or(|job| record.job().map(TargetRef::job) == Some(job))
        && !(filter.no_jobs && record.job().is_some())
        && filter.worker.as_ref().is_none_or(|worker| record.on == *worker)
        && filter
            .user
            .as_ref()
            .is_none_or(|wanted| record.user.as_ref().is_some_and(|user| user.as_str() == wanted))
}

/// Returns the GAP event, which warns a client that events after its cursor may have been discarded.
fn gap(known_since: Timestamp) -> EventView {
    EventView {
        happened_at: known_since,
        event: String::from("GAP"),
        text: String::from(
            "some earlier events may be missing because they are no longer retained",
        ),
        ..EventView::default()
    }
}

fn view(event: ClusterEvent) -> EventView {
    let ClusterEvent { at, user, what } = event;
    EventView {
        happened_at: at,
        event: what.event().to_owned(),
        job_id: what.job(),
        workers: what.workers().iter().map(ToString::to_string).collect(),
        by: what.by().map(ToString::to_string),
        user,
        text: what.to_string(),
    }
}

fn audit_view(record: AuditRecord) -> EventView {
    let text = match &record.denied {
        Some(reason) => format!("{record}: {reason}"),
        None => record.to_string(),
    };
    let is_worker = record.what.ends_with(" workers") && !record.on.is_empty();
    EventView {
        happened_at: record.at,
        event: String::from(if record.denied.is_some() { "DENIED" } else { "ASKED" }),
        job_id: record.job().map(TargetRef::job),
        workers: Vec::from_iter(is_worker.then(|| record.on.clone())),
        by: Some(record.who),
        user: None,
        text,
    }
}

/// Adds the audit records of other controllers to this controller's page of events, and sorts the page by time.
///
/// If the client asked for the newest N events, pass N as `limit`; the page is cut to that size. A leader that has just restarted
/// remembers few events, so the page is first filled from the controller whose history goes back furthest.
pub fn merge(page: &mut EventPage, others: Vec<(NodeId, EventPage)>, limit: Option<usize>) {
    let mut oldest: Option<(Timestamp, Vec<EventView>)> = None;
    for (id, other) in others {
        page.next.own.extend(other.next.own.get(&id).map(|number| (id, *number)));
        let is_audit = |event: &EventView| matches!(&*event.event, "ASKED" | "DENIED");
        let (records, logged) = other.events.into_iter().partition(is_audit);
        page.events.extend(records);
        let best = oldest.as_ref().map_or(page.known_since_at, |(since, _)| *since);
        if limit.is_some() && other.known_since_at < best {
            oldest = Some((other.known_since_at, logged));
        }
    }
    if let Some((since, mut logged)) = oldest {
        // Both controllers may have the events at exactly the boundary time.
        let is_new = |event: &EventView| {
            event.happened_at < page.known_since_at
                || (event.happened_at == page.known_since_at && !page.events.contains(event))
        };
        logged.retain(is_new);
        page.events.extend(logged);
        page.known_since_at = since;
    }
    page.events.sort_by_key(|event| event.happened_at);
    if let Some(limit) = limit {
        page.events.drain(..page.events.len().saturating_sub(limit));
    }
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;

    fn page(answered_by: u64, known_since: u64, events: &[(u64, &str)]) -> EventPage {
        let event = |(at, event): &(u64, &str)| EventView {
            happened_at: Timestamp(*at),
            event: (*event).to_owned(),
            text: format!("from {answered_by}"),
            ..EventView::default()
        };
        let known_since_at = Timestamp(known_since);
        let events = events.iter().map(event).collect();
        EventPage { events, known_since_at, answered_by, ..EventPage::default() }
    }

    fn merged(limit: usize) -> String {
        let mut page = page(1, 50, &[(50, "STARTED"), (60, "COMPLETED"), (61, "ASKED")]);
        let at_50 = page.events[0].clone();
        let mut second = self::page(2, 20, &[(30, "SUBMITTED"), (50, "QUEUE"), (60, "COMPLETED")]);
        second.events.insert(2, at_50);
        let third = self::page(3, 40, &[(45, "HOLD"), (55, "DENIED")]);
        merge(&mut page, vec![(2, second), (3, third)], Some(limit));
        let line = |it: &EventView| format!("{} {} {}\n", it.happened_at.0, it.event, it.text);
        let logged: String = page.events.iter().map(line).collect();
        format!("known since {}\n{logged}", page.known_since_at.0)
    }

    #[test]
    fn the_longest_history_supplies_older_events() {
        expect![[r#"
            known since 20
            30 SUBMITTED from 2
            50 STARTED from 1
            50 QUEUE from 2
            55 DENIED from 3
            60 COMPLETED from 1
            61 ASKED from 1
        "#]]
        .assert_eq(&merged(10));
        expect![[r#"
            known since 20
            60 COMPLETED from 1
            61 ASKED from 1
        "#]]
        .assert_eq(&merged(2));
    }
}
