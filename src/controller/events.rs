//! Serves `drigs events` by combining events from the replicated log with each controller's audit records.

use std::time::Duration;

use tokio::time::Instant;

use crate::controller::local::Local;
use crate::model::{Happening, Timestamp, What};
use crate::raft::NodeId;
use crate::rpc::{
    api::{Consistency, EventCursor, EventFilter, EventPage, EventView, TargetRef},
    audit::Audited,
};

/// Maximum duration of one long poll.
const MOST_PATIENCE: Duration = Duration::from_secs(30);

impl Local {
    /// Returns as soon as an event matches, or with an empty page at the filter's timeout.
    pub(super) async fn tell_events(
        &self,
        mut filter: EventFilter,
        consistency: Consistency,
    ) -> EventPage {
        let deadline = Instant::now() + filter.patience.min(MOST_PATIENCE);
        let mut happenings = self.raft.chronicle().watch();
        let mut asked = self.book.watch();
        loop {
            happenings.mark_unchanged();
            asked.mark_unchanged();
            let page = self.look_at_events(&filter, consistency);
            if !page.events.is_empty() {
                return page;
            }
            let more = async {
                tokio::select! {
                    changed = happenings.changed(), if !filter.own => changed.is_ok(),
                    changed = asked.changed() => changed.is_ok(),
                }
            };
            if !matches!(tokio::time::timeout_at(deadline, more).await, Ok(true)) {
                return page;
            }
            // Do not scan the events that did not match again.
            filter.after = Some(page.next);
        }
    }

    /// Describes who cancelled `target`, if the event is still buffered. The state does not record the user.
    pub(super) fn who_cancelled(&self, target: TargetRef) -> Option<String> {
        let job = target.job();
        let whole = format!("job {job} ");
        let meant = match target {
            TargetRef::Job(_) => String::new(),
            TargetRef::Task(task) => format!("task {task} "),
        };
        let is_it = |it: &Happening| match &it.what {
            What::Other(note) if note.event == "CANCEL" && note.job == Some(job) => {
                note.text.starts_with(&whole) || note.text.starts_with(&meant)
            }
            _ => false,
        };
        let (_, last) = self.raft.chronicle().read(None, 1, is_it).happenings.pop()?;
        let ago = self.clock.now().since(last.at);
        Some(format!("cancelled by {} {ago} ago", last.what.by()?))
    }

    fn look_at_events(&self, filter: &EventFilter, consistency: Consistency) -> EventPage {
        let (id, most) = (self.raft.id(), filter.limit.clamp(1, 10_000) as usize);
        let after = filter.after.clone();
        // After a linearizable read, a cursor beyond the log must come from another history, such as before a restore.
        let applied = self.raft.read_at(|_| ()).1.index;
        let is_strange = consistency == Consistency::Linearizable
            && after.as_ref().is_some_and(|after| after.log.0 > applied);
        let place = after.as_ref().map(|after| if is_strange { (0, 0) } else { after.log });
        let told = match filter.own {
            true => None,
            false => Some(self.raft.chronicle().read(place, most, |it| filter.wants(it))),
        };
        // If the cursor has no entry for this controller, skip its old records instead of delivering them late.
        let told_to = |after: &EventCursor| after.own.get(&id).copied();
        let number =
            after.as_ref().map(|after| told_to(after).unwrap_or_else(|| self.book.latest()));
        let latest = self.book.latest();
        let asked = self.book.read(number, most, |it| filter.wants_to_know(it));
        let last = asked.last().map_or(0, |it| it.number);
        let mut next = after.unwrap_or_default();
        // Advance the cursor past the records that did not match.
        let number = if asked.len() == most { last } else { last.max(latest) };
        next.own.insert(id, number);
        let mut page = EventPage { answered_by: id, next, ..EventPage::default() };
        if let Some(told) = told {
            page.next.log = told.next;
            page.known_since_at = told.known_since;
            page.events.extend((told.has_gap || is_strange).then(|| gap(told.known_since)));
            page.events.extend(told.happenings.into_iter().map(|(_, it)| view(it)));
        }
        page.events.extend(asked.into_iter().map(asked_view));
        // The stable sort keeps log order for events with the same time.
        page.events.sort_by_key(|event| event.happened_at);
        page
    }
}

impl EventFilter {
    fn wants(&self, happening: &Happening) -> bool {
        let Happening { at, user, what } = happening;
        let is = |wanted: &String, name: Option<&str>| name == Some(wanted.as_str());
        self.since.is_none_or(|since| *at >= since)
            && self.job.is_none_or(|job| what.job() == Some(job))
            && !(self.no_jobs && what.job().is_some())
            && self.worker.as_ref().is_none_or(|worker| {
                what.workers().iter().any(|name| name.as_str() == worker.as_str())
            })
            && self.user.as_ref().is_none_or(|wanted| {
                is(wanted, user.as_ref().map(|it| it.as_str()))
                    || is(wanted, what.by().map(|it| it.as_str()))
            })
    }

    fn wants_to_know(&self, asked: &Audited) -> bool {
        self.since.is_none_or(|since| asked.at >= since)
            && self.job.is_none_or(|job| asked.job().map(TargetRef::job) == Some(job))
            && !(self.no_jobs && asked.job().is_some())
            && self.worker.as_ref().is_none_or(|worker| asked.on == *worker)
            && self.user.as_ref().is_none_or(|wanted| {
                asked.user.as_ref().is_some_and(|user| user.as_str() == wanted)
            })
    }
}

/// Returns the event that tells a following client that it has missed events.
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

fn view(happening: Happening) -> EventView {
    let Happening { at, user, what } = happening;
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

fn asked_view(asked: Audited) -> EventView {
    let text = match &asked.denied {
        Some(why) => format!("{asked}: {why}"),
        None => asked.to_string(),
    };
    let is_worker = asked.what.ends_with(" workers") && !asked.on.is_empty();
    EventView {
        happened_at: asked.at,
        event: String::from(if asked.denied.is_some() { "DENIED" } else { "ASKED" }),
        job_id: asked.job().map(TargetRef::job),
        workers: Vec::from_iter(is_worker.then(|| asked.on.clone())),
        by: Some(asked.who),
        user: None,
        text,
    }
}

/// Merges the audit records of other controllers into `page`. `limit` is set for a request without a cursor. Older events are
/// then added from the controller with the longest history, as the leader may have just restarted, and only the latest `limit`
/// events are kept.
pub fn merge(page: &mut EventPage, others: Vec<(NodeId, EventPage)>, most: Option<usize>) {
    let mut remembers_most: Option<(Timestamp, Vec<EventView>)> = None;
    for (id, other) in others {
        page.next.own.extend(other.next.own.get(&id).map(|number| (id, *number)));
        let is_own = |event: &EventView| matches!(&*event.event, "ASKED" | "DENIED");
        let (asked, told) = other.events.into_iter().partition(is_own);
        page.events.extend(asked);
        let best = remembers_most.as_ref().map_or(page.known_since_at, |(since, _)| *since);
        if most.is_some() && other.known_since_at < best {
            remembers_most = Some((other.known_since_at, told));
        }
    }
    if let Some((since, mut told)) = remembers_most {
        // Both controllers may have the events at exactly the boundary time.
        let is_new = |event: &EventView| {
            event.happened_at < page.known_since_at
                || (event.happened_at == page.known_since_at && !page.events.contains(event))
        };
        told.retain(is_new);
        page.events.extend(told);
        page.known_since_at = since;
    }
    page.events.sort_by_key(|event| event.happened_at);
    if let Some(most) = most {
        page.events.drain(..page.events.len().saturating_sub(most));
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

    fn merged(most: usize) -> String {
        let mut page = page(1, 50, &[(50, "STARTED"), (60, "COMPLETED"), (61, "ASKED")]);
        let at_50 = page.events[0].clone();
        let mut second = self::page(2, 20, &[(30, "SUBMITTED"), (50, "QUEUE"), (60, "COMPLETED")]);
        second.events.insert(2, at_50);
        let third = self::page(3, 40, &[(45, "HOLD"), (55, "DENIED")]);
        merge(&mut page, vec![(2, second), (3, third)], Some(most));
        let line = |it: &EventView| format!("{} {} {}\n", it.happened_at.0, it.event, it.text);
        let told: String = page.events.iter().map(line).collect();
        format!("known since {}\n{told}", page.known_since_at.0)
    }

    #[test]
    fn who_remembers_most_tells_what_was_before_the_leader_started() {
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
