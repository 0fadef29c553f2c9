//! One node's side of a gang's snapshots: it scans its files, takes part in [rounds], and commits its last files.

use std::{collections::BTreeMap, sync::Arc, time::SystemTime};

use bytes::Bytes;
use tokio::time::{Instant, sleep_until};
use tokio_util::task::AbortOnDropHandle;
use tracing::info;

use super::super::{
    busy::{POLL_INTERVAL, Writer},
    changes::{Micros, micros},
    manifest::{Gang, Manifest},
    scan::Chosen,
    send::{Sent, Snapshot},
    source::Source,
    verdict::{History, Status, Verdict},
};
use super::{
    journal::MISSED_RENAMING,
    link::{Link, View},
    observer::{Look, Observer},
    rounds::{self, Answer, Coordinator, Member, Note, Outcome, Proposal},
    snapshot::Trees,
    tally::Tally,
};
use crate::agent::staging::user;
use drigs_client::api::blob::NodeRoot;
use drigs_client::blob::{self, Progress, Sink, Tree};
use drigs_core::model::{BlobHash, BlobKind};

pub struct Node {
    observer: Observer,
    link: Link,
    tally: Tally,
    /// The result of the last scan.
    scanned: (Option<Chosen>, Look),
    note: Note,
    coordinator: Coordinator,
    /// The files of this node's answer, until the round has an outcome.
    answered: Option<Chosen>,
    upload: Option<AbortOnDropHandle<blob::Result<Sent>>>,
    /// The snapshot that this node has last seen, and its history.
    snapshot: (Vec<NodeRoot>, History),
    /// The statuses in the parts of the finished nodes.
    finished: BTreeMap<BlobHash, Status>,
    has_noted_problem: bool,
}

impl Node {
    pub fn new(observer: Observer, source: &Source) -> Node {
        Node {
            observer,
            link: Link::start(source.client.clone()),
            tally: Tally::default(),
            scanned: Default::default(),
            note: Note::default(),
            coordinator: Coordinator::default(),
            answered: None,
            upload: None,
            snapshot: Default::default(),
            finished: BTreeMap::new(),
            has_noted_problem: false,
        }
    }

    /// Takes part in snapshots until it is cancelled.
    pub async fn run(&mut self, source: &mut Source) {
        let mut scan_at = Instant::now() + POLL_INTERVAL;
        loop {
            tokio::select! {
                () = sleep_until(scan_at) => {}
                _ = self.link.view.changed() => {}
            }
            let (now, mut result) = (Instant::now(), Ok(()));
            if now >= scan_at {
                result = self.scan(source).await;
                scan_at = Instant::now() + Source::scan_interval(now.elapsed());
            }
            let result = self.serve(source, true).await.and(result);
            let cause = if self.answered.is_some() {
                "the upload takes that long"
            } else {
                "not all nodes have finished it"
            };
            source.check_progress(result.map(|()| cause), now);
        }
    }

    /// Completes the round that this node has answered. The job may have been killed during its next save.
    pub async fn finish_round(&mut self, source: &mut Source) {
        let has_time =
            |began: Instant, source: &Source| began.elapsed() < *source.client.retry_for.borrow();
        let began = Instant::now();
        while (self.answered.is_some() || self.coordinator.is_open())
            && (self.upload.is_some() || has_time(began, source))
        {
            let _ = self.serve(source, false).await;
            let _ = tokio::time::timeout(POLL_INTERVAL / 20, self.link.view.changed()).await;
        }
        self.coordinator.close(Outcome::Unchanged, 0);
        self.post();
    }

    /// Commits this node's last files, and then the snapshot of all nodes that have done so.
    pub async fn store_last(
        &mut self,
        source: &mut Source,
        mut writer: Writer,
    ) -> blob::Result<()> {
        let (client, node) = (source.client.clone(), source.scanner.plan.node as usize);
        let mut view = self.link.view.borrow().clone();
        view.update(&client, Bytes::new()).await?;
        // A node that only runs steps is stopped when the job's command has ended.
        if view.board.peers.first().is_some_and(|it| it.has_succeeded) && source.is_standby().await
        {
            writer = Writer::Succeeded;
        }
        let mut chosen = source.scan_last(writer).await?;
        let mut look = self.look(source, chosen.clone()).await?;
        look.status.has_succeeded = writer == Writer::Succeeded;
        let gang = describe(look, view.offset());
        let root = match &mut chosen {
            Some(chosen) => {
                let snapshot = source.capture(chosen, false).await?;
                let sent = upload(snapshot, gang, source).await;
                source.record(sent)?.root
            }
            None => {
                let fill = move |sink: &mut dyn Sink| {
                    Manifest { gang: Some(gang), ..Manifest::default() }.write(sink)
                };
                blob::upload(&client.store(), &Progress::default(), fill).await?.0.root
            }
        };
        source.note_refusal(
            client.commit_part(BlobKind::Checkpoint, root).await.map_err(Into::into),
        )?;
        loop {
            view.update(&client, Bytes::new()).await?;
            // A former leader may lack the part.
            if view.board.peers.get(node).is_none_or(|it| it.checkpoint_part != Some(root)) {
                tokio::time::sleep(POLL_INTERVAL / 20).await;
                continue;
            }
            let members = self.members(source, &view).await?;
            let (history, sequence) = (&self.snapshot.1, view.board.snapshot_sequence);
            let proposal = Proposal::last(&members, history, sequence);
            let is_last = members.iter().all(|it| it.note().is_none());
            let has_changed = proposal.statuses.iter().any(|it| it.has_changed)
                || history.has_new_save(&proposal.statuses);
            let is_partial = matches!(proposal.verdict, Verdict::Partial { .. });
            if !has_changed || (is_partial && !is_last && writer == Writer::Succeeded) {
                return Ok(());
            }
            let result = self.commit(source, &proposal, is_last).await;
            if result.is_err() {
                view.update(&client, Bytes::new()).await?;
            }
            if result.is_ok() || view.board.snapshot_sequence == sequence {
                chosen.iter().for_each(|it| source.report(it));
                return source.note_refusal(result).map(drop);
            }
        }
    }

    async fn scan(&mut self, source: &mut Source) -> blob::Result<()> {
        let (chosen, result) = match source.scan(Writer::Running).await {
            Ok(chosen) => (chosen, Ok(())),
            Err(error) => (None, Err(error)),
        };
        let look = self.look(source, chosen.clone()).await?;
        self.note.status = look.status.clone();
        self.scanned = (chosen, look);
        result
    }

    async fn look(&mut self, source: &Source, chosen: Option<Chosen>) -> blob::Result<Look> {
        let (observer, scanner, mut tally) =
            (self.observer.clone(), source.scanner.clone(), self.tally.clone());
        let look = move || Ok((observer.look(&scanner, &mut tally, chosen.as_ref()), tally));
        let (look, tally) = user::run(source.scanner.plan.account.as_ref(), look).await?;
        self.tally = tally;
        let problem = match &look.problem {
            Some(it) if it == MISSED_RENAMING => {
                Some((MISSED_RENAMING, "create the parent when the program starts"))
            }
            Some(it) => Some((
                it.as_str(),
                "free inotify instances and watches on this machine, or raise their limits",
            )),
            None => self.snapshot.1.has_lost_count(&look.status).then_some((
                "the job saved while its worker was not running",
                "`drigs requeue` between two saves ends that risk",
            )),
        };
        if let Some((cause, remedy)) = problem
            && !std::mem::replace(&mut self.has_noted_problem, true)
        {
            source.warn(format!("checkpoint sync cannot follow this node's writes ({cause}), so a snapshot can have shards of different saves; {remedy}"));
        }
        Ok(look)
    }

    /// Reacts to the latest board. Only a node that `is_running` opens or answers a round. Cancel safe.
    async fn serve(&mut self, source: &mut Source, is_running: bool) -> blob::Result<()> {
        let view = self.link.view.borrow_and_update().clone();
        if view.board.peers.is_empty() {
            return Ok(());
        }
        self.note.status.offset = view.offset();
        let now = || micros(SystemTime::now()).saturating_add_signed(view.offset());
        let mut result = self.complete_upload(source).await;
        let members = self.members(source, &view).await?;
        let (node, snapshot) =
            (source.scanner.plan.node as usize, (&self.snapshot.1, view.board.snapshot_sequence));
        let may_step = is_running || self.coordinator.is_open();
        if let Some(proposal) =
            may_step.then(|| self.coordinator.step(node, &members, snapshot, now())).flatten()
        {
            let committed = match self.commit(source, &proposal, true).await {
                Err(error) if Source::is_overtaken(&error) => Ok(Outcome::Unchanged),
                committed => committed,
            };
            let outcome = match &committed {
                Ok(outcome) => *outcome,
                Err(error) if Source::is_refusal(error) => Outcome::Refused,
                Err(_) => Outcome::Failed,
            };
            self.coordinator.close(outcome, now());
            result = result.and(committed.map(drop));
        }
        self.post();
        let members = self.members(source, &view).await?;
        let (open, answered) =
            (rounds::open_round(&members), self.note.answer.as_ref().map(|it| it.round));
        if let Some(round) = answered.filter(|it| open != Some(*it)) {
            self.conclude(source, rounds::outcome_of(round, &members));
        }
        if let Some(round) = open.filter(|it| answered != Some(*it)) {
            // The round may need this node's answer, and this node waits for the round's end.
            let may_answer = is_running || self.coordinator.is_open();
            result = result.and(if may_answer {
                self.answer(source, round, view.offset()).await
            } else {
                Ok(())
            });
        }
        self.post();
        result
    }

    /// Posts the node's status as it is after the `round` began, and starts to upload the files of the last scan.
    async fn answer(
        &mut self,
        source: &mut Source,
        round: Micros,
        offset: i64,
    ) -> blob::Result<()> {
        let (chosen, scanned) = self.scanned.clone();
        let mut status = Status { offset, ..self.look(source, chosen.clone()).await?.status };
        let mut result = Ok(());
        if let Some(mut chosen) = chosen {
            match source.capture(&mut chosen, true).await {
                Ok(snapshot) => {
                    let task =
                        drigs_client::spawn(upload(snapshot, describe(scanned, offset), source));
                    (self.upload, self.answered) =
                        (Some(AbortOnDropHandle::new(task)), Some(chosen));
                }
                Err(error) => (status.has_files, result) = (false, Err(error)),
            }
        }
        self.note.answer = Some(Answer { round, status, root: None });
        result
    }

    async fn complete_upload(&mut self, source: &mut Source) -> blob::Result<()> {
        let (Some(task), Some(answer)) =
            (self.upload.take_if(|it| it.is_finished()), &mut self.note.answer)
        else {
            return Ok(());
        };
        let sent = source.record(task.await.unwrap_or(Err(blob::Error::Cancelled)));
        (answer.status.has_files, answer.root) =
            (sent.is_ok(), sent.as_ref().ok().map(|it| it.root));
        self.answered.take_if(|_| sent.is_err());
        sent.map(drop)
    }

    /// Ends this node's part in a round. The `outcome` is unknown if the coordinator has changed.
    fn conclude(&mut self, source: &mut Source, outcome: Option<Outcome>) {
        let is_uploaded = self.note.answer.take().is_some_and(|it| it.root.is_some());
        self.upload = None;
        match (outcome, self.answered.take().filter(|_| is_uploaded)) {
            (Some(Outcome::Stored), Some(chosen)) => {
                source.set_stored(chosen);
                source.set_caught_up(Instant::now());
                self.note.status.has_changed = false;
            }
            (Some(Outcome::Trimmed), _) => source.set_caught_up(Instant::now()),
            (Some(outcome @ (Outcome::Refused | Outcome::Failed)), _) => {
                source.forget_chunks(outcome == Outcome::Refused);
            }
            (Some(Outcome::Stored | Outcome::Unchanged) | None, _) => {}
        }
    }

    /// Makes and commits a snapshot. `is_final` says that no other node is about to replace it.
    async fn commit(
        &self,
        source: &Source,
        proposal: &Proposal,
        is_final: bool,
    ) -> blob::Result<Outcome> {
        let (client, store) = (&source.client, source.client.store());
        let previous = match Trees::read(&store, &self.snapshot.0).await {
            Err(error) if error.is_transient() || proposal.roots.contains(&None) => {
                return Err(error);
            }
            // A snapshot that the store has lost must not prevent the next.
            read => read.unwrap_or_default(),
        };
        let old_doubt = previous.doubt();
        let next =
            Box::pin(previous.next(&store, client.attempt, (proposal, &self.snapshot.1))).await?;
        let Some((mut next, verdict)) = next else { return Ok(Outcome::Unchanged) };
        if !next.has_others() {
            next.drop_others();
        }
        loop {
            let roots = Box::pin(next.write(&store)).await?;
            match client
                .commit_gang(BlobKind::Checkpoint, roots, proposal.replaces + 1)
                .await
                .map_err(blob::Error::from)
            {
                Err(error) if Source::is_refusal(&error) && next.has_others() => next.drop_others(),
                result => break result?,
            }
        }
        info!(attempt = %client.attempt, ?verdict, "checkpoint uploaded");
        if let Some(doubt) = next.doubt().filter(|it| is_final && old_doubt.as_ref() != Some(it)) {
            source.notice(&format!("checkpoint sync: {doubt}"));
        }
        Ok(match verdict {
            Verdict::Whole | Verdict::Doubtful(_) => Outcome::Stored,
            Verdict::WholeUpTo(_) => Outcome::Trimmed,
            Verdict::Partial { .. } => Outcome::Unchanged,
        })
    }

    /// Returns all nodes as `view` shows them. Also reads the snapshot there, if it is new.
    async fn members(&mut self, source: &mut Source, view: &View) -> blob::Result<Vec<Member>> {
        let (store, own) = (source.client.store(), source.scanner.plan.node);
        let read = |root: BlobHash| {
            let store = store.clone();
            async move {
                Ok::<_, blob::Error>(
                    Manifest::read(&Tree::open(&store, root).await?)
                        .await?
                        .gang
                        .unwrap_or_default(),
                )
            }
        };
        let roots = &view.board.snapshot;
        if *roots != self.snapshot.0
            && let Some(tree) = roots.iter().find(|it| it.node == own).or(roots.first())
        {
            let gang = match read(tree.root).await {
                Err(error) if error.is_transient() => return Err(error),
                read => read.unwrap_or_default(),
            };
            let is_own = gang.attempt == source.client.attempt.to_string();
            if is_own && tree.node == own {
                Arc::make_mut(&mut source.scanner.obsolete).extend(gang.obsolete);
            }
            let history = if is_own {
                gang.history
            } else {
                gang.history.for_new_attempt(view.board.peers.len())
            };
            self.snapshot = (roots.clone(), history);
        }
        let mut members = Vec::new();
        for (node, peer) in view.board.peers.iter().enumerate() {
            if let Some(root) = peer.checkpoint_part.filter(|it| !self.finished.contains_key(it)) {
                self.finished.insert(root, read(root).await?.status.unwrap_or_default());
            }
            members.push(match (peer.checkpoint_part, view.note_of(node)) {
                (Some(root), _) => Member::Finished(self.finished[&root].clone(), root),
                _ if node == own as usize => Member::Running(Box::new(self.note.clone())),
                (None, (note, true)) => Member::Running(Box::new(note.clone())),
                (None, (note, false)) => Member::Silent(note.status.clone()),
            });
        }
        Ok(members)
    }

    fn post(&mut self) {
        self.coordinator.write_to(&mut self.note);
        // The offset changes a little with each exchange.
        let is_same = |it: &Note| {
            *it == Note {
                status: Status { offset: it.status.offset, ..self.note.status.clone() },
                ..self.note.clone()
            }
        };
        self.link.note.send_if_modified(|it| !is_same(&std::mem::replace(it, self.note.clone())));
    }
}

fn describe(Look { mut status, mut changes, .. }: Look, offset: i64) -> Box<Gang> {
    (status.offset, changes.offset) = (offset, offset);
    Box::new(Gang { status: Some(status), changes, ..Gang::default() })
}

fn upload(
    mut snapshot: Snapshot,
    gang: Box<Gang>,
    source: &Source,
) -> impl Future<Output = blob::Result<Sent>> + use<> {
    snapshot.manifest.gang = Some(gang);
    snapshot.upload(source.client.clone(), source.scanner.plan.account.clone())
}
