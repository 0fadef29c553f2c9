//! Selects the attempts to preempt for a job that does not fit.
//!
//! Only preemptible jobs can be chosen, each at most as often as the policy allows. A multi-node attempt is always preempted on all
//! its nodes. The freed capacity is reserved for the job that caused the preemption.
//!
//! Under the FIFO, priority and fair-share orders, a preempted job must have a lower priority or use GPUs that are guaranteed to
//! another queue. The attempts that lose the least work are chosen. Under the shortest-job-first orders (`srsf` and `las`), jobs
//! are preempted if that clearly raises the expected rate of job completions.
//!
//! The same search chooses the [`idle`] tasks that go to sleep. They cost almost nothing, so they are chosen first.
//! For the first job that does not fit, it also chooses among the [loans](super::lending).

use std::{
    cell::{Cell, OnceCell, RefCell},
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use super::{
    backfill::Reservation,
    capacity::{Allocation, Capacity, Resources},
    class::{ClassId, NodeRequest},
    context::{Candidate, Context},
    fleet::Slot,
    gang::{Requests, network, part_requests, spread_gpus},
    hosts::Hosts,
    idle,
    order::{Position, SortKey, Utility, priority, rank_by_service},
    subqueue::Subqueue,
};
use crate::{
    model::{
        AttemptId, GpuSet, Job, JobId, Layout, Millis, QueueOrder, StopReason, TaskId, Timestamp,
        WorkerId,
    },
    state::State,
};

/// Factor by which a preemption's benefit must exceed its cost under the `srsf` (shortest job first) order. Both are measured in
/// expected job completions per unit of time. The margin keeps similar jobs from preempting each other forever.
const MARGIN: Utility = 1.2;
/// Factor by which a preemption's benefit must exceed its cost under the `las` (least attained service) order. Higher than the
/// factor for `srsf`, because run times are unknown.
const LAS_MARGIN: Utility = 1.5;
/// Under shortest-job-first policies, an attempt cannot be preempted until it has run this long. Otherwise jobs that together
/// fill a worker could preempt each other in turn.
const MIN_RUN_TIME: Millis = Millis(5 * 60_000);
/// Maximum number of candidate sets of workers to score when deciding where to preempt for a waiting job. The workers whose running
/// attempts are cheapest to preempt are tried first.
const MAX_VICTIM_SETS: usize = 8;
/// Number of additional waiting jobs that the scheduler looks at when it scores a possible preemption. Preempting for one job may
/// free more resources than that job needs, and the score is higher if these other jobs can use the rest.
const LOOKAHEAD: usize = 16;

/// The preemptions that are in progress during one scheduling round.
#[derive(Default)]
pub(super) struct Preemptions {
    /// Resources that stopping attempts will free, and that are already reserved for specific waiting jobs.
    pub reserved: Vec<Reservation>,
    /// The sort keys that the jobs now being preempted will have in the scheduling order once they are requeued. A waiting job may
    /// reserve the resources that they free only if it sorts before all of them.
    victim_keys: BTreeSet<SortKey>,
    /// Workers that were freed by a multi-node job that is still being preempted on its other workers. Each maps to the sort key
    /// that the preempted job will have in the scheduling order, and only jobs that sort before it may use the worker.
    ///
    /// The preempted job is requeued only once it has stopped everywhere. Until then, lower-ranked jobs could otherwise take its
    /// workers.
    pub vacated: BTreeMap<Slot, SortKey>,
    /// The result of [`idle::any`] at the start of the round.
    pub has_idle: bool,
    /// The first job of the round that lacked free capacity. Only it lends and reclaims GPUs.
    pub head: Option<JobId>,
    /// Whether loans are being preempted for `head`.
    is_reclaiming: bool,
    /// Groups of equivalent jobs for which this round found nothing to preempt, so that the search is not repeated.
    no_victims: BTreeSet<(ClassId, Option<Subqueue>)>,
    /// The earliest time at which an attempt that is too new to preempt will have run long enough. The scheduler retries then.
    next_preemptible: Cell<Option<Timestamp>>,
    /// The lowest priority of any preemptible job, as (queue priority, job priority). A waiting job whose priority is not higher
    /// cannot preempt on priority, so the scheduler can skip that search.
    min_priority: OnceCell<Option<(u32, u32)>>,
    /// Under the shortest-job-first orders, the possible victims on each worker that a search has examined. Their costs are the
    /// same for every waiting job, so the round computes them once. Attempts that it has preempted since are still listed.
    victims: RefCell<BTreeMap<Slot, Rc<[Victim]>>>,
}

/// A search for running attempts to preempt so that one waiting job can start.
struct Search<'a> {
    cx: &'a Context<'a>,
    preemptions: &'a Preemptions,
    candidate: &'a Candidate<'a>,
    hosts: &'a Hosts,
    /// The workers that the waiting task avoids.
    avoid: &'a BTreeSet<WorkerId>,
    /// Whether there are loans that the job may preempt.
    reclaims: bool,
}

/// The result of a preemption search: what the waiting job will use on each worker, and the attempts to stop to make room.
type Selection = (Requests, BTreeSet<AttemptId>);
type Capacities = BTreeMap<Slot, Capacity>;

/// An attempt that may be preempted, with the resources that it holds on one worker.
#[derive(Clone, Copy)]
struct Victim {
    attempt: AttemptId,
    /// The cost of preempting the attempt. For a multi-node attempt, this is only this worker's part of the cost.
    cost: Utility,
    /// Number of workers that the attempt was placed on.
    nodes: usize,
    resources: Resources,
}

/// A waiting job that could use the capacity that a preemption frees.
struct Beneficiary<'a> {
    class: ClassId,
    hosts: &'a Hosts,
    utility: Utility,
}

/// The attempts that must be preempted for a job to fit on one worker.
struct VictimSet {
    cost: Utility,
    slot: Slot,
    victims: Vec<Victim>,
}

impl Preemptions {
    /// Loads the preemptions from earlier rounds whose victims are still stopping.
    pub fn new(cx: &Context) -> Self {
        let mut preemptions = Preemptions { has_idle: idle::any(cx), ..Preemptions::default() };
        for id in cx.stopping.iter().filter(|_| !cx.uses_utility()) {
            let Some(attempt) = cx.state.live_attempt(*id) else { continue };
            let key = cx.requeued_key(*id).filter(|_| attempt.stop == Some(StopReason::Preempted));
            let Some(key) = key else { continue };
            preemptions.victim_keys.insert(key);
            let left = attempt.parts.iter().filter(|part| !part.is_live());
            for slot in left.filter_map(|part| cx.fleet.slot(part.slice.worker)) {
                let first = preemptions.vacated.entry(slot).or_insert(key);
                *first = key.min(*first);
            }
        }
        preemptions
    }

    /// Whether the job has reserved resources that will be free once the attempts now stopping have ended.
    pub fn has_reservation(&self, id: JobId) -> bool {
        self.reserved.iter().any(|reserved| reserved.job == id)
    }

    /// Makes room for a waiting job. Reserves the resources of attempts that are already stopping, and preempts more attempts if
    /// the job needs more. Returns whether resources are now reserved for the job.
    pub fn reserve<'a>(&mut self, cx: &mut Context<'a>, candidate: &Candidate<'a>) -> bool {
        if self.has_reservation(candidate.id) {
            return true;
        }
        // With `srsf` and `las`, a failed search applies to the whole class, whose later jobs have less utility.
        let class = candidate.subqueue.class;
        let scope = (class, (!cx.uses_utility()).then_some(candidate.subqueue));
        let reclaims =
            *self.head.get_or_insert(candidate.id) == candidate.id && has_loans(cx, candidate);
        if self.no_victims.contains(&scope) || !(reclaims || self.may_preempt(cx, candidate.job)) {
            return false;
        }
        let avoid = cx.avoided(candidate);
        let hosts = cx.classes.hosts(class);
        let search = Search { cx, preemptions: self, candidate, hosts, avoid, reclaims };
        // Loans have no limit of preemptions, so the job must be sure to start on the chosen workers.
        let found = match reclaims && hosts.class.nodes() > 1 {
            true => {
                outside_networks(cx.state).iter().find_map(|avoid| Search { avoid, ..search }.run())
            }
            false => search.run(),
        };
        let Some((requests, victims)) = found else {
            self.no_victims.extend(candidate.avoid.is_none().then_some(scope));
            cx.wake_at(self.next_preemptible.get());
            return false;
        };
        for victim in &victims {
            if cx.view.idle.contains_key(victim) {
                cx.plan.sleeps.push(*victim);
            } else {
                self.victim_keys.extend(cx.requeued_key(*victim));
                cx.plan.preemptions.push(*victim);
            }
        }
        // A job that only takes what a lender leaves over must not be placed before the lender.
        if !(self.is_reclaiming && victims.is_empty()) {
            cx.preemptors.insert(candidate.id);
        }
        self.is_reclaiming |= reclaims;
        cx.stopping.extend(victims);
        self.reserved.push(Reservation::on_workers(cx, candidate, requests));
        true
    }

    /// Whether a preemption search is worth running: some running job might be preemptible by this one, or an attempt is already
    /// stopping. This check is cheap and usually false.
    pub fn may_preempt(&self, cx: &Context, job: &Job) -> bool {
        let has_victims = |lowest| {
            cx.uses_utility()
                || lowest < priority(cx.state, job)
                || cx.state.queues.get(&job.spec.queue).is_some_and(|it| it.guaranteed_gpus > 0)
        };
        self.has_idle
            || self.may_preempt_any(cx)
                && (!cx.stopping.is_empty() || self.min_priority(cx).is_some_and(has_victims))
    }

    /// Whether a preemption search could be worth running for a job with a high enough priority.
    pub fn may_preempt_any(&self, cx: &Context) -> bool {
        self.has_idle
            || cx.state.policy().preemptions > 0
                && (!cx.stopping.is_empty() || self.min_priority(cx).is_some())
    }

    fn min_priority(&self, cx: &Context) -> Option<(u32, u32)> {
        *self.min_priority.get_or_init(|| {
            let mut priorities = cx.state.preemptible_jobs().map(|job| priority(cx.state, job));
            // The shortest-job-first orders ignore priorities, so any preemptible job will do.
            if cx.uses_utility() { priorities.next() } else { priorities.min() }
        })
    }
}

impl Search<'_> {
    /// Chooses the workers for a waiting job, and the attempts to preempt on them. Prefers resources that attempts which are
    /// already stopping will free, so that no further attempt has to be preempted.
    fn run(&self) -> Option<Selection> {
        let Search { cx, hosts, candidate, .. } = *self;
        let (request, nodes) = (&hosts.class.request, hosts.class.nodes());
        // Capacity that preempted jobs left is not available to jobs behind them. `srsf` and `las` compare utilities instead.
        let first_victim = self.preemptions.victim_keys.first().filter(|_| !cx.uses_utility());
        let is_behind =
            !self.reclaims && first_victim.is_some_and(|key| *key < cx.priority_key(candidate));
        let uses_stopping = !cx.stopping.is_empty() && !is_behind;
        if hosts.class.layout == Layout::Anywhere && hosts.feasible(cx.fleet).next().is_none() {
            // The gain of a preemption can be computed only for a fixed number of nodes.
            let may_preempt = !cx.uses_utility() && !is_behind;
            let may_fit = uses_stopping || may_preempt || self.preemptions.has_idle;
            return may_fit.then(|| self.fit_spread(may_preempt))?;
        }
        let slots = || hosts.feasible(cx.fleet).filter(|slot| self.may_start(*slot));
        let has_required = !hosts.class.requirements.required.is_empty();
        let id_of = |slot: &Slot| cx.fleet.capacity(*slot).id;
        if uses_stopping {
            let fits = |slot: &Slot| self.future_capacity(*slot).fits(request, self.gpus(*slot));
            let limit = if has_required { usize::MAX } else { nodes };
            let mut found: Vec<Slot> = slots().filter(fits).take(limit).collect();
            let has_all = hosts.class.required_first(cx.state, &mut found, id_of).is_some();
            if has_all && found.len() >= nodes {
                let requests = found[..nodes].iter().map(|slot| (*slot, request.clone())).collect();
                return Some((requests, BTreeSet::new()));
            }
        }
        let sets = slots().filter_map(|slot| self.victim_set(slot));
        let mut sets: Vec<_> = sets.filter(|it| !is_behind || !it.victims.is_empty()).collect();
        sets.sort_unstable_by(|a, b| a.cost.total_cmp(&b.cost).then(a.slot.cmp(&b.slot)));
        if has_required {
            hosts.class.required_first(cx.state, &mut sets, |set| id_of(&set.slot))?;
            sets.truncate(nodes);
        }
        let needs_utility = cx.uses_utility() && sets.len() >= nodes;
        let jobs = if needs_utility { self.beneficiaries() } else { Vec::new() };
        let gains = sets.windows(nodes).take(MAX_VICTIM_SETS).map(|it| (self.gain(it, &jobs), it));
        let (gain, sets) = gains.reduce(|best, next| if next.0 > best.0 { next } else { best })?;
        let victims = sets.iter().flat_map(|set| &set.victims).map(|victim| victim.attempt);
        let requests = sets.iter().map(|set| (set.slot, request.clone()));
        (gain > 0.0).then(|| (requests.collect(), victims.collect()))
    }

    fn may_start(&self, slot: Slot) -> bool {
        let id = self.cx.fleet.capacity(slot).id;
        !self.avoid.contains(&id) && self.cx.window(self.candidate).may_start(id, self.cx.view.now)
    }

    /// Whether a possible victim can be chosen. A task that a worker has failed preempts nothing, but idle tasks sleep for it.
    fn may_choose(&self, victim: AttemptId, may_preempt: bool) -> bool {
        !self.cx.stopping.contains(&victim)
            && (may_preempt && self.candidate.avoid.is_none()
                || self.cx.view.idle.contains_key(&victim))
    }

    /// Returns the worker's GPUs that match the job.
    fn gpus(&self, slot: Slot) -> GpuSet {
        self.hosts.eligible(slot).unwrap_or_default()
    }

    fn allocations(&self, slot: Slot) -> impl Iterator<Item = &Allocation> {
        self.cx.fleet.allocations(self.cx.state, slot).iter()
    }

    /// Chooses the attempts to preempt on one worker so that the waiting job fits, or returns `None` if it cannot fit. Adds
    /// attempts in order of preemption cost until there is room. Then spares any that are not needed, costliest first.
    fn victim_set(&self, slot: Slot) -> Option<VictimSet> {
        let (request, eligible) = (&self.hosts.class.request, self.gpus(slot));
        let victims = self.victims(slot);
        let mut victims = victims.iter().filter(|it| self.may_choose(it.attempt, true));
        let mut capacity = self.future_capacity(slot);
        let mut stopped = Vec::new();
        while !capacity.fits(request, eligible) {
            let victim = victims.next()?;
            capacity.release(&victim.resources);
            stopped.push(*victim);
        }
        stopped.reverse();
        // Reusing this copy saves an allocation for each victim.
        let mut spared = capacity.clone();
        stopped.retain(|victim| {
            spared.copy_free_from(&capacity);
            spared.allocate(&victim.resources);
            let is_needed = !spared.fits(request, eligible);
            if !is_needed {
                std::mem::swap(&mut capacity, &mut spared);
            }
            is_needed
        });
        Some(VictimSet { cost: stopped.iter().map(|it| it.cost).sum(), slot, victims: stopped })
    }

    /// Returns the attempts on a worker that the waiting job may preempt, cheapest first. Some may already be stopping.
    fn victims(&self, slot: Slot) -> Rc<[Victim]> {
        let find = || {
            let victims = self.allocations(slot).filter_map(|held| {
                let Allocation { attempt, nodes, resources, .. } = *held;
                Some(Victim { attempt, cost: self.cost(held)?, nodes, resources })
            });
            let mut victims: Vec<_> = victims.collect();
            victims
                .sort_unstable_by(|a, b| a.cost.total_cmp(&b.cost).then(a.attempt.cmp(&b.attempt)));
            Rc::from(victims)
        };
        match self.cx.uses_utility() {
            true => self.preemptions.victims.borrow_mut().entry(slot).or_insert_with(find).clone(),
            false => find(),
        }
    }

    /// Chooses workers for a `--nodes any` job, whose GPUs can be spread over any number of nodes. Resources of stopping attempts
    /// count as free. If those are too few and `may_preempt` is set, also chooses running attempts to preempt.
    fn fit_spread(&self, may_preempt: bool) -> Option<Selection> {
        let request = &self.hosts.class.request;
        let wanted = request.gpus.count as usize;
        let slots = self.cx.fleet.schedulable().map(|(slot, _)| slot);
        let slots = slots.filter(|it| self.may_start(*it) && self.hosts.eligible(*it).is_some());
        let mut capacities: Capacities = slots.map(|it| (it, self.future_capacity(it))).collect();
        let spread = |capacities: &Capacities| {
            let workers = capacities.iter().map(|(slot, it)| (*slot, it.clone(), self.gpus(*slot)));
            spread_gpus(self.cx.state, request, workers.collect())
        };
        let free_gpus = |capacities: &Capacities| -> usize {
            capacities.iter().map(|(slot, it)| it.usable(request, self.gpus(*slot)).len()).sum()
        };
        let mut found = spread(&capacities);
        let mut stopped = Vec::new();
        if found.is_none() && (may_preempt || self.preemptions.has_idle) {
            let mut victims = self.cheapest(&capacities);
            victims.retain(|(victim, _)| self.may_choose(*victim, may_preempt));
            let victim_gpus: usize = victims.iter().map(|(_, (_, gpus))| gpus).sum();
            let is_possible = victim_gpus + free_gpus(&capacities) >= wanted;
            let mut victims = is_possible.then_some(victims)?.into_iter();
            while found.is_none() {
                let (victim, _) = victims.next()?;
                self.adjust(&mut capacities, victim, Capacity::release);
                stopped.push(victim);
                if free_gpus(&capacities) >= wanted {
                    found = spread(&capacities);
                }
            }
        }
        // Drop the victims that turned out to be unnecessary.
        let mut needed = BTreeSet::new();
        for victim in stopped.into_iter().rev() {
            let mut without = capacities.clone();
            self.adjust(&mut without, victim, Capacity::allocate);
            match spread(&without) {
                Some(other) => (capacities, found) = (without, Some(other)),
                None => drop(needed.insert(victim)),
            }
        }
        Some((part_requests(request, found?), needed))
    }

    /// Returns the possible victims on these workers with their cost and GPU count, cheapest first.
    fn cheapest(&self, capacities: &Capacities) -> Vec<(AttemptId, (Utility, usize))> {
        let mut costs: BTreeMap<AttemptId, (Utility, usize)> = BTreeMap::new();
        for held in capacities.keys().flat_map(|slot| self.allocations(*slot)) {
            if let Some(cost) = self.cost(held).filter(|_| !held.resources.gpus.is_empty()) {
                let (sum, gpus) = costs.entry(held.attempt).or_default();
                (*sum, *gpus) = (*sum + cost, *gpus + held.resources.gpus.len());
            }
        }
        let mut victims = Vec::from_iter(costs);
        victims.sort_unstable_by(|(a, (x, _)), (b, (y, _))| x.total_cmp(y).then(a.cmp(b)));
        victims
    }

    /// Simulates preempting one attempt, or undoes that, on temporary copies of the workers' capacities. On each worker, calls
    /// `change` with the resources that the attempt holds there: pass `Capacity::release` to free them, or `Capacity::allocate` to
    /// take them again.
    fn adjust(
        &self,
        workers: &mut Capacities,
        id: AttemptId,
        change: fn(&mut Capacity, &Resources),
    ) {
        for (slot, capacity) in workers {
            let held = self.allocations(*slot).filter(|it| it.attempt == id);
            held.for_each(|it| change(capacity, &it.resources));
        }
    }

    /// Returns the cost of stopping a running attempt to make room for the waiting job, or `None` if that is not allowed. Under
    /// shortest-job-first orders, an attempt costs more the closer it is to finishing. Otherwise the cost is the work lost.
    fn cost(&self, held: &Allocation) -> Option<Utility> {
        let (cx, job) = (self.cx, self.candidate.job);
        let (state, now) = (cx.state, cx.view.now);
        if cx.view.idle.contains_key(&held.attempt) {
            return idle::cost(cx, job, held.attempt);
        }
        let other = state.jobs.get(&held.attempt.task.job)?;
        let task = state.tasks.get(&held.attempt.task)?;
        let attempt = task.attempt()?;
        let is_loan = self.reclaims && cx.may_reclaim(self.candidate, held);
        if !(is_loan || may_be_preempted(state, other, task.preemptions))
            || cx.stopping.contains(&held.attempt)
        {
            return None;
        }
        let ran = attempt.started_at.map_or(Millis(0), |at| now.since(at));
        if cx.uses_utility() {
            let preemptible_at = attempt.started_at.unwrap_or(now) + MIN_RUN_TIME;
            if preemptible_at > now {
                let next = &self.preemptions.next_preemptible;
                next.set(next.get().into_iter().chain([preemptible_at]).min());
                return None;
            }
            let attained = Millis(task.served.0 + ran.0);
            let rank = rank_by_service(state.policy(), cx.estimator, other, attained);
            let margin = if state.policy().order == QueueOrder::Las { LAS_MARGIN } else { MARGIN };
            // A multi-node attempt's cost is divided among its workers.
            return Some(margin * rank.utility(&other.spec, now) / attempt.parts.len() as Utility);
        }
        // GPUs of another queue are protected within its guarantee, or the two queues would preempt each other forever.
        let ledger = cx.ledger.as_ref().filter(|_| other.spec.queue != job.spec.queue);
        let used = ledger.map_or(0, |ledger| ledger.queue_usage(&other.spec.queue).gpus);
        let guarantee = state.queues.get(&other.spec.queue).map_or(0, |it| it.guaranteed_gpus);
        let is_borrowed = used > u64::from(guarantee);
        let is_protected = used > 0 && !is_borrowed;
        // Anyone can choose a job's priority, so under fair share only that of its queue counts against another user.
        let is_fair = state.policy().order == QueueOrder::FairShare && state.settings().protection;
        let (own, others) = (priority(state, job), priority(state, other));
        let outranks =
            if is_fair && other.user != job.user { others.0 < own.0 } else { others < own };
        // A victim that is scheduled first after requeueing would retake the capacity and be preempted again.
        let is_lower = outranks
            && cx.requeued_key(held.attempt).is_some_and(|it| cx.priority_key(self.candidate) < it);
        let reclaims = is_borrowed && cx.fits_guarantee(self.candidate.subqueue.group());
        let is_allowed = (is_lower && !is_protected) || reclaims || is_loan;
        // The cost is the work lost since the attempt started.
        is_allowed.then_some((ran.0 + 1) as Utility * (held.resources.gpus.len() + 1) as Utility)
    }

    /// Returns the waiting job and the next few in scheduling order, which could use capacity left over from its preemption.
    fn beneficiaries(&self) -> Vec<Beneficiary<'_>> {
        let Search { cx, candidate, .. } = *self;
        let mut next: Vec<(SortKey, ClassId)> = Vec::new();
        for (id @ (_, class), group) in cx.subqueues.groups() {
            // The keys of one group differ only in the position.
            let key = cx.sort_key(id, candidate.position);
            let later = group.after(candidate.position).take(LOOKAHEAD);
            for key in later.map(|position| SortKey { position, ..key }) {
                let index = next.partition_point(|(other, _)| *other < key);
                if index == LOOKAHEAD {
                    break;
                }
                next.insert(index, (key, class));
                next.truncate(LOOKAHEAD);
            }
        }
        let beneficiary = |((rank, id), class): (Position, ClassId)| {
            let utility =
                cx.state.jobs.get(&id).map_or(0.0, |it| rank.utility(&it.spec, cx.view.now));
            Beneficiary { class, hosts: cx.classes.hosts(class), utility }
        };
        let first = (candidate.position, candidate.subqueue.class);
        let next = next.into_iter().map(|(key, class)| (key.position, class));
        [first].into_iter().chain(next).map(beneficiary).collect()
    }

    /// Scores one choice of attempts to preempt. Higher is better, and only a positive score justifies preempting.
    ///
    /// Under the shortest-job-first orders, the score is the benefit of the jobs that could start minus the cost of those
    /// stopped. Under other orders it is always positive, and higher when less work is lost.
    fn gain(&self, sets: &[VictimSet], jobs: &[Beneficiary]) -> Utility {
        let cx = self.cx;
        if !cx.uses_utility() {
            // The job is entitled to preempt, so the cheapest victims are the best.
            return 1.0 / (1.0 + sets.iter().map(|set| set.cost).sum::<Utility>());
        }
        // A multi-node attempt can be a victim on several of the workers.
        let mut victims: Vec<_> = sets.iter().flat_map(|set| &set.victims).collect();
        victims.sort_unstable_by_key(|victim| victim.attempt);
        victims.dedup_by_key(|victim| victim.attempt);
        let mut gain = 0.0;
        victims.iter().for_each(|victim| gain -= victim.cost * victim.nodes as Utility);
        if jobs.iter().fold(gain, |gain, job| gain + job.utility) <= 0.0 {
            // The preemption would not be worthwhile even if all the jobs could start.
            return 0.0;
        }
        let mut capacities = self.capacities_without(sets, &victims);
        // Capacity only shrinks from here on, so a class that did not fit once is not tried again.
        let mut too_large = Vec::new();
        for job in jobs {
            if too_large.contains(&job.class) {
                continue;
            }
            match try_allocate(&mut capacities, job.hosts) {
                true => gain += job.utility,
                false => too_large.push(job.class),
            }
        }
        gain
    }

    /// Predicts the free capacity of the workers of `sets` once `victims` have stopped, in slot order. A multi-node victim frees all
    /// its workers, so the result includes those that the waiting job does not need.
    fn capacities_without(&self, sets: &[VictimSet], victims: &[&Victim]) -> Vec<(Slot, Capacity)> {
        let cx = self.cx;
        let gangs = victims.iter().filter(|victim| victim.nodes > 1);
        let parts =
            gangs.filter_map(|it| cx.state.live_attempt(it.attempt)).flat_map(|it| &it.parts);
        let others = parts.filter_map(|part| cx.fleet.slot(part.slice.worker));
        let mut slots: Vec<Slot> = sets.iter().map(|set| set.slot).chain(others).collect();
        slots.sort_unstable();
        slots.dedup();
        let without_victims = |slot| {
            let mut capacity = self.future_capacity(slot);
            let is_victim = |held: &&Allocation| {
                victims.binary_search_by_key(&held.attempt, |victim| victim.attempt).is_ok()
            };
            self.allocations(slot).filter(is_victim).for_each(|it| capacity.release(&it.resources));
            (slot, capacity)
        };
        slots.into_iter().map(without_victims).collect()
    }

    /// Predicts a worker's free capacity after the preemptions in progress. Adds the resources of the attempts that are stopping,
    /// and subtracts those reserved for the waiting jobs that will replace them.
    fn future_capacity(&self, slot: Slot) -> Capacity {
        let mut capacity = self.cx.fleet.capacity(slot).clone();
        capacity.await_driver();
        if !self.cx.stopping.is_empty() {
            let stopping =
                self.allocations(slot).filter(|it| self.cx.stopping.contains(&it.attempt));
            stopping.for_each(|it| capacity.release(&it.resources));
        }
        let reserved = self.preemptions.reserved.iter().filter_map(|it| it.request_on(slot));
        for (request, eligible) in reserved {
            if let Some(resources) = first_fit(&capacity, request, eligible) {
                capacity.allocate(&resources);
            }
        }
        capacity
    }
}

/// Simulates placing one task: subtracts its request from the given worker capacities if it fits. Returns whether the task fit.
fn try_allocate(capacities: &mut [(Slot, Capacity)], hosts: &Hosts) -> bool {
    let fit = |(slot, capacity): &(Slot, Capacity)| {
        first_fit(capacity, &hosts.class.request, hosts.eligible(*slot)?)
    };
    let nodes = hosts.class.nodes();
    if nodes > 1 && capacities.iter().filter_map(fit).take(nodes).count() < nodes {
        return false;
    }
    let parts = capacities.iter_mut().filter_map(|worker| Some((fit(worker)?, &mut worker.1)));
    let mut allocated = 0;
    for (resources, capacity) in parts.take(nodes) {
        capacity.allocate(&resources);
        allocated += 1;
    }
    allocated == nodes
}

/// Picks resources for a request on one worker, or returns `None` if it does not fit. Simply takes the first usable GPUs, because
/// the result is used for estimates in which only the GPU count matters.
fn first_fit(capacity: &Capacity, request: &NodeRequest, eligible: GpuSet) -> Option<Resources> {
    let gpus = capacity.first_fit(request, eligible)?;
    Some(Resources::on_worker(capacity, request, gpus))
}

/// Returns the workers outside each network.
fn outside_networks(state: &State) -> Vec<BTreeSet<WorkerId>> {
    let names: BTreeSet<&str> = state.workers.values().filter_map(|it| network(it)).collect();
    let outside = |name| state.workers.iter().filter(move |(_, it)| network(it) != Some(name));
    names.into_iter().map(|name| outside(name).map(|(id, _)| *id).collect()).collect()
}

/// Whether any running attempt is a loan that `head` may preempt.
fn has_loans(cx: &Context, head: &Candidate) -> bool {
    let mut held =
        cx.fleet.schedulable().flat_map(|(slot, _)| cx.fleet.allocations(cx.state, slot));
    cx.state.preemptible_jobs().next().is_some()
        && !cx.uses_utility()
        && held.any(|it| cx.may_reclaim(head, it))
}

pub(super) fn is_preemptible(state: &State, job: &Job, task: TaskId) -> bool {
    may_be_preempted(state, job, state.tasks.get(&task).map_or(0, |task| task.preemptions))
}

/// Whether a task of `job` that has been preempted `preemptions` times may be preempted again.
fn may_be_preempted(state: &State, job: &Job, preemptions: u32) -> bool {
    job.spec.preemptible && preemptions < state.policy().preemptions
}
