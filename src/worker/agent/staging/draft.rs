//! The directory into which an attempt's data is downloaded.

use std::{
    fs::{self, DirBuilder, Permissions},
    io::{self, Write as _},
    os::unix::fs::{DirBuilderExt as _, PermissionsExt as _, chown},
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
    time::Duration,
};

use tokio::{sync::oneshot, task::JoinHandle};

use super::{
    gang::given::Given,
    plan::{PLAN_FILE, Plan},
    restore::{takeover::Earlier, write::Target},
    space::Shortfall,
    user::{self, io_error},
};
use crate::data::attempt_dir::{self, AttemptDir, CHECKPOINTS, EXPENDABLE, create_private, given};
use crate::system::account::Account;
use drigs_client::blob::{self, Dir, Layer};
use drigs_client::spawn_blocking;

/// A temporary directory for downloads, which becomes the attempt's directory when the job starts. Dropping it removes the
/// directory, unless that has been moved.
pub struct Draft {
    path: PathBuf,
    target: AttemptDir,
    account: Option<Account>,
    shortfall: Arc<Shortfall>,
    /// The attempt whose files this one takes over, and its own results file.
    pub(super) earlier: OnceLock<(Earlier, PathBuf)>,
    /// The [`Target::originals`] of the working directory, from when earlier files are restored there.
    pub(super) originals: OnceLock<String>,
    _in_use: oneshot::Sender<()>,
}

impl Draft {
    /// Also returns the task that removes the directory.
    pub(super) fn new(
        path: PathBuf,
        target: AttemptDir,
        account: Option<Account>,
        shortfall: Arc<Shortfall>,
    ) -> (Draft, JoinHandle<()>) {
        // A task removes the directory, because the last owner may be a thread with the job user's rights.
        let ((_in_use, dropped), unused) = (oneshot::channel(), path.clone());
        let removal = drigs_client::spawn(async move {
            let _ = dropped.await;
            let _ = spawn_blocking(move || crate::system::tree::remove(&unused)).await;
        });
        (
            Draft {
                path,
                target,
                account,
                shortfall,
                earlier: OnceLock::new(),
                originals: OnceLock::new(),
                _in_use,
            },
            removal,
        )
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Moves the files of an earlier attempt into the attempt's directory, once that exists. Before, they would be removed with the draft.
    pub fn take_over(&self) -> io::Result<()> {
        self.earlier
            .get()
            .map_or(Ok(()), |(earlier, results)| earlier.finish(&self.target, results))
    }

    /// Returns the attempt's directory, which this one will become.
    pub(super) fn target(&self) -> &AttemptDir {
        &self.target
    }

    pub(super) fn shortfall(&self) -> &Arc<Shortfall> {
        &self.shortfall
    }

    pub(super) fn create(&self, plan: &Plan) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.path)?;
        self.shortfall.set_own_disk(&self.path)?;
        let mut file = create_private(&self.path.join(PLAN_FILE))?;
        file.write_all(&serde_json::to_vec(plan)?)?;
        if plan.has_results() {
            file.sync_all()?;
        }
        let used = [&plan.working_dir, &plan.checkpoint_dir];
        for dir in [self.target.files(), self.target.path().join(CHECKPOINTS)] {
            if !used.iter().any(|it| it.as_ref() == Some(&dir)) {
                continue;
            }
            let dir = self.path.join(dir.file_name().unwrap_or_default());
            fs::create_dir(&dir)?;
            if let Some(account) = &self.account {
                fs::set_permissions(&dir, Permissions::from_mode(0o700))?;
                chown(&dir, Some(account.uid), Some(account.gid))?;
                // The job must traverse the attempt's directory, `attempts/` and the data directory.
                let parents = self.target.path().ancestors().skip(1).take(2);
                parents.chain([&*self.path]).try_for_each(attempt_dir::allow_traversal)?;
            }
        }
        Ok(())
    }

    /// Records what the worker later needs to find the attempt's output files, and whether to keep them.
    pub(super) fn record_files(&self, discards_output: bool) -> io::Result<Duration> {
        if discards_output {
            create_private(&self.path.join(EXPENDABLE))?;
        }
        given::record(&self.path)
    }

    /// Returns the target for the directory that the job will find at `path`.
    pub(super) fn target_at(self: &Arc<Self>, path: PathBuf) -> Target {
        let (own, is_own) = (self.clone(), path.starts_with(self.target.path()));
        Target {
            originals: self
                .originals
                .get()
                .filter(|_| path == self.target.files())
                .map(PathBuf::from),
            enter: Arc::new(move || own.enter(&path)),
            is_own,
            shortfall: self.shortfall.clone(),
        }
    }

    /// Like [`target_at`](Self::target_at), for the checkpoint directory, which is created if necessary.
    pub(super) fn checkpoint_target(self: &Arc<Self>, path: PathBuf, is_own: bool) -> Target {
        let (own, target) = (self.clone(), self.target_at(path.clone()));
        let enter = move || {
            user::switch_thread(own.account.as_ref())?;
            own.shortfall.set_destination(None);
            fs::create_dir_all(&path).map_err(io_error("create", &path))?;
            user::open_dir(&path).inspect(|it| own.shortfall.set_destination(Some(it)))
        };
        Target {
            enter: if target.is_own { target.enter } else { Arc::new(enter) },
            is_own,
            ..target
        }
    }

    /// Creates the directory of the results `file`, and returns it as a target. Blocks.
    pub(super) fn results_target(self: &Arc<Self>, file: &Path) -> io::Result<Target> {
        let dir = file.parent().unwrap_or(file);
        if let Some(name) = dir.file_name().filter(|_| dir != self.target.path()) {
            attempt_dir::create_owned_dir(&self.path.join(name), self.account.as_ref())?;
            self.account.iter().try_for_each(|_| attempt_dir::allow_traversal(&self.path))?;
        }
        Ok(self.target_at(dir.to_owned()))
    }

    pub(super) fn enter_files(&self) -> blob::Result<Dir> {
        self.enter(&self.target.files())
    }

    /// Opens a directory to download into, after switching the calling thread to the job's Unix user.
    ///
    /// `path` is where the job will find the directory. The attempt's own directory does not exist until the download ends, so a
    /// path inside it is mapped to the same place in the temporary download directory.
    pub(super) fn enter(&self, path: &Path) -> blob::Result<Dir> {
        let own = user::open_dir(&self.path)?;
        user::switch_thread(self.account.as_ref())?;
        self.shortfall.set_destination(Some(&own));
        match path.strip_prefix(self.target.path()) {
            Ok(below) => user::create_below(&own, below),
            Err(_) => user::open_dir(path).inspect(|it| self.shortfall.set_destination(Some(it))),
        }
    }

    /// Records the files with which a node of a gang begins, so that it can tell them from those that it writes.
    pub(super) async fn record_given(
        self: &Arc<Self>,
        snapshot: Vec<Layer>,
        plan: &Plan,
    ) -> anyhow::Result<()> {
        let (plan, own) = (plan.clone(), self.clone());
        let list = move || {
            // The draft must be opened before the thread has the rights of the job's user.
            let top = user::open_dir(&own.path)?;
            user::switch_thread(own.account.as_ref())?;
            Ok(Given::list(&plan, &snapshot, &|path| match path.strip_prefix(own.target.path()) {
                Ok(below) => top.open_dir(below).ok(),
                Err(_) => user::open_dir(path).ok(),
            }))
        };
        let (given, draft) = (blob::on_thread(list).await?, self.clone());
        Ok(spawn_blocking(move || given.write(&draft.path)).await??)
    }
}
