//! Slurm's commands, implemented on the public API. A link with the name of a command, such as `sbatch`, runs that command, and so
//! does `drigs slurm sbatch`.

mod allocation;
mod constraint;
mod container;
mod context;
mod export;
#[cfg(any(feature = "testing", fuzzing))]
pub mod fuzz;
mod guard;
mod hold;
mod hostlist;
mod ids;
mod install;
mod inventory;
mod job;
mod limits;
mod login;
mod node_defaults;
mod nodes;
mod options;
mod pattern;
mod query;
mod resources;
mod salloc;
mod sbatch;
pub(super) mod script;
mod signal;
mod srun;
mod supervise;
mod timing;
pub(super) mod translation;
mod variables;
mod wrapper;

use std::{ffi::OsString, io::Write, path::Path, process::ExitCode};

use clap::{Args, Subcommand};

use crate::{Failure, code, context::platform::Platform};
use drigs_client::telemetry::{print_stderr, sanitize::sanitize};

/// The subcommands of `drigs slurm` that only workers and the other commands run.
const INTERNAL: [&str; 4] =
    [wrapper::JOB_WRAPPER, srun::task::COMMAND, hold::COMMAND, guard::COMMAND];

/// The arguments of `drigs slurm`.
#[derive(Args, Debug)]
#[command(
    after_help = "`drigs slurm COMMAND` runs sbatch, srun, salloc, squeue, scancel, sacct, sinfo or scontrol without a link."
)]
pub struct SlurmArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Create sbatch, srun, salloc, squeue, scancel, sacct, sinfo and scontrol as links to this program
    Install(install::InstallArgs),
}

/// Runs a Slurm command if the process was started as one, and returns its exit code. Returns `None` for any other command line.
pub fn run_if_asked() -> Option<ExitCode> {
    let args: Vec<OsString> = std::env::args_os().collect();
    let (name, args) = find_command(&args)?;
    let Err(failure) = run_command(name, args) else { return Some(ExitCode::SUCCESS) };
    for line in failure.message.lines() {
        print_stderr(format_args!("{name}: error: {}", sanitize(line)));
    }
    // Slurm's commands have one exit code for all errors of the cluster.
    Some(ExitCode::from(if failure.kind.is_some() { code::FAILED } else { failure.code }))
}

/// Runs the subcommands of `drigs slurm` that are not Slurm's own.
pub fn run(args: &SlurmArgs, out: &mut dyn Write) -> Result<(), Failure> {
    match &args.action {
        Action::Install(args) => install::run(args, out),
    }
}

/// Returns the Slurm command that a command line names, and the command's arguments.
fn find_command(args: &[OsString]) -> Option<(&str, &[OsString])> {
    let program = Path::new(args.first()?).file_name()?.to_str()?;
    if install::COMMANDS.contains(&program) {
        return Some((program, &args[1..]));
    }
    let [_, group, name, rest @ ..] = args else { return None };
    let name =
        name.to_str().filter(|it| install::COMMANDS.contains(it) || INTERNAL.contains(it))?;
    (group == "slurm").then_some((name, rest))
}

fn run_command(name: &str, args: &[OsString]) -> Result<(), Failure> {
    if name == wrapper::JOB_WRAPPER {
        return Err(wrapper::run(name, args));
    }
    if ["sbatch", "srun", "salloc"].contains(&name) && Platform::current()? == Platform::Laptop {
        return Err(Failure::failed(
            "this command needs a Linux machine that shares your files with the workers; from a laptop, use `drigs submit --project SCRIPT`, `drigs run` or `drigs shell`",
        ));
    }
    let as_text = |arg: &OsString| {
        let invalid = || format!("the argument `{}` is not valid UTF-8", arg.to_string_lossy());
        arg.to_str().map(str::to_owned).ok_or_else(|| Failure::failed(invalid()))
    };
    let args: Vec<String> = args.iter().map(as_text).collect::<Result<_, _>>()?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Failure::failed(format!("cannot start the runtime: {error}")))?;
    let result = runtime.block_on(dispatch(name, args));
    let result = runtime.block_on(context::finish(result));
    // A name lookup or a read of standard input may still block a thread of the runtime.
    runtime.shutdown_background();
    result
}

async fn dispatch(name: &str, args: Vec<String>) -> Result<(), Failure> {
    match name {
        "srun" => Box::pin(srun::run(args)).await,
        "salloc" => Box::pin(salloc::run(args)).await,
        srun::task::COMMAND => srun::task::run(&args),
        hold::COMMAND => hold::run(&args),
        guard::COMMAND => guard::run().await,
        "sbatch" => sbatch::run(args).await,
        "sacct" => Box::pin(query::sacct::run(args)).await,
        "scancel" => Box::pin(query::scancel::run(args)).await,
        "scontrol" => Box::pin(query::scontrol::run(args)).await,
        "sinfo" => Box::pin(query::sinfo::run(args)).await,
        "squeue" => Box::pin(query::squeue::run(args)).await,
        _ => Err(Failure::failed(format!("unknown command `{name}`"))),
    }
}
