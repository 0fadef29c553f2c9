//! One scheduling round: visits the waiting jobs in order, and places each or records why it must wait.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    Plan,
    avoidance::trial_task,
    backfill::Reservation,
    capacity::Resources,
    class::ClassId,
    context::{Candidate, Context},
    fleet::Slot,
    gang::{Parts, select_alike_gang},
    give_way,
    gpu_choice::common_model,
    group::Blocker,
    idle,
    infeasible::infeasible_class,
    lending::{Terms, is_short, shares_quota},
    placement::gpu_sets,
    preemption::{Preemptions, is_preemptible},
    prefetch,
    quota::gpu_quotas,
    subqueue::{Owner, Subqueue, WaitState, max_running},
    traversal::{Progress, Traversal, Waits},
};
use crate::model::{
    Backend, Deadline, JobId, JobSpec, Layout, Millis, Slice, TaskId, TaskStatus, WaitReason,
};

struct Round<'a> {
    cx: Context<'a>,
    preemptions: Preemptions,
    /// The requirements of the tasks that could not be placed in this round, each with the reason. Free capacity only shrinks
    /// during a round, so other tasks with the same requirements are skipped.
    failed: BTreeMap<FitKey, Failure>,
    /// The job classes (jobs with identical requirements) that have lacked free capacity so far in this round.
    blocked: Vec<ClassId>,
    backfill: Option<Reservation>,
    /// The first job in this round that had to wait for free capacity. The scheduler reserves resources for it, so that backfilled
    /// jobs cannot delay it, but computes the reservation only once a later job could take those resources.
    backfill_head: Option<Candidate<'a>>,
    /// The job of `backfill`, if it [lends](super::lending) its GPUs.
    lender: Option<Candidate<'a>>,
}

/// Why a task could not be placed.
#[derive(Clone, Copy)]
struct Failure {
    reason: WaitReason,
    /// Whether the task had to leave room for the backfill reservation.
    obeyed_backfill: bool,
}

/// Identifies tasks that fit on exactly the same workers, so that once one of them does not fit, the scheduling round can skip the
/// others. It holds the task's requirements and time limit. If any workers are reserved for specific users, or the task shares a
/// quota with a lender, it also holds the task's queue and user.
type FitKey = (ClassId, Option<Millis>, Option<Owner>);

/// Runs one scheduling round.
pub(super) fn run(mut cx: Context) -> (Plan, Waits) {
    prefetch::recall_stalled(&mut cx);
    give_way::to_reserved_workers(&mut cx);
    let mut round = Round {
        preemptions: Preemptions::new(&cx),
        cx,
        failed: BTreeMap::new(),
        blocked: Vec::new(),
        backfill: None,
        backfill_head: None,
        lender: None,
    };
    let waits = round.schedule_all();
    if round.cx.state.has_early_borrowers() {
        round.reserve_for_head();
        round.backfill.iter_mut().for_each(|it| give_way::to_lender(&mut round.cx, it));
    }
    let all = round.backfill.iter().chain(&round.preemptions.reserved);
    let reserved = all.min_by_key(|it| Some(it.job) != round.preemptions.head);
    (Plan { reserved: reserved.map(Reservation::summary), ..round.cx.plan }, waits)
}

impl<'a> Round<'a> {
    /// Schedules the waiting jobs in order, until all are handled or the round reaches its limit of placements.
    fn schedule_all(&mut self) -> Waits {
        let done = self.schedule_preemptors();
        let mut traversal = Traversal::new(&self.cx);
        while !self.cx.is_budget_spent()
            && let Some((visit, candidate)) = traversal.next(&self.cx)
        {
            let is_done = done.contains(&candidate.id);
            let progress = if is_done { Progress::Done(None) } else { self.schedule(&candidate) };
            traversal.record(&mut self.cx, visit, progress);
        }
        traversal.waits
    }

    /// Schedules the jobs that preempted others. They go first, so that they get the freed resources. Returns those that are now
    /// fully placed.
    fn schedule_preemptors(&mut self) -> BTreeSet<JobId> {
        let mut done = BTreeSet::new();
        for id in std::mem::take(self.cx.preemptors) {
            if let Some(WaitState::Queued(subqueue, rank)) = self.cx.subqueues.wait_state(id)
                && let Some(candidate) = self.cx.candidate(subqueue, (rank, id))
                && let Progress::Done(None) = self.schedule(&candidate)
            {
                done.insert(id);
            }
        }
        done
    }

    /// Places as many of the job's tasks as possible.
    fn schedule(&mut self, candidate: &Candidate<'a>) -> Progress {
        let failure = self.failed.get(&self.fit_key(&candidate.subqueue));
        let reason = match failure.map(|failure| failure.reason) {
            // Equivalent tasks see the same capacity, but their owners have different quotas.
            Some(_) if self.cx.is_over_quota(&candidate.subqueue) => {
                idle::free_quota(&mut self.cx, candidate);
                WaitReason::Quota
            }
            // This job may be allowed to preempt even though the equivalent job was not.
            Some(reason) if self.try_preempt(candidate, reason) => reason,
            Some(reason) => return Progress::Blocked(reason, self.blocker(candidate, reason)),
            None => match self.place_tasks(candidate) {
                Ok(progress) => return progress,
                Err(reason) => reason,
            },
        };
        match self.preemptions.has_reservation(candidate.id) || reason == WaitReason::MaxRunning {
            true => Progress::Done(Some(reason)),
            false => Progress::Blocked(reason, self.blocker(candidate, reason)),
        }
    }

    /// Given a job that can neither start nor preempt, returns which later jobs with the same queue, user and requirements cannot
    /// do so either. Free capacity only shrinks during a round, so a later job needs an advantage over this one.
    fn blocker(&self, candidate: &Candidate, reason: WaitReason) -> Option<Blocker> {
        let Candidate { job, ref subqueue, .. } = *candidate;
        if !self.cx.skips_subqueues || reason == WaitReason::Starting {
            return None;
        }
        let mut blocker = Blocker::all(reason);
        if !reason.needs_capacity() {
            // A job with a higher priority may be allowed to put idle tasks to sleep.
            let is_final = reason != WaitReason::Quota || !self.preemptions.has_idle;
            return is_final.then_some(blocker);
        }
        // The reason of a `--nodes any` job does not tell whether enough GPUs were free.
        let has_free_capacity =
            reason == WaitReason::Reserved || job.spec.layout == Layout::Anywhere;
        let mut depends_on_limit = has_free_capacity;
        if self.cx.uses_utility() {
            // No later job of the class can preempt, because it has less utility.
            let failure = self.failed.get(&self.fit_key(subqueue))?;
            blocker.exempts_preemptible = has_free_capacity && failure.obeyed_backfill;
        } else if self.preemptions.may_preempt_any(&self.cx) {
            blocker.max_priority = Some(job.spec.priority);
            // A shorter job may be able to preempt on a worker that is available only for some time.
            depends_on_limit |= self.preemptions.may_preempt(&self.cx, job);
        }
        if depends_on_limit {
            blocker.min_limit = Some(subqueue.limit?);
        }
        Some(blocker)
    }

    /// Places the job's requeued tasks, and then its tasks that never ran.
    fn place_tasks(&mut self, candidate: &Candidate<'a>) -> Result<Progress, WaitReason> {
        let skipped = self.place_requeued(candidate)?;
        let Candidate { id, job, .. } = *candidate;
        let last = self.cx.placed.get(&id).and_then(BTreeSet::last);
        let Some(next) = last.map_or(Some(0), |last| last.checked_add(1)) else {
            return Ok(Progress::Done(skipped));
        };
        let ready = job.ready_tasks();
        let mut tasks = ready.iter_from(next).map(|index| TaskId { job: id, index }).peekable();
        while let Some(task) = tasks.peek() {
            let blocked = self.blocked.len();
            if let Err(reason) = self.place_task(candidate, *task) {
                if self.blocked.len() > blocked {
                    prefetch::prefetch(&mut self.cx, candidate, &self.blocked[..blocked], tasks);
                }
                return Err(reason);
            }
            tasks.next();
            // Shares and guarantees change with every placement, so the order must be recomputed.
            let has_shares = self.cx.ledger.is_some() || self.cx.recent_usage.is_some();
            if has_shares && tasks.peek().is_some() {
                return Ok(Progress::Again);
            }
        }
        Ok(Progress::Done(skipped))
    }

    /// Places the job's tasks that are waiting to run again. Returns:
    ///
    /// - `Ok(None)` if all of them were placed;
    /// - `Ok(Some(reason))` if some must wait, for example for a retry delay, but the job's other tasks can still be tried;
    /// - `Err(reason)` if no further task of the job can be placed.
    fn place_requeued(
        &mut self,
        candidate: &Candidate<'a>,
    ) -> Result<Option<WaitReason>, WaitReason> {
        let state = self.cx.state;
        let mut skipped = None;
        for task in state.requeued_awake(candidate.id) {
            if self.cx.placed.get(&task.job).is_some_and(|placed| placed.contains(&task.index)) {
                continue;
            }
            let Some(row) = state.tasks.get(&task) else { continue };
            let TaskStatus::Queued { not_before, .. } = &row.status else { continue };
            if *not_before > self.cx.view.now {
                self.cx.wake_at(Some(*not_before));
                skipped = skipped.or(Some(WaitReason::Backoff));
                continue;
            }
            let avoid = (!row.avoid.is_empty()).then_some(&row.avoid);
            match self.place_task(&Candidate { avoid, ..*candidate }, task) {
                Ok(()) => {}
                // Another task of the job may use the workers that this one avoids.
                Err(reason) if avoid.is_some() && reason.needs_capacity() => skipped = Some(reason),
                Err(reason) => return Err(reason),
            }
        }
        Ok(skipped)
    }

    fn place_task(&mut self, candidate: &Candidate<'a>, task: TaskId) -> Result<(), WaitReason> {
        let Candidate { job, ref subqueue, .. } = *candidate;
        if self.cx.is_budget_spent() {
            return Err(WaitReason::Starting);
        }
        if max_running(job).is_some_and(|max| self.cx.running(task.job) >= max) {
            return Err(WaitReason::MaxRunning);
        }
        if self.cx.is_over_quota(subqueue) {
            idle::free_quota(&mut self.cx, candidate);
            return Err(WaitReason::Quota);
        }
        let (parts, lender) = self.find_or_borrow(candidate, task).inspect_err(|reason| {
            if !self.try_preempt(candidate, *reason) {
                self.record_failure(candidate, task, *reason);
            }
        })?;
        let overtaken = self.overtaken(candidate, task, &parts);
        let cx = &mut self.cx;
        let deadline = job.spec.max_run_time().map_or(Deadline::Unknown, Deadline::In);
        let mut slices = Vec::with_capacity(parts.len());
        for (slot, resources) in parts {
            if let Some(ledger) = &mut cx.ledger {
                ledger.charge(cx.subqueues, subqueue.owner, &resources, cx.fleet.capacity(slot));
            }
            cx.fleet.allocate(slot, &resources);
            cx.planned.entry(slot).or_default().push((deadline, resources));
            let backfill = self.backfill.iter_mut().filter(|_| lender.is_none());
            for reservation in backfill.chain(&mut self.preemptions.reserved) {
                reservation.allocate(slot, &resources, deadline.until(cx.view.now));
            }
            let id = cx.fleet.capacity(slot).id;
            let worker = cx.state.workers.get(&id).expect("a schedulable worker is registered");
            slices.push(resources.slice(id, worker));
        }
        if let Some(usage) = &mut cx.recent_usage {
            slices.iter().for_each(|slice| usage.charge(&job.spec.queue, &job.user, slice));
        }
        // A batch script runs on the first node, which must not depend on the cluster's load.
        if job.spec.batch().steps.is_some() {
            let workers = &cx.state.workers;
            slices.sort_by_key(|slice| {
                workers.get(&slice.worker).map(|it| name_order(it.name.as_str()))
            });
        }
        assign_ranks(&mut slices, &job.spec);
        let trial = trial_task(cx.state, (task, job), &slices, cx.view.now);
        let placed = cx.placed.get(&task.job);
        let other = trial.filter(|it| placed.is_none_or(|placed| !placed.contains(&it.index)));
        cx.push(candidate, other.unwrap_or(task), slices, false, lender.or(overtaken));
        // Further tasks wait for the next round, in which they avoid the worker on trial.
        trial.map_or(Ok(()), |_| Err(WaitReason::Starting))
    }

    /// Returns the waiting job that a placement would delay if the task's command started late.
    fn overtaken(&self, candidate: &Candidate<'a>, task: TaskId, parts: &Parts) -> Option<JobId> {
        let reservation = self.backfill.as_ref().filter(|it| it.job != candidate.id)?;
        let can_be_late =
            candidate.job.spec.has_lead_time() && !ignores_backfill(&self.cx, candidate, task);
        let is_reserved =
            |(slot, resources): &(Slot, Resources)| !reservation.permits(*slot, resources, None);
        (can_be_late && parts.iter().any(is_reserved)).then_some(reservation.job)
    }

    /// Computes the deferred backfill reservation. Nothing was placed since its job failed to fit, so the result is the same.
    fn reserve_for_head(&mut self) {
        if let Some(head) = self.backfill_head.take() {
            self.backfill = Reservation::backfill(&mut self.cx, &head);
            let lends = self.preemptions.head == Some(head.id) && head.avoid.is_none();
            self.lender = lends.then_some(head);
        }
    }

    fn try_preempt(&mut self, candidate: &Candidate<'a>, reason: WaitReason) -> bool {
        let may_preempt = candidate.avoid.is_none() || self.preemptions.has_idle;
        reason.needs_capacity() && may_preempt && self.preemptions.reserve(&mut self.cx, candidate)
    }

    /// Finds workers and resources for a task, among the reserved ones only if there are no others. Also returns the lender, if the
    /// attempt will be a [loan](super::lending).
    fn find_or_borrow(
        &mut self,
        candidate: &Candidate<'a>,
        task: TaskId,
    ) -> Result<(Parts, Option<JobId>), WaitReason> {
        let reason = match self.find(candidate, task, !ignores_backfill(&self.cx, candidate, task))
        {
            Ok(parts) => return Ok((parts, None)),
            Err(reason) => reason,
        };
        let (cx, job) = (&self.cx, candidate.job);
        let lender = self.lender.filter(|lender| lender.id != candidate.id);
        let (lender, reservation) = lender.zip(self.backfill.as_ref()).ok_or(reason)?;
        let terms = Terms::new(cx.state, (lender.job, reservation.at), job, cx.view.now);
        let is_loan = terms.if_preemptible && job.spec.preemptible && !cx.uses_utility();
        if !(is_loan || terms.if_short && is_short(candidate.subqueue.limit)) {
            return Err(reason);
        }
        Ok((self.find(candidate, task, false)?, is_loan.then_some(lender.id)))
    }

    /// Finds workers and resources for a task.
    fn find(
        &mut self,
        candidate: &Candidate<'a>,
        task: TaskId,
        obeys_backfill: bool,
    ) -> Result<Parts, WaitReason> {
        let (hosts, fleet) = self.cx.refresh_hosts(candidate.subqueue.class);
        let class = hosts.class.clone();
        let may_spread = class.layout == Layout::Anywhere;
        if self.backfill_head.is_some() && (may_spread || hosts.offer(fleet, |_, _| true)) {
            self.reserve_for_head();
        }
        let cx = &mut self.cx;
        let avoid = cx.avoided(candidate);
        let (state, fleet, now) = (cx.state, &*cx.fleet, cx.view.now);
        let (window, key) = (cx.window(candidate), cx.priority_key(candidate));
        let until = candidate.job.spec.max_run_time().map(|length| now + length);
        let (request, nodes) = (&class.request, class.nodes());
        let backfill = self.backfill.as_ref().filter(|_| obeys_backfill);
        // The worker must be available for the whole time limit, and no reserved job may be delayed.
        let is_allowed = |slot: Slot, resources: &Resources| {
            let mut reservations = backfill.into_iter().chain(&self.preemptions.reserved);
            window.may_start(fleet.capacity(slot).id, now)
                && self.preemptions.vacated.get(&slot).is_none_or(|victim| key < *victim)
                && reservations.all(|it| it.permits(slot, resources, until))
        };
        let (mut fitting, mut found) = (0, Vec::with_capacity(nodes));
        let (required, mut fitting_required) = (class.requirements.required.len(), 0);
        // Quotas are checked against the requested GPUs, so further GPUs could exceed a quota.
        let quotas = || gpu_quotas(state, &candidate.job.spec.queue, &candidate.job.user);
        let takes_all_gpus = request.exclusive && quotas() == [None, None];
        let preferred = state.worker_with_data(task, candidate.job.spec.remote());
        let mut by_model: BTreeMap<Option<&str>, usize> = BTreeMap::new();
        let hosts = cx.classes.hosts_mut(candidate.subqueue.class);
        hosts.offer(fleet, |slot, eligible| {
            let capacity = fleet.capacity(slot);
            if avoid.contains(&capacity.id) {
                return false;
            }
            fitting += 1;
            let worker = state.workers.get(&capacity.id).filter(|_| required > 0);
            fitting_required += usize::from(worker.is_some_and(|it| class.requires(it)));
            let usable = capacity.usable(request, eligible);
            let held = || gpu_sets(fleet.allocations(state, slot));
            let mut resources = cx.scorer.resources(fleet.node(slot), held, request, usable);
            if takes_all_gpus {
                resources.gpus = usable;
            }
            if !is_allowed(slot, &resources) {
                return false;
            }
            if nodes == 1 {
                let is_preferred = preferred.is_none_or(|it| it == capacity.id);
                if is_preferred || found.is_empty() {
                    found.clear();
                    found.push((slot, resources));
                }
                return is_preferred;
            }
            found.push((slot, resources));
            let model =
                state.workers.get(&capacity.id).and_then(|it| common_model(it, resources.gpus));
            let alike = by_model.entry(model).or_default();
            *alike += 1;
            *alike == nodes && !fleet.has_network_constraints && required == 0
        });
        let found = match (nodes, class.layout) {
            (1, Layout::Anywhere) if found.is_empty() => {
                let parts =
                    hosts.spread(state, fleet, &|it| (!avoid.contains(&it.id)).then(|| it.clone()));
                parts.filter(|it| it.iter().all(|(slot, resources)| is_allowed(*slot, resources)))
            }
            (1, _) => (!found.is_empty()).then_some(found),
            _ => select_alike_gang(state, &|slot| fleet.capacity(slot).id, found, &class),
        };
        // Other workers cannot replace a required one.
        let fitting =
            fitting_required + (fitting - fitting_required).min(nodes.saturating_sub(required));
        found.ok_or_else(|| self.wait_reason(candidate, fitting))
    }

    /// Returns why a task was not placed. `fitting` is the number of eligible workers that had enough free capacity.
    fn wait_reason(&mut self, candidate: &Candidate<'a>, fitting: usize) -> WaitReason {
        let (state, avoid) = (self.cx.state, self.cx.avoided(candidate));
        let (hosts, fleet) = self.cx.refresh_hosts(candidate.subqueue.class);
        let nodes = hosts.class.nodes();
        if !hosts.is_feasible(state, fleet) {
            return match infeasible_class(state, &hosts.class) {
                None => WaitReason::NoWorkers,
                Some(_) => WaitReason::Infeasible,
            };
        }
        if fitting >= nodes {
            return WaitReason::Reserved;
        }
        let before = fleet.round_start().filter(|(slot, capacity)| {
            let eligible = hosts.eligible(*slot).filter(|_| !avoid.contains(&capacity.id));
            eligible.is_some_and(|gpus| capacity.fits(&hosts.class.request, gpus))
        });
        if before.count() + fitting >= nodes { WaitReason::Priority } else { WaitReason::Resources }
    }

    fn fit_key(&self, subqueue: &Subqueue) -> FitKey {
        let (state, (queue, user)) = (self.cx.state, self.cx.subqueues.owner(subqueue.owner));
        let per_owner = !state.rules().bookings.is_empty()
            || self.lender.is_some_and(|lender| shares_quota(state, lender.job, queue, user));
        (subqueue.class, subqueue.limit, per_owner.then_some(subqueue.owner))
    }

    /// Remembers that a task could not be placed, so that this round skips tasks with the same needs. If it is the first task to
    /// lack free capacity, backfill will reserve resources for it.
    fn record_failure(&mut self, candidate: &Candidate<'a>, task: TaskId, reason: WaitReason) {
        if reason.needs_capacity() && self.backfill.is_none() {
            self.backfill_head.get_or_insert(*candidate);
        }
        if candidate.avoid.is_none() {
            let obeyed_backfill =
                self.backfill.is_some() && !ignores_backfill(&self.cx, candidate, task);
            self.failed
                .insert(self.fit_key(&candidate.subqueue), Failure { reason, obeyed_backfill });
            if reason.needs_capacity() && !self.blocked.contains(&candidate.subqueue.class) {
                self.blocked.push(candidate.subqueue.class);
            }
        }
    }
}

/// Whether a task may use resources that backfill has reserved. Under shortest-job-first policies, a preemptible task cannot starve
/// the waiting job, which ages until it can preempt the task.
fn ignores_backfill(cx: &Context, candidate: &Candidate, task: TaskId) -> bool {
    cx.uses_utility() && is_preemptible(cx.state, candidate.job, task)
}

/// Assigns a range of ranks (process numbers) to each of a job's workers. Ranks are split evenly, and the first workers take the
/// remainder. A `--nodes any` job gets one rank per GPU instead.
fn assign_ranks(slices: &mut [Slice], spec: &JobSpec) {
    let workers = slices.len() as u32;
    let per_gpu =
        spec.layout == Layout::Anywhere && (workers > 1 || spec.backend == Backend::Distributed);
    let world = spec.world_size().max(workers);
    let mut next = 0;
    for (index, slice) in (0..).zip(slices) {
        slice.first_rank = next;
        let even_share = world / workers + u32::from(index < world % workers);
        slice.ranks = if per_gpu { slice.gpus.len() as u32 } else { even_share };
        next += slice.ranks;
    }
}

/// Returns a sort key for a worker's name that compares a trailing number by its value, so that `gpu9` precedes `gpu10`.
fn name_order(name: &str) -> (&str, usize, &str) {
    (name.trim_end_matches(|letter: char| letter.is_ascii_digit()), name.len(), name)
}
