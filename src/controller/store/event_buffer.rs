//! In-memory buffer of recent cluster events. Events derive from the Raft log, so they are the same on every controller.

use std::collections::{BTreeMap, VecDeque};

use parking_lot::Mutex;
use tokio::sync::watch;

use drigs_core::model::{ClusterEvent, EventKind, JobId, Note, Sort as _, Timestamp};

/// Position of an event: the index of its log entry, and its number within that entry.
pub type EventCursor = (u64, u32);

/// Returns an event position that comes after all events of Raft log entry `index`, and before those of the next entry.
pub fn end_of_entry(index: u64) -> EventCursor {
    // The HTTP API describes a cursor's event number as at most nine digits.
    (index, if index == 0 { 0 } else { 999_999_999 })
}

#[derive(Debug)]
pub struct EventBuffer {
    rings: Mutex<Rings>,
    /// Index of the latest log entry that produced events.
    latest: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct Rings {
    /// Job and task events, buffered separately so that their volume cannot evict the rarer cluster events.
    jobs: VecDeque<(EventCursor, ClusterEvent)>,
    rest: VecDeque<(EventCursor, ClusterEvent)>,
    /// The buffer holds every event after this cursor. Earlier events may have been dropped.
    from: EventCursor,
    since: Timestamp,
    /// The Raft log position up to which events have been added to the buffer. It also advances for log entries without events.
    end: EventCursor,
    term: u64,
    /// ID of the controller that led in each recent term.
    leaders: BTreeMap<u64, u64>,
}

/// One page of events read from the buffer.
#[derive(Debug)]
pub struct EventBatch {
    /// The matching events with their cursors, oldest first.
    pub happenings: Vec<(EventCursor, ClusterEvent)>,
    /// Cursor from which to read the next page.
    pub next: EventCursor,
    /// The buffer holds every event after this position in the Raft log. Earlier events may be missing.
    pub complete_after: EventCursor,
    pub known_since: Timestamp,
    /// Whether events after the requested cursor may be missing from the buffer.
    pub has_gap: bool,
}

const MAX_JOB_EVENTS: usize = 32_768;
const MAX_OTHER_EVENTS: usize = 8_192;
const MAX_LEADERS: usize = 1_024;

impl EventBuffer {
    /// Creates an empty event buffer that starts after log entry `index`.
    pub fn new(index: u64, term: u64, now: Timestamp) -> EventBuffer {
        let from = end_of_entry(index);
        let rings = Rings { from, since: now, end: from, term, ..Rings::default() };
        EventBuffer { rings: Mutex::new(rings), latest: watch::Sender::new(0) }
    }

    /// Appends the events that log entry `index` produced. If the entry starts a new Raft term, a leader-change event is added
    /// first.
    pub fn add(&self, index: u64, term: u64, now: Timestamp, events: Vec<ClusterEvent>) {
        let mut rings = self.rings.lock();
        let new_leader = (term > rings.term).then_some(ClusterEvent {
            at: now,
            user: None,
            what: EventKind::Led { term },
        });
        rings.term = rings.term.max(term);
        rings.end = (index, 0);
        // Skip the entries that bootstrap a cluster, since cluster time is not set yet.
        if (new_leader.is_none() && events.is_empty()) || now == Timestamp(0) {
            return;
        }
        for (number, event) in (0..).zip(new_leader.into_iter().chain(events)) {
            rings.end = (index, number);
            rings.add((index, number), event);
        }
        drop(rings);
        self.latest.send_replace(index);
    }

    /// Empties the buffer and restarts it at log entry `index`, after a Raft snapshot is installed. This replica never applied
    /// the entries that the snapshot replaces, so it lacks their events.
    pub fn skip(&self, index: u64, term: u64, now: Timestamp) {
        let mut rings = self.rings.lock();
        let leaders = std::mem::take(&mut rings.leaders);
        let from = end_of_entry(index);
        *rings = Rings { from, since: now, end: from, term, leaders, ..Rings::default() };
    }

    pub fn note_leader(&self, term: u64, leader: u64) {
        let leaders = &mut self.rings.lock().leaders;
        leaders.insert(term, leader);
        if leaders.len() > MAX_LEADERS {
            leaders.pop_first();
        }
    }

    /// Returns up to `limit` events that pass the filter: the first ones after the given cursor, or the most recent ones if no
    /// cursor is given.
    pub fn read(
        &self,
        after: Option<EventCursor>,
        limit: usize,
        is_wanted: impl Fn(&ClusterEvent) -> bool,
    ) -> EventBatch {
        let rings = self.rings.lock();
        let end = rings.end.max(after.unwrap_or_default());
        let from = |ring: &VecDeque<(EventCursor, ClusterEvent)>| {
            after.map_or(0, |after| ring.partition_point(|(cursor, _)| *cursor <= after))
        };
        let wanted = |ring: &VecDeque<(EventCursor, ClusterEvent)>| {
            let found = ring.range(from(ring)..).filter(|(_, it)| is_wanted(it));
            match after {
                Some(_) => found.take(limit).cloned().collect::<Vec<_>>(),
                None => found.rev().take(limit).cloned().collect(),
            }
        };
        let mut happenings = wanted(&rings.jobs);
        happenings.append(&mut wanted(&rings.rest));
        happenings.order_by_key(|(cursor, _)| *cursor);
        let mut next = end;
        if after.is_none() {
            happenings.drain(..happenings.len().saturating_sub(limit));
        } else if happenings.len() >= limit {
            happenings.truncate(limit);
            next = happenings.last().map_or(end, |(cursor, _)| *cursor);
        }
        for (_, event) in &mut happenings {
            if let EventKind::Led { term } = event.what
                && let Some(leader) = rings.leaders.get(&term)
            {
                let text = format!("controller {leader} became the leader in term {term}");
                event.what = EventKind::Other(Note::new("LEADER", text));
            }
        }
        let has_gap = after.is_some_and(|after| after < rings.from);
        EventBatch {
            happenings,
            next,
            complete_after: rings.from,
            known_since: rings.since,
            has_gap,
        }
    }

    /// Returns the cursor after which the buffer holds every event.
    pub fn complete_after(&self) -> EventCursor {
        self.rings.lock().from
    }

    pub fn watch(&self) -> watch::Receiver<u64> {
        self.latest.subscribe()
    }
}

impl Rings {
    fn delete_output(&mut self, job: JobId) {
        for (_, event) in self.jobs.iter_mut().rev().filter(|(_, it)| it.what.job() == Some(job)) {
            if let EventKind::Ended { ending, .. } = &mut event.what {
                ending.message = None;
            } else if let EventKind::Submitted { .. } = event.what {
                break;
            }
        }
    }

    fn add(&mut self, cursor: EventCursor, event: ClusterEvent) {
        if let EventKind::Other(Note { event: Note::DATA_DELETED, job: Some(job), .. }) = event.what
        {
            self.delete_output(job);
        }
        let (ring, limit) = match event.what {
            EventKind::Submitted { .. }
            | EventKind::Started { .. }
            | EventKind::Ended { .. }
            | EventKind::Finished { .. } => (&mut self.jobs, MAX_JOB_EVENTS),
            EventKind::Led { .. } | EventKind::Other(_) => (&mut self.rest, MAX_OTHER_EVENTS),
        };
        if ring.len() == limit
            && let Some((lost_cursor, lost)) = ring.pop_front()
        {
            self.since = self.since.max(lost.at);
            self.from = self.from.max(lost_cursor);
        }
        ring.push_back((cursor, event));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use drigs_core::model::{JobId, UserName};

    fn job(id: u64) -> ClusterEvent {
        let (job, name, user) = (JobId(id), String::new(), UserName::from("ada"));
        let what = EventKind::Submitted { job, name, user, tasks: 1 };
        ClusterEvent { at: Timestamp(id), user: None, what }
    }

    fn other(at: u64) -> ClusterEvent {
        ClusterEvent {
            at: Timestamp(at),
            user: None,
            what: EventKind::Other(Note::new("QUEUE", "")),
        }
    }

    fn times(page: &EventBatch) -> Vec<u64> {
        page.happenings.iter().map(|(_, it)| it.at.0).collect()
    }

    #[test]
    fn pagination_returns_each_event_once_in_order() {
        let buffer = EventBuffer::new(0, 1, Timestamp(1));
        buffer.add(5, 1, Timestamp(1), vec![job(2), other(3), job(4)]);
        buffer.add(6, 1, Timestamp(5), vec![other(5)]);
        let latest = buffer.read(None, 2, |_| true);
        assert_eq!((times(&latest), latest.next), (vec![4, 5], (6, 0)));
        let (mut after, mut seen) = ((0, 0), Vec::new());
        // No event has log index 0, so the cursor (0, 0) precedes all events.
        loop {
            let page = buffer.read(Some(after), 2, |_| true);
            if page.happenings.is_empty() {
                break;
            }
            seen.extend(times(&page));
            after = page.next;
        }
        assert_eq!(seen, [2, 3, 4, 5]);
        let queues = |it: &ClusterEvent| it.what.event() == "QUEUE";
        let filtered = buffer.read(Some((0, 0)), 10, queues);
        assert_eq!((times(&filtered), filtered.next), (vec![3, 5], (6, 0)));
    }

    #[test]
    fn job_events_do_not_evict_other_events() {
        let buffer = EventBuffer::new(0, 1, Timestamp(1));
        buffer.add(1, 1, Timestamp(1), vec![other(1)]);
        let jobs = (0..MAX_JOB_EVENTS as u64 + 5).map(|id| job(id + 10));
        buffer.add(2, 1, Timestamp(1), jobs.collect());
        let page = buffer.read(None, usize::MAX, |_| true);
        assert_eq!(page.happenings.len(), MAX_JOB_EVENTS + 1);
        assert_eq!(page.happenings[0].1.at, Timestamp(1));
        assert_eq!(page.known_since, Timestamp(14), "the fifth job is the last one evicted");
    }

    #[test]
    fn a_new_leader_is_named_once_it_is_known() {
        let buffer = EventBuffer::new(0, 1, Timestamp(1));
        buffer.add(7, 2, Timestamp(9), Vec::new());
        let text = || buffer.read(None, 9, |_| true).happenings[0].1.what.to_string();
        assert_eq!(text(), "new leader elected in term 2");
        buffer.note_leader(2, 3);
        assert_eq!(text(), "controller 3 became the leader in term 2");
    }

    #[test]
    fn missed_events_are_reported_as_a_gap() {
        let buffer = EventBuffer::new(7, 1, Timestamp(1));
        let gap = |after| {
            let page = buffer.read(after, 10, |_| true);
            (page.has_gap, page.next)
        };
        assert_eq!(gap(None), (false, end_of_entry(7)), "a read without a cursor has no gap");
        assert_eq!(gap(Some((6, 3))), (true, end_of_entry(7)));
        assert!(gap(Some((7, 0))).0, "entry 7 may have had more events");
        assert_eq!(gap(Some(end_of_entry(7))), (false, end_of_entry(7)));
        buffer.add(8, 1, Timestamp(2), Vec::new());
        assert_eq!(gap(Some(end_of_entry(7))), (false, (8, 0)), "the entry produced no events");
        buffer.skip(20, 1, Timestamp(3));
        assert_eq!(gap(Some((8, 0))), (true, end_of_entry(20)));
        let jobs = (0..=MAX_JOB_EVENTS as u64).map(job);
        buffer.add(21, 1, Timestamp(4), jobs.collect());
        assert!(gap(Some(end_of_entry(20))).0, "the first job was evicted");
        assert!(!gap(Some((21, 0))).0);
    }
}
