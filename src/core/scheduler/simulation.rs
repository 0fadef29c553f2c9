//! Runs the planner forward on a copy of the state, to find out when the waiting tasks start if no further job arrives.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use super::{MeasuredVram, Planner, View};
use crate::{
    model::{
        Attempt, AttemptId, AttemptStage, Barrier, Bytes, EndReason, Ending, GpuUuid, Job, Millis,
        Part, PartStatus, Progress, StopReason, TaskId, Timestamp, WorkerId,
    },
    state::{Command, Event, State},
};

/// Maximum number of tasks that one simulation places.
pub(super) const MAX_PLACEMENTS: usize = 20_000;
/// How far one simulation looks ahead.
const HORIZON: Millis = Millis(365 * 24 * 3_600_000);
/// Maximum number of placements per scheduling round, as on a leader.
const ROUND_PLACEMENTS: usize = 512;

/// Returns when an attempt without a time limit ends, given its job and its start. `None` means never.
pub(super) type AssumedEnd<'a> = &'a dyn Fn(&Job, Timestamp) -> Option<Timestamp>;

/// The result of a simulation.
#[derive(Default)]
pub(super) struct Schedule {
    /// The first simulated start of each task.
    pub starts: BTreeMap<TaskId, Timestamp>,
    /// The simulated starts with GPUs, in order.
    pub gpu_starts: Vec<(Timestamp, TaskId, WorkerId)>,
    /// The first time at which an attempt ended as [`AssumedEnd`] said. Starts from then on may depend on that assumption.
    pub assumed_from: Option<Timestamp>,
    /// Whether an attempt without a time limit ran.
    pub has_unlimited: bool,
    /// Whether tasks were still waiting at the end.
    pub has_waiting: bool,
    /// The simulated time at which a limit ended the simulation early.
    pub cut_off_at: Option<Timestamp>,
}

/// A cluster in which every attempt starts as soon as it is placed, runs for its whole time limit, and succeeds.
pub(super) struct Simulation<'a> {
    state: State,
    planner: Planner,
    view: View,
    assumed_end: AssumedEnd<'a>,
    /// The coming ends of attempts, each with whether it comes from [`AssumedEnd`]. An attempt that is being stopped can have two.
    ends: BTreeMap<(Timestamp, AttemptId), bool>,
    /// The other times at which the planner must run.
    timers: BTreeSet<Timestamp>,
    placements: usize,
    schedule: Schedule,
}

impl<'a> Simulation<'a> {
    /// Prepares a simulation that continues with the decisions of `planner`.
    pub fn new(state: State, planner: &Planner, view: &View, assumed_end: AssumedEnd<'a>) -> Self {
        let view =
            View { vram: vram_of_shares(&state, view), idle: BTreeMap::new(), ..view.clone() };
        let reservation_ends = state.rules().bookings.values().map(|it| it.until);
        let data_waits = state.data_waits().map(|(end, _)| end);
        let timers = reservation_ends.chain(data_waits).filter(|at| *at > view.now).collect();
        let mut planner = planner.fork();
        planner.load(&state, &view);
        let (ends, schedule) = Default::default();
        Simulation { state, planner, view, assumed_end, ends, timers, placements: 0, schedule }
    }

    /// Runs until no task waits, nothing more happens, or a limit is reached. Calls `should_stop` before each scheduling round.
    pub fn run(mut self, should_stop: &dyn Fn(&Schedule) -> bool) -> Schedule {
        let horizon = self.view.now + HORIZON;
        self.state.advance(self.view.now);
        let active = self.state.active_tasks();
        let active = active.map(|(task, _, attempt)| AttemptId { task, number: attempt.number });
        for id in active.collect::<Vec<_>>() {
            self.start(id);
        }
        while self.has_waiting() {
            if self.view.now >= horizon
                || self.placements >= MAX_PLACEMENTS
                || should_stop(&self.schedule)
            {
                self.schedule.cut_off_at = Some(self.view.now);
                break;
            }
            self.end_due_attempts();
            for job in Vec::from_iter(self.state.expired_data_waits(self.view.now)) {
                self.apply(Command::EndDataWait { job });
            }
            if self.plan() {
                continue;
            }
            let next_end = self.ends.keys().next().map(|(at, _)| *at);
            let next = next_end.into_iter().chain(self.timers.first().copied()).min();
            let Some(next) = next else { break };
            self.timers.remove(&next);
            self.view.now = next.min(horizon);
            self.state.advance(self.view.now);
            self.state.take_changes();
        }
        Schedule { has_waiting: self.has_waiting(), ..self.schedule }
    }

    fn has_waiting(&self) -> bool {
        self.state.pending().next().is_some() || self.state.with_prefetched().next().is_some()
    }

    /// Runs one scheduling round. Returns whether it changed the state.
    fn plan(&mut self) -> bool {
        let plan = self.planner.plan(&self.state, &self.view, ROUND_PLACEMENTS);
        self.timers.extend(plan.next_change.filter(|at| *at > self.view.now));
        self.placements += plan.placements.len();
        let recalls = plan.recalls.into_iter().map(|attempt| Command::RecallAttempt { attempt });
        let preempt = |attempt| Command::PreemptAttempt { attempt };
        let stops = recalls.chain(plan.preemptions.into_iter().map(preempt));
        let mut has_changed = false;
        for command in stops.chain(plan.placements.into_iter().map(Command::PlaceTask)) {
            has_changed |= self.apply(command);
        }
        has_changed
    }

    /// Applies a command, and acts on its events as the workers would. Returns whether there were any. As on a leader, a rejected
    /// command is dropped.
    fn apply(&mut self, command: Command) -> bool {
        let events = self.state.apply(command).unwrap_or_default();
        for event in &events {
            if let Event::AttemptPlaced(id) | Event::AttemptPromoted(id) = *event {
                self.start(id);
            } else if let Event::AttemptStopping(id) = *event {
                self.schedule_end(id);
            }
        }
        !events.is_empty()
    }

    /// Starts an attempt wherever it has its resources and does not run yet, and schedules its end.
    fn start(&mut self, id: AttemptId) {
        let attempt = self.state.live_attempt(id).filter(|it| !it.prefetched && it.stop.is_none());
        let parts = attempt.iter().flat_map(|attempt| &attempt.parts);
        let assigned = parts.clone().filter(|part| part.status == PartStatus::Assigned);
        let with_gpus = assigned.clone().filter(|part| !part.slice.gpus.is_empty());
        self.schedule
            .gpu_starts
            .extend(with_gpus.map(|it| (self.view.now, id.task, it.slice.worker)));
        let is_coordinated = attempt.is_some_and(|it| it.is_coordinated);
        let in_setup = parts.filter(|part| part.stage == AttemptStage::Setup);
        let in_setup = Vec::from_iter(in_setup.map(|part| part.slice.worker));
        let assigned: Vec<_> = assigned.map(|part| (part.slice.worker, part.slice.epoch)).collect();
        for (worker, epoch) in assigned {
            self.schedule.starts.entry(id.task).or_insert(self.view.now);
            self.apply(Command::StartPart { attempt: id, worker, epoch });
        }
        for worker in in_setup {
            let progress = Progress { barrier: Barrier::Ready, paused_for: Millis(0) };
            self.apply(match is_coordinated {
                true => Command::SetProgress { attempt: id, worker, progress },
                false => Command::SetStage { attempt: id, worker, stage: AttemptStage::Command },
            });
        }
        self.schedule_end(id);
    }

    fn schedule_end(&mut self, id: AttemptId) {
        let (now, job) = (self.view.now, self.state.jobs.get(&id.task.job));
        let Some((job, attempt)) = job.zip(self.state.live_attempt(id)) else { return };
        let Attempt { started_at, stop, prefetched, .. } = *attempt;
        if prefetched {
            // A recalled attempt has no process to stop.
            return self.ends.extend(stop.map(|_| ((now, id), false)));
        }
        if !attempt.parts.iter().any(Part::is_allocated) {
            return self.ends.extend([((now, id), false)]);
        }
        // Most commands end at the stop signal, so an estimate counts no grace period after the time limit.
        let timeout = job.spec.time_limit.map(|it| attempt.command_start().unwrap_or(now) + it);
        let stopped = stop.and_then(|_| attempt.deadline(&job.spec).until(now));
        if let Some(end) = timeout.map(|it| it.max(now)).into_iter().chain(stopped).min() {
            self.ends.insert((end, id), false);
            return;
        }
        self.schedule.has_unlimited = true;
        let end = (self.assumed_end)(job, started_at.unwrap_or(now));
        self.ends.extend(end.map(|end| ((end.max(now), id), true)));
    }

    fn end_due_attempts(&mut self) {
        let now = self.view.now;
        while let Some(entry) = self.ends.first_entry().filter(|entry| entry.key().0 <= now) {
            let ((_, id), is_assumed) = entry.remove_entry();
            let Some(attempt) = self.state.live_attempt(id).cloned() else { continue };
            if is_assumed {
                self.schedule.assumed_from.get_or_insert(now);
            }
            self.end(id, attempt);
        }
    }

    fn end(&mut self, id: AttemptId, attempt: Attempt) {
        let reason = match attempt.stop {
            None => EndReason::Success,
            Some(StopReason::User) => EndReason::User,
            Some(StopReason::GangFailed) => EndReason::GangFailed,
            Some(StopReason::Preempted | StopReason::Requeue) => EndReason::Preempted,
        };
        for Part { slice, .. } in attempt.parts.into_iter().filter(Part::is_live) {
            slice.gpus.iter().for_each(|grant| self.forget_used_vram(&grant.gpu));
            let (worker, epoch) = (slice.worker, slice.epoch);
            let ending = Ending::new(reason, self.view.now);
            self.apply(Command::EndPart { attempt: id, worker, epoch, ending });
        }
    }

    /// From now on, assumes that the jobs on `gpu` use what they requested. The measurement does not say which job used what.
    fn forget_used_vram(&mut self, gpu: &GpuUuid) {
        if self.view.vram.get(gpu).is_some_and(|measured| measured.ours > Bytes(0)) {
            Arc::make_mut(&mut self.view.vram).entry(gpu.clone()).or_default().ours = Bytes(0);
        }
    }
}

/// Returns the measured VRAM, with the usage of DRIGS jobs set to zero on GPUs that are not shared. Only a job on a shared GPU can
/// use more than its allocation. Clearing the rest saves work, because a changed measurement makes the planner compare all GPUs.
fn vram_of_shares(state: &State, view: &View) -> Arc<BTreeMap<GpuUuid, MeasuredVram>> {
    let parts = state.active_tasks().flat_map(|(_, _, attempt)| &attempt.parts);
    let grants = parts.filter(|part| part.is_allocated()).flat_map(|part| &part.slice.gpus);
    let shared: BTreeSet<_> = grants.filter(|it| it.share.is_some()).map(|it| &it.gpu).collect();
    let mut vram = (*view.vram).clone();
    for (_, measured) in vram.iter_mut().filter(|(gpu, _)| !shared.contains(gpu)) {
        measured.ours = Bytes(0);
    }
    Arc::new(vram)
}
