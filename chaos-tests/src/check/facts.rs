//! The inputs and the result of a checker.

use std::collections::BTreeMap;

use clap::Args;

use super::{
    model::{Batch, CommandResult, Model},
    record::{Bounds, Call, Injection, Run},
};
use crate::history::Committed;

/// The record and the data derived from it, shared by all checkers.
pub struct Facts<'a> {
    pub run: &'a Run,
    pub log: BTreeMap<u64, &'a Committed>,
    pub calls: Vec<Call>,
    pub injections: Vec<Injection>,
    pub batches: BTreeMap<u64, Batch>,
    /// The reference model after replaying the whole log.
    pub model: Model,
    /// The result of each command, by log index.
    pub outcomes: BTreeMap<u64, Vec<CommandResult>>,
    pub bounds: Bounds,
    /// One violation for each entry that the model cannot parse.
    pub parse_errors: Vec<Violation>,
}

/// The minimum load for a valid run.
#[derive(Args, Clone, Copy, Debug)]
pub struct Minimums {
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

/// A broken guarantee.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub checker: &'static str,
    pub message: String,
    /// The lines of the record that show the violation.
    pub evidence: Vec<String>,
}

impl Facts<'_> {
    pub fn new(run: &Run) -> Facts<'_> {
        let calls = run.calls();
        let mut batches = BTreeMap::new();
        let mut parse_errors = Vec::new();
        let log = run.log();
        for (index, entry) in &log {
            if entry.payload.is_null() {
                continue;
            }
            match Batch::parse(entry.payload.clone()) {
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

impl Violation {
    pub fn new(checker: &'static str, message: impl Into<String>) -> Violation {
        Violation { checker, message: message.into(), evidence: Vec::new() }
    }

    pub fn with(mut self, line: impl Into<String>) -> Violation {
        self.evidence.push(line.into());
        self
    }
}
