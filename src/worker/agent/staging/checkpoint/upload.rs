//! Decides when to upload a snapshot.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;
use tracing::info;

use super::{
    busy::{POLL_INTERVAL, Writer},
    gang::{Node, Observer},
    location::{Setup, TaskDir},
    scan::{Chosen, Scanner},
    select::Watch,
    send::Sent,
    source::Source,
};
use crate::agent::staging::{client::Client, output::origin, plan::Plan};
use crate::data::attempt_dir::{DataDir, given::GivenFiles};
use crate::data::symptom::{self, Symptom};
use drigs_client::api::{ErrorKind, blob::is_incomplete};
use drigs_client::{blob, spawn_blocking};
use drigs_core::model::{BlobKind, EndReason, Ending};

/// Maximum pause after an upload. The pause grows with the job's run time, which limits the Raft writes of a job that saves often.
const MAX_PAUSE: Duration = Duration::from_secs(30);
/// Minimum interval between uploads without a new checkpoint, as a multiple of the last one's duration.
const REFRESH_FACTOR: u32 = 10;
const MAX_LAST_TRIES: usize = 3;

pub struct Uploader {
    source: Source,
    task_dir: Option<TaskDir>,
    upload: Option<Upload>,
    /// Takes the snapshots instead, together with the attempt's other nodes.
    gang: Option<Box<Node>>,
}

/// An upload in progress. It goes on when the job ends.
struct Upload {
    task: AbortOnDropHandle<blob::Result<Sent>>,
    chosen: Chosen,
    began: Instant,
}

impl Uploader {
    /// Creates a checkpoint uploader, or returns `None` if the job does not use `--checkpoint-sync`. Only a gang has an `observer`.
    pub async fn new(
        client: &Client,
        plan: Option<Plan>,
        data: &DataDir,
        started: Option<SystemTime>,
        observer: Option<Observer>,
    ) -> Option<Uploader> {
        let plan = plan.filter(|it| it.checkpoint_dir.is_some())?;
        let (dir, own) = (data.attempt(client.attempt), plan.clone());
        let read = move || {
            let setup = Setup::read(&dir);
            let task_dir = setup.task_dir.as_ref().and_then(|it| TaskDir::hold(it).ok());
            let uploaded = Arc::new(GivenFiles::read(&dir));
            let origin = own.is_resumable.then(|| origin::read(&dir, &own, &uploaded));
            (setup, task_dir, uploaded, origin)
        };
        let (setup, task_dir, uploaded, origin) = spawn_blocking(read).await.unwrap_or_default();
        let (node, is_gang, stored) = (plan.node, plan.nodes > 1, setup.restored.clone());
        let watch = Watch {
            started,
            node,
            is_gang,
            is_merged: setup.is_merged,
            stored,
            ..Watch::default()
        };
        let given = observer.as_ref().map(|it| it.given.clone());
        let source = Source::new(
            client,
            data,
            Scanner { plan, setup, watch, given, uploaded, origin, ..Scanner::default() },
        );
        let gang = observer.map(|it| Box::new(Node::new(it, &source)));
        Some(Uploader { source, task_dir, upload: None, gang })
    }

    /// Uploads snapshots until it is cancelled. The scans go on during an upload.
    pub async fn run(&mut self) {
        if let Some(gang) = &mut self.gang {
            return Box::pin(gang.run(&mut self.source)).await;
        }
        let began = Instant::now();
        let (mut upload_at, mut refresh_at, mut interval) = (began, began, POLL_INTERVAL);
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
                    self.source.set_caught_up(taken_at);
                } else if result.is_ok() {
                    upload_at = now;
                }
            }
            let scanned = self.source.scan(Writer::Running).await;
            interval = Source::scan_interval(now.elapsed());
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
            let cause = if self.upload.is_some() {
                "the upload takes that long"
            } else {
                "it seems unfinished"
            };
            self.source.check_progress(result.and(started).map(|()| cause), now);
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
        if let Some(gang) = &mut self.gang {
            Box::pin(gang.finish_round(&mut self.source)).await;
        }
        if let Some(upload) = &self.upload {
            let is_running = !upload.task.is_finished();
            let is_whole = |it: Chosen| {
                it.checkpoints.1.has_checkpoint && it.choices().all(|it| it.held.is_empty())
            };
            // The next snapshot reuses the chunks that have arrived.
            if is_running && self.source.scan(writer).await.is_ok_and(|it| it.is_some_and(is_whole))
            {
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
        self.source.scanner.plan.artifacts.clear();
        self.store_last(Writer::Succeeded).await
    }

    /// Releases the attempt's [`TaskDir`].
    pub async fn release(self, is_uploaded: bool) {
        let Uploader { task_dir, source: Source { dir, .. }, .. } = self;
        let _ = spawn_blocking(move || task_dir.map(|it| it.release(&dir, is_uploaded))).await;
    }

    async fn store_last(&mut self, writer: Writer) -> blob::Result<()> {
        if let Some(gang) = &mut self.gang {
            return Box::pin(gang.store_last(&mut self.source, writer)).await;
        }
        // The stored snapshot may have held files.
        let is_forced = writer == Writer::Succeeded && self.source.has_stored;
        match self.source.scan_last(writer).await? {
            Some(chosen) if is_forced || chosen.choices().any(|it| it.has_changed) => {
                self.begin(chosen, false).await?;
                self.complete().await
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Captures `chosen`, and starts its upload. Cancel safe.
    async fn begin(&mut self, mut chosen: Chosen, may_change: bool) -> blob::Result<()> {
        let (client, began) = (self.source.client.clone(), Instant::now());
        let snapshot = self.source.capture(&mut chosen, may_change).await?;
        let upload = snapshot.upload(client.clone(), self.source.scanner.plan.account.clone());
        let task = drigs_client::spawn(async move {
            let sent = upload.await?;
            client.commit(BlobKind::Checkpoint, sent.0.root, true).await?;
            Ok(sent)
        });
        self.upload = Some(Upload { task: AbortOnDropHandle::new(task), chosen, began });
        Ok(())
    }

    /// Waits for the upload in progress, if there is one, and records its result.
    async fn complete(&mut self) -> blob::Result<()> {
        let Some(Upload { task, chosen, .. }) = self.upload.take() else { return Ok(()) };
        let bytes = self.source.record(task.await.unwrap_or(Err(blob::Error::Cancelled)))?.size;
        let name = chosen.checkpoints.1.listing.checkpoints().next_back().map(|it| &it.name);
        info!(attempt = %self.source.client.attempt, name, bytes, "checkpoint uploaded");
        self.source.set_stored(chosen);
        Ok(())
    }
}
