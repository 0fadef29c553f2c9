//! The command-line handling and error reporting that the commands share.

use std::time::Duration;

use clap::error::{ContextKind, ErrorKind as ClapError};
use clap::{ArgAction, Args, Parser};

use crate::slurm::context::{CLUSTER_NAME, VERSION, explain, print};
use crate::{Failure, code};
use drigs_client::api::{ApiError, ErrorKind};
use drigs_client::spec;
use drigs_client::telemetry::{print_stderr, sanitize::sanitize};

pub const INVALID_JOB: &str = "Invalid job id specified";

#[derive(Args, Debug)]
pub struct CommonArgs {
    /// Cluster to ask: `drigs` or `all`
    #[arg(short = 'M', long, value_name = "LIST", value_delimiter = ',', value_parser = cluster)]
    clusters: Vec<String>,
    // These flags concern federations and hidden partitions, which DRIGS does not have.
    #[arg(long, hide = true, aliases = ["federation", "sibling", "hide"])]
    local: bool,
    /// Report more details
    #[arg(short, long, action = ArgAction::Count)]
    pub verbose: u8,
    /// Print the version of Slurm that this command follows
    #[arg(short = 'V', long, action = ArgAction::Version)]
    version: (),
    /// Print this help
    #[arg(long, alias = "usage", action = ArgAction::Help)]
    help: (),
}

/// Parses a command line as `getopt_long` does: a long option can be abbreviated, and the last of repeated options counts.
///
/// # Errors
/// The arguments are invalid, or ask for help or the version. The message is already printed.
pub fn parse<P: Parser>(program: &'static str, args: Vec<String>) -> Result<P, Failure> {
    let command = P::command()
        .name(program)
        .version(VERSION)
        .no_binary_name(true)
        .disable_help_flag(true)
        .disable_version_flag(true)
        .infer_long_args(true)
        .args_override_self(true);
    let error = match command.try_get_matches_from(args).and_then(|it| P::from_arg_matches(&it)) {
        Ok(args) => return Ok(args),
        Err(error) => error,
    };
    let message = match (error.kind(), error.get(ContextKind::InvalidArg)) {
        (ClapError::DisplayHelp, _) => {
            return print(&error.to_string()).and(Err(Failure::quiet(0)));
        }
        (ClapError::DisplayVersion, _) => {
            return print(&format!("{VERSION}\n")).and(Err(Failure::quiet(0)));
        }
        (ClapError::UnknownArgument, Some(option)) => format!("unrecognized option '{option}'"),
        _ => format!("error: {}", spec::one_line_error(&error)),
    };
    Err(plain_error(&format!(
        "{program}: {message}\nTry \"{program} --help\" for more information"
    )))
}

/// Prints an error without a prefix such as `squeue: error:`, to match Slurm's output. Returns a failure that prints nothing more.
pub fn plain_error(message: &str) -> Failure {
    print_stderr(format_args!("{}", sanitize(&explain(message))));
    Failure::quiet(code::FAILED)
}

/// Reports that Slurm's function `function`, such as `slurm_load_jobs`, failed. Tools recognize an outage by this text.
pub fn load_error(function: &str, error: &ApiError) -> Failure {
    plain_error(&match error.kind {
        ErrorKind::Unavailable => format!(
            "{function} error: Unable to contact slurm controller (connect failure)\n{error}"
        ),
        _ => format!("{function} error: {error}"),
    })
}

/// Prints a report once, or every `interval` seconds.
pub async fn repeat(
    interval: Option<u32>,
    report: impl AsyncFn() -> Result<String, Failure>,
) -> Result<(), Failure> {
    loop {
        print(&report().await?)?;
        let Some(seconds) = interval else { return Ok(()) };
        print("\n")?;
        tokio::time::sleep(Duration::from_secs(seconds.max(1).into())).await;
    }
}

fn cluster(name: &str) -> Result<String, String> {
    match name == CLUSTER_NAME || name.eq_ignore_ascii_case("all") {
        true => Ok(name.to_owned()),
        false => Err(format!("there is no cluster `{name}`; this cluster is `{CLUSTER_NAME}`")),
    }
}
