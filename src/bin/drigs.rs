//! The `drigs` program: the command-line client, with the controller and the worker as subcommands.

use std::{ffi::OsString, process::ExitCode};

#[cfg(target_os = "linux")]
use {
    clap::{CommandFactory as _, Parser},
    drigs::role::{self, ServerArgs},
    drigs_cli::lab::LabArgs,
    drigs_controller::{ControllerArgs, OfflineTools},
    drigs_worker::{MachineDoctor, WorkerArgs},
};

#[cfg(target_os = "linux")]
#[global_allocator]
static ALLOCATOR: role::Allocator = role::Allocator;

/// Subcommands that run a service instead of the client.
#[cfg(target_os = "linux")]
#[derive(Parser)]
#[command(name = "drigs", version, long_version = drigs_core::long_version(), propagate_version = true, disable_help_subcommand = true)]
enum Role {
    /// Run a controller
    Controller(ControllerArgs),
    /// Run the worker agent on this machine
    Worker(Box<WorkerArgs>),
    /// Run a single-machine cluster: one controller and one worker
    Server(ServerArgs),
    /// Run a local test cluster with simulated GPUs
    Lab(LabArgs),
    #[command(flatten)]
    Machine(drigs_machine::MachineCommand),
}

#[cfg(target_os = "linux")]
fn main() -> ExitCode {
    drigs_worker::run_if_asked();
    if let Some(code) = drigs_cli::run_slurm_command() {
        return code;
    }
    let args: Vec<OsString> = std::env::args_os().collect();
    if !is_role(&args, std::env::var_os("DRIGS_JOIN").is_some()) {
        return drigs_cli::main(args, &OfflineTools, &MachineDoctor, &Role::command());
    }
    match drigs_cli::parse("drigs", args) {
        Ok(Role::Controller(args)) => role::controller(args),
        Ok(Role::Worker(args)) => role::worker(*args),
        Ok(Role::Server(args)) => role::server(args),
        Ok(Role::Lab(args)) => drigs_cli::run_lab(args),
        Ok(Role::Machine(command)) => drigs_machine::run(command, &Role::command()),
        Err(code) => code,
    }
}

#[cfg(not(target_os = "linux"))]
fn main() -> ExitCode {
    use drigs_cli::client_only;

    let args: Vec<OsString> = std::env::args_os().collect();
    drigs_cli::run_slurm_command().unwrap_or_else(|| match is_role(&args, false) {
        true => client_only::refuse(&format!("drigs {}", args[1].display())),
        false => client_only::main(args),
    })
}

/// Returns whether the arguments start a service, such as a controller, instead of running a client command.
///
/// `drigs worker` can be either. `drigs worker drain NAME` is a client command. `drigs worker --join …` starts the worker agent,
/// and so does `drigs worker` alone, which reads its settings from environment variables.
fn is_role(args: &[OsString], has_join_env: bool) -> bool {
    let args: Vec<&str> = args.iter().skip(1).filter_map(|arg| arg.to_str()).collect();
    let Some((role, rest)) = args.split_first() else { return false };
    match *role {
        "controller" | "machine" if matches!(rest, ["list" | "create" | "set" | "delete", ..]) => {
            false
        }
        "controller" | "server" | "lab" | "init" | "join" | "leave" | "machine" => true,
        "worker" => is_agent(rest, has_join_env),
        _ => false,
    }
}

fn is_agent(args: &[&str], has_join_env: bool) -> bool {
    let is_verb = |arg: &&str| ["drain", "maintain", "resume"].contains(arg);
    let is_join = |arg: &&str| *arg == "--join" || arg.starts_with("--join=");
    let Some(first) = args.first() else { return true };
    match *first {
        "stop-all" | "sweep" | "cleanup" => true,
        "-h" | "--help" => has_join_env,
        _ if args.iter().any(is_join) => true,
        // `list` and `delete` can be values of the agent's flags, but these flags are the client's.
        "-o" | "--output" | "-H" | "--stale" | "--no-header" | "--deadline" => false,
        _ => first.starts_with('-') && !args.iter().any(is_verb),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(line: &str, has_join_env: bool, role: bool) {
        let args: Vec<OsString> = line.split(' ').map(OsString::from).collect();
        assert_eq!(is_role(&args, has_join_env), role, "{line}");
    }

    #[test]
    fn distinguishes_services_from_client_commands() {
        check("drigs jobs", false, false);
        check("drigs lab --demo", false, true);
        check("drigs workers", true, false);
        check("drigs worker", false, true);
        check("drigs worker", true, true);
        check("drigs worker --gpus simulated:2xT4", false, true);
        check("drigs worker --join a:7070 --name drain", false, true);
        check("drigs worker --name drain --join=a:7070", false, true);
        check("drigs worker stop-all", false, true);
        check("drigs worker sweep --dry-run", false, true);
        check("drigs worker drain gpu-box-1", true, false);
        check("drigs worker --stale delete w3", true, false);
        check("drigs worker -o json resume w3", false, false);
        check("drigs worker -o json delete w3", true, false);
        check("drigs worker -o json list", true, false);
        check("drigs worker --name list", true, true);
        check("drigs controller list", false, false);
        check("drigs worker dry w3", true, false);
        check("drigs worker --help", false, false);
    }
}
