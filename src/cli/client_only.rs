//! The `drigs` program of macOS, which has no controller, worker or machine agent.

use std::{
    ffi::OsString,
    future::ready,
    path::{Path, PathBuf},
    process::ExitCode,
};

use futures::future::LocalBoxFuture;

use crate::code;
use drigs_client::api::offline::{
    BackupView, Offline, RecoveredView, RestoreRequest, RestoredView, SurvivorView,
};
use drigs_client::api::{ApiError, ErrorKind};
use drigs_client::doctor::{Check, Doctor, Scope};
use drigs_client::telemetry::print_stderr;

/// Takes the place of the controller's and the worker's code.
struct NeedsLinux;

/// Runs a client command. See [`crate::main`].
pub fn main(args: Vec<OsString>) -> ExitCode {
    crate::main(args, &NeedsLinux, &NeedsLinux, &clap::Command::new("drigs"))
}

/// Explains that a command such as `drigs lab` needs Linux, and returns the exit code.
pub fn refuse(command: &str) -> ExitCode {
    print_stderr(format_args!("drigs: {}", message(&format!("`{command}`"))));
    ExitCode::from(code::USAGE)
}

fn message(subject: &str) -> String {
    format!(
        "{subject} needs Linux, and this program is only the client; run the command on a machine of the cluster"
    )
}

fn no_backups<T>() -> Result<T, ApiError> {
    Err(ApiError::new(ErrorKind::Invalid, message("a backup or recovery")))
}

impl Offline for NeedsLinux {
    fn backup(&self, _: &Path, _: &Path) -> Result<BackupView, ApiError> {
        no_backups()
    }

    fn inspect(&self, _: &Path) -> Result<BackupView, ApiError> {
        no_backups()
    }

    fn draft_of(&self, _: &Path) -> Result<PathBuf, ApiError> {
        no_backups()
    }

    fn keep(&self, _: &Path, _: &Path) -> Result<BackupView, ApiError> {
        no_backups()
    }

    fn restore(&self, _: RestoreRequest) -> Result<RestoredView, ApiError> {
        no_backups()
    }

    fn survey(&self, _: &Path) -> Result<SurvivorView, ApiError> {
        no_backups()
    }

    fn recover(&self, _: &Path, _: &str) -> Result<RecoveredView, ApiError> {
        no_backups()
    }
}

impl Doctor for NeedsLinux {
    fn run<'a>(&self, _: Scope<'a>) -> LocalBoxFuture<'a, Vec<Check>> {
        let fix = "run `drigs doctor` on a worker; `drigs status` checks this client's connection";
        let check = Check::error("system", "a worker and its checks need Linux", fix);
        Box::pin(ready(vec![check]))
    }

    fn describe_gpus(&self) -> LocalBoxFuture<'static, Vec<String>> {
        Box::pin(ready(vec![String::from("none: a worker needs Linux")]))
    }
}
