//! One scheduling round: visits the waiting jobs in order, and places each or records why it must wait.

use std::{
    cell::{Cell, OnceCell},
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, BinaryHeap},
    ops::Bound,
};

use crate::{
    model::{
        AttemptId, Backend, Job, JobId, JobSpec, Layout, Millis, Placement, Policy, QueueName,
        QueueOrder, Request, Slice, StopReason, TaskId, TaskStatus, Timestamp, WaitReason,
        WorkerId,
    },
    scheduler::{
        Plan, View,
        backfill::{Reservation, StartEstimate, estimate_start, sort},
        capacity::{Capacity, Deadline, Resources},
        class::ClassId,
        explain::infeasible_class as infeasible,
        fleet::{Fleet, Slot},
        gang::{network, scale_request, select_gang, spread_gpus},
        hosts::{ClassCache, Hosts},
        ledger::{Amounts, Ledger, total_gpus},
        order::SortKey,
        placement::{self, Scorer},
        planner::Planner,
        preemption::SearchScope,
        runtime_estimator::RuntimeEstimator,
        subqueue::{Owner, Position, Subqueue, Subqueues, WaitState, max_running},
        time_window::TimeWindow,
    },
    state::State,
};

pub(super) struct Round<'a> {
    pub state: &'a State,
    pub view: &'a View,
    pub policy: Policy,
    pub budget: usize,
    pub subqueues: &'a Subqueues,
    pub fleet: &'a mut Fleet,
    pub classes: &'a mut ClassCache,
    /// Allocated resources per queue and user. Present only with fair sharing, quotas or guarantees.
    pub ledger: Option<&'a mut Ledger>,
    pub plan: Plan,
    pub waits: Waits,
    /// Failed placements, with the reason. Capacity only shrinks within a round, so equivalent tasks fail too.
    failed: BTreeMap<FitKey, WaitReason>,
    /// The job classes that did not fit so far in this round.
    pub blocked: Vec<ClassId>,
    reservation: Option<Reservation>,
    /// Reservations of the capacity that stopping attempts will free.
    pub reserved: Vec<Reservation>,
    /// Attempts that are stopping, or that this round preempts.
    pub stopping: BTreeSet<AttemptId>,
    /// The sort keys that preempted jobs will have once they are requeued.
    pub victim_keys: BTreeSet<SortKey>,
    /// Workers on which a preempted gang has already stopped, with the gang's sort key. Jobs behind the gang cannot use these
    /// workers until its other parts have stopped.
    vacated: BTreeMap<Slot, SortKey>,
    /// Classes and subqueues for which the search for victims has failed in this round.
    pub no_victims: BTreeSet<SearchScope>,
    /// The earliest time at which a recently started attempt becomes preemptible.
    pub next_preemptible: Cell<Option<Timestamp>>,
    /// The lowest (queue priority, job priority) among preemptible jobs.
    pub min_priority: OnceCell<Option<(u32, u32)>>,
    pub estimator: Option<&'a RuntimeEstimator>,
    pub scorer: &'a Scorer,
    pub preemptors: &'a mut BTreeSet<JobId>,
    /// The task that gets the backfill reservation, which is computed only once a later job could take the capacity.
    backfill_head: Option<Candidate<'a>>,
    /// This round's placements on each worker, with their deadlines.
    planned: BTreeMap<Slot, Vec<(Deadline, Resources)>>,
    /// The task indices of each job that this round placed.
    placed: BTreeMap<JobId, BTreeSet<u32>>,
}

/// The waiting reasons of the jobs that a round reached.
#[derive(Clone, Debug, Default)]
pub(super) struct Waits {
    /// For each blocked subqueue, its first blocked job and the reason, which also applies to all later jobs.
    pub subqueues: BTreeMap<Subqueue, (Position, WaitReason)>,
    /// Reasons that apply to a single job.
    pub jobs: BTreeMap<JobId, WaitReason>,
}

/// Identifies tasks with the same placement options: the same class, time limit and, while advance reservations exist, owner.
type FitKey = (ClassId, Option<Millis>, Option<Owner>);

/// A task that the round is trying to place.
#[derive(Clone, Copy)]
struct Candidate<'a> {
    job: JobId,
    position: Position,
    subqueue: Subqueue,
    avoid: Option<&'a BTreeSet<WorkerId>>,
}

/// The result of trying to schedule one job.
enum Progress {
    /// A task was placed. The job is sorted again before its next task is tried.
    Again,
    /// The job is fully placed, or waits for a reason that does not block its subqueue.
    Done(Option<WaitReason>),
    /// Neither this job nor any later job in its subqueue can be placed.
    Blocked(WaitReason),
}

impl<'a> Round<'a> {
    pub fn new(planner: &'a mut Planner, state: &'a State, view: &'a View, budget: usize) -> Self {
        let Planner {
            subqueues,
            fleet,
            classes,
            ledger,
            policy,
            estimator,
            scorer,
            preemptors,
            ..
        } = planner;
        let mut plan = Plan { next_change: subqueues.next_change(), ..Plan::default() };
        plan.waiting.clone_from(subqueues.blocked());
        let mut round = Round {
            state,
            view,
            policy: *policy,
            budget,
            subqueues,
            fleet,
            classes,
            ledger: ledger.as_mut(),
            plan,
            waits: Waits::default(),
            failed: BTreeMap::new(),
            blocked: Vec::new(),
            reservation: None,
            reserved: Vec::new(),
            stopping: state.stopping().collect(),
            victim_keys: BTreeSet::new(),
            vacated: BTreeMap::new(),
            no_victims: BTreeSet::new(),
            next_preemptible: Cell::new(None),
            min_priority: OnceCell::new(),
            estimator: estimator.as_ref(),
            scorer,
            preemptors,
            backfill_head: None,
            planned: BTreeMap::new(),
            placed: BTreeMap::new(),
        };
        round.load_victims();
        round
    }

    fn load_victims(&mut self) {
        if self.uses_utility() {
            return;
        }
        for id in self.state.stopping() {
            let Some(attempt) = self.state.live_attempt(id) else { continue };
            let key = self.requeued_key(id).filter(|_| attempt.stop == Some(StopReason::Preempted));
            let Some(key) = key else { continue };
            self.victim_keys.insert(key);
            let left = attempt.parts.iter().filter(|part| !part.is_live());
            for slot in left.filter_map(|part| self.fleet.slot(part.slice.worker)) {
                let first = self.vacated.entry(slot).or_insert(key);
                *first = key.min(*first);
            }
        }
    }

    /// Schedules the waiting jobs in order until all are handled or the budget is used up.
    pub fn run(&mut self) {
        let done = self.schedule_preemptors();
        // Number of jobs already handled in each subqueue.
        let mut passed: BTreeMap<Subqueue, usize> = BTreeMap::new();
        let heads =
            self.subqueues.iter().filter_map(|(subqueue, jobs)| Some((subqueue, *jobs.first()?)));
        let heads: Vec<_> = heads.collect();
        let heap = heads
            .into_iter()
            .map(|(subqueue, position)| Reverse((self.sort_key(&subqueue, position), subqueue)));
        let mut heap: BinaryHeap<_> = heap.collect();
        while let Some(Reverse((key, subqueue))) = heap.pop() {
            if self.is_budget_spent() {
                return;
            }
            // The owner's share may have grown since this entry was pushed.
            let current = self.sort_key(&subqueue, key.position);
            if current > key {
                heap.push(Reverse((current, subqueue)));
                continue;
            }
            let (_, id) = key.position;
            let Some(job) = self.state.jobs.get(&id) else { continue };
            let progress = match done.contains(&id) {
                true => Progress::Done(None),
                false => self.schedule(&subqueue, key.position, job),
            };
            match progress {
                Progress::Again => {
                    heap.push(Reverse((self.sort_key(&subqueue, key.position), subqueue)))
                }
                Progress::Blocked(reason) => {
                    let left =
                        self.subqueues.len(&subqueue) - passed.remove(&subqueue).unwrap_or(0);
                    *self.plan.waiting.entry(reason).or_default() += left;
                    self.waits.subqueues.insert(subqueue, (key.position, reason));
                }
                Progress::Done(reason) => {
                    *passed.entry(subqueue).or_default() += 1;
                    if let Some(reason) = reason {
                        *self.plan.waiting.entry(reason).or_default() += 1;
                        self.waits.jobs.insert(id, reason);
                    }
                    let next = self.subqueues.after(&subqueue, key.position);
                    heap.extend(
                        next.map(|next| Reverse((self.sort_key(&subqueue, next), subqueue))),
                    );
                }
            }
        }
    }

    /// Schedules the jobs for which attempts were preempted. Returns those that are now fully placed.
    fn schedule_preemptors(&mut self) -> BTreeSet<JobId> {
        let mut done = BTreeSet::new();
        for id in std::mem::take(self.preemptors) {
            let (Some(WaitState::Queued(subqueue, rank)), Some(job)) =
                (self.subqueues.wait_state(id), self.state.jobs.get(&id))
            else {
                continue;
            };
            if let Progress::Done(None) = self.schedule(&subqueue, (rank, id), job) {
                done.insert(id);
            }
        }
        done
    }

    pub fn is_budget_spent(&self) -> bool {
        self.plan.placements.len() >= self.budget
    }

    pub fn finish(mut self) -> (Plan, Waits) {
        let reserved = self.reservation.as_ref().or(self.reserved.first());
        self.plan.reserved = reserved.map(Reservation::summary);
        (self.plan, self.waits)
    }

    fn sort_key(&self, subqueue: &Subqueue, position: Position) -> SortKey {
        let (queue, user) = self.subqueues.owner(subqueue.owner);
        let row = self.state.queues.get(queue);
        let shares = match &self.ledger {
            Some(ledger) if self.policy.order == QueueOrder::Drf => {
                let weight = row.map_or(1, |row| row.weight);
                let by_queue = ledger.dominant_share(ledger.queue_usage(queue), weight);
                let weight = self.state.rules().users.get(user).map_or(1, |rule| rule.weight);
                (by_queue, ledger.dominant_share(ledger.owner_usage(subqueue.owner), weight))
            }
            Some(_) | None => (0, 0),
        };
        let class = self.classes.class(subqueue.class);
        let over_guarantee = !self.fits_guarantee(queue, total_gpus(&class.request, class.nodes()));
        let queue_priority = Reverse(row.map_or(0, |row| row.priority));
        SortKey { over_guarantee, queue_priority, shares, position }
    }

    /// Returns a job's sort key without the fair-share component.
    pub fn priority_key(&self, subqueue: &Subqueue, position: Position) -> SortKey {
        SortKey { shares: (0, 0), ..self.sort_key(subqueue, position) }
    }

    /// Returns the user and time limit that the jobs of `subqueue` have in common.
    pub fn window(&self, subqueue: &Subqueue) -> TimeWindow<'a> {
        let subqueues: &'a Subqueues = self.subqueues;
        let (_, user) = subqueues.owner(subqueue.owner);
        TimeWindow { state: self.state, user, limit: subqueue.limit, now: self.view.now }
    }

    /// Whether the queue stays within its GPU guarantee with `gpus` more GPUs.
    pub fn fits_guarantee(&self, queue: &QueueName, gpus: u64) -> bool {
        let Some(ledger) = self.ledger.as_ref().filter(|_| gpus > 0) else { return false };
        let guaranteed = self.state.queues.get(queue).map_or(0, |row| row.guaranteed_gpus);
        ledger.queue_usage(queue).gpus + gpus <= u64::from(guaranteed)
    }

    /// Places as many of the job's tasks as possible.
    fn schedule(&mut self, subqueue: &Subqueue, position: Position, job: &'a Job) -> Progress {
        if let Some(reason) = self.failed.get(&self.fit_key(subqueue)).copied() {
            // Equivalent tasks see the same capacity, but their owners have different quotas.
            let nodes = self.classes.class(subqueue.class).nodes();
            if self.is_over_quota(subqueue, total_gpus(&job.spec.request, nodes)) {
                return self.on_failure(position.1, WaitReason::Quota);
            }
            // This job may be allowed to preempt even though the equivalent job was not.
            return match reason.needs_capacity() && self.try_preempt(subqueue, position, job) {
                true => Progress::Done(Some(reason)),
                false => Progress::Blocked(reason),
            };
        }
        let candidate = Candidate { job: position.1, position, subqueue: *subqueue, avoid: None };
        let left = match self.place_requeued(subqueue, candidate, job) {
            Ok(left) => left,
            Err(reason) => return self.on_failure(position.1, reason),
        };
        match self.place_queued(subqueue, candidate, job) {
            Ok(true) => Progress::Again,
            Ok(false) => Progress::Done(left),
            Err(reason) => self.on_failure(position.1, reason),
        }
    }

    /// Whether capacity of stopping attempts is reserved for the job.
    pub fn has_reservation(&self, id: JobId) -> bool {
        self.reserved.iter().any(|reserved| reserved.job == id)
    }

    fn on_failure(&self, id: JobId, reason: WaitReason) -> Progress {
        let has_reservation = self.has_reservation(id);
        match has_reservation || reason == WaitReason::MaxRunning {
            true => Progress::Done(Some(reason)),
            false => Progress::Blocked(reason),
        }
    }

    /// Places the job's requeued tasks, which go before tasks that never ran. `Ok` holds the reason why some were skipped, which
    /// does not block the job's other tasks.
    fn place_requeued(
        &mut self,
        subqueue: &Subqueue,
        candidate: Candidate<'a>,
        job: &'a Job,
    ) -> Result<Option<WaitReason>, WaitReason> {
        let state = self.state;
        let mut left = None;
        for task in state.requeued_of(candidate.job) {
            if self.is_placed(task) {
                continue;
            }
            let Some(row) = state.tasks.get(&task) else { continue };
            let TaskStatus::Queued { not_before, .. } = &row.status else { continue };
            if *not_before > self.view.now {
                self.wake_at(Some(*not_before));
                left = left.or(Some(WaitReason::Backoff));
                continue;
            }
            let avoid = (!row.avoid.is_empty()).then_some(&row.avoid);
            match self.place_task(subqueue, &Candidate { avoid, ..candidate }, task, job) {
                Ok(()) => {}
                // Another task of the job may use the workers that this one avoids.
                Err(reason) if avoid.is_some() && reason.needs_capacity() => left = Some(reason),
                Err(reason) => return Err(reason),
            }
        }
        Ok(left)
    }

    /// Places the job's tasks that never ran. Returns whether the job has more to place after it is sorted again.
    fn place_queued(
        &mut self,
        subqueue: &Subqueue,
        candidate: Candidate<'a>,
        job: &'a Job,
    ) -> Result<bool, WaitReason> {
        let id = candidate.job;
        let placed = self.placed.get(&id).and_then(BTreeSet::last).map_or(0, |last| last + 1);
        let mut waiting =
            job.queued.iter_from(placed).map(|index| TaskId { job: id, index }).peekable();
        while let Some(task) = waiting.peek() {
            let blocked = self.blocked.len();
            if let Err(reason) = self.place_task(subqueue, &candidate, *task, job) {
                if self.blocked.len() > blocked {
                    self.prefetch(subqueue.class, id, job, waiting);
                }
                return Err(reason);
            }
            waiting.next();
            // Shares and guarantees change with every placement, so the order must be recomputed.
            if self.ledger.is_some() {
                return Ok(waiting.peek().is_some());
            }
        }
        Ok(false)
    }

    fn is_placed(&self, task: TaskId) -> bool {
        self.placed.get(&task.job).is_some_and(|placed| placed.contains(&task.index))
    }

    fn place_task(
        &mut self,
        subqueue: &Subqueue,
        candidate: &Candidate<'a>,
        task: TaskId,
        job: &'a Job,
    ) -> Result<(), WaitReason> {
        if self.is_budget_spent() {
            return Err(WaitReason::Starting);
        }
        if self.is_at_max_running(candidate.job, job) {
            return Err(WaitReason::MaxRunning);
        }
        let nodes = self.classes.class(candidate.subqueue.class).nodes();
        if self.is_over_quota(subqueue, total_gpus(&job.spec.request, nodes)) {
            return Err(WaitReason::Quota);
        }
        let offers = match self.find(candidate, self.ignores_backfill(job, task)) {
            Ok(offers) => offers,
            Err(reason) => {
                let preempts = reason.needs_capacity()
                    && candidate.avoid.is_none()
                    && self.try_preempt(subqueue, candidate.position, job);
                return Err(if preempts { reason } else { self.record_failure(candidate, reason) });
            }
        };
        let end = Deadline::new(&job.spec, None, None);
        let mut slices = Vec::with_capacity(offers.len());
        for (slot, resources) in &offers {
            if let Some(ledger) = &mut self.ledger {
                ledger.charge(
                    self.subqueues,
                    subqueue.owner,
                    resources,
                    self.fleet.capacity(*slot),
                );
            }
            self.allocate(*slot, resources, end);
            let id = self.fleet.capacity(*slot).id;
            let worker = self.state.workers.get(&id).expect("a schedulable worker is registered");
            slices.push(resources.slice(id, worker));
        }
        assign_ranks(&mut slices, &job.spec);
        self.push(Placement { task, slices, prefetch: false });
        Ok(())
    }

    fn is_over_quota(&self, subqueue: &Subqueue, gpus: u64) -> bool {
        let Some(ledger) = self.ledger.as_ref().filter(|_| gpus > 0) else { return false };
        let (queue, user) = self.subqueues.owner(subqueue.owner);
        let over = |max: Option<u32>, held: Amounts| {
            max.is_some_and(|max| held.gpus + gpus > u64::from(max))
        };
        let by_queue = self.state.queues.get(queue).and_then(|row| row.max_gpus);
        let by_user = self.state.rules().users.get(user).and_then(|rule| rule.max_gpus);
        over(by_queue, ledger.queue_usage(queue)) || over(by_user, ledger.user_usage(user))
    }

    fn is_at_max_running(&self, id: JobId, job: &Job) -> bool {
        max_running(job).is_some_and(|max| self.running(id) >= max)
    }

    /// Counts the job's active attempts, including those placed in this round.
    pub fn running(&self, id: JobId) -> usize {
        self.state.active_of(id) as usize + self.placed.get(&id).map_or(0, BTreeSet::len)
    }

    pub fn push(&mut self, placement: Placement) {
        self.placed.entry(placement.task.job).or_default().insert(placement.task.index);
        self.plan.placements.push(placement);
    }

    fn allocate(&mut self, slot: Slot, resources: &Resources, end: Deadline) {
        self.fleet.allocate(slot, resources);
        self.planned.entry(slot).or_default().push((end, *resources));
        let until = end.until(self.view.now);
        for reserved in self.reservation.iter_mut().chain(&mut self.reserved) {
            if !reserved.starts_after(until) {
                reserved.allocate(slot, resources);
            }
        }
    }

    pub fn wake_at(&mut self, at: Option<Timestamp>) {
        self.plan.next_change = self.plan.next_change.into_iter().chain(at).min();
    }
    /// Finds workers and resources for a task. With `ignores_backfill`, the task may use capacity that backfill reserved.
    fn find(
        &mut self,
        candidate: &Candidate<'a>,
        ignores_backfill: bool,
    ) -> Result<Vec<(Slot, Resources)>, WaitReason> {
        if self.backfill_head.is_some() {
            let hosts =
                self.classes.refresh(candidate.subqueue.class, self.scorer, self.state, self.fleet);
            if hosts.offer(self.fleet, |_, _| true) > 0 {
                self.reserve_backfill();
            }
        }
        let avoid = self.avoided(candidate);
        let (now, window) = (self.view.now, self.window(&candidate.subqueue));
        let until = candidate.subqueue.limit.map(|limit| now + limit);
        let key = self.priority_key(&candidate.subqueue, candidate.position);
        let class = self.classes.class(candidate.subqueue.class).clone();
        let (request, nodes) = (&class.request, class.nodes());
        let (state, fleet) = (self.state, &*self.fleet);
        let (reserved, vacated, scorer) = (&self.reserved, &self.vacated, self.scorer);
        let reservation = self.reservation.as_ref().filter(|_| !ignores_backfill);
        // The worker must be available for the whole time limit, and no reserved job may be delayed.
        let is_allowed = |slot: Slot, resources: &Resources| {
            let harmless = |reserved: &Reservation| {
                reserved.starts_after(until) || reserved.permits(slot, resources)
            };
            window.may_start(fleet.capacity(slot).id, now)
                && vacated.get(&slot).is_none_or(|victim| key < *victim)
                && reservation.into_iter().chain(reserved).all(harmless)
        };
        let is_avoided = |id: WorkerId| avoid.is_some_and(|avoid| avoid.contains(&id));
        let (mut fitting, mut found) = (0, Vec::with_capacity(nodes));
        let hosts = self.classes.refresh(candidate.subqueue.class, scorer, state, fleet);
        hosts.offer(fleet, |slot, eligible| {
            let capacity = fleet.capacity(slot);
            if is_avoided(capacity.id) {
                return false;
            }
            fitting += 1;
            let usable = capacity.usable(request, eligible);
            let held = || placement::gpu_sets(fleet.allocations(state, slot));
            let resources = scorer.resources(fleet.node(slot), held, request, usable);
            if is_allowed(slot, &resources) {
                found.push((slot, resources));
            }
            found.len() == nodes && (nodes == 1 || fleet.constrained.is_empty())
        });
        let found = match (nodes, class.layout) {
            (1, Layout::Anywhere) if found.is_empty() => {
                let capacities =
                    fleet.schedulable().filter(|(_, capacity)| !is_avoided(capacity.id));
                let capacities = capacities.filter_map(|(slot, capacity)| {
                    Some((slot, capacity.clone(), hosts.eligible(slot)?))
                });
                let parts = spread_gpus(state, request, capacities);
                parts.filter(|it| it.iter().all(|(slot, resources)| is_allowed(*slot, resources)))
            }
            (1, _) => (!found.is_empty()).then_some(found),
            _ => select_gang(state, fleet, found, nodes),
        };
        found.ok_or_else(|| self.wait_reason(candidate, avoid, fitting))
    }

    /// Refreshes and returns the candidate workers of a class.
    fn hosts(&mut self, class: ClassId) -> &mut Hosts {
        self.classes.refresh(class, self.scorer, self.state, self.fleet)
    }

    /// Returns the workers on which the task had a cluster failure, unless too few other workers could run it.
    fn avoided(&mut self, candidate: &Candidate<'a>) -> Option<&'a BTreeSet<WorkerId>> {
        let avoid = candidate.avoid?;
        self.hosts(candidate.subqueue.class);
        let hosts = self.classes.hosts(candidate.subqueue.class);
        let others = hosts
            .feasible_hosts(self.fleet)
            .filter(|it| !avoid.contains(&self.fleet.capacity(*it).id));
        (others.count() >= hosts.class.nodes()).then_some(avoid)
    }

    /// Returns why a task was not placed. `fitting` is the number of eligible workers that had enough free capacity.
    fn wait_reason(
        &mut self,
        candidate: &Candidate<'a>,
        avoid: Option<&BTreeSet<WorkerId>>,
        fitting: usize,
    ) -> WaitReason {
        let state = self.state;
        let hosts = self.classes.refresh(candidate.subqueue.class, self.scorer, state, self.fleet);
        let nodes = hosts.class.nodes();
        if !hosts.is_feasible(state, self.fleet) {
            return match infeasible(state, &hosts.class) {
                None => WaitReason::NoWorkers,
                Some(_) => WaitReason::Infeasible,
            };
        }
        if fitting >= nodes {
            return WaitReason::Reserved;
        }
        let before = self.fleet.round_start().filter(|(slot, capacity)| {
            let avoided = avoid.is_some_and(|avoid| avoid.contains(&capacity.id));
            let eligible = hosts.eligible(*slot).filter(|_| !avoided);
            eligible.is_some_and(|gpus| capacity.fits(&hosts.class.request, gpus))
        });
        match before.count() + fitting >= nodes {
            true => WaitReason::Priority,
            false => WaitReason::Resources,
        }
    }
    fn fit_key(&self, subqueue: &Subqueue) -> FitKey {
        let per_owner = !self.state.rules().bookings.is_empty();
        (subqueue.class, subqueue.limit, per_owner.then_some(subqueue.owner))
    }

    /// Records a failed placement for all equivalent tasks. The first task that lacks capacity gets the backfill reservation.
    fn record_failure(&mut self, candidate: &Candidate<'a>, reason: WaitReason) -> WaitReason {
        if reason.needs_capacity() && self.reservation.is_none() {
            self.backfill_head.get_or_insert(*candidate);
        }
        if candidate.avoid.is_none() {
            self.failed.insert(self.fit_key(&candidate.subqueue), reason);
            if reason.needs_capacity() && !self.blocked.contains(&candidate.subqueue.class) {
                self.blocked.push(candidate.subqueue.class);
            }
        }
        reason
    }

    /// Computes the deferred backfill reservation. Nothing was placed since its task failed to fit, so deferring changes nothing.
    fn reserve_backfill(&mut self) {
        let Some(candidate) = self.backfill_head.take() else { return };
        let avoid = self.avoided(&candidate);
        let now = self.view.now;
        self.hosts(candidate.subqueue.class);
        let hosts = self.classes.hosts(candidate.subqueue.class);
        let class = hosts.class.clone();
        let mut parts: Vec<(Slot, Request)> =
            hosts.feasible_hosts(self.fleet).map(|slot| (slot, class.request.clone())).collect();
        let is_spread = parts.is_empty();
        if is_spread {
            let spread =
                hosts.spread(self.state, self.fleet, Capacity::without_jobs).into_iter().flatten();
            let scale = |resources: Resources| scale_request(&class.request, resources.gpus.len());
            parts.extend(spread.map(|(slot, resources)| (slot, scale(resources))));
        }
        let mut estimates: Vec<StartEstimate> = Vec::new();
        let window = self.window(&candidate.subqueue);
        for (slot, request) in parts {
            let id = self.fleet.capacity(slot).id;
            if avoid.is_some_and(|avoid| avoid.contains(&id)) {
                continue;
            }
            let eligible =
                self.classes.hosts(candidate.subqueue.class).eligible(slot).unwrap_or_default();
            let capacity = self.fleet.capacity(slot);
            let estimate =
                estimate_start(&request, eligible, slot, capacity, self.held_on(slot), now);
            estimates.extend(estimate.filter(|it| window.may_start(id, it.at.unwrap_or(now))));
        }
        sort(&mut estimates);
        let chosen = match is_spread {
            true => (!estimates.is_empty()).then_some(estimates),
            false => self.first_in_one_network(estimates, class.nodes()),
        };
        self.reservation = chosen.map(|chosen| Reservation::new(candidate.job, chosen));
    }

    /// Returns a worker's allocations, including this round's placements, each with its deadline.
    pub fn held_on(&self, slot: Slot) -> Vec<(Option<Timestamp>, Resources)> {
        let now = self.view.now;
        let planned = self.planned.get(&slot).into_iter().flatten();
        let runs = self.fleet.allocations(self.state, slot).iter().map(|held| {
            let leaves = self.stopping.contains(&held.attempt).then_some(Deadline::In(held.grace));
            (leaves.unwrap_or(held.deadline).until(now), held.resources)
        });
        runs.chain(planned.map(|(end, resources)| (end.until(now), *resources))).collect()
    }

    /// Returns the next `max` jobs after `position`, in scheduling order.
    pub fn next_jobs(&self, position: Position, max: usize) -> Vec<(Subqueue, Position)> {
        let behind = |(subqueue, jobs): (Subqueue, &BTreeSet<Position>)| {
            let behind = jobs.range((Bound::Excluded(position), Bound::Unbounded)).take(max);
            behind
                .map(|position| (self.sort_key(&subqueue, *position), subqueue))
                .collect::<Vec<_>>()
        };
        let mut next: Vec<(SortKey, Subqueue)> = self.subqueues.iter().flat_map(behind).collect();
        next.sort_unstable();
        next.into_iter().take(max).map(|(key, subqueue)| (subqueue, key.position)).collect()
    }

    /// Selects the first `nodes` workers that are in one network.
    fn first_in_one_network(
        &self,
        estimates: Vec<StartEstimate>,
        nodes: usize,
    ) -> Option<Vec<StartEstimate>> {
        let mut networks: BTreeMap<&str, Vec<StartEstimate>> = BTreeMap::new();
        for estimate in estimates {
            let worker = self.state.workers.get(&self.fleet.capacity(estimate.slot).id)?;
            // The network is irrelevant for a single-node job.
            let network = if nodes == 1 { Some("") } else { network(worker) };
            let Some(network) = network else { continue };
            let group = networks.entry(network).or_default();
            group.push(estimate);
            if group.len() == nodes {
                return networks.remove(network);
            }
        }
        None
    }
}

/// Distributes ranks evenly over the workers; the first workers take the remainder. A `--nodes any` job has one rank per GPU.
fn assign_ranks(slices: &mut [Slice], spec: &JobSpec) {
    let workers = slices.len() as u32;
    if spec.layout == Layout::Anywhere && (workers > 1 || spec.backend == Backend::Distributed) {
        let mut next = 0;
        for slice in slices {
            (slice.first_rank, slice.ranks) = (next, slice.gpus.len() as u32);
            next += slice.ranks;
        }
        return;
    }
    let world = spec.world_size().max(workers);
    let mut next = 0;
    for (index, slice) in (0..).zip(slices) {
        slice.first_rank = next;
        slice.ranks = world / workers + u32::from(index < world % workers);
        next += slice.ranks;
    }
}
