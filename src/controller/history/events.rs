//! Serves `drigs events` by combining events from the replicated log with each controller's audit records. Recent ones come from
//! memory, and older ones from the history file.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;
use tracing::debug;

use crate::raft::{NodeId, Raft};
use crate::store::{self, EventQuery, EventStream, HistoryDb, StoredEvent, end_of_entry};
use crate::{
    auth::audit::{AuditLog, AuditRecord},
    history::{event_rows, history_file::HistoryFile},
};
use drigs_client::api::{
    Consistency, EventCursor, EventFilter, EventPage, EventView, MAX_PAGE_SIZE, TargetRef,
};
use drigs_core::model::{ClusterEvent, JobId, Sort as _, Timestamp};

/// Maximum time for which a long-polling request waits for new events.
const MAX_TIMEOUT: Duration = Duration::from_secs(30);
/// A reserved key in [`EventCursor::own`], the map from controller IDs to audit log positions in a pagination cursor. No controller
/// has this ID. The key's value is a hash of the cluster's ID, used to detect a cursor from another cluster. Older controllers pass
/// the entry on unchanged.
const CLUSTER_KEY: u64 = 0;
/// How far the time of a new event can be ahead of this controller's cluster time.
const MAX_SKEW_MS: u64 = 60_000;

/// Reads the cluster events and audit records that this controller holds.
#[derive(Clone, Debug)]
pub struct EventFeed {
    pub raft: Raft,
    pub audit: AuditLog,
    pub file: HistoryFile,
}

/// One page of the events from the Raft log.
struct Logged {
    /// The cluster events in Raft log order. If the query continued from a cursor and some events are no longer available, a
    /// placeholder event marks the gap.
    events: Vec<StoredEvent>,
    next: store::EventCursor,
    known_since: Timestamp,
}

/// The cluster events that a query found in the history file.
struct Stored {
    /// How far the history file is up to date: `history.db` has been written up to this position in the Raft log.
    position: store::EventCursor,
    events: Vec<StoredEvent>,
    known_since: Timestamp,
}

impl EventFeed {
    /// Returns events as soon as one matches the filter, or an empty page when the filter's timeout expires.
    pub(crate) async fn poll(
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
            let page = self.read(&filter, consistency).await;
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

    /// Returns a line that says who cancelled a job or task, and when. Only the event history records this, so the result is `None`
    /// once the cancellation event has been discarded.
    pub(crate) async fn who_cancelled(&self, target: TargetRef, now: Timestamp) -> Option<String> {
        let job = target.job();
        let job_prefix = format!("job {job} ");
        let task_prefix = match target {
            TargetRef::Job(_) => String::new(),
            TargetRef::Task(task) => format!("task {task} "),
        };
        let limit = MAX_PAGE_SIZE as usize;
        let query =
            EventQuery { kind: Some("CANCEL"), job: Some(job), limit, ..Default::default() };
        let cancellations = self.logged(query).await.events;
        let last = cancellations
            .into_iter()
            .rfind(|it| it.text.starts_with(&job_prefix) || it.text.starts_with(&task_prefix))?;
        Some(format!("cancelled by {} {} ago", last.actor?, now.since(last.at)))
    }

    /// Returns the texts of the last events that say that data of a job has expired.
    pub(crate) async fn expiries(&self, job: JobId) -> Vec<String> {
        let query =
            EventQuery { kind: Some("EXPIRED"), job: Some(job), limit: 3, ..Default::default() };
        self.logged(query).await.events.into_iter().map(|it| it.text).collect()
    }

    async fn read(&self, filter: &EventFilter, consistency: Consistency) -> EventPage {
        let id = self.raft.id();
        let query = EventQuery {
            since: filter.since,
            job: filter.job,
            no_jobs: filter.no_jobs,
            worker: filter.worker.clone(),
            user: filter.user.clone(),
            limit: filter.limit.clamp(1, MAX_PAGE_SIZE) as usize,
            ..EventQuery::default()
        };
        let next = filter.after.clone().unwrap_or_default();
        let mut page = EventPage { answered_by: id, next, ..EventPage::default() };
        if !filter.own {
            let mut after = filter.after.as_ref().map(|after| after.log);
            if let Some(cursor) =
                filter.after.as_ref().filter(|it| self.is_foreign(it, consistency))
            {
                let (start, at) = self.start_of_generation().await;
                page.events.push(event_rows::view(StoredEvent::gap(start, at)));
                after = Some(start.min(cursor.log));
            }
            let logged = self.logged(EventQuery { after, ..query.clone() }).await;
            page.next.log = logged.next;
            page.next.own.extend(self.cluster_hash().map(|hash| (CLUSTER_KEY, hash)));
            page.known_since_at = logged.known_since;
            page.events.extend(logged.events.into_iter().map(event_rows::view));
        }
        // If the cursor has no entry for this controller, skip its old records instead of delivering them late.
        let latest = self.audit.latest();
        let number = filter.after.as_ref().map(|it| it.own.get(&id).copied().unwrap_or(latest));
        let (limit, after) = (query.limit, number.map(|number| (number, 0)));
        let records = self.audited(EventQuery { after, ..query }).await;
        let last = records.last().map_or(0, |it| it.cursor.0);
        // Advance the cursor past the records that did not match.
        page.next.own.insert(id, if records.len() == limit { last } else { last.max(latest) });
        page.events.extend(records.into_iter().map(event_rows::view));
        // The stable sort keeps log order for events with the same time.
        page.events.order_by_key(|event| event.happened_at);
        page
    }

    /// Whether a client's pagination cursor for events was issued by another cluster, or by this one before a restore or recovery.
    /// Such a cursor is invalid, because its Raft log position may now refer to a different event.
    fn is_foreign(&self, cursor: &EventCursor, consistency: Consistency) -> bool {
        let hashes = cursor.own.get(&CLUSTER_KEY).zip(self.cluster_hash());
        // After a linearizable read, no valid cursor lies beyond the log.
        let is_ahead = consistency == Consistency::Linearizable
            && cursor.log.0 > self.raft.read_at(|_| ()).1.index;
        is_ahead || hashes.is_some_and(|(found, own)| *found != own)
    }

    /// Returns a 32-bit hash of the cluster's ID, which changes with every restore and recovery.
    fn cluster_hash(&self) -> Option<u64> {
        let id = self.raft.cluster_id();
        let [a, b, c, d, ..] = *blake3::hash(id.as_bytes()).as_bytes();
        (!id.is_empty()).then(|| u32::from_le_bytes([a, b, c, d]).into())
    }

    /// Finds the point at which the cluster was last restored from a backup or recovered from quorum loss. Returns a cursor to just
    /// before that point in the event history, and its time. If neither ever happened, returns the start of the history.
    async fn start_of_generation(&self) -> (store::EventCursor, Timestamp) {
        let query =
            EventQuery { kind: Some("RECOVERED"), no_jobs: true, limit: 1, ..Default::default() };
        match self.logged(query).await.events.pop() {
            // A generation begins with two log entries, and the second one has the event.
            Some(event) => (end_of_entry(event.cursor.0.saturating_sub(2)), event.at),
            None => Default::default(),
        }
    }

    /// Reads events of the Raft log from memory, and from the history file if the query reaches further back.
    async fn logged(&self, query: EventQuery) -> Logged {
        let (after, limit) = (query.after, query.limit);
        let batch = self.raft.events().read(after, limit, |it| matches_event(&query, it));
        let boundary = batch.complete_after;
        let mut events: Vec<_> = batch.happenings.into_iter().map(event_rows::from_event).collect();
        let mut known_since = batch.known_since;
        if after.unwrap_or_default() < boundary {
            let newer = events.iter().filter(|event| event.cursor > boundary).count();
            let limit = if after.is_some() { limit } else { limit - newer };
            let query = EventQuery { until: Some(boundary), limit, ..query };
            let stored = self.file.read(move |db| read_stored(db, &query)).await;
            let stored = stored.inspect_err(|error| debug!(%error, "cannot read stored events"));
            match &stored {
                Ok(stored) if stored.position >= boundary => known_since = stored.known_since,
                _ => events.extend(after.map(|_| StoredEvent::gap(boundary, known_since))),
            }
            events.extend(stored.into_iter().flat_map(|stored| stored.events));
        }
        let events = select(events, after.is_some(), limit);
        let next = match events.last() {
            Some(last) if after.is_some() && events.len() == limit => last.cursor,
            _ => batch.next,
        };
        Logged { events, next, known_since }
    }

    /// Reads this controller's audit records from memory, and from the history file if the query reaches further back.
    async fn audited(&self, query: EventQuery) -> Vec<StoredEvent> {
        let (number, limit) = (query.after.map(|after| after.0), query.limit);
        let recent = self.audit.read(number, limit, |it| matches_record(&query, it));
        let mut records: Vec<_> = recent.into_iter().map(event_rows::from_audit_record).collect();
        let needs_file = match number {
            Some(number) => number < self.audit.complete_after(),
            None => records.len() < limit,
        };
        if needs_file {
            match self.file.read(move |db| db.events(EventStream::Audit, &query)).await {
                Ok(stored) => records.extend(stored),
                Err(error) => debug!(%error, "cannot read stored audit records"),
            }
        }
        select(records, number.is_some(), limit)
    }
}

fn read_stored(db: &HistoryDb, query: &EventQuery) -> Result<Stored, store::Error> {
    let mut events = db.events(EventStream::Cluster, query)?;
    if !query.no_jobs {
        events.extend(db.events(EventStream::Jobs, query)?);
    }
    let gaps = |after, limit| {
        let query = EventQuery { after, until: query.until, limit, ..EventQuery::default() };
        db.events(EventStream::Gaps, &query)
    };
    if query.after.is_some() {
        events.extend(gaps(query.after, query.limit)?);
    }
    let known_since = gaps(None, 1)?.pop().map(|gap| gap.at).unwrap_or_default();
    Ok(Stored { position: db.position()?, events, known_since })
}

/// Sorts events by cursor, removes those that were found twice, and keeps the first or the last `limit` of them.
fn select(mut events: Vec<StoredEvent>, keep_first: bool, limit: usize) -> Vec<StoredEvent> {
    events.order_by_key(|event| event.cursor);
    events.dedup_by_key(|event| event.cursor);
    if !keep_first {
        events.drain(..events.len().saturating_sub(limit));
    }
    events.truncate(limit);
    events
}

fn matches_event(query: &EventQuery, event: &ClusterEvent) -> bool {
    let ClusterEvent { at, user, what } = event;
    let is = |wanted: &String, name: Option<&str>| name == Some(wanted.as_str());
    query.since.is_none_or(|since| *at >= since)
        && query.kind.is_none_or(|kind| what.event() == kind)
        && query.job.is_none_or(|job| what.job() == Some(job))
        && !(query.no_jobs && what.job().is_some())
        && query
            .worker
            .as_ref()
            .is_none_or(|worker| what.workers().iter().any(|name| name.as_str() == worker.as_str()))
        && query.user.as_ref().is_none_or(|wanted| {
            is(wanted, user.as_ref().map(|it| it.as_str()))
                || is(wanted, what.by().map(|it| it.as_str()))
        })
}

fn matches_record(query: &EventQuery, record: &AuditRecord) -> bool {
    query.since.is_none_or(|since| record.at >= since)
        && query.job.is_none_or(|job| record.job().map(TargetRef::job) == Some(job))
        && !(query.no_jobs && record.job().is_some())
        && query.worker.as_ref().is_none_or(|worker| record.on == *worker)
        && query
            .user
            .as_ref()
            .is_none_or(|wanted| record.user.as_ref().is_some_and(|user| user.as_str() == wanted))
}

fn is_audit(event: &EventView) -> bool {
    matches!(&*event.event, "ASKED" | "DENIED")
}

/// Whether a page of events contains a gap marker, which warns that some events may be missing.
pub fn has_gap(page: &EventPage) -> bool {
    page.events.iter().any(|event| event.event == StoredEvent::GAP)
}

/// Repairs a page of events from which some are missing, because this controller's history does not have them.
///
/// If another controller answered the same query without a gap, its cluster events replace those in `page`. The page's own audit
/// records are kept. `after` is the pagination cursor of the query.
pub fn fill_gap(page: &mut EventPage, after: &EventCursor, others: &[(NodeId, EventPage)]) {
    let cluster = |page: &EventPage| page.next.own.get(&CLUSTER_KEY).copied();
    let is_complete = |other: &&EventPage| {
        !has_gap(other) && other.next.log > after.log && cluster(other) == cluster(page)
    };
    let Some(other) = others.iter().map(|(_, other)| other).find(is_complete) else { return };
    page.events.retain(is_audit);
    page.events.splice(..0, other.events.iter().filter(|event| !is_audit(event)).cloned());
    page.next.log = other.next.log;
}

/// Merges the other controllers' audit records into this controller's page of events, and sorts the page by time.
///
/// Pass a `limit` if the client asked for the newest N events. The page is then cut to that size. Before that, it also gets any
/// cluster events that only other controllers have, such as those from before this controller joined or while it was down.
/// `now` is the [confirmed](crate::raft::Clock::confirmed_now) time.
pub fn merge(
    page: &mut EventPage,
    others: Vec<(NodeId, EventPage)>,
    limit: Option<usize>,
    now: Option<Timestamp>,
) {
    let complete_since = page.known_since_at;
    let (mut records, logged): (Vec<_>, _) = page.events.drain(..).partition(is_audit);
    let mut by_time = group_by_time(logged);
    for (id, other) in others {
        page.next.own.extend(other.next.own.get(&id).map(|number| (id, *number)));
        let (more_records, logged): (Vec<_>, _) = other.events.into_iter().partition(is_audit);
        records.extend(more_records);
        if limit.is_none() {
            continue;
        }
        page.known_since_at = page.known_since_at.min(other.known_since_at);
        // All controllers give an event the same time, but not always the same text. So the events of each millisecond come
        // from the one controller that has the most of them.
        for (at, group) in group_by_time(logged) {
            if at <= complete_since && group.len() > by_time.get(&at).map_or(0, Vec::len) {
                by_time.insert(at, group);
            }
        }
    }
    page.events.extend(by_time.into_values().flatten().chain(records));
    // Events in the future are from before cluster time was set back, and must not displace the newest.
    let is_past = |at: Timestamp| now.is_none_or(|now| at.since(now).0 < MAX_SKEW_MS);
    page.events.order_by_key(|it| (is_past(it.happened_at), it.happened_at));
    if let Some(limit) = limit {
        page.events.drain(..page.events.len().saturating_sub(limit));
    }
}

fn group_by_time(events: Vec<EventView>) -> BTreeMap<Timestamp, Vec<EventView>> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for event in events {
        groups.entry(event.happened_at).or_default().push(event);
    }
    groups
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

    fn lines(page: &EventPage) -> String {
        let line = |it: &EventView| format!("{} {} {}\n", it.happened_at.0, it.event, it.text);
        page.events.iter().map(line).collect()
    }

    #[test]
    fn events_from_before_time_was_set_back_do_not_hide_new_ones() {
        let mut page = page(1, 0, &[(9_000_000, "ASKED"), (9_000_001, "HOLD"), (50, "STARTED")]);
        merge(&mut page, Vec::new(), Some(1), Some(Timestamp(40)));
        assert_eq!(page.events[0].event, "STARTED");
    }

    #[test]
    fn an_unconfirmed_clock_hides_no_new_event() {
        let mut page = page(1, 0, &[(50, "STARTED"), (9_000_000, "DENIED")]);
        merge(&mut page, Vec::new(), Some(1), None);
        assert_eq!(page.events[0].event, "DENIED");
    }

    fn merged(limit: usize) -> String {
        let own = [(10, "LEADER"), (50, "STARTED"), (60, "COMPLETED"), (61, "ASKED")];
        let mut page = page(1, 50, &own);
        let second = [(30, "SUBMITTED"), (50, "QUEUE"), (50, "STARTED"), (60, "COMPLETED")];
        let third = [(10, "LEADER"), (45, "HOLD"), (55, "DENIED"), (70, "QUEUE")];
        let others = vec![(2, self::page(2, 20, &second)), (3, self::page(3, 40, &third))];
        merge(&mut page, others, Some(limit), Some(Timestamp(70)));
        format!("known since {}\n{}", page.known_since_at.0, lines(&page))
    }

    #[test]
    fn other_controllers_supply_missing_events() {
        expect![[r#"
            known since 20
            10 LEADER from 1
            30 SUBMITTED from 2
            45 HOLD from 3
            50 QUEUE from 2
            50 STARTED from 2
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

    #[test]
    fn a_gap_is_filled_only_from_a_complete_page_that_advances() {
        let at = |entry, page| EventPage {
            next: EventCursor { log: (entry, 0), ..EventCursor::default() },
            ..page
        };
        let after = EventCursor { log: (5, 0), ..EventCursor::default() };
        let mut own = at(9, page(1, 0, &[(20, "GAP"), (30, "ENDED"), (31, "ASKED")]));
        let mut others = vec![(2, at(9, page(2, 0, &[(20, "GAP")]))), (3, at(5, page(3, 0, &[])))];
        fill_gap(&mut own, &after, &others);
        assert!(has_gap(&own));
        others.push((4, at(7, page(4, 0, &[(20, "STARTED"), (21, "DENIED")]))));
        fill_gap(&mut own, &after, &others);
        assert_eq!((&*lines(&own), own.next.log), ("20 STARTED from 4\n31 ASKED from 1\n", (7, 0)));
    }
}
