//! Asks workers about the output files of single runs, and stores those.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use futures::{StreamExt as _, stream};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::sync::{OwnedMutexGuard, Semaphore};

use super::early_start;
use crate::{
    blobs::Storage,
    calls::replica::Replica,
    history::runs::{self, Run},
    workers::relay::Relay,
};
use drigs_client::api::{
    ApiError, ErrorKind,
    blob::is_incomplete,
    output_files::{Description, Uploaded, WorkerRequest},
    stream::{StreamRequest, StreamTarget},
};
use drigs_client::blob::{self, Tree};
use drigs_core::model::{BlobKey, BlobKind, BlobRef, Collect as _, JobId, TaskId, UserName};
use drigs_core::state::Rejection;

/// Maximum number of uploads of one user at a time, and of the tasks of one job that are handled at a time.
const CONCURRENCY: usize = 8;
const MAX_ANSWER_BYTES: usize = 64 << 20;

pub struct Keeper {
    pub replica: Replica,
    pub storage: Storage,
    relay: Relay,
    /// Lets one request at a time replace an upload.
    turns: Mutex<BTreeMap<BlobKey, Weak<tokio::sync::Mutex<()>>>>,
    uploads: Mutex<BTreeMap<UserName, Weak<Semaphore>>>,
}

/// Why output files are not stored. Each text is a clause that can follow "because".
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// Trying again may help.
    Temporary(String),
    /// The worker no longer has them.
    Gone(String),
    Permanent(String),
}

impl From<ApiError> for Obstacle {
    fn from(error: ApiError) -> Obstacle {
        match matches!(error.kind, ErrorKind::Unavailable | ErrorKind::Overloaded)
            || is_incomplete(&error)
        {
            true => Obstacle::Temporary(error.message),
            false => Obstacle::Permanent(error.message),
        }
    }
}

impl From<blob::Error> for Obstacle {
    fn from(error: blob::Error) -> Obstacle {
        ApiError::from(error).into()
    }
}

impl Obstacle {
    pub fn cause(&self) -> &str {
        let (Obstacle::Temporary(cause) | Obstacle::Gone(cause) | Obstacle::Permanent(cause)) =
            self;
        cause
    }
}

impl Keeper {
    pub fn new(replica: Replica, relay: Relay, storage: Storage) -> Keeper {
        Keeper { replica, storage, relay, turns: Mutex::default(), uploads: Mutex::default() }
    }

    /// Returns all runs of `task`.
    pub async fn runs(&self, task: TaskId) -> Result<Vec<Run>, ApiError> {
        Ok(runs::list(&self.replica.raft, (task.job, Some(task.index), None), u32::MAX).await?.0)
    }

    pub fn stored(&self, key: BlobKey) -> Option<BlobRef> {
        self.replica.raft.read(|state| state.blobs.get(&key).cloned())
    }

    pub async fn open(&self, blob: &BlobRef) -> blob::Result<Tree> {
        Tree::open(&self.storage.reader(blob.owner.clone()), blob.tree.root).await
    }

    pub async fn describe(
        &self,
        run: &Run,
        max_files: u32,
        path: &str,
    ) -> Result<Description, Obstacle> {
        self.ask(run, WorkerRequest::Describe { max_files, path: path.to_owned() }).await
    }

    /// Makes sure that the store has the output files of an ended `run` at `paths`, or all if there are none. Returns their key.
    pub async fn store(
        &self,
        run: &Run,
        owner: &UserName,
        paths: &[String],
    ) -> Result<BlobKey, Obstacle> {
        self.store_for(None, run, owner, paths).await
    }

    /// Like [`store`](Self::store). The job that is `resuming` from these files may start beside them meanwhile.
    pub async fn store_for(
        &self,
        resuming: Option<JobId>,
        run: &Run,
        owner: &UserName,
        paths: &[String],
    ) -> Result<BlobKey, Obstacle> {
        let key = BlobKey::new(BlobKind::Output, run.attempt, run.node);
        let (_turn, mut paths) = (self.turn(key).await, paths.to_vec());
        if let Some(old) = self.stored(key) {
            if old.complete {
                return Ok(key);
            }
            let manifest = self.open(&old).await?.describe().await?.1.about;
            if manifest.covers(&paths) {
                return Ok(key);
            }
            // Other jobs may still read the paths that are stored.
            if !paths.is_empty() {
                paths = Vec::from_iter(paths.into_iter().chain(manifest.paths).into_set());
            }
        }
        let found = self.describe(run, 0, "").await?;
        if let Some(dir) = found.shared_dir {
            let (job, worker) = (run.attempt.task.job, &run.worker);
            return Err(Obstacle::Permanent(format!(
                "it ran in `{dir}` on {worker}, not in a directory that DRIGS made; name its files with `drigs update {job} --artifacts PATH`"
            )));
        }
        let (used, quota) =
            self.replica.raft.read(|it| (it.stored_by(owner), it.settings().quota_of(owner)));
        if let Some(quota) = quota.filter(|it| paths.is_empty() && used + found.size > *it) {
            return Err(ApiError::from(Rejection::OverQuota {
                user: owner.clone(),
                size: found.size,
                used,
                quota,
            })
            .into());
        }
        if let Some(job) = resuming {
            early_start::offer(&self.replica, job, run, &found).await;
        }
        let is_complete = paths.is_empty();
        let uploaded = self.upload(run, owner, WorkerRequest::Upload { paths }).await?;
        self.storage.attach(key, uploaded.root, is_complete).await?;
        Ok(key)
    }

    pub async fn upload(
        &self,
        run: &Run,
        owner: &UserName,
        request: WorkerRequest,
    ) -> Result<Uploaded, Obstacle> {
        let uploads = shared(&self.uploads, owner.clone(), || Semaphore::new(CONCURRENCY));
        let _permit = uploads.acquire().await;
        self.ask(run, request).await
    }

    pub async fn turn(&self, key: BlobKey) -> OwnedMutexGuard<()> {
        shared(&self.turns, key, Default::default).lock_owned().await
    }

    async fn ask<T: DeserializeOwned>(
        &self,
        run: &Run,
        request: WorkerRequest,
    ) -> Result<T, Obstacle> {
        serde_json::from_slice(&self.answer(run, request).await?).map_err(|it| {
            Obstacle::Permanent(format!("the answer of {} is invalid: {it}", run.worker))
        })
    }

    pub async fn answer(&self, run: &Run, request: WorkerRequest) -> Result<Vec<u8>, Obstacle> {
        self.check_worker(run)?;
        let target = StreamTarget::Output(request);
        let stream = match self
            .relay
            .connect(StreamRequest { attempt: run.attempt, node: run.node, target })
            .await
        {
            Err(error) if error.kind == ErrorKind::NotFound => {
                self.check_worker(run)?;
                return Err(Obstacle::Gone(format!(
                    "{} no longer has the directory of attempt {}",
                    run.worker, run.attempt
                )));
            }
            opened => opened?,
        };
        stream.finish();
        let mut answer = Vec::new();
        while let Some(piece) = stream.recv().await?.filter(|_| answer.len() < MAX_ANSWER_BYTES) {
            answer.extend(piece);
        }
        Ok(answer)
    }

    fn check_worker(&self, run: &Run) -> Result<(), Obstacle> {
        let (name, job) = (&run.worker, run.attempt.task.job);
        self.replica.raft.read(|state| match state.worker_named(name) {
            _ if state.is_data_deleted(job) => {
                Err(Obstacle::Gone(format!("the data of job {job} was deleted")))
            }
            None => Err(Obstacle::Gone(format!("worker {name} was removed"))),
            Some((_, it)) if !it.is_connected() => {
                Err(Obstacle::Temporary(format!("worker {name} is not connected")))
            }
            Some(_) => Ok(()),
        })
    }
}

/// Runs all of `work`, a few at a time, so that one obstacle does not hold up the rest. Returns an obstacle that lasts, if there is one.
pub async fn all<T>(
    work: Vec<impl Future<Output = Result<T, Obstacle>>>,
) -> Result<Vec<T>, Obstacle> {
    let results: Vec<_> = stream::iter(work).buffered(CONCURRENCY).collect().await;
    let mut obstacles = results.iter().filter_map(|it| it.as_ref().err());
    match obstacles.find(|it| !matches!(it, Obstacle::Temporary(_))) {
        Some(lasting) => Err(lasting.clone()),
        None => results.into_iter().collect(),
    }
}

/// Returns the [`Run`] of each node of the last attempt. `runs` must be sorted by attempt.
pub fn last_attempt(runs: &[Run]) -> &[Run] {
    runs.chunk_by(|a, b| a.attempt == b.attempt).next_back().unwrap_or_default()
}

/// Returns the value for `key` that others are using, or else a new one.
fn shared<K: Ord, T>(values: &Mutex<BTreeMap<K, Weak<T>>>, key: K, new: fn() -> T) -> Arc<T> {
    let mut values = values.lock();
    values.retain(|_, it| it.strong_count() > 0);
    let value = values.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| Arc::new(new()));
    values.insert(key, Arc::downgrade(&value));
    value
}
