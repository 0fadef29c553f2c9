//! Runs the commands of a job's setup, and words their errors.

use std::{
    io::{self, Read as _, Write as _},
    path::Path,
    process::{Command, Stdio},
};

use rustix::process::{WaitOptions, waitpid};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::system::{
    account::{Account, switch_user},
    sys::{self, Fork, SingleThreaded, error_text},
};

/// Why a job's setup failed.
#[derive(Debug, thiserror::Error, Serialize, Deserialize)]
#[error("{message}")]
pub struct SetupError {
    pub message: String,
    /// Whether the project is the cause, so that no other worker need try.
    pub is_final: bool,
    /// See [`Ending::cuda_code`](drigs_core::model::Ending::cuda_code).
    pub cuda_code: Option<Box<drigs_core::model::CudaCode>>,
    /// What the failed program wrote, if that is not shown yet.
    #[serde(skip)]
    pub output: String,
}

impl SetupError {
    pub fn of_project(message: String) -> SetupError {
        SetupError { is_final: true, ..message.into() }
    }
}

impl From<String> for SetupError {
    fn from(message: String) -> SetupError {
        SetupError { message, is_final: false, cuda_code: None, output: String::new() }
    }
}

/// Returns a command without environment variables that runs `script`, and stops at its first failure.
pub fn shell(script: &str) -> Command {
    let mut command = Command::new("/bin/sh");
    command.args(["-e", "-c", script]).env_clear();
    command
}

/// Like [`shell`], but in the shell of an entrypoint, where a failure anywhere in a pipeline counts.
pub fn strict_shell(script: &str) -> Command {
    let [program, args @ ..] = drigs_client::spec::ENTRYPOINT_SHELL;
    let mut command = Command::new(program);
    command.args(args).arg(script).env_clear();
    command
}

/// Runs `command`, whose output goes to the job's. The error quotes none of it, because only there are secrets masked.
pub fn run(command: &mut Command, name: &str) -> Result<(), String> {
    let status = command.stdin(Stdio::null()).status();
    match status.map_err(|error| cannot("run", Path::new(command.get_program()), &error))? {
        status if status.success() => Ok(()),
        status => Err(format!("{name} failed ({status}); the job's output has the cause")),
    }
}

pub fn notice(text: &str) {
    let _ = io::stderr().write_all(format!("drigs: {text}\n").as_bytes());
}

pub fn cannot(verb: &str, path: &Path, error: &io::Error) -> String {
    format!("cannot {verb} `{}`: {}", path.display(), error_text(error))
}

/// Runs `work` in a child process with the rights of `account`.
pub fn as_user<T: Serialize + DeserializeOwned>(
    proof: &SingleThreaded,
    account: Option<&Account>,
    work: impl FnOnce() -> Result<T, String>,
) -> Result<T, String> {
    if account.is_none() {
        return work();
    }
    let failed = |error: io::Error| format!("cannot start a process: {}", error_text(&error));
    let (mut reader, mut writer) = io::pipe().map_err(failed)?;
    match proof.fork().map_err(failed)? {
        Fork::Child => {
            let result = switch_user(account).map_err(failed).and_then(|()| work());
            let _ = writer.write_all(&serde_json::to_vec(&result).unwrap_or_default());
            sys::exit_now(0)
        }
        Fork::Parent(child) => {
            drop(writer);
            let mut report = Vec::new();
            let _ = reader.read_to_end(&mut report);
            let _ = waitpid(Some(child), WaitOptions::empty());
            serde_json::from_slice(&report).unwrap_or_else(|_| Err("a process was killed".into()))
        }
    }
}
