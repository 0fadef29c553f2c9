//! Checks that no wrong clock, shutdown or late copy takes anything from a small lab. A lab works for minutes, so nothing is due.

use std::collections::{BTreeMap, BTreeSet};

use super::facts::{Facts, Minimums, Violation};
use crate::history::{DataEvent, HistoryEvent, MAX_CLOCK_ERROR, Micros};

const KEPT: &str = "kept data";
const COPIES: &str = "late copies";
const TIME: &str = "cluster time";

/// Checks that everything acknowledged is read again, and always with its latest value.
pub fn kept(facts: &Facts, _: &Minimums) -> Vec<Violation> {
    let mut violations = unchecked(facts, KEPT, None, |it| matches!(it, DataEvent::Read { .. }));
    let (mut stored, mut unread) = (BTreeMap::new(), BTreeSet::new());
    let never_read = |item| Violation::new(KEPT, format!("{item} was never read"));
    for (at, event) in events(facts) {
        match event {
            DataEvent::Stored { item, value } => {
                stored.insert(item, value);
                violations.extend(unread.replace(item).map(never_read));
            }
            DataEvent::Read { item, found } => {
                unread.remove(item);
                let problem = match (stored.get(item), found) {
                    (None, _) => String::from("was never stored"),
                    (_, Err(error)) => format!("is lost: {error}"),
                    (Some(old), Ok(new)) if *old == new => continue,
                    (Some(old), Ok(new)) => {
                        format!("has {:?} in place of {:?}", only_in(new, old), only_in(old, new))
                    }
                };
                violations.push(after_fault(facts, at, KEPT, format!("{item} {problem}")));
            }
            DataEvent::LateCopy { .. } | DataEvent::Time { .. } => {}
        }
    }
    violations.extend(unread.into_iter().map(never_read));
    violations
}

pub fn late_copies(facts: &Facts, _: &Minimums) -> Vec<Violation> {
    let mut violations = unchecked(facts, COPIES, Some("late-copies"), |it| {
        matches!(it, DataEvent::LateCopy { .. })
    });
    for (at, event) in events(facts) {
        if let DataEvent::LateCopy { write, changes } = event
            && !changes.is_empty()
        {
            let message = format!("a late {write} took effect: {}", changes.join(", "));
            violations.push(after_fault(facts, at, COPIES, message));
        }
    }
    violations
}

pub fn time(facts: &Facts, _: &Minimums) -> Vec<Violation> {
    let mut violations = unchecked(facts, TIME, None, |it| matches!(it, DataEvent::Time { .. }));
    for (at, event) in events(facts) {
        if let DataEvent::Time { ahead } = event
            && ahead.abs() > MAX_CLOCK_ERROR
        {
            violations.push(after_fault(
                facts,
                at,
                TIME,
                format!("the cluster's time stays {ahead:+} s off"),
            ));
        }
    }
    violations
}

fn events<'a>(facts: &Facts<'a>) -> impl Iterator<Item = (Micros, &'a DataEvent)> {
    facts.run.history.iter().filter_map(|record| match &record.what {
        HistoryEvent::Data(event) => Some((record.at, event)),
        _ => None,
    })
}

/// Reports the faults, of one `nemesis` or of all, that ended without an event for `checker`.
fn unchecked(
    facts: &Facts,
    checker: &'static str,
    nemesis: Option<&str>,
    is_for: fn(&DataEvent) -> bool,
) -> Vec<Violation> {
    let faults = facts
        .injections
        .iter()
        .filter(|it| !it.is_step() && nemesis.is_none_or(|name| name == it.nemesis));
    faults
        .filter(|it| {
            !events(facts).any(|(at, event)| at >= it.at && Some(at) <= it.healed && is_for(event))
        })
        .map(|it| {
            Violation::new(checker, format!("fault {}, {}, was not checked", it.fault, it.nemesis))
        })
        .collect()
}

fn after_fault(facts: &Facts, at: Micros, checker: &'static str, message: String) -> Violation {
    let fault = facts.injections.iter().rfind(|it| !it.is_step() && it.at <= at);
    let evidence = fault.map(|it| {
        format!(
            "after {} ({}): {}",
            it.nemesis,
            it.target,
            it.evidence.as_deref().unwrap_or_default()
        )
    });
    Violation { checker, message, evidence: Vec::from_iter(evidence) }
}

fn only_in<'a>(text: &'a str, other: &str) -> Vec<&'a str> {
    text.lines().filter(|line| !other.lines().any(|it| it == *line)).collect()
}
