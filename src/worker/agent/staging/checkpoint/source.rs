//! The files of one node: scans and captures them for a snapshot, and tells the job's owner what is not stored.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, SystemTime},
};

use tokio::time::Instant;
use tracing::warn;

use super::{
    busy::{POLL_INTERVAL, Writer},
    scan::{Chosen, Scanner, describe_omission},
    send::{Sent, Snapshot},
};
use crate::agent::staging::{client::Client, user};
use crate::data::attempt_dir::{AttemptDir, DataDir};
use crate::data::control::{ToAgent, notify_agent};
use crate::system::process::Process;
use drigs_client::api::{ErrorReason, blob::is_full};
use drigs_client::{
    blob::{self, StatCache, Summary},
    spawn_blocking,
};
use drigs_core::model::Millis;

/// Minimum interval between scans, as a multiple of the last one's duration.
const SCAN_FACTOR: u32 = 4;
const MAX_SCAN_INTERVAL: Duration = Duration::from_secs(10);
/// The owner is warned when a save is not stored within the job's checkpoint interval, or this time if that is longer.
const MIN_WARN_AFTER: Millis = Millis::from_secs(90);

pub struct Source {
    pub client: Client,
    pub dir: AttemptDir,
    pub scanner: Scanner,
    /// Whether this attempt has stored a snapshot, or restored a checkpoint.
    pub has_stored: bool,
    data: DataDir,
    chunks: Arc<StatCache>,
    /// The names that the job's output has given as left out.
    reported: BTreeSet<String>,
    /// The last time at which no save was waiting to be stored.
    stored_until: Instant,
    is_failing: bool,
    has_warned: bool,
}

impl Source {
    pub fn new(client: &Client, data: &DataDir, scanner: Scanner) -> Source {
        Source {
            client: client.clone(),
            dir: data.attempt(client.attempt),
            has_stored: !scanner.setup.restored.is_empty(),
            scanner,
            data: data.clone(),
            chunks: Arc::default(),
            reported: BTreeSet::new(),
            stored_until: Instant::now(),
            is_failing: false,
            has_warned: false,
        }
    }

    /// Returns the pause after a scan that `took` this long.
    pub fn scan_interval(took: Duration) -> Duration {
        (took * SCAN_FACTOR).clamp(POLL_INTERVAL, MAX_SCAN_INTERVAL)
    }

    /// Whether the cluster lacks the space or the quota for an upload.
    pub fn is_refusal(error: &blob::Error) -> bool {
        matches!(error, blob::Error::Store(it) if is_full(it))
    }

    /// Whether a commit has failed only because another node of the gang has committed first.
    pub fn is_overtaken(error: &blob::Error) -> bool {
        matches!(error, blob::Error::Store(it) if it.reason == Some(ErrorReason::StaleSnapshot))
    }

    /// Scans the job's files. A scan after the job's end is not remembered, so that a second one decides the same. Cancel safe.
    pub async fn scan(&mut self, writer: Writer) -> blob::Result<Option<Chosen>> {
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
            if let Some(uploaded) = scanner.uploaded.after_setup(&dir) {
                scanner.uploaded = Arc::new(uploaded);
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

    /// Scans the files of a job that has exited. Returns `None` also if a save is unfinished.
    pub async fn scan_last(&mut self, writer: Writer) -> blob::Result<Option<Chosen>> {
        match self.scan(writer).await {
            Err(blob::Error::Changed(name)) => {
                let name = name.escape_debug();
                self.notice(&format!("checkpoint sync did not store the last changes, because the save of `{name}` seems unfinished"));
                Ok(None)
            }
            other => other,
        }
    }

    /// Fixes the contents of `chosen`, and adds to its omissions. Cancel safe.
    pub async fn capture(&self, chosen: &mut Chosen, may_change: bool) -> blob::Result<Snapshot> {
        let (scanner, known, dir, mut copy) =
            (self.scanner.clone(), self.chunks.clone(), self.dir.clone(), chosen.clone());
        let capture = move || {
            let spool = may_change.then(|| tempfile::tempfile_in(dir.path()).ok()).flatten();
            user::switch_thread(scanner.plan.account.as_ref())?;
            scanner.capture(&mut copy, known, spool).map(|it| (it, copy))
        };
        let snapshot;
        (snapshot, *chosen) = blob::on_thread(capture).await?;
        Ok(snapshot)
    }

    /// Records the result of an upload, whose chunks the next one reuses.
    pub fn record(&mut self, result: blob::Result<Sent>) -> blob::Result<Summary> {
        let (summary, chunks) = self.note_refusal(result)?;
        self.chunks = Arc::new(chunks);
        Ok(summary)
    }

    /// Passes on the result of an upload or a commit, and prepares the next try if the cluster has caused an error.
    pub fn note_refusal<T>(&mut self, result: blob::Result<T>) -> blob::Result<T> {
        result.inspect_err(|error| {
            if matches!(error, blob::Error::Store(_)) {
                self.forget_chunks(Source::is_refusal(error));
            }
        })
    }

    /// Makes the next upload check all chunks, because the store may have lost some. After a refusal, it is also smaller.
    pub fn forget_chunks(&mut self, is_refused: bool) {
        self.scanner.refusals += u32::from(is_refused);
        self.chunks = Arc::default();
    }

    /// Records that the cluster's snapshot has `chosen`.
    pub fn set_stored(&mut self, chosen: Chosen) {
        self.has_stored = true;
        self.report(&chosen);
        self.scanner.set_uploaded(chosen);
    }

    /// Records that the saves until `at` are stored.
    pub fn set_caught_up(&mut self, at: Instant) {
        (self.stored_until, self.is_failing) = (at, false);
    }

    /// Warns once if a save has waited for too long. `result` is that of the latest step, with the reason for any wait.
    pub fn check_progress(&mut self, result: blob::Result<&str>, now: Instant) {
        let cause = match result {
            Ok(cause) => cause.to_owned(),
            Err(blob::Error::Changed(name)) => format!("`{}` keeps changing", name.escape_debug()),
            Err(error) => {
                if !std::mem::replace(&mut self.is_failing, true) {
                    warn!(attempt = %self.client.attempt, %error, "cannot upload a checkpoint; retrying");
                    self.notice(&format!("cannot upload the checkpoint: {error}"));
                }
                error.to_string()
            }
        };
        let warn_after = self.scanner.setup.interval.unwrap_or_default().max(MIN_WARN_AFTER);
        if !self.scanner.watch.is_behind && !self.is_failing {
            self.stored_until = now;
        } else if now - self.stored_until > warn_after.to_duration()
            && !std::mem::replace(&mut self.has_warned, true)
        {
            self.warn(format!("checkpoint sync fell behind: a save was not stored within {warn_after} ({cause}), and a lost machine would cost the work since the stored one; `drigs inspect` shows its age"));
        }
    }

    /// Whether this node only runs the steps of a job whose command is on another.
    pub async fn is_standby(&self) -> bool {
        let dir = self.dir.clone();
        spawn_blocking(move || dir.prepared().is_ok_and(|it| it.launch.is_standby()))
            .await
            .unwrap_or(false)
    }

    pub fn report(&mut self, chosen: &Chosen) {
        for (reason, names) in &chosen.omissions {
            if let Some(message) = describe_omission(reason, names.difference(&self.reported)) {
                self.notice(&message);
            }
            self.reported.extend(names.iter().cloned());
        }
    }

    /// Prints `text` in the job's output.
    pub fn notice(&self, text: &str) {
        let _ = self.dir.append_notice(text);
    }

    /// Prints `text` in the job's output, and makes it the job's warning.
    pub fn warn(&self, text: String) {
        let (data, dir, attempt) = (self.data.clone(), self.dir.clone(), self.client.attempt);
        spawn_blocking(move || {
            let _ = dir.append_notice(&text);
            notify_agent(&data, attempt, Some(&ToAgent::Warning(text)));
        });
    }
}
