//! The connection to the cluster, and other things that all Slurm commands share.

use std::{
    cell::RefCell,
    io::{self, Write as _},
};

use crate::context::connect::{Connection, GlobalArgs};
use crate::context::saved_login::SavedLogin;
use crate::{Failure, attach::outage::RetryingClient, code};
use drigs_client::rpc::client::Client;
use drigs_client::telemetry::{print_stderr, sanitize::sanitize};
use drigs_core::model::UserName;

/// The cluster's name in `SLURM_CLUSTER_NAME` and in the output of commands.
pub const CLUSTER_NAME: &str = "drigs";
/// The output of `--version`. Tools read the number to choose their flags, so it is the Slurm release that the commands follow.
pub const VERSION: &str = "slurm 22.05.8";

thread_local! {
    /// The command's latest client, if it uses a saved login.
    static LATEST: RefCell<Option<(SavedLogin, Client)>> = const { RefCell::new(None) };
}

/// A connection to the cluster that the `DRIGS_*` variables and the config file name.
pub struct Context {
    pub client: Client,
    pub connection: Connection,
    pub user: UserName,
}

impl Context {
    /// Creates the client, which connects at its first call. Must be called inside the async runtime.
    pub fn connect() -> Result<Context, Failure> {
        let connect = || {
            let connection = GlobalArgs::from_environment()?.connect()?;
            let client = connection.client()?;
            LATEST.set(connection.login.clone().map(|login| (login, client.clone())));
            Ok(Context { client, user: connection.user.clone(), connection })
        };
        connect().map_err(|failure: Failure| Failure { code: code::FAILED, ..failure })
    }

    /// Returns an API client that survives a cluster outage by retrying submissions and job queries for several minutes.
    pub fn retrying(&self) -> RetryingClient {
        RetryingClient::new(self.client.clone())
    }
}

/// Passes an error message through [`SavedLogin::explain`], if the command uses a saved login.
pub fn explain(message: &str) -> String {
    LATEST.with_borrow(|latest| {
        latest.as_ref().map_or_else(|| message.to_owned(), |(login, _)| login.explain(message))
    })
}

/// Passes a command's result through [`SavedLogin::finish`], if it used a saved login.
pub async fn finish(result: Result<(), Failure>) -> Result<(), Failure> {
    match LATEST.take() {
        Some((login, client)) => login.finish(&client, result, true).await,
        None => result,
    }
}

/// Writes `text` to standard output.
pub fn print(text: &str) -> Result<(), Failure> {
    let mut out = io::stdout().lock();
    Ok(out.write_all(text.as_bytes()).and_then(|()| out.flush())?)
}

/// Prints a warning in Slurm's format, such as `sbatch: warning: …`.
pub fn warn(program: &str, message: &str) {
    print_stderr(format_args!("{program}: warning: {}", sanitize(message)));
}

/// Returns the value of an environment variable of this process, or `None` if it is unset or not UTF-8.
pub fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

pub use drigs_client::wall_clock as now;

/// Reads a file that an option names, such as a host list.
///
/// # Errors
/// The file is unreadable or larger than 1 MiB.
pub fn read_file(path: &str) -> Result<String, String> {
    use std::io::Read as _;
    let (mut text, limit) = (String::new(), drigs_client::spec::MAX_TEXT);
    std::fs::File::open(path)
        .and_then(|file| file.take(limit as u64 + 1).read_to_string(&mut text))
        .map_err(|error| format!("cannot read `{path}`: {error}"))?;
    match text.len() > limit {
        true => Err(format!("`{path}` is larger than the limit of 1 MiB")),
        false => Ok(text),
    }
}
