//! Checks the submitter's directory before a job starts, because a mount can be late after a reboot, or hang.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::ErrorKind,
    path::Path,
    time::Duration,
};

use futures::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use tokio::time::{Instant, sleep};

use crate::agent::{config::Config, staging::path_check::look_up};
use crate::system::{account::Accounts, sys::error_text};
use drigs_client::spec::directory_identity;
use drigs_core::model::{Assignment, DirectoryId, DirectoryMatch, Ending, JobId, UserName};

/// How long a verdict lets further tasks of the job start. After half of that time, the next check begins.
const MAX_AGE: Duration = Duration::from_secs(2);
/// The pause before a refusal, in which the mount may appear. It also limits the rate at which an array's tasks are refused.
const REFUSAL_DELAY: Duration = Duration::from_secs(2);

/// A job, and whether it needs its directory.
type Key = (JobId, bool);

#[derive(Default)]
pub struct Directories {
    verdicts: BTreeMap<Key, (Instant, Verdict)>,
    checking: BTreeSet<Key>,
    checks: FuturesUnordered<BoxFuture<'static, (Key, Verdict)>>,
}

#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Start,
    /// The job runs in another directory at the same path. Holds the warning.
    Copy(String),
    /// The job must wait. Holds the reason.
    Unavailable(String),
}

impl Directories {
    /// Returns whether the attempt may start. If not, [`Directories::next`] ends when it is worth asking again.
    ///
    /// # Errors
    /// The directory is unavailable.
    pub fn admit(&mut self, config: &Config, assignment: &Assignment) -> Result<bool, String> {
        let key = key(assignment);
        let known = self.verdicts.get(&key).filter(|(at, _)| at.elapsed() < MAX_AGE);
        if known.is_none_or(|(at, _)| at.elapsed() >= MAX_AGE / 2) && !self.checking.contains(&key)
        {
            let Some(id) = DirectoryId::of(&assignment.spec).filter(|it| !it.allows_copies) else {
                return Ok(true);
            };
            let accounts = Accounts::new(config.name.clone(), config.run_as.clone());
            let check = check(accounts, assignment.user.clone(), id, key.1);
            self.checking.insert(key);
            self.checks.push(Box::pin(async move { (key, check.await) }));
        }
        match known {
            Some((_, Verdict::Unavailable(why))) => {
                Err(format!("{} on {}: {why}", Ending::LACKS_DIRECTORY, config.name))
            }
            Some((_, Verdict::Start | Verdict::Copy(_))) => Ok(true),
            None => Ok(false),
        }
    }

    /// Waits until a check ends.
    pub async fn next(&mut self) -> Option<()> {
        let (key, verdict) = self.checks.next().await?;
        self.checking.remove(&key);
        self.verdicts.retain(|_, (at, _)| at.elapsed() < MAX_AGE);
        self.verdicts.insert(key, (Instant::now(), verdict));
        Some(())
    }

    /// Keeps the attempts that are assigned later from being refused without a check of their own.
    pub fn forget_refusals(&mut self) {
        self.verdicts.retain(|_, (_, it)| !matches!(it, Verdict::Unavailable(_)));
    }

    /// Returns the warning for an attempt that was just admitted.
    pub fn warning(&self, assignment: &Assignment) -> Option<String> {
        match &self.verdicts.get(&key(assignment))?.1 {
            Verdict::Copy(warning) => Some(warning.clone()),
            Verdict::Start | Verdict::Unavailable(_) => None,
        }
    }
}

fn key(assignment: &Assignment) -> Key {
    (assignment.attempt.task.job, assignment.spec.needs_directory())
}

async fn check(
    mut accounts: Accounts,
    user: Option<UserName>,
    id: DirectoryId,
    is_needed: bool,
) -> Verdict {
    // The launch reports a missing account.
    let Ok(account) = accounts.of(user.as_ref()).await else { return Verdict::Start };
    let once = async || {
        let (path, id) = (id.path.clone(), id.clone());
        let verdict = look_up(account.as_ref(), path.clone(), move || judge(&id, is_needed)).await;
        verdict.unwrap_or_else(|| Verdict::Unavailable(format!("`{path}` does not answer")))
    };
    match once().await {
        Verdict::Unavailable(_) => sleep(REFUSAL_DELAY).await,
        verdict => return verdict,
    }
    once().await
}

/// Blocks. A job whose directory was deleted or closed to it starts, and gets the warning about that.
fn judge(id: &DirectoryId, is_needed: bool) -> Verdict {
    let DirectoryId { path, host, .. } = id;
    let error = match directory_identity::read(path) {
        Ok(found) if is_needed && id.is_still(&found) => return Verdict::Start,
        Ok(_) if is_needed => {
            return Verdict::Unavailable(format!(
                "`{path}` is another directory now; check its mount"
            ));
        }
        Ok(found) if id.compare(&found) != DirectoryMatch::Copy => return Verdict::Start,
        Ok(_) => {
            return Verdict::Copy(format!(
                "the job runs in this worker's own `{path}`, which can differ from the directory that it was submitted from on {host}"
            ));
        }
        Err(error) => error,
    };
    let read = |it: &Path| directory_identity::read(it.to_str()?).ok();
    let is_mounted =
        || Path::new(path).ancestors().find_map(read).is_some_and(|it| id.shares_file_system(&it));
    let is_gone = [ErrorKind::NotFound, ErrorKind::NotADirectory, ErrorKind::PermissionDenied];
    match !is_needed || (is_gone.contains(&error.kind()) && is_mounted()) {
        true => Verdict::Start,
        false => Verdict::Unavailable(format!(
            "cannot enter `{path}` ({}); check its mount",
            error_text(&error)
        )),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use drigs_core::model::Storage;

    #[test]
    fn a_job_waits_for_an_absent_mount_but_not_for_a_deleted_directory() {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join("project");
        fs::create_dir(&path).unwrap();
        let own = directory_identity::read(path.to_str().unwrap()).unwrap();
        let mounted = DirectoryId {
            storage: Storage::Network,
            device: own.device + 1,
            inode: own.inode + 1,
            ..own.clone()
        };
        let waits = |id| matches!(judge(id, true), Verdict::Unavailable(_));
        assert_eq!([waits(&own), waits(&mounted)], [false, true]);
        assert_eq!(judge(&own, false), Verdict::Start);
        assert!(matches!(judge(&mounted, false), Verdict::Copy(_)));
        fs::remove_dir(&path).unwrap();
        assert_eq!([waits(&own), waits(&mounted)], [false, true]);
        assert_eq!(judge(&mounted, false), Verdict::Start);
    }
}
