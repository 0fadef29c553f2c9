//! Checks that the replicas agree on state hashes, log entries and leaders.

use std::collections::BTreeMap;

use super::{Facts, Fault, Least};
use crate::history::{Committed, Node, What};

const NAME: &str = "replicas";

pub fn check(facts: &Facts, _: &Least) -> Vec<Fault> {
    let mut faults = hashes(facts);
    faults.extend(leaders(facts));
    faults.extend(logs(facts));
    faults.extend(ends(facts));
    faults
}

/// Checks that replicas with the same applied index have the same state hash.
fn hashes(facts: &Facts) -> Vec<Fault> {
    let mut faults = Vec::new();
    let mut first: BTreeMap<u64, (String, String)> = BTreeMap::new();
    let healths = facts.run.history.iter().filter_map(|record| match &record.what {
        What::Health { applied, hash: Some(hash), node, .. } => {
            let said = format!("controller {node} at {}: {hash} after {applied}", record.at);
            Some((*applied, hash.clone(), said))
        }
        _ => None,
    });
    let at_end = facts.run.end.replicas.iter().map(|(node, replica)| {
        let said =
            format!("controller {node} at the end: {} after {}", replica.hash, replica.applied);
        (replica.applied, replica.hash.clone(), said)
    });
    for (applied, hash, said) in healths.chain(at_end) {
        let (known, by) = first.entry(applied).or_insert_with(|| (hash.clone(), said.clone()));
        if *known != hash {
            let what = format!("state hashes differ after entry {applied}");
            faults.push(Fault::new(NAME, what).with(by.clone()).with(said));
        }
    }
    faults
}

/// Checks that each term has one leader and that no controller's term decreases.
fn leaders(facts: &Facts) -> Vec<Fault> {
    let mut faults = Vec::new();
    let mut leaders: BTreeMap<u64, Node> = BTreeMap::new();
    let mut terms: BTreeMap<Node, u64> = BTreeMap::new();
    for record in &facts.run.history {
        let What::Health { node, role, term, .. } = &record.what else { continue };
        // A backup has the term of its last entry, which can be older than its controller's term.
        if role == "BACKUP" {
            continue;
        }
        let said = format!("{record:?}");
        if role == "LEADER" && *leaders.entry(*term).or_insert(*node) != *node {
            let what = format!("controllers {} and {node} both led in term {term}", leaders[term]);
            faults.push(Fault::new(NAME, what).with(said.clone()));
        }
        let before = terms.insert(*node, *term).unwrap_or_default();
        if before > *term {
            let what = format!("controller {node} went back from term {before} to {term}");
            faults.push(Fault::new(NAME, what).with(said));
        }
    }
    faults
}

fn logs(facts: &Facts) -> Vec<Fault> {
    let mut faults = Vec::new();
    let mut first: BTreeMap<u64, (Node, &Committed)> = BTreeMap::new();
    for (node, log) in &facts.run.logs {
        for pair in log.windows(2) {
            if pair[1].index != pair[0].index + 1 || pair[1].term < pair[0].term {
                let what =
                    format!("the log of controller {node} is out of order at {}", pair[1].index);
                faults.push(Fault::new(NAME, what).with(show(&pair[0])).with(show(&pair[1])));
            }
        }
        for entry in log {
            let (by, known) = first.entry(entry.index).or_insert((*node, entry));
            // Equal entries usually share their memory, so compare pointers first.
            if !std::ptr::eq(*known, entry.as_ref()) && *known != entry.as_ref() {
                let what = format!("controllers {by} and {node} differ in entry {}", entry.index);
                faults.push(Fault::new(NAME, what).with(show(known)).with(show(entry)));
            }
        }
    }
    let mut wanted = 0;
    for index in first.keys() {
        if *index > wanted + 1 {
            faults
                .push(Fault::new(NAME, format!("no replica has the entries {wanted} to {index}")));
        }
        wanted = *index;
    }
    faults
}

fn ends(facts: &Facts) -> Vec<Fault> {
    let mut faults = Vec::new();
    let replicas = &facts.run.end.replicas;
    let most = replicas.values().map(|it| it.applied).max().unwrap_or_default();
    for (node, replica) in replicas {
        if replica.applied != most {
            let what =
                format!("controller {node} ended at entry {}, others at {most}", replica.applied);
            faults.push(Fault::new(NAME, what));
        }
        // There are more logs than replicas: members that were replaced left theirs.
        let last = facts.run.logs.get(node).and_then(|log| log.last());
        if last.is_none_or(|last| last.index < replica.applied) {
            let last = last.map(|last| last.index);
            let what = format!(
                "controller {node} applied entry {}, but its log ends at {last:?}",
                replica.applied
            );
            faults.push(Fault::new(NAME, what));
        }
    }
    if replicas.is_empty() {
        faults.push(Fault::new(NAME, "no replica's final state was recorded"));
    }
    faults
}

fn show(entry: &Committed) -> String {
    serde_json::to_string(entry).unwrap_or_default()
}
