//! Runs the commands of a job's setup, and words their errors.

use std::{
    io::{self, Write as _},
    path::Path,
    process::{Command, Stdio},
};

use crate::system::sys::error_text;

/// Returns a command without environment variables that runs `script`, and stops at its first failure.
pub fn shell(script: &str) -> Command {
    let mut command = Command::new("/bin/sh");
    command.args(["-e", "-c", script]).env_clear();
    command
}

/// Runs `command`, whose output goes to the job's. The error quotes none of it, because only there are secrets masked.
pub fn run(command: &mut Command, name: &str) -> Result<(), String> {
    let status = command.stdin(Stdio::null()).status();
    check_status(status, command, name)
}

pub fn check_status(
    status: io::Result<std::process::ExitStatus>,
    command: &Command,
    name: &str,
) -> Result<(), String> {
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
