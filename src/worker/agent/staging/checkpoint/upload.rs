//! Decides when to upload a snapshot, and tells the job's owner what is not stored.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, SystemTime},
};

use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;
use tracing::{info, warn};

use super::{
    busy::{POLL_INTERVAL, Writer},
    location::{Setup, TaskDir},
    scan::{Chosen, Scanner, describe_omission},
    select::Watch,
};
use crate::agent::staging::{client::Client, plan::Plan, user};
use crate::data::attempt_dir::{AttemptDir, DataDir};
use crate::data::control::{ToAgent, notify_agent};
use crate::data::symptom::{self, Symptom};
use crate::system::process::Process;
use drigs_client::api::{ErrorKind, blob::is_incomplete};
use drigs_client::{
    blob::{self, StatCache},
    spawn_blocking,
};
use drigs_core::model::{EndReason, Ending, Millis};

/// Maximum pause after an upload. The pause grows with the job's run time, which limits the Raft writes of a job that saves often.
const MAX_PAUSE: Duration = Duration::from_secs(30);
/// Minimum interval between uploads without a new checkpoint, as a multiple of the last one's duration.
const REFRESH_FACTOR: u32 = 10;
/// Minimum interval between scans, as a multiple of the last one's duration.
const SCAN_FACTOR: u32 = 4;
/// The owner is warned when a save is not stored within the job's checkpoint interval, or this time if that is longer.
const MIN_WARN_AFTER: Millis = Millis::from_secs(90);
const MAX_LAST_TRIES: usize = 3;

pub struct Uploader {
    client: Client,
    data: DataDir,
    dir: AttemptDir,
    task_dir: Option<TaskDir>,
    scanner: Scanner,
    chunks: Arc<StatCache>,
    upload: Option<Upload>,
    /// Whether this attempt has stored a snapshot, or restored a checkpoint.
    has_stored: bool,
    /// The names that the job's output has given as left out.
    reported: BTreeSet<String>,
}

/// An upload in progress. It goes on when the job ends.
struct Upload {
    task: AbortOnDropHandle<blob::Result<(StatCache, u64)>>,
    chosen: Chosen,
    began: Instant,
}

impl Uploader {
    /// Creates a checkpoint uploader, or returns `None` if the job does not use `--checkpoint-sync`.
    pub async fn new(
        client: &Client,
        plan: Option<Plan>,
        data: &DataDir,
        started: Option<SystemTime>,
    ) -> Option<Uploader> {
        let plan = plan.filter(|it| it.checkpoint_dir.is_some())?;
        let dir = data.attempt(client.attempt);
        let own = dir.clone();
        let read = move || {
            let setup = Setup::read(&own);
            let task_dir = setup.task_dir.as_ref().and_then(|it| TaskDir::hold(it).ok());
            (setup, task_dir)
        };
        let (setup, task_dir) = spawn_blocking(read).await.unwrap_or_default();
        let (node, is_gang, stored) = (plan.node, plan.nodes > 1, setup.restored.clone());
        let has_stored = !stored.is_empty();
        let watch = Watch { started, node, is_gang, stored, ..Watch::default() };
        let scanner = Scanner { plan, setup, watch, ..Scanner::default() };
        Some(Uploader {
            client: client.clone(),
            data: data.clone(),
            dir,
            task_dir,
            scanner,
            chunks: Arc::default(),
            upload: None,
            has_stored,
            reported: BTreeSet::new(),
        })
    }

    /// Uploads snapshots until it is cancelled. The scans go on during an upload.
    pub async fn run(&mut self) {
        let began = Instant::now();
        let (mut upload_at, mut refresh_at, mut stored_until, mut interval) =
            (began, began, began, POLL_INTERVAL);
        let warn_after = self.scanner.setup.interval.unwrap_or_default().max(MIN_WARN_AFTER);
        let (mut is_failing, mut has_warned) = (false, false);
        loop {
            sleep(interval).await;
            let (now, mut result) = (Instant::now(), Ok(()));
            if let Some(upload) = self.upload.as_ref().filter(|it| it.task.is_finished()) {
                let (taken_at, has_checkpoint) =
                    (upload.began, upload.chosen.checkpoints.1.has_checkpoint);
                let took = (now - taken_at).saturating_sub(interval);
                upload_at = now - interval + (began.elapsed() / 10).min(MAX_PAUSE);
                refresh_at = if has_checkpoint {
                    upload_at
                } else {
                    upload_at.max(now + took * REFRESH_FACTOR)
                };
                result = self.complete().await;
                if result.is_ok() && has_checkpoint {
                    (stored_until, is_failing) = (taken_at, false);
                } else if result.is_ok() {
                    upload_at = now;
                }
            }
            let scanned = self.scan(Writer::Running).await;
            interval = POLL_INTERVAL.max(now.elapsed() * SCAN_FACTOR).min(MAX_PAUSE / 3);
            let is_due = |it: &Chosen| {
                (it.checkpoints.1.has_checkpoint && now >= upload_at)
                    || (it.choices().any(|it| it.has_changed) && now >= refresh_at)
            };
            let started = match scanned {
                Ok(Some(chosen)) if self.upload.is_none() && is_due(&chosen) => {
                    self.begin(chosen, true).await
                }
                other => other.map(drop),
            };
            let cause = match result.and(started) {
                Ok(()) if self.upload.is_some() => String::from("the upload takes that long"),
                Ok(()) => String::from("it seems unfinished"),
                Err(blob::Error::Changed(name)) => {
                    format!("`{}` keeps changing", name.escape_debug())
                }
                Err(error) => {
                    if !std::mem::replace(&mut is_failing, true) {
                        warn!(attempt = %self.client.attempt, %error, "cannot upload a checkpoint; retrying");
                        let _ = self
                            .dir
                            .append_notice(&format!("cannot upload the checkpoint: {error}"));
                    }
                    error.to_string()
                }
            };
            if !self.scanner.watch.is_behind && !is_failing {
                stored_until = now;
            } else if now - stored_until > warn_after.to_duration()
                && !std::mem::replace(&mut has_warned, true)
            {
                self.warn(format!("checkpoint sync fell behind: a save was not stored within {warn_after} ({cause}), and a lost machine would cost the work since the stored one; `drigs inspect` shows its age"));
            }
        }
    }

    /// Uploads the last snapshot of a job that has exited.
    pub async fn finish(&mut self, outcome: &Ending) -> blob::Result<()> {
        let was_stopped =
            matches!(outcome.reason, EndReason::Preempted | EndReason::Timeout | EndReason::User);
        let at = SystemTime::UNIX_EPOCH + Duration::from_millis(outcome.at.0);
        let finding = outcome.message.as_deref().and_then(symptom::find);
        let may_be_cut = matches!(outcome.reason, EndReason::OutOfMemoryHost | EndReason::DiskFull)
            || finding.is_some_and(|it| it.symptom == Symptom::Killed);
        let writer = match outcome.exit_code {
            Some(0) if outcome.reason == EndReason::Success => Writer::Succeeded,
            // Shells and Docker report a signal as 128 plus its number. Python wrappers negate that of SIGTERM or SIGKILL.
            Some(129..=159 | 241 | 247) | None => Writer::Killed(at),
            Some(code) if code == 0 || was_stopped => Writer::Stopped,
            Some(_) if may_be_cut => Writer::Failed(at),
            Some(_) => Writer::Exited(at),
        };
        if let Some(upload) = &self.upload {
            let is_running = !upload.task.is_finished();
            let is_whole = |it: Chosen| {
                it.checkpoints.1.has_checkpoint && it.choices().all(|it| it.held.is_empty())
            };
            // The next snapshot reuses the chunks that have arrived.
            if is_running && self.scan(writer).await.is_ok_and(|it| it.is_some_and(is_whole)) {
                self.upload = None;
            }
            // After a failure, the last snapshot has these changes too.
            let _ = self.complete().await;
        }
        for _ in 1..MAX_LAST_TRIES {
            match self.store_last(writer).await {
                Err(blob::Error::Store(error))
                    if error.kind == ErrorKind::Conflict || is_incomplete(&error) => {}
                Err(blob::Error::Changed(_)) => {}
                result => return result,
            }
        }
        self.store_last(writer).await
    }

    /// Replaces the last snapshot of a successful job by one without the artifacts, to make room for those.
    pub async fn drop_artifacts(&mut self) -> blob::Result<()> {
        self.scanner.plan.artifacts.clear();
        self.store_last(Writer::Succeeded).await
    }

    /// Releases the attempt's [`TaskDir`].
    pub async fn release(self, is_uploaded: bool) {
        let Uploader { task_dir, dir, .. } = self;
        let _ = spawn_blocking(move || task_dir.map(|it| it.release(&dir, is_uploaded))).await;
    }

    async fn store_last(&mut self, writer: Writer) -> blob::Result<()> {
        // The stored snapshot may have held files.
        let is_forced = writer == Writer::Succeeded && self.has_stored;
        match self.scan(writer).await {
            Ok(Some(chosen)) if is_forced || chosen.choices().any(|it| it.has_changed) => {
                self.begin(chosen, false).await?;
                self.complete().await
            }
            Err(blob::Error::Changed(name)) => {
                let name = name.escape_debug();
                let _ = self.dir.append_notice(&format!("checkpoint sync did not store the last changes, because the save of `{name}` seems unfinished"));
                Ok(())
            }
            other => other.map(drop),
        }
    }

    /// Scans the job's files. A scan after the job's end is not remembered, so that a second one decides the same. Cancel safe.
    async fn scan(&mut self, writer: Writer) -> blob::Result<Option<Chosen>> {
        let (mut scanner, dir) = (self.scanner.clone(), self.dir.clone());
        let scan = move || {
            let claimed = dir.claimed().ok().flatten();
            let (shim, main) = claimed.map_or((None, None), |(claim, main)| (claim.shim, main));
            if scanner.shim.is_none()
                && let Ok(prepared) = dir.prepared()
            {
                scanner.has_ranks = prepared.launch.ranks.len() > 1;
                scanner.shim =
                    shim.filter(|_| scanner.plan.nodes == 1 && prepared.launch.container.is_none());
            }
            let marker = dir.stop_marker().metadata();
            user::switch_thread(scanner.plan.account.as_ref())?;
            let mut before = scanner.clone();
            let chosen = scanner.scan(writer, marker.and_then(|it| it.modified()).ok());
            // The files that a signal has closed are not finished. The last snapshot decides about them.
            if writer == Writer::Running
                && (main.filter(|_| !scanner.has_ranks).is_some_and(Process::is_exiting)
                    || dir.stop_marker().exists())
            {
                let _ = before.scan(Writer::Killed(SystemTime::now()), None);
                return Ok((before, Ok(None)));
            }
            Ok((scanner, chosen))
        };
        let (scanner, chosen) = blob::on_thread(scan).await?;
        if writer == Writer::Running {
            self.scanner = scanner;
        }
        chosen.inspect(|it| it.iter().for_each(|it| self.report(it)))
    }

    /// Captures `chosen`, and starts its upload. Cancel safe.
    async fn begin(&mut self, mut chosen: Chosen, may_change: bool) -> blob::Result<()> {
        let (scanner, known, dir, began) =
            (self.scanner.clone(), self.chunks.clone(), self.dir.clone(), Instant::now());
        let capture = move || {
            let spool = may_change.then(|| tempfile::tempfile_in(dir.path()).ok()).flatten();
            user::switch_thread(scanner.plan.account.as_ref())?;
            scanner.capture(&mut chosen, known, spool).map(|it| (it, chosen))
        };
        let (snapshot, chosen) = blob::on_thread(capture).await?;
        let task = drigs_client::spawn(
            snapshot.store(self.client.clone(), self.scanner.plan.account.clone()),
        );
        self.upload = Some(Upload { task: AbortOnDropHandle::new(task), chosen, began });
        Ok(())
    }

    /// Waits for the upload in progress, if there is one, and records its result.
    async fn complete(&mut self) -> blob::Result<()> {
        let Some(Upload { task, chosen, .. }) = self.upload.take() else { return Ok(()) };
        let result = task.await.unwrap_or(Err(blob::Error::Cancelled));
        if let Err(blob::Error::Store(error)) = &result {
            self.scanner.refusals +=
                u32::from(error.kind == ErrorKind::Conflict && !is_incomplete(error));
            // The store may have lost chunks.
            self.chunks = Arc::default();
        }
        let (chunks, bytes) = result?;
        let name = chosen.checkpoints.1.listing.checkpoints().next_back().map(|it| &it.name);
        info!(attempt = %self.client.attempt, name, bytes, "checkpoint uploaded");
        (self.chunks, self.has_stored) = (Arc::new(chunks), true);
        self.report(&chosen);
        self.scanner.set_uploaded(chosen);
        Ok(())
    }

    fn report(&mut self, chosen: &Chosen) {
        for (reason, names) in &chosen.omissions {
            if let Some(message) = describe_omission(reason, names.difference(&self.reported)) {
                let _ = self.dir.append_notice(&message);
            }
            self.reported.extend(names.iter().cloned());
        }
    }

    /// Prints `text` in the job's output, and makes it the job's warning.
    fn warn(&self, text: String) {
        let (data, dir, attempt) = (self.data.clone(), self.dir.clone(), self.client.attempt);
        spawn_blocking(move || {
            let _ = dir.append_notice(&text);
            notify_agent(&data, attempt, Some(&ToAgent::Warning(text)));
        });
    }
}
