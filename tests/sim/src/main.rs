//! Deterministic simulation of the control plane. The real openraft, SQLite stores and controller loops run against simulated
//! disks, networks and clocks. Each seed runs in its own process and gives the same run every time.
//!
//! `simulation run 17 --story` prints the trace of seed 17; `simulation many 1 1000` runs a thousand seeds.

mod clients;
mod clocks;
mod disk;
mod grpc;
mod interposed;
mod journal;
mod nemesis;
mod network;
mod node;
mod oracle;
mod planted;
mod rng;
mod roles;
mod runner;
mod sweep;
mod wire;
mod world;

use std::process::ExitCode;

use clap::{Args, Parser, Subcommand};

use self::planted::PlantedBug;
use self::runner::Scenario;
use self::sweep::{Case, Failure, Sweep};

#[derive(Parser)]
#[command(about)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run one seed in this process
    Run {
        seed: u64,
        #[arg(long, default_value = "faults")]
        scenario: Scenario,
        #[arg(long)]
        plant: Option<PlantedBug>,
        /// Print the trace
        #[arg(long)]
        story: bool,
    },
    /// Run seeds FIRST to LAST, each in its own process
    Many(Seeds),
    /// Run seeds FIRST to LAST of the scenario for automatic roles
    Roles(Seeds),
    /// Run seeds FIRST to LAST of the scenario for wrong clocks, long shutdowns and late copies
    Clocks(Seeds),
    /// Check that some seed finds each planted bug
    Plants {
        /// Maximum number of seeds per bug
        #[arg(long, default_value_t = 200)]
        seeds: u64,
        #[arg(long)]
        only: Vec<PlantedBug>,
    },
    /// Fail each storage call of a fixed scenario once, in every possible way
    Sweep(Sweep),
    /// Run one case of the sweep in this process; without --harm, list the calls
    SweepCase {
        call: u64,
        #[arg(long)]
        harm: Option<Failure>,
        #[arg(long, default_value_t = 1)]
        members: u64,
        #[arg(long)]
        plant: Option<PlantedBug>,
        /// Print the trace
        #[arg(long)]
        story: bool,
    },
    /// Check that each seed gives the same trace when run twice
    Replay {
        #[arg(long, default_value_t = 1000)]
        seeds: u64,
    },
}

#[derive(Args)]
struct Seeds {
    first: u64,
    last: u64,
    #[arg(long)]
    plant: Option<PlantedBug>,
    /// Number of seeds to run in parallel
    #[arg(long, default_value_t = 2)]
    at_once: usize,
    /// Run each seed twice and require identical traces
    #[arg(long)]
    twice: bool,
    /// Stop at the first failing seed
    #[arg(long)]
    until_failure: bool,
}

impl Seeds {
    fn run(self, scenario: Scenario) -> ExitCode {
        let Seeds { first, last, plant, at_once: parallel, twice, until_failure } = self;
        runner::SeedRange { scenario, first, last, plant, parallel, twice, until_failure }.run()
    }
}

fn main() -> ExitCode {
    match Arguments::parse().command {
        Command::Run { seed, scenario, plant, story } => runner::run(scenario, seed, plant, story),
        Command::Many(seeds) => seeds.run(Scenario::Faults),
        Command::Roles(seeds) => seeds.run(Scenario::Roles),
        Command::Clocks(seeds) => seeds.run(Scenario::Clocks),
        Command::Plants { seeds, only } => runner::find_planted_bugs(seeds, &only),
        Command::Sweep(sweep) => sweep.run(),
        Command::SweepCase { call, harm, members, plant, story } => {
            runner::sweep_case(Case { call, harm }, members, plant, story)
        }
        Command::Replay { seeds } => {
            let many = runner::SeedRange {
                scenario: Scenario::Faults,
                first: 1,
                last: seeds,
                plant: None,
                parallel: 2,
                twice: true,
                until_failure: false,
            };
            many.run()
        }
    }
}
