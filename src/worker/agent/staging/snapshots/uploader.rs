//! Decides when a node takes each snapshot: in a [round](super::round) while its job runs, and the [`last`] one after it.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::task::AbortOnDropHandle;
use tracing::debug;

use super::last;
use super::link::{Link, Outcome, Round, Step};
use super::location::{Setup, TaskDir};
use super::node::{Node, Seen};
use super::scanner::{Record, Scanner};
use crate::agent::staging::gang::changes::{from_nanos, micros};
use crate::agent::staging::gang::{combine::Gang, journal::MISSED_RENAMING, observer::Observer};
use crate::agent::staging::saves::level::{self, Level, Status};
use crate::agent::staging::saves::signs::End;
use crate::agent::staging::{client::Client, plan::Plan};
use crate::data::attempt_dir::{DataDir, given::GivenFiles};
use drigs_client::api::blob::{is_full, is_incomplete};
use drigs_client::blob::{self, Tree};
use drigs_client::spawn_blocking;
use drigs_core::model::{BlobHash, Ending, Millis};

/// The least pause between two scans. It is also at least [`SCAN_FACTOR`] times the processor time of a scan.
const SCAN_INTERVAL: Duration = Duration::from_secs(2);
const SCAN_FACTOR: u32 = 40;
/// Maximum pause after a snapshot. The pause grows with the job's run time, which limits the Raft writes of a job that saves often.
const MAX_PAUSE: Duration = Duration::from_secs(30);
/// The least pause before a round without a new save, as a multiple of the last round's duration.
const REFRESH_FACTOR: u32 = 10;
/// The owner is warned when a save is not stored within the job's checkpoint interval, or this time if that is longer.
const MIN_WARN_AFTER: Millis = Millis::from_secs(90);
const MAX_LAST_TRIES: usize = 3;

pub struct Uploader {
    node: Arc<Node>,
    task_dir: Option<TaskDir>,
    /// The last step of a round. It goes on when the job ends.
    upload: Option<(Round, Arc<Seen>, AbortOnDropHandle<blob::Result<Outcome>>)>,
    round_began: Instant,
    /// When a round may begin for a new save, and for other changes.
    due: (Instant, Instant),
    /// The statuses in the parts of the finished nodes, and whether the snapshot has each.
    finished: BTreeMap<BlobHash, (Status, bool)>,
    /// When a save that is not stored causes a warning, how long that is after it, and why it is not stored.
    warn_at: Option<Instant>,
    warn_after: Millis,
    cause: String,
    is_failing: bool,
}

impl Uploader {
    /// Returns `None` if the job has no snapshots. Only a gang has an `observer`.
    pub async fn new(
        client: &Client,
        plan: Option<Plan>,
        data: &DataDir,
        observer: Option<Observer>,
    ) -> Option<Uploader> {
        let plan = plan.filter(|it| it.checkpoint_dir.is_some())?;
        let (dir, own) = (data.attempt(client.attempt), data.attempt(client.attempt));
        let read = move || {
            let setup = Setup::read(&own);
            (
                setup.task_dir.as_ref().and_then(|it| TaskDir::hold(it).ok()),
                setup,
                GivenFiles::read(&own),
                Record::read(&own),
            )
        };
        let (task_dir, setup, uploaded, record) = spawn_blocking(read).await.ok()?;
        let (note, now, index) = (watch::Sender::default(), Instant::now(), plan.node as usize);
        let warn_after = setup.interval.unwrap_or_default().max(MIN_WARN_AFTER);
        let node = Arc::new(Node {
            link: observer.as_ref().map(|_| Link::start(client.clone(), note.subscribe())),
            scanner: Mutex::new(Scanner { plan, setup, uploaded, observer }),
            client: client.clone(),
            data: data.clone(),
            dir,
            index,
            began: now.into_std(),
            note,
            record: Mutex::new(record),
            memory: Mutex::default(),
        });
        let (finished, cause) = Default::default();
        Some(Uploader {
            node,
            task_dir,
            upload: None,
            round_began: now,
            due: (now, now),
            finished,
            warn_at: None,
            warn_after,
            cause,
            is_failing: false,
        })
    }

    /// Takes snapshots until it is cancelled. The scans go on during an upload.
    pub async fn run(&mut self) {
        let (mut scan_at, mut views) =
            (Instant::now() + SCAN_INTERVAL, self.node.link.as_ref().map(|it| it.view.clone()));
        loop {
            tokio::select! {
                () = sleep_until(scan_at) => {}
                Some(_) = async { Some(views.as_mut()?.changed().await) } => {}
                Some(sent) = async { Some((&mut self.upload.as_mut()?.2).await) } => self.conclude(sent.unwrap_or(Err(blob::Error::Cancelled))).await,
            }
            if Instant::now() >= scan_at {
                let took = self.scan().await.unwrap_or_else(|error| {
                    self.note_failure(&error);
                    Duration::ZERO
                });
                scan_at = Instant::now() + SCAN_INTERVAL.max(took * SCAN_FACTOR);
            }
            if self.upload.is_none()
                && let Some(round) = self.next_round().await
            {
                self.round_began = Instant::now();
                match Box::pin(self.node.fix(round)).await {
                    Ok(fixed) => {
                        let (seen, task) = (
                            fixed.seen.clone(),
                            drigs_client::spawn(self.node.clone().send(round, fixed)),
                        );
                        self.upload = Some((round, seen, AbortOnDropHandle::new(task)));
                        self.cause = String::from("the upload takes that long");
                    }
                    Err(error) => self.conclude(Err(error)).await,
                }
            }
            if self.warn_at.take_if(|at| *at < Instant::now()).is_some() {
                let (after, cause) = (
                    std::mem::replace(&mut self.warn_after, Millis::from_secs(1 << 30)),
                    &self.cause,
                );
                self.node.warn(format!("checkpoint sync fell behind: a save was not stored within {after} ({cause}), and a lost machine would cost the work since the stored one; `drigs inspect` shows its age"));
            }
        }
    }

    /// Stores the last snapshot of a job that has exited, unless a save was cut short.
    pub async fn finish(&mut self, outcome: &mut Ending) -> blob::Result<()> {
        let mut end = End::of(outcome);
        if let Some(link) = &self.node.link {
            let mut view = link.view.borrow().clone();
            let is_standby = self.node.dir.prepared().is_ok_and(|it| it.launch.is_standby());
            // A node that only runs steps is stopped when the job's command has ended.
            if is_standby
                && view.update(&self.node.client, Bytes::new()).await.is_ok()
                && view.board.peers[0].has_succeeded
            {
                end = End::Succeeded;
            }
        }
        // On one node, the last snapshot reuses the chunks that have arrived.
        let is_replaced = self.node.link.is_none()
            && last::judge(&self.node, end).await.is_ok_and(|it| it.0.is_whole);
        let limit = if is_replaced { Duration::ZERO } else { *self.node.client.retry_for.borrow() };
        let sent = match &mut self.upload {
            Some(upload) => timeout(limit, &mut upload.2).await.ok().and_then(Result::ok),
            None => None,
        };
        self.conclude(sent.unwrap_or(Ok(Outcome::Unchanged))).await;
        for _ in 1..MAX_LAST_TRIES {
            match Box::pin(last::store(&self.node, end, outcome)).await {
                Err(blob::Error::Store(error)) if is_full(&error) || is_incomplete(&error) => {
                    self.forget_chunks(is_full(&error))
                }
                Err(blob::Error::Changed(_)) => {}
                result => return result,
            }
        }
        Box::pin(last::store(&self.node, end, outcome)).await
    }

    /// Replaces the last snapshot of a successful job by one without the artifacts, to make room for those.
    pub async fn drop_artifacts(&mut self, outcome: &mut Ending) -> blob::Result<()> {
        let node = self.node.clone();
        let _ = spawn_blocking(move || node.scanner.lock().plan.artifacts.clear()).await;
        Box::pin(last::store(&self.node, End::Succeeded, outcome)).await
    }

    /// Releases the attempt's [`TaskDir`].
    pub async fn release(self, is_uploaded: bool) {
        let Uploader { task_dir, node, .. } = self;
        let _ = spawn_blocking(move || task_dir.map(|it| it.release(&node.dir, is_uploaded))).await;
    }

    /// Posts the node's status, and returns the processor time that this took.
    async fn scan(&mut self) -> blob::Result<Duration> {
        let scan = move |node: &Node, seen: Seen, _| {
            let mut record = node.record.lock();
            let has_changed = seen.look.is_running && record.watch.observe(&seen.look, true);
            let awaited = record
                .watch
                .is_dirty()
                .then(|| record.watch.awaited(&seen.look, node.index == 0))
                .flatten();
            let mut status = node.status(&record, &seen, seen.look.is_running && awaited.is_none());
            status.is_busy |= has_changed;
            // A wait that has another cause does not use up the time of the signs.
            record.watch.waits_since.take_if(|_| status.needs_suspension && !status.may_suspend);
            let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
            Ok((
                status,
                awaited,
                seen.observed.problem().cloned(),
                time.try_into().unwrap_or_default(),
            ))
        };
        let scanned = self.node.look(false, scan).await;
        let (status, awaited, problem, took) =
            scanned.inspect_err(|_| self.node.note.send_modify(|it| it.status.is_whole = false))?;
        let problem = match &problem {
            Some(it) if it == MISSED_RENAMING => {
                Some((MISSED_RENAMING, "create the parent when the program starts"))
            }
            Some(it) => Some((
                it.as_str(),
                "free inotify instances and watches on this machine, or raise their limits",
            )),
            None => status.shapes.values().any(|it| it.is_undercounted).then_some((
                "the job saved while its worker was not running",
                "`drigs requeue` between two saves ends that risk",
            )),
        };
        if let Some((cause, remedy)) = problem {
            self.node.warn(format!("checkpoint sync cannot follow this node's writes ({cause}), so a snapshot can have shards of different saves; {remedy}"));
        }
        if status.needs_suspension && !status.may_suspend {
            self.cause =
                String::from("suspending the job more often would take over 1 % of its time");
        } else if let Some(path) = awaited {
            self.cause = format!("`{}` seems unfinished", path.to_string_lossy().escape_debug());
        }
        self.warn_at = status
            .has_save
            .then(|| self.warn_at.unwrap_or(Instant::now() + self.warn_after.to_duration()));
        self.node.note.send_modify(|it| it.status = status);
        Ok(took)
    }

    /// Returns a round that the coordinator has opened, or opens one if this node is the coordinator.
    async fn next_round(&mut self) -> Option<Round> {
        let (own, mut statuses) = (self.node.note.borrow().clone(), Vec::new());
        if let Some(view) = self.node.link.as_ref().map(|it| it.view.borrow().clone()) {
            let (coordinator, note) = view.running().next()?;
            if coordinator != self.node.index {
                return note?.open().filter(|it| it.id != own.step.0);
            }
            for (node, peer) in view.board.peers.iter().enumerate() {
                statuses.push(match peer.checkpoint_part {
                    Some(root) => self.finished_status(root).await.ok()?,
                    None if node == self.node.index => own.status.clone(),
                    None => view.running().find(|it| it.0 == node)?.1?.status.clone(),
                });
            }
        } else {
            statuses.push(own.status);
        }
        let any = |has: fn(&Status) -> bool| statuses.iter().any(has);
        let suspends = any(|it| it.is_busy) && !any(|it| !it.may_suspend);
        let is_due = any(|it| it.is_dirty)
            && Instant::now() >= if any(|it| it.has_save) { self.due.0 } else { self.due.1 };
        if !is_due || any(|it| !it.is_whole) || (!suspends && any(|it| it.needs_suspension)) {
            return None;
        }
        if let Level::Late(node) = level::judge(&statuses, false) {
            self.cause = format!("node {node} has not finished it");
            return None;
        }
        let newest = self
            .node
            .link
            .iter()
            .filter_map(|it| it.view.borrow().notes.iter().map(|it| it.0.step.0).max());
        let round = Round {
            id: newest.fold(micros(SystemTime::now()).max(own.step.0 + 1), |id, it| id.max(it + 1)),
            suspends,
        };
        self.finished.values_mut().for_each(|it| it.1 = true);
        self.node.note.send_modify(|it| it.opened = Some((round, None)));
        Some(round)
    }

    async fn finished_status(&mut self, root: BlobHash) -> blob::Result<Status> {
        if !self.finished.contains_key(&root) {
            let about =
                Tree::open(&self.node.client.store(), root).await?.describe().await?.1.about;
            let status = serde_json::from_value(Gang::of(&about).status).unwrap_or_default();
            self.finished.insert(
                root,
                (
                    Status { is_busy: false, needs_suspension: false, may_suspend: true, ..status },
                    false,
                ),
            );
        }
        Ok(self.finished[&root].0.clone())
    }

    /// Ends this node's part in its round.
    async fn conclude(&mut self, result: blob::Result<Outcome>) {
        let (node, now) = (self.node.clone(), Instant::now());
        let outcome = match &result {
            Ok(outcome) => *outcome,
            Err(blob::Error::Store(error)) if is_full(error) => Outcome::Refused,
            Err(blob::Error::Store(_)) => Outcome::Failed,
            Err(_) => Outcome::Unchanged,
        };
        node.memory.lock().was_disturbed = matches!(result, Err(blob::Error::Changed(_)));
        result.err().iter().for_each(|error| self.note_failure(error));
        let (seen, took) = (self.upload.take().map(|it| it.1), now - self.round_began);
        let pause = now + (node.began.elapsed() / 10).min(MAX_PAUSE);
        let had_save = seen.is_some() && node.note.borrow().status.has_save;
        let next = if had_save { pause } else { now + SCAN_INTERVAL.max(took) };
        self.due = (next, pause.max(now + took * REFRESH_FACTOR));
        // The next scan says whether the files have changed since the instant.
        node.note.send_modify(|it| {
            it.opened.iter_mut().for_each(|it| _ = it.1.get_or_insert(outcome));
            it.status.is_whole = false;
            if !matches!((outcome, it.step.1), (Outcome::Stored { .. }, Step::Sent(_))) {
                it.step.1 = Step::Failed;
            }
        });
        match (outcome, seen) {
            (Outcome::Stored { is_even }, Some(seen)) => {
                (self.warn_at, self.is_failing) = (None, false);
                self.finished
                    .values_mut()
                    .filter(|it| it.1)
                    .for_each(|it| (it.0.is_dirty, it.0.has_save) = (false, false));
                let record = move || {
                    let mut record = node.record.lock();
                    if !is_even {
                        record.watch.make_even(&|it| seen.observed.writes(it).count);
                    }
                    (record.watch.stored_at, record.watch.waits_since, record.has_stored) =
                        (from_nanos(seen.look.at), None, true);
                    record.write(&node.dir);
                };
                let _ = spawn_blocking(record).await;
            }
            (Outcome::Refused | Outcome::Failed, _) => {
                self.forget_chunks(outcome == Outcome::Refused);
                let _ = spawn_blocking(move || node.record.lock().watch.waits_since = None).await;
            }
            (Outcome::Stored { .. } | Outcome::Unchanged, _) => {}
        }
    }

    /// Makes the next upload check all chunks, because the store may have lost some.
    fn forget_chunks(&self, is_refused: bool) {
        let mut memory = self.node.memory.lock();
        (memory.known, memory.was_refused) = (Arc::default(), memory.was_refused || is_refused);
    }

    fn note_failure(&mut self, error: &blob::Error) {
        debug!(attempt = %self.node.client.attempt, %error, "no snapshot stored");
        match error {
            blob::Error::Cancelled => self.cause = String::from("another node has not finished it"),
            blob::Error::Changed(name) => {
                self.cause = format!("`{}` keeps changing", name.escape_debug())
            }
            error => {
                self.cause = error.to_string();
                if !self.node.dir.stop_marker().exists()
                    && !std::mem::replace(&mut self.is_failing, true)
                {
                    self.node.notice(&format!(
                        "cannot store a snapshot, so the previous one stays: {error}"
                    ));
                }
            }
        }
    }
}
