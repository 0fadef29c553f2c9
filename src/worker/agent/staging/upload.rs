//! Uploads an attempt's output and checkpoints while it runs, and its artifacts after it has exited.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use tracing::{info, warn};

use super::{
    artifact_copy,
    artifacts::{self, record_problem},
    cache::Cache,
    client::Client,
    gang::{self, observer::Observer},
    log,
    output::OutputService,
    plan::{PLAN_FILE, Plan},
    snapshots::{location::Setup, uploader::Uploader},
};
use crate::data::attempt_dir::{AttemptDir, DataDir, KEEP, create_private, output_files};
use crate::system::env::JOB_USER;
use drigs_client::api::blob::is_incomplete;
use drigs_client::{
    blob::{self, Progress, Sink, Walked},
    spawn_blocking,
};
use drigs_core::model::{AttemptId, BlobKind, EndReason, Ending};

/// Name of an empty marker file in the attempt's directory, which is created once all artifacts are uploaded.
pub const UPLOADED: &str = "uploaded";
/// Maximum number of tries to upload artifacts. An upload is repeated if files change during it, or if the cluster's file store
/// loses part of the data before the upload is recorded.
const MAX_TRIES: u32 = 3;
/// The shortest pause between two tries while the store has no room. A try that took longer pauses for as long again.
const ROOM_INTERVAL: std::time::Duration = std::time::Duration::from_secs(5);

pub struct Upload {
    pub data_dir: DataDir,
    pub client: Client,
    pub budget: Arc<log::Budget>,
    pub room: Arc<RoomWaits>,
    /// Whether the attempt has artifacts or checkpoints to upload.
    pub has_results: bool,
    pub cache: Arc<Cache>,
    /// Gets the attempt once its results are [captured](artifact_copy).
    pub captured: mpsc::UnboundedSender<AttemptId>,
    /// Has the attempt once its job is resumable.
    pub resumable: watch::Receiver<BTreeSet<AttemptId>>,
    pub checkpoint_budget: u64,
    /// Set at the start, if the attempt's nodes store their results together.
    pub observer: Option<Observer>,
}

/// What an [`Upload`] learns when its job has exited.
pub struct Exited {
    pub outcome: Ending,
    /// Whether to upload the rest of the log.
    pub stores_log: bool,
    /// The job's artifacts by now, if it has any.
    pub artifacts: Option<Vec<String>>,
    /// Set if the output files must be stored too, because the worker is ephemeral.
    pub output: Option<OutputService>,
}

/// The attempts whose artifacts wait for room in the store.
#[derive(Default)]
pub struct RoomWaits {
    is_enabled: AtomicBool,
    reasons: Mutex<BTreeMap<AttemptId, Weak<str>>>,
}

impl RoomWaits {
    pub fn enable(&self, is_enabled: bool) {
        self.is_enabled.store(is_enabled, Relaxed);
    }

    /// Lists the attempt until the returned value is dropped.
    fn begin(&self, attempt: AttemptId, reason: &str) -> Arc<str> {
        let reason = Arc::from(reason);
        self.reasons.lock().insert(attempt, Arc::downgrade(&reason));
        reason
    }

    pub fn current(&self) -> Vec<(AttemptId, Arc<str>)> {
        let mut reasons = self.reasons.lock();
        reasons.retain(|_, it| it.strong_count() > 0);
        reasons.iter().filter_map(|(attempt, it)| Some((*attempt, it.upgrade()?))).collect()
    }
}

impl Upload {
    /// Uploads an attempt's output and checkpoints while the job runs, and does the final uploads after it exits.
    ///
    /// Returns the outcome to report, or `None` if `exit` is closed without a message.
    pub async fn run(mut self, exit: oneshot::Receiver<Exited>) -> Option<Ending> {
        let dir = self.data_dir.attempt(self.client.attempt);
        let (mut plan, mut checkpoints, mut has_gpus) = (Some(Plan::default()), None, false);
        let mut log = log::Uploader::new(self.client.clone(), dir.clone(), self.budget.clone());
        if self.has_results {
            (plan, checkpoints, has_gpus) = Box::pin(self.begin(false)).await;
        }
        let sync = async {
            let attempt = self.client.attempt;
            if checkpoints.is_none()
                && self.resumable.wait_for(|it| it.contains(&attempt)).await.is_ok()
            {
                (plan, checkpoints, has_gpus) = Box::pin(self.begin(true)).await;
            }
            if let Some(checkpoints) = &mut checkpoints {
                Box::pin(checkpoints.run()).await;
            }
        };
        let Exited { mut outcome, stores_log, artifacts, output } = tokio::select! {
            exit = exit => exit.ok()?,
            _ = futures::future::join(log.run(), sync) => return None,
        };
        if checkpoints.is_none() && self.resumable.borrow().contains(&self.client.attempt) {
            (plan, checkpoints, has_gpus) = Box::pin(self.begin(true)).await;
        }
        if let Some(artifacts) =
            artifacts.filter(|new| plan.as_ref().is_some_and(|it| it.artifacts != *new))
        {
            let dir = dir.clone();
            plan = spawn_blocking(move || Plan::replace_artifacts(&dir, artifacts).ok())
                .await
                .ok()
                .flatten();
        }
        let last_batch = async {
            if stores_log {
                log.finish().await;
            }
        };
        let has_sync = checkpoints.is_some();
        let results = Box::pin(async {
            let mut is_uploaded = true;
            let mut uncaptured = plan.as_ref().filter(|_| has_gpus);
            if let Some(plan) = uncaptured
                && self.capture(&dir, plan, has_sync).await
            {
                uncaptured = None;
            }
            // The checkpoint goes first, because the machine may be about to terminate.
            if let Some(checkpoints) = &mut checkpoints
                && let Err(error) = checkpoints.finish(&mut outcome).await
            {
                is_uploaded = false;
                mark(&dir, KEEP).await;
                outcome.append_message(&format!("cannot upload the last checkpoint: {error}"));
            }
            if let Some(plan) = uncaptured.filter(|_| has_sync) {
                self.capture(&dir, plan, false).await;
            }
            let notes = self.store_results(&dir, plan, checkpoints.as_mut(), &mut outcome).await;
            if let Some(checkpoints) = checkpoints {
                checkpoints.release(is_uploaded).await;
            }
            notes
        });
        let ((), notes) = futures::future::join(last_batch, results).await;
        Box::pin(self.finish_output(&dir, output, &mut outcome)).await;
        if has_sync || !notes.is_empty() {
            append_notes(&dir, notes).await;
            if stores_log {
                log.finish().await;
            }
        }
        Some(outcome)
    }

    /// Begins to follow the attempt's files, after it `becomes_resumable` or at its start. Also returns whether it has GPUs.
    async fn begin(&mut self, becomes_resumable: bool) -> (Option<Plan>, Option<Uploader>, bool) {
        let (dir, budget, earlier) = (
            self.data_dir.attempt(self.client.attempt),
            self.checkpoint_budget,
            self.observer.clone(),
        );
        let read = move || {
            let (mut plan, launch) =
                (Plan::read(&dir).ok().flatten(), dir.prepared().ok().map(|it| it.launch));
            if let Some((plan, launch)) =
                plan.as_mut().zip(launch.as_ref()).filter(|_| becomes_resumable)
            {
                (plan.checkpoint_dir, plan.is_resumable) = (Some(dir.files()), true);
                let results_file = Some(crate::data::results::path(
                    &dir,
                    launch.is_contained() || plan.account.is_some(),
                ));
                // Without these records, a restarted agent only does this again.
                let _ = Setup { budget: Some(budget), results_file, ..Setup::default() }
                    .write(dir.path())
                    .and_then(|()| dir.write_record(PLAN_FILE, plan));
            }
            let observer = plan
                .as_ref()
                .filter(|it| it.is_coordinated)
                .map(|it| Observer::start(&dir, it, earlier));
            (
                plan,
                observer,
                launch.map(|mut it| (it.env.remove(JOB_USER), !it.held.gpus.is_empty())),
            )
        };
        let (plan, observer, prepared) = spawn_blocking(read).await.unwrap_or_default();
        let (owner, has_gpus) = prepared.unwrap_or_default();
        (self.client.keep_in, self.observer) =
            (owner.map(|it| (self.cache.clone(), it)), observer.clone());
        (plan.clone(), Uploader::new(&self.client, plan, &self.data_dir, observer).await, has_gpus)
    }

    /// Records whether an attempt that did not succeed has output files, and stores them with `service` if there is one.
    async fn finish_output(
        &self,
        dir: &AttemptDir,
        service: Option<OutputService>,
        outcome: &mut Ending,
    ) {
        if outcome.reason != EndReason::Success {
            let dir = dir.clone();
            outcome.has_output =
                spawn_blocking(move || output_files::has_any(&dir)).await.unwrap_or(false);
        }
        let Some(service) = service else { return };
        if let Err(error) = service.store(self.client.attempt).await {
            outcome.append_message(&format!(
                "the output files are only on an ephemeral worker, which cannot store them: {error}"
            ));
        }
    }

    /// Announces that other jobs can no longer affect the results, if that can be arranged. Returns whether it did. A pending
    /// snapshot reads the checkpoints and the artifacts in place.
    async fn capture(&self, dir: &AttemptDir, plan: &Plan, is_snapshot_pending: bool) -> bool {
        let (is_own, copy) =
            (artifact_copy::has_own_artifacts(dir, plan), (dir.clone(), plan.clone()));
        let is_possible = spawn_blocking(move || {
            let (dir, plan) = &copy;
            (!is_snapshot_pending || is_own && artifact_copy::has_own_checkpoints(dir, plan))
                && artifact_copy::leaves_room(dir, plan)
        });
        is_possible.await.unwrap_or(false)
            && (is_own || artifact_copy::copy(dir, plan).await.is_ok())
            && self.captured.send(self.client.attempt).is_ok()
    }

    /// Uploads the artifacts, and records any problem in `outcome`. Returns notes for the job's output.
    async fn store_results(
        &self,
        dir: &AttemptDir,
        plan: Option<Plan>,
        checkpoints: Option<&mut Uploader>,
        outcome: &mut Ending,
    ) -> Vec<String> {
        let Some(plan) = plan else {
            mark(dir, KEEP).await;
            let problem = "the worker cannot read its record of which paths to upload";
            record_problem(outcome, EndReason::Exit, problem);
            return Vec::new();
        };

        if plan.artifacts.is_empty() || dir.path().join(UPLOADED).exists() {
            return Vec::new();
        }
        let has_succeeded = outcome.reason == EndReason::Success;
        let mut first_try = None;
        if let Some(checkpoints) = checkpoints.filter(|_| has_succeeded) {
            match self.store_artifacts(&plan).await {
                // The snapshot's copy of the artifacts also counts towards the limits. If it stays, the next try reports the refusal.
                Err(blob::Error::Store(error))
                    if error.kind == drigs_client::api::ErrorKind::Conflict =>
                {
                    _ = checkpoints.drop_artifacts(outcome).await
                }
                result => first_try = Some(result),
            }
        }
        let result = match first_try {
            Some(result) => result,
            None if has_succeeded && self.room.is_enabled.load(Relaxed) => {
                self.store_when_room(dir, &plan).await
            }
            None => self.store_artifacts(&plan).await,
        };
        // Usually only the first node of a gang writes results, and a job that did not succeed may not have got that far.
        let expects_all = plan.node == 0 && has_succeeded && !plan.optional_artifacts;
        let (problem, notes) = match result {
            Ok(walked) => (artifacts::describe_omissions(&walked, expects_all), walked.skipped),
            Err(error) => (Some(format!("cannot upload the artifacts: {error}")), Vec::new()),
        };
        match problem {
            Some(problem) => {
                warn!(attempt = %self.client.attempt, problem, "a job's artifacts are incomplete");
                record_problem(outcome, EndReason::Exit, &problem);
                mark(dir, KEEP).await;
            }
            None => mark(dir, UPLOADED).await,
        }
        if outcome.reason == EndReason::Success
            && let Some(summary) = artifacts::summarize(&notes)
        {
            outcome.append_message(&summary);
        }
        notes
    }

    /// Waits for room as long as for a store that fails. The wait has a limit, because the attempt may still have its resources.
    async fn store_when_room(&self, dir: &AttemptDir, plan: &Plan) -> blob::Result<Walked> {
        let (began, mut wait) = (tokio::time::Instant::now(), None);
        loop {
            let before = began.elapsed();
            let result = self.store_artifacts(plan).await;
            let has_time = began.elapsed() < *self.client.retry_for.borrow();
            match result {
                Err(blob::Error::Store(error))
                    if drigs_client::api::blob::lacks_room(&error) && has_time =>
                {
                    if wait.is_none() {
                        let reason = format!(
                            "task {} had to wait for room for its results: {error}",
                            self.client.attempt.task
                        );
                        wait = Some(self.room.begin(self.client.attempt, &reason));
                        append_notes(dir, vec![format!("waiting for room: {error}")]).await;
                    }
                }
                result => return result,
            }
            tokio::time::sleep(ROOM_INTERVAL.max(began.elapsed() - before)).await;
        }
    }

    async fn store_artifacts(&self, plan: &Plan) -> blob::Result<Walked> {
        for _ in 1..MAX_TRIES {
            match self.try_store_artifacts(plan.clone()).await {
                Err(blob::Error::Store(error)) if is_incomplete(&error) => {}
                Err(blob::Error::Changed(_)) => {}
                result => return result,
            }
        }
        self.try_store_artifacts(plan.clone()).await
    }

    async fn try_store_artifacts(&self, plan: Plan) -> blob::Result<Walked> {
        let attempt = self.client.attempt;
        let dir = self.data_dir.attempt(attempt);
        let own = plan.clone();
        let fill = move |sink: &mut dyn Sink| artifact_copy::read(&dir, own, sink);
        info!(%attempt, "uploading artifacts");
        if let Some(observer) = &self.observer {
            return Box::pin(gang::artifacts::store(&self.client, observer, &plan, fill)).await;
        }
        let (summary, walked) =
            blob::upload(&self.client.store(), &Progress::default(), fill).await?;
        self.client.commit(BlobKind::Artifacts, summary.root, true).await?;
        info!(%attempt, bytes = summary.size, "artifacts uploaded");
        Ok(walked)
    }
}

async fn append_notes(dir: &AttemptDir, notes: Vec<String>) {
    let attempt_dir = dir.clone();
    let append = move || {
        notes.iter().try_for_each(|note| attempt_dir.append_notice(&format!("artifacts: {note}")))
    };
    if let Ok(Err(error)) = spawn_blocking(append).await {
        warn!(path = %dir.path().display(), %error, "cannot append a notice to the job's output");
    }
}

/// Creates the empty marker file `name` in the attempt's directory. Being empty, it can usually be created even on a full disk.
async fn mark(dir: &AttemptDir, name: &str) {
    let path = dir.path().join(name);
    if let Ok(Err(error)) = spawn_blocking(move || create_private(&path)).await {
        warn!(path = %dir.path().display(), %error, "cannot write the marker file that records the state of a job's artifact upload; check the worker's disk");
    }
}
