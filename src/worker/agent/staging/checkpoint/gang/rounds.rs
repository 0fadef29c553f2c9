//! The protocol by which the nodes of a gang take a snapshot together. No I/O.
//!
//! Each node posts its whole [`Note`] again and again, so a lost message or a new leader needs no recovery.
//!
//! 1. The *coordinator*, which is the first node that still posts, opens a *round* when the nodes' files look like a whole save.
//! 2. Each node looks at its files again, posts that status, and uploads them.
//! 3. The coordinator judges these answers. A save counts as in progress unless it ended before the round began, so all files were there
//!    at one moment.
//! 4. It combines the uploads, and commits them unless another snapshot was committed since the round began.

use serde::{Deserialize, Serialize};

use super::super::{
    changes::{Micros, SECOND},
    verdict::{History, Status, Verdict},
};
use drigs_core::model::BlobHash;

/// The nodes need this long to learn a round's outcome.
const MIN_PAUSE: Micros = 2 * SECOND;
/// Maximum pause after a round. The pause grows with the job's run time, which limits the Raft writes of a job that saves often.
const MAX_PAUSE: Micros = 30 * SECOND;
/// Minimum interval between rounds without a new save, as a multiple of the last one's duration.
const REFRESH_FACTOR: u64 = 10;
/// How long the nodes get to finish their newest save, before an earlier one is stored.
const TRIM_AFTER: Micros = 8 * SECOND;
/// A round is given up if a node that still posts has not answered within this time.
const ANSWER_TIMEOUT: Micros = 120 * SECOND;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Note {
    pub status: Status,
    /// The round that this node has opened, which is named by the cluster's time at its beginning.
    pub open: Option<Micros>,
    /// The last round that this node has closed.
    pub closed: Option<(Micros, Outcome)>,
    pub answer: Option<Answer>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    pub round: Micros,
    /// Without [files](Status::has_files) if the upload has failed.
    pub status: Status,
    /// The uploaded files, once they are complete.
    pub root: Option<BlobHash>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The snapshot has all files of the answers.
    Stored,
    /// It has them without the newest saves.
    Trimmed,
    /// The previous snapshot is still the one to restore.
    Unchanged,
    /// The cluster has no room for it.
    Refused,
    /// The store may lack chunks of the answers.
    Failed,
}

/// A node, as the others know it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Member {
    Running(Box<Note>),
    /// It has committed its last files as this part.
    Finished(Status, BlobHash),
    /// It has stopped posting, after this status.
    Silent(Status),
}

/// The files from which to make a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proposal {
    pub verdict: Verdict,
    pub statuses: Vec<Status>,
    pub roots: Vec<Option<BlobHash>>,
    /// The sequence of the snapshot that it replaces.
    pub replaces: u64,
}

#[derive(Clone, Debug, Default)]
pub struct Coordinator {
    /// The open round, and the sequence of the snapshot at its beginning.
    open: Option<(Micros, u64)>,
    closed: Option<(Micros, Outcome)>,
    began: Option<Micros>,
    /// When a round may begin for a new save, and for other changes.
    due: (Micros, Micros),
    /// Since when a new save has waited for a round.
    waits_since: Option<Micros>,
    has_save: bool,
    /// The latest writes of the nodes at the last round that was not whole.
    tried: Vec<Micros>,
    /// How many nodes had finished at the beginning of the open round, and of the last that was stored.
    finished: (usize, usize),
}

impl Member {
    pub fn note(&self) -> Option<&Note> {
        match self {
            Member::Running(note) => Some(note),
            Member::Finished(..) | Member::Silent(_) => None,
        }
    }

    fn status(&self) -> Status {
        match self {
            Member::Running(note) => note.status.clone(),
            Member::Finished(status, _) => Status { has_changed: false, ..status.clone() },
            Member::Silent(status) => {
                Status { has_files: false, has_changed: false, ..status.clone() }
            }
        }
    }
}

/// Returns the round that all running nodes must answer.
pub fn open_round(members: &[Member]) -> Option<Micros> {
    members.iter().find_map(Member::note)?.open
}

pub fn outcome_of(round: Micros, members: &[Member]) -> Option<Outcome> {
    members.iter().find_map(|it| it.note()?.closed.filter(|it| it.0 == round)).map(|it| it.1)
}

impl Proposal {
    /// Returns the snapshot of the nodes that have finished. The others contribute what the last snapshot has of them.
    pub fn last(members: &[Member], history: &History, replaces: u64) -> Proposal {
        let contribution = |member: &Member| match member {
            Member::Finished(status, root) => {
                (status.clone(), Some(*root).filter(|_| status.has_files))
            }
            Member::Running(_) | Member::Silent(_) => {
                (Status { has_files: false, ..member.status() }, None)
            }
        };
        let (statuses, roots): (Vec<_>, _) = members.iter().map(contribution).unzip();
        Proposal { verdict: history.judge(&statuses, None), statuses, roots, replaces }
    }
}

impl Coordinator {
    /// Opens a round or advances it, if `node` is the coordinator. Returns what to commit, after which the caller [closes](Self::close)
    /// the round. `history` is that of the snapshot with this `sequence`.
    pub fn step(
        &mut self,
        node: usize,
        members: &[Member],
        (history, sequence): (&History, u64),
        now: Micros,
    ) -> Option<Proposal> {
        let is_coordinator = members.iter().position(|it| it.note().is_some()) == Some(node);
        self.began.get_or_insert(now);
        let Some((round, replaces)) = self.open else {
            if is_coordinator && self.is_due(members, history, now) {
                self.open = Some((now, sequence));
            }
            return None;
        };
        let answer = |member: &Member| match member {
            Member::Running(note) => note
                .answer
                .as_ref()
                .filter(|it| it.round == round)
                .map(|it| (it.status.clone(), it.root)),
            Member::Finished(status, root) => Some((status.clone(), Some(*root))),
            Member::Silent(_) => Some((member.status(), None)),
        };
        let answers: Option<(Vec<_>, Vec<_>)> = members.iter().map(answer).collect();
        let verdict = answers.as_ref().map(|it| history.judge(&it.0, Some(round)));
        if !is_coordinator
            || sequence != replaces
            || matches!(verdict, Some(Verdict::Partial { is_overdue: false, .. }))
            || (verdict.is_none() && now > round + ANSWER_TIMEOUT)
        {
            self.closed = self.open.take().map(|_| (round, Outcome::Unchanged));
            self.due = (now + SECOND, self.due.1.max(now + SECOND));
            return None;
        }
        let ((statuses, roots), verdict) = answers.zip(verdict)?;
        let roots = statuses
            .iter()
            .zip(roots)
            .map(|(it, root)| if it.has_files { root.map(Some) } else { Some(None) });
        let roots = roots.collect::<Option<_>>()?;
        self.has_save = history.has_new_save(&statuses);
        if !matches!(verdict, Verdict::Whole | Verdict::Doubtful(_)) {
            self.tried = latest_writes(&statuses);
        }
        Some(Proposal { verdict, statuses, roots, replaces })
    }

    pub fn close(&mut self, outcome: Outcome, now: Micros) {
        let Some((round, _)) = self.open.take() else { return };
        let after_pause =
            now + (now.saturating_sub(self.began.unwrap_or(now)) / 10).clamp(MIN_PAUSE, MAX_PAUSE);
        self.due = match self.has_save || outcome != Outcome::Stored {
            true => (after_pause, after_pause),
            false => (now, after_pause.max(now + now.saturating_sub(round) * REFRESH_FACTOR)),
        };
        match outcome {
            Outcome::Stored => self.finished.1 = self.finished.0,
            Outcome::Refused | Outcome::Failed => self.tried.clear(),
            Outcome::Trimmed | Outcome::Unchanged => {}
        }
        (self.closed, self.waits_since) = (Some((round, outcome)), None);
    }

    pub fn is_open(&self) -> bool {
        self.open.is_some()
    }

    pub fn write_to(&self, note: &mut Note) {
        (note.open, note.closed) = (self.open.map(|it| it.0), self.closed);
    }

    fn is_due(&mut self, members: &[Member], history: &History, now: Micros) -> bool {
        let statuses = Vec::from_iter(members.iter().map(Member::status));
        self.finished.0 = members.iter().filter(|it| matches!(it, Member::Finished(..))).count();
        let has_changed =
            self.finished.0 > self.finished.1 || statuses.iter().any(|it| it.has_changed);
        let has_save = history.has_new_save(&statuses);
        self.waits_since = has_save.then(|| self.waits_since.unwrap_or(now));
        let is_new = latest_writes(&statuses) != self.tried;
        let is_ready = match history.judge(&statuses, Some(now)) {
            Verdict::Whole | Verdict::Doubtful(_) => true,
            Verdict::WholeUpTo(_) => {
                is_new && self.waits_since.is_some_and(|it| now >= it + TRIM_AFTER)
            }
            Verdict::Partial { is_overdue, .. } => is_new && is_overdue,
        };
        // A clock that was set back must not suspend the snapshots.
        let due = if has_save { self.due.0 } else { self.due.1 };
        has_changed && is_ready && (now >= due || self.closed.is_some_and(|it| now < it.0))
    }
}

fn latest_writes(statuses: &[Status]) -> Vec<Micros> {
    let saves = |it: &Status| it.series.values().map(|it| it.written_at).max().unwrap_or(0);
    statuses.iter().map(saves).collect()
}

#[cfg(test)]
mod simulation;
