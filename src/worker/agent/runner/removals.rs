//! Deletes the data of removed users, before a job of the next person with such a name starts.

mod ledger;

use std::{collections::BTreeMap, fs, io, path::Path, sync::Arc, time::Duration};

use anyhow::Context as _;
use serde::{Serialize, de::DeserializeOwned};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;
use tracing::{info, warn};

use self::ledger::{Ledger, Notice, Times};
use crate::agent::staging::Cache;
use crate::data;
use crate::data::attempt_dir::{DataDir, remove_tmp, remove_tree};
use crate::system::{env::JOB_USER, private_account};
use drigs_client::rpc::{authority::fingerprint, session::Welcome, tls::Tls};
use drigs_client::spawn_blocking;
use drigs_core::model::{Assignment, Collect as _, Problem, ProblemKind, Removal, UserName};

pub struct Removals {
    all: BTreeMap<UserName, Removal>,
    notice: watch::Sender<Option<Arc<Notice>>>,
    progress: watch::Receiver<Progress>,
    _task: AbortOnDropHandle<()>,
}

#[derive(Default)]
struct Progress {
    done: Times,
    errors: BTreeMap<UserName, String>,
}

/// The places in which a worker keeps data of users.
#[derive(Clone)]
pub struct UserData {
    pub dir: DataDir,
    pub chunks: Arc<Cache>,
    pub has_private_accounts: bool,
}

/// The file in the data directory with the last finished removal of each name. Earlier releases keep only this record.
const DONE: &str = "removed-users.json";
/// The file with the [`Ledger`], in the data directory and beside the homes.
const LEDGER: &str = "removals.json";
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

impl Removals {
    pub fn start(data: UserData) -> Removals {
        let (notice, mut latest) = watch::channel(None::<Arc<Notice>>);
        let (report, progress) = watch::channel(Progress::default());
        let task = drigs_client::spawn(async move {
            while let Ok(Some(notice)) = latest.wait_for(Option::is_some).await.map(|it| it.clone())
            {
                let (data, report) = (data.clone(), report.clone());
                let is_finished = spawn_blocking(move || data.apply(&notice, &report)).await;
                let pause =
                    if matches!(is_finished, Ok(true)) { Duration::MAX } else { RETRY_INTERVAL };
                let _ = tokio::time::timeout(pause, latest.changed()).await;
            }
        });
        Removals { all: BTreeMap::new(), notice, progress, _task: AbortOnDropHandle::new(task) }
    }

    pub fn update(&mut self, welcome: &Welcome, tls: Option<&Tls>) {
        let authorities = tls.and_then(|it| it.ca_certificates().ok()).unwrap_or_default();
        let cluster =
            authorities.iter().map(fingerprint).chain([welcome.cluster_id.clone()]).into_set();
        self.all.clone_from(&welcome.removed_users);
        let notice = Notice { worker: welcome.worker, cluster, removals: self.all.clone() };
        self.notice.send_replace(Some(Arc::new(notice)));
    }

    /// Returns whether the attempt can start now.
    ///
    /// # Errors
    /// It cannot start on this worker, for the given reason.
    pub fn admit(&self, Assignment { user, spec, .. }: &Assignment) -> Result<bool, String> {
        let datasets = spec.project().datasets.iter().flat_map(|it| &it.resolved);
        let removed_at = |owner| self.all.get(owner).map(|it| it.at);
        if let Some(gone) =
            datasets.clone().find(|it| Some(it.created_at) <= removed_at(&it.id.owner))
        {
            return Err(format!(
                "the dataset {} was deleted with its owner; submit the job with another",
                gone.id
            ));
        }
        let progress = self.progress.borrow();
        let mut users = user.iter().chain(datasets.map(|it| &it.id.owner));
        match users.find(|it| removed_at(*it).is_some_and(|at| progress.done.get(*it) != Some(&at)))
        {
            Some(user) => progress.errors.get(user).cloned().map_or(Ok(false), Err),
            None => Ok(true),
        }
    }

    pub fn problem(&self) -> Option<Problem> {
        let cause = self.progress.borrow().errors.values().next()?.clone();
        Some(Problem::new(
            ProblemKind::Removal,
            cause,
            "remove the cause; until then, that name runs no jobs there",
        ))
    }
}

impl UserData {
    /// Performs the removals that are due, and returns whether nothing has failed. Blocks.
    fn apply(&self, notice: &Notice, report: &watch::Sender<Progress>) -> bool {
        let followed = self.follow(notice).map_err(|error| format!("{error:#}"));
        if let Err(error) = &followed {
            warn!(error, "cannot record which users were removed; retrying");
        }
        report.send_modify(|it| it.errors.retain(|user, _| notice.removals.contains_key(user)));
        for (user, removal @ Removal { at, .. }) in &notice.removals {
            if report.borrow().done.get(user) == Some(at) {
                continue;
            }
            let remove =
                |()| self.remove_once(user, *removal).map_err(|error| format!("{error:#}"));
            let result = followed.clone().and_then(remove);
            report.send_modify(|Progress { done, errors }| match result {
                Ok(()) => _ = (errors.remove(user), done.insert(user.clone(), *at)),
                Err(error) => {
                    let cause =
                        format!("cannot delete the data of the removed user {user}: {error}");
                    errors.insert(user.clone(), cause);
                }
            });
        }
        followed.is_ok() && report.borrow().errors.is_empty()
    }

    fn follow(&self, notice: &Notice) -> anyhow::Result<()> {
        let root = self.dir.root();
        let (done, own): (Times, Ledger) = (read(&root.join(DONE))?, read(&root.join(LEDGER))?);
        for place in self.homes()?.into_iter().chain([root]) {
            change(place, LEDGER, |ledger: &mut Ledger| {
                ledger.follow(notice, &own.clusters, &done);
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Returns the directory with the ledger of the homes.
    fn homes(&self) -> anyhow::Result<Option<&Path>> {
        let dir = self.has_private_accounts.then(private_account::records).transpose();
        dir.with_context(|| format!("cannot write to {}", private_account::ROOT))
    }

    /// This is the list of what a user owns on a worker.
    fn remove_once(&self, user: &UserName, removal: Removal) -> anyhow::Result<()> {
        let Removal { at, retires_uid, .. } = removal;
        let (root, homes) = (self.dir.root(), self.homes()?);
        let account = || homes.map_or(Ok(None), |_| private_account::find(user.as_str()));
        let once = |place: &Path, delete: &dyn Fn() -> anyhow::Result<()>| {
            change(place, LEDGER, |ledger: &mut Ledger| {
                if ledger.is_due(user, at) {
                    delete()?;
                    ledger.settle(user, at);
                    info!(%user, ledger = %place.display(), "deleted the data of a removed user");
                }
                Ok(())
            })
        };
        once(root, &|| {
            self.remove_attempts(user)?;
            self.chunks.remove_owner(user.as_str())?;
            data::compile_caches::remove_user(&self.dir, user)?;
            Ok(data::cache::remove_user(&self.dir, user, account()?.map(|it| it.uid.as_raw()))?)
        })?;
        if let Some(homes) = homes {
            let remove =
                if retires_uid { private_account::delete } else { private_account::empty_home };
            once(homes, &|| account()?.iter().try_for_each(remove))?;
            // Also on a machine that never had the user, so that all machines agree on the next uid.
            if retires_uid {
                private_account::pass_name_on(user.as_str(), at)?;
            }
        }
        change(root, DONE, |done: &mut Times| {
            done.insert(user.clone(), at);
            Ok(())
        })
    }

    fn remove_attempts(&self, user: &UserName) -> anyhow::Result<()> {
        for parent in [self.dir.attempts(), self.dir.finished()] {
            for entry in fs::read_dir(&parent)?.flatten() {
                let attempt =
                    entry.file_name().to_str().and_then(|it| self.dir.find(it.parse().ok()?));
                let owner = attempt.and_then(|it| it.prepared().ok()?.launch.env.remove(JOB_USER));
                if owner.as_deref() == Some(user.as_str()) {
                    // An attempt that was given up while this worker was away is killed and archived first.
                    wait_until_moved(&self.dir.attempts().join(entry.file_name()))?;
                    let path = self.dir.finished().join(entry.file_name());
                    remove_tmp(&path);
                    remove_tree(&path)
                        .with_context(|| format!("cannot delete {}", path.display()))?;
                }
            }
        }
        Ok(())
    }
}

fn read<T: Default + DeserializeOwned>(path: &Path) -> anyhow::Result<T> {
    let value = match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(T::default()),
        read => read.and_then(|it| Ok(serde_json::from_slice(&it)?)),
    };
    value.with_context(|| format!("cannot read {}", path.display()))
}

/// Changes a JSON file durably, under a lock, because the workers of one machine share the homes.
fn change<T: Clone + Default + PartialEq + Serialize + DeserializeOwned>(
    dir: &Path,
    name: &str,
    edit: impl FnOnce(&mut T) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let path = dir.join(name);
    let cannot_write = || format!("cannot write {}", path.display());
    let _lock = data::cache::lock(&dir.join("removals.lock"), || ()).with_context(cannot_write)?;
    let old: T = read(&path)?;
    let mut new = old.clone();
    edit(&mut new)?;
    let write = || drigs_client::durable::replace(&path, &serde_json::to_vec(&new)?, 0o600);
    if new == old { Ok(()) } else { write().with_context(cannot_write) }
}

fn wait_until_moved(attempt: &Path) -> anyhow::Result<()> {
    for _ in (0..100).take_while(|_| attempt.exists()) {
        std::thread::sleep(RETRY_INTERVAL / 100);
    }
    anyhow::ensure!(!attempt.exists(), "the attempt in {} has not ended", attempt.display());
    Ok(())
}
