//! Turns a task's logs into curves and results. See `docs/internals/decisions/0073-curves.md`.
//!
//! A *log* is a file with values: the results file, a TensorBoard event file, or a file that `--results` names. A *section* is the part
//! of a log that one attempt wrote. The controller joins the sections of all attempts.

mod event_messages;
mod events;
pub mod fuzz;
pub mod history;
pub mod log;
pub mod section;
mod source;
pub mod summary;
mod table;
#[cfg(test)]
mod tests;

use std::{fs, io, path::PathBuf};

use super::attempt_dir::AttemptDir;

/// Returns the path of the file with the attempt's encoded curves. It exists only if there are any.
pub fn path(dir: &AttemptDir) -> PathBuf {
    dir.path().join("curves")
}

/// Reads the file at [`path`], if it exists.
pub fn read(dir: &AttemptDir) -> io::Result<Option<Vec<u8>>> {
    match fs::read(path(dir)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        read => read.map(Some),
    }
}
