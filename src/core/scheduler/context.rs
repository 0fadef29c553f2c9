//! The working state of a scheduling round, shared by placement, backfill, preemption and prefetching.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use super::{
    Plan, View,
    capacity::{Allocation, Resources},
    class::ClassId,
    fair_share::RecentUsage,
    feasibility::Pinned,
    fleet::{Fleet, Slot},
    hosts::{ClassCache, Hosts},
    ledger::{Amounts, Ledger},
    order::{Position, SortKey, priority, rank},
    placement::Scorer,
    quota::gpu_quotas,
    runtime_estimator::RuntimeEstimator,
    subqueue::{GroupId, Subqueue, Subqueues},
    time_window::TimeWindow,
};
use crate::{
    model::{
        AttemptId, Deadline, Job, JobId, Millis, Placement, QueueOrder, Slice, TaskId, Timestamp,
        WorkerId,
    },
    state::State,
};

pub(super) struct Context<'a> {
    pub state: &'a State,
    pub view: &'a View,
    pub budget: usize,
    /// Whether the round may skip the subqueues to which a blocker applies. Only tests turn this off, to compare the decisions.
    pub skips_subqueues: bool,
    pub subqueues: &'a Subqueues,
    pub fleet: &'a mut Fleet,
    pub classes: &'a mut ClassCache,
    pub ledger: Option<&'a mut Ledger>,
    /// The recent resource usage of each queue and user. Present only if the order is `fair-share` and several users or queues have
    /// waiting jobs.
    pub recent_usage: Option<RecentUsage<'a>>,
    pub estimator: Option<&'a RuntimeEstimator>,
    pub scorer: &'a Scorer,
    pub preemptors: &'a mut BTreeSet<JobId>,
    pub plan: Plan,
    /// Attempts that are stopping, or that this round preempts.
    pub stopping: BTreeSet<AttemptId>,
    /// The tasks that this round has placed on each worker: when each ends at the latest, and the resources that it takes.
    pub planned: BTreeMap<Slot, Vec<(Deadline, Resources)>>,
    /// The indices of the tasks that this round has placed, by job.
    pub placed: BTreeMap<JobId, BTreeSet<u32>>,
    pub pinned: Pinned,
}

/// A waiting job that the round is trying to place.
#[derive(Clone, Copy)]
pub(super) struct Candidate<'a> {
    pub id: JobId,
    pub job: &'a Job,
    pub position: Position,
    pub subqueue: Subqueue,
    /// Workers to avoid, because their faults ended earlier attempts of the task being placed.
    pub avoid: Option<&'a BTreeSet<WorkerId>>,
}

impl<'a> Context<'a> {
    pub fn candidate(&self, subqueue: Subqueue, position: Position) -> Option<Candidate<'a>> {
        let (_, id) = position;
        Some(Candidate { id, job: self.state.jobs.get(&id)?, position, subqueue, avoid: None })
    }

    pub fn sort_key(&self, group @ (owner, _): GroupId, position: Position) -> SortKey {
        let (queue, user) = self.subqueues.owner(owner);
        let row = self.state.queues.get(queue);
        let shares = match &self.ledger {
            Some(ledger) if self.state.policy().order == QueueOrder::Drf => {
                let weight = row.map_or(1, |row| row.weight);
                let by_queue = ledger.dominant_share(ledger.queue_usage(queue), weight);
                let weight = self.state.rules().users.get(user).map_or(1, |rule| rule.weight);
                (by_queue, ledger.dominant_share(ledger.owner_usage(owner), weight))
            }
            Some(_) | None => {
                self.recent_usage.as_ref().map_or((0, 0), |it| it.weighted_shares(queue, user))
            }
        };
        let over_guarantee = !self.fits_guarantee(group);
        let queue_priority = Reverse(row.map_or(0, |row| row.priority));
        SortKey { over_guarantee, queue_priority, shares, position }
    }

    /// Returns a waiting job's sort key in the scheduling order, ignoring fair share. The scheduler compares this key with those of
    /// preempted jobs: a job that sorts after a preempted job may not take the resources that the preemption frees.
    pub fn priority_key(&self, candidate: &Candidate) -> SortKey {
        SortKey { shares: (0, 0), ..self.sort_key(candidate.subqueue.group(), candidate.position) }
    }

    /// Returns the sort key that a preempted attempt's job will have once it is requeued.
    pub fn requeued_key(&self, victim: AttemptId) -> Option<SortKey> {
        let id = victim.task.job;
        let job = self.state.jobs.get(&id)?;
        let position = (rank(self.state, self.estimator, id, job), id);
        let queue_priority = Reverse(priority(self.state, job).0);
        Some(SortKey { over_guarantee: true, queue_priority, shares: (0, 0), position })
    }

    /// Whether `held` is a [loan](super::lending) that `head`, the first job that does not fit, may preempt.
    pub fn may_reclaim(&self, head: &Candidate, held: &Allocation) -> bool {
        let is_ahead =
            || self.requeued_key(held.attempt).is_some_and(|key| self.priority_key(head) < key);
        held.lender.is_some_and(|lender| {
            lender == head.id || (held.attempt.task.job != head.id && is_ahead())
        }) && head.avoid.is_none()
            && self.reclaims_loans()
    }

    fn reclaims_loans(&self) -> bool {
        !self.uses_utility() && self.state.policy().preemptions > 0
    }

    /// Whether `held` [gives way](super::give_way) if it would delay `lender`. A loan is reclaimed instead.
    pub fn may_give_way(&self, lender: JobId, held: &Allocation) -> bool {
        held.early_lender == Some(lender)
            && !(held.lender.is_some() && self.reclaims_loans())
            && !self.stopping.contains(&held.attempt)
    }

    /// Whether the policy orders jobs by their expected remaining GPU time instead of by priority.
    pub fn uses_utility(&self) -> bool {
        self.estimator.is_some()
    }

    pub fn window(&self, candidate: &Candidate<'a>) -> TimeWindow<'a> {
        TimeWindow { state: self.state, job: candidate.job, now: self.view.now }
    }

    /// Whether one more task from this group of waiting jobs would keep their queue within the number of GPUs guaranteed to it.
    /// False for jobs that need no GPU.
    pub fn fits_guarantee(&self, (owner, class): GroupId) -> bool {
        let Some(ledger) = &self.ledger else { return false };
        let (queue, _) = self.subqueues.owner(owner);
        let gpus = self.classes.class(class).total_gpus();
        let guaranteed = self.state.queues.get(queue).map_or(0, |row| row.guaranteed_gpus);
        gpus > 0 && ledger.queue_usage(queue).gpus + gpus <= u64::from(guaranteed)
    }

    pub fn is_over_quota(&self, subqueue: &Subqueue) -> bool {
        let Some(ledger) = &self.ledger else { return false };
        let (queue, user) = self.subqueues.owner(subqueue.owner);
        let gpus = self.classes.class(subqueue.class).total_gpus();
        let exceeds = |max: u64, held: Amounts| gpus > 0 && held.gpus + gpus > max;
        let [queue_quota, user_quota] = gpu_quotas(self.state, queue, user);
        queue_quota.is_some_and(|max| exceeds(max, ledger.queue_usage(queue)))
            || user_quota.is_some_and(|max| exceeds(max, ledger.user_usage(user)))
    }

    /// Returns the workers that can take a job of `class` (a group of jobs with identical requirements), best placement first.
    /// The ranking is cached, and this call brings it up to date.
    pub fn refresh_hosts(&mut self, class: ClassId) -> (&mut Hosts, &Fleet) {
        let hosts = self.classes.hosts_mut(class);
        hosts.refresh(self.scorer, self.state, self.fleet);
        (hosts, self.fleet)
    }

    /// Returns the workers that a task must avoid because they failed it before. Returns an empty set if too few other workers
    /// could run the task.
    pub fn avoided(&mut self, candidate: &Candidate<'a>) -> &'a BTreeSet<WorkerId> {
        static NONE: BTreeSet<WorkerId> = BTreeSet::new();
        let Some(avoid) = candidate.avoid else { return &NONE };
        let (hosts, fleet) = self.refresh_hosts(candidate.subqueue.class);
        let others = hosts.feasible(fleet).filter(|it| !avoid.contains(&fleet.capacity(*it).id));
        if others.count() >= hosts.class.nodes() { avoid } else { &NONE }
    }

    /// Returns the resources that each attempt holds on a worker, with the time by which they will be free, if known. Includes the
    /// tasks placed in this scheduling round.
    ///
    /// If `except` is a job, the result leaves out that job's user's attempts in the same queue that are at least as large as the
    /// job. Tasks placed in this round are never left out. The loans that `head` may reclaim count as stopping, and the attempts
    /// that would give way to it count as ended.
    pub fn held_on(
        &self,
        slot: Slot,
        except: Option<&Job>,
        head: Option<&Candidate>,
    ) -> Vec<(Option<Timestamp>, Resources)> {
        let now = self.view.now;
        let planned = self.planned.get(&slot).into_iter().flatten();
        let could_replace = |job: &Job, Allocation { user, queue, resources, .. }: &Allocation| {
            let request = &job.spec.request;
            (user, queue) == (&job.user, &job.spec.queue)
                && resources.gpus.len() >= request.gpus.count as usize
                && resources.cpus >= request.cpus
                && resources.memory >= request.memory
        };
        let all = self.fleet.allocations(self.state, slot).iter();
        let is_loan = |held: &Allocation| head.is_some_and(|head| self.may_reclaim(head, held));
        let gives_way = |held: &Allocation| head.is_some_and(|it| self.may_give_way(it.id, held));
        let others = all.filter(|held| {
            is_loan(held) || gives_way(held) || except.is_none_or(|job| !could_replace(job, held))
        });
        let runs = others.map(|held| {
            let leaves = self.stopping.contains(&held.attempt) || is_loan(held);
            let leaves = leaves.then_some(Deadline::In(held.grace));
            let leaves = leaves.or(gives_way(held).then_some(Deadline::In(Millis(0))));
            (leaves.unwrap_or(held.deadline).until(now), held.resources)
        });
        runs.chain(planned.map(|(end, resources)| (end.until(now), *resources))).collect()
    }

    /// Counts the job's active attempts, including those placed in this round.
    pub fn running(&self, id: JobId) -> usize {
        self.state.active_of(id) as usize + self.placed.get(&id).map_or(0, BTreeSet::len)
    }

    /// Adds a placement to the plan.
    pub fn push(
        &mut self,
        candidate: &Candidate,
        task: TaskId,
        slices: Vec<Slice>,
        prefetch: bool,
        lender: Option<JobId>,
    ) {
        let Candidate { id, job, subqueue, .. } = *candidate;
        let class = self.classes.class(subqueue.class);
        let pinned = self.pinned.of(self.state, (id, job), class, &slices);
        self.placed.entry(id).or_default().insert(task.index);
        let revision = job.revision;
        self.plan.placements.push(Placement { task, slices, prefetch, revision, pinned, lender });
    }

    /// Adds a preemption to the plan.
    pub fn preempt(&mut self, attempt: AttemptId) {
        if self.stopping.insert(attempt) {
            self.plan.preemptions.push(attempt);
        }
    }

    pub fn is_budget_spent(&self) -> bool {
        self.plan.placements.len() >= self.budget
    }

    pub fn wake_at(&mut self, at: Option<Timestamp>) {
        self.plan.next_change = self.plan.next_change.into_iter().chain(at).min();
    }
}
