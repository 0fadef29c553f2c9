//! Gives a job the path that its working directory had in an earlier attempt, because checkpoints record absolute paths.
//!
//! That path is `DATA/attempts/ID/files`, with the data directory of any worker. The job gets a mount namespace in which a tmpfs covers
//! `DATA/attempts`, so the machine sees no directory for an attempt that does not run. Everything here blocks.

use std::{
    ffi::CString,
    fs::{self, File},
    io,
    os::fd::AsRawFd as _,
    path::{Path, PathBuf},
};

use super::attempt_dir::{AttemptDir, FILES, allow_traversal};
use crate::system::sys;
use drigs_core::model::AttemptId;

/// Returns `DATA/attempts`, if `path` has the form of an attempt's working directory.
pub fn attempts_dir(path: &Path) -> Option<&Path> {
    let attempt = path.parent().filter(|_| path.is_absolute() && path.ends_with(FILES))?;
    attempt.file_name()?.to_str()?.parse::<AttemptId>().ok()?;
    attempt.parent().filter(|it| it.ends_with("attempts"))
}

/// Checks that this worker can [`mount`] at `path`, and creates the empty directories that this needs.
pub fn prepare(path: &Path) -> io::Result<()> {
    // The namespace ends with the thread.
    let probed = std::thread::Builder::new().spawn(sys::unshare_mounts)?.join();
    probed
        .expect("it makes only system calls")
        .map_err(|_| io::Error::other("it cannot create mounts, as root can"))?;
    let attempts = attempts_dir(path).ok_or(io::ErrorKind::InvalidInput)?;
    let missing =
        Vec::from_iter(attempts.ancestors().take_while(|it| it.symlink_metadata().is_err()));
    let existing = missing.last().map_or(Some(attempts), |it| it.parent()).unwrap_or(attempts);
    if existing.canonicalize()? != existing {
        return Err(io::Error::other(format!("{} is a symbolic link here", existing.display())));
    }
    missing
        .into_iter()
        .rev()
        .try_for_each(|it| fs::create_dir_all(it).and_then(|()| allow_traversal(it)))
}

/// Moves this process to a mount namespace in which the working directory of `dir` is also at `path`.
pub fn mount(dir: &AttemptDir, path: &Path) -> io::Result<()> {
    let attempts = attempts_dir(path).ok_or(io::ErrorKind::InvalidInput)?;
    sys::unshare_mounts()?;
    let own_path = dir.path().canonicalize()?;
    let own = File::open(&own_path)?;
    let source = PathBuf::from(format!("/proc/self/fd/{}", own.as_raw_fd()));
    sys::mount_tmpfs(&CString::new(attempts.as_os_str().as_encoded_bytes())?, 4096)?;
    fs::create_dir_all(path)?;
    path.ancestors().take(3).try_for_each(allow_traversal)?;
    if own_path.starts_with(attempts) {
        fs::create_dir_all(&own_path)?;
        sys::bind(&source, &own_path)?;
    }
    sys::bind(&source.join(FILES), path)
}
