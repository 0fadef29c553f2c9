//! The `drigs-worker` program.

#[cfg(target_os = "linux")]
use clap::Parser;
#[cfg(target_os = "linux")]
use drigs_worker::WorkerArgs;

/// Run a DRIGS worker, which joins a cluster and runs jobs on this machine.
#[cfg(target_os = "linux")]
#[derive(Parser)]
#[command(version, long_version = drigs_core::long_version())]
struct Arguments {
    #[command(flatten)]
    worker: WorkerArgs,
}

#[cfg(target_os = "linux")]
fn main() -> std::process::ExitCode {
    drigs_worker::run_if_asked();
    if let Some(code) = drigs_cli::run_slurm_command() {
        return code;
    }
    match drigs_cli::parse::<Arguments>("drigs-worker", std::env::args_os()) {
        Ok(arguments) => drigs::role::worker(arguments.worker),
        Err(code) => code,
    }
}

#[cfg(not(target_os = "linux"))]
fn main() -> std::process::ExitCode {
    drigs_cli::client_only::refuse("drigs-worker")
}
