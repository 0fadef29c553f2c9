//! Explains why a job could not start, and decides whether the worker or the job is at fault.

use std::{
    io::{self, ErrorKind},
    path::Path,
};

use serde::{Deserialize, Serialize};

use crate::data::attempt_dir::{Ended, Exit, Launch};
use crate::shim::setup::SetupError;
use crate::system::{clock::wall_clock, sys::error_text};
use drigs_client::api::exec::{EXEC_FAILED, ExitStatus};

/// A user-facing explanation of why a job could not start.
#[derive(Debug, Serialize, Deserialize)]
pub struct StartError {
    message: String,
    errno: Option<i32>,
    fault: Fault,
    cuda_code: Option<Box<drigs_core::model::CudaCode>>,
}

/// What caused a [`StartError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Fault {
    Worker,
    /// The job's settings do not fit this worker.
    Settings,
    /// The job's files fail on every worker.
    Project,
}

/// A step in starting the job's process, used to report where the start failed.
#[derive(Clone, Copy, Debug)]
pub enum Step {
    Prepare,
    WorkingDir,
    Script,
    Exec,
    Setup,
    Cgroup,
    User,
}

impl StartError {
    /// Converts this failure to start into the attempt's final result, with the current time as its end time.
    pub fn into_exit(self) -> Exit {
        Exit::at_once(self.into_ended(), wall_clock())
    }

    pub fn into_ended(self) -> Ended {
        let StartError { message, errno, fault, cuda_code } = self;
        match fault {
            Fault::Worker => Ended::WorkerFailed { message },
            Fault::Settings | Fault::Project => {
                Ended::StartFailed { message, errno, is_final: fault == Fault::Project, cuda_code }
            }
        }
    }

    pub fn message(&self) -> &str {
        &self.message
    }

    pub fn group(error: io::Error) -> Self {
        StartError::of_worker("set up the job's cgroup", &error)
    }

    pub fn secrets(error: io::Error) -> Self {
        match error.kind() {
            ErrorKind::InvalidInput => StartError::new(error.to_string()),
            _ => error.into(),
        }
    }

    pub fn runtime_dir(error: io::Error) -> Self {
        StartError::of_worker("create the job's temporary directory", &error)
    }

    pub fn lease_expired() -> Self {
        let message = "the worker lost contact with the controllers before the job could start";
        StartError { fault: Fault::Worker, ..StartError::new(message) }
    }

    /// Returns a failure that the job's own settings caused.
    pub fn new(message: impl Into<String>) -> Self {
        StartError { message: message.into(), errno: None, fault: Fault::Settings, cuda_code: None }
    }

    /// Appends `notices` to the message.
    pub(super) fn with_notices(self, notices: Vec<String>) -> Self {
        StartError { message: [vec![self.message], notices].concat().join("; "), ..self }
    }

    fn of_worker(action: &str, error: &io::Error) -> Self {
        let message = format!("cannot {action}: {}", error_text(error));
        StartError { message, errno: error.raw_os_error(), fault: Fault::Worker, cuda_code: None }
    }

    pub(super) fn failed(step: Step, error: &io::Error, launch: &Launch) -> Self {
        let (command, dir, cause) = (&launch.argv[0], &launch.working_dir, error_text(error));
        let message = match step {
            Step::WorkingDir => format!("cannot enter the working directory `{dir}`: {cause}"),
            Step::Script => {
                format!("cannot write the script to a temporary directory: {cause}; check TMPDIR")
            }
            Step::Exec => explain_exec(command, error),
            Step::Setup => error.to_string(),
            Step::Cgroup => format!("cannot move `{command}` into its cgroup: {cause}"),
            Step::User => {
                let name = launch.account.as_ref().map_or("", |account| &account.name);
                format!("cannot run `{command}` as {name}: {cause}")
            }
            Step::Prepare => format!("cannot prepare a process for `{command}`: {cause}"),
        };
        let is_workers_step = match step {
            Step::Prepare | Step::Cgroup | Step::User => true,
            // The worker created the directory of submitted files.
            Step::WorkingDir => launch.runs_in_its_files(),
            Step::Script | Step::Exec | Step::Setup => false,
        };
        let errno = error.raw_os_error();
        let setup: Option<&SetupError> = error.get_ref().and_then(|it| it.downcast_ref());
        let fault = match setup {
            Some(SetupError { is_final: true, .. }) => Fault::Project,
            _ if is_workers_step || errno.is_some_and(is_machine_error) => Fault::Worker,
            _ => Fault::Settings,
        };
        StartError { message, errno, fault, cuda_code: setup.and_then(|it| it.cuda_code.clone()) }
    }
}

impl From<io::Error> for StartError {
    fn from(error: io::Error) -> Self {
        StartError::of_worker("start a process", &error)
    }
}

/// Converts a failure to start a command to an exit status. As in a shell, 127 means that the program was not found, and 126 that
/// it cannot be run.
impl From<StartError> for ExitStatus {
    fn from(error: StartError) -> Self {
        let code = match error.errno {
            _ if error.fault == Fault::Worker => EXEC_FAILED,
            Some(libc::ENOENT) => 127,
            _ => 126,
        };
        ExitStatus { code, message: error.message }
    }
}

/// Whether `errno` indicates resource exhaustion or a disk failure, as opposed to a problem with the command.
fn is_machine_error(errno: i32) -> bool {
    [libc::EIO, libc::EAGAIN, libc::ENOMEM, libc::ENFILE, libc::EMFILE].contains(&errno)
}

fn explain_exec(command: &str, error: &io::Error) -> String {
    match error.kind() {
        ErrorKind::NotFound if command.contains('/') && Path::new(command).exists() => format!(
            "cannot run `{command}`: the interpreter in its first line, or its loader, was not found"
        ),
        ErrorKind::NotFound if command.contains('/') => format!("`{command}` was not found"),
        // The job's readers see this message, so it quotes no variable.
        ErrorKind::NotFound => {
            format!(
                "command `{command}` was not found in the job's PATH; install it, or give its full path"
            )
        }
        ErrorKind::PermissionDenied => {
            format!("cannot run `{command}`: permission denied (is it executable?)")
        }
        _ if error.raw_os_error() == Some(libc::ENOEXEC) => format!(
            "cannot run `{command}`: neither a program for this machine nor a script that begins with `#!`"
        ),
        ErrorKind::ArgumentListTooLong => {
            format!("cannot run `{command}`: arguments and environment are too long")
        }
        _ => format!("cannot run `{command}`: {}", error_text(error)),
    }
}

#[cfg(test)]
mod tests {
    use expect_test::{Expect, expect};

    use super::*;

    fn reported(step: Step, errno: i32) -> StartError {
        reported_in("/data", step, errno)
    }

    fn reported_in(working_dir: &str, step: Step, errno: i32) -> StartError {
        let launch: Launch = serde_json::from_value(serde_json::json!({
            "attempt": "1.0.1", "nonce": "n", "argv": ["train"], "env": {}, "working_dir": working_dir, "umask": 18,
            "time_limit": null, "lost_after": null, "stop_signal": 15, "grace": 1, "lost_grace": 1,
            "log_limit": 1, "held": {"epoch": 1, "cpus": 1, "memory": 1},
        }))
        .unwrap();
        StartError::failed(step, &io::Error::from_raw_os_error(errno), &launch)
    }

    fn check(error: StartError, expected: Expect) {
        expected.assert_eq(&format!("{:?}", error.into_ended()));
    }

    #[test]
    fn machine_errors_are_worker_failures() {
        let error = io::Error::from_raw_os_error(libc::EAGAIN);
        check(
            error.into(),
            expect![[
                r#"WorkerFailed { message: "cannot start a process: resource temporarily unavailable" }"#
            ]],
        );
        check(
            reported(Step::Prepare, libc::EPERM),
            expect![[
                r#"WorkerFailed { message: "cannot prepare a process for `train`: operation not permitted" }"#
            ]],
        );
        check(
            reported(Step::Exec, libc::EIO),
            expect![[r#"WorkerFailed { message: "cannot run `train`: input/output error" }"#]],
        );
        check(
            reported(Step::Exec, libc::ENOENT),
            expect![[
                r#"StartFailed { message: "command `train` was not found in the job's PATH; install it, or give its full path", errno: Some(2), is_final: false, cuda_code: None }"#
            ]],
        );
        check(
            reported(Step::WorkingDir, libc::EACCES),
            expect![[
                r#"StartFailed { message: "cannot enter the working directory `/data`: permission denied", errno: Some(13), is_final: false, cuda_code: None }"#
            ]],
        );
        check(
            reported_in("/root/attempts/1.0.1/files", Step::WorkingDir, libc::EACCES),
            expect![[
                r#"WorkerFailed { message: "cannot enter the working directory `/root/attempts/1.0.1/files`: permission denied" }"#
            ]],
        );
    }
}
