//! Visits the waiting jobs in scheduling order during one round, and records why jobs must keep waiting.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap},
};

use super::{
    context::{Candidate, Context},
    group::{Blocker, Head, Scan},
    order::{Position, SortKey},
    subqueue::{GroupId, Subqueue, Subqueues},
};
use crate::model::{JobId, WaitReason};

/// The jobs that a scheduling round has yet to visit. Only the next job of each group is queued, and that of each subqueue that the
/// round has begun, so jobs that are skipped cost nothing here.
pub(super) struct Traversal {
    /// The sort key of each queued job, with its index in `visits`.
    heap: BinaryHeap<Reverse<(SortKey, usize)>>,
    visits: Vec<Visit>,
    pub waits: Waits,
}

/// A job that the round will try to place.
#[derive(Clone, Copy)]
pub(super) struct Visit {
    subqueue: Subqueue,
    position: Position,
    /// Number of jobs from this one to the end of its subqueue.
    left: usize,
    /// The progress through the job's group. Set only if the job is the first of its subqueue.
    scan: Option<Scan>,
}

/// The result of trying to schedule one job.
pub(super) enum Progress {
    /// The scheduler placed one of the job's tasks, and must now choose the next job again, because the placement may have changed
    /// the fair-share order.
    Again,
    /// The scheduler has finished with this job for the current round. Holds `None` if all the job's tasks were placed. Otherwise
    /// holds the reason why the remaining tasks must wait. That reason applies only to this job, so later jobs are still tried.
    Done(Option<WaitReason>),
    /// The job cannot be placed. Neither can later jobs with the same queue, user, requirements and time limit, nor the jobs with
    /// other time limits to which the blocker applies.
    Blocked(WaitReason, Option<Blocker>),
}

/// The reasons why the jobs examined in a scheduling round must keep waiting.
#[derive(Clone, Debug, Default)]
pub(super) struct Waits {
    /// For each subqueue that the round tried, the first job that could not be placed and the reason. That reason also applies to
    /// the subqueue's later jobs.
    pub subqueues: BTreeMap<Subqueue, (Position, WaitReason)>,
    /// The blockers of each group, by the job that caused them. They explain the subqueues that the round skipped.
    blockers: BTreeMap<(GroupId, Position), Blocker>,
    /// The waiting reasons that are specific to one job, such as a retry delay. They do not hold up other jobs.
    jobs: BTreeMap<JobId, WaitReason>,
}

impl Traversal {
    pub fn new(cx: &Context) -> Self {
        let firsts = cx.subqueues.groups().filter_map(|(id, group)| {
            let (head, scan) = group.scan()?;
            Some(Visit::first(id, head, scan))
        });
        let visits: Vec<Visit> = firsts.collect();
        let heap = visits.iter().enumerate().map(|(index, it)| Reverse((it.key(cx), index)));
        Traversal { heap: heap.collect(), visits, waits: Waits::default() }
    }

    /// Returns the next job in scheduling order. Pass the result of scheduling it to [`Self::record`].
    pub fn next<'a>(&mut self, cx: &Context<'a>) -> Option<(Visit, Candidate<'a>)> {
        loop {
            let Reverse((key, index)) = self.heap.pop()?;
            let visit = self.visits[index];
            // The owner's share may have grown since this entry was pushed.
            let current = visit.key(cx);
            if current > key {
                self.heap.push(Reverse((current, index)));
            } else if let Some(candidate) = cx.candidate(visit.subqueue, visit.position) {
                return Some((visit, candidate));
            }
        }
    }

    /// Counts the jobs that must wait because of `progress`, and queues the jobs that follow the visited one.
    pub fn record(&mut self, cx: &mut Context, visit: Visit, progress: Progress) {
        let Visit { subqueue, position, left, mut scan } = visit;
        let group = cx.subqueues.group(subqueue.group());
        match progress {
            Progress::Again => return self.push(cx, visit),
            Progress::Blocked(reason, blocker) => {
                *cx.plan.waiting.entry(reason).or_default() += left;
                self.waits.subqueues.insert(subqueue, (position, reason));
                if let Some((scan, blocker)) = scan.as_mut().zip(blocker) {
                    scan.blocker = Some(blocker);
                    self.waits.blockers.insert((subqueue.group(), position), blocker);
                }
            }
            Progress::Done(reason) => {
                if let Some(reason) = reason {
                    *cx.plan.waiting.entry(reason).or_default() += 1;
                    self.waits.jobs.insert(position.1, reason);
                }
                if let Some(position) = group.next_in_subqueue(subqueue.limit, position) {
                    self.push(cx, Visit { subqueue, position, left: left - 1, scan: None });
                }
            }
        }
        let Some(mut scan) = scan else { return };
        let (next, skipped) = group.advance(&mut scan);
        if let Some(blocker) = scan.blocker.filter(|_| skipped > 0) {
            *cx.plan.waiting.entry(blocker.reason).or_default() += skipped;
        }
        if let Some(head) = next {
            self.push(cx, Visit::first(subqueue.group(), head, scan));
        }
    }

    fn push(&mut self, cx: &Context, visit: Visit) {
        self.heap.push(Reverse((visit.key(cx), self.visits.len())));
        self.visits.push(visit);
    }
}

impl Visit {
    /// Returns the visit of a subqueue's first job.
    fn first((owner, class): GroupId, head: Head, scan: Scan) -> Self {
        let subqueue = Subqueue { owner, class, limit: head.limit };
        Visit { subqueue, position: head.position, left: head.len, scan: Some(scan) }
    }

    fn key(&self, cx: &Context) -> SortKey {
        cx.sort_key(self.subqueue.group(), self.position)
    }
}

impl Waits {
    /// Returns why a queued job must wait, or `None` if the round placed all its tasks or did not reach it.
    pub fn reason(
        &self,
        subqueues: &Subqueues,
        subqueue: Subqueue,
        position: Position,
    ) -> Option<WaitReason> {
        let tried = self.subqueues.get(&subqueue).filter(|(from, _)| *from <= position);
        let known = self.jobs.get(&position.1).or(tried.map(|(_, reason)| reason));
        known.copied().or_else(|| {
            let group = subqueue.group();
            let head = subqueues.group(group).head(subqueue.limit)?;
            let ((id, _), blocker) = self.blockers.range(..(group, head.position)).next_back()?;
            (*id == group && blocker.applies_to(&head)).then_some(blocker.reason)
        })
    }
}
