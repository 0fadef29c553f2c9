//! Deletes the data of removed users, before a job of the next person with such a name starts.

use std::{
    collections::BTreeMap,
    fs,
    io::{self, Write as _},
    sync::Arc,
    time::Duration,
};

use anyhow::Context as _;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;
use tracing::info;

use crate::agent::staging::Cache;
use crate::data;
use crate::data::attempt_dir::{DataDir, remove_tmp, remove_tree};
use crate::system::{env::JOB_USER, private_account};
use drigs_client::spawn_blocking;
use drigs_core::model::{
    Assignment, Collect as _, Problem, ProblemKind, Removal, Timestamp, UserName, WorkerId,
};

pub struct Removals {
    all: BTreeMap<UserName, Removal>,
    /// The removals that concern this worker.
    wanted: watch::Sender<Times>,
    progress: watch::Receiver<Progress>,
    _task: AbortOnDropHandle<()>,
}

type Times = BTreeMap<UserName, Timestamp>;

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

/// The file in the data directory with the finished removals. Repeating one would delete the next person's data.
const DONE: &str = "removed-users.json";
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

impl Removals {
    pub fn start(data: UserData) -> Removals {
        let (wanted, mut latest) = watch::channel(Times::new());
        let (report, progress) = watch::channel(Progress::default());
        let task = drigs_client::spawn(async move {
            loop {
                let wanted = latest.borrow_and_update().clone();
                for (user, at) in wanted {
                    if report.borrow().done.get(&user) == Some(&at) {
                        continue;
                    }
                    let (data, name) = (data.clone(), user.clone());
                    let Ok(result) = spawn_blocking(move || data.remove_once(&name, at)).await
                    else {
                        return;
                    };
                    report.send_modify(|Progress { done, errors }| match result {
                        Ok(()) => _ = (errors.remove(&user), done.insert(user, at)),
                        Err(error) => {
                            let cause = format!(
                                "cannot delete the data of the removed user {user}: {error:#}"
                            );
                            errors.insert(user, cause);
                        }
                    });
                }
                let _ = tokio::time::timeout(RETRY_INTERVAL, latest.changed()).await;
            }
        });
        Removals { all: BTreeMap::new(), wanted, progress, _task: AbortOnDropHandle::new(task) }
    }

    pub fn update(&mut self, worker: WorkerId, all: &BTreeMap<UserName, Removal>) {
        let own = all.iter().filter(|(_, it)| worker <= it.last_worker);
        self.wanted.send_replace(own.map(|(user, it)| (user.clone(), it.at)).into_map());
        self.all.clone_from(all);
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
        let (wanted, progress) = (self.wanted.borrow(), self.progress.borrow());
        let mut users = user.iter().chain(datasets.map(|it| &it.id.owner));
        match users.find(|it| wanted.get(*it).is_some_and(|at| progress.done.get(*it) != Some(at)))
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
    fn remove_once(&self, user: &UserName, at: Timestamp) -> anyhow::Result<()> {
        let (root, path) = (self.dir.root(), self.dir.root().join(DONE));
        let done = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Times::new()),
            read => read.and_then(|it| Ok(serde_json::from_slice(&it)?)),
        };
        let mut done = done.with_context(|| format!("cannot read {}", path.display()))?;
        if done.insert(user.clone(), at) >= Some(at) {
            return Ok(());
        }
        self.remove(user)?;
        let mut file = tempfile::NamedTempFile::new_in(root)?;
        file.write_all(&serde_json::to_vec(&done)?)?;
        file.as_file().sync_all()?;
        file.persist(path)?;
        info!(%user, "deleted the data of a removed user");
        Ok(fs::File::open(root)?.sync_all()?)
    }

    /// This is the list of what a user owns on a worker.
    fn remove(&self, user: &UserName) -> anyhow::Result<()> {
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
        let uid = match self.has_private_accounts {
            true => private_account::empty_home(user.as_str())?,
            false => None,
        };
        self.chunks.remove_owner(user.as_str())?;
        Ok(data::cache::remove_user(&self.dir, user, uid)?)
    }
}

fn wait_until_moved(attempt: &std::path::Path) -> anyhow::Result<()> {
    for _ in (0..100).take_while(|_| attempt.exists()) {
        std::thread::sleep(RETRY_INTERVAL / 100);
    }
    anyhow::ensure!(!attempt.exists(), "the attempt in {} has not ended", attempt.display());
    Ok(())
}
