//! Selects the attempts to preempt for a job that does not fit.
//!
//! Only preemptible jobs are victims, each at most as often as the policy allows. A gang is always preempted on all its nodes.
//! The freed capacity is reserved for the job that caused the preemption.
//!
//! With `fifo`, `priority` and `drf`, victims have a lower priority or use GPUs that are guaranteed to another queue, and those
//! that lose the least work are chosen. With `srsf` and `las`, jobs are preempted if that clearly raises the expected rate of
//! completions.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use crate::{
    model::{AttemptId, GpuSet, Job, Layout, Millis, QueueOrder, Request, TaskId},
    scheduler::{
        backfill::{Reservation, estimate_start},
        capacity::{Allocation, Capacity, Resources},
        class::ClassId,
        fleet::Slot,
        order::{SortKey, Utility, rank, rank_by_service},
        round::Round,
        subqueue::{Position, Subqueue},
    },
};

/// Factor by which a job's utility must exceed its victims', so that similar jobs do not preempt each other forever.
const MARGIN: Utility = 1.2;
/// The preemption margin for `las`, where run times are unknown.
const LAS_MARGIN: Utility = 1.5;
/// With `srsf` and `las`, an attempt cannot be preempted until it has run this long. Otherwise jobs that together fill a worker
/// could preempt each other in turn.
const MIN_RUN_TIME: Millis = Millis(5 * 60_000);
/// Maximum number of victim sets evaluated per job, cheapest first.
const MAX_VICTIM_SETS: usize = 8;
/// Number of later jobs whose use of the leftover capacity counts towards the gain of a preemption.
const LOOKAHEAD: usize = 16;

/// The jobs to which a failed search for victims applies: a whole class, or one subqueue.
pub(super) type SearchScope = (ClassId, Option<Subqueue>);

/// The attempts that must be preempted for a job to fit on one worker.
struct VictimSet {
    cost: Utility,
    slot: Slot,
    /// The attempts to preempt, each with its share of the cost.
    victims: Vec<(AttemptId, Utility)>,
}

impl Round<'_> {
    /// Reserves capacity for a job from stopping attempts, preempting more if needed. Returns whether the job has a reservation.
    pub(super) fn try_preempt(
        &mut self,
        subqueue: &Subqueue,
        position: Position,
        job: &Job,
    ) -> bool {
        if self.has_reservation(position.1) {
            return true;
        }
        if self.policy.preemptions == 0
            || self.no_victims.contains(&self.search_scope(subqueue))
            || !self.may_preempt(job)
        {
            return false;
        }
        let found = self.fit_after_stops(subqueue, position, job);
        let Some(found) = found.or_else(|| self.select_victims(subqueue, position, job)) else {
            self.no_victims.insert(self.search_scope(subqueue));
            self.wake_at(self.next_preemptible.get());
            return false;
        };
        let eligible = |slot| self.classes.hosts(subqueue.class).eligible(slot).unwrap_or_default();
        let estimates = found.into_iter().filter_map(|(slot, request)| {
            let (capacity, held) = (self.fleet.capacity(slot), self.held_on(slot));
            estimate_start(&request, eligible(slot), slot, capacity, held, self.view.now)
        });
        let reservation = Reservation::new(position.1, estimates.collect());
        self.reserved.push(reservation);
        self.preemptors.insert(position.1);
        true
    }

    /// Returns the scope of a failed search for victims. With `srsf` and `las` it is the class, whose later jobs have less
    /// utility.
    fn search_scope(&self, subqueue: &Subqueue) -> SearchScope {
        (subqueue.class, (!self.uses_utility()).then_some(*subqueue))
    }

    /// Whether the job could have any victim, or some attempt is already stopping. This fast check runs for every subqueue and is
    /// usually false.
    fn may_preempt(&self, job: &Job) -> bool {
        let priority = |job: &Job| self.priority(job);
        let lowest = || self.state.preemptible_jobs().map(priority).min();
        let Some(lowest) = *self.min_priority.get_or_init(lowest) else {
            return !self.stopping.is_empty();
        };
        let queue = self.state.queues.get(&job.spec.queue);
        !self.stopping.is_empty()
            || self.uses_utility()
            || lowest < self.priority(job)
            || queue.is_some_and(|queue| queue.guaranteed_gpus > 0)
    }

    /// Returns the workers on which the job fits once the stopping attempts have ended. Preempted jobs have first claim to their
    /// leftover capacity over jobs that are scheduled after them.
    fn fit_after_stops(
        &mut self,
        subqueue: &Subqueue,
        position: Position,
        job: &Job,
    ) -> Option<Vec<(Slot, Request)>> {
        if self.stopping.is_empty() || self.is_behind_victim(subqueue, position) {
            return None;
        }
        if self.must_spread(subqueue) {
            return self.fit_spread(subqueue, position, job, false);
        }
        let hosts = self.classes.hosts(subqueue.class);
        let window = self.window(subqueue);
        let (request, nodes) = (&hosts.class.request, hosts.class.nodes());
        let fits = |slot: &Slot| {
            let capacity = self.future_capacity(*slot);
            let gpus = hosts.eligible(*slot).unwrap_or_default();
            window.may_start(capacity.id, self.view.now) && capacity.fits(request, gpus)
        };
        let found = hosts.feasible_hosts(self.fleet).filter(fits).take(nodes);
        let found: Vec<_> = found.map(|slot| (slot, request.clone())).collect();
        (found.len() == nodes).then_some(found)
    }

    /// Whether the job uses `--nodes any` and fits on no single worker.
    fn must_spread(&self, subqueue: &Subqueue) -> bool {
        let hosts = self.classes.hosts(subqueue.class);
        hosts.class.layout == Layout::Anywhere && hosts.feasible_hosts(self.fleet).next().is_none()
    }

    /// Selects victims so that the job fits, and adds them to the plan. Returns the workers on which the job will run.
    fn select_victims(
        &mut self,
        subqueue: &Subqueue,
        position: Position,
        job: &Job,
    ) -> Option<Vec<(Slot, Request)>> {
        let is_behind = self.is_behind_victim(subqueue, position);
        if self.must_spread(subqueue) {
            // The gain of a preemption can be computed only for a fixed number of nodes.
            let may_preempt = !self.uses_utility() && !is_behind;
            return may_preempt.then(|| self.fit_spread(subqueue, position, job, true)).flatten();
        }
        let (class, window) = (self.classes.class(subqueue.class).clone(), self.window(subqueue));
        let may_start =
            |slot: &Slot| window.may_start(self.fleet.capacity(*slot).id, self.view.now);
        let feasible_hosts = self.classes.hosts(subqueue.class).feasible_hosts(self.fleet);
        let feasible_hosts: Vec<Slot> = feasible_hosts.filter(may_start).collect();
        let victim_set = |slot| self.victim_set(subqueue, position, job, &class.request, slot);
        let candidates = feasible_hosts.into_iter().filter_map(victim_set);
        // Capacity that preempted jobs left is not available to jobs behind them in the queue.
        let mut candidates: Vec<VictimSet> =
            candidates.filter(|it| !is_behind || !it.victims.is_empty()).collect();
        candidates.sort_by(|a, b| a.cost.total_cmp(&b.cost).then(a.slot.cmp(&b.slot)));
        let followers = match self.uses_utility() {
            true => self.next_jobs(position, LOOKAHEAD),
            false => Vec::new(),
        };
        let sets = candidates.windows(class.nodes()).take(MAX_VICTIM_SETS);
        let gains = sets.map(|it| (self.gain(subqueue, position, it, &followers), it));
        let (gain, sets) = gains.reduce(|best, next| if next.0 > best.0 { next } else { best })?;
        if gain <= 0.0 {
            return None;
        }
        let victims: BTreeSet<AttemptId> =
            sets.iter().flat_map(|it| &it.victims).map(|victim| victim.0).collect();
        let found = sets.iter().map(|set| (set.slot, class.request.clone())).collect();
        self.preempt(victims);
        Some(found)
    }

    pub(super) fn preempt(&mut self, victims: BTreeSet<AttemptId>) {
        self.plan.preemptions.extend(victims.iter().copied());
        for victim in &victims {
            let key = self.requeued_key(*victim);
            self.victim_keys.extend(key);
        }
        self.stopping.extend(victims);
    }

    /// Returns the sort key that a preempted attempt's job will have once it is requeued.
    pub(super) fn requeued_key(&self, victim: AttemptId) -> Option<SortKey> {
        let id = victim.task.job;
        let job = self.state.jobs.get(&id)?;
        let queue = self.state.queues.get(&job.spec.queue);
        let position = (rank(self.state, self.estimator, id, job), id);
        let queue_priority = Reverse(queue.map_or(0, |queue| queue.priority));
        Some(SortKey { over_guarantee: true, queue_priority, shares: (0, 0), position })
    }

    /// Whether a preempted job will be scheduled before this one. Always false with `srsf` and `las`, which compare utilities.
    fn is_behind_victim(&self, subqueue: &Subqueue, position: Position) -> bool {
        let key = self.priority_key(subqueue, position);
        !self.uses_utility() && self.victim_keys.first().is_some_and(|first| *first < key)
    }

    /// Selects the cheapest victims on a worker until the request fits, then drops unnecessary victims, most expensive first.
    fn victim_set(
        &self,
        subqueue: &Subqueue,
        position: Position,
        job: &Job,
        request: &Request,
        slot: Slot,
    ) -> Option<VictimSet> {
        let eligible = self.classes.hosts(subqueue.class).eligible(slot)?;
        let victim_cost = |held: &Allocation| {
            Some((self.victim_cost(subqueue, position, job, held)?, held.attempt, held.resources))
        };
        let mut victims: Vec<(Utility, AttemptId, Resources)> =
            self.fleet.allocations(self.state, slot).iter().filter_map(victim_cost).collect();
        victims.sort_by(|a, b| a.0.total_cmp(&b.0).then(a.1.cmp(&b.1)));
        let mut capacity = self.future_capacity(slot);
        let mut stopped = 0;
        while !capacity.fits(request, eligible) {
            capacity.release(&victims.get(stopped)?.2);
            stopped += 1;
        }
        let mut needed = Vec::new();
        for victim in victims[..stopped].iter().rev() {
            let mut without = capacity.clone();
            without.allocate(&victim.2);
            match without.fits(request, eligible) {
                true => capacity = without,
                false => needed.push(*victim),
            }
        }
        let cost = needed.iter().map(|victim| victim.0).sum();
        Some(VictimSet { cost, slot, victims: needed.into_iter().map(|it| (it.1, it.0)).collect() })
    }

    /// Returns the cost of preempting an allocation for the job, or `None` if that preemption is not allowed.
    pub(super) fn victim_cost(
        &self,
        subqueue: &Subqueue,
        position: Position,
        job: &Job,
        held: &Allocation,
    ) -> Option<Utility> {
        let other = self.state.jobs.get(&held.attempt.task.job)?;
        let task = self.state.tasks.get(&held.attempt.task)?;
        let attempt = task.attempt()?;
        if !self.is_preemptible(other, held.attempt.task) || self.stopping.contains(&held.attempt) {
            return None;
        }
        let now = self.view.now;
        let ran = attempt.started_at.map_or(Millis(0), |at| now.since(at));
        if self.uses_utility() {
            let preemptible_at = attempt.started_at.unwrap_or(now) + MIN_RUN_TIME;
            if preemptible_at > now {
                self.next_preemptible
                    .set(self.next_preemptible.get().into_iter().chain([preemptible_at]).min());
                return None;
            }
            let attained = Millis(task.served.0 + ran.0);
            let rank = rank_by_service(self.policy, self.estimator, other, attained);
            // A multi-node attempt's cost is divided among its workers.
            return Some(
                self.margin() * rank.utility(&other.spec, now) / attempt.parts.len() as Utility,
            );
        }
        // A victim that is scheduled first after requeueing would retake the capacity and be preempted again.
        let is_behind = || {
            let then = self.requeued_key(held.attempt);
            then.is_some_and(|then| self.priority_key(subqueue, position) < then)
        };
        let is_lower = self.priority(other) < self.priority(job)
            && is_behind()
            && !self.is_guaranteed(subqueue, other);
        let is_allowed = is_lower || self.reclaims(subqueue, job, other);
        // The cost is the work lost since the attempt started.
        is_allowed.then_some((ran.0 + 1) as Utility * (held.resources.gpus.len() + 1) as Utility)
    }

    /// Returns the benefit of a preemption minus its cost. Only a positive gain justifies preempting.
    fn gain(
        &self,
        subqueue: &Subqueue,
        position: Position,
        sets: &[VictimSet],
        followers: &[(Subqueue, Position)],
    ) -> Utility {
        let cost: Utility = sets.iter().map(|set| set.cost).sum();
        if !self.uses_utility() {
            // The job is entitled to preempt, so the cheapest victims are the best.
            return 1.0 / (1.0 + cost);
        }
        let capacity = |slot| (slot, self.future_capacity(slot));
        let mut capacities: BTreeMap<Slot, Capacity> =
            sets.iter().map(|it| capacity(it.slot)).collect();
        let victims: BTreeMap<AttemptId, Utility> =
            sets.iter().flat_map(|set| &set.victims).copied().collect();
        let mut gain = 0.0;
        for (victim, part) in victims {
            // A victim frees all its workers, not only those that the job needs.
            let Some(attempt) = self.state.live_attempt(victim) else { continue };
            gain -= part * attempt.parts.len() as Utility;
            for slot in attempt.parts.iter().filter_map(|it| self.fleet.slot(it.slice.worker)) {
                let capacity = capacities.entry(slot).or_insert_with(|| self.future_capacity(slot));
                let runs = self.fleet.allocations(self.state, slot).iter();
                runs.filter(|it| it.attempt == victim)
                    .for_each(|it| capacity.release(&it.resources));
            }
        }
        for (subqueue, position) in std::iter::once(&(*subqueue, position)).chain(followers) {
            if self.try_allocate(&mut capacities, subqueue) {
                let job = self.state.jobs.get(&position.1);
                gain += job.map_or(0.0, |job| position.0.utility(&job.spec, self.view.now));
            }
        }
        gain
    }

    /// Subtracts one job of `subqueue` from `capacities` if it fits, and returns whether it did.
    fn try_allocate(&self, capacities: &mut BTreeMap<Slot, Capacity>, subqueue: &Subqueue) -> bool {
        let hosts = self.classes.hosts(subqueue.class);
        let (request, nodes) = (&hosts.class.request, hosts.class.nodes());
        let fitting = capacities.iter().filter_map(|(slot, capacity)| {
            let gpus = hosts.eligible(*slot)?;
            capacity.fits(request, gpus).then(|| (*slot, first_fit(capacity, request, gpus)))
        });
        let parts: Vec<(Slot, Resources)> = fitting.take(nodes).collect();
        if parts.len() < nodes {
            return false;
        }
        for (slot, resources) in parts {
            capacities.entry(slot).and_modify(|capacity| capacity.allocate(&resources));
        }
        true
    }

    /// Returns a worker's free capacity once stopping attempts have ended and the jobs that preempted them have started.
    pub(super) fn future_capacity(&self, slot: Slot) -> Capacity {
        let mut capacity = self.fleet.capacity(slot).clone();
        let runs = self.fleet.allocations(self.state, slot).iter();
        let stopping = runs.filter(|it| self.stopping.contains(&it.attempt));
        stopping.for_each(|it| capacity.release(&it.resources));
        for (request, eligible) in
            self.reserved.iter().filter_map(|reservation| reservation.request_on(slot))
        {
            if capacity.fits(request, eligible) {
                capacity.allocate(&first_fit(&capacity, request, eligible));
            }
        }
        capacity
    }

    /// Whether a task may use capacity that backfill reserved. With `srsf` and `las`, a preemptible task cannot starve a waiting
    /// job, whose utility grows with age until it can preempt the task.
    pub(super) fn ignores_backfill(&self, job: &Job, task: TaskId) -> bool {
        self.uses_utility() && self.is_preemptible(job, task)
    }

    fn is_preemptible(&self, job: &Job, task: TaskId) -> bool {
        let stopped = self.state.tasks.get(&task).map_or(0, |task| task.preemptions);
        job.spec.preemptible && stopped < self.policy.preemptions
    }

    pub(super) fn uses_utility(&self) -> bool {
        matches!(self.policy.order, QueueOrder::Srsf | QueueOrder::Las)
    }

    fn margin(&self) -> Utility {
        if self.policy.order == QueueOrder::Las { LAS_MARGIN } else { MARGIN }
    }

    fn priority(&self, job: &Job) -> (u32, u32) {
        let queue = self.state.queues.get(&job.spec.queue);
        (queue.map_or(0, |queue| queue.priority), job.spec.priority)
    }

    /// Whether `other` is in a different queue that is within its GPU guarantee. Such a job must not be preempted, or the two
    /// queues would preempt each other forever.
    fn is_guaranteed(&self, subqueue: &Subqueue, other: &Job) -> bool {
        let Some(ledger) = &self.ledger else { return false };
        let (queue, _) = self.subqueues.owner(subqueue.owner);
        let guaranteed =
            self.state.queues.get(&other.spec.queue).map_or(0, |row| row.guaranteed_gpus);
        let held = ledger.queue_usage(&other.spec.queue).gpus;
        *queue != other.spec.queue && (1..=u64::from(guaranteed)).contains(&held)
    }

    /// Whether the job's queue would reclaim guaranteed GPUs from a queue that exceeds its own guarantee.
    fn reclaims(&self, subqueue: &Subqueue, job: &Job, other: &Job) -> bool {
        let Some(ledger) = &self.ledger else { return false };
        let requested = u64::from(job.spec.request.gpus.count) * u64::from(job.spec.nodes());
        let ((queue, _), other_queue) = (self.subqueues.owner(subqueue.owner), &other.spec.queue);
        let guaranteed = self.state.queues.get(other_queue).map_or(0, |row| row.guaranteed_gpus);
        queue != other_queue
            && self.fits_guarantee(queue, requested)
            && ledger.queue_usage(other_queue).gpus > u64::from(guaranteed)
    }
}

/// Returns the request's resources on the first usable GPUs, for estimates in which only the GPU count matters.
fn first_fit(capacity: &Capacity, request: &Request, eligible: GpuSet) -> Resources {
    let gpus =
        capacity.usable(request, eligible).iter().take(request.gpus.count as usize).collect();
    Resources { gpus, share: request.gpu_share(), ..Resources::without_gpus(request) }
}
