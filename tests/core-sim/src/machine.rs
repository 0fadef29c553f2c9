//! Simulated machines. Processes run under shims that outlive the agent. Results, the assignment stamp and the time of the last
//! contact are on disk.

use std::collections::{BTreeMap, BTreeSet};

use super::storage::Storage;
use drigs_core::model::{
    AssignmentStamp, AttemptId, AttemptReport, Backend, Bytes, Capabilities, EndReason, Ending,
    Epoch, Gpu, GpuHealth, LostAfter, MilliCpus, Millis, Phase, RenewalGrant, Slice, Timestamp,
};
use drigs_core::state::RegisterWorker;
use drigs_worker::agent::attempts::lifecycle::{Event, Step};
use uuid::Uuid;

use super::agent::Agent;
use super::clock::Clock;
use super::planted::Plant;
use super::rng::Rng;
use super::world::{MINUTE, Partition, SECOND, SimEvent, Time, World};

/// The end of a command that has not begun.
pub const NEVER: Time = Time::MAX / 2;

pub struct Machine {
    pub number: usize,
    pub cpus: MilliCpus,
    pub memory: Bytes,
    pub gpus: Vec<Gpu>,
    pub cut: Partition,
    pub up: bool,
    /// Whether the machine is permanently gone.
    pub lost: bool,
    pub epoch: Epoch,
    pub ephemeral: bool,
    /// Whether the worker's version predates fast failover.
    pub is_old: bool,
    pub claims_freeze: bool,
    /// Its other capabilities.
    pub capabilities: Capabilities,
    pub disk: Disk,
    pub processes: BTreeMap<AttemptId, Process>,
    pub agent: Option<Agent>,
    pub agents: u64,
    clock: Clock,
    /// Total time for which a planted fault stopped the clock.
    pub slept: u64,
    next_check: Option<Time>,
}

#[derive(Default)]
pub struct Disk {
    pub stamp: AssignmentStamp,
    pub results: BTreeMap<AttemptId, AttemptReport>,
    pub archived: BTreeMap<AttemptId, AttemptReport>,
    /// Send time of the latest answered report since boot, by this machine's clock.
    pub contact: Option<u64>,
    /// Send time of the latest granted renewal since boot, by this machine's clock.
    pub renewal: u64,
    pub grant: RenewalGrant,
    pub storage: Storage,
}

/// One attempt's processes under their shim.
#[derive(Clone, Debug)]
pub struct Process {
    pub epoch: Epoch,
    pub slice: Slice,
    /// Copied from the latest assignment.
    pub lost_after: LostAfter,
    pub run_lease: Option<Millis>,
    pub frozen_since: Option<Time>,
    /// When the setup ends, until it has.
    pub setup_ends_at: Option<Time>,
    /// The run time of a coordinated attempt's command, until the common start.
    pub held_command: Option<Time>,
    /// Start time of the command, by the machine's clock.
    pub started: u64,
    pub time_limit: Option<Millis>,
    pub grace: Millis,
    /// The outcome at `ends_at`, unless the process is stopped first.
    pub plan: Ending,
    pub ends_at: Time,
    pub stopping: Option<Stopping>,
}

#[derive(Clone, Copy, Debug)]
pub struct Stopping {
    pub reason: EndReason,
    pub dies_at: Time,
}

/// The way in which a part of an attempt ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EndKind {
    ByItself,
    Stopped,
    NeverStarted,
    PowerCut,
}

pub fn gpu(number: usize, index: u32, model: &str) -> Gpu {
    Gpu {
        uuid: format!("GPU-{number}-{index}").as_str().into(),
        index,
        model: String::from(model),
        memory: Bytes::from_gib(16),
        compute_capability: None,
        health: GpuHealth::Healthy,
    }
}

impl Process {
    pub fn step(&self) -> Step {
        if self.setup_ends_at.or(self.held_command).is_some() { Step::Setup } else { Step::Command }
    }

    /// Whether the process waits only for the common start.
    pub fn is_ready(&self) -> bool {
        self.held_command.is_some() && self.setup_ends_at.is_none() && self.stopping.is_none()
    }
}

impl Machine {
    pub fn new(number: usize, rng: &mut Rng) -> Self {
        let gpus = rng.pick(&[0, 0, 1, 2, 4]);
        Machine {
            number,
            cpus: MilliCpus::from_cores(rng.between(2, 8)),
            memory: Bytes::from_gib(rng.between(8, 32)),
            gpus: (0..gpus).map(|index| gpu(number, index, "Simulated")).collect(),
            cut: Partition::Nothing,
            up: false,
            lost: false,
            epoch: Epoch(0),
            ephemeral: rng.one_in(2),
            is_old: true,
            claims_freeze: false,
            capabilities: Capabilities::NONE,
            disk: Disk::default(),
            processes: BTreeMap::new(),
            agent: None,
            agents: 0,
            clock: Clock::new(rng.between(9_900, 10_100), 0),
            slept: 0,
            next_check: None,
        }
    }

    pub fn uuid(&self) -> Uuid {
        Uuid::from_u128(0xD1_0000 + self.number as u128)
    }

    pub fn time(&self, now: Time) -> u64 {
        self.clock.read(now) - self.slept
    }

    /// The true time at which this machine's clock shows `reading`.
    pub fn when(&self, reading: u64) -> Time {
        self.clock.when(reading + self.slept)
    }

    pub fn registration(&self) -> RegisterWorker {
        RegisterWorker {
            uuid: self.uuid(),
            name: format!("machine-{}", self.number).as_str().into(),
            epoch: self.epoch,
            address: format!("10.0.0.{}", self.number),
            version: String::from("simulated"),
            cpus: self.cpus,
            memory: self.memory,
            gpus: self.gpus.clone(),
            // All machines share a network, so that ephemeral ones can also be part of a gang.
            labels: BTreeMap::from([(String::from("network"), String::from("lab"))]),
            backends: BTreeSet::from([Backend::Native]),
            ephemeral: self.ephemeral,
            lease: None,
            topology: None,
            leaves_at: None,
            capabilities: if self.claims_freeze {
                self.capabilities | Capabilities::FREEZE
            } else {
                self.capabilities
            },
            tenancy: Default::default(),
        }
    }

    /// Like [`Machine::runs_until`], for an attempt that may also have a run lease.
    pub fn executes_until(&self, lost_after: LostAfter, run_lease: Option<Millis>) -> Option<u64> {
        let renewed = self.disk.contact.unwrap_or(0).max(self.disk.renewal);
        self.runs_until(lost_after).into_iter().chain(run_lease.map(|it| renewed + it.0)).min()
    }

    /// Returns the time, by this machine's clock, until which an attempt may run without new contact.
    pub fn runs_until(&self, lost_after: LostAfter) -> Option<u64> {
        match lost_after {
            LostAfter::Keep => None,
            LostAfter::After(length) => Some(self.disk.contact.unwrap_or(0) + length.0),
        }
    }
}

impl World {
    pub fn boot(&mut self, number: usize) {
        let keeps_epoch = self.has(Plant::EpochKeptOverReboot);
        let it = &mut self.machines[number];
        if it.up || it.lost {
            return;
        }
        it.up = true;
        (it.disk.contact, it.disk.renewal) = (None, 0);
        if it.epoch == Epoch(0) || !keeps_epoch {
            it.epoch = Epoch(it.epoch.0 + 1);
        }
        self.note(|| format!("machine {number} boots"));
        self.start_agent(number);
    }

    /// Cuts the power: processes are lost, and the disk is kept.
    pub fn crash_machine(&mut self, number: usize) {
        self.note(|| format!("machine {number} goes down"));
        let it = &mut self.machines[number];
        it.up = false;
        it.agent = None;
        for attempt in std::mem::take(&mut it.processes).into_keys() {
            self.oracle.ended(attempt, number, None, EndKind::PowerCut);
        }
    }

    pub fn partition_machine(&mut self, number: usize, cut: Partition) {
        self.note(|| format!("machine {number} is cut: {cut:?}"));
        self.cover("partition");
        self.machines[number].cut = cut;
        let length = match self.rng.below(4) {
            0 => self.rng.between(1, 5 * MINUTE),
            1 => self.rng.between(1, 2 * self.lease.length.0),
            _ => self.rng.between(1, 60 * SECOND),
        };
        self.after(length, SimEvent::Heal(number));
    }

    pub fn heal(&mut self, number: usize) {
        // A machine that followed a deposed leader is sometimes fully partitioned before it finds the new one.
        if let Partition::AllBut(_) = self.machines[number].cut
            && !self.faults_stopped
            && self.rng.one_in(2)
        {
            return self.partition_machine(number, Partition::All);
        }
        self.machines[number].cut = Partition::Nothing;
    }

    /// Starts an attempt's processes, or occasionally records a failed start.
    pub fn launch(&mut self, number: usize, attempt: AttemptId, mut process: Process) {
        if self.rng.one_in(60) {
            self.cover("failed start");
            return self.record(
                number,
                attempt,
                process.epoch,
                Ending::new(EndReason::StartFailed, Timestamp(0)),
            );
        }
        let it = &self.machines[number];
        process.started = it.time(self.now);
        self.note(|| format!("machine {number} starts {attempt}"));
        self.observe_start(number, attempt, &process);
        self.tell_agent(number, attempt, Event::Reached(process.step()));
        self.machines[number].processes.insert(attempt, process);
        self.schedule_process_check(number);
    }

    /// Begins the command of a coordinated attempt.
    pub fn open_gate(&mut self, number: usize, attempt: AttemptId) {
        let (now, time) = (self.now, self.machines[number].time(self.now));
        let process = self.machines[number].processes.get_mut(&attempt);
        let Some(process) = process.filter(|it| it.is_ready() && it.frozen_since.is_none()) else {
            return;
        };
        process.started = time;
        process.ends_at = now + process.held_command.take().expect("it is ready");
        self.observe_common_start(attempt);
        self.tell_agent(number, attempt, Event::Reached(Step::Command));
    }

    /// Records the end of an attempt that never started on this machine.
    pub fn record(&mut self, number: usize, attempt: AttemptId, epoch: Epoch, ending: Ending) {
        self.oracle.ended(attempt, number, Some(ending.clone()), EndKind::NeverStarted);
        let report = AttemptReport { attempt, epoch, phase: Phase::Ended(ending.clone()) };
        self.machines[number].disk.results.insert(attempt, report);
        self.tell_agent(number, attempt, Event::Finished(ending));
    }

    /// Signals an attempt's processes, and kills them after the grace period.
    pub fn stop(
        &mut self,
        number: usize,
        attempt: AttemptId,
        reason: EndReason,
        max_grace: Millis,
    ) {
        let now = self.now;
        let ignores_signal = self.rng.percent(40);
        let quick = self.rng.between(1, 500);
        let Some(process) = self.machines[number].processes.get_mut(&attempt) else { return };
        let grace = process.grace.min(max_grace).0;
        let dies_at = now + if ignores_signal { grace } else { quick.min(grace) };
        let stopping = process.stopping.get_or_insert(Stopping { reason, dies_at });
        stopping.dies_at = stopping.dies_at.min(dies_at);
        self.schedule_process_check(number);
    }

    /// Handles the exits and deadlines that are due, and schedules the next check.
    pub fn update_processes(&mut self, number: usize) {
        self.machines[number].next_check = None;
        if !self.machines[number].up {
            return;
        }
        for attempt in self.machines[number].processes.keys().copied().collect::<Vec<_>>() {
            self.update_process(number, attempt);
        }
        self.schedule_process_check(number);
    }

    fn update_process(&mut self, number: usize, attempt: AttemptId) {
        let now = self.now;
        let time = self.machines[number].time(now);
        let process = self.machines[number].processes.get_mut(&attempt).expect("it is running");
        if process.frozen_since.is_none()
            && process.setup_ends_at.take_if(|at| *at <= now).is_some()
        {
            process.started = time;
            let step = process.step();
            self.tell_agent(number, attempt, Event::Reached(step));
            self.report(number);
        }
        let process = self.machines[number].processes[&attempt].clone();
        if process.ends_at <= now && process.frozen_since.is_none() {
            return self.process_ends(number, attempt, process.plan, EndKind::ByItself);
        }
        if let Some(stopping) = process.stopping
            && stopping.dies_at <= now
        {
            let mut ending = Ending::new(stopping.reason, Timestamp(0));
            ending.signal = Some(9);
            return self.process_ends(number, attempt, ending, EndKind::Stopped);
        }
        let lost_grace = LostAfter::GRACE;
        let dies_soon = |it: Stopping| it.dies_at <= now + lost_grace.0;
        let lost = self.lost_at(number, &process).is_some_and(|at| at <= now);
        if process.run_lease.is_some() && (lost || process.frozen_since.is_some()) {
            self.freeze_or_thaw(number, attempt, lost);
        } else if lost && !process.stopping.is_some_and(dies_soon) {
            self.cover("ended for loss of contact");
            self.stop(number, attempt, EndReason::NodeLost, lost_grace);
        } else if self.times_out_at(number, &process).is_some_and(|at| at <= now) {
            self.cover("time limit");
            self.stop(number, attempt, EndReason::Timeout, Millis(u64::MAX));
        }
    }

    /// Acts as the shim of an attempt whose run lease has expired, or which is frozen.
    fn freeze_or_thaw(&mut self, number: usize, attempt: AttemptId, is_expired: bool) {
        let now = self.now;
        let process = self.machines[number].processes.get_mut(&attempt).expect("it is running");
        match (is_expired, process.frozen_since) {
            (true, _) if process.stopping.is_some() => {
                self.stop(number, attempt, EndReason::NodeLost, Millis(0))
            }
            (true, None) => {
                process.frozen_since = Some(now);
                self.note(|| format!("machine {number} freezes {attempt}"));
                self.cover("freeze");
            }
            (false, Some(since)) => {
                process.frozen_since = None;
                process.ends_at += now - since;
                process.started += now - since;
                self.note(|| format!("machine {number} thaws {attempt}"));
                self.observe_thaw(number, attempt);
            }
            (true, Some(_)) | (false, None) => {}
        }
    }

    fn lost_at(&self, number: usize, process: &Process) -> Option<Time> {
        let it = &self.machines[number];
        if it.agent.is_none() && self.has(Plant::ShimsNeedTheAgent) {
            return None;
        }
        let ends = it.executes_until(process.lost_after, process.run_lease)?;
        let ends = match (self.has(Plant::LateStartCountsFromItsStart), process.lost_after) {
            (true, LostAfter::After(length)) => ends.max(process.started + length.0),
            _ => ends,
        };
        Some(it.when(ends))
    }

    fn times_out_at(&self, number: usize, process: &Process) -> Option<Time> {
        let limit = process
            .time_limit
            .filter(|_| process.stopping.is_none() && process.step() == Step::Command)?;
        Some(self.machines[number].when(process.started + limit.0))
    }

    fn process_ends(&mut self, number: usize, attempt: AttemptId, ending: Ending, kind: EndKind) {
        self.note(|| format!("machine {number}: {attempt} ends, {}", ending.reason));
        let it = &mut self.machines[number];
        let process = it.processes.remove(&attempt).expect("the process is running");
        let report =
            AttemptReport { attempt, epoch: process.epoch, phase: Phase::Ended(ending.clone()) };
        it.disk.results.insert(attempt, report);
        self.oracle.ended(attempt, number, Some(ending.clone()), kind);
        if let Some(files) = self.files(number, attempt) {
            files.has_not_succeeded = ending.reason != EndReason::Success;
        }
        if self.machines[number].agent.is_some() {
            self.tell_exit(number, attempt);
            self.reconcile_worker(number);
            self.report(number);
        } else {
            self.cover("end without an agent");
        }
    }

    pub fn schedule_process_check(&mut self, number: usize) {
        let dues = self.machines[number].processes.values().filter_map(|process| {
            let stop = process.stopping.map(|stopping| stopping.dies_at);
            if process.frozen_since.is_some() {
                let is_renewed = self.lost_at(number, process).is_none_or(|at| at > self.now);
                return (is_renewed || stop.is_some()).then_some(self.now);
            }
            // For a stopping process, a past loss of contact is already reflected in `dies_at`.
            let lost = self.lost_at(number, process).filter(|at| *at > self.now || stop.is_none());
            let limit = self.times_out_at(number, process);
            [Some(process.ends_at), process.setup_ends_at, stop, lost, limit]
                .into_iter()
                .flatten()
                .min()
        });
        let Some(due) = dues.min().map(|due| due.max(self.now + 1)) else { return };
        if self.machines[number].next_check.is_none_or(|next| due < next) {
            self.machines[number].next_check = Some(due);
            self.after(due - self.now, SimEvent::ProcessDue(number));
        }
    }
}
