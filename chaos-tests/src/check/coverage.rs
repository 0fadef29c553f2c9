//! Checks that a run had enough load and effective faults to be meaningful.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    facts::{Facts, Minimums, Violation},
    record::{Injection, Run},
};
use crate::history::{Answer, DataEvent, HistoryEvent, Op, WITH_CGROUPS, WITHOUT_CGROUPS};

const NAME: &str = "coverage";
const WORKER_KINDS: [&str; 2] = [WITH_CGROUPS, WITHOUT_CGROUPS];

pub fn check(facts: &Facts, minimum: &Minimums) -> Vec<Violation> {
    let mut violations = ops(&counts(facts.run), minimum);
    if facts.run.witnesses.is_empty() {
        violations.push(Violation::new(NAME, "no job ran"));
    }
    violations.extend(faults(facts, minimum));
    violations
}

pub fn faults(facts: &Facts, _: &Minimums) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut observed: BTreeMap<&str, bool> = BTreeMap::new();
    for injection in &facts.injections {
        *observed.entry(&injection.nemesis).or_default() |= injection.is_observed();
        if injection.healed.is_none() {
            let message =
                format!("fault {}, {}, was never healed", injection.fault, injection.nemesis);
            violations.push(Violation::new(NAME, message).with(format!("{injection:?}")));
        }
        if facts.run.all_healed().is_some_and(|all| injection.healed.is_some_and(|at| at > all)) {
            let message = format!(
                "fault {}, {}, was healed after fault injection ended",
                injection.fault, injection.nemesis
            );
            violations.push(Violation::new(NAME, message).with(format!("{injection:?}")));
        }
    }
    for name in facts.run.about["options"]["nemeses"].as_array().into_iter().flatten() {
        observed.entry(name.as_str().unwrap_or_default()).or_default();
    }
    if observed.is_empty() {
        violations.push(Violation::new(NAME, "no fault was injected"));
    }
    for (nemesis, _) in observed.iter().filter(|(_, observed)| !**observed) {
        violations.push(Violation::new(NAME, format!("{nemesis} had no observed effect")));
    }
    for (nemesis, counts) in by_kind(&facts.injections) {
        for (kind, _) in WORKER_KINDS.iter().zip(counts).filter(|(_, count)| *count == 0) {
            let message = format!("{nemesis} had no observed effect on a worker {kind}");
            violations.push(Violation::new(NAME, message));
        }
    }
    let known: BTreeSet<u64> = facts.injections.iter().map(|injection| injection.fault).collect();
    for record in &facts.run.history {
        if let HistoryEvent::Met { fault, .. } | HistoryEvent::Healed { fault } = record.what
            && !known.contains(&fault)
        {
            violations.push(Violation::new(
                NAME,
                format!("fault {fault} was observed or healed but never injected"),
            ));
        }
    }
    let targets_leader = observed
        .keys()
        .any(|name| ["kill-leader", "partition-leader", "transfer-leader"].contains(name));
    let terms: BTreeSet<u64> =
        facts.log.values().map(|entry| entry.term).filter(|term| *term > 0).collect();
    if targets_leader && terms.len() < 2 {
        violations
            .push(Violation::new(NAME, "the leader was targeted, but leadership never changed"));
    }
    violations
}

/// Counts the observed faults on each of [`WORKER_KINDS`], for the nemeses whose targets name a kind.
fn by_kind(injections: &[Injection]) -> BTreeMap<&str, [usize; 2]> {
    let mut counts: BTreeMap<&str, [usize; 2]> = BTreeMap::new();
    for injection in injections {
        if let Some(kind) = WORKER_KINDS.iter().position(|kind| injection.target.contains(kind)) {
            counts.entry(&injection.nemesis).or_default()[kind] +=
                usize::from(injection.is_observed());
        }
    }
    counts
}

/// Returns one line for each nemesis that distinguishes the kinds of worker.
pub fn by_kind_summary(run: &Run) -> Vec<String> {
    let line = |(nemesis, [with, without]): (&str, [usize; 2])| {
        format!("{nemesis}: {with} observed {WITH_CGROUPS}, {without} {WITHOUT_CGROUPS}")
    };
    by_kind(&run.injections()).into_iter().map(line).collect()
}

/// Compares the [`counts`] of successful calls with their minimums.
pub fn ops(counts: &BTreeMap<&str, u64>, minimum: &Minimums) -> Vec<Violation> {
    let expected = [
        ("submit", minimum.submissions),
        ("read", minimum.reads),
        ("stale read", minimum.reads),
        ("cancel", minimum.acts),
        ("hold", minimum.acts),
        ("release", minimum.acts),
    ];
    let few =
        |(name, minimum): &(&str, u64)| counts.get(name).copied().unwrap_or_default() < *minimum;
    let violation = |(name, minimum): (&str, u64)| {
        let count = counts.get(name).copied().unwrap_or_default();
        Violation::new(
            NAME,
            format!("only {count} {name} calls succeeded; the minimum is {minimum}"),
        )
    };
    expected.into_iter().filter(few).map(violation).collect()
}

/// Counts the successful calls of each kind.
pub fn counts(run: &Run) -> BTreeMap<&'static str, u64> {
    let mut counts = BTreeMap::new();
    for call in run.calls() {
        let Some((_, _, answer)) = call.done() else { continue };
        let name = match call.op {
            Op::Submit { .. } => "submit",
            Op::Cancel { .. } => "cancel",
            Op::Hold { .. } => "hold",
            Op::Release { .. } => "release",
            Op::Read { .. } if *answer == Answer::Missing => continue,
            Op::Read { stale: true, .. } => "stale read",
            Op::Read { stale: false, .. } => "read",
        };
        *counts.entry(name).or_default() += 1;
    }
    for record in &run.history {
        let name = match record.what {
            HistoryEvent::Data(DataEvent::Read { found: Ok(_), .. }) => "read of kept data",
            HistoryEvent::Data(DataEvent::LateCopy { .. }) => "late copy",
            _ => continue,
        };
        *counts.entry(name).or_default() += 1;
    }
    counts
}

/// Returns a one-line summary of the run.
pub fn summary(run: &Run) -> String {
    let shown: Vec<String> =
        counts(run).into_iter().map(|(name, count)| format!("{count} {name}")).collect();
    let mut injections = run.injections();
    injections.retain(|injection| !injection.is_step());
    let observed = injections.iter().filter(|injection| injection.evidence.is_some()).count();
    let (log, records) = (run.log().len(), run.witnesses.len());
    let answered = shown.join(", ");
    format!(
        "Successful calls: {answered}; {observed} of {} faults observed; {log} log entries, {records} witness records",
        injections.len()
    )
}
