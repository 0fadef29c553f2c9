//! Finds and executes a job's command.

use std::{
    ffi::CString,
    io::{self, ErrorKind},
    path::Path,
};

use super::error::StartError;
use crate::data::attempt_dir::Launch;
use crate::system::{env::SHELL_PATH, sys};

/// A job's command and environment, converted to the arguments of `execve`.
pub struct Program {
    /// The paths to try for the command, in the order of the job's `PATH`.
    candidates: Vec<CString>,
    argv: Vec<CString>,
    env: Vec<CString>,
}

impl Program {
    pub fn new(launch: &Launch) -> Result<Program, StartError> {
        let command = launch.argv.first().filter(|command| !command.is_empty());
        let command = command.ok_or_else(|| StartError::new("the command is empty"))?;
        let candidates = if command.contains('/') {
            vec![c_string("the command", command)?]
        } else {
            let paths = search_path(launch).split(':').map(|dir| Path::new(dir).join(command));
            let paths = paths.map(|path| c_string("the command", &path.to_string_lossy()));
            paths.collect::<Result<_, _>>()?
        };
        let argv = launch.argv.iter().map(|word| c_string("an argument", word));
        let argv = argv.collect::<Result<_, _>>()?;
        let env = launch.env.iter().map(|(name, value)| c_string(name, &format!("{name}={value}")));
        Ok(Program { candidates, argv, env: env.collect::<Result<_, _>>()? })
    }

    /// Executes the command, trying each directory of `PATH` like `execvp`. Returns only on failure. If a file was found but none
    /// could be executed, reports "permission denied" instead of "not found".
    pub fn exec(&self) -> io::Error {
        let mut denied = None;
        let mut last = io::Error::from_raw_os_error(libc::ENOENT);
        for candidate in &self.candidates {
            last = sys::exec(candidate, &self.argv, &self.env);
            match last.kind() {
                ErrorKind::NotFound | ErrorKind::NotADirectory => {}
                ErrorKind::PermissionDenied => denied = Some(last.raw_os_error()),
                _ => return last,
            }
        }
        denied.flatten().map_or(last, io::Error::from_raw_os_error)
    }
}

fn search_path(launch: &Launch) -> &str {
    launch.env.get("PATH").map_or(SHELL_PATH, String::as_str)
}

fn c_string(what: &str, text: &str) -> Result<CString, StartError> {
    CString::new(text).map_err(|_| StartError::new(format!("{what} contains a NUL character")))
}
