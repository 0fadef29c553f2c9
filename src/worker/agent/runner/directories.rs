//! Checks the submitter's directory before a job starts, because a mount can be late after a reboot, or hang.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::ErrorKind,
    path::Path,
    sync::Arc,
    time::Duration,
};

use futures::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use tokio::time::{Instant, sleep};

use crate::agent::{
    config::Config,
    staging::path_check::{look_up, missing_code, paths_of},
};
use crate::system::{account::Accounts, sys::error_text};
use drigs_client::spec::directory_identity;
use drigs_core::model::{
    Assignment, AttemptId, DirectoryId, DirectoryMatch, Ending, JobId, JobSpec, UserName,
};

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
    /// The admitted attempts that get an empty directory.
    missing: BTreeSet<AttemptId>,
    checks: FuturesUnordered<BoxFuture<'static, (Key, Verdict)>>,
}

#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Start,
    /// The job gets an empty directory.
    Missing,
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
        if self.missing.contains(&assignment.attempt) {
            return Ok(true);
        }
        let known = self.verdicts.get(&key).filter(|(at, _)| at.elapsed() < MAX_AGE);
        if known.is_none_or(|(at, _)| at.elapsed() >= MAX_AGE / 2) && !self.checking.contains(&key)
        {
            let Some(id) = expected(&assignment.spec) else {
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
            Some((_, Verdict::Start)) => Ok(true),
            Some((_, Verdict::Missing)) => {
                self.missing.insert(assignment.attempt);
                Ok(true)
            }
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

    /// Whether an admitted attempt gets an empty directory instead of the submitter's.
    pub fn is_missing(&self, assignment: &Assignment) -> bool {
        assignment.spec.misses_directory() || self.missing.contains(&assignment.attempt)
    }

    /// Returns an admitted assignment as this worker runs it.
    pub fn localize(&self, assignment: &Assignment) -> Assignment {
        let mut assignment = assignment.clone();
        if self.is_missing(&assignment) {
            let spec = Arc::make_mut(&mut assignment.spec);
            spec.leave_directory();
            // The job's account may be unable to reach the data directory.
            spec.record_project_path(&assignment.attempt.task.job.to_string());
        }
        assignment
    }

    pub fn prune(&mut self, is_assigned: &dyn Fn(AttemptId) -> bool) {
        self.missing.retain(|it| is_assigned(*it));
    }
}

/// Returns what the job needs here, unless it brings or names its directory and has no Python environment. Without a recorded identity,
/// any directory at the submitter's path suits.
fn expected(spec: &JobSpec) -> Option<DirectoryId> {
    let recorded = DirectoryId::of(spec);
    if recorded.as_ref().is_some_and(|it| it.is_environment) {
        return recorded;
    }
    let path = spec.host_directory().filter(|_| spec.working_dir.is_none())?.clone();
    recorded.or(Some(DirectoryId { path, allows_copies: true, ..DirectoryId::default() }))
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
        let verdict = look_up(account.as_ref(), paths_of(&id), move || judge(&id, is_needed)).await;
        verdict.unwrap_or_else(|| Verdict::Unavailable(format!("`{path}` does not answer")))
    };
    match once().await {
        Verdict::Unavailable(_) => sleep(REFUSAL_DELAY).await,
        verdict => return verdict,
    }
    once().await
}

/// Blocks. A job whose directory was deleted or closed to it starts, and fails when it enters that.
fn judge(id: &DirectoryId, is_needed: bool) -> Verdict {
    let path = &id.path;
    let error = match directory_identity::read(path) {
        Ok(found) if id.allows_copies || (is_needed && id.is_still(&found)) => {
            return Verdict::Start;
        }
        Ok(_) if is_needed => {
            return Verdict::Unavailable(format!(
                "`{path}` is another directory now; check its mount"
            ));
        }
        Ok(found) if id.compare(&found) != DirectoryMatch::Copy => {
            let lacking = missing_code(id)
                .first()
                .map(|it| format!("it lacks your own `{it}`, from which Python imports"));
            return lacking.map_or(Verdict::Start, Verdict::Unavailable);
        }
        Err(error) if is_needed => error,
        Ok(_) | Err(_) if id.is_environment => {
            return Verdict::Unavailable(format!("it lacks your own Python environment `{path}`"));
        }
        Ok(_) | Err(_) => return Verdict::Missing,
    };
    let read = |it: &Path| directory_identity::read(it.to_str()?).ok();
    let is_mounted =
        || Path::new(path).ancestors().find_map(read).is_some_and(|it| id.shares_file_system(&it));
    let is_gone = [ErrorKind::NotFound, ErrorKind::NotADirectory, ErrorKind::PermissionDenied];
    match is_gone.contains(&error.kind()) && is_mounted() {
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
        assert_eq!(judge(&mounted, false), Verdict::Missing);
        let environment = DirectoryId { is_environment: true, ..mounted.clone() };
        for lacking in [environment, DirectoryId { code: vec![mounted.clone()], ..own.clone() }] {
            assert!(matches!(judge(&lacking, false), Verdict::Unavailable(_)));
        }
        fs::remove_dir(&path).unwrap();
        assert_eq!([waits(&own), waits(&mounted)], [false, true]);
        assert_eq!(judge(&mounted, false), Verdict::Missing);
    }
}
