//! The simulated I/O around the worker's own table of [`Attempts`]: the session with the leader, and the actions that the attempts'
//! state machines ask for.

use std::collections::{BTreeMap, BTreeSet};

use super::data::{Answer, parameter};
use super::storage::MINIMUM;
use drigs_core::model::{
    Assignment, Assignments, AttemptId, AttemptReport, Barrier, EndReason, Ending, GpuHealth,
    Millis, Phase, Progress, RenewalReport, Timestamp,
};
use drigs_worker::agent::attempts::Attempts;
use drigs_worker::agent::attempts::lifecycle::{
    Action, Conditions, Event, Now, Stage, Step, end_reason,
};
use drigs_worker::agent::attempts::reconcile::{Capacity, StopCause};
use drigs_worker::{
    data::attempt_dir::{Ended, Exit, Held},
    system::clock::BootTime,
};

use super::failover::FailoverEvent;
use super::machine::{NEVER, Process};
use super::messages::{Down, Stages, Up};
use super::planted::Plant;
use super::world::{MINUTE, SECOND, SimEvent, Time, World};

pub struct Agent {
    pub incarnation: u64,
    pub session: Option<usize>,
    /// Every session that this agent process has opened.
    sessions: BTreeSet<usize>,
    welcomed: bool,
    /// True time of the last message from a controller.
    last_received: Time,
    hint: Option<usize>,
    reports: u64,
    /// When each report was sent, by the machine's clock.
    sent: BTreeMap<(usize, u64), u64>,
    pub attempts: Attempts,
    /// Whether assignments have arrived. Until then, the agent does not reconcile.
    has_orders: bool,
}

impl World {
    pub fn start_agent(&mut self, number: usize) {
        let forgets_stamp = self.has(Plant::StampForgottenAtAgentRestart);
        let loses_results = self.has(Plant::ResultLostWithTheAgent);
        let touches_contact = self.has(Plant::ContactForgottenByShims);
        let no_orders_are_empty = self.has(Plant::NoOrdersTakenForEmptyOnes);
        let adopts = !self.has(Plant::RunningAttemptsAreNotAdopted);
        let now = self.now;
        let flips = !self.faults_stopped && self.rng.one_in(8);
        let it = &mut self.machines[number];
        if !it.up || it.agent.is_some() {
            return;
        }
        it.agents += 1;
        it.ephemeral ^= flips && it.agents > 1;
        if forgets_stamp {
            it.disk.stamp = Default::default();
        }
        if loses_results {
            it.disk.results.retain(|_, report| report.epoch != it.epoch);
        }
        if touches_contact && it.disk.contact.is_some() {
            it.disk.contact = Some(it.time(now));
        }
        if !it.processes.is_empty() {
            *self.coverage.entry("re-adoption").or_default() += 1;
        }
        // Downloads end with their agent.
        it.disk.storage.stored.retain(|_, stored| stored.ready_at <= now);
        let incarnation = it.agents;
        it.agent = Some(Agent {
            incarnation,
            session: None,
            sessions: BTreeSet::new(),
            welcomed: false,
            last_received: now,
            hint: None,
            reports: 0,
            sent: BTreeMap::new(),
            attempts: Attempts::default(),
            has_orders: no_orders_are_empty,
        });
        self.adopt(number, adopts);
        self.note(|| format!("machine {number}: the agent starts"));
        self.after(1, SimEvent::Dial(number, incarnation));
        self.after(2, SimEvent::ReportDue(number, incarnation));
        if self.failover.is_some() && !self.machines[number].is_old {
            self.after(3, SimEvent::Failover(FailoverEvent::RenewalDue(number, incarnation)));
        }
    }

    /// Rebuilds the table from the machine's disk, with the results of this boot and, if `adopts_running`, its processes.
    fn adopt(&mut self, number: usize, adopts_running: bool) {
        let (it, now) = (&mut self.machines[number], Now { wall: Timestamp(0), boot: BootTime(0) });
        let attempts = &mut it.agent.as_mut().expect("it has just started").attempts;
        for (id, process) in it.processes.iter().filter(|_| adopts_running) {
            let (slice, epoch) = (&process.slice, process.epoch);
            let gpus = slice.gpus.iter().map(|it| it.gpu.clone()).collect();
            attempts.adopt(
                *id,
                Held { epoch, cpus: slice.cpus, memory: slice.memory, gpus },
                String::new(),
            );
            attempts.handle(*id, Event::Reached(process.step()), now);
        }
        let results = it.disk.results.values().filter(|report| report.epoch == it.epoch);
        for AttemptReport { attempt, epoch, .. } in Vec::from_iter(results.cloned()) {
            let attempts = &mut self.agent(number).expect("it has just started").attempts;
            attempts.adopt(attempt, Held { epoch, ..Held::default() }, String::new());
            self.tell_exit(number, attempt);
        }
    }

    /// The outcome is not in this event, but among the results on disk.
    pub fn tell_exit(&mut self, number: usize, attempt: AttemptId) {
        self.tell_agent(
            number,
            attempt,
            Event::Exited(Exit::at_once(Ended::Exit(0), Timestamp(0)).into()),
        );
    }

    pub fn crash_agent(&mut self, number: usize) {
        if let Some(Agent { attempts, .. }) = self.machines[number].agent.take() {
            for (attempt, _) in attempts.live() {
                self.cover(match attempts.stage(attempt) {
                    Stage::Downloading => "restart during a download",
                    Stage::Executing { step: Step::Setup, .. } => "restart during a setup",
                    Stage::Uploading { .. } => "restart during an upload",
                    _ => continue,
                });
            }
            self.cover("agent crash");
            self.note(|| format!("machine {number}: the agent crashes"));
            let downtime = match self.rng.below(4) {
                0 => self.rng.between(1, 4 * MINUTE),
                _ => self.rng.between(100, 20 * SECOND),
            };
            self.after(downtime, SimEvent::AgentStarts(number));
        }
    }

    pub fn agent(&mut self, number: usize) -> Option<&mut Agent> {
        self.machines[number].agent.as_mut()
    }

    pub fn dial(&mut self, number: usize, incarnation: u64) {
        let controllers = self.controllers.len() as u64;
        let random = self.rng.below(controllers) as usize;
        let Some(agent) = self.agent(number).filter(|agent| agent.incarnation == incarnation)
        else {
            return;
        };
        let controller = agent.hint.take().unwrap_or(random);
        let old = agent.session;
        if let Some(old) = old
            && self.rng.one_in(2)
        {
            let before = self.sessions[old].controller;
            self.controllers[before].sessions.remove(&old);
        }
        let session = self.open_session(number, controller);
        let now = self.now;
        let agent = self.agent(number).expect("checked above");
        agent.session = Some(session);
        agent.sessions.insert(session);
        agent.welcomed = false;
        agent.last_received = now;
        let it = &self.machines[number];
        let owed = it.disk.results.values().filter(|it| it.epoch < self.machines[number].epoch);
        let owed = owed.cloned().collect();
        let registration = Box::new(it.registration());
        self.send_up(session, Up::Hello { registration, owed });
    }

    pub fn report_due(&mut self, number: usize, incarnation: u64) {
        let interval = self.lease.length.0 / 4;
        let timeout = self.lease.length.0 / 2;
        let now = self.now;
        let Some(agent) = self.agent(number).filter(|agent| agent.incarnation == incarnation)
        else {
            return;
        };
        if agent.session.is_none() || agent.last_received + timeout < now {
            agent.session = None;
            self.dial(number, incarnation);
        } else {
            self.report(number);
        }
        let jitter = self.rng.below(interval / 4 + 1);
        self.after(interval + jitter, SimEvent::ReportDue(number, incarnation));
    }

    /// Reports all running and finished attempts.
    pub fn report(&mut self, number: usize) {
        let now = self.now;
        let (datasets, clocks) = (self.dataset_report(number), self.worker_time(number));
        let early = self.has(Plant::EndReportedBeforeExit);
        let it = &mut self.machines[number];
        let time = it.time(now);
        let Some(agent) = it.agent.as_mut().filter(|agent| agent.welcomed) else { return };
        let Some(session) = agent.session else { return };
        agent.reports += 1;
        let report = agent.reports;
        agent.sent.insert((session, report), time);
        if agent.sent.len() > 500 {
            agent.sent.pop_first();
        }
        let mut attempts = Vec::from_iter(agent.attempts.reports());
        for report in attempts.iter_mut().filter(|_| early) {
            if let Some(stopping) = it.processes.get(&report.attempt).and_then(|it| it.stopping) {
                report.phase = Phase::Ended(Ending {
                    signal: Some(9),
                    ..Ending::new(stopping.reason, Timestamp(0))
                });
            }
        }
        let in_setup = agent.attempts.select(|it| it.step() == Some(Step::Setup));
        for (attempt, _) in it.processes.iter().filter(|(_, it)| it.is_ready()) {
            let ready = Progress { barrier: Barrier::Ready, paused_for: Millis(0) };
            agent.attempts.set_progress(*attempt, ready);
        }
        let (progress, releasable) = (agent.attempts.progress(), agent.attempts.release(clocks));
        let stages = Stages { in_setup, progress, releasable, datasets };
        let gpus = it.gpus.clone();
        let (machine, version) = (format!("machine-{number}"), it.disk.grant.version);
        let renewal = (!it.is_old).then_some(RenewalReport { machine, version });
        if self.has(Plant::ResultForgottenOnceReported) {
            self.forget_results(number);
        }
        let gpus = (!gpus.is_empty() && self.rng.one_in(10)).then_some(gpus);
        self.send_up(session, Up::Report { number: report, attempts, gpus, renewal, stages });
    }

    pub fn on_controller_message(&mut self, session: usize, message: Down) {
        let number = self.sessions[session].machine;
        let controller = self.sessions[session].controller;
        let now = self.now;
        let Some(agent) = self.agent(number) else { return };
        let is_current = agent.session == Some(session);
        if is_current {
            agent.last_received = now;
        }
        match message {
            Down::Welcome if is_current => {
                agent.welcomed = true;
                let incarnation_epoch = self.machines[number].epoch;
                let disk = &mut self.machines[number].disk;
                disk.results.retain(|_, report| report.epoch == incarnation_epoch);
                self.report(number);
            }
            Down::Redirect { .. } | Down::Refused if is_current => {
                let hint = match message {
                    Down::Redirect { leader } => leader,
                    _ => Some(controller),
                };
                agent.session = None;
                agent.welcomed = false;
                agent.hint = hint;
                let incarnation = agent.incarnation;
                let pause = self.rng.between(10, 1000);
                self.after(pause, SimEvent::Dial(number, incarnation));
            }
            Down::Orders { answers, orders } => self.apply_orders(number, session, answers, orders),
            Down::HandOver(attempt) if is_current => {
                self.answer_after(0, number, attempt, Answer::Event(Event::HandOver))
            }
            Down::Welcome | Down::Redirect { .. } | Down::Refused | Down::HandOver(_) => {}
        }
    }

    /// Applies assignments, also from an earlier session. The stamp orders them, and the report that they answer gives their age.
    fn apply_orders(&mut self, number: usize, session: usize, answers: u64, orders: Assignments) {
        let now = self.now;
        let trusts_all = self.has(Plant::WorkerIgnoresStamps);
        let from_receipt = self.has(Plant::ContactCountedFromReceipt);
        let unanswered = self.has(Plant::ContactRenewedWithoutAnswer);
        let no_turns = self.has(Plant::PrefetchedStartAtOnce);
        let it = &mut self.machines[number];
        let time = it.time(now);
        let Some(agent) = &mut it.agent else { return };
        // A connection does not outlive its agent.
        if !agent.sessions.contains(&session) {
            return;
        }
        if orders.stamp < it.disk.stamp && !trusts_all {
            *self.coverage.entry("stale orders refused").or_default() += 1;
            return;
        }
        let sent = match (from_receipt, unanswered) {
            (true, _) => Some(time),
            (_, true) => agent.sent.values().max().copied(),
            _ => agent.sent.get(&(session, answers)).copied(),
        };
        it.disk.contact = it.disk.contact.max(sent);
        it.disk.stamp = orders.stamp;
        it.disk.grant = orders.renewal;
        let mut orders = orders.orders;
        if no_turns {
            orders.iter_mut().for_each(|order| order.prefetched = false);
        }
        for order in &orders {
            if let Some(process) = it.processes.get_mut(&order.attempt) {
                process.lost_after = order.lost_after;
            }
        }
        let is_unassigned = |id: &AttemptId| orders.iter().all(|order| order.attempt != *id);
        let can_freeze = it.processes.iter().filter(|(_, process)| process.run_lease.is_some());
        let moved: Vec<_> = can_freeze.map(|(id, _)| *id).filter(is_unassigned).collect();
        let started = orders.iter().filter(|it| it.common.is_some() && it.stop.is_none());
        let started = Vec::from_iter(started.map(|it| it.attempt));
        agent.attempts.assign(orders, Now { wall: Timestamp(0), boot: BootTime(time) });
        agent.has_orders = true;
        for attempt in moved {
            if !self.has(Plant::ThawedBeforeTheKill) {
                self.cover("frozen attempt killed");
                self.observe_unassigned(number, attempt);
                self.stop(number, attempt, EndReason::NodeLost, Millis(0));
            }
        }
        started.into_iter().for_each(|attempt| self.open_gate(number, attempt));
        if self.reconcile_worker(number) {
            self.report(number);
        }
        self.schedule_process_check(number);
    }

    /// Reconciles the machine with its latest assignments. Returns whether anything changed.
    pub fn reconcile_worker(&mut self, number: usize) -> bool {
        if self.has(Plant::FinishedAttemptsAreRestarted) {
            self.forget_results(number);
        }
        let (now, starts_late) =
            (self.worker_time(number), self.has(Plant::LateStartCountsFromItsStart));
        let it = &mut self.machines[number];
        let Some(mut agent) = it.agent.take_if(|agent| agent.has_orders) else { return false };
        let mut refused = 0;
        let capacity = Capacity { cpus: it.cpus, memory: it.memory };
        // An assignment can arrive so late that `lost_after` has passed.
        let actions = agent.attempts.reconcile(capacity, now, &mut |order| {
            let end = it.executes_until(order.lost_after, order.run_lease.filter(|_| !it.is_old));
            let is_late = end.is_some_and(|end| end <= now.boot.0) && !starts_late;
            let is_undecided = is_late || order.slice.epoch != it.epoch;
            refused += u32::from(is_undecided);
            let low_disk = (it.disk.storage.free() < MINIMUM).then(String::new);
            Conditions { is_undecided, low_disk, ..Conditions::default() }
        });
        it.agent = Some(agent);
        (0..refused).for_each(|_| self.cover("start refused as too late"));
        let mut changed = self.record_unstarted(number);
        for (attempt, action) in actions {
            changed |= self.perform(number, attempt, action);
        }
        changed
    }

    /// Records the attempts that have just ended without a launch. Returns whether there are any.
    pub fn record_unstarted(&mut self, number: usize) -> bool {
        let it = &self.machines[number];
        let reports = it.agent.iter().flat_map(|agent| agent.attempts.reports());
        let new = Vec::from_iter(reports.filter_map(|report| {
            let Phase::Ended(ending) = report.phase else { return None };
            (!it.disk.results.contains_key(&report.attempt)).then_some((report.attempt, ending))
        }));
        for (attempt, ending) in new.iter().cloned() {
            self.cover(if ending.lacks_room { "no room" } else { "decline" });
            self.record(number, attempt, self.machines[number].epoch, ending);
        }
        !new.is_empty()
    }

    /// Passes an event to an attempt's state machine, if the machine has an agent, and performs the resulting action.
    pub fn tell_agent(&mut self, number: usize, attempt: AttemptId, event: Event) {
        let now = self.worker_time(number);
        if let Some(action) =
            self.agent(number).and_then(|it| it.attempts.handle(attempt, event, now))
        {
            self.perform(number, attempt, action);
        }
    }

    fn worker_time(&self, number: usize) -> Now {
        Now { wall: Timestamp(0), boot: BootTime(self.machines[number].time(self.now)) }
    }

    /// Drops the results of this boot as if the leader had recorded them.
    fn forget_results(&mut self, number: usize) {
        for attempt in
            self.agent(number).map(|it| it.attempts.select(Stage::has_ended)).unwrap_or_default()
        {
            self.tell_agent(number, attempt, Event::Committed);
        }
    }

    /// Returns whether there is something to report.
    fn perform(&mut self, number: usize, attempt: AttemptId, action: Action) -> bool {
        match action {
            Action::Launch if attempt.is_preparation() => self.tell_agent(
                number,
                attempt,
                Event::Finished(Ending::new(EndReason::Success, Timestamp(0))),
            ),
            Action::Launch => self.start(number, &self.assignment(number, attempt)),
            Action::Download => self.download(number, &self.assignment(number, attempt)),
            Action::CancelDownload => self.cover("download cancelled"),
            Action::Enforce(intent) => {
                self.cover("stopped at a full disk");
                self.stop(number, attempt, intent.reason, intent.grace);
            }
            Action::DiagnoseGpus(_) => {
                let Phase::Ended(outcome) = &self.machines[number].disk.results[&attempt].phase
                else {
                    unreachable!("only ends are stored")
                };
                self.diagnose(number, attempt, outcome.clone());
            }
            Action::DiagnoseDisk(outcome) => self.diagnose(number, attempt, outcome),
            Action::Upload(outcome) if self.has_unsaved_results(number, attempt) => {
                self.upload(number, attempt, outcome)
            }
            Action::ShortenRetries => {
                self.cover("stopped during an upload");
                return false;
            }
            Action::Stop(StopCause::NotOurs)
                if self.has(Plant::ThawedBeforeTheKill)
                    && self.machines[number].processes[&attempt].frozen_since.is_some() =>
            {
                self.tell_agent(number, attempt, Event::StopIsOutdated);
                return false;
            }
            Action::Stop(cause) => {
                if cause == StopCause::NotOurs {
                    self.observe_unassigned(number, attempt);
                }
                self.cover(if cause == StopCause::NotOurs {
                    "stopped as not ours"
                } else {
                    "stop"
                });
                self.stop(number, attempt, end_reason(cause), Millis(u64::MAX));
            }
            Action::Upload(outcome) | Action::Abandon(outcome) => {
                self.tell_agent(number, attempt, Event::Finished(outcome))
            }
            Action::Archive => {
                let disk = &mut self.machines[number].disk;
                disk.archived.extend(disk.results.remove_entry(&attempt));
                return false;
            }
            Action::Account => {
                self.cover("archived attempt reinstated");
                let disk = &mut self.machines[number].disk;
                let report = disk
                    .archived
                    .remove(&attempt)
                    .expect("only attempts with a result are reinstated");
                let Phase::Ended(outcome) = report.phase.clone() else {
                    unreachable!("only ends are stored")
                };
                disk.results.insert(attempt, report);
                self.tell_agent(number, attempt, Event::Finished(outcome));
            }
        }
        true
    }

    fn assignment(&self, number: usize, attempt: AttemptId) -> Assignment {
        let agent = self.machines[number].agent.as_ref();
        agent
            .and_then(|it| it.attempts.assignment(attempt))
            .expect("only assigned attempts start")
            .clone()
    }

    fn diagnose(&mut self, number: usize, attempt: AttemptId, outcome: Ending) {
        match self.has_data && outcome.reason != EndReason::Success && self.rng.one_in(3) {
            true => self.answer_after(3 * SECOND, number, attempt, Answer::Diagnosed(outcome)),
            false => self.on_answer(number, attempt, Answer::Diagnosed(outcome)),
        }
    }

    fn start(&mut self, number: usize, order: &Assignment) {
        let run_lease = order.run_lease.filter(|_| !self.machines[number].is_old);
        if order.prefetched {
            self.cover("prefetched start");
        }
        if order.nodes > 1 {
            self.cover("gang start");
        }
        let (plan, length) = self.plan_of(order);
        let setup = parameter(&order.spec, "SETUP_MS").or(order.is_coordinated.then_some(0));
        let setup_ends_at = setup.map(|it| self.now + it);
        let held_command = order.is_coordinated.then_some(length);
        let process = Process {
            epoch: self.machines[number].epoch,
            slice: order.slice.clone(),
            lost_after: order.lost_after,
            run_lease,
            frozen_since: None,
            started: 0,
            time_limit: order.spec.time_limit,
            grace: order.spec.stop.grace,
            plan,
            setup_ends_at,
            held_command,
            ends_at: held_command.map_or(setup_ends_at.unwrap_or(self.now) + length, |_| NEVER),
            stopping: None,
        };
        self.launch(number, order.attempt, process);
        if self.has_data && self.machines[number].processes.contains_key(&order.attempt) {
            self.write_files(number, order);
        }
    }

    /// Draws an attempt's outcome and run time from the parameters in the job's environment.
    fn plan_of(&mut self, order: &Assignment) -> (Ending, Time) {
        let env_number = |name| parameter(&order.spec, name);
        let usual = env_number("USUAL_MS").unwrap_or(1000);
        let length = env_number("RUNS_MS").unwrap_or(self.rng.between(1, usual));
        let fails = self.rng.percent(env_number("FAILS_PERCENT").unwrap_or(0));
        let mut ending = Ending::new(EndReason::Success, Timestamp(0));
        ending.exit_code = Some(0);
        if fails && self.rng.one_in(3) {
            ending = Ending::new(EndReason::Signal, Timestamp(0));
            ending.signal = Some(11);
        } else if fails {
            ending = Ending::new(EndReason::Exit, Timestamp(0));
            ending.exit_code = Some(self.rng.pick(&[1, 2, 75]));
        }
        (ending, length)
    }

    /// Quarantines or restores the machine's first GPU. Later reports carry the change.
    pub fn randomize_gpu_health(&mut self, number: usize) {
        let unhealthy = !self.faults_stopped && self.rng.one_in(2);
        if let Some(gpu) = self.machines[number].gpus.first_mut() {
            gpu.health = match unhealthy {
                true => GpuHealth::Quarantined { reason: String::from("Xid 79") },
                false => GpuHealth::Healthy,
            };
        }
    }
}
