//! The directories that keep private homes and temporary files off the root disk. A machine agent provides them below its `--dir`.
//!
//! A job's `HOME` and `TMPDIR` keep their usual paths, which are then links. So they are the same on all nodes of the job, and short
//! enough for sockets.

use std::{
    env, io,
    path::{Path, PathBuf},
};

use super::sys;

pub const HOMES_VARIABLE: &str = "DRIGS_HOMES_DIR";
pub const TEMP_VARIABLE: &str = "DRIGS_TEMP_DIR";

/// Mounts the directory `source` at `target` too.
pub fn bind(source: &Path, target: &Path) -> io::Result<()> {
    sys::bind(source, target)
}

/// Undoes [`bind`]. Open files stay usable.
pub fn unbind(target: &Path) -> io::Result<()> {
    sys::detach(target)
}

pub(crate) fn homes() -> Option<PathBuf> {
    directory(HOMES_VARIABLE)
}

pub(crate) fn temp() -> Option<PathBuf> {
    directory(TEMP_VARIABLE)
}

fn directory(variable: &str) -> Option<PathBuf> {
    env::var_os(variable).map(PathBuf::from).filter(|it| it.is_absolute())
}
