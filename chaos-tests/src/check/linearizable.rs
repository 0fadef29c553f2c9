//! Checks that the calls on each job are linearizable. It uses the search of Wing and Gong ("Testing and verifying concurrent
//! objects", 1993) with Lowe's memoization ("Testing for linearizability", 2017), as Porcupine does. Checking each job separately
//! is enough because linearizability is local (Herlihy and Wing, 1990). Log positions are ignored, so wrong positions cannot hide
//! a violation.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use super::{
    facts::{Facts, Minimums, Violation},
    model::Command,
    record::Call,
};
use crate::history::{Answer, JobSeen, Micros, Op, Outcome};

const NAME: &str = "linearizable";
/// Search limit per job. Exceeding it fails the check as inconclusive.
const MAX_STATES: usize = 300_000;

/// A job's state as visible to clients. Tasks progress independently of calls; reads reveal how far.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    exists: bool,
    held: bool,
    cancelled: bool,
    finished: bool,
    /// Numbers of tasks known to be completed, failed and cancelled.
    ended: [u64; 3],
}

struct Event<'a> {
    call: &'a Call,
    invoked: Micros,
    /// Return time, or `MAX` for a call that may take effect at any later time or never.
    returned: Micros,
    answer: Option<&'a Answer>,
}

pub fn check(facts: &Facts, _: &Minimums) -> Vec<Violation> {
    let mut by_job = by_job(facts);
    add_repeated(facts, &mut by_job);
    let mut violations = Vec::new();
    for (job, mut events) in by_job {
        events.sort_by_key(|event| (event.invoked, event.call.id));
        let Some(reason) = search(&events) else { continue };
        let violation = Violation::new(NAME, format!("job {job}: {reason}"));
        violations
            .push(events.iter().map(|event| event.call.show()).fold(violation, Violation::with));
    }
    violations
}

/// Groups calls by job. A submission belongs to the job of its key, even if only another call learned the job's id.
fn by_job<'a>(facts: &'a Facts) -> BTreeMap<u64, Vec<Event<'a>>> {
    let mut keys: BTreeMap<&str, u64> = BTreeMap::new();
    for call in &facts.calls {
        if let (Op::Submit { key, .. }, Some((_, _, Answer::Submitted { job }))) =
            (&call.op, call.done())
        {
            keys.entry(key).or_insert(*job);
        }
    }
    for (id, job) in &facts.model.jobs {
        keys.entry(&job.key).or_insert(*id);
    }
    let mut by_job: BTreeMap<u64, Vec<Event>> = BTreeMap::new();
    for call in &facts.calls {
        let job = match &call.op {
            Op::Submit { key, .. } => keys.get(key.as_str()).copied(),
            Op::Read { stale: true, .. } => None,
            Op::Read { job, .. } | Op::Cancel { job } | Op::Hold { job } | Op::Release { job } => {
                Some(*job)
            }
        };
        let was_refused = matches!(call.returned, Some((_, Outcome::Refused { .. })));
        let Some(job) = job.filter(|_| !was_refused) else { continue };
        let done = call.done();
        if done.is_none() && call.is_read() {
            continue;
        }
        let returned = done.map_or(Micros::MAX, |(at, ..)| at);
        let answer = done.map(|(_, _, answer)| answer);
        by_job.entry(job).or_default().push(Event {
            call,
            invoked: call.invoked,
            returned,
            answer,
        });
    }
    by_job
}

/// Adds events for automatic retries, through which a call without a key can take effect more than once. Each command in the log
/// beyond the number of calls allows one extra effect at any later time.
fn add_repeated<'a>(facts: &'a Facts, by_job: &mut BTreeMap<u64, Vec<Event<'a>>>) {
    let mut commands: BTreeMap<(u64, &str), usize> = BTreeMap::new();
    let mut keys = BTreeSet::new();
    for command in facts.batches.values().flat_map(|batch| &batch.commands) {
        if matches!(command.unkeyed(), Command::Once { key, .. } if !keys.insert(key)) {
            continue;
        }
        let key = match command.inner() {
            Command::HoldJob { job } => (*job, "hold"),
            Command::ReleaseJob { job } => (*job, "release"),
            Command::CancelTasks { target } => (target.job(), "cancel"),
            _ => continue,
        };
        *commands.entry(key).or_default() += 1;
    }
    for ((job, kind), count) in commands {
        let Some(events) = by_job.get_mut(&job) else { continue };
        let of_kind = |event: &&Event| match event.call.op {
            Op::Hold { .. } => kind == "hold",
            Op::Release { .. } => kind == "release",
            Op::Cancel { .. } => kind == "cancel",
            Op::Submit { .. } | Op::Read { .. } => false,
        };
        let calls: Vec<&Call> = events.iter().filter(of_kind).map(|event| event.call).collect();
        let Some(first) = calls.iter().min_by_key(|call| call.invoked) else { continue };
        for _ in calls.len()..count {
            let (invoked, returned) = (first.invoked, Micros::MAX);
            events.push(Event { call: first, invoked, returned, answer: None });
        }
    }
}

/// Searches for a valid order of the events. Returns the reason if it finds none.
fn search(events: &[Event]) -> Option<String> {
    let mut visited: HashSet<(Vec<u64>, State)> = HashSet::new();
    let mut stack = vec![(vec![0_u64; events.len().div_ceil(64)], State::default())];
    let has = |done: &[u64], number: usize| done[number / 64] & (1 << (number % 64)) != 0;
    let mut deepest = 0;
    while let Some((done, state)) = stack.pop() {
        let is_left = |number: &usize| !has(&done, *number);
        let left = || (0..events.len()).filter(is_left);
        // The next event must have been invoked before any remaining event returned.
        let until = left().map(|number| events[number].returned).min()?;
        if until == Micros::MAX {
            return None;
        }
        deepest = deepest.max(events.len() - left().count());
        for number in left().take_while(|number| events[*number].invoked <= until) {
            for next in next_states(&state, &events[number]) {
                let mut done = done.clone();
                done[number / 64] |= 1 << (number % 64);
                if visited.insert((done.clone(), next.clone())) {
                    stack.push((done, next));
                }
            }
        }
        if visited.len() > MAX_STATES {
            return Some(format!("inconclusive after {MAX_STATES} states"));
        }
    }
    Some(format!(
        "no order of its {} calls explains their responses; the longest valid prefix has {deepest}",
        events.len()
    ))
}

/// Returns the states that `event` can lead to, or none if it is invalid in `state`.
fn next_states(state: &State, event: &Event) -> Vec<State> {
    let state = state.clone();
    let is_active = state.exists && !state.finished;
    match (&event.call.op, event.answer) {
        (Op::Submit { .. }, _) => vec![State { exists: true, ..state }],
        (Op::Hold { .. }, _) if is_active => vec![State { held: true, ..state }],
        (Op::Release { .. }, _) if is_active => vec![State { held: false, ..state }],
        (Op::Cancel { .. }, _) if is_active => vec![State { cancelled: true, ..state }],
        (Op::Hold { .. } | Op::Release { .. } | Op::Cancel { .. }, _) => Vec::new(),
        (Op::Read { .. }, Some(Answer::Missing)) if !state.exists => vec![state],
        (Op::Read { .. }, Some(Answer::Job(seen))) => read(state, seen).into_iter().collect(),
        (Op::Read { .. }, _) => Vec::new(),
    }
}

fn read(state: State, seen: &JobSeen) -> Option<State> {
    let count = |phase: &str| seen.tasks.get(phase).copied().unwrap_or_default();
    let ended = ["COMPLETED", "FAILED", "CANCELLED"].map(count);
    let finished = ended.iter().sum::<u64>() == seen.tasks.values().sum::<u64>();
    let may_wait: BTreeSet<&str> = BTreeSet::from(["PENDING", "QUEUED"]);
    let waits = seen.tasks.keys().any(|phase| may_wait.contains(phase.as_str()));
    let is_monotonic = state.ended.iter().zip(&ended).all(|(before, now)| before <= now);
    let held = if finished { false } else { state.held };
    let fits = state.exists
        && is_monotonic
        && seen.held == held
        && (finished || !state.finished)
        // A cancelled job has no waiting tasks.
        && !(state.cancelled && waits);
    fits.then_some(State { held, finished, ended, ..state })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses lines of `operation invoked [returned]`. `queued`, `held`, `over` and `none` are reads with that result.
    fn calls(text: &str) -> Vec<Call> {
        let call = |(id, line): (usize, &str)| {
            let words: Vec<&str> = line.split_whitespace().collect();
            let job = 1;
            let (key, name) = (String::from("k"), String::from("n"));
            let seen = |held, phase: &str| {
                let tasks = BTreeMap::from([(phase.to_owned(), 1)]);
                Answer::Job(JobSeen { job, name: String::from("n"), held, tasks })
            };
            let (op, answer) = match words[0] {
                "submit" => (Op::Submit { key, name, tasks: 1 }, Answer::Submitted { job }),
                "hold" => (Op::Hold { job }, Answer::Acted),
                "release" => (Op::Release { job }, Answer::Acted),
                "cancel" => (Op::Cancel { job }, Answer::Acted),
                "held" => (Op::Read { job, stale: false }, seen(true, "PENDING")),
                "over" => (Op::Read { job, stale: false }, seen(false, "COMPLETED")),
                "none" => (Op::Read { job, stale: false }, Answer::Missing),
                _ => (Op::Read { job, stale: false }, seen(false, "QUEUED")),
            };
            let at = crate::history::Position { index: 1, term: 1, node: 1 };
            let done = |returned: &str| (returned.parse().unwrap(), Outcome::Done { at, answer });
            let returned = words.get(2).copied().map(done);
            Call { id: id as u64, client: 1, op, invoked: words[1].parse().unwrap(), returned }
        };
        text.lines().enumerate().map(call).collect()
    }

    fn is_legal(text: &str) -> bool {
        let calls = calls(text);
        let event = |call| {
            let done = Call::done(call);
            let returned = done.map_or(Micros::MAX, |(at, ..)| at);
            Event {
                call,
                invoked: call.invoked,
                returned,
                answer: done.map(|(_, _, answer)| answer),
            }
        };
        let events: Vec<Event> = calls.iter().map(event).collect();
        search(&events).is_none()
    }

    #[test]
    fn accepts_exactly_the_linearizable_histories() {
        let cases = [
            ("submit 1 2\nqueued 3 4", true),
            ("none 1 2\nsubmit 3 4\nqueued 5 6", true),
            ("submit 1 2\nnone 3 4", false),
            ("submit 1 5\nnone 2 4", true),
            ("submit 1 2\nhold 3 9\nqueued 4 5\nheld 6 7", true),
            ("submit 1 2\nhold 3 9\nheld 4 5\nqueued 6 7", false),
            ("submit 1 2\nhold 3\nqueued 5 6\nheld 7 8", true),
            ("submit 1 2\nhold 3\nheld 5 6\nqueued 7 8", false),
            ("submit 1 2\nhold 3 4\nrelease 5 6\nheld 7 8", false),
            ("submit 1 2\nover 3 4\nqueued 5 6", false),
            ("submit 1 2\nover 3 4\nhold 5 6", false),
            ("submit 1 2\nhold 3 4\nover 5 6", true),
            ("submit 1 2\ncancel 3 4\nqueued 5 6", false),
            ("submit 1 2\ncancel 3 8\nqueued 4 6", true),
            ("queued 1 2", false),
            ("submit 1\nqueued 2 3", true),
        ];
        for (text, legal) in cases {
            assert_eq!(is_legal(text), legal, "{text}");
        }
    }

    #[test]
    fn search_beyond_the_limit_is_inconclusive() {
        let many: Vec<String> =
            (0..60).map(|at| format!("{} {at} 100", ["hold", "release"][at % 2])).collect();
        let text = format!("submit 0 1\n{}\nnone 200 201", many.join("\n"));
        let calls = calls(&text);
        let event = |call| {
            let done = Call::done(call);
            Event {
                call,
                invoked: call.invoked,
                returned: done.unwrap().0,
                answer: done.map(|it| it.2),
            }
        };
        let events: Vec<Event> = calls.iter().map(event).collect();
        assert!(search(&events).unwrap().starts_with("inconclusive"));
    }
}
