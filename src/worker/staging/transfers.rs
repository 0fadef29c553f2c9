//! Owns the download and upload tasks of a worker's attempts.

use std::{
    collections::BTreeMap,
    fs,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::{
    sync::{Mutex, mpsc, oneshot, watch},
    task::{AbortHandle, JoinSet},
};
use tracing::info;

use super::{
    artifacts,
    cache::Cache,
    checkpoint,
    client::{Client, Connection},
    download::{Download, Failure, Staged},
    fills::Fills,
    log,
    plan::Plan,
    room::RoomWaits,
    upload::{UPLOADED, Upload},
};
use crate::{
    attempt_dir::{DataDir, KEEP, create_private, remove_tree},
    config::Config,
    system::{account::Account, clock::wall_clock},
};
use drigs_client::spawn_blocking;
use drigs_core::model::{Assignment, AttemptId, Bytes, EndReason, Ending, JobId};

/// How long the download of a job's input data is retried while the cluster's file store is failing. Giving up early is cheap,
/// because the job has not started yet and its task is simply scheduled again.
const DOWNLOAD_RETRY: Duration = Duration::from_secs(120);
/// How long the upload of a job's results is retried while the cluster's file store fails. It is long, because the job fails
/// afterwards, and its results are then only on this worker.
const UPLOAD_RETRY: Duration = Duration::from_secs(1800);

/// How long the uploads of a cancelled or preempted job are retried while the cluster's file store fails. It is short, because
/// other jobs are waiting for the resources.
const STOPPING_RETRY: Duration = Duration::from_secs(30);
/// A preparation usually arrives as a job starts, and would slow that job's setup while its GPUs wait.
const PREPARATION_DELAY: Duration = Duration::from_secs(1);

/// The running downloads and uploads of all attempts on this worker. Dropping this value cancels them.
pub struct Transfers {
    dir: DataDir,
    worker: String,
    pub cache: Arc<Cache>,
    pub room: Arc<RoomWaits>,
    pub fills: Arc<Fills>,
    budget: Arc<log::Budget>,
    checkpoint_budget: u64,
    connection: watch::Sender<Option<Arc<Connection>>>,
    tasks: JoinSet<Option<(AttemptId, Event)>>,
    active: BTreeMap<AttemptId, (AbortHandle, Phase, Arc<AtomicU64>)>,
    /// See [`Client::reads`].
    reads: watch::Sender<()>,
    /// Each attempt sends at most once.
    captured: (mpsc::UnboundedSender<AttemptId>, mpsc::UnboundedReceiver<AttemptId>),
    /// One lock per job. It makes the tasks of a job array download one at a time, so that all but the first find the data in the
    /// cache.
    turns: BTreeMap<JobId, Weak<Mutex<()>>>,
}

pub enum Event {
    Downloaded(Box<Staged>),
    DownloadFailed(Failure),
    /// The attempt has exited, and other jobs can no longer affect what it uploads.
    Captured,
    /// The attempt's final uploads have ended, so the agent can report this outcome to the leader.
    Uploaded(Ending),
}

enum Phase {
    Downloading,
    Running {
        exit: oneshot::Sender<(Ending, bool)>,
        has_results: bool,
        retry_for: watch::Sender<Duration>,
    },
    Uploading {
        outcome: Ending,
        retry_for: watch::Sender<Duration>,
    },
}

impl Transfers {
    pub fn new(config: &Config, dir: DataDir) -> Transfers {
        // An earlier agent's downloads have other names than the new ones, so their removal can run in the background.
        let drafts: Vec<_> = fs::read_dir(dir.staging()).into_iter().flatten().flatten().collect();
        spawn_blocking(move || drafts.iter().for_each(|it| _ = remove_tree(&it.path())));
        Transfers {
            worker: config.name.to_string(),
            cache: Cache::new(dir.root(), config.cache_size.0),
            budget: log::Budget::new(config.ephemeral),
            checkpoint_budget: config.checkpoint_budget.0,
            connection: watch::Sender::new(None),
            tasks: JoinSet::new(),
            room: Arc::default(),
            fills: Arc::default(),
            active: BTreeMap::new(),
            turns: BTreeMap::new(),
            reads: watch::Sender::default(),
            captured: mpsc::unbounded_channel(),
            dir,
        }
    }

    /// Sets the controller connection that downloads and uploads use. With `None`, they wait for the next connection.
    pub fn set_connection(&self, connection: Option<Connection>) {
        self.connection.send_replace(connection.map(Arc::new));
    }

    /// Trims the cache, and removes the checkpoint directories that no attempt needs.
    pub fn prune(&self) {
        let (cache, dir) = (self.cache.clone(), self.dir.clone());
        spawn_blocking(move || cache.trim());
        spawn_blocking(move || checkpoint::sweep(&dir));
    }

    pub fn download(&mut self, assignment: Assignment, account: Option<Account>) {
        let attempt = assignment.attempt;
        info!(%attempt, "staging the job's data");
        let remote = assignment.spec.remote();
        let uses_cache = remote.files.is_some() || !remote.inputs.is_empty();
        self.turns.retain(|_, turn| turn.strong_count() > 0);
        let turn = self.turns.get(&attempt.task.job).and_then(Weak::upgrade).unwrap_or_default();
        self.turns.insert(attempt.task.job, Arc::downgrade(&turn));
        let (dir, cache, fills) = (self.dir.clone(), self.cache.clone(), self.fills.clone());
        let client = self.client(attempt, watch::channel(DOWNLOAD_RETRY).1);
        let (checkpoint_budget, transferred) = (self.checkpoint_budget, client.transferred.clone());
        let download =
            Download { assignment, account, dir, client, cache, fills, checkpoint_budget };
        let download = Box::pin(download.run());
        let task = self.tasks.spawn(async move {
            if attempt.is_preparation() {
                tokio::time::sleep(PREPARATION_DELAY).await;
            }
            let _turn = if uses_cache { Some(turn.lock().await) } else { None };
            let staged = download.await.map(Box::new);
            Some((attempt, staged.map_or_else(Event::DownloadFailed, Event::Downloaded)))
        });
        self.active.insert(attempt, (task, Phase::Downloading, transferred));
    }

    /// Begins the uploads of an attempt that is starting. `has_results` says that it has artifacts or checkpoints.
    pub fn watch(&mut self, attempt: AttemptId, has_results: bool) {
        if attempt.is_preparation() {
            return;
        }
        let retry_for = watch::Sender::new(UPLOAD_RETRY);
        let upload = Upload {
            data_dir: self.dir.clone(),
            worker: self.worker.clone(),
            client: self.client(attempt, retry_for.subscribe()),
            budget: self.budget.clone(),
            room: self.room.clone(),
            cache: self.cache.clone(),
            captured: self.captured.0.clone(),
            has_results,
        };
        let ((exit, exited), transferred) = (oneshot::channel(), upload.client.transferred.clone());
        let task = self.tasks.spawn(async move {
            let mut outcome = upload.run(exited).await?;
            outcome.metrics.get_or_insert_default().upload = wall_clock().since(outcome.at);
            Some((attempt, Event::Uploaded(outcome)))
        });
        self.active
            .insert(attempt, (task, Phase::Running { exit, has_results, retry_for }, transferred));
    }

    /// Resumes the uploads of an attempt that was started before the worker daemon restarted.
    pub fn adopt(&mut self, attempt: AttemptId) {
        let plan = Plan::read(&self.dir.attempt(attempt));
        self.watch(attempt, plan.map_or(true, |plan| plan.is_some_and(|it| it.has_results())));
    }

    /// Returns the outcome to report for an attempt whose uploads cannot continue, as after a reboot. If the job succeeded but its
    /// artifacts were not uploaded, the attempt counts as lost, because a power cut may have truncated them. Its files are kept.
    pub fn without_upload(&self, attempt: AttemptId, mut outcome: Ending) -> Ending {
        if outcome.reason == EndReason::Success
            && let Some(dir) = self.dir.find(attempt)
            && Plan::read(&dir).is_ok_and(|plan| plan.is_some_and(|it| !it.artifacts.is_empty()))
            && !dir.path().join(UPLOADED).exists()
        {
            // Without the marker, the files still remain within the worker's size limits.
            let _ = create_private(&dir.path().join(KEEP));
            artifacts::record_problem(
                &mut outcome,
                EndReason::NodeLost,
                "the worker rebooted or lost track of the job before the artifacts were uploaded",
            );
        }
        outcome
    }

    /// Shortens the time for which an attempt's final uploads are retried. Used when the attempt is cancelled or preempted.
    pub fn shorten_retries(&self, attempt: AttemptId) {
        if let Some((_, Phase::Uploading { retry_for, .. }, _)) = self.active.get(&attempt) {
            retry_for.send_replace(STOPPING_RETRY);
        }
    }

    /// Begins the last uploads of an attempt that has exited; [`Event::Uploaded`] follows. If there is nothing to upload, returns
    /// the outcome instead.
    pub fn finish(
        &mut self,
        attempt: AttemptId,
        outcome: Ending,
        assignment: Option<&Assignment>,
    ) -> Option<Ending> {
        let Some((task, Phase::Running { exit, has_results, retry_for }, transferred)) =
            self.active.remove(&attempt)
        else {
            return Some(self.without_upload(attempt, outcome));
        };
        let is_short = outcome.ran_for.is_none_or(|it| it.to_duration() < log::MIN_INTERVAL);
        let stores_log = !(is_short && tail_suffices(&outcome, assignment))
            && self.budget.admits_last_batch(is_short);
        if !has_results && !stores_log {
            return Some(outcome);
        }
        transferred.store(0, Relaxed);
        if !has_results {
            let _ = self.captured.0.send(attempt);
        }
        exit.send((outcome.clone(), stores_log)).expect("an upload task runs until its job exits");
        self.active.insert(attempt, (task, Phase::Uploading { outcome, retry_for }, transferred));
        None
    }

    /// Cancels an attempt's downloads and uploads. If it has exited and was waiting for its uploads, returns the outcome to report.
    pub fn cancel(&mut self, attempt: AttemptId) -> Option<Ending> {
        let (task, phase, _) = self.active.remove(&attempt)?;
        task.abort();
        match phase {
            Phase::Uploading { outcome, .. } => Some(self.without_upload(attempt, outcome)),
            Phase::Downloading | Phase::Running { .. } => None,
        }
    }

    pub fn is_downloading(&self, attempt: AttemptId) -> bool {
        matches!(self.active.get(&attempt), Some((_, Phase::Downloading, _)))
    }

    /// Whether a running attempt has artifacts or checkpoints to upload when it exits.
    pub fn has_results(&self, attempt: AttemptId) -> bool {
        matches!(self.active.get(&attempt), Some((_, Phase::Running { has_results: true, .. }, _)))
    }

    /// Describes the downloads and the last uploads that are in progress.
    pub fn activities(&self) -> impl Iterator<Item = (AttemptId, String)> {
        self.active.iter().filter_map(|(attempt, (_, phase, transferred))| {
            let doing = match phase {
                Phase::Downloading => "downloading its data",
                Phase::Uploading { .. } => "uploading its results",
                Phase::Running { .. } => return None,
            };
            Some((*attempt, format!("{doing} ({} so far)", Bytes(transferred.load(Relaxed)))))
        })
    }

    /// Waits for the next event. Cancel safe.
    pub async fn next(&mut self) -> (AttemptId, Event) {
        loop {
            let joined = tokio::select! {
                Some(joined) = self.tasks.join_next_with_id() => joined,
                Some(attempt) = self.captured.1.recv() => return (attempt, Event::Captured),
            };
            match joined {
                // A task may have completed just before it was cancelled.
                Ok((id, Some((attempt, event))))
                    if self.active.get(&attempt).is_some_and(|it| it.0.id() == id) =>
                {
                    self.active.remove(&attempt);
                    return (attempt, event);
                }
                Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                Ok(_) | Err(_) => {}
            }
        }
    }

    fn client(&self, attempt: AttemptId, retry_for: watch::Receiver<Duration>) -> Client {
        Client {
            attempt,
            dataset: None,
            fallback: None,
            connection: self.connection.subscribe(),
            retry_for,
            transferred: Arc::default(),
            reads: self.reads.clone(),
            keep_in: None,
        }
    }
}

/// Whether uploading an attempt's log can be skipped, because the last lines that are reported with its result are its whole
/// output. Returns `false` if the task may be retried, because the controllers keep those lines only for a task's latest attempt.
fn tail_suffices(outcome: &Ending, assignment: Option<&Assignment>) -> bool {
    if outcome.reason == EndReason::SupervisorLost
        || assignment.is_some_and(|it| it.slice.ranks > 1)
    {
        return false;
    }
    // The controllers keep only the last attempt's tail.
    let has_failed = !matches!(outcome.reason, EndReason::Success | EndReason::User);
    let may_restart = outcome.is_clusters_fault()
        || (has_failed && assignment.is_none_or(|it| it.spec.retry.max > 0));
    outcome.tail.as_ref().is_none_or(|tail| tail.is_whole() && !may_restart)
}
