//! The waiting jobs that have the same queue, user and requirements, and so differ only in their time limits and priorities.
//!
//! A group has one subqueue for each time limit. Real workloads have nearly as many time limits as jobs, so a scheduling round must
//! not try every subqueue. Once a job cannot start, a [`Blocker`] tells which later subqueues of its group cannot start either.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
};

use crate::{
    model::{JobSpec, Millis, WaitReason},
    scheduler::order::Position,
};

#[derive(Debug, Default)]
pub(super) struct Group {
    /// All jobs of the group, in scheduling order.
    jobs: BTreeSet<Position>,
    /// The jobs of each time limit. No subqueue is empty.
    subqueues: BTreeMap<Option<Millis>, BTreeMap<Position, Privileges>>,
    /// The first job of each subqueue, in scheduling order.
    heads: BTreeMap<Position, Head>,
}

/// The settings that can let a job start, or preempt other jobs, although an earlier job with the same requirements could not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Privileges {
    priority: u32,
    /// Under shortest-job-first orders, a preemptible job may use resources that backfill has reserved.
    preemptible: bool,
}

/// Describes a subqueue and its first job.
#[derive(Clone, Copy, Debug)]
pub(super) struct Head {
    pub position: Position,
    pub limit: Option<Millis>,
    privileges: Privileges,
    /// Number of jobs in the subqueue.
    pub len: usize,
}

/// The conclusion from one job that must wait: the later subqueues of its group that meet all these conditions must wait too.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Blocker {
    pub reason: WaitReason,
    /// If set, the blocker applies only to jobs with at least this time limit. That excludes jobs without a limit, because they may
    /// start on a worker that has announced its shutdown.
    pub min_limit: Option<Millis>,
    /// If set, the blocker applies only to jobs with at most this priority.
    pub max_priority: Option<u32>,
    /// Whether the blocker applies only to jobs that are not preemptible.
    pub exempts_preemptible: bool,
}

/// How far a scheduling round has got through the subqueues of one group.
#[derive(Clone, Copy, Debug)]
pub(super) struct Scan {
    /// The first job of the subqueue that the round reached last.
    last: Position,
    /// Number of jobs in the subqueues after that one.
    left: usize,
    /// The most recent blocker that the round found in this group.
    pub blocker: Option<Blocker>,
}

impl Group {
    pub fn is_empty(&self) -> bool {
        self.jobs.is_empty()
    }

    /// Returns the group's jobs that are scheduled before `position`.
    pub fn before(&self, position: Position) -> impl Iterator<Item = Position> {
        self.jobs.range(..position).copied()
    }

    pub fn len(&self) -> usize {
        self.jobs.len()
    }

    /// Returns the group's jobs that are scheduled after `position`, in order.
    pub fn after(&self, position: Position) -> impl Iterator<Item = Position> {
        self.jobs.range(after(position)).copied()
    }

    /// Returns the job that follows `position` among the jobs with this time limit.
    pub fn next_in_subqueue(&self, limit: Option<Millis>, position: Position) -> Option<Position> {
        self.subqueues.get(&limit)?.range(after(position)).next().map(|(next, _)| *next)
    }

    /// Describes the subqueue of the jobs with this time limit.
    pub fn head(&self, limit: Option<Millis>) -> Option<Head> {
        let jobs = self.subqueues.get(&limit)?;
        let (&position, &privileges) = jobs.first_key_value()?;
        Some(Head { position, limit, privileges, len: jobs.len() })
    }

    /// Returns the group's first subqueue, and the scan that continues after it.
    pub fn scan(&self) -> Option<(Head, Scan)> {
        let head = *self.heads.values().next()?;
        Some((head, Scan { last: head.position, left: self.len() - head.len, blocker: None }))
    }

    /// Advances `scan` to the next subqueue that its blocker does not apply to. Returns that subqueue, and the number of jobs in
    /// the subqueues that were skipped.
    pub fn advance(&self, scan: &mut Scan) -> (Option<Head>, usize) {
        if scan.left == 0 || scan.blocker.is_some_and(|blocker| blocker.applies_to_all()) {
            return (None, std::mem::take(&mut scan.left));
        }
        let mut skipped = 0;
        for (_, head) in self.heads.range(after(scan.last)) {
            scan.left -= head.len;
            if scan.blocker.is_none_or(|blocker| !blocker.applies_to(head)) {
                scan.last = head.position;
                return (Some(*head), skipped);
            }
            skipped += head.len;
        }
        (None, skipped)
    }

    /// Adds a job, or updates its privileges.
    pub fn insert(&mut self, limit: Option<Millis>, position: Position, privileges: Privileges) {
        let old_head = self.head(limit);
        let old = self.subqueues.entry(limit).or_default().insert(position, privileges);
        if old != Some(privileges) {
            self.jobs.insert(position);
            self.replace_head(limit, old_head);
        }
    }

    pub fn remove(&mut self, limit: Option<Millis>, position: Position) {
        let old_head = self.head(limit);
        let Some(jobs) = self.subqueues.get_mut(&limit) else { return };
        jobs.remove(&position);
        if jobs.is_empty() {
            self.subqueues.remove(&limit);
        }
        self.jobs.remove(&position);
        self.replace_head(limit, old_head);
    }

    fn replace_head(&mut self, limit: Option<Millis>, old: Option<Head>) {
        let new = self.head(limit);
        if let Some(old) = old.filter(|old| new.is_none_or(|new| new.position != old.position)) {
            self.heads.remove(&old.position);
        }
        self.heads.extend(new.map(|head| (head.position, head)));
    }
}

impl Privileges {
    pub fn new(spec: &JobSpec) -> Self {
        Privileges { priority: spec.priority, preemptible: spec.preemptible }
    }
}

impl Blocker {
    /// Returns a blocker that applies to all later subqueues of the group.
    pub fn all(reason: WaitReason) -> Self {
        Blocker { reason, min_limit: None, max_priority: None, exempts_preemptible: false }
    }

    pub fn applies_to(&self, head: &Head) -> bool {
        self.min_limit.is_none_or(|min| head.limit.is_some_and(|limit| limit >= min))
            && self.max_priority.is_none_or(|max| head.privileges.priority <= max)
            && !(self.exempts_preemptible && head.privileges.preemptible)
    }

    fn applies_to_all(&self) -> bool {
        *self == Blocker::all(self.reason)
    }
}

fn after(position: Position) -> (Bound<Position>, Bound<Position>) {
    (Bound::Excluded(position), Bound::Unbounded)
}
