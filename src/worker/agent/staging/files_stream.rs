//! Sends files of a job's working directory to `drigs cp`, while the job runs and for as long as the worker keeps its attempt.

use std::path::{Path, PathBuf};

use tokio_util::io::SyncIoBridge;

use super::{
    gang::live_copy::LiveCopy,
    output::shares::Shares,
    plan::Plan,
    restore::reclaim,
    user::{self, WorkingDir, io_error},
};
use crate::data::attempt_dir::{AttemptDir, DataDir, Launch};
use crate::system::{account::Account, env::JOB_USER};
use drigs_client::api::{ApiError, stream::Duplex};
use drigs_client::blob;
use drigs_core::model::AttemptId;

const FRAME_BYTES: usize = 256 << 10;

/// An attempt's working directory, and the account with whose rights it is read.
pub struct Location {
    pub(super) dir: AttemptDir,
    /// The job's user.
    pub(super) owner: String,
    pub(super) account: Option<Account>,
    place: Place,
    /// Set for a node of a gang that stores results.
    gang: Option<Box<LiveCopy>>,
}

enum Place {
    /// A directory that the worker created for the attempt. The worker opens it, because the job's user cannot enter `finished/`.
    Private(WorkingDir),
    /// A directory that the job's user chose, and must open. The job ran in `preferred` if it could enter that.
    Chosen { preferred: Option<PathBuf>, path: PathBuf, alias: Vec<PathBuf> },
}

impl Location {
    /// Looks up the working directory of an attempt's node that has started. Blocks.
    ///
    /// With an `owner`, ignores another user's attempt of the same id, which may remain from another cluster or generation.
    pub fn find(
        data_dir: &DataDir,
        (id, node): (AttemptId, u32),
        owner: Option<&str>,
    ) -> blob::Result<Location> {
        // The directory may move to `finished/` during the first try.
        let read = || Location::read(data_dir, (id, node), owner);
        read().or_else(|_| read())
    }

    /// Writes `path`, which is relative to the working directory, to `stream`.
    pub async fn serve(mut self, path: String, stream: Duplex) -> Result<(), ApiError> {
        let mut writer = std::io::BufWriter::with_capacity(FRAME_BYTES, SyncIoBridge::new(stream));
        let send = move || {
            let foreign = Shares::unchanged_foreign(&self.dir);
            let is_partial = reclaim::lacks(&self.dir, std::slice::from_ref(&path));
            let (gang, top) = (self.gang.take(), self.enter()?);
            let mut omissions = gang.map(|it| it.omissions(&top)).transpose()?.unwrap_or_default();
            omissions.files.extend(foreign);
            if is_partial {
                omissions.note = Some(String::from(
                    "the job's unchanged uploaded files are left out, because they have expired or the worker's disk is full",
                ));
            }
            if !omissions.files.is_empty() {
                // The copy names them by the requested path, which may lead through links.
                let (real, named) = (
                    top.root().resolve(path.as_ref()).ok().flatten(),
                    blob::relative_path(path.as_ref())?,
                );
                let rename = |it: &PathBuf| {
                    Some(named.iter().chain(it.strip_prefix(real.as_ref()?).ok()?).collect())
                };
                omissions.files = omissions.files.iter().filter_map(rename).collect();
            }
            let sent = blob::serve_files(top.root(), Path::new(&path), omissions, &mut writer);
            sent.and_then(|()| std::io::Write::flush(&mut writer)).map_err(io_error("send", &path))
        };
        Ok(blob::on_thread(send).await?)
    }

    /// Like [`find`](Self::find), but returns the attempt's own directory, which may have lost its files.
    pub fn attempt_dir(
        data_dir: &DataDir,
        id: (AttemptId, u32),
        owner: Option<&str>,
    ) -> blob::Result<AttemptDir> {
        let read = || Location::records(data_dir, id, owner);
        Ok(read().or_else(|_| read())?.0)
    }

    fn records(
        data_dir: &DataDir,
        (id, node): (AttemptId, u32),
        owner: Option<&str>,
    ) -> blob::Result<(AttemptDir, Option<Plan>, Launch)> {
        let gone = || {
            blob::Error::NotFound(format!("the worker no longer has the directory of attempt {id}"))
        };
        let dir = data_dir.find(id).ok_or_else(gone)?;
        let plan = Plan::read(&dir).map_err(io_error("read", dir.path()))?;
        let launch = dir.prepared().map_err(io_error("read", dir.path()))?.launch;
        let own_node = plan.as_ref().map(|it| it.node).or(launch.portion.map(|it| it.node));
        if own_node.is_some_and(|it| it != node)
            || (owner.is_some() && owner != launch.env.get(JOB_USER).map(String::as_str))
        {
            return Err(gone());
        }
        Ok((dir, plan, launch))
    }

    fn read(
        data_dir: &DataDir,
        (id, node): (AttemptId, u32),
        owner: Option<&str>,
    ) -> blob::Result<Location> {
        let (dir, plan, launch) = Location::records(data_dir, (id, node), owner)?;
        let gang = plan.clone().filter(|it| it.is_coordinated && it.has_results());
        let gang = gang.map(|it| LiveCopy::read(&dir, it).map(Box::new)).transpose();
        let gang = gang.map_err(io_error("read", dir.path()))?;
        let owner = launch.env.get(JOB_USER).cloned().unwrap_or_default();
        let alias = plan.as_ref().map(Plan::aliases).unwrap_or_default();
        let (account, preferred, path) = match plan {
            Some(Plan { account, working_dir: Some(path), .. }) => (account, None, path),
            Some(_) | None if launch.is_contained() => {
                return Err(blob::Error::NotFound(String::from(
                    "the job's working directory exists only inside its container; use `drigs exec JOB -- tar c PATH` while it runs, or submit with --artifacts",
                )));
            }
            Some(_) | None => {
                let preferred = launch.preferred_dir.map(PathBuf::from);
                (launch.account, preferred, PathBuf::from(launch.working_dir))
            }
        };
        if path != data_dir.attempt(id).files() {
            return Ok(Location {
                dir,
                owner,
                account,
                gang,
                place: Place::Chosen { preferred, path, alias },
            });
        }
        if !dir.files().exists() {
            return Err(blob::Error::NotFound(format!(
                "a later attempt has taken over the files of attempt {id}"
            )));
        }
        let names = alias.into_iter().chain([path]).collect();
        let files = WorkingDir { dir: user::open_dir(&dir.files())?, names };
        Ok(Location { dir, owner, account, gang, place: Place::Private(files) })
    }

    /// Returns the working directory, if DRIGS made it.
    pub(super) fn own_dir(&self) -> Result<&WorkingDir, &Path> {
        match &self.place {
            Place::Private(dir) => Ok(dir),
            Place::Chosen { preferred, path, .. } => {
                Err(preferred.as_ref().filter(|it| it.is_dir()).unwrap_or(path))
            }
        }
    }

    /// Switches the calling thread to the job's user, and opens the working directory.
    pub(super) fn enter(self) -> blob::Result<WorkingDir> {
        user::switch_thread(self.account.as_ref())?;
        match self.place {
            Place::Private(dir) => Ok(dir),
            Place::Chosen { preferred, path, alias } => {
                let preferred = preferred.filter(|it| it.join(".").is_dir());
                WorkingDir::open(&preferred.unwrap_or(path), alias)
            }
        }
    }
}
