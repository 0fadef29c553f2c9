//! The `drigs-controller` program.

#[cfg(target_os = "linux")]
use clap::Parser;
#[cfg(target_os = "linux")]
use drigs::role::Allocator;
#[cfg(target_os = "linux")]
use drigs_controller::ControllerArgs;

#[cfg(target_os = "linux")]
#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// Run a DRIGS controller, which replicates the cluster state and schedules jobs while it is the leader.
#[cfg(target_os = "linux")]
#[derive(Parser)]
#[command(version, long_version = drigs_core::long_version())]
struct Arguments {
    #[command(flatten)]
    controller: ControllerArgs,
}

#[cfg(target_os = "linux")]
fn main() -> std::process::ExitCode {
    drigs_worker::run_if_asked();
    if let Some(code) = drigs_cli::run_slurm_command() {
        return code;
    }
    match drigs_cli::parse::<Arguments>("drigs-controller", std::env::args_os()) {
        Ok(arguments) => drigs::role::controller(arguments.controller),
        Err(code) => code,
    }
}

#[cfg(not(target_os = "linux"))]
fn main() -> std::process::ExitCode {
    drigs_cli::client_only::refuse("drigs-controller")
}
