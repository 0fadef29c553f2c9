//! Checks a run using only its record. Each checker is a pure function from the record to a list of violations.

mod attempts;
mod coverage;
mod linearizable;
mod liveness;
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

pub use self::{coverage::Minimums, record::Run};
use self::{
    model::{Batch, CommandResult, Model},
    record::{Bounds, Call, Injection},
};
use crate::history::Committed;

/// Check the record of a run
#[derive(Args, Clone, Debug)]
pub struct CheckArgs {
    /// Directory that holds the record
    pub dir: PathBuf,
    #[command(flatten)]
    pub least: Minimums,
}

/// A broken guarantee.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub checker: &'static str,
    pub message: String,
    /// The lines of the record that show the violation.
    pub evidence: Vec<String>,
}

/// The record and the data derived from it, shared by all checkers.
struct Facts<'a> {
    run: &'a Run,
    log: BTreeMap<u64, &'a Committed>,
    calls: Vec<Call>,
    injections: Vec<Injection>,
    batches: BTreeMap<u64, Batch>,
    /// The reference model after replaying the whole log.
    model: Model,
    /// The result of each command, by log index.
    outcomes: BTreeMap<u64, Vec<CommandResult>>,
    bounds: Bounds,
    /// One violation for each entry that the model cannot parse.
    parse_errors: Vec<Violation>,
}

type Checker = fn(&Facts, &Minimums) -> Vec<Violation>;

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
    ("liveness", liveness::check),
    ("coverage", coverage::check),
];
const MAX_SHOWN: usize = 5;

/// # Errors
/// Fails if the record cannot be read.
pub fn run(args: &CheckArgs) -> anyhow::Result<ExitCode> {
    let run = Run::load(&args.dir)?;
    let violations = check_all(&run, &args.least);
    print!("{}", report(&run, &args.dir, &violations));
    Ok(if violations.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

pub fn check_all(run: &Run, minimum: &Minimums) -> Vec<Violation> {
    let facts = Facts::new(run);
    CHECKERS.iter().flat_map(|(_, check)| check(&facts, minimum)).collect()
}

pub fn report(run: &Run, dir: &Path, violations: &[Violation]) -> String {
    let mut text = String::new();
    let _ = writeln!(text, "{}", coverage::summary(run));
    for (name, _) in CHECKERS {
        let found: Vec<&Violation> =
            violations.iter().filter(|violation| violation.checker == name).collect();
        if found.is_empty() {
            let _ = writeln!(text, "{name:13} holds");
            continue;
        }
        let _ = writeln!(text, "{name:13} FAILED: {} violations", found.len());
        for violation in found.iter().take(MAX_SHOWN) {
            let _ = writeln!(text, "    {}", violation.message);
            for line in violation.evidence.iter().take(MAX_SHOWN) {
                let shown: String = line.chars().take(400).collect();
                let _ = writeln!(text, "        {shown}");
            }
        }
    }
    if !violations.is_empty() {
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

impl Violation {
    fn new(checker: &'static str, message: impl Into<String>) -> Violation {
        Violation { checker, message: message.into(), evidence: Vec::new() }
    }

    fn with(mut self, line: impl Into<String>) -> Violation {
        self.evidence.push(line.into());
        self
    }
}

impl Facts<'_> {
    fn new(run: &Run) -> Facts<'_> {
        let calls = run.calls();
        let mut batches = BTreeMap::new();
        let mut parse_errors = Vec::new();
        let log = run.log();
        for (index, entry) in &log {
            if entry.payload.is_null() {
                continue;
            }
            match serde_json::from_value::<Batch>(entry.payload.clone()) {
                Ok(batch) => drop(batches.insert(*index, batch)),
                Err(error) => {
                    let message = format!("the model cannot parse entry {index}: {error}");
                    parse_errors
                        .push(Violation::new("replay", message).with(entry.payload.to_string()));
                }
            }
        }
        let mut model = Model::default();
        let mut outcomes = BTreeMap::new();
        for (index, batch) in &batches {
            outcomes.insert(*index, model.apply(*index, batch));
        }
        let bounds = Bounds::new(run, &calls, &batches);
        Facts {
            run,
            log,
            injections: run.injections(),
            calls,
            batches,
            model,
            outcomes,
            bounds,
            parse_errors,
        }
    }
}
