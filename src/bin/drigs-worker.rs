//! The `drigs-worker` program.

use clap::Parser;
use drigs::worker::WorkerArgs;

/// Run a DRIGS worker, which joins a cluster and runs jobs on this machine.
#[derive(Parser)]
#[command(version, long_version = drigs::long_version())]
struct Arguments {
    #[command(flatten)]
    worker: WorkerArgs,
}

fn main() -> std::process::ExitCode {
    drigs::worker::run_if_asked();
    if let Some(code) = drigs::cli::run_slurm_command() {
        return code;
    }
    match drigs::cli::parse::<Arguments>("drigs-worker", std::env::args_os()) {
        Ok(arguments) => drigs::role::worker(arguments.worker),
        Err(code) => code,
    }
}
