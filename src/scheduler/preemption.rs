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
        class::ClassMark,
        fleet::Slot,
        line::{Line, Place},
        order::{Turn, Worth, rank, rank_by_service},
        reservation::{Reservation, prospect},
        room::{Holding, Piece, Room},
        round::Round,
    },
};

/// Factor by which a job's utility must exceed its victims', so that similar jobs do not preempt each other forever.
const MARGIN: Worth = 1.2;
/// The preemption margin for `las`, where run times are unknown.
const MARGIN_UNKNOWN: Worth = 1.5;
/// With `srsf` and `las`, an attempt cannot be preempted until it has run this long. Otherwise jobs that together fill a worker
/// could preempt each other in turn.
const SETTLED: Millis = Millis(5 * 60_000);
/// Maximum number of victim sets evaluated per job, cheapest first.
const PLACES: usize = 8;
/// Number of later jobs whose use of the leftover capacity counts towards the gain of a preemption.
const FOLLOWERS: usize = 16;

/// The jobs to which a failed search for victims applies: a whole class, or one subqueue.
pub(super) type Claim = (ClassMark, Option<Line>);

/// The attempts that must be preempted for a job to fit on one worker.
struct Clearing {
    cost: Worth,
    slot: Slot,
    /// The attempts to preempt, each with its share of the cost.
    victims: Vec<(AttemptId, Worth)>,
}

impl Round<'_> {
    /// Reserves capacity for a job from stopping attempts, preempting more if needed. Returns whether the job has a reservation.
    pub(super) fn finds_room_soon(&mut self, line: &Line, place: Place, job: &Job) -> bool {
        if self.is_awaited(place.1) {
            return true;
        }
        if self.policy.preemptions == 0
            || self.unyielding.contains(&self.claim(line))
            || !self.may_stop(job)
        {
            return false;
        }
        let found = self.comes_free(line, place, job);
        let Some(found) = found.or_else(|| self.make_room(line, place, job)) else {
            self.unyielding.insert(self.claim(line));
            self.wake_at(self.settles_at.get());
            return false;
        };
        let suiting = |slot| self.classes.hosts(line.class).suiting(slot).unwrap_or_default();
        let prospects = found.into_iter().filter_map(|(slot, request)| {
            let (room, held) = (self.fleet.room(slot), self.held_on(slot));
            prospect(&request, suiting(slot), slot, room, held, self.view.now)
        });
        let kept = Reservation::new(place.1, prospects.collect());
        self.kept.push(kept);
        self.promised.insert(place.1);
        true
    }

    /// Returns the scope of a failed search for victims. With `srsf` and `las` it is the class, whose later jobs have less
    /// utility.
    fn claim(&self, line: &Line) -> Claim {
        (line.class, (!self.counts_completions()).then_some(*line))
    }

    /// Whether the job could have any victim, or some attempt is already stopping. This fast check runs for every subqueue and is
    /// usually false.
    fn may_stop(&self, job: &Job) -> bool {
        let standing = |job: &Job| self.standing(job);
        let lowest = || self.state.yielding().map(standing).min();
        let Some(lowest) = *self.lowest.get_or_init(lowest) else {
            return !self.leaving.is_empty();
        };
        let queue = self.state.queues.get(&job.spec.queue);
        !self.leaving.is_empty()
            || self.counts_completions()
            || lowest < self.standing(job)
            || queue.is_some_and(|queue| queue.guaranteed_gpus > 0)
    }

    /// Returns the workers on which the job fits once the stopping attempts have ended. Preempted jobs have first claim to their
    /// leftover capacity over jobs that are scheduled after them.
    fn comes_free(&mut self, line: &Line, place: Place, job: &Job) -> Option<Vec<(Slot, Request)>> {
        if self.leaving.is_empty() || self.is_after_the_stopped(line, place) {
            return None;
        }
        if self.is_scattered(line) {
            return self.finds_scattered_room(line, place, job, false);
        }
        let hosts = self.classes.hosts(line.class);
        let stay = self.stay(line);
        let (request, nodes) = (&hosts.class.request, hosts.class.nodes());
        let fits = |slot: &Slot| {
            let room = self.room_after_leaving(*slot);
            let gpus = hosts.suiting(*slot).unwrap_or_default();
            stay.may_begin(room.id, self.view.now) && room.fits(request, gpus)
        };
        let found = hosts.able(self.fleet).filter(fits).take(nodes);
        let found: Vec<_> = found.map(|slot| (slot, request.clone())).collect();
        (found.len() == nodes).then_some(found)
    }

    /// Whether the job uses `--nodes any` and fits on no single worker.
    fn is_scattered(&self, line: &Line) -> bool {
        let hosts = self.classes.hosts(line.class);
        hosts.class.layout == Layout::Anywhere && hosts.able(self.fleet).next().is_none()
    }

    /// Selects victims so that the job fits, and adds them to the plan. Returns the workers on which the job will run.
    fn make_room(&mut self, line: &Line, place: Place, job: &Job) -> Option<Vec<(Slot, Request)>> {
        let is_behind = self.is_after_the_stopped(line, place);
        if self.is_scattered(line) {
            // The gain of a preemption can be computed only for a fixed number of nodes.
            let may_stop = !self.counts_completions() && !is_behind;
            return may_stop.then(|| self.finds_scattered_room(line, place, job, true)).flatten();
        }
        let (class, stay) = (self.classes.class(line.class).clone(), self.stay(line));
        let may_begin = |slot: &Slot| stay.may_begin(self.fleet.room(*slot).id, self.view.now);
        let able = self.classes.hosts(line.class).able(self.fleet);
        let able: Vec<Slot> = able.filter(may_begin).collect();
        let clearing = |slot| self.clearing(line, place, job, &class.request, slot);
        let clearings = able.into_iter().filter_map(clearing);
        // Capacity that preempted jobs left is not available to jobs behind them in the queue.
        let mut clearings: Vec<Clearing> =
            clearings.filter(|it| !is_behind || !it.victims.is_empty()).collect();
        clearings.sort_by(|a, b| a.cost.total_cmp(&b.cost).then(a.slot.cmp(&b.slot)));
        let followers = match self.counts_completions() {
            true => self.next_in_line(place, FOLLOWERS),
            false => Vec::new(),
        };
        let places = clearings.windows(class.nodes()).take(PLACES);
        let gains = places.map(|it| (self.gain(line, place, it, &followers), it));
        let (gain, places) =
            gains.reduce(|best, next| if next.0 > best.0 { next } else { best })?;
        if gain <= 0.0 {
            return None;
        }
        let victims: BTreeSet<AttemptId> =
            places.iter().flat_map(|it| &it.victims).map(|victim| victim.0).collect();
        let found = places.iter().map(|place| (place.slot, class.request.clone())).collect();
        self.tell_to_stop(victims);
        Some(found)
    }

    pub(super) fn tell_to_stop(&mut self, victims: BTreeSet<AttemptId>) {
        self.plan.preemptions.extend(victims.iter().copied());
        for victim in &victims {
            let turn = self.turn_after_stop(*victim);
            self.stopped.extend(turn);
        }
        self.leaving.extend(victims);
    }

    /// Returns the sort key that a preempted attempt's job will have once it is requeued.
    pub(super) fn turn_after_stop(&self, victim: AttemptId) -> Option<Turn> {
        let id = victim.task.job;
        let job = self.state.jobs.get(&id)?;
        let queue = self.state.queues.get(&job.spec.queue);
        let place = (rank(self.state, self.outlook, id, job), id);
        let queue_priority = Reverse(queue.map_or(0, |queue| queue.priority));
        Some(Turn { has_its_own: true, queue_priority, shares: (0, 0), place })
    }

    /// Whether a preempted job will be scheduled before this one. Always false with `srsf` and `las`, which compare utilities.
    fn is_after_the_stopped(&self, line: &Line, place: Place) -> bool {
        let turn = self.turn_by_standing(line, place);
        !self.counts_completions() && self.stopped.first().is_some_and(|first| *first < turn)
    }

    /// Selects the cheapest victims on a worker until the request fits, then drops unnecessary victims, most expensive first.
    fn clearing(
        &self,
        line: &Line,
        place: Place,
        job: &Job,
        request: &Request,
        slot: Slot,
    ) -> Option<Clearing> {
        let suiting = self.classes.hosts(line.class).suiting(slot)?;
        let price =
            |held: &Holding| Some((self.price(line, place, job, held)?, held.attempt, held.piece));
        let mut victims: Vec<(Worth, AttemptId, Piece)> =
            self.fleet.holdings(self.state, slot).iter().filter_map(price).collect();
        victims.sort_by(|a, b| a.0.total_cmp(&b.0).then(a.1.cmp(&b.1)));
        let mut room = self.room_after_leaving(slot);
        let mut stopped = 0;
        while !room.fits(request, suiting) {
            room.give_back(&victims.get(stopped)?.2);
            stopped += 1;
        }
        let mut needed = Vec::new();
        for victim in victims[..stopped].iter().rev() {
            let mut without = room.clone();
            without.take(&victim.2);
            match without.fits(request, suiting) {
                true => room = without,
                false => needed.push(*victim),
            }
        }
        let cost = needed.iter().map(|victim| victim.0).sum();
        Some(Clearing { cost, slot, victims: needed.into_iter().map(|it| (it.1, it.0)).collect() })
    }

    /// Returns the cost of preempting an allocation for the job, or `None` if that preemption is not allowed.
    pub(super) fn price(
        &self,
        line: &Line,
        place: Place,
        job: &Job,
        held: &Holding,
    ) -> Option<Worth> {
        let other = self.state.jobs.get(&held.attempt.task.job)?;
        let task = self.state.tasks.get(&held.attempt.task)?;
        let attempt = task.attempt()?;
        if !self.may_be_stopped(other, held.attempt.task) || self.leaving.contains(&held.attempt) {
            return None;
        }
        let now = self.view.now;
        let ran = attempt.started_at.map_or(Millis(0), |at| now.since(at));
        if self.counts_completions() {
            let settled = attempt.started_at.unwrap_or(now) + SETTLED;
            if settled > now {
                self.settles_at.set(self.settles_at.get().into_iter().chain([settled]).min());
                return None;
            }
            let attained = Millis(task.served.0 + ran.0);
            let rank = rank_by_service(self.policy, self.outlook, other, attained);
            // A multi-node attempt's cost is divided among its workers.
            return Some(
                self.margin() * rank.worth(&other.spec, now) / attempt.parts.len() as Worth,
            );
        }
        // A victim that is scheduled first after requeueing would retake the capacity and be preempted again.
        let is_behind = || {
            let then = self.turn_after_stop(held.attempt);
            then.is_some_and(|then| self.turn_by_standing(line, place) < then)
        };
        let is_lower = self.standing(other) < self.standing(job)
            && is_behind()
            && !self.has_only_its_own(line, other);
        let gives_way = is_lower || self.reclaims(line, job, other);
        // The cost is the work lost since the attempt started.
        gives_way.then_some((ran.0 + 1) as Worth * (held.piece.gpus.len() + 1) as Worth)
    }

    /// Returns the benefit of a preemption minus its cost. Only a positive gain justifies preempting.
    fn gain(
        &self,
        line: &Line,
        place: Place,
        places: &[Clearing],
        followers: &[(Line, Place)],
    ) -> Worth {
        let cost: Worth = places.iter().map(|place| place.cost).sum();
        if !self.counts_completions() {
            // The job is entitled to preempt, so the cheapest victims are the best.
            return 1.0 / (1.0 + cost);
        }
        let room = |slot| (slot, self.room_after_leaving(slot));
        let mut rooms: BTreeMap<Slot, Room> = places.iter().map(|it| room(it.slot)).collect();
        let victims: BTreeMap<AttemptId, Worth> =
            places.iter().flat_map(|place| &place.victims).copied().collect();
        let mut gain = 0.0;
        for (victim, part) in victims {
            // A victim frees all its workers, not only those that the job needs.
            let Some(attempt) = self.state.live_attempt(victim) else { continue };
            gain -= part * attempt.parts.len() as Worth;
            for slot in attempt.parts.iter().filter_map(|it| self.fleet.slot(it.slice.worker)) {
                let room = rooms.entry(slot).or_insert_with(|| self.room_after_leaving(slot));
                let runs = self.fleet.holdings(self.state, slot).iter();
                runs.filter(|it| it.attempt == victim).for_each(|it| room.give_back(&it.piece));
            }
        }
        for (line, place) in std::iter::once(&(*line, place)).chain(followers) {
            if self.seat(&mut rooms, line) {
                let job = self.state.jobs.get(&place.1);
                gain += job.map_or(0.0, |job| place.0.worth(&job.spec, self.view.now));
            }
        }
        gain
    }

    /// Subtracts one job of `subqueue` from `capacities` if it fits, and returns whether it did.
    fn seat(&self, rooms: &mut BTreeMap<Slot, Room>, line: &Line) -> bool {
        let hosts = self.classes.hosts(line.class);
        let (request, nodes) = (&hosts.class.request, hosts.class.nodes());
        let fitting = rooms.iter().filter_map(|(slot, room)| {
            let gpus = hosts.suiting(*slot)?;
            room.fits(request, gpus).then(|| (*slot, first_piece(room, request, gpus)))
        });
        let pieces: Vec<(Slot, Piece)> = fitting.take(nodes).collect();
        if pieces.len() < nodes {
            return false;
        }
        for (slot, piece) in pieces {
            rooms.entry(slot).and_modify(|room| room.take(&piece));
        }
        true
    }

    /// Returns a worker's free capacity once stopping attempts have ended and the jobs that preempted them have started.
    pub(super) fn room_after_leaving(&self, slot: Slot) -> Room {
        let mut room = self.fleet.room(slot).clone();
        let runs = self.fleet.holdings(self.state, slot).iter();
        let leaving = runs.filter(|it| self.leaving.contains(&it.attempt));
        leaving.for_each(|it| room.give_back(&it.piece));
        for (request, suiting) in self.kept.iter().filter_map(|kept| kept.claim(slot)) {
            if room.fits(request, suiting) {
                room.take(&first_piece(&room, request, suiting));
            }
        }
        room
    }

    /// Whether a task may use capacity that backfill reserved. With `srsf` and `las`, a preemptible task cannot starve a waiting
    /// job, whose utility grows with age until it can preempt the task.
    pub(super) fn delays_nobody(&self, job: &Job, task: TaskId) -> bool {
        self.counts_completions() && self.may_be_stopped(job, task)
    }

    fn may_be_stopped(&self, job: &Job, task: TaskId) -> bool {
        let stopped = self.state.tasks.get(&task).map_or(0, |task| task.preemptions);
        job.spec.preemptible && stopped < self.policy.preemptions
    }

    pub(super) fn counts_completions(&self) -> bool {
        matches!(self.policy.order, QueueOrder::Srsf | QueueOrder::Las)
    }

    fn margin(&self) -> Worth {
        if self.policy.order == QueueOrder::Las { MARGIN_UNKNOWN } else { MARGIN }
    }

    fn standing(&self, job: &Job) -> (u32, u32) {
        let queue = self.state.queues.get(&job.spec.queue);
        (queue.map_or(0, |queue| queue.priority), job.spec.priority)
    }

    /// Whether `other` is in a different queue that is within its GPU guarantee. Such a job must not be preempted, or the two
    /// queues would preempt each other forever.
    fn has_only_its_own(&self, line: &Line, other: &Job) -> bool {
        let Some(ledger) = &self.ledger else { return false };
        let (queue, _) = self.lines.owner(line.owner);
        let guaranteed =
            self.state.queues.get(&other.spec.queue).map_or(0, |row| row.guaranteed_gpus);
        let held = ledger.of_queue(&other.spec.queue).gpus;
        *queue != other.spec.queue && (1..=u64::from(guaranteed)).contains(&held)
    }

    /// Whether the job's queue would reclaim guaranteed GPUs from a queue that exceeds its own guarantee.
    fn reclaims(&self, line: &Line, job: &Job, other: &Job) -> bool {
        let Some(ledger) = &self.ledger else { return false };
        let asked = u64::from(job.spec.request.gpus.count) * u64::from(job.spec.nodes());
        let ((queue, _), theirs) = (self.lines.owner(line.owner), &other.spec.queue);
        let guaranteed = self.state.queues.get(theirs).map_or(0, |row| row.guaranteed_gpus);
        queue != theirs
            && self.is_owed(queue, asked)
            && ledger.of_queue(theirs).gpus > u64::from(guaranteed)
    }
}

/// Returns the request's resources on the first usable GPUs, for estimates in which only the GPU count matters.
fn first_piece(room: &Room, request: &Request, suiting: GpuSet) -> Piece {
    let gpus = room.usable(request, suiting).iter().take(request.gpus.count as usize).collect();
    Piece { gpus, share: request.gpu_share(), ..Piece::without_gpus(request) }
}
