//! Index of jobs with waiting tasks. Each is in a subqueue of equivalent jobs, or blocked for a reason unrelated to capacity.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
};

use crate::{
    model::{Job, JobId, Millis, QueueName, TaskStatus, Timestamp, UserName, WaitReason},
    scheduler::{
        class::ClassMark,
        hosts::Classes,
        order::{Rank, rank},
        outlook::Outlook,
    },
    state::State,
};

/// Identifies the jobs with the same queue, user, class and time limit. If the first cannot be placed, neither can the rest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Line {
    pub owner: Owner,
    pub class: ClassMark,
    pub limit: Option<Millis>,
}

/// A (queue, user) pair, as an index into [`Subqueues::owners`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Owner(u32);

/// A job's position in its subqueue. The smallest is scheduled first.
pub(super) type Place = (Rank, JobId);

/// Whether a job with waiting tasks is queued or blocked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Standing {
    InLine(Line, Rank),
    /// The job cannot start regardless of free capacity. Holds the reason and, if known, when the reason expires.
    Kept(WaitReason, Option<Timestamp>),
}

#[derive(Debug, Default)]
pub(super) struct Lines {
    lines: BTreeMap<Line, BTreeSet<Place>>,
    jobs: BTreeMap<JobId, Standing>,
    owners: Vec<(QueueName, UserName)>,
    numbers: BTreeMap<(QueueName, UserName), Owner>,
    /// Number of blocked jobs by reason.
    kept: BTreeMap<WaitReason, usize>,
    /// Jobs that are blocked until a known time, earliest first.
    later: BTreeSet<(Timestamp, JobId)>,
}

impl Lines {
    pub fn standing(&self, job: JobId) -> Option<Standing> {
        self.jobs.get(&job).copied()
    }

    pub fn iter(&self) -> impl Iterator<Item = (Line, &BTreeSet<Place>)> {
        self.lines.iter().map(|(line, jobs)| (*line, jobs))
    }

    pub fn len(&self, line: &Line) -> usize {
        self.lines.get(line).map_or(0, BTreeSet::len)
    }

    /// Returns the next job in `subqueue` after `position`.
    pub fn after(&self, line: &Line, place: Place) -> Option<Place> {
        let behind = (Bound::Excluded(place), Bound::Unbounded);
        self.lines.get(line)?.range(behind).next().copied()
    }

    pub fn owner(&self, owner: Owner) -> &(QueueName, UserName) {
        &self.owners[owner.0 as usize]
    }

    pub fn number(&mut self, queue: &QueueName, user: &UserName) -> Owner {
        let key = (queue.clone(), user.clone());
        if let Some(owner) = self.numbers.get(&key) {
            return *owner;
        }
        let owner = Owner(self.owners.len() as u32);
        self.owners.push(key.clone());
        self.numbers.insert(key, owner);
        owner
    }

    pub fn kept(&self) -> &BTreeMap<WaitReason, usize> {
        &self.kept
    }

    /// Returns the earliest time at which a blocked job becomes eligible.
    pub fn next_change(&self) -> Option<Timestamp> {
        self.later.first().map(|(at, _)| *at)
    }

    /// Returns the blocked jobs whose begin time or backoff has passed.
    pub fn due(&self, now: Timestamp) -> Vec<JobId> {
        self.later.range(..=(now, JobId(u64::MAX))).map(|(_, job)| *job).collect()
    }

    /// Returns the jobs that wait for workers to reconnect after a cluster recovery or restore.
    pub fn in_doubt(&self) -> Vec<JobId> {
        if !self.kept.contains_key(&WaitReason::Recovering) {
            return Vec::new();
        }
        let in_doubt =
            |standing: &Standing| matches!(standing, Standing::Kept(WaitReason::Recovering, _));
        self.jobs.iter().filter(|(_, it)| in_doubt(it)).map(|(id, _)| *id).collect()
    }

    /// Re-indexes one job from its current state.
    pub fn read(
        &mut self,
        state: &State,
        classes: &mut Classes,
        outlook: Option<&Outlook>,
        id: JobId,
        now: Timestamp,
    ) {
        let job = state.jobs.get(&id);
        let standing = job.and_then(|job| match kept_back(state, id, job, now)? {
            Some((reason, until)) => Some(Standing::Kept(reason, until)),
            None => {
                let line = Line {
                    owner: self.number(&job.spec.queue, &job.user),
                    class: classes.enter(&job.spec),
                    limit: job.spec.time_limit,
                };
                Some(Standing::InLine(line, rank(state, outlook, id, job)))
            }
        });
        let old = match standing {
            Some(standing) => self.jobs.insert(id, standing),
            None => self.jobs.remove(&id),
        };
        if old == standing {
            return;
        }
        if let Some(old) = old {
            self.leave(id, old);
        }
        if let Some(new) = standing {
            self.join(id, new);
        }
    }

    fn join(&mut self, id: JobId, standing: Standing) {
        match standing {
            Standing::InLine(line, rank) => {
                self.lines.entry(line).or_default().insert((rank, id));
            }
            Standing::Kept(reason, until) => {
                *self.kept.entry(reason).or_default() += 1;
                self.later.extend(until.map(|at| (at, id)));
            }
        }
    }

    fn leave(&mut self, id: JobId, standing: Standing) {
        match standing {
            Standing::InLine(line, rank) => {
                let jobs = self.lines.entry(line).or_default();
                jobs.remove(&(rank, id));
                if jobs.is_empty() {
                    self.lines.remove(&line);
                }
            }
            Standing::Kept(reason, until) => {
                let count = self.kept.entry(reason).or_default();
                *count -= 1;
                if *count == 0 {
                    self.kept.remove(&reason);
                }
                if let Some(at) = until {
                    self.later.remove(&(at, id));
                }
            }
        }
    }
}

/// Returns `None` if no task of the job is waiting. Otherwise returns why and until when the job is blocked, if it is.
fn kept_back(
    state: &State,
    id: JobId,
    job: &Job,
    now: Timestamp,
) -> Option<Option<(WaitReason, Option<Timestamp>)>> {
    let retry = first_retry(state, id);
    if job.queued.is_empty() && retry.is_none() {
        return None;
    }
    if let Some(reason) = gate(state, id, job, now) {
        let until = job.spec.begin.filter(|_| reason == WaitReason::BeginTime);
        return Some(Some((reason, until)));
    }
    if is_at_most_running(state, id, job) {
        return Some(Some((WaitReason::MaxRunning, None)));
    }
    let retry = retry.filter(|at| job.queued.is_empty() && *at > now);
    Some(retry.map(|at| (WaitReason::Backoff, Some(at))))
}

/// Returns the earliest time at which a requeued task of the job may be retried.
fn first_retry(state: &State, id: JobId) -> Option<Timestamp> {
    let not_before = |task| match &state.tasks.get(&task)?.status {
        TaskStatus::Queued { not_before, .. } => Some(*not_before),
        TaskStatus::Active(_) | TaskStatus::Ended { .. } => None,
    };
    state.requeued_of(id).filter_map(not_before).min()
}

/// Returns the reason, if any, that blocks all of the job's waiting tasks regardless of free capacity.
pub(super) fn gate(state: &State, id: JobId, job: &Job, now: Timestamp) -> Option<WaitReason> {
    if state.is_in_doubt(id) {
        return Some(WaitReason::Recovering);
    }
    if job.hold.is_some() {
        return Some(WaitReason::Held);
    }
    if !job.waits_for.is_empty() {
        return Some(WaitReason::Dependency);
    }
    job.spec.begin.filter(|begin| *begin > now).map(|_| WaitReason::BeginTime)
}

/// Returns the array's limit on simultaneously running tasks.
pub(super) fn max_running(job: &Job) -> Option<usize> {
    Some(job.spec.array.as_ref()?.max_running? as usize)
}

fn is_at_most_running(state: &State, id: JobId, job: &Job) -> bool {
    max_running(job).is_some_and(|most| state.active_of(id) as usize >= most)
}
