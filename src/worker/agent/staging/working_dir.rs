//! Opens a job's working directory, to read its results.

use std::path::{Path, PathBuf};

use super::user;
use drigs_client::blob::{self, Dir, Root};

/// The owner of what a [`Root`] borrows.
pub struct WorkingDir {
    pub dir: Dir,
    pub names: Vec<PathBuf>,
}

impl WorkingDir {
    /// Opens the host directory `path`, which the job also knows as `alias`. Call it as the job's user.
    pub fn open(path: &Path, alias: Option<PathBuf>) -> blob::Result<WorkingDir> {
        let dir = user::open_dir(path)?;
        // `$PWD` has the first name, and `getcwd` returns the second.
        let names = [Some(path.to_owned()), path.canonicalize().ok(), alias];
        Ok(WorkingDir { dir, names: names.into_iter().flatten().collect() })
    }

    pub fn root(&self) -> Root<'_> {
        Root { dir: &self.dir, names: &self.names }
    }
}
