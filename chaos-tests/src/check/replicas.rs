//! Checks that the replicas agree on state hashes, log entries and leaders.

use std::collections::BTreeMap;

use super::facts::{Facts, Minimums, Violation};
use crate::history::{Committed, HistoryEvent, Node};

const NAME: &str = "replicas";

pub fn check(facts: &Facts, _: &Minimums) -> Vec<Violation> {
    let mut violations = hashes(facts);
    violations.extend(leaders(facts));
    violations.extend(logs(facts));
    violations.extend(final_states(facts));
    violations
}

/// Checks that replicas with the same applied index have the same state hash.
fn hashes(facts: &Facts) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut first: BTreeMap<u64, (String, String)> = BTreeMap::new();
    let healths = facts.run.history.iter().filter_map(|record| match &record.what {
        HistoryEvent::Health { applied, hash: Some(hash), node, .. } => {
            let evidence = format!("controller {node} at {}: {hash} after {applied}", record.at);
            Some((*applied, hash.clone(), evidence))
        }
        _ => None,
    });
    let at_end = facts.run.end.replicas.iter().map(|(node, replica)| {
        let evidence =
            format!("controller {node} at the end: {} after {}", replica.hash, replica.applied);
        (replica.applied, replica.hash.clone(), evidence)
    });
    for (applied, hash, evidence) in healths.chain(at_end) {
        let (known, by) = first.entry(applied).or_insert_with(|| (hash.clone(), evidence.clone()));
        if *known != hash {
            let message = format!("state hashes differ after entry {applied}");
            violations.push(Violation::new(NAME, message).with(by.clone()).with(evidence));
        }
    }
    violations
}

/// Checks that each term has one leader and that no controller's term decreases.
fn leaders(facts: &Facts) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut leaders: BTreeMap<u64, Node> = BTreeMap::new();
    let mut terms: BTreeMap<Node, u64> = BTreeMap::new();
    for record in &facts.run.history {
        let HistoryEvent::Health { node, role, term, .. } = &record.what else { continue };
        // A backup has the term of its last entry, which can be older than its controller's term.
        if role == "BACKUP" {
            continue;
        }
        let evidence = format!("{record:?}");
        if role == "LEADER" && *leaders.entry(*term).or_insert(*node) != *node {
            let message =
                format!("controllers {} and {node} both led in term {term}", leaders[term]);
            violations.push(Violation::new(NAME, message).with(evidence.clone()));
        }
        let before = terms.insert(*node, *term).unwrap_or_default();
        if before > *term {
            let message = format!("controller {node} went back from term {before} to {term}");
            violations.push(Violation::new(NAME, message).with(evidence));
        }
    }
    violations
}

fn logs(facts: &Facts) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut first: BTreeMap<u64, (Node, &Committed)> = BTreeMap::new();
    for (node, log) in &facts.run.logs {
        for pair in log.windows(2) {
            if pair[1].index != pair[0].index + 1 || pair[1].term < pair[0].term {
                let message =
                    format!("the log of controller {node} is out of order at {}", pair[1].index);
                violations
                    .push(Violation::new(NAME, message).with(show(&pair[0])).with(show(&pair[1])));
            }
        }
        for entry in log {
            let (by, known) = first.entry(entry.index).or_insert((*node, entry));
            // Equal entries usually share their memory, so compare pointers first.
            if !std::ptr::eq(*known, entry.as_ref()) && *known != entry.as_ref() {
                let message =
                    format!("controllers {by} and {node} differ in entry {}", entry.index);
                violations.push(Violation::new(NAME, message).with(show(known)).with(show(entry)));
            }
        }
    }
    let mut expected = 0;
    for index in first.keys() {
        if *index > expected + 1 {
            violations.push(Violation::new(
                NAME,
                format!("no replica has the entries {expected} to {index}"),
            ));
        }
        expected = *index;
    }
    violations
}

fn final_states(facts: &Facts) -> Vec<Violation> {
    let mut violations = Vec::new();
    let replicas = &facts.run.end.replicas;
    let max = replicas.values().map(|it| it.applied).max().unwrap_or_default();
    for (node, replica) in replicas {
        if replica.applied != max {
            let message =
                format!("controller {node} ended at entry {}, others at {max}", replica.applied);
            violations.push(Violation::new(NAME, message));
        }
        // There are more logs than replicas: members that were replaced left theirs.
        let last = facts.run.logs.get(node).and_then(|log| log.last());
        if last.is_none_or(|last| last.index < replica.applied) {
            let last = last.map(|last| last.index);
            let message = format!(
                "controller {node} applied entry {}, but its log ends at {last:?}",
                replica.applied
            );
            violations.push(Violation::new(NAME, message));
        }
    }
    if replicas.is_empty() {
        violations.push(Violation::new(NAME, "no replica's final state was recorded"));
    }
    violations
}

fn show(entry: &Committed) -> String {
    serde_json::to_string(entry).unwrap_or_default()
}
