//! Owns the download and upload tasks of a worker's attempts.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    sync::{Arc, Weak, atomic::Ordering::Relaxed},
    time::Duration,
};

use tokio::{
    sync::{Mutex, mpsc, oneshot, watch},
    task::{AbortHandle, JoinSet},
};
use tokio_util::task::AbortOnDropHandle;
use tracing::info;

use super::{
    artifacts,
    cache::Cache,
    client::{Client, Connection},
    download::{Download, Staged},
    failure::Failure,
    fills::Fills,
    log,
    output::{Handover, OutputService},
    package_lists,
    plan::{self, Plan},
    restore::{lenders::Lenders, local_outputs::StoredOutputs},
    snapshots::location::sweep,
    upload::{Exited, RoomWaits, UPLOADED, Upload},
};
use crate::agent::config::Config;
use crate::data::attempt_dir::{DataDir, KEEP, create_private, remove_tree};
use crate::data::{curves, handover, package_socket};
use crate::system::{
    account::Account,
    clock::{time_until_past, wall_clock},
};
use drigs_client::spawn_blocking;
use drigs_core::model::{Assignment, AttemptId, Bytes, EndReason, Ending, JobId, Millis};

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
    lenders: Arc<Lenders>,
    outputs: Arc<StoredOutputs>,
    budget: Arc<log::Budget>,
    checkpoint_budget: u64,
    /// Whether each attempt's output files are stored at its end.
    pub stores_output: bool,
    output_age: Option<Millis>,
    handover: Option<Handover>,
    package_lists: Option<AbortOnDropHandle<()>>,
    connection: watch::Sender<Option<Arc<Connection>>>,
    tasks: JoinSet<Option<Finished>>,
    active: BTreeMap<AttemptId, Transfer>,
    /// The attempts of resumable jobs, which they can become while they run.
    resumable: watch::Sender<BTreeSet<AttemptId>>,
    /// See [`Client::reads`].
    reads: watch::Sender<()>,
    /// Each attempt sends at most once.
    captured: (mpsc::UnboundedSender<AttemptId>, mpsc::UnboundedReceiver<AttemptId>),
    /// One lock for each job, which makes its tasks download one at a time.
    turns: BTreeMap<JobId, Weak<Mutex<()>>>,
}

/// What a background task returns. A download also returns its data.
type Finished = (AttemptId, Event, Option<Box<Staged>>);

pub enum Event {
    /// The result is ready for [`Transfers::take_download`].
    Downloaded,
    DownloadFailed(Failure),
    /// The attempt has exited, and other jobs can no longer affect what it uploads.
    Captured,
    /// The attempt's final uploads have ended, so the agent can report this outcome to the leader.
    Uploaded(Ending),
}

/// The handles of an attempt's background task.
struct Transfer {
    task: AbortHandle,
    /// Shares its progress and retry period with the task's client.
    client: Client,
    staged: Option<Box<Staged>>,
    /// Tells an upload that its job has exited.
    exit: Option<oneshot::Sender<Exited>>,
    has_results: bool,
    /// Holds the job's datasets.
    _locks: Vec<File>,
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
            stores_output: config.ephemeral,
            output_age: config.output_age,
            handover: None,
            package_lists: None,
            connection: watch::Sender::new(None),
            tasks: JoinSet::new(),
            room: Arc::default(),
            fills: Arc::default(),
            lenders: Lenders::new(dir.clone()),
            outputs: Arc::default(),
            active: BTreeMap::new(),
            turns: BTreeMap::new(),
            resumable: watch::Sender::default(),
            reads: watch::Sender::default(),
            captured: mpsc::unbounded_channel(),
            dir,
        }
    }

    /// Sets the controller connection that downloads and uploads use. With `None`, they wait for the next connection.
    pub fn set_connection(&self, connection: Option<Connection>) {
        self.connection.send_replace(connection.map(Arc::new));
    }

    pub fn follow(&self, assignments: &[Assignment]) {
        let new = BTreeSet::from_iter(
            assignments.iter().filter(|it| it.spec.remote().resumable).map(|it| it.attempt),
        );
        self.resumable.send_if_modified(|it| std::mem::replace(it, new.clone()) != new);
    }

    /// Starts to relay the setups' requests for package lists.
    pub fn serve_package_lists(&mut self) -> std::io::Result<()> {
        let listener = tokio::net::UnixListener::from_std(package_socket::bind(&self.dir)?)?;
        let client = self.client(AttemptId::preparation(JobId(0), 0), DOWNLOAD_RETRY);
        let task = drigs_client::spawn(package_lists::serve(listener, client));
        self.package_lists = Some(AbortOnDropHandle::new(task));
        Ok(())
    }

    pub fn output_service(&self) -> OutputService {
        let client = Client {
            stores_output: true,
            ..self.client(AttemptId::preparation(JobId(0), 0), DOWNLOAD_RETRY)
        };
        OutputService {
            dir: self.dir.clone(),
            client,
            outputs: self.outputs.clone(),
            cache: self.cache.clone(),
            max_age: self.output_age,
        }
    }

    /// Begins to store the output files of all finished attempts, if `drigs leave` has asked for that, or once `is_terminating`.
    pub fn hand_over(&mut self, is_terminating: bool) {
        let is_requested =
            handover::Status::read(self.dir.root()) == Some(handover::Status::Requested);
        if is_requested || (is_terminating && self.handover.is_none()) {
            self.handover = Some(Handover::start(self.output_service(), is_requested));
        }
    }

    pub fn has_handed_over(&self) -> bool {
        self.handover.as_ref().is_some_and(Handover::is_finished)
    }

    /// Trims the cache, and removes the checkpoint directories that no attempt needs.
    pub fn prune(&self) {
        let (cache, dir) = (self.cache.clone(), self.dir.clone());
        spawn_blocking(move || cache.trim());
        spawn_blocking(move || sweep(&dir));
    }

    pub fn download(&mut self, assignment: Assignment, account: Option<Account>) {
        let attempt = assignment.attempt;
        info!(%attempt, "staging the job's data");
        self.turns.retain(|_, turn| turn.strong_count() > 0);
        let turn = self.turns.get(&attempt.task.job).and_then(Weak::upgrade).unwrap_or_default();
        self.turns.insert(attempt.task.job, Arc::downgrade(&turn));
        let client = self.client(attempt, DOWNLOAD_RETRY);
        let download = Download {
            assignment,
            account,
            dir: self.dir.clone(),
            client: client.clone(),
            cache: self.cache.clone(),
            fills: self.fills.clone(),
            lenders: self.lenders.clone(),
            outputs: self.outputs.clone(),
            turn,
            checkpoint_budget: self.checkpoint_budget,
        };
        let download = Box::pin(download.run());
        let task = self.tasks.spawn(async move {
            if attempt.is_preparation() {
                tokio::time::sleep(PREPARATION_DELAY).await;
            }
            Some(match download.await {
                Ok(staged) => {
                    while let Some(left) = time_until_past(staged.given_at) {
                        tokio::time::sleep(left).await;
                    }
                    (attempt, Event::Downloaded, Some(Box::new(staged)))
                }
                Err(failure) => (attempt, Event::DownloadFailed(failure), None),
            })
        });
        let transfer =
            Transfer { task, client, staged: None, exit: None, has_results: false, _locks: vec![] };
        self.active.insert(attempt, transfer);
    }

    /// Returns the finished download of an attempt, if it needed one.
    pub fn take_download(&mut self, attempt: AttemptId) -> Option<Box<Staged>> {
        self.active.remove(&attempt)?.staged
    }

    /// Begins the uploads of an attempt that is starting. `has_results` says that it has artifacts or checkpoints.
    pub fn watch(&mut self, attempt: AttemptId, has_results: bool, locks: Vec<File>) {
        if attempt.is_preparation() {
            return;
        }
        let client = self.client(attempt, UPLOAD_RETRY);
        let upload = Upload {
            data_dir: self.dir.clone(),
            client: client.clone(),
            budget: self.budget.clone(),
            room: self.room.clone(),
            cache: self.cache.clone(),
            captured: self.captured.0.clone(),
            has_results,
            resumable: self.resumable.subscribe(),
            checkpoint_budget: self.checkpoint_budget,
            observer: None,
        };
        let (exit, exited) = oneshot::channel();
        let task = self.tasks.spawn(async move {
            let mut outcome = upload.run(exited).await?;
            outcome.metrics.get_or_insert_default().upload = wall_clock().since(outcome.at);
            Some((attempt, Event::Uploaded(outcome), None))
        });
        let transfer =
            Transfer { task, client, staged: None, exit: Some(exit), has_results, _locks: locks };
        self.active.insert(attempt, transfer);
    }

    /// Resumes the uploads of an attempt that was started before the worker daemon restarted.
    pub fn adopt(&mut self, attempt: AttemptId) {
        let plan = Plan::read(&self.dir.attempt(attempt));
        let has_results = plan.map_or(true, |plan| plan.is_some_and(|it| it.has_results()));
        self.watch(attempt, has_results, Vec::new());
    }

    /// Cancels an attempt's uploads, or gives up on them, as after a reboot. Keeps its files if its artifacts are not stored. Returns the
    /// outcome to report: a job that succeeded then counts as lost, because a power cut may have truncated the files.
    pub fn abandon(&mut self, attempt: AttemptId, mut outcome: Ending) -> Ending {
        self.cancel(attempt);
        let has_succeeded = outcome.reason == EndReason::Success;
        if (has_succeeded || outcome.ran_for.is_some() && outcome.reason != EndReason::StartFailed)
            && let Some(dir) = self.dir.find(attempt)
            && Plan::read(&dir).is_ok_and(|plan| plan.is_some_and(|it| !it.artifacts.is_empty()))
            && !dir.path().join(UPLOADED).exists()
        {
            // Without the marker, only a job with `--discard-output` loses the files.
            let _ = create_private(&dir.path().join(KEEP));
            if has_succeeded {
                let problem = "the worker rebooted or lost track of the job before the artifacts were uploaded";
                artifacts::record_problem(&mut outcome, EndReason::NodeLost, problem);
            }
        }
        outcome
    }

    /// Adds to a final outcome where the attempt's files are, if its artifacts are incomplete or it was stopped at a limit.
    fn locate_files(&self, attempt: AttemptId, outcome: &mut Ending) {
        let (dir, reason) = (self.dir.attempt(attempt), outcome.reason);
        let is_stopped =
            matches!(reason, EndReason::Timeout | EndReason::VramLimit | EndReason::DiskFull);
        if reason == EndReason::Success {
            return;
        }
        let has_files = || dir.files().read_dir().is_ok_and(|mut it| it.next().is_some());
        let is_kept = dir.path().join(KEEP).exists() || (is_stopped && has_files());
        let Some(path) = is_kept.then(|| Plan::read(&dir).ok()??.working_dir).flatten() else {
            return;
        };
        let archived =
            path.strip_prefix(self.dir.attempts()).map(|it| self.dir.finished().join(it));
        outcome.append_message(&format!(
            "{} {} in {} (copy them with `drigs cp --from worker {}:PATH DEST`)",
            Ending::FILES_REMAIN,
            self.worker,
            archived.unwrap_or(path).display(),
            attempt.task
        ));
    }

    /// Shortens the time for which an attempt's final uploads are retried. Used when the attempt is cancelled or preempted.
    pub fn shorten_retries(&self, attempt: AttemptId) {
        if let Some(transfer) = self.active.get(&attempt) {
            transfer.client.retry_for.send_replace(STOPPING_RETRY);
        }
    }

    /// Begins the last uploads of an attempt that has exited; [`Event::Uploaded`] follows. If there is nothing to upload, returns
    /// the outcome instead.
    pub fn finish(
        &mut self,
        attempt: AttemptId,
        mut outcome: Ending,
        assignment: Option<&Assignment>,
    ) -> Option<Ending> {
        let output = self.stores_output.then(|| self.output_service());
        let Some((exit, transfer)) =
            self.active.get_mut(&attempt).and_then(|it| Some((it.exit.take()?, it)))
        else {
            return Some(self.abandon(attempt, outcome));
        };
        let is_short = outcome.ran_for.is_none_or(|it| it.to_duration() < log::MIN_INTERVAL);
        let has_curves =
            outcome.results.is_some() && curves::path(&self.dir.attempt(attempt)).exists();
        let stores_log = (has_curves || !is_short || !tail_suffices(&outcome, assignment))
            && self.budget.admits_last_batch(is_short);
        let artifacts = assignment.map(plan::artifacts_of).filter(|it| !it.is_empty());
        transfer.has_results |=
            artifacts.is_some() || assignment.is_some_and(|it| it.spec.remote().resumable);
        let checks_output = (output.is_some() || outcome.reason != EndReason::Success)
            && assignment.is_some_and(|it| it.spec.may_have_own_dir());
        if !transfer.has_results && !stores_log && !checks_output {
            self.active.remove(&attempt);
            self.locate_files(attempt, &mut outcome);
            return Some(outcome);
        }
        transfer.client.transferred.store(0, Relaxed);
        if !transfer.has_results {
            let _ = self.captured.0.send(attempt);
        }
        let is_sent = exit.send(Exited { outcome, stores_log, artifacts, output }).is_ok();
        assert!(is_sent, "an upload task runs until its job exits");
        None
    }

    /// Cancels an attempt's downloads and uploads.
    pub fn cancel(&mut self, attempt: AttemptId) {
        self.active.remove(&attempt).inspect(|it| it.task.abort());
    }

    /// Whether a running attempt has artifacts or checkpoints to upload when it exits.
    pub fn has_results(&self, attempt: AttemptId) -> bool {
        self.active
            .get(&attempt)
            .is_some_and(|it| it.has_results || self.resumable.borrow().contains(&attempt))
    }

    /// Returns the size of the attempt's download or last upload so far.
    pub fn transferred(&self, attempt: AttemptId) -> Bytes {
        Bytes(self.active.get(&attempt).map_or(0, |it| it.client.transferred.load(Relaxed)))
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
                Ok((id, Some((attempt, mut event, staged))))
                    if self.active.get(&attempt).is_some_and(|it| it.task.id() == id) =>
                {
                    if let Some(transfer) =
                        self.active.remove(&attempt).filter(|_| staged.is_some())
                    {
                        self.active.insert(attempt, Transfer { staged, ..transfer });
                    }
                    if let Event::Uploaded(outcome) = &mut event {
                        self.locate_files(attempt, outcome);
                    }
                    return (attempt, event);
                }
                Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                Ok(_) | Err(_) => {}
            }
        }
    }

    fn client(&self, attempt: AttemptId, retry_for: Duration) -> Client {
        Client {
            attempt,
            dataset: None,
            stores_output: false,
            fallback: None,
            connection: self.connection.subscribe(),
            retry_for: watch::Sender::new(retry_for),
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
