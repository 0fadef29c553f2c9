//! Removes the directories of finished attempts, according to a retention policy or at a user's request.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use tracing::warn;

use super::{Archived, DataDir, remove_tmp};
use crate::system::files::create_private;
use drigs_core::model::{AttemptId, IndexSet, Sort as _};

/// Limits on the number, size and age of the finished attempts whose directories a worker keeps. The newest are kept. Beyond these
/// limits, an attempt with output files loses only the files that it was given.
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

/// Why output files of an attempt were deleted. An empty file records each deletion, until the leader has been told.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Loss {
    /// The attempt had filled the disk.
    Evicted,
    Expired,
}

/// Applies the `retention` limits to the directories of finished attempts. Its age also limits their output files. Returns the number
/// of directories deleted.
pub fn prune(dir: &DataDir, retention: &Retention) -> io::Result<usize> {
    let mut archived = dir.archive().list()?;
    archived.iter_mut().for_each(|it| it.age = it.modified.elapsed().unwrap_or_default());
    Ok(remove_excess(dir, archived, retention, retention.age))
}

/// Like [`prune`], but output files are kept for `output_age`, and ages do not come from the wall clock. Each call adds `elapsed` to
/// them.
pub(crate) fn age_and_prune(
    dir: &DataDir,
    retention: &Retention,
    output_age: Duration,
    elapsed: Duration,
) -> io::Result<()> {
    remove_excess(dir, dir.archive().age_and_list(elapsed)?, retention, output_age);
    Ok(())
}

fn remove_excess(
    dir: &DataDir,
    mut archived: Vec<Archived>,
    retention: &Retention,
    output_age: Duration,
) -> usize {
    archived.order_by_key(|it| (it.age, std::cmp::Reverse(it.modified)));
    let (mut kept, mut bytes, mut removed) = (0, 0, 0);
    for it in archived {
        let (path, size) = (it.dir.path(), if it.has_output { it.strippable } else { it.size });
        remove_tmp(path);
        let is_excess = it.age > retention.age
            || kept >= retention.count
            || bytes + size.bytes > retention.bytes;
        match (it.has_output, is_excess) {
            (true, _) if it.age > output_age => removed += usize::from(expire(dir, &it)),
            (true, _) if size.is_zero() => {}
            (true, true) => _ = dir.archive().strip(&it),
            (false, true) => removed += usize::from(dir.archive().remove(path)),
            (_, false) => (kept, bytes) = (kept + 1, bytes + size.bytes),
        }
    }
    removed
}

/// Deletes the directory of an attempt whose output files are old, and records that. Returns whether it is gone.
fn expire(dir: &DataDir, archived: &Archived) -> bool {
    let path = archived.dir.path();
    Loss::Expired.record(dir, path, || dir.archive().remove(path))
}

/// Deletes the directories of all finished attempts of the jobs with these ids. Blocks.
pub(crate) fn delete_jobs(dir: &DataDir, jobs: &IndexSet) -> io::Result<()> {
    for entry in fs::read_dir(dir.finished())? {
        let entry = entry?;
        let attempt = entry.file_name().to_str().and_then(|name| name.parse::<AttemptId>().ok());
        let job = attempt.and_then(|attempt| u32::try_from(attempt.task.job.0).ok());
        if job.is_some_and(|job| jobs.contains(job)) {
            dir.archive().remove(&entry.path());
        }
    }
    Ok(())
}

impl Loss {
    /// Runs `delete`, and records this loss for the attempt with the directory `attempt`.
    pub fn record<T>(self, dir: &DataDir, attempt: &Path, delete: impl FnOnce() -> T) -> T {
        let record = self.records(dir).join(attempt.file_name().unwrap_or_default());
        let write = || fs::create_dir_all(self.records(dir)).and(create_private(&record));
        // The record comes first, in case of a crash. A full disk may accept it only afterwards.
        let (recorded, result) = (write(), delete());
        if let Err(error) = recorded.or_else(|_| write()) {
            warn!(%error, "cannot record a deletion, so its owner is not told");
        }
        result
    }

    pub fn recorded(self, dir: &DataDir) -> impl Iterator<Item = AttemptId> + use<> {
        let all = fs::read_dir(self.records(dir)).into_iter().flatten().flatten();
        all.filter_map(|it| it.file_name().to_str()?.parse().ok())
    }

    pub fn forget(self, dir: &DataDir, attempt: AttemptId) {
        // A record that remains is only reported again.
        let _ = fs::remove_file(self.records(dir).join(attempt.to_string()));
    }

    fn records(self, dir: &DataDir) -> PathBuf {
        dir.root().join(match self {
            Loss::Evicted => "deleted",
            Loss::Expired => "expired",
        })
    }
}
