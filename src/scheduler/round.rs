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
        class::ClassMark,
        explain::infeasible_class as infeasible,
        fleet::{Fleet, Slot},
        gang::{anywhere, network, part, together},
        hosts::{Classes, Hosts},
        ledger::{Amounts, Ledger, gpus_of},
        line::{Line, Lines, Owner, Place, Standing, max_running},
        order::Turn,
        outlook::Outlook,
        planner::Planner,
        preemption::Claim,
        reservation::{Prospect, Reservation, prospect, sort},
        room::{End, Piece, Room},
        rule::{self, Chooser},
        stay::Stay,
    },
    state::State,
};

pub(super) struct Round<'a> {
    pub state: &'a State,
    pub view: &'a View,
    pub policy: Policy,
    pub budget: usize,
    pub lines: &'a Lines,
    pub fleet: &'a mut Fleet,
    pub classes: &'a mut Classes,
    /// Allocated resources per queue and user. Present only with fair sharing, quotas or guarantees.
    pub ledger: Option<&'a mut Ledger>,
    pub plan: Plan,
    pub found: Found,
    /// Failed placements, with the reason. Capacity only shrinks within a round, so equivalent tasks fail too.
    closed: BTreeMap<Like, WaitReason>,
    /// The job classes that did not fit so far in this round.
    pub blocked: Vec<ClassMark>,
    reservation: Option<Reservation>,
    /// Reservations of the capacity that stopping attempts will free.
    pub kept: Vec<Reservation>,
    /// Attempts that are stopping, or that this round preempts.
    pub leaving: BTreeSet<AttemptId>,
    /// The sort keys that preempted jobs will have once they are requeued.
    pub stopped: BTreeSet<Turn>,
    /// Workers on which a preempted gang has already stopped, with the gang's sort key. Jobs behind the gang cannot use these
    /// workers until its other parts have stopped.
    vacated: BTreeMap<Slot, Turn>,
    /// Classes and subqueues for which the search for victims has failed in this round.
    pub unyielding: BTreeSet<Claim>,
    /// The earliest time at which a recently started attempt becomes preemptible.
    pub settles_at: Cell<Option<Timestamp>>,
    /// The lowest (queue priority, job priority) among preemptible jobs.
    pub lowest: OnceCell<Option<(u32, u32)>>,
    pub outlook: Option<&'a Outlook>,
    pub chooser: &'a Chooser,
    pub promised: &'a mut BTreeSet<JobId>,
    /// The task that gets the backfill reservation, which is computed only once a later job could take the capacity.
    first_in_line: Option<Candidate<'a>>,
    /// This round's placements on each worker, with their deadlines.
    planned: BTreeMap<Slot, Vec<(End, Piece)>>,
    /// The task indices of each job that this round placed.
    given: BTreeMap<JobId, BTreeSet<u32>>,
}

/// The waiting reasons of the jobs that a round reached.
#[derive(Clone, Debug, Default)]
pub(super) struct Found {
    /// For each blocked subqueue, its first blocked job and the reason, which also applies to all later jobs.
    pub lines: BTreeMap<Line, (Place, WaitReason)>,
    /// Reasons that apply to a single job.
    pub jobs: BTreeMap<JobId, WaitReason>,
}

/// Identifies tasks with the same placement options: the same class, time limit and, while advance reservations exist, owner.
type Like = (ClassMark, Option<Millis>, Option<Owner>);

/// A task that the round is trying to place.
#[derive(Clone, Copy)]
struct Candidate<'a> {
    job: JobId,
    place: Place,
    line: Line,
    avoid: Option<&'a BTreeSet<WorkerId>>,
}

/// The result of trying to schedule one job.
enum Served {
    /// A task was placed. The job is sorted again before its next task is tried.
    Again,
    /// The job is fully placed, or waits for a reason that does not block its subqueue.
    Passed(Option<WaitReason>),
    /// Neither this job nor any later job in its subqueue can be placed.
    Blocked(WaitReason),
}

impl<'a> Round<'a> {
    pub fn new(planner: &'a mut Planner, state: &'a State, view: &'a View, budget: usize) -> Self {
        let Planner { lines, fleet, classes, ledger, policy, outlook, chooser, promised, .. } =
            planner;
        let mut plan = Plan { next_change: lines.next_change(), ..Plan::default() };
        plan.waiting.clone_from(lines.kept());
        let mut round = Round {
            state,
            view,
            policy: *policy,
            budget,
            lines,
            fleet,
            classes,
            ledger: ledger.as_mut(),
            plan,
            found: Found::default(),
            closed: BTreeMap::new(),
            blocked: Vec::new(),
            reservation: None,
            kept: Vec::new(),
            leaving: state.stopping().collect(),
            stopped: BTreeSet::new(),
            vacated: BTreeMap::new(),
            unyielding: BTreeSet::new(),
            settles_at: Cell::new(None),
            lowest: OnceCell::new(),
            outlook: outlook.as_ref(),
            chooser,
            promised,
            first_in_line: None,
            planned: BTreeMap::new(),
            given: BTreeMap::new(),
        };
        round.note_stopped();
        round
    }

    fn note_stopped(&mut self) {
        if self.counts_completions() {
            return;
        }
        for id in self.state.stopping() {
            let Some(attempt) = self.state.live_attempt(id) else { continue };
            let turn =
                self.turn_after_stop(id).filter(|_| attempt.stop == Some(StopReason::Preempted));
            let Some(turn) = turn else { continue };
            self.stopped.insert(turn);
            let left = attempt.parts.iter().filter(|part| !part.is_live());
            for slot in left.filter_map(|part| self.fleet.slot(part.slice.worker)) {
                let first = self.vacated.entry(slot).or_insert(turn);
                *first = turn.min(*first);
            }
        }
    }

    /// Schedules the waiting jobs in order until all are handled or the budget is used up.
    pub fn run(&mut self) {
        let kept = self.keep_promises();
        // Number of jobs already handled in each subqueue.
        let mut passed: BTreeMap<Line, usize> = BTreeMap::new();
        let heads = self.lines.iter().filter_map(|(line, jobs)| Some((line, *jobs.first()?)));
        let heads: Vec<_> = heads.collect();
        let turns = heads.into_iter().map(|(line, place)| Reverse((self.turn(&line, place), line)));
        let mut turns: BinaryHeap<_> = turns.collect();
        while let Some(Reverse((turn, line))) = turns.pop() {
            if self.is_spent() {
                return;
            }
            // The owner's share may have grown since this entry was pushed.
            let now = self.turn(&line, turn.place);
            if now > turn {
                turns.push(Reverse((now, line)));
                continue;
            }
            let (_, id) = turn.place;
            let Some(job) = self.state.jobs.get(&id) else { continue };
            let served = match kept.contains(&id) {
                true => Served::Passed(None),
                false => self.serve(&line, turn.place, job),
            };
            match served {
                Served::Again => turns.push(Reverse((self.turn(&line, turn.place), line))),
                Served::Blocked(reason) => {
                    let left = self.lines.len(&line) - passed.remove(&line).unwrap_or(0);
                    *self.plan.waiting.entry(reason).or_default() += left;
                    self.found.lines.insert(line, (turn.place, reason));
                }
                Served::Passed(reason) => {
                    *passed.entry(line).or_default() += 1;
                    if let Some(reason) = reason {
                        *self.plan.waiting.entry(reason).or_default() += 1;
                        self.found.jobs.insert(id, reason);
                    }
                    let next = self.lines.after(&line, turn.place);
                    turns.extend(next.map(|next| Reverse((self.turn(&line, next), line))));
                }
            }
        }
    }

    /// Schedules the jobs for which attempts were preempted. Returns those that are now fully placed.
    fn keep_promises(&mut self) -> BTreeSet<JobId> {
        let mut kept = BTreeSet::new();
        for id in std::mem::take(self.promised) {
            let (Some(Standing::InLine(line, rank)), Some(job)) =
                (self.lines.standing(id), self.state.jobs.get(&id))
            else {
                continue;
            };
            if let Served::Passed(None) = self.serve(&line, (rank, id), job) {
                kept.insert(id);
            }
        }
        kept
    }

    pub fn is_spent(&self) -> bool {
        self.plan.placements.len() >= self.budget
    }

    pub fn end(mut self) -> (Plan, Found) {
        let kept = self.reservation.as_ref().or(self.kept.first());
        self.plan.reserved = kept.map(Reservation::summary);
        (self.plan, self.found)
    }

    fn turn(&self, line: &Line, place: Place) -> Turn {
        let (queue, user) = self.lines.owner(line.owner);
        let row = self.state.queues.get(queue);
        let shares = match &self.ledger {
            Some(ledger) if self.policy.order == QueueOrder::Drf => {
                let weight = row.map_or(1, |row| row.weight);
                let of_queue = ledger.dominant_share(ledger.of_queue(queue), weight);
                let weight = self.state.rules().users.get(user).map_or(1, |rule| rule.weight);
                (of_queue, ledger.dominant_share(ledger.of_owner(line.owner), weight))
            }
            Some(_) | None => (0, 0),
        };
        let class = self.classes.class(line.class);
        let has_its_own = !self.is_owed(queue, gpus_of(&class.request, class.nodes()));
        let queue_priority = Reverse(row.map_or(0, |row| row.priority));
        Turn { has_its_own, queue_priority, shares, place }
    }

    /// Returns a job's sort key without the fair-share component.
    pub fn turn_by_standing(&self, line: &Line, place: Place) -> Turn {
        Turn { shares: (0, 0), ..self.turn(line, place) }
    }

    /// Returns the user and time limit that the jobs of `subqueue` have in common.
    pub fn stay(&self, line: &Line) -> Stay<'a> {
        let lines: &'a Lines = self.lines;
        let (_, user) = lines.owner(line.owner);
        Stay { state: self.state, user, limit: line.limit, now: self.view.now }
    }

    /// Whether the queue stays within its GPU guarantee with `gpus` more GPUs.
    pub fn is_owed(&self, queue: &QueueName, gpus: u64) -> bool {
        let Some(ledger) = self.ledger.as_ref().filter(|_| gpus > 0) else { return false };
        let guaranteed = self.state.queues.get(queue).map_or(0, |row| row.guaranteed_gpus);
        ledger.of_queue(queue).gpus + gpus <= u64::from(guaranteed)
    }

    /// Places as many of the job's tasks as possible.
    fn serve(&mut self, line: &Line, place: Place, job: &'a Job) -> Served {
        if let Some(reason) = self.closed.get(&self.like(line)).copied() {
            // Equivalent tasks see the same capacity, but their owners have different quotas.
            let nodes = self.classes.class(line.class).nodes();
            if self.is_over_quota(line, gpus_of(&job.spec.request, nodes)) {
                return self.judge(place.1, WaitReason::Quota);
            }
            // This job may be allowed to preempt even though the equivalent job was not.
            return match reason.is_for_room() && self.finds_room_soon(line, place, job) {
                true => Served::Passed(Some(reason)),
                false => Served::Blocked(reason),
            };
        }
        let candidate = Candidate { job: place.1, place, line: *line, avoid: None };
        let left = match self.place_requeued(line, candidate, job) {
            Ok(left) => left,
            Err(reason) => return self.judge(place.1, reason),
        };
        match self.place_queued(line, candidate, job) {
            Ok(true) => Served::Again,
            Ok(false) => Served::Passed(left),
            Err(reason) => self.judge(place.1, reason),
        }
    }

    /// Whether capacity of stopping attempts is reserved for the job.
    pub fn is_awaited(&self, id: JobId) -> bool {
        self.kept.iter().any(|kept| kept.job == id)
    }

    fn judge(&self, id: JobId, reason: WaitReason) -> Served {
        let is_awaited = self.is_awaited(id);
        match is_awaited || reason == WaitReason::MaxRunning {
            true => Served::Passed(Some(reason)),
            false => Served::Blocked(reason),
        }
    }

    /// Places the job's requeued tasks, which go before tasks that never ran. `Ok` holds the reason why some were skipped, which
    /// does not block the job's other tasks.
    fn place_requeued(
        &mut self,
        line: &Line,
        candidate: Candidate<'a>,
        job: &'a Job,
    ) -> Result<Option<WaitReason>, WaitReason> {
        let state = self.state;
        let mut left = None;
        for task in state.requeued_of(candidate.job) {
            if self.has_given(task) {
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
            match self.place(line, &Candidate { avoid, ..candidate }, task, job) {
                Ok(()) => {}
                // Another task of the job may use the workers that this one avoids.
                Err(reason) if avoid.is_some() && reason.is_for_room() => left = Some(reason),
                Err(reason) => return Err(reason),
            }
        }
        Ok(left)
    }

    /// Places the job's tasks that never ran. Returns whether the job has more to place after it is sorted again.
    fn place_queued(
        &mut self,
        line: &Line,
        candidate: Candidate<'a>,
        job: &'a Job,
    ) -> Result<bool, WaitReason> {
        let id = candidate.job;
        let given = self.given.get(&id).and_then(BTreeSet::last).map_or(0, |last| last + 1);
        let mut waiting =
            job.queued.iter_from(given).map(|index| TaskId { job: id, index }).peekable();
        while let Some(task) = waiting.peek() {
            let blocked = self.blocked.len();
            if let Err(reason) = self.place(line, &candidate, *task, job) {
                if self.blocked.len() > blocked {
                    self.prefetch(line.class, id, job, waiting);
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

    fn has_given(&self, task: TaskId) -> bool {
        self.given.get(&task.job).is_some_and(|given| given.contains(&task.index))
    }

    fn place(
        &mut self,
        line: &Line,
        candidate: &Candidate<'a>,
        task: TaskId,
        job: &'a Job,
    ) -> Result<(), WaitReason> {
        if self.is_spent() {
            return Err(WaitReason::Starting);
        }
        if self.is_at_most_running(candidate.job, job) {
            return Err(WaitReason::MaxRunning);
        }
        let nodes = self.classes.class(candidate.line.class).nodes();
        if self.is_over_quota(line, gpus_of(&job.spec.request, nodes)) {
            return Err(WaitReason::Quota);
        }
        let offers = match self.find(candidate, self.delays_nobody(job, task)) {
            Ok(offers) => offers,
            Err(reason) => {
                let soon = reason.is_for_room()
                    && candidate.avoid.is_none()
                    && self.finds_room_soon(line, candidate.place, job);
                return Err(if soon { reason } else { self.note_block(candidate, reason) });
            }
        };
        let end = End::of(&job.spec, None, None);
        let mut slices = Vec::with_capacity(offers.len());
        for (slot, piece) in &offers {
            if let Some(ledger) = &mut self.ledger {
                ledger.plan(self.lines, line.owner, piece, self.fleet.room(*slot));
            }
            self.take(*slot, piece, end);
            let id = self.fleet.room(*slot).id;
            let worker = self.state.workers.get(&id).expect("a schedulable worker is registered");
            slices.push(piece.slice(id, worker));
        }
        number_ranks(&mut slices, &job.spec);
        self.push(Placement { task, slices, prefetch: false });
        Ok(())
    }

    fn is_over_quota(&self, line: &Line, gpus: u64) -> bool {
        let Some(ledger) = self.ledger.as_ref().filter(|_| gpus > 0) else { return false };
        let (queue, user) = self.lines.owner(line.owner);
        let over = |most: Option<u32>, held: Amounts| {
            most.is_some_and(|most| held.gpus + gpus > u64::from(most))
        };
        let of_queue = self.state.queues.get(queue).and_then(|row| row.max_gpus);
        let of_user = self.state.rules().users.get(user).and_then(|rule| rule.max_gpus);
        over(of_queue, ledger.of_queue(queue)) || over(of_user, ledger.of_user(user))
    }

    fn is_at_most_running(&self, id: JobId, job: &Job) -> bool {
        max_running(job).is_some_and(|most| self.running(id) >= most)
    }

    /// Counts the job's active attempts, including those placed in this round.
    pub fn running(&self, id: JobId) -> usize {
        self.state.active_of(id) as usize + self.given.get(&id).map_or(0, BTreeSet::len)
    }

    pub fn push(&mut self, placement: Placement) {
        self.given.entry(placement.task.job).or_default().insert(placement.task.index);
        self.plan.placements.push(placement);
    }

    fn take(&mut self, slot: Slot, piece: &Piece, end: End) {
        self.fleet.take(slot, piece);
        self.planned.entry(slot).or_default().push((end, *piece));
        let until = end.until(self.view.now);
        for kept in self.reservation.iter_mut().chain(&mut self.kept) {
            if !kept.outlasts(until) {
                kept.take(slot, piece);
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
        delays_nobody: bool,
    ) -> Result<Vec<(Slot, Piece)>, WaitReason> {
        if self.first_in_line.is_some() {
            let hosts =
                self.classes.look(candidate.line.class, self.chooser, self.state, self.fleet);
            if hosts.offer(self.fleet, |_, _| true) > 0 {
                self.reserve_for_first_in_line();
            }
        }
        let avoid = self.avoided(candidate);
        let (now, stay) = (self.view.now, self.stay(&candidate.line));
        let until = candidate.line.limit.map(|limit| now + limit);
        let turn = self.turn_by_standing(&candidate.line, candidate.place);
        let class = self.classes.class(candidate.line.class).clone();
        let (request, nodes) = (&class.request, class.nodes());
        let (state, fleet) = (self.state, &*self.fleet);
        let (kept, vacated, chooser) = (&self.kept, &self.vacated, self.chooser);
        let reservation = self.reservation.as_ref().filter(|_| !delays_nobody);
        // The worker must be available for the whole time limit, and no reserved job may be delayed.
        let may_have = |slot: Slot, piece: &Piece| {
            let harmless = |kept: &Reservation| kept.outlasts(until) || kept.permits(slot, piece);
            stay.may_begin(fleet.room(slot).id, now)
                && vacated.get(&slot).is_none_or(|stopped| turn < *stopped)
                && reservation.into_iter().chain(kept).all(harmless)
        };
        let is_avoided = |id: WorkerId| avoid.is_some_and(|avoid| avoid.contains(&id));
        let (mut roomy, mut found) = (0, Vec::with_capacity(nodes));
        let hosts = self.classes.look(candidate.line.class, chooser, state, fleet);
        hosts.offer(fleet, |slot, suiting| {
            let room = fleet.room(slot);
            if is_avoided(room.id) {
                return false;
            }
            roomy += 1;
            let usable = room.usable(request, suiting);
            let held = || rule::sets(fleet.holdings(state, slot));
            let piece = chooser.piece(fleet.site(slot), held, request, usable);
            if may_have(slot, &piece) {
                found.push((slot, piece));
            }
            found.len() == nodes && (nodes == 1 || fleet.apart.is_empty())
        });
        let found = match (nodes, class.layout) {
            (1, Layout::Anywhere) if found.is_empty() => {
                let rooms = fleet.open().filter(|(_, room)| !is_avoided(room.id));
                let rooms = rooms
                    .filter_map(|(slot, room)| Some((slot, room.clone(), hosts.suiting(slot)?)));
                let parts = anywhere(state, request, rooms);
                parts.filter(|it| it.iter().all(|(slot, piece)| may_have(*slot, piece)))
            }
            (1, _) => (!found.is_empty()).then_some(found),
            _ => together(state, fleet, found, nodes),
        };
        found.ok_or_else(|| self.why_no_room(candidate, avoid, roomy))
    }

    /// Refreshes and returns the candidate workers of a class.
    fn hosts(&mut self, class: ClassMark) -> &mut Hosts {
        self.classes.look(class, self.chooser, self.state, self.fleet)
    }

    /// Returns the workers on which the task had a cluster failure, unless too few other workers could run it.
    fn avoided(&mut self, candidate: &Candidate<'a>) -> Option<&'a BTreeSet<WorkerId>> {
        let avoid = candidate.avoid?;
        self.hosts(candidate.line.class);
        let hosts = self.classes.hosts(candidate.line.class);
        let others = hosts.able(self.fleet).filter(|it| !avoid.contains(&self.fleet.room(*it).id));
        (others.count() >= hosts.class.nodes()).then_some(avoid)
    }

    /// Returns why a task was not placed. `fitting` is the number of eligible workers that had enough free capacity.
    fn why_no_room(
        &mut self,
        candidate: &Candidate<'a>,
        avoid: Option<&BTreeSet<WorkerId>>,
        roomy: usize,
    ) -> WaitReason {
        let state = self.state;
        let hosts = self.classes.look(candidate.line.class, self.chooser, state, self.fleet);
        let nodes = hosts.class.nodes();
        if !hosts.is_feasible(state, self.fleet) {
            return match infeasible(state, &hosts.class) {
                None => WaitReason::NoWorkers,
                Some(_) => WaitReason::Infeasible,
            };
        }
        if roomy >= nodes {
            return WaitReason::Reserved;
        }
        let before = self.fleet.before().filter(|(slot, room)| {
            let avoided = avoid.is_some_and(|avoid| avoid.contains(&room.id));
            let suiting = hosts.suiting(*slot).filter(|_| !avoided);
            suiting.is_some_and(|gpus| room.fits(&hosts.class.request, gpus))
        });
        match before.count() + roomy >= nodes {
            true => WaitReason::Priority,
            false => WaitReason::Resources,
        }
    }
    fn like(&self, line: &Line) -> Like {
        let booked = !self.state.rules().bookings.is_empty();
        (line.class, line.limit, booked.then_some(line.owner))
    }

    /// Records a failed placement for all equivalent tasks. The first task that lacks capacity gets the backfill reservation.
    fn note_block(&mut self, candidate: &Candidate<'a>, reason: WaitReason) -> WaitReason {
        if reason.is_for_room() && self.reservation.is_none() {
            self.first_in_line.get_or_insert(*candidate);
        }
        if candidate.avoid.is_none() {
            self.closed.insert(self.like(&candidate.line), reason);
            if reason.is_for_room() && !self.blocked.contains(&candidate.line.class) {
                self.blocked.push(candidate.line.class);
            }
        }
        reason
    }

    /// Computes the deferred backfill reservation. Nothing was placed since its task failed to fit, so deferring changes nothing.
    fn reserve_for_first_in_line(&mut self) {
        let Some(candidate) = self.first_in_line.take() else { return };
        let avoid = self.avoided(&candidate);
        let now = self.view.now;
        self.hosts(candidate.line.class);
        let hosts = self.classes.hosts(candidate.line.class);
        let class = hosts.class.clone();
        let mut parts: Vec<(Slot, Request)> =
            hosts.able(self.fleet).map(|slot| (slot, class.request.clone())).collect();
        let is_spread = parts.is_empty();
        if is_spread {
            let spread = hosts.spread(self.state, self.fleet, Room::vacated).into_iter().flatten();
            let of = |piece: Piece| part(&class.request, piece.gpus.len());
            parts.extend(spread.map(|(slot, piece)| (slot, of(piece))));
        }
        let mut prospects: Vec<Prospect> = Vec::new();
        let stay = self.stay(&candidate.line);
        for (slot, request) in parts {
            let id = self.fleet.room(slot).id;
            if avoid.is_some_and(|avoid| avoid.contains(&id)) {
                continue;
            }
            let suiting =
                self.classes.hosts(candidate.line.class).suiting(slot).unwrap_or_default();
            let room = self.fleet.room(slot);
            let prospect = prospect(&request, suiting, slot, room, self.held_on(slot), now);
            prospects.extend(prospect.filter(|it| stay.may_begin(id, it.at.unwrap_or(now))));
        }
        sort(&mut prospects);
        let chosen = match is_spread {
            true => (!prospects.is_empty()).then_some(prospects),
            false => self.first_together(prospects, class.nodes()),
        };
        self.reservation = chosen.map(|chosen| Reservation::new(candidate.job, chosen));
    }

    /// Returns a worker's allocations, including this round's placements, each with its deadline.
    pub fn held_on(&self, slot: Slot) -> Vec<(Option<Timestamp>, Piece)> {
        let now = self.view.now;
        let planned = self.planned.get(&slot).into_iter().flatten();
        let runs = self.fleet.holdings(self.state, slot).iter().map(|held| {
            let leaves = self.leaving.contains(&held.attempt).then_some(End::In(held.grace));
            (leaves.unwrap_or(held.end).until(now), held.piece)
        });
        runs.chain(planned.map(|(end, piece)| (end.until(now), *piece))).collect()
    }

    /// Returns the next `max` jobs after `position`, in scheduling order.
    pub fn next_in_line(&self, place: Place, most: usize) -> Vec<(Line, Place)> {
        let behind = |(line, jobs): (Line, &BTreeSet<Place>)| {
            let behind = jobs.range((Bound::Excluded(place), Bound::Unbounded)).take(most);
            behind.map(|place| (self.turn(&line, *place), line)).collect::<Vec<_>>()
        };
        let mut next: Vec<(Turn, Line)> = self.lines.iter().flat_map(behind).collect();
        next.sort_unstable();
        next.into_iter().take(most).map(|(turn, line)| (line, turn.place)).collect()
    }

    /// Selects the first `nodes` workers that are in one network.
    fn first_together(&self, prospects: Vec<Prospect>, nodes: usize) -> Option<Vec<Prospect>> {
        let mut networks: BTreeMap<&str, Vec<Prospect>> = BTreeMap::new();
        for prospect in prospects {
            let worker = self.state.workers.get(&self.fleet.room(prospect.slot).id)?;
            // The network is irrelevant for a single-node job.
            let network = if nodes == 1 { Some("") } else { network(worker) };
            let Some(network) = network else { continue };
            let together = networks.entry(network).or_default();
            together.push(prospect);
            if together.len() == nodes {
                return networks.remove(network);
            }
        }
        None
    }
}

/// Distributes ranks evenly over the workers; the first workers take the remainder. A `--nodes any` job has one rank per GPU.
fn number_ranks(slices: &mut [Slice], spec: &JobSpec) {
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
    for (place, slice) in (0..).zip(slices) {
        slice.first_rank = next;
        slice.ranks = world / workers + u32::from(place < world % workers);
        next += slice.ranks;
    }
}
