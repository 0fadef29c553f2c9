//! Simulated controllers: one committed log, its replicas and a leader. Raft is reduced to its guarantees: entries commit in
//! proposal order, only a prefix of a deposed leader's pending entries survives, and at most one leader commits.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::preparer::Preparer;
use drigs_controller::leadership::reconcile::{self, Limits};
use drigs_controller::workers::failover::{Fences, Renewals};
use drigs_controller::workers::lease::Leases;
use drigs_core::model::{AttemptId, LostAfter, Millis, Timestamp, WorkerId};
use drigs_core::scheduler::{Planner, View};
use drigs_core::state::{Batch, Command, Outcome, State};

use super::clock::Clock;
use super::messages::Down;
use super::planted::Plant;
use super::rng::Rng;
use super::store::Store;
use super::world::{HOUR, SECOND, SimEvent, Time, World};

#[derive(Default)]
pub struct Log {
    pub entries: Vec<Batch>,
    /// The outcomes of each entry on the oracle's replica, which applies it first.
    pub outcomes: Vec<Vec<Outcome>>,
    pub term: u64,
    pub leader: Option<usize>,
    in_flight: VecDeque<Proposal>,
    proposed: u64,
    latest_commit: Time,
}

struct Proposal {
    number: u64,
    by: usize,
    term: u64,
    batch: Batch,
    origin: Origin,
}

/// The source of a proposal, which gets the reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    Barrier,
    Decision,
    Hello(usize),
    Report(usize),
    Client(usize),
}

pub struct Controller {
    pub state: State,
    pub applied: usize,
    pub up: bool,
    /// Cut off from the other controllers.
    pub isolated: bool,
    pub lead: Option<Leadership>,
    pub sessions: BTreeMap<usize, Session>,
    pub renewals: Renewals,
    clock: Clock,
    /// Total size of the wall clock's jumps. Correct code does not depend on it.
    pub wall_steps: u64,
    store: Store,
    /// The store and applied index that survive a crash that loses the latest writes.
    flushed: Option<(Store, usize)>,
}

/// One term of leadership. It ends when the leader learns of a later term.
pub struct Leadership {
    pub term: u64,
    pub leases: Leases,
    pub preparer: Preparer,
    /// Whether the term's barrier entry is applied.
    pub ready: bool,
    /// Time of the last quorum acknowledgement, or `None` while every heartbeat is acknowledged.
    pub acknowledged_until: Option<Time>,
    /// Added to the wall clock, so that the leader's time is never earlier than the state's.
    clock_offset: u64,
    /// The total by which the time had been set back when the leader set its clock.
    pub set_back: Millis,
    deciding_since: Option<Time>,
    /// True time of each worker's latest report.
    pub last_report: BTreeMap<WorkerId, Time>,
    /// Attempts whose end is reported but not yet committed.
    pub ends_in_flight: BTreeSet<AttemptId>,
}

/// A worker's session as its controller sees it.
pub struct Session {
    pub worker: WorkerId,
    pub term: u64,
    pub answers: u64,
    pub version: Option<u64>,
}

pub const WALL: u64 = 1_800_000_000_000;

impl Controller {
    pub fn new(rng: &mut Rng) -> Self {
        let rate = rng.between(9_900, 10_100);
        let wall = WALL + rng.below(2 * HOUR) - HOUR;
        let state = State::default();
        Controller {
            store: Store::new(&state),
            state,
            applied: 0,
            up: true,
            isolated: false,
            lead: None,
            sessions: BTreeMap::new(),
            renewals: Renewals::new(Fences::default(), Timestamp(wall)),
            clock: Clock::new(rate, wall),
            wall_steps: 0,
            flushed: None,
        }
    }

    pub fn leads(&self, term: u64) -> bool {
        self.lead.as_ref().is_some_and(|lead| lead.term == term && lead.ready)
    }

    /// Reads the monotonic clock, which is unrelated to the one before the controller's last restart.
    pub fn uptime_clock(&self, now: Time) -> Timestamp {
        Timestamp(self.clock.read(now))
    }

    /// Sets a leader's time to that of its wall clock, which is `wall_offset` ahead, or to the state's if that is later.
    pub fn set_time(&mut self, now: Time, wall_offset: Time) {
        let Some(lead) = &mut self.lead else { return };
        let (wall, counters) = (self.clock.read(now) + self.wall_steps, &self.state.counters);
        lead.clock_offset = counters.now.0.saturating_sub(wall).max(wall_offset);
        lead.set_back = counters.time_shifts.set_back;
    }

    pub fn time(&self, now: Time) -> Timestamp {
        let clock_offset = self.lead.as_ref().map_or(0, |lead| lead.clock_offset);
        Timestamp(self.clock.read(now) + clock_offset + self.wall_steps)
    }
}

impl World {
    // Commits.

    pub fn propose(&mut self, by: usize, commands: Vec<Command>, origin: Origin) {
        let Some(lead) = &self.controllers[by].lead else { return };
        let (term, at) = (lead.term, self.controllers[by].time(self.now) + lead.set_back);
        if self.log.leader != Some(by) || self.log.term != term {
            self.cover("proposal of a deposed leader");
            return;
        }
        if !self.faults_stopped && origin != Origin::Barrier && self.rng.one_in(60) {
            self.cover("proposal lost");
            return;
        }
        let mut batch = Batch { at, commands };
        if let Origin::Client(request) = origin {
            self.corrupt_request(by, request, &mut batch);
        }
        let delay = self.delay() + 1;
        let commit_at = (self.now + delay).max(self.log.latest_commit);
        self.log.latest_commit = commit_at;
        self.log.proposed += 1;
        let number = self.log.proposed;
        self.log.in_flight.push_back(Proposal { number, by, term, batch, origin });
        self.after(commit_at - self.now, SimEvent::Commit(number));
    }

    fn corrupt_request(&mut self, by: usize, request: usize, batch: &mut Batch) {
        if self.has(Plant::IdempotencyKeyDropped) {
            for command in &mut batch.commands {
                if let Command::SubmitJob(submission) = command {
                    submission.key = format!("fresh-{}", self.rng.next_u64()).as_str().into();
                }
            }
        }
        if self.has(Plant::AcknowledgedBeforeCommit) {
            let mut guess = self.controllers[by].state.clone();
            let outcome = guess.apply_batch(batch.clone()).remove(0);
            self.answer(request, outcome);
        }
        if self.has(Plant::CancelForgottenByTheLog)
            && matches!(batch.commands[0], Command::CancelTasks { .. })
        {
            self.answer(request, Ok(Vec::new()));
            batch.commands.clear();
        }
    }

    pub fn commit(&mut self, number: u64) {
        let Some(first) = self.log.in_flight.front() else { return };
        let (by, term) = (first.by, first.term);
        let leads = self.log.leader == Some(by) && self.log.term == term;
        if first.number != number || !leads || self.controllers[by].isolated {
            return;
        }
        let proposal = self.log.in_flight.pop_front().expect("checked above");
        self.append(proposal.batch);
        self.catch_up(by);
        let outcomes = self.log.outcomes.last().expect("appended above").clone();
        self.applied_own(by, proposal.origin, outcomes);
        self.orders_changed(by);
        for follower in 0..self.controllers.len() {
            if follower != by {
                let lag = if self.rng.one_in(20) { 10 * SECOND } else { 200 };
                let lag = self.rng.between(1, lag);
                self.after(lag, SimEvent::CatchUp(follower));
            }
        }
        let delay = self.rng.between(1, 10);
        self.after(delay, SimEvent::Decide(by, term, false));
    }

    pub fn append(&mut self, batch: Batch) {
        self.note(|| format!("entry {}: {:?}", self.log.entries.len() + 1, batch.commands));
        self.log.entries.push(batch.clone());
        let outcomes = self.observe(batch);
        self.log.outcomes.push(outcomes);
    }

    /// Replies to the origin of a proposal that the leader has applied.
    fn applied_own(&mut self, leader: usize, origin: Origin, mut outcomes: Vec<Outcome>) {
        match origin {
            Origin::Barrier => self.begin_to_lead(leader),
            Origin::Decision => {
                if let Some(lead) = &mut self.controllers[leader].lead {
                    lead.deciding_since = None;
                }
            }
            Origin::Hello(session) => {
                if let Some(outcome) = outcomes.pop() {
                    self.admitted(leader, session, outcome);
                }
            }
            Origin::Report(session) => self.send_orders(leader, session),
            Origin::Client(request) => {
                let is_lost = !self.faults_stopped && self.rng.one_in(6);
                if is_lost {
                    self.cover("answer lost");
                } else if !outcomes.is_empty() {
                    self.answer(request, outcomes.remove(0));
                }
            }
        }
    }

    // Replicas.

    pub fn catch_up(&mut self, number: usize) {
        let stays_behind = {
            let it = &self.controllers[number];
            let leads_no_more = it.lead.as_ref().is_some_and(|lead| lead.term != self.log.term);
            !it.up || it.isolated || leads_no_more
        };
        if stays_behind {
            return;
        }
        while self.controllers[number].applied < self.log.entries.len() {
            self.apply_next(number);
        }
        if self.rng.one_in(8) {
            assert!(
                self.controllers[number].state == self.oracle.truth,
                "replica {number} differs at entry {}",
                self.log.entries.len()
            );
        }
    }

    fn apply_next(&mut self, number: usize) {
        let index = self.controllers[number].applied;
        let mut batch = self.log.entries[index].clone();
        let is_follower = self.log.leader != Some(number);
        if is_follower && self.has(Plant::FollowerSkipsABatch) && self.rng.one_in(100) {
            batch.commands.clear();
        }
        if is_follower && self.has(Plant::FollowerUsesItsOwnClock) {
            batch.at = self.controllers[number].time(self.now);
        }
        let skipped = batch.commands.is_empty();
        let it = &mut self.controllers[number];
        let outcomes = it.state.apply_batch(batch);
        it.store.write(&mut it.state);
        it.applied += 1;
        if !skipped {
            assert_eq!(
                outcomes,
                self.log.outcomes[index],
                "replica {number} at entry {}",
                index + 1
            );
        }
        if self.rng.one_in(40) {
            let it = &mut self.controllers[number];
            it.flushed = Some((it.store.clone(), it.applied));
        }
    }

    pub fn crash_controller(&mut self, number: usize) {
        self.note(|| format!("controller {number} crashes"));
        let it = &mut self.controllers[number];
        it.up = false;
        it.lead = None;
        it.sessions.clear();
        if self.log.leader == Some(number) {
            self.log.leader = None;
        }
    }

    /// Restarts a controller from its own disk or from another replica's snapshot.
    pub fn restart_controller(&mut self, number: usize) {
        if self.controllers[number].up {
            return;
        }
        let own = (self.controllers[number].store.clone(), self.controllers[number].applied);
        let found = match self.rng.below(3) {
            0 => self.controllers[number].flushed.clone().unwrap_or(own),
            1 => {
                let other = self.rng.below(self.controllers.len() as u64) as usize;
                let other = &self.controllers[other];
                if other.applied >= own.1 { (other.store.clone(), other.applied) } else { own }
            }
            _ => own,
        };
        let (mut store, mut applied) = found;
        self.corrupt_snapshot(&mut store, &mut applied);
        let wall = WALL + self.rng.below(2 * HOUR) - HOUR;
        let it = &mut self.controllers[number];
        it.state = store.load();
        it.state.check_invariants();
        it.store = store;
        it.applied = applied;
        it.flushed = None;
        it.up = true;
        it.clock = Clock::new(10_000, wall);
        self.reload_renewals(number);
        self.cover("snapshot reload");
        self.note(|| format!("controller {number} is back at entry {applied}"));
        self.catch_up(number);
        assert!(
            self.controllers[number].isolated
                || self.controllers[number].state == self.oracle.truth,
            "replica {number} differs after its reload"
        );
    }

    fn corrupt_snapshot(&mut self, store: &mut Store, applied: &mut usize) {
        if self.has(Plant::SnapshotLosesTheKeys) {
            store.keys.clear();
        }
        if self.has(Plant::SnapshotLosesATask) {
            store.tasks.pop_first();
        }
        if self.has(Plant::SnapshotLosesTheCounters) {
            store.counters = Default::default();
        }
        if self.has(Plant::RedeliveredBatchAppliedTwice) {
            *applied = applied.saturating_sub(1);
        }
    }

    // Leadership.

    /// Crashes, isolates or replaces the current leader, and schedules an election.
    pub fn depose(&mut self) {
        let Some(old) = self.log.leader else { return };
        self.cover("leader change");
        let delay = self.rng.between(0, 3 * SECOND);
        match self.rng.below(3) {
            0 => {
                self.crash_controller(old);
                let downtime = self.rng.between(SECOND, 60 * SECOND);
                self.after(downtime, SimEvent::ControllerBack(old));
            }
            1 => {
                self.note(|| format!("controller {old} is cut off"));
                let now = self.now;
                let it = &mut self.controllers[old];
                it.isolated = true;
                if let Some(lead) = &mut it.lead {
                    lead.acknowledged_until = Some(now);
                }
                self.strand_workers(old);
            }
            _ => self.strand_workers(old),
        }
        self.after(delay, SimEvent::Elect);
    }

    /// Partitions some workers so that they reach only the old leader.
    fn strand_workers(&mut self, old: usize) {
        for machine in 0..self.machines.len() {
            if self.rng.one_in(3) {
                self.partition_machine(machine, super::world::Partition::AllBut(old));
            }
        }
    }

    pub fn elect(&mut self) {
        let old = self.log.leader;
        let able = |it: &Controller| it.up && !it.isolated;
        let candidates: Vec<usize> = (0..self.controllers.len())
            .filter(|number| able(&self.controllers[*number]))
            .filter(|number| Some(*number) != old || self.controllers.len() == 1)
            .collect();
        let alive = self.controllers.iter().filter(|it| able(it)).count();
        if candidates.is_empty() || alive <= self.controllers.len() / 2 {
            return self.after(SECOND, SimEvent::Elect);
        }
        let leader = self.rng.pick(&candidates);
        self.log.term += 1;
        self.log.leader = Some(leader);
        self.keep_some_proposals();
        if let Some(old) = old {
            self.make_deposed(old);
        }
        let term = self.log.term;
        self.note(|| format!("controller {leader} is elected for term {term}"));
        let skips_barrier = self.has(Plant::NewLeaderSkipsTheBarrier);
        self.controllers[leader].sessions.clear();
        self.controllers[leader].lead = Some(Leadership {
            term,
            leases: Leases::new(self.lease_of(leader), Timestamp(0)),
            preparer: Preparer::default(),
            ready: false,
            acknowledged_until: None,
            clock_offset: 0,
            set_back: Millis(0),
            deciding_since: None,
            last_report: BTreeMap::new(),
            ends_in_flight: BTreeSet::new(),
        });
        if skips_barrier {
            self.begin_to_lead(leader);
        }
        self.propose(leader, Vec::new(), Origin::Barrier);
    }

    /// Commits a random prefix of the old leader's pending proposals, without replies, and drops the rest.
    fn keep_some_proposals(&mut self) {
        let kept = self.rng.below(self.log.in_flight.len() as u64 + 1) as usize;
        let lost = self.log.in_flight.split_off(kept);
        if !lost.is_empty() {
            self.cover("proposals lost with their leader");
        }
        for proposal in std::mem::take(&mut self.log.in_flight) {
            self.cover("committed without a reply");
            self.append(proposal.batch);
        }
    }

    fn make_deposed(&mut self, old: usize) {
        let now = self.now;
        let it = &mut self.controllers[old];
        let Some(lead) = &mut it.lead else { return };
        lead.acknowledged_until.get_or_insert(now);
        let term = lead.term;
        let late = self.rng.between(1, 2 * self.lease_of(old).length.0);
        self.after(late, SimEvent::StepDown(old, term));
    }

    pub fn step_down(&mut self, number: usize, term: u64) {
        let it = &mut self.controllers[number];
        it.isolated = false;
        if it.lead.as_ref().is_none_or(|lead| lead.term != term) {
            return;
        }
        it.lead = None;
        let sessions = std::mem::take(&mut it.sessions);
        self.note(|| format!("controller {number} steps down"));
        for session in sessions.into_keys() {
            let leader = self.log.leader;
            self.send_down(session, Down::Redirect { leader });
        }
        self.catch_up(number);
    }

    fn begin_to_lead(&mut self, number: usize) {
        let trusts_nobody = self.has(Plant::NewLeaderTrustsNoWorker);
        let (now, wall_offset) = (self.now, self.wall_offset());
        let lease = self.lease_of(number);
        let it = &mut self.controllers[number];
        let Some(lead) = &mut it.lead else { return };
        if lead.ready {
            return;
        }
        lead.ready = true;
        let term = lead.term;
        it.set_time(now, wall_offset);
        let since = if trusts_nobody { Timestamp(0) } else { it.time(now) };
        let leases = Leases::take_over(lease, &it.state, since);
        it.lead.as_mut().expect("checked above").leases = leases;
        self.after(1, SimEvent::Decide(number, term, true));
    }

    /// Passes the latest quorum acknowledgement to the leader's leases, and returns whether the leader may still act.
    pub fn may_act(&mut self, number: usize) -> bool {
        let blind = self.has(Plant::DeposedLeaderActsOn);
        let now = self.now;
        let it = &mut self.controllers[number];
        let Some(lead) = it.lead.as_ref().filter(|lead| lead.ready) else { return false };
        let acknowledged = lead.acknowledged_until.filter(|_| !blind).unwrap_or(now);
        let (acknowledged, now) = (it.time(acknowledged), it.time(now));
        let leases = &mut it.lead.as_mut().expect("checked above").leases;
        leases.quorum_acknowledged(acknowledged);
        leases.may_act(now)
    }

    // Decisions.

    pub fn decide(&mut self, number: usize, term: u64, again: bool) {
        if !self.controllers[number].leads(term) {
            return;
        }
        if again {
            // Jobs with data take long to finish, and most of those rounds decide nothing.
            let factor = if self.has_data && self.faults_stopped { 4 } else { 1 };
            let pause = self.rng.between(200, 1500) * factor;
            self.after(pause, SimEvent::Decide(number, term, true));
        }
        let now = self.now;
        let waits = self.controllers[number].lead.as_ref().and_then(|lead| lead.deciding_since);
        if waits.is_some_and(|since| since + 5 * SECOND > now) && !self.rng.one_in(50) {
            return;
        }
        if !self.may_act(number) {
            return;
        }
        let it = &self.controllers[number];
        let lead = it.lead.as_ref().expect("the controller leads");
        let limits = Limits { placements: 64, finished_jobs: 12 };
        let mut commands = reconcile::reconcile(
            &mut Planner::default(),
            &it.state,
            &lead.leases,
            it.time(now),
            limits,
        );
        commands.extend(self.planted_decisions(number));
        self.corrupt_countdowns(number, &mut commands);
        if commands.is_empty() {
            return;
        }
        self.check_placements(number, &commands);
        self.controllers[number].lead.as_mut().expect("the controller leads").deciding_since =
            Some(now);
        self.propose(number, commands, Origin::Decision);
    }

    /// Asserts that tasks are placed only on workers that reported to this leader within one lease, by its clock.
    fn check_placements(&self, number: usize, commands: &[Command]) {
        let it = &self.controllers[number];
        let lead = it.lead.as_ref().expect("the controller leads");
        for command in commands {
            let Command::PlaceTask(placement) = command else { continue };
            for slice in &placement.slices {
                let last_report = lead.last_report.get(&slice.worker).copied();
                let age = last_report.map(|at| it.clock.read(self.now) - it.clock.read(at));
                assert!(
                    age.is_some_and(|age| age <= self.lease_of(number).length.0),
                    "{} is placed on {}, which last reported {age:?} ms ago",
                    placement.task,
                    slice.worker
                );
            }
        }
    }

    fn planted_decisions(&mut self, number: usize) -> Vec<Command> {
        let it = &self.controllers[number];
        let lead = it.lead.as_ref().expect("the controller leads");
        let now = it.time(self.now);
        let unreachable = || {
            let unreachable = it.state.workers.iter().filter(|(_, worker)| !worker.is_connected());
            unreachable.map(|(id, _)| *id)
        };
        if self.has(Plant::GivenUpWhenUnreachable) {
            let give_up = |worker| {
                let attempts = it.state.attempts_on(worker);
                attempts.map(move |attempt| Command::GiveUpAttempt { attempt, worker })
            };
            return unreachable().flat_map(give_up).collect();
        }
        if self.has(Plant::GivenUpWithoutTheLease) {
            let mut commands = Vec::new();
            for worker in unreachable() {
                let row = it.state.workers.get(&worker).expect("listed above");
                for attempt in it.state.attempts_on(worker) {
                    let job = it.state.jobs.get(&attempt.task.job).expect("the job exists");
                    let requested = job.spec.lost_after.unwrap_or(row.default_lost_after());
                    if let LostAfter::After(length) = self.lease.effective(requested)
                        && lead.leases.last_contact(worker) + length < now
                    {
                        commands.push(Command::GiveUpAttempt { attempt, worker });
                    }
                }
            }
            return commands;
        }
        if self.has(Plant::PlacesOnUnreachableWorkers) {
            let in_touch = it.state.workers.keys().copied().collect();
            let view = View { now, in_touch, leading_since: now, ..View::default() };
            let plan = Planner::default().plan(&it.state, &view, 8);
            return plan.placements.into_iter().map(Command::PlaceTask).collect();
        }
        Vec::new()
    }

    pub fn ends_in_flight(&mut self, number: usize) -> Option<&mut BTreeSet<AttemptId>> {
        self.controllers[number].lead.as_mut().map(|lead| &mut lead.ends_in_flight)
    }

    pub fn renew(&mut self, number: usize, worker: WorkerId) {
        let now = self.now;
        let time = self.controllers[number].time(now);
        let forgetful = self.has(Plant::LeasesNotRenewedByReports);
        let Some(lead) = &mut self.controllers[number].lead else { return };
        let first = lead.last_report.insert(worker, now).is_none();
        if !forgetful || first {
            lead.leases.renew(worker, time);
        }
    }
}
