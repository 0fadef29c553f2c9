//! The `drigs` program: the command-line client, with the controller and the worker as subcommands.

use std::{ffi::OsString, process::ExitCode};

use clap::{CommandFactory as _, Parser};
use drigs::{
    cli::{self, lab::LabArgs},
    controller::{self, ControllerArgs},
    role::{self, ServerArgs},
    worker,
    worker::WorkerArgs,
};

/// Subcommands that run a service instead of the client.
#[derive(Parser)]
#[command(name = "drigs", version, disable_help_subcommand = true)]
enum Role {
    /// Run a controller
    Controller(ControllerArgs),
    /// Run the worker agent on this machine
    Worker(Box<WorkerArgs>),
    /// Run a single-machine cluster: one controller and one worker
    Server(ServerArgs),
    /// Run a local test cluster with simulated GPUs
    Lab(LabArgs),
}

fn main() -> ExitCode {
    worker::run_if_asked();
    let words: Vec<OsString> = std::env::args_os().collect();
    if !is_role(&words, std::env::var_os("DRIGS_JOIN").is_some()) {
        return cli::main(words, &controller::OfflineTools, &Role::command());
    }
    match cli::parse("drigs", words) {
        Ok(Role::Controller(args)) => role::controller(args),
        Ok(Role::Worker(args)) => role::worker(*args),
        Ok(Role::Server(args)) => role::server(args),
        Ok(Role::Lab(args)) => cli::run_lab(args),
        Err(code) => code,
    }
}

/// Returns whether the arguments start a service. `drigs worker drain NAME` is a client command, while `drigs worker --join …`
/// starts the agent. So does a bare `drigs worker`, which takes its settings from environment variables.
fn is_role(words: &[OsString], joins: bool) -> bool {
    let words: Vec<&str> = words.iter().skip(1).filter_map(|word| word.to_str()).collect();
    let Some((role, rest)) = words.split_first() else { return false };
    match *role {
        "controller" | "server" | "lab" => true,
        "worker" => is_agent(rest, joins),
        _ => false,
    }
}

fn is_agent(words: &[&str], joins: bool) -> bool {
    let is_verb = |word: &&str| ["drain", "resume", "forget"].contains(word);
    let is_join = |word: &&str| *word == "--join" || word.starts_with("--join=");
    let Some(first) = words.first() else { return true };
    match *first {
        "stop-all" | "sweep" => true,
        "-h" | "--help" => joins,
        _ if words.iter().any(is_join) => true,
        _ => first.starts_with('-') && !words.iter().any(is_verb),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(line: &str, joins: bool, role: bool) {
        let words: Vec<OsString> = line.split(' ').map(OsString::from).collect();
        assert_eq!(is_role(&words, joins), role, "{line}");
    }

    #[test]
    fn the_agent_is_told_from_the_cluster() {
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
        check("drigs worker --stale forget w3", true, false);
        check("drigs worker -o json resume w3", false, false);
        check("drigs worker dry w3", true, false);
        check("drigs worker --help", false, false);
    }
}
