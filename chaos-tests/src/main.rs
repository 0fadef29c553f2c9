//! `chaos run` and `chaos lab` inject faults into clusters that they start; `chaos check` checks the recorded history.

use std::{ffi::OsString, process::ExitCode};

use chaos_tests::{
    check::{self, CheckArgs},
    harness::{
        self, RunArgs,
        lab::{self, LabArgs},
    },
};
use clap::Parser;

#[derive(Parser)]
#[command(
    name = "chaos",
    about = "Fault injection tests for DRIGS",
    disable_help_subcommand = true
)]
enum Task {
    /// Inject faults into a cluster of real processes and record the history
    Run(RunArgs),
    /// Inject an operator's actions and faults into labs from `drigs init`, and record the history of each
    Lab(LabArgs),
    /// Check the record of a run
    Check(CheckArgs),
}

fn main() -> ExitCode {
    let mut words = std::env::args_os();
    let program = words.next().unwrap_or_default();
    let mut rest: Vec<OsString> = words.collect();
    let done = match rest.first() {
        // Witness jobs start by the thousand, so they skip the main argument parser.
        Some(first) if first == "witness" => {
            rest[0] = program;
            harness::witness::run(rest.into_iter())
        }
        _ => match Task::parse() {
            Task::Run(args) => harness::run(&args),
            Task::Lab(args) => lab::run(&args),
            Task::Check(args) => check::run(&args),
        },
    };
    done.unwrap_or_else(|error| {
        eprintln!("chaos: {error:#}");
        ExitCode::FAILURE
    })
}
