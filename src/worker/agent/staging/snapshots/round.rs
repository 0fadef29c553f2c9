//! The *round* in which the nodes of a task take one snapshot. The *coordinator*, which is the first running node, opens and closes it.
//!
//! 1. Each node copies its new files while the job runs.
//! 2. When all have done so, each suspends its job, lists its files again and copies the difference.
//! 3. When all have done that, their jobs continue. So all were suspended at one instant. A round without a suspension instead lists the
//!    files once more, and fails if they have changed.
//! 4. Each node uploads its layer. The coordinator combines those, and commits them.

use std::{path::PathBuf, sync::Arc, time::Duration};

use futures::future::try_join_all;
use tracing::info;

use super::link::{Note, Outcome, Round, SILENT_AFTER, Step, View};
use super::node::{Node, Pause, Seen};
use crate::agent::staging::capture::{copies::Capture, look::Look};
use crate::agent::staging::gang::combine::{Gang, Part, combine, has_renamings};
use crate::agent::staging::saves::level::{self, Level, Status};
use crate::agent::staging::user;
use drigs_client::api::blob::NodeRoot;
use drigs_client::blob::{self, Tree, writers::Access};
use drigs_core::model::{BlobHash, BlobKind};

/// A job stays suspended for at most this long while its node hears nothing from the leader.
const MAX_SILENCE: Duration = Duration::from_secs(3);

/// A node's files at the instant.
pub struct Fixed {
    capture: Capture,
    pub seen: Arc<Seen>,
    described: (Status, Option<String>),
    /// Set if a file that the job changes had no room for a copy.
    pause: Option<Pause>,
    /// The last layer of each node that had ended before the instant.
    ended: Vec<Option<BlobHash>>,
}

/// The error of a round that another node has given up, or whose job is ending.
fn given_up() -> blob::Error {
    blob::Error::Cancelled
}

impl Node {
    /// Takes the first three steps.
    pub async fn fix(self: &Arc<Self>, round: Round) -> blob::Result<Fixed> {
        self.post(round, Step::Begun);
        self.read_obsolete().await?;
        let dir = self.dir.clone();
        let mut capture = blob::on_thread(move || Ok(Capture::with_spool(dir.path()))).await?;
        let copy = move |node: &Node, seen: Seen, _| {
            let omission = node.prepare(&mut capture, &seen.look);
            capture.update(&seen.look, false).map(|()| (capture, omission))
        };
        let (mut capture, omission) = self.look(false, copy).await?;
        self.wait_for_all(round, Step::Copied).await?;
        let ended = Vec::from_iter(self.link.iter().flat_map(|it| {
            Vec::from_iter(it.view.borrow().board.peers.iter().map(|it| it.checkpoint_part))
        }));
        let copy = move |_: &Node, seen: Seen, pause| {
            capture.update(&seen.look, true).map(|()| (capture, seen, pause))
        };
        let (mut capture, seen, mut pause) = self.look(round.suspends, copy).await?;
        self.wait_for_all(round, Step::Held).await?;
        let was_disturbed = self.memory.lock().was_disturbed;
        let held = pause.take_if(|_| {
            capture.in_place().any(|it| was_disturbed || seen.look.access(it).is_some())
        });
        if let Some(pause) = pause {
            blob::on_thread(move || pause.end()).await?;
        }
        self.post(round, Step::Fixed);
        let later = if round.suspends {
            None
        } else {
            Some(self.look(false, |_, seen, _| Ok(seen.look)).await?)
        };
        let (node, account) = (self.clone(), self.scanner.lock().plan.account.clone());
        let check = move || {
            let old = &seen.look;
            if let Some(path) = later.as_ref().and_then(|new| difference(old, new)) {
                return Err(blob::Error::Changed(path.display().to_string()));
            }
            if !old.is_running || later.is_some_and(|it| !it.is_running) {
                return Err(given_up());
            }
            capture.copy_appended();
            let mut record = node.record.lock();
            record.watch.observe(old, false);
            if let Some(path) = record.watch.awaited(old, node.index == 0) {
                return Err(blob::Error::Changed(path.display().to_string()));
            }
            let described = (node.status(&record, &seen, true), omission);
            Ok(Fixed { capture, seen: Arc::new(seen), described, pause: held, ended })
        };
        user::run(account.as_ref(), check).await
    }

    /// Takes the last step, and returns the round's outcome.
    pub async fn send(self: Arc<Self>, round: Round, fixed: Fixed) -> blob::Result<Outcome> {
        let Fixed { capture, seen, described, pause, ended } = fixed;
        let upload = Box::pin(self.upload(capture, seen, described, pause));
        let Some(link) = &self.link else {
            self.client.commit(BlobKind::Checkpoint, upload.await?, false).await?;
            info!(attempt = %self.client.attempt, "snapshot stored");
            return Ok(Outcome::Stored { is_even: true });
        };
        let is_coordinator = self.note.borrow().open() == Some(round);
        let work = async {
            let root = upload.await?;
            self.post(round, Step::Sent(root));
            if !is_coordinator {
                return std::future::pending().await;
            }
            let mut views = link.view.clone();
            loop {
                let view = views.borrow_and_update().clone();
                let root = |(ended, (note, _)): (&Option<BlobHash>, &(Note, _))| match note.step {
                    (id, Step::Sent(root)) if id == round.id => Some(root),
                    _ => *ended,
                };
                let roots = Vec::from_iter(ended.iter().zip(&view.notes).map(root));
                if let Some(roots) = roots.iter().copied().collect::<Option<Vec<_>>>() {
                    return Box::pin(self.commit(&view, &roots, false)).await.map(|it| it.0);
                }
                // The last files of a node that has ended since the instant are from a later one.
                let mut peers = view.board.peers.iter().zip(roots);
                if peers.any(|(it, root)| it.checkpoint_part.is_some() && root.is_none()) {
                    return Err(given_up());
                }
                has_all_reached(&view, round, Step::Fixed)?;
                views.changed().await.map_err(|_| given_up())?;
            }
        };
        let closed = async {
            let mut views = link.view.clone();
            let is_closed =
                |it: &View| !it.running().any(|it| it.1.and_then(Note::open) == Some(round));
            let view = views.wait_for(is_closed).await.map_err(|_| given_up())?;
            let outcome =
                view.notes.iter().find_map(|it| it.0.opened.filter(|it| it.0 == round)?.1);
            Ok(outcome.unwrap_or(Outcome::Unchanged))
        };
        tokio::select! {
            outcome = work => outcome,
            outcome = closed, if !is_coordinator => outcome,
        }
    }

    /// Commits the layers at `roots` as the gang's snapshot, unless they are not one whole save. Returns a node that is late, too.
    pub async fn commit(
        &self,
        view: &View,
        roots: &[BlobHash],
        is_final: bool,
    ) -> blob::Result<(Outcome, Option<usize>)> {
        let (client, store) = (&self.client, self.client.store());
        let mut parts = try_join_all(roots.iter().map(|it| Part::read(&store, *it))).await?;
        let statuses =
            Vec::from_iter(parts.iter_mut().map(|it| {
                serde_json::from_value::<Status>(it.gang.status.take()).unwrap_or_default()
            }));
        let snapshot = if has_renamings(&parts) { &view.board.snapshot[..] } else { &[] };
        let earlier =
            Part::of_snapshot(&store, snapshot, client.attempt, roots.len() as u32).await?;
        let overwritten =
            combine(&mut parts, &earlier).filter(|_| !statuses.iter().all(|it| it.has_succeeded));
        let level = level::judge(&statuses, true);
        let late = if let Level::Late(node) = level { Some(node) } else { overwritten };
        let late = statuses.iter().position(|it| !it.is_whole).or(late);
        if late.is_some()
            || (is_final
                && view.board.snapshot_sequence == 0
                && !statuses.iter().any(|it| it.is_dirty))
        {
            return Ok((Outcome::Unchanged, late));
        }
        let layers = parts.into_iter().map(|Part { mut layer, gang }| {
            layer.about.gang = gang.to_json();
            layer.store(&store)
        });
        let roots = (0..)
            .zip(try_join_all(Vec::from_iter(layers)).await?)
            .map(|(node, root)| NodeRoot { node, root });
        client
            .commit_gang(
                BlobKind::Checkpoint,
                roots.collect(),
                view.board.snapshot_sequence + 1,
                is_final,
            )
            .await?;
        info!(attempt = %client.attempt, "snapshot stored");
        Ok((Outcome::Stored { is_even: level == Level::Even }, None))
    }

    pub fn post(&self, round: Round, step: Step) {
        self.note.send_modify(|it| it.step = (round.id, step));
    }

    /// Posts `step`, and waits until all running nodes have reached it.
    async fn wait_for_all(&self, round: Round, step: Step) -> blob::Result<()> {
        self.post(round, step);
        let Some(mut views) = self.link.as_ref().map(|it| it.view.clone()) else { return Ok(()) };
        views.mark_unchanged();
        loop {
            let limit = if step == Step::Held { MAX_SILENCE } else { SILENT_AFTER };
            tokio::time::timeout(limit, views.changed())
                .await
                .ok()
                .and_then(Result::ok)
                .ok_or_else(given_up)?;
            if has_all_reached(&views.borrow_and_update(), round, step)? {
                return Ok(());
            }
        }
    }

    /// Learns from the attempt's last snapshot which of this node's files another has deleted.
    async fn read_obsolete(&self) -> blob::Result<()> {
        let own = |view: &View| {
            let mut layers =
                view.board.snapshot.iter().filter(|_| view.board.snapshot_sequence > 0);
            layers.find(|it| it.node as usize == self.index).map(|it| it.root)
        };
        let Some(root) = self.link.as_ref().and_then(|it| own(&it.view.borrow())) else {
            return Ok(());
        };
        if let Ok(tree) = Tree::open(&self.client.store(), root).await {
            let gang = Gang::of(&tree.describe().await?.1.about);
            self.memory.lock().obsolete.extend(gang.obsolete);
        }
        Ok(())
    }
}

/// Returns a path that may have changed between two looks.
fn difference<'a>(old: &'a Look, new: &'a Look) -> Option<&'a PathBuf> {
    let changed = old.listing.iter().find(|(path, it)| {
        let is_hidden = old.access(it).is_some_and(|it| it != Access::Appended);
        new.listing.get(*path) != Some(it) || !it.is_settled(old.at) || is_hidden
    });
    changed.map(|it| it.0).or_else(|| new.listing.keys().find(|it| !old.listing.contains_key(*it)))
}

/// Fails if a node is silent, or has left the round.
fn has_all_reached(view: &View, round: Round, step: Step) -> blob::Result<bool> {
    view.running().try_fold(true, |all, (_, note)| {
        let note = note.ok_or_else(given_up)?;
        let is_closed =
            note.opened.is_some_and(|it| it.0.id > round.id || (it.0 == round && it.1.is_some()));
        match is_closed || note.step == (round.id, Step::Failed) {
            true => Err(given_up()),
            false => Ok(all && note.step.0 == round.id && note.step.1 >= step),
        }
    })
}
