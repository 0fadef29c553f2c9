//! Removes the directories of finished attempts: according to a retention policy, to make room, or at a user's request.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use tracing::{info, warn};

use super::record::TMP_LINK;
use super::{DataDir, files::FILES, is_full};
use crate::system::{
    space::{Amount, Space},
    tree,
};
use drigs_core::model::{AttemptId, IndexSet, Sort as _};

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
/// Attempts are not evicted if together they have less than 1/N of what is needed.
const USEFUL_DIVISOR: u64 = 16;
/// Space that [`retry_with_space`] frees before each retry.
const RETRY_BYTES: u64 = 1 << 20;

/// Deletes the directories of finished attempts that exceed the `retention` limits, and more if disk space is low. Returns the
/// number deleted.
pub fn prune(dir: &DataDir, retention: &Retention) -> io::Result<usize> {
    let mut archived = Archived::list(dir)?;
    archived.order_by_key(|archived| std::cmp::Reverse(archived.at));
    let now = SystemTime::now();
    let (mut kept, mut bytes, mut removed) = (Vec::new(), 0, 0);
    for archived in archived {
        remove_tmp(&archived.path);
        let age = now.duration_since(archived.at).unwrap_or_default();
        if age <= retention.age && archived.path.join(KEEP).exists() {
            continue;
        }
        let too_many =
            kept.len() >= retention.count || bytes + archived.size.bytes > retention.bytes;
        if too_many || age > retention.age {
            removed += usize::from(try_remove(&archived.path));
        } else {
            bytes += archived.size.bytes;
            kept.push(archived);
        }
    }
    Ok(removed + evict(kept, Space::of(&dir.finished())?.shortfall()))
}

/// Frees `shortfall`, and returns the number of removed attempts. The largest go first, so that one careless job does not cost all
/// others their output.
fn evict(mut archived: Vec<Archived>, shortfall: Amount) -> usize {
    let scarce = |it: Amount| if shortfall.bytes > 0 { it.bytes } else { it.inodes };
    archived.order_by_key(|it| scarce(it.size));
    let mut left: u64 = archived.iter().map(|it| scarce(it.size)).sum();
    let (mut needed, mut removed) = (scarce(shortfall), 0);
    while needed > 0
        && left >= needed / USEFUL_DIVISOR
        && let Some(Archived { path, size, .. }) = archived.pop()
    {
        left -= scarce(size);
        // If the working directory is enough, the output stays.
        let files = path.join(FILES);
        if tree::usage(&files).is_ok_and(|it| scarce(it) >= needed) && tree::remove(&files).is_ok()
        {
            break;
        }
        if try_remove(&path) {
            (needed, removed) = (needed.saturating_sub(scarce(size)), removed + 1);
        }
    }
    removed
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
    if archived.iter().map(|it| it.size.bytes).sum::<u64>() < needed {
        return false;
    }
    archived.order_by_key(|Archived { path, at, .. }| {
        (path.join(KEEP).exists(), !path.join(FILES).exists(), *at)
    });
    let (mut bytes, mut removed) = (0, 0);
    for Archived { path, size, .. } in archived {
        if bytes >= needed.saturating_add(margin) {
            break;
        }
        if path.join(KEEP).exists() {
            warn!(path = %path.display(), "the disk is full; deleting results that were not uploaded");
        }
        if try_remove(&path) {
            (bytes, removed) = (bytes + size.bytes, removed + 1);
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

/// Deletes the `TMPDIR` of the ended attempt that has the directory `attempt`. Blocks. After a failure, [`prune`] tries again.
pub(crate) fn remove_tmp(attempt: &Path) {
    let link = attempt.join(TMP_LINK);
    let Ok(path) = link.read_link() else { return };
    if let Err(error) = tree::remove(&path).and_then(|()| tree::remove(&link)) {
        warn!(path = %path.display(), %error, "cannot delete the TMPDIR of a finished attempt");
    }
}

struct Archived {
    path: PathBuf,
    at: SystemTime,
    size: Amount,
}

impl Archived {
    /// Reads `finished/`. Skips the directories that another thread deletes meanwhile.
    fn list(dir: &DataDir) -> io::Result<Vec<Self>> {
        let all = fs::read_dir(dir.finished())?.map(|entry| Archived::read(entry?.path()));
        all.filter(|it| !it.as_ref().is_err_and(is_gone)).collect()
    }

    fn read(path: PathBuf) -> io::Result<Self> {
        // The directory last changes when the attempt ends, or just after that.
        let at = fs::metadata(&path)?.modified()?;
        // A directory that cannot be measured must not keep the others from being deleted.
        let size = tree::usage(&path).unwrap_or_default();
        Ok(Archived { path, at, size })
    }
}

fn is_gone(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound
}

/// Deletes an attempt's directory. Only logs an error, so that one directory does not protect the others. Returns whether it succeeded.
fn try_remove(path: &Path) -> bool {
    let log = |error: &io::Error| {
        warn!(path = %path.display(), %error, "cannot delete the directory of a finished attempt");
    };
    remove_tmp(path);
    tree::remove(path).inspect_err(log).is_ok()
}
