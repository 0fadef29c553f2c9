//! Removes the directories of finished attempts: according to a retention policy, to make room, or at a user's request.

use std::{
    fs, io,
    os::unix::fs::{MetadataExt, PermissionsExt},
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use rustix::fs::statvfs;
use tracing::{info, warn};

use super::{DataDir, files::FILES, is_full};
use drigs_core::model::{AttemptId, IndexSet};

/// Limits on the number, size and age of the finished attempts whose output a worker keeps. The newest are kept.
#[derive(Clone, Copy, Debug)]
pub struct Retention {
    pub count: usize,
    /// Maximum total disk usage of finished attempts, counting allocated blocks.
    pub bytes: u64,
    pub age: Duration,
}

impl Default for Retention {
    fn default() -> Self {
        Retention { count: 10_000, bytes: 10 << 30, age: Duration::from_secs(7 * 86_400) }
    }
}

/// Name of an empty file that marks an attempt whose results could not be uploaded. Such an attempt is exempt from the limits on
/// number and size, and is the last to be deleted when new work needs the space.
pub const KEEP: &str = "keep";
/// The worker tries to keep 1/N of its disk free, where N is this value, but no more than `MAX_RESERVED_BYTES`. When less is free,
/// it deletes old job output.
const RESERVE_DIVISOR: u64 = 20;
const MAX_RESERVED_BYTES: u64 = 1 << 30;
/// Space that [`retry_with_space`] frees before each retry.
const RETRY_BYTES: u64 = 1 << 20;

/// Deletes the directories of finished attempts that exceed the `retention` limits, and more if disk space is low. Returns the
/// number deleted.
pub fn prune(dir: &DataDir, retention: &Retention) -> io::Result<usize> {
    let mut archived = Archived::list(dir)?;
    archived.sort_by_key(|archived| std::cmp::Reverse(archived.at));
    let now = SystemTime::now();
    let (mut kept, mut bytes, mut removed) = (Vec::new(), 0, 0);
    for archived in archived {
        let age = now.duration_since(archived.at).unwrap_or_default();
        if age <= retention.age && archived.path.join(KEEP).exists() {
            continue;
        }
        let too_many = kept.len() >= retention.count || bytes + archived.bytes > retention.bytes;
        if too_many || age > retention.age {
            remove(&archived.path)?;
            removed += 1;
        } else {
            bytes += archived.bytes;
            kept.push(archived);
        }
    }
    let mut shortfall = shortfall(&dir.finished())?;
    while shortfall > 0
        && let Some(oldest) = kept.pop()
    {
        remove(&oldest.path)?;
        removed += 1;
        shortfall = shortfall.saturating_sub(oldest.bytes);
    }
    Ok(removed)
}

/// Deletes directories of finished attempts until `needed` bytes are freed, and up to `margin` more. Deletes nothing if all of them
/// together are smaller than `needed`. Returns whether anything was deleted. Blocks.
///
/// Attempts with a working directory go first, then those with only output, then those marked [`KEEP`]; each kind oldest first.
pub(crate) fn free_space(dir: &DataDir, needed: u64, margin: u64) -> bool {
    let mut archived = Archived::list(dir).unwrap_or_else(|error| {
        warn!(%error, "cannot list the directories of finished attempts");
        Vec::new()
    });
    if archived.iter().map(|it| it.bytes).sum::<u64>() < needed {
        return false;
    }
    archived.sort_by_cached_key(|Archived { path, at, .. }| {
        (path.join(KEEP).exists(), !path.join(FILES).exists(), *at)
    });
    let (mut bytes, mut removed) = (0, 0);
    for Archived { path, bytes: size, .. } in archived {
        if bytes >= needed.saturating_add(margin) {
            break;
        }
        if path.join(KEEP).exists() {
            warn!(path = %path.display(), "the disk is full; deleting results that were not uploaded");
        }
        if try_remove(&path) {
            (bytes, removed) = (bytes + size, removed + 1);
        }
    }
    if removed > 0 {
        info!(removed, bytes, "deleted directories of finished attempts to make room");
    }
    removed > 0
}

/// Runs `write`, which writes to the data directory. While it fails for lack of space, calls [`free_space`] and runs it again.
pub(crate) fn retry_with_space<T>(
    dir: &DataDir,
    mut write: impl FnMut() -> io::Result<T>,
) -> io::Result<T> {
    let mut margin = RETRY_BYTES;
    loop {
        match write() {
            Err(error) if is_full(&error) && free_space(dir, 0, margin) => {}
            result => return result,
        }
        margin = margin.saturating_mul(2);
    }
}

/// Deletes the directories of all finished attempts of the jobs with these ids. Blocks.
pub(crate) fn delete_jobs(dir: &DataDir, jobs: &IndexSet) -> io::Result<()> {
    for entry in fs::read_dir(dir.finished())? {
        let entry = entry?;
        let attempt = entry.file_name().to_str().and_then(|name| name.parse::<AttemptId>().ok());
        let job = attempt.and_then(|attempt| u32::try_from(attempt.task.job.0).ok());
        if job.is_some_and(|job| jobs.contains(job)) {
            try_remove(&entry.path());
        }
    }
    Ok(())
}

/// Returns how many bytes must be deleted so that the file system of `path` has the minimum free space that the worker keeps.
pub(crate) fn shortfall(path: &Path) -> io::Result<u64> {
    let disk = statvfs(path)?;
    let wanted = (disk.f_blocks * disk.f_frsize / RESERVE_DIVISOR).min(MAX_RESERVED_BYTES);
    Ok(wanted.saturating_sub(disk.f_bavail * disk.f_frsize))
}

struct Archived {
    path: PathBuf,
    at: SystemTime,
    bytes: u64,
}

impl Archived {
    /// Reads `finished/`. Skips the directories that another thread deletes meanwhile.
    fn list(dir: &DataDir) -> io::Result<Vec<Self>> {
        let all = fs::read_dir(dir.finished())?.map(|entry| Archived::read(entry?.path()));
        all.filter(|it| !it.as_ref().is_err_and(is_gone)).collect()
    }

    fn read(path: PathBuf) -> io::Result<Self> {
        // Archiving does not change the directory's mtime, so this is when the exit record was written.
        let at = fs::metadata(&path)?.modified()?;
        let bytes = size_on_disk(&path)?;
        Ok(Archived { path, at, bytes })
    }
}

/// Returns the disk usage of `directory` recursively, including files that the job created.
pub(crate) fn size_on_disk(directory: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        bytes += metadata.blocks() * 512;
        if metadata.is_dir() {
            // An unreadable directory counts as empty.
            bytes += size_on_disk(&entry.path()).unwrap_or(0);
        }
    }
    Ok(bytes)
}

fn is_gone(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound
}

/// Like [`remove`], but only logs an error, so that one directory does not protect the others. Returns whether it succeeded.
fn try_remove(path: &Path) -> bool {
    let log = |error: &io::Error| {
        warn!(path = %path.display(), %error, "cannot delete the directory of a finished attempt");
    };
    remove(path).inspect_err(log).is_ok()
}

/// Removes a directory tree, including the read-only directories that some tools create.
pub(crate) fn remove(directory: &Path) -> io::Result<()> {
    match fs::remove_dir_all(directory) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            make_writable(directory);
            fs::remove_dir_all(directory)
        }
        Err(error) if is_gone(&error) => Ok(()),
        other => other,
    }
}

fn make_writable(directory: &Path) {
    // If this fails, the removal reports the error.
    let _ = fs::set_permissions(directory, fs::Permissions::from_mode(0o700));
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            make_writable(&entry.path());
        }
    }
}
