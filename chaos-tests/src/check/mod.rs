//! Checks a run using only its record. Each checker is a pure function from the record to a list of violations.

mod attempts;
mod coverage;
mod ending;
mod linearizable;
mod model;
mod real_time;
mod record;
mod replay;
mod replicas;
mod submissions;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    fmt::Write as _,
    path::{Path, PathBuf},
    process::ExitCode,
};

use clap::Args;

pub use self::{coverage::Least, record::Run};
use self::{
    model::{Batch, Done, Model},
    record::{Bounds, Call, Strike},
};
use crate::history::Committed;

/// Check the record of a run
#[derive(Args, Clone, Debug)]
pub struct CheckArgs {
    /// Directory that holds the record
    pub dir: PathBuf,
    #[command(flatten)]
    pub least: Least,
}

/// A broken guarantee.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    pub checker: &'static str,
    pub what: String,
    /// The lines of the record that show the violation.
    pub evidence: Vec<String>,
}

/// The record and the data derived from it, shared by all checkers.
struct Facts<'a> {
    run: &'a Run,
    log: BTreeMap<u64, &'a Committed>,
    calls: Vec<Call>,
    strikes: Vec<Strike>,
    batches: BTreeMap<u64, Batch>,
    /// The reference model after replaying the whole log.
    model: Model,
    /// The result of each command, by log index.
    outcomes: BTreeMap<u64, Vec<Done>>,
    bounds: Bounds,
    /// One violation for each entry that the model cannot parse.
    unread: Vec<Fault>,
}

type Checker = fn(&Facts, &Least) -> Vec<Fault>;

/// All checkers, in report order.
const CHECKERS: [(&str, Checker); 12] = [
    ("replicas", replicas::check),
    ("replay", replay::check),
    ("real time", real_time::check),
    ("linearizable", linearizable::check),
    ("durable", submissions::durable),
    ("idempotent", submissions::idempotent),
    ("exclusion", attempts::exclusion),
    ("fencing", attempts::fencing),
    ("GPUs", attempts::gpus),
    ("running work", attempts::running_work),
    ("liveness", ending::liveness),
    ("coverage", coverage::check),
];
const MOST_SHOWN: usize = 5;

/// # Errors
/// Fails if the record cannot be read.
pub fn run(args: &CheckArgs) -> anyhow::Result<ExitCode> {
    let run = Run::load(&args.dir)?;
    let faults = judge(&run, &args.least);
    print!("{}", report(&run, &args.dir, &faults));
    Ok(if faults.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

pub fn judge(run: &Run, least: &Least) -> Vec<Fault> {
    let facts = Facts::of(run);
    CHECKERS.iter().flat_map(|(_, check)| check(&facts, least)).collect()
}

pub fn report(run: &Run, dir: &Path, faults: &[Fault]) -> String {
    let mut text = String::new();
    let _ = writeln!(text, "{}", coverage::figures(run));
    for (name, _) in CHECKERS {
        let of_it: Vec<&Fault> = faults.iter().filter(|fault| fault.checker == name).collect();
        if of_it.is_empty() {
            let _ = writeln!(text, "{name:13} holds");
            continue;
        }
        let _ = writeln!(text, "{name:13} FAILED: {} violations", of_it.len());
        for fault in of_it.iter().take(MOST_SHOWN) {
            let _ = writeln!(text, "    {}", fault.what);
            for line in fault.evidence.iter().take(MOST_SHOWN) {
                let shown: String = line.chars().take(400).collect();
                let _ = writeln!(text, "        {shown}");
            }
        }
    }
    if !faults.is_empty() {
        let seed = &run.about["seed"];
        let command = run.about["again"].as_str().unwrap_or("not in the record");
        let dir = dir.display();
        let _ = writeln!(
            text,
            "Seed {seed}; repeat the run: {command}; repeat the check: chaos check {dir}"
        );
    }
    text
}

impl Fault {
    fn new(checker: &'static str, what: impl Into<String>) -> Fault {
        Fault { checker, what: what.into(), evidence: Vec::new() }
    }

    fn with(mut self, line: impl Into<String>) -> Fault {
        self.evidence.push(line.into());
        self
    }
}

impl Facts<'_> {
    fn of(run: &Run) -> Facts<'_> {
        let calls = run.calls();
        let mut batches = BTreeMap::new();
        let mut unread = Vec::new();
        let log = run.log();
        for (index, entry) in &log {
            if entry.payload.is_null() {
                continue;
            }
            match serde_json::from_value::<Batch>(entry.payload.clone()) {
                Ok(batch) => drop(batches.insert(*index, batch)),
                Err(error) => {
                    let what = format!("the model cannot parse entry {index}: {error}");
                    unread.push(Fault::new("replay", what).with(entry.payload.to_string()));
                }
            }
        }
        let mut model = Model::default();
        let mut outcomes = BTreeMap::new();
        for (index, batch) in &batches {
            outcomes.insert(*index, model.apply(*index, batch));
        }
        let bounds = Bounds::of(run, &calls, &batches);
        Facts { run, log, strikes: run.strikes(), calls, batches, model, outcomes, bounds, unread }
    }
}
