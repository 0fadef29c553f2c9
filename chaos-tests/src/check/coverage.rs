//! Checks that a run had enough load and effective faults to be meaningful.

use std::collections::{BTreeMap, BTreeSet};

use clap::Args;

use super::{Facts, Fault, Run};
use crate::history::{Answer, Op, What};

const NAME: &str = "coverage";

/// The minimum load for a valid run.
#[derive(Args, Clone, Copy, Debug)]
pub struct Least {
    /// Minimum number of acknowledged submissions
    #[arg(long, default_value_t = 20, value_name = "N")]
    pub submissions: u64,
    /// Minimum number of successful reads, both linearizable and stale
    #[arg(long, default_value_t = 5, value_name = "N")]
    pub reads: u64,
    /// Minimum number each of acknowledged cancellations, holds and releases
    #[arg(long, default_value_t = 1, value_name = "N")]
    pub acts: u64,
}

pub fn check(facts: &Facts, least: &Least) -> Vec<Fault> {
    let mut faults = ops(facts.run, least);
    let mut met: BTreeMap<&str, bool> = BTreeMap::new();
    for strike in &facts.strikes {
        let is_met = strike.evidence.as_ref().is_some_and(|evidence| !evidence.trim().is_empty());
        *met.entry(&strike.nemesis).or_default() |= is_met;
        if strike.healed.is_none() {
            let what = format!("fault {}, {}, was never healed", strike.fault, strike.nemesis);
            faults.push(Fault::new(NAME, what).with(format!("{strike:?}")));
        }
        if facts.run.all_healed().is_some_and(|all| strike.healed.is_some_and(|at| at > all)) {
            let what = format!(
                "fault {}, {}, was healed after fault injection ended",
                strike.fault, strike.nemesis
            );
            faults.push(Fault::new(NAME, what).with(format!("{strike:?}")));
        }
    }
    for name in facts.run.about["options"]["nemeses"].as_array().into_iter().flatten() {
        met.entry(name.as_str().unwrap_or_default()).or_default();
    }
    if met.is_empty() {
        faults.push(Fault::new(NAME, "no fault was injected"));
    }
    for (nemesis, _) in met.iter().filter(|(_, met)| !**met) {
        faults.push(Fault::new(NAME, format!("{nemesis} had no observed effect")));
    }
    let known: BTreeSet<u64> = facts.strikes.iter().map(|strike| strike.fault).collect();
    for record in &facts.run.history {
        if let What::Met { fault, .. } | What::Healed { fault } = record.what
            && !known.contains(&fault)
        {
            faults.push(Fault::new(
                NAME,
                format!("fault {fault} was observed or healed but never injected"),
            ));
        }
    }
    if facts.run.witnesses.is_empty() {
        faults.push(Fault::new(NAME, "no job ran"));
    }
    let begins = met
        .keys()
        .any(|name| ["kill-leader", "partition-leader", "transfer-leader"].contains(name));
    let terms: BTreeSet<u64> =
        facts.log.values().map(|entry| entry.term).filter(|term| *term > 0).collect();
    if begins && terms.len() < 2 {
        faults.push(Fault::new(NAME, "the leader was targeted, but leadership never changed"));
    }
    faults
}

fn ops(run: &Run, least: &Least) -> Vec<Fault> {
    let counts = counts(run);
    let wanted = [
        ("submit", least.submissions),
        ("read", least.reads),
        ("stale read", least.reads),
        ("cancel", least.acts),
        ("hold", least.acts),
        ("release", least.acts),
    ];
    let few = |(name, least): &(&str, u64)| counts.get(name).copied().unwrap_or_default() < *least;
    let fault = |(name, least): (&str, u64)| {
        let count = counts.get(name).copied().unwrap_or_default();
        Fault::new(NAME, format!("only {count} {name} calls succeeded; the minimum is {least}"))
    };
    wanted.into_iter().filter(few).map(fault).collect()
}

/// Counts the successful calls of each kind.
fn counts(run: &Run) -> BTreeMap<&'static str, u64> {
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
    counts
}

/// Returns a one-line summary of the run.
pub fn figures(run: &Run) -> String {
    let shown: Vec<String> =
        counts(run).into_iter().map(|(name, count)| format!("{count} {name}")).collect();
    let strikes = run.strikes();
    let met = strikes.iter().filter(|strike| strike.evidence.is_some()).count();
    let (log, words) = (run.log().len(), run.witnesses.len());
    let answered = shown.join(", ");
    format!(
        "Successful calls: {answered}; {met} of {} faults observed; {log} log entries, {words} witness records",
        strikes.len()
    )
}
