//! Checks a run using only its record. Each checker is a pure function from the record to a list of violations.

mod attempts;
mod blobs;
mod commands;
mod coverage;
mod data;
mod facts;
mod labs;
mod linearizable;
mod liveness;
mod model;
mod real_time;
mod record;
mod redundancy;
mod replay;
mod replicas;
mod submissions;
#[cfg(test)]
mod tests;

use std::{
    fmt::Write as _,
    path::{Path, PathBuf},
    process::ExitCode,
};

use clap::Args;

use self::facts::Facts;
pub use self::{
    facts::{Minimums, Violation},
    record::Run,
};
use crate::history::LABS_FILE;

/// Check the record of a run
#[derive(Args, Clone, Debug)]
pub struct CheckArgs {
    /// Directory that holds the record
    pub dir: PathBuf,
    #[command(flatten)]
    pub minimums: Minimums,
}

type Checker = fn(&Facts, &Minimums) -> Vec<Violation>;

/// All checkers, in report order.
const CHECKERS: [(&str, Checker); 14] = [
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
    ("blobs", blobs::check),
    ("redundancy", redundancy::check),
    ("liveness", liveness::check),
    ("coverage", coverage::check),
];
/// A small lab has no clients and no witnesses, which the other checkers need.
const SMALL_LAB_CHECKERS: [(&str, Checker); 5] = [
    ("replicas", replicas::check),
    ("kept data", data::kept),
    ("late copies", data::late_copies),
    ("cluster time", data::time),
    ("coverage", coverage::faults),
];
const MAX_SHOWN: usize = 5;

/// # Errors
/// Fails if the record cannot be read.
pub fn run(args: &CheckArgs) -> anyhow::Result<ExitCode> {
    if args.dir.join(LABS_FILE).exists() {
        let holds = labs::check(&args.dir, &args.minimums)?;
        return Ok(if holds { ExitCode::SUCCESS } else { ExitCode::FAILURE });
    }
    let run = Run::load(&args.dir)?;
    let violations = check_all(&run, &args.minimums);
    print!("{}", report(&run, &args.dir, &violations));
    Ok(if violations.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

pub fn check_all(run: &Run, minimum: &Minimums) -> Vec<Violation> {
    let facts = Facts::new(run);
    checkers(run.is_small_lab()).iter().flat_map(|(_, check)| check(&facts, minimum)).collect()
}

pub fn report(run: &Run, dir: &Path, violations: &[Violation]) -> String {
    let mut text = String::new();
    let _ = writeln!(text, "{}", coverage::summary(run));
    for line in coverage::by_kind_summary(run).into_iter().chain(attempts::resume_summary(run)) {
        let _ = writeln!(text, "{line}");
    }
    for (name, _) in checkers(run.is_small_lab()).iter().copied() {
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

fn checkers(is_small_lab: bool) -> &'static [(&'static str, Checker)] {
    if is_small_lab { &SMALL_LAB_CHECKERS } else { &CHECKERS }
}
