//! Removes the directories of finished attempts, according to a retention policy or at a user's request.

use std::time::{Duration, SystemTime};
use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};

use tracing::warn;

use super::record::TMP_LINK;
use super::{AttemptDir, DataDir};
use crate::system::{files::create_private, space::Amount, tree};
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

/// The directory of a finished attempt.
#[derive(Debug)]
pub struct Archived {
    pub dir: AttemptDir,
    pub age: Duration,
    modified: SystemTime,
    pub size: Amount,
}

/// Why the only copy of an attempt's files was deleted. An empty file records each deletion, until the leader has been told.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Loss {
    Evicted,
    Expired,
}

/// Name of an empty file that marks an attempt whose results could not be uploaded.
pub const KEEP: &str = "keep";
/// The file in the data directory with the modification time and counted age of each finished attempt's directory.
const AGES: &str = "ages.json";

/// Deletes the directories of finished attempts that exceed the `retention` limits. Only the age limits an attempt whose results are
/// not stored, or that DRIGS stopped. Returns the number deleted.
pub fn prune(dir: &DataDir, retention: &Retention) -> io::Result<usize> {
    Ok(remove_excess(dir, Archived::list(dir)?, retention))
}

/// Like [`prune`], but ages do not come from the wall clock. Each call adds `elapsed` to those of the attempts that the last call saw.
pub(crate) fn age_and_prune(
    dir: &DataDir,
    retention: &Retention,
    elapsed: Duration,
) -> io::Result<()> {
    let path = dir.root().join(AGES);
    // If the file is lost, ages start again, which only keeps data longer.
    let read = fs::read(&path).and_then(|it| Ok(serde_json::from_slice(&it)?));
    if let Some(error) = read.as_ref().err().filter(|it| !is_gone(it)) {
        warn!(path = %path.display(), %error, "cannot read the ages of finished attempts; they start again");
        let _ = fs::remove_file(&path);
    }
    let known: BTreeMap<String, (SystemTime, Duration)> = read.unwrap_or_default();
    let (mut archived, mut ages) = (Archived::list(dir)?, BTreeMap::new());
    for it in &mut archived {
        let name = it.dir.path().file_name().unwrap_or_default().to_string_lossy().into_owned();
        // After a restore, another attempt can have the same name.
        let same = known.get(&name).filter(|(modified, _)| *modified == it.modified);
        it.age = same.map_or(Duration::ZERO, |(_, age)| age.saturating_add(elapsed));
        ages.insert(name, (it.modified, it.age));
    }
    remove_excess(dir, archived, retention);
    if ages == known {
        return Ok(());
    }
    drigs_client::durable::replace(&path, &serde_json::to_vec(&ages)?, 0o600)
}

fn remove_excess(dir: &DataDir, mut archived: Vec<Archived>, retention: &Retention) -> usize {
    archived.order_by_key(|it| (it.age, std::cmp::Reverse(it.modified)));
    let (mut kept, mut bytes, mut removed) = (0, 0, 0);
    for archived in archived {
        remove_tmp(archived.dir.path());
        let is_old = archived.age > retention.age;
        if archived.is_only_copy() {
            removed += usize::from(is_old && Loss::Expired.delete(dir, &archived));
        } else if is_old || kept >= retention.count || bytes + archived.size.bytes > retention.bytes
        {
            removed += usize::from(archived.remove());
        } else {
            (kept, bytes) = (kept + 1, bytes + archived.size.bytes);
        }
    }
    removed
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

impl Archived {
    /// Reads `finished/`. Skips the directories that another thread deletes meanwhile.
    pub fn list(dir: &DataDir) -> io::Result<Vec<Self>> {
        let all = fs::read_dir(dir.finished())?.map(|entry| {
            let path = entry?.path();
            // The directory last changes when the attempt ends, or just after that.
            let modified = fs::metadata(&path)?.modified()?;
            let age = modified.elapsed().unwrap_or_default();
            // A directory that cannot be measured must not keep the others from being deleted.
            let size = tree::usage(&path).unwrap_or_default();
            Ok(Archived { dir: AttemptDir::at(path), age, modified, size })
        });
        all.filter(|it| !it.as_ref().is_err_and(is_gone)).collect()
    }

    /// Whether the attempt has results that are not stored, or has files and did not get to finish.
    pub fn is_only_copy(&self) -> bool {
        let was_interrupted = || self.dir.exit().is_none_or(|it| it.was_interrupted());
        self.dir.path().join(KEEP).exists()
            || (self.dir.own_dirs().next().is_some() && was_interrupted())
    }

    pub fn remove(&self) -> bool {
        try_remove(self.dir.path())
    }
}

impl Loss {
    /// Deletes the attempt's directory, and records that. Returns whether it is gone.
    pub fn delete(self, dir: &DataDir, archived: &Archived) -> bool {
        let record = self.records(dir).join(archived.dir.path().file_name().unwrap_or_default());
        let write = || fs::create_dir_all(self.records(dir)).and(create_private(&record));
        // The record comes first, in case of a crash. A full disk may accept it only afterwards.
        let (recorded, is_gone) = (write(), archived.remove());
        if let Err(error) = recorded.or_else(|_| write()) {
            warn!(%error, "cannot record a deletion, so its owner is not told");
        }
        is_gone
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
