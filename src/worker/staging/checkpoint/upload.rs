//! Watches a job's checkpoint directory, and uploads a snapshot whenever its contents have changed.

use std::{
    collections::BTreeSet,
    path::PathBuf,
    sync::Arc,
    time::{Duration, SystemTime},
};

use tokio::{
    task::spawn_blocking,
    time::{Instant, sleep},
};
use tracing::{info, warn};

use super::{
    budget,
    location::{Setup, TaskDir},
    manifest::Manifest,
    select::{Decision, POLL_INTERVAL, Watch, Writer},
    send::send,
};
use crate::staging::{
    client::Client,
    plan::Plan,
    user::{self, io_error},
};
use crate::{
    attempt_dir::AttemptDir,
    checkpoint_dir::{Listing, Role},
};
use drigs_client::api::{ApiError, ErrorKind, blob::is_incomplete};
use drigs_client::blob::{self, Progress, Sink, StatCache};
use drigs_core::model::{BlobKind, Bytes, EndReason, Ending};

/// Maximum pause after an upload. The pause grows with the job's run time, which limits the Raft writes of a job that saves often.
const MAX_PAUSE: Duration = Duration::from_secs(30);
/// Minimum interval before the upload of a [`Decision::Refresh`], as a multiple of the previous upload's duration.
const REFRESH_FACTOR: u32 = 10;
/// How long a save may stay unfinished before a warning is printed in the job's output.
const WARN_AFTER: Duration = Duration::from_secs(600);

pub struct Uploader {
    client: Client,
    plan: Plan,
    path: PathBuf,
    dir: AttemptDir,
    setup: Setup,
    task_dir: Option<TaskDir>,
    watch: Watch,
    chunks: Arc<StatCache>,
    /// Whether the cluster has refused a snapshot for lack of space or quota. Later ones then have no old checkpoints.
    was_refused: bool,
    /// The entries that the job's output has named as left out.
    reported: BTreeSet<String>,
}

impl Uploader {
    /// Creates a checkpoint uploader, or returns `None` if the job does not use `--checkpoint-sync`.
    pub async fn new(
        client: Client,
        plan: Option<Plan>,
        dir: AttemptDir,
        started: Option<SystemTime>,
    ) -> Option<Uploader> {
        let plan = plan?;
        let (path, own) = (plan.checkpoint_dir.clone()?, dir.clone());
        let read = move || {
            let setup = Setup::read(&own);
            let task_dir = setup.task_dir.as_ref().and_then(|it| TaskDir::hold(it).ok());
            (setup, task_dir)
        };
        let (setup, task_dir) = spawn_blocking(read).await.unwrap_or_default();
        let (node, is_gang, stored) = (plan.node, plan.nodes > 1, setup.restored.clone());
        let watch = Watch { started, node, is_gang, stored, ..Watch::default() };
        let (chunks, was_refused, reported) = Default::default();
        Some(Uploader {
            client,
            plan,
            path,
            dir,
            setup,
            task_dir,
            watch,
            chunks,
            was_refused,
            reported,
        })
    }

    /// Uploads snapshots until it is cancelled. Reports failures in the job's output.
    pub async fn run(&mut self, dir: &AttemptDir) {
        let began = Instant::now();
        let (mut good_at, mut has_warned) = (began, false);
        let mut refresh_at = began;
        loop {
            sleep(POLL_INTERVAL).await;
            let scanned_at = Instant::now();
            let result = self.sync(Writer::Running, scanned_at >= refresh_at).await;
            let pause = (began.elapsed() / 10).min(MAX_PAUSE);
            if !matches!(result, Ok(Decision::Keep | Decision::Wait(_))) {
                refresh_at = Instant::now() + pause.max(scanned_at.elapsed() * REFRESH_FACTOR);
            }
            let problem = match result {
                Ok(Decision::Take(_)) => None,
                Ok(Decision::Keep | Decision::Refresh(_)) => {
                    good_at = Instant::now();
                    continue;
                }
                Ok(Decision::Wait(name)) | Err(blob::Error::Changed(name)) => {
                    if good_at.elapsed() < WARN_AFTER {
                        continue;
                    }
                    Some(format!(
                        "`{name}` is incomplete or keeps changing; save checkpoints less often, under a new name each time"
                    ))
                }
                Err(error) => Some(error.to_string()),
            };
            match problem {
                None => (good_at, has_warned) = (Instant::now(), false),
                Some(problem) if !std::mem::replace(&mut has_warned, true) => {
                    warn!(attempt = %self.client.attempt, problem, "cannot upload a checkpoint; retrying");
                    let _ = dir.append_notice(&format!("cannot upload the checkpoint: {problem}"));
                }
                Some(_) => {}
            }
            sleep(pause).await;
        }
    }

    /// Uploads the last snapshot of a job that has exited, and releases its [`TaskDir`].
    pub async fn finish(&mut self, outcome: &Ending) -> blob::Result<()> {
        let was_stopped =
            matches!(outcome.reason, EndReason::Preempted | EndReason::Timeout | EndReason::User);
        let at = SystemTime::UNIX_EPOCH + Duration::from_millis(outcome.at.0);
        // Shells and Docker report a signal as a code above 128.
        let writer = match outcome.exit_code {
            Some(0) if outcome.reason == EndReason::Success => Writer::Succeeded,
            Some(code) if code == 0 || (was_stopped && code < 128) => Writer::Stopped,
            Some(code) if code < 128 => Writer::Failed(at),
            Some(_) | None => Writer::Killed(at),
        };
        let seen = self.watch.clone();
        let mut result = self.sync(writer, true).await;
        let may_succeed = match &result {
            Err(blob::Error::Store(error)) => is_incomplete(error) || is_refusal(error),
            Err(blob::Error::Changed(_)) => true,
            Ok(_) | Err(_) => false,
        };
        if may_succeed {
            self.watch = seen;
            result = self.sync(writer, true).await;
        }
        if let Some(task_dir) = self.task_dir.take() {
            let (dir, is_uploaded) = (self.dir.clone(), result.is_ok());
            let _ = spawn_blocking(move || task_dir.release(&dir, is_uploaded)).await;
        }
        result.map(drop)
    }

    /// Scans the checkpoint directory, and uploads a snapshot if it has a new one. Cancel safe.
    async fn sync(&mut self, writer: Writer, may_refresh: bool) -> blob::Result<Decision> {
        let (path, mut watch) = (self.path.clone(), self.watch.clone());
        let scan = move || {
            if !path.try_exists().map_err(io_error("open", &path))? {
                return Ok((watch, Decision::Keep));
            }
            let dir = user::open_dir(&path)?;
            let listing = Listing::read(&dir).map_err(io_error("read", &path))?;
            let decision = watch.next(&dir, listing, writer);
            Ok((watch, decision))
        };
        let decision;
        (self.watch, decision) = user::run(self.plan.account.as_ref(), scan).await?;
        if !may_refresh && matches!(decision, Decision::Refresh(_)) {
            return Ok(Decision::Keep);
        }
        if let Decision::Take(snapshot) | Decision::Refresh(snapshot) = &decision {
            let result = self.upload(snapshot.clone()).await;
            if let Err(blob::Error::Store(error)) = &result {
                self.was_refused |= is_refusal(error);
                // The store may have lost chunks.
                self.chunks = Arc::default();
            }
            result?;
            self.watch.set_uploaded(snapshot.clone());
        }
        Ok(decision)
    }

    async fn upload(&mut self, mut snapshot: Listing) -> blob::Result<()> {
        let omissions = self.omissions(&snapshot).await?;
        let mut manifest =
            Manifest { location: self.setup.location.clone(), ..Manifest::default() };
        for (reason, names) in &omissions {
            snapshot.remove(names);
            manifest.omissions.extend(describe(reason, names.iter()));
        }
        let name = snapshot.checkpoints().next_back().map(|it| it.name.clone());
        let (account, path, known) =
            (self.plan.account.clone(), self.path.clone(), self.chunks.clone());
        let fill = move |sink: &mut dyn Sink| {
            user::switch_thread(account.as_ref())?;
            send(&user::open_dir(&path)?, &snapshot, manifest, &known, sink)
        };
        let (summary, chunks) =
            blob::upload(&self.client.store(), &Progress::default(), fill).await?;
        self.client.commit(BlobKind::Checkpoint, summary.root, true).await?;
        info!(attempt = %self.client.attempt, name, bytes = summary.size, "checkpoint uploaded");
        self.chunks = Arc::new(chunks);
        for (reason, names) in omissions {
            if let Some(message) = describe(&reason, names.difference(&self.reported)) {
                let _ = self.dir.append_notice(&message);
            }
            self.reported.extend(names);
        }
        Ok(())
    }

    /// Returns the entries that the upload will lack although they are not part of a save in progress, by reason.
    async fn omissions(&self, snapshot: &Listing) -> blob::Result<[(String, BTreeSet<String>); 2]> {
        let (budget, reason) = match (self.was_refused, self.setup.budget) {
            (true, _) => (
                0,
                String::from(
                    "the cluster has refused a larger snapshot; see `drigs storage usage`",
                ),
            ),
            (false, budget) => {
                let budget = budget.unwrap_or(u64::MAX);
                let size = Bytes(budget);
                (
                    budget,
                    format!("the directory exceeds the worker's --checkpoint-budget of {size}"),
                )
            }
        };
        // A gang's nodes upload independently, so each keeps two steps, of which one is likely to be common to all.
        let depth = if self.plan.nodes > 1 { 2 } else { 1 };
        let (path, listing) = (self.path.clone(), snapshot.clone());
        let choose = move || Ok(budget::excess(&user::open_dir(&path)?, &listing, budget, depth));
        let old = user::run(self.plan.account.as_ref(), choose).await?;
        let sides = self.watch.seen.entries.iter().filter(|it| it.role == Role::Side);
        let mut busy: BTreeSet<String> = sides.map(|it| it.name.clone()).collect();
        snapshot.entries.iter().for_each(|it| _ = busy.remove(&it.name));
        Ok([(reason, old), (String::from("the job never stops writing there"), busy)])
    }
}

fn is_refusal(error: &ApiError) -> bool {
    error.kind == ErrorKind::Conflict && !is_incomplete(error)
}

fn describe<'a>(reason: &str, names: impl Iterator<Item = &'a String>) -> Option<String> {
    let names: Vec<String> = names.map(|it| format!("`{}`", it.escape_debug())).collect();
    (!names.is_empty())
        .then(|| format!("checkpoint sync left out {}, because {reason}", names.join(", ")))
}
