//! Uploads an attempt's output and checkpoints while it runs, and its artifacts after it has exited.

use std::{fs, path::Path, sync::Arc};

use tokio::{sync::oneshot, task::spawn_blocking};
use tracing::{info, warn};

use super::{
    checkpoint,
    client::{Client, is_store_failure},
    glob, log,
    plan::Plan,
    user,
};
use crate::api::blob::is_incomplete;
use crate::blob::{self, Progress, Sink, WalkOptions, Walked};
use crate::model::{BlobKind, EndReason, Ending};
use crate::worker::attempt_dir::{AttemptDir, DataDir, KEEP, create_private};

/// Name of an empty marker file in the attempt's directory, which is created once all artifacts are uploaded.
pub const UPLOADED: &str = "uploaded";
/// Maximum number of missing or rejected artifact paths that an error message lists.
const MAX_PATHS_LISTED: usize = 3;
/// Maximum number of tries to upload artifacts. An upload is repeated if files change during it, or if the cluster's file store
/// loses part of the data before the upload is recorded.
const MAX_TRIES: u32 = 3;

pub struct Upload {
    pub data_dir: DataDir,
    pub worker: String,
    pub client: Client,
    pub budget: Arc<log::Budget>,
    /// Whether the attempt has artifacts or checkpoints to upload.
    pub has_results: bool,
}

impl Upload {
    /// Uploads an attempt's output and checkpoints while the job runs, and does the final uploads after it exits.
    ///
    /// The caller signals the exit through the channel `exit`, sending the job's outcome and whether to upload the rest of its
    /// output. Returns the outcome to report, or `None` if the channel is closed without a message.
    pub async fn run(self, exit: oneshot::Receiver<(Ending, bool)>) -> Option<Ending> {
        let dir = self.data_dir.attempt(self.client.attempt);
        let (plan, started) = match self.has_results {
            true => {
                let dir = dir.clone();
                let read = move || {
                    let launch = fs::metadata(dir.path().join("launch.json"));
                    (Plan::read(&dir).ok().flatten(), launch.and_then(|it| it.modified()).ok())
                };
                spawn_blocking(read).await.unwrap_or_default()
            }
            false => (Some(Plan::default()), None),
        };
        let mut log = log::Uploader::new(self.client.clone(), dir.clone(), self.budget.clone());
        let mut checkpoints =
            plan.clone().and_then(|it| checkpoint::Uploader::new(self.client.clone(), it, started));
        let sync = async {
            if let Some(checkpoints) = &mut checkpoints {
                Box::pin(checkpoints.run(&dir)).await;
            }
        };
        let (mut outcome, stores_log) = tokio::select! {
            exit = exit => exit.ok()?,
            _ = futures::future::join(log.run(), sync) => return None,
        };
        let last_batch = async {
            if stores_log {
                log.finish().await;
            }
        };
        let results = Box::pin(self.store_results(&dir, plan, checkpoints, &mut outcome));
        futures::future::join(last_batch, results).await;
        Some(outcome)
    }

    async fn store_results(
        &self,
        dir: &AttemptDir,
        plan: Option<Plan>,
        checkpoints: Option<checkpoint::Uploader>,
        outcome: &mut Ending,
    ) {
        let Some(plan) = plan else {
            mark(dir, KEEP).await;
            return fail(
                outcome,
                true,
                "cannot upload the job's artifacts: the worker cannot read its record of which paths to upload",
            );
        };
        // The checkpoint goes first, because the machine may be about to terminate.
        if let Some(mut checkpoints) = checkpoints
            && let Err(error) = checkpoints.finish(outcome).await
        {
            mark(dir, KEEP).await;
            outcome.append_message(&format!("cannot upload the last checkpoint: {error}"));
        }
        if plan.artifacts.is_empty() || dir.path().join(UPLOADED).exists() {
            return;
        }
        let result = self.store_artifacts(&plan).await;
        let is_clusters_fault = result.as_ref().is_err_and(is_store_failure);
        let has_succeeded = outcome.reason == EndReason::Success;
        let needs_keeping =
            result.as_ref().map_or(true, |it| has_succeeded || !it.refused.is_empty());
        // Usually only the first node of a gang writes results, and an interrupted job has not written them yet.
        let expects_all = plan.node == 0 && !outcome.is_clusters_fault();
        let problem = match result {
            Ok(walked) => describe_omissions(walked, expects_all),
            Err(error) => Some(format!("cannot upload the artifacts: {error}")),
        };
        let Some(problem) = problem else { return mark(dir, UPLOADED).await };
        warn!(attempt = %self.client.attempt, problem, "a job's artifacts are incomplete");
        fail(outcome, is_clusters_fault, &problem);
        if let Some(path) = plan.working_dir.filter(|_| needs_keeping) {
            mark(dir, KEEP).await;
            let archived = path
                .strip_prefix(self.data_dir.attempts())
                .map(|it| self.data_dir.finished().join(it));
            let path = archived.unwrap_or(path);
            outcome.append_message(&format!(
                "the job's files remain on worker {} in {}",
                self.worker,
                path.display()
            ));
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
        let fill = move |sink: &mut dyn Sink| {
            user::switch_thread(plan.account.as_ref())?;
            let dir = user::open_dir(&plan.working_dir.unwrap_or_default())?;
            let mut paths = Vec::new();
            for pattern in &plan.artifacts {
                paths.extend(glob::expand(&dir, Path::new(pattern))?);
            }
            blob::walk(&dir, &paths, WalkOptions::default(), sink)
        };
        let attempt = self.client.attempt;
        info!(%attempt, "uploading artifacts");
        let (summary, walked) =
            blob::upload(&self.client.store(), &Progress::default(), fill).await?;
        self.client.commit(BlobKind::Artifacts, summary.root, true).await?;
        info!(%attempt, bytes = summary.size, "artifacts uploaded");
        Ok(walked)
    }
}

/// Records in a job's outcome that its artifacts are incomplete, with `problem` as the explanation. A successful job becomes a
/// failed one. A job that had not succeeded keeps its original end reason.
pub fn fail(outcome: &mut Ending, is_clusters_fault: bool, problem: &str) {
    if outcome.reason != EndReason::Success {
        return outcome.append_message(problem);
    }
    outcome.reason = if is_clusters_fault { EndReason::NodeLost } else { EndReason::Exit };
    outcome.exit_code = None;
    outcome.append_message(&format!(
        "the command succeeded, but its results are incomplete: {problem}"
    ));
}

fn describe_omissions(walked: Walked, expects_all: bool) -> Option<String> {
    let missing = walked.missing.iter().filter(|_| expects_all);
    let missing = missing.map(|path| format!("the artifact `{}` does not exist", path.display()));
    let mut problems: Vec<String> = missing.chain(walked.refused).collect();
    if problems.len() > MAX_PATHS_LISTED {
        problems.truncate(MAX_PATHS_LISTED);
        problems.push(String::from(
            "further artifact paths also failed to upload (this list is truncated)",
        ));
    }
    if !problems.is_empty() && walked.entries > 0 {
        problems.push(String::from("the other artifacts were uploaded"));
    }
    (!problems.is_empty()).then(|| problems.join("; "))
}

/// Creates the empty marker file `name` in the attempt's directory. Being empty, it can usually be created even on a full disk.
async fn mark(dir: &AttemptDir, name: &str) {
    let path = dir.path().join(name);
    if let Ok(Err(error)) = spawn_blocking(move || create_private(&path)).await {
        warn!(path = %dir.path().display(), %error, "cannot write the marker file that records the state of a job's artifact upload; check the worker's disk");
    }
}
