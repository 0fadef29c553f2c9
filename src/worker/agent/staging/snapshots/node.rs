//! One node's side of its task's snapshots: looks at its files, suspends its job, and uploads a layer.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use parking_lot::Mutex;
use tokio::sync::watch;

use super::link::{Link, Note};
use super::ration::Ration;
use super::scanner::{Record, Scanner};
use crate::agent::staging::capture::{budget, copies::Capture, look::Look};
use crate::agent::staging::gang::changes::{KEPT, Micros, PathId, from_nanos, path_id};
use crate::agent::staging::gang::{combine::Gang, observer::Observed};
use crate::agent::staging::saves::level::Status;
use crate::agent::staging::{client::Client, output::origin, user};
use crate::data::attempt_dir::{AttemptDir, DataDir};
use crate::data::control::{ToAgent, notify_agent};
use crate::data::suspension::{self, Suspension};
use drigs_client::blob::{self, About, Progress, Sink, StatCache};
use drigs_client::spawn_blocking;
use drigs_core::model::{BlobHash, Bytes};

const MAX_NAMES: usize = 20;

pub struct Node {
    pub client: Client,
    pub data: DataDir,
    pub dir: AttemptDir,
    pub index: usize,
    pub began: Instant,
    pub note: watch::Sender<Note>,
    /// Set if the attempt has several nodes.
    pub link: Option<Link>,
    pub scanner: Mutex<Scanner>,
    pub record: Mutex<Record>,
    pub memory: Mutex<Memory>,
}

/// What a node has learned from its earlier rounds.
#[derive(Default)]
pub struct Memory {
    pub known: Arc<StatCache>,
    /// Whether the cluster has refused a snapshot for lack of space or quota. Later ones have no old checkpoints.
    pub was_refused: bool,
    /// Whether the files have changed during the last round.
    pub was_disturbed: bool,
    /// See [`Gang::obsolete`].
    pub obsolete: BTreeSet<(PathId, Micros)>,
    ration: Ration,
    /// The messages that the job's output has.
    reported: BTreeSet<String>,
}

/// A node's files at one moment.
pub struct Seen {
    pub look: Look,
    pub observed: Observed,
}

/// A suspension, which is charged to its node when it is dropped.
pub struct Pause {
    suspension: Option<Suspension>,
    began: Instant,
    node: Arc<Node>,
}

impl Node {
    /// Lists the files on a new thread, after suspending the job if `suspends`. Then calls `work` with the rights of the job's user.
    pub async fn look<T: Send + 'static>(
        self: &Arc<Self>,
        suspends: bool,
        work: impl FnOnce(&Node, Seen, Option<Pause>) -> blob::Result<T> + Send + 'static,
    ) -> blob::Result<T> {
        let node = self.clone();
        blob::on_thread(move || {
            let mut scanner = node.scanner.lock();
            let main = node.dir.claimed().ok().flatten().and_then(|it| it.1);
            let is_alone = node.dir.prepared().is_ok_and(|it| it.launch.ranks.len() <= 1);
            let (pause, is_running) =
                (suspends.then(|| Pause::begin(&node)).transpose()?, node.dir.exit().is_none());
            let pids = if is_running { suspension::processes(&node.dir) } else { Some(Vec::new()) };
            let (marker, account) = (node.dir.stop_marker(), scanner.plan.account.clone());
            scanner.uploaded.notice_setup(&node.dir);
            // The files of a setup become given ones when it ends.
            let is_idle = marker.exists() || scanner.uploaded.is_in_setup();
            user::switch_thread(account.as_ref())?;
            let (mut look, observed) = scanner.look(pids.as_deref())?;
            drop(scanner);
            // The files that a signal has closed are not finished. The last snapshot decides about them.
            look.is_running =
                is_running && !is_idle && !(is_alone && main.is_some_and(|it| it.is_exiting()));
            work(&node, Seen { look, observed }, pause)
        })
        .await
    }

    /// Returns the node's status after `seen` was observed. Blocks.
    pub fn status(
        &self,
        record: &Record,
        Seen { look, observed }: &Seen,
        is_whole: bool,
    ) -> Status {
        let (watch, memory) = (&record.watch, self.memory.lock());
        let describe = |path: &Path| {
            (observed.writes(path), look.listing.get(path).map_or(0, |it| it.modified))
        };
        Status {
            at: watch.seen_at,
            offset: self.link.as_ref().map_or(0, |it| it.view.borrow().offset()),
            is_whole,
            is_dirty: watch.is_dirty(),
            has_save: watch.fresh().any(|it| it.is_weights() || !it.is_restless()),
            is_busy: memory.was_disturbed || look.has_hidden_writes(),
            needs_suspension: look.has_hidden_writes(),
            may_suspend: memory.ration.allows(record.has_stored, self.began.elapsed()),
            has_succeeded: false,
            shapes: if self.link.is_some() { watch.shapes(&describe) } else { Default::default() },
        }
    }

    /// Prepares `capture` for the files of `look`, and returns a message if it leaves old checkpoints out. Call it as the job's user.
    pub fn prepare(&self, capture: &mut Capture, look: &Look) -> Option<String> {
        let (dir, limit) = self.scanner.lock().budget();
        let (known, was_refused, obsolete) = {
            let memory = self.memory.lock();
            (memory.known.clone(), memory.was_refused, memory.obsolete.clone())
        };
        // Another node of a gang may not have finished the newest save.
        let depth = 1 + usize::from(self.link.is_some());
        let old = dir
            .map(|it| budget::excess(look, &it, if was_refused { 0 } else { limit }, depth))
            .unwrap_or_default();
        let names = Vec::from_iter(
            old.iter()
                .take(MAX_NAMES)
                .map(|it| format!("`{}`", it.to_string_lossy().escape_debug())),
        )
        .join(", ");
        let more = if old.len() > MAX_NAMES { " and more" } else { "" };
        let reason = match was_refused {
            true => {
                String::from("the cluster has refused a larger snapshot; see `drigs storage usage`")
            }
            false => format!(
                "the directory exceeds the worker's --checkpoint-budget of {}",
                Bytes(limit)
            ),
        };
        (capture.known, capture.omitted) = (known, old);
        let files = look.listing.iter().filter(|it| !obsolete.is_empty() && !it.1.is_dir());
        let files = files.filter(|(path, it)| {
            obsolete
                .contains(&(path_id(path), if it.is_kept { KEPT } else { from_nanos(it.changed) }))
        });
        capture.obsolete = files.map(|(path, it)| (PathBuf::clone(path), it.clone())).collect();
        (!names.is_empty())
            .then(|| format!("checkpoint sync left out {names}{more}, because {reason}"))
    }

    /// Uploads the layer of `seen`. The job stays suspended meanwhile, if there is a `pause`.
    pub async fn upload(
        self: &Arc<Self>,
        capture: Capture,
        seen: Arc<Seen>,
        (status, omission): (Status, Option<String>),
        pause: Option<Pause>,
    ) -> blob::Result<BlobHash> {
        let node = self.clone();
        let fill = move |sink: &mut dyn Sink| {
            let (Seen { look, observed }, scanner) = (&*seen, node.scanner.lock());
            let Scanner { plan, setup, uploaded, .. } = &*scanner;
            let gang = node.link.as_ref().map(|_| Gang {
                changes: observed.changes(&look.listing, status.offset),
                status: serde_json::to_value(&status).expect("it has a JSON form"),
                obsolete: Vec::new(),
            });
            let about = About {
                node: plan.node,
                taken: Some((
                    node.client.attempt,
                    SystemTime::UNIX_EPOCH + Duration::from_micros(from_nanos(look.at)),
                )),
                origin: plan
                    .is_resumable
                    .then(|| origin::read(&node.dir, plan, uploaded, &look.listing)),
                location: setup.location.clone(),
                directory: look.locate(Path::new("")).and_then(|it| user::identify(&it.0.dir)),
                omissions: Vec::from_iter(omission),
                gang: gang.map(|it| it.to_json()).unwrap_or_default(),
                ..About::default()
            };
            about.omissions.iter().for_each(|it| node.notice(it));
            let account = plan.account.clone();
            drop(scanner);
            user::switch_thread(account.as_ref())?;
            let chunks = capture.send(look, about, &|_| {}, sink)?;
            pause.map(Pause::end).transpose().map(|_| chunks)
        };
        let (summary, chunks) =
            blob::upload(&self.client.store(), &Progress::default(), fill).await?;
        self.memory.lock().known = Arc::new(chunks);
        Ok(summary.root)
    }

    /// Prints `text` in the job's output, unless it is there. Call it with the worker's rights.
    pub fn notice(&self, text: &str) {
        if self.memory.lock().reported.insert(text.to_owned()) {
            let _ = self.dir.append_notice(text);
        }
    }

    /// Like [`notice`](Self::notice), and makes `text` the job's warning.
    pub fn warn(self: &Arc<Self>, text: String) {
        let node = self.clone();
        if self.memory.lock().reported.insert(text.clone()) {
            spawn_blocking(move || {
                let _ = node.dir.append_notice(&text);
                notify_agent(&node.data, node.client.attempt, Some(&ToAgent::Warning(text)));
            });
        }
    }
}

impl Pause {
    fn begin(node: &Arc<Node>) -> blob::Result<Pause> {
        let mut pause = Pause { suspension: None, began: Instant::now(), node: node.clone() };
        let begun = Suspension::begin(&node.data, node.client.attempt);
        if begun.is_err() {
            // The next rounds try without a suspension.
            pause.began -= Duration::from_millis(500);
        }
        pause.suspension = Some(begun.map_err(|it| blob::Error::io("cannot suspend the job", it))?);
        Ok(pause)
    }

    /// Fails unless the job was suspended for the whole time. Blocks.
    pub fn end(mut self) -> blob::Result<()> {
        self.suspension
            .take()
            .map_or(Ok(()), Suspension::end)
            .map_err(|it| blob::Error::io("the job's suspension ended early", it))
    }
}

impl Drop for Pause {
    fn drop(&mut self) {
        self.node.memory.lock().ration.charge(self.began.elapsed(), self.node.began.elapsed());
    }
}
