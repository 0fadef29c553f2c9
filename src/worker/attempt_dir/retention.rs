//! Removes the output of finished attempts according to a retention policy.

use std::{
    fs, io,
    os::unix::fs::{MetadataExt, PermissionsExt},
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use rustix::fs::statvfs;

use super::DataDir;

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

/// Name of an empty file that marks an attempt whose results could not be uploaded. Such an attempt is deleted only when it reaches
/// the maximum age.
pub const KEEP: &str = "keep";
/// The worker tries to keep 1/N of its disk free, where N is this value, but no more than `MAX_RESERVED_BYTES`. When less is free,
/// it deletes old job output.
const RESERVE_DIVISOR: u64 = 20;
const MAX_RESERVED_BYTES: u64 = 1 << 30;

/// Deletes the directories of finished attempts that exceed the `retention` limits, and more if disk space is low. Returns the
/// number deleted.
pub fn prune(dir: &DataDir, retention: &Retention) -> io::Result<usize> {
    let mut archived = fs::read_dir(dir.finished())?
        .map(|entry| Archived::read(entry?.path()))
        .collect::<io::Result<Vec<_>>>()?;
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

/// Returns how many bytes must be deleted so that the file system of `path` has the minimum free space that the worker keeps.
fn shortfall(path: &Path) -> io::Result<u64> {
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
    fn read(path: PathBuf) -> io::Result<Self> {
        // Archiving does not change the directory's mtime, so this is when the exit record was written.
        let at = fs::metadata(&path)?.modified()?;
        let bytes = size_on_disk(&path)?;
        Ok(Archived { path, at, bytes })
    }
}

/// Returns the disk usage of `directory` recursively, including files that the job created.
fn size_on_disk(directory: &Path) -> io::Result<u64> {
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

/// Removes a directory tree, including the read-only directories that some tools create.
fn remove(directory: &Path) -> io::Result<()> {
    match fs::remove_dir_all(directory) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            make_writable(directory);
            fs::remove_dir_all(directory)
        }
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
