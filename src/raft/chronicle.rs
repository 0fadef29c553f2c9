//! In-memory buffer of recent cluster events. Events derive from the Raft log, so they are the same on every controller.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Mutex, MutexGuard, PoisonError},
};

use tokio::sync::watch;

use crate::model::{ClusterEvent, Note, Timestamp, EventKind};
use crate::raft::{NodeId, types::Membership};

/// Position of an event: the index of its log entry, and its number within that entry.
pub type Place = (u64, u32);

#[derive(Debug)]
pub struct Chronicle {
    book: Mutex<Book>,
    /// Index of the latest log entry that produced events.
    latest: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct Book {
    /// Job and task events, buffered separately so that their volume cannot evict the rarer cluster events.
    jobs: VecDeque<(Place, ClusterEvent)>,
    rest: VecDeque<(Place, ClusterEvent)>,
    /// Position after which no event is missing. `since` is the corresponding time.
    from: Place,
    since: Timestamp,
    /// Position of the latest applied log entry or event.
    end: Place,
    term: u64,
    leaders: BTreeMap<u64, NodeId>,
}

/// One page of events read from the buffer.
#[derive(Debug)]
pub struct Told {
    pub happenings: Vec<(Place, ClusterEvent)>,
    /// Cursor from which to read the next page.
    pub next: Place,
    pub known_since: Timestamp,
    /// Whether events after the requested cursor may be missing from the buffer.
    pub has_gap: bool,
}

const MOST_OF_JOBS: usize = 32_768;
const MOST_OF_THE_REST: usize = 8_192;
const MOST_LEADERS: usize = 1_024;

impl Chronicle {
    /// Creates an empty event buffer that starts after log entry `index`.
    pub fn new(index: u64, term: u64, now: Timestamp) -> Chronicle {
        let from = (index, 0);
        let book = Book { from, since: now, end: from, term, ..Book::default() };
        Chronicle { book: Mutex::new(book), latest: watch::Sender::new(0) }
    }

    /// Appends the events of log entry `index`, preceded by a leader change if `term` is new.
    pub fn add(&self, index: u64, term: u64, now: Timestamp, told: Vec<ClusterEvent>) {
        let mut book = self.book();
        let led = (term > book.term).then_some(ClusterEvent {
            at: now,
            user: None,
            what: EventKind::Led { term },
        });
        book.term = book.term.max(term);
        book.end = (index, 0);
        // Skip the entries that bootstrap a cluster, since cluster time is not set yet.
        if (led.is_none() && told.is_empty()) || now == Timestamp(0) {
            return;
        }
        for (number, happening) in (0..).zip(led.into_iter().chain(told)) {
            book.end = (index, number);
            book.add((index, number), happening);
        }
        drop(book);
        self.latest.send_replace(index);
    }

    /// Clears the buffer after a snapshot is installed, because the events that the snapshot covers are unknown.
    pub fn skip(&self, index: u64, term: u64, now: Timestamp) {
        let mut book = self.book();
        let leaders = std::mem::take(&mut book.leaders);
        let from = (index, 0);
        *book = Book { from, since: now, end: from, term, leaders, ..Book::default() };
    }

    pub fn note_leader(&self, term: u64, leader: NodeId) {
        let leaders = &mut self.book().leaders;
        leaders.insert(term, leader);
        if leaders.len() > MOST_LEADERS {
            leaders.pop_first();
        }
    }

    /// Returns the first `limit` matching events after the cursor `after`, or the latest `limit` without a cursor.
    pub fn read(
        &self,
        after: Option<Place>,
        most: usize,
        is_wanted: impl Fn(&ClusterEvent) -> bool,
    ) -> Told {
        let book = self.book();
        let end = book.end.max(after.unwrap_or_default());
        let from = |ring: &VecDeque<(Place, ClusterEvent)>| {
            after.map_or(0, |after| ring.partition_point(|(place, _)| *place <= after))
        };
        let wanted = |ring: &VecDeque<(Place, ClusterEvent)>| {
            let found = ring.range(from(ring)..).filter(|(_, it)| is_wanted(it));
            match after {
                Some(_) => found.take(most).cloned().collect::<Vec<_>>(),
                None => found.rev().take(most).cloned().collect(),
            }
        };
        let mut happenings = [wanted(&book.jobs), wanted(&book.rest)].concat();
        happenings.sort_by_key(|(place, _)| *place);
        let mut next = end;
        if happenings.len() > most {
            match after {
                Some(_) => {
                    happenings.truncate(most);
                    next = happenings.last().map_or(end, |(place, _)| *place);
                }
                None => _ = happenings.drain(..happenings.len() - most),
            }
        } else if after.is_some() && happenings.len() == most {
            next = happenings.last().map_or(end, |(place, _)| *place);
        }
        for (_, happening) in &mut happenings {
            if let EventKind::Led { term } = happening.what
                && let Some(leader) = book.leaders.get(&term)
            {
                let text = format!("controller {leader} became the leader in term {term}");
                happening.what = EventKind::Other(Note::new("LEADER", text));
            }
        }
        let has_gap = after.is_some_and(|after| after < book.from);
        Told { happenings, next, known_since: book.since, has_gap }
    }

    pub fn watch(&self) -> watch::Receiver<u64> {
        self.latest.subscribe()
    }

    fn book(&self) -> MutexGuard<'_, Book> {
        self.book.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Book {
    fn add(&mut self, place: Place, happening: ClusterEvent) {
        let (ring, most) = match happening.what {
            EventKind::Submitted { .. }
            | EventKind::Started { .. }
            | EventKind::Ended { .. }
            | EventKind::Finished { .. } => (&mut self.jobs, MOST_OF_JOBS),
            EventKind::Led { .. } | EventKind::Other(_) => (&mut self.rest, MOST_OF_THE_REST),
        };
        if ring.len() == most
            && let Some((place_lost, lost)) = ring.pop_front()
        {
            self.since = self.since.max(lost.at);
            self.from = self.from.max(place_lost);
        }
        ring.push_back((place, happening));
    }
}

/// Returns the events that describe a change of the controller membership.
pub fn changes(before: &Membership, after: &Membership, now: Timestamp) -> Vec<ClusterEvent> {
    // During joint consensus, the first configuration holds the old voters.
    let voters =
        |members: &Membership| members.get_joint_config().first().cloned().unwrap_or_default();
    let mut texts = Vec::new();
    for (id, node) in after.nodes() {
        match before.get_node(id) {
            None => texts.push(format!("controller {id} at {} was added", node.addr)),
            Some(old) if old.addr != node.addr => {
                texts.push(format!("controller {id} has moved to {}", node.addr));
            }
            Some(_) => {}
        }
    }
    let gone = before.nodes().filter(|(id, _)| after.get_node(id).is_none());
    texts.extend(gone.map(|(id, _)| format!("controller {id} was removed")));
    if after.get_joint_config().len() == 1 && voters(before) != voters(after) {
        let voters: Vec<String> = voters(after).iter().map(u64::to_string).collect();
        texts.push(format!("voting controllers: {}", voters.join(", ")));
    }
    let happening =
        |text| ClusterEvent { at: now, user: None, what: EventKind::Other(Note::new("MEMBERS", text)) };
    texts.into_iter().map(happening).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{JobId, UserName};

    fn job(id: u64) -> ClusterEvent {
        let (job, name, user) = (JobId(id), String::new(), UserName::from("ada"));
        let what = EventKind::Submitted { job, name, user, tasks: 1 };
        ClusterEvent { at: Timestamp(id), user: None, what }
    }

    fn other(at: u64) -> ClusterEvent {
        ClusterEvent { at: Timestamp(at), user: None, what: EventKind::Other(Note::new("QUEUE", "")) }
    }

    fn times(told: &Told) -> Vec<u64> {
        told.happenings.iter().map(|(_, it)| it.at.0).collect()
    }

    #[test]
    fn what_is_read_page_by_page_is_told_once_and_in_order() {
        let chronicle = Chronicle::new(0, 1, Timestamp(1));
        chronicle.add(5, 1, Timestamp(1), vec![job(2), other(3), job(4)]);
        chronicle.add(6, 1, Timestamp(5), vec![other(5)]);
        let latest = chronicle.read(None, 2, |_| true);
        assert_eq!((times(&latest), latest.next), (vec![4, 5], (6, 0)));
        let (mut after, mut seen) = ((0, 0), Vec::new());
        // No event has log index 0, so the cursor (0, 0) precedes all events.
        loop {
            let page = chronicle.read(Some(after), 2, |_| true);
            if page.happenings.is_empty() {
                break;
            }
            seen.extend(times(&page));
            after = page.next;
        }
        assert_eq!(seen, [2, 3, 4, 5]);
        let queues = |it: &ClusterEvent| it.what.event() == "QUEUE";
        let filtered = chronicle.read(Some((0, 0)), 10, queues);
        assert_eq!((times(&filtered), filtered.next), (vec![3, 5], (6, 0)));
    }

    #[test]
    fn many_jobs_do_not_crowd_out_the_rest() {
        let chronicle = Chronicle::new(0, 1, Timestamp(1));
        chronicle.add(1, 1, Timestamp(1), vec![other(1)]);
        let jobs = (0..MOST_OF_JOBS as u64 + 5).map(|id| job(id + 10));
        chronicle.add(2, 1, Timestamp(1), jobs.collect());
        let told = chronicle.read(None, usize::MAX, |_| true);
        assert_eq!(told.happenings.len(), MOST_OF_JOBS + 1);
        assert_eq!(told.happenings[0].1.at, Timestamp(1));
        assert_eq!(told.known_since, Timestamp(14), "the fifth job is the last one evicted");
    }

    #[test]
    fn a_new_leader_is_named_once_it_is_known() {
        let chronicle = Chronicle::new(0, 1, Timestamp(1));
        chronicle.add(7, 2, Timestamp(9), Vec::new());
        let text = || chronicle.read(None, 9, |_| true).happenings[0].1.what.to_string();
        assert_eq!(text(), "new leader elected in term 2");
        chronicle.note_leader(2, 3);
        assert_eq!(text(), "controller 3 became the leader in term 2");
    }

    #[test]
    fn whoever_missed_something_hears_of_it() {
        let chronicle = Chronicle::new(7, 1, Timestamp(1));
        let gap = |after| {
            let told = chronicle.read(after, 10, |_| true);
            (told.has_gap, told.next)
        };
        assert_eq!(gap(None), (false, (7, 0)), "a read without a cursor has no gap");
        assert_eq!(gap(Some((6, 3))), (true, (7, 0)));
        assert_eq!(gap(Some((7, 0))), (false, (7, 0)));
        chronicle.add(8, 1, Timestamp(2), Vec::new());
        assert_eq!(gap(Some((7, 0))), (false, (8, 0)), "the entry produced no events");
        chronicle.skip(20, 1, Timestamp(3));
        assert_eq!(gap(Some((8, 0))), (true, (20, 0)));
        let jobs = (0..=MOST_OF_JOBS as u64).map(job);
        chronicle.add(21, 1, Timestamp(4), jobs.collect());
        assert!(gap(Some((20, 0))).0, "the first job was evicted");
        assert!(!gap(Some((21, 0))).0);
    }
}
