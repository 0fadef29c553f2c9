//! The worker's data directory, which has a subdirectory for each attempt.

use std::{
    fs::{self, DirBuilder, File, Permissions},
    io::{self, ErrorKind, Write},
    os::{
        fd::AsRawFd,
        unix::fs::{DirBuilderExt, PermissionsExt},
    },
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context as _, ensure};

use super::{AttemptDir, archive::Archive, files};
use drigs_core::model::AttemptId;

const FINISHED: &str = "finished";
const PROBE_BYTES: usize = 1 << 18;

#[derive(Clone, Debug)]
pub struct DataDir {
    root: PathBuf,
    archive: Arc<Archive>,
}

/// A short path to a Unix socket, for a directory whose real path may exceed the length limit of socket addresses.
#[derive(Debug)]
pub struct SocketPath {
    _directory: File,
    path: PathBuf,
}

impl DataDir {
    /// Returns a handle to the worker's data directory at `root`, without checking that it exists.
    pub fn at(root: impl Into<PathBuf>) -> Self {
        let root = root.into();
        DataDir { archive: Arc::new(Archive::new(root.join(FINISHED))), root }
    }

    /// Whether `root` is a worker's data directory.
    pub fn exists(root: &Path) -> io::Result<bool> {
        Ok(root.join("attempts").try_exists()? || root.join("worker.json").try_exists()?)
    }

    /// Checks that the path given to a maintenance command is a worker's data directory. A relative path can be wrong, because
    /// the command and the worker may have different working directories.
    ///
    /// # Errors
    /// `root` is inaccessible, or is not a worker's data directory.
    pub fn must_exist(root: &Path) -> anyhow::Result<()> {
        let path = root.display();
        let exists = DataDir::exists(root).with_context(|| format!("cannot access {path}"))?;
        ensure!(exists, "{path} is not a worker's data directory; check --data-dir");
        Ok(())
    }

    /// Creates the data directory and its subdirectories, private to the current user.
    ///
    /// # Errors
    /// Creation fails, or `root` contains unrelated files, in which case it is left unchanged.
    pub fn create(root: &Path) -> io::Result<Self> {
        if !is_empty(root)? && !DataDir::exists(root)? {
            return Err(io::Error::other(
                "the directory is not empty, and not a worker's data directory; pass a new or empty directory as --data-dir",
            ));
        }
        let mut builder = DirBuilder::new();
        // Jobs of other users must traverse the parent directories. `root` stays empty until its mode is restricted.
        let is_missing = |dir: &&Path| !dir.as_os_str().is_empty() && !dir.exists();
        let missing: Vec<&Path> = root.ancestors().take_while(is_missing).collect();
        builder.recursive(true).mode(0o711).create(root)?;
        // The umask may have removed the search permission.
        missing.into_iter().try_for_each(files::allow_traversal)?;
        builder.mode(0o700);
        let dir = DataDir::at(root.canonicalize()?);
        // Keep the search permission that running jobs of other users need to reach their files.
        let attempts = fs::metadata(dir.attempts());
        let search_bits = attempts.map_or(0, |attempts| attempts.permissions().mode() & 0o011);
        fs::set_permissions(root, Permissions::from_mode(0o700 | search_bits))?;
        builder.create(dir.attempts())?;
        builder.create(dir.finished())?;
        Ok(dir)
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    pub fn attempts(&self) -> PathBuf {
        self.root.join("attempts")
    }

    /// Returns the path of `staging/`, which holds each attempt's directory while the attempt's input data is downloaded.
    pub(crate) fn staging(&self) -> PathBuf {
        self.root.join("staging")
    }

    pub fn finished(&self) -> PathBuf {
        self.root.join(FINISHED)
    }

    /// Returns the cached sizes and ages of the directories in [`Self::finished`]. All clones of this handle share the cache.
    pub(crate) fn archive(&self) -> &Archive {
        &self.archive
    }

    pub fn attempt(&self, attempt: AttemptId) -> AttemptDir {
        AttemptDir::at(self.attempts().join(attempt.to_string()))
    }

    /// Returns the attempt's directory in `attempts/` or `finished/`, or `None` if it is in neither.
    pub fn find(&self, attempt: AttemptId) -> Option<AttemptDir> {
        let parents = [self.attempts(), self.finished()];
        let mut paths = parents.iter().map(|parent| parent.join(attempt.to_string()));
        paths.find(|path| path.is_dir()).map(AttemptDir::at)
    }

    /// Moves an attempt's directory to `finished/`, once the controllers have committed its result. The job's output stays there
    /// until the retention policy removes it.
    ///
    /// # Errors
    /// The directory cannot be moved. A missing directory is not an error.
    pub fn settle(&self, attempt: AttemptId) -> io::Result<()> {
        let (from, to) =
            (self.attempts().join(attempt.to_string()), self.finished().join(attempt.to_string()));
        match fs::rename(&from, &to) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => {
                crate::system::tree::remove(&to)?;
                fs::rename(&from, &to)
            }
            other => other,
        }
    }

    /// Checks for free disk space by writing an unnamed test file. The file is larger than starting one attempt requires, so
    /// that the next start does not fill the disk again.
    pub fn probe(&self) -> io::Result<()> {
        tempfile::tempfile_in(self.attempts())?.write_all(&[0; PROBE_BYTES])
    }

    pub fn socket(&self, name: &str) -> io::Result<SocketPath> {
        let directory = File::open(&self.root)?;
        let path = PathBuf::from(format!("/proc/self/fd/{}/{name}", directory.as_raw_fd()));
        Ok(SocketPath { _directory: directory, path })
    }
}

/// Whether `root` is missing, or empty except for `lost+found`.
fn is_empty(root: &Path) -> io::Result<bool> {
    let mut entries = match fs::read_dir(root) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(true),
        entries => entries?,
    };
    Ok(entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == "lost+found")))
}

impl AsRef<Path> for SocketPath {
    fn as_ref(&self) -> &Path {
        &self.path
    }
}
