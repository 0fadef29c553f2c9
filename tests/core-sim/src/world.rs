//! The simulation's event queue, virtual time and network.

use std::collections::BTreeMap;

use super::data::DataEvent;
use drigs_controller::workers::lease::Lease;
use drigs_core::level::FLOOR;
use drigs_core::model::{Millis, Timestamp};
use drigs_core::state::{Batch, Command};

use super::clients::Clients;
use super::cluster::{Controller, Log};
use super::failover::{Failover, FailoverEvent};
use super::machine::Machine;
use super::messages::{Down, Up};
use super::oracle::Oracle;
use super::planted::Plant;
use super::rng::Rng;
use super::time::{TimeEvent, WallClocks};

/// Milliseconds of true time since the start of the run.
pub type Time = u64;

pub const SECOND: Time = 1000;
pub const MINUTE: Time = 60 * SECOND;
pub const HOUR: Time = 60 * MINUTE;

pub struct World {
    pub now: Time,
    queue: BTreeMap<(Time, u64), SimEvent>,
    sequence: u64,
    pub rng: Rng,
    pub plant: Option<Plant>,
    pub trace: bool,
    pub faults_stopped: bool,
    /// Whether clients send new requests although the faults have stopped.
    pub keeps_submitting: bool,
    pub failover: Option<Failover>,
    /// See [`World::with_data`].
    pub has_data: bool,
    /// See [`World::with_time_faults`].
    pub wall_clocks: Option<WallClocks>,
    /// The shortest lease of any controller.
    pub lease: Lease,
    /// Whether controllers have different leases, as during a rolling restart that changes `--lease`.
    leases_differ: bool,
    pub log: Log,
    pub controllers: Vec<Controller>,
    pub machines: Vec<Machine>,
    /// Every session opened so far.
    pub sessions: Vec<Connection>,
    pub clients: Clients,
    pub oracle: Oracle,
    /// Number of times that the run covered each situation.
    pub coverage: BTreeMap<&'static str, u64>,
}

#[derive(Clone, Debug)]
pub struct Connection {
    pub machine: usize,
    pub controller: usize,
    /// The latest arrival time in each direction, which keeps a session's messages in order.
    up_at: Time,
    down_at: Time,
}

#[derive(Debug)]
pub enum SimEvent {
    // Replication.
    Commit(u64),
    CatchUp(usize),
    Elect,
    /// A deposed leader learns of the new term.
    StepDown(usize, u64),
    ControllerBack(usize),
    /// The leader of the given term reconciles. If the flag is set, the event repeats periodically.
    Decide(usize, u64, bool),

    // The network.
    ToController(usize, Up),
    ToWorker(usize, Down),

    // Machines.
    Boot(usize),
    AgentStarts(usize),
    Dial(usize, u64),
    ReportDue(usize, u64),
    ProcessDue(usize),

    // Clients and faults.
    SendRequest(usize),
    DeliverRequest(usize, usize),
    NewRequest,
    Fault,
    Heal(usize),
    FollowerFails(usize),
    Failover(FailoverEvent),
    Data(DataEvent),
    Time(TimeEvent),
}

impl World {
    pub fn new(seed: u64, plant: Option<Plant>, trace: bool) -> Self {
        let mut rng = Rng::new(seed);
        let lease = Lease { length: Millis(rng.pick(&[4, 10, 20]) * SECOND) };
        let controllers = rng.pick(&[3, 3, 5]);
        let machines = rng.between(3, 6) as usize;
        let mut world = World {
            now: 0,
            queue: BTreeMap::new(),
            sequence: 0,
            plant,
            trace,
            faults_stopped: false,
            keeps_submitting: false,
            failover: None,
            has_data: false,
            wall_clocks: None,
            lease,
            leases_differ: seed.is_multiple_of(4),
            log: Log::default(),
            controllers: (0..controllers).map(|_| Controller::new(&mut rng)).collect(),
            machines: (0..machines).map(|number| Machine::new(number, &mut rng)).collect(),
            sessions: Vec::new(),
            clients: Clients::default(),
            oracle: Oracle::default(),
            coverage: BTreeMap::new(),
            rng,
        };
        world.after(1, SimEvent::Elect);
        for machine in 0..machines {
            let delay = world.rng.between(1, 3 * SECOND);
            world.after(delay, SimEvent::Boot(machine));
        }
        world.after(SECOND, SimEvent::NewRequest);
        world.after(10 * SECOND, SimEvent::Fault);
        world
    }

    /// Returns the lease that `controller` was started with.
    pub fn lease_of(&self, controller: usize) -> Lease {
        match self.leases_differ && controller % 2 == 1 {
            true => Lease { length: Millis(8 * self.lease.length.0) },
            false => self.lease,
        }
    }

    pub fn after(&mut self, delay: Time, event: SimEvent) {
        self.sequence += 1;
        self.queue.insert((self.now + delay, self.sequence), event);
    }

    pub fn cover(&mut self, what: &'static str) {
        *self.coverage.entry(what).or_default() += 1;
    }

    pub fn has(&self, plant: Plant) -> bool {
        self.plant == Some(plant)
    }

    pub fn note(&self, what: impl FnOnce() -> String) {
        if self.trace {
            println!("{:>10.3}  {}", self.now as f64 / 1000.0, what());
        }
    }

    /// Processes all events up to `end`.
    pub fn run_until(&mut self, end: Time) {
        // A leader does nothing below the floor. Some runs have chosen a level by now.
        if self.log.entries.is_empty() {
            let commands = vec![Command::RaiseFeatureLevel { level: FLOOR }];
            self.append(Batch { at: Timestamp(0), commands });
        }
        while let Some(entry) = self.queue.first_entry().filter(|entry| entry.key().0 <= end) {
            self.now = entry.key().0;
            let event = entry.remove();
            self.dispatch(event);
        }
        self.now = end;
    }

    fn dispatch(&mut self, event: SimEvent) {
        match event {
            SimEvent::Commit(proposal) => self.commit(proposal),
            SimEvent::CatchUp(controller) => self.catch_up(controller),
            SimEvent::Elect => self.elect(),
            SimEvent::StepDown(controller, term) => self.step_down(controller, term),
            SimEvent::ControllerBack(controller) => self.restart_controller(controller),
            SimEvent::Decide(controller, term, again) => self.decide(controller, term, again),
            SimEvent::ToController(session, message) => self.on_worker_message(session, message),
            SimEvent::ToWorker(session, message) => self.on_controller_message(session, message),
            SimEvent::Boot(machine) => self.boot(machine),
            SimEvent::AgentStarts(machine) => self.start_agent(machine),
            SimEvent::Dial(machine, incarnation) => self.dial(machine, incarnation),
            SimEvent::ReportDue(machine, incarnation) => self.report_due(machine, incarnation),
            SimEvent::ProcessDue(machine) => self.update_processes(machine),
            SimEvent::SendRequest(request) => self.send_request(request),
            SimEvent::DeliverRequest(request, controller) => {
                self.deliver_request(request, controller)
            }
            SimEvent::NewRequest => self.generate_request(),
            SimEvent::Fault => self.inject_fault(),
            SimEvent::Heal(machine) => self.heal(machine),
            SimEvent::FollowerFails(controller) => {
                let downtime = self.rng.between(SECOND, 40 * SECOND);
                self.stop_follower(controller, downtime);
            }
            SimEvent::Time(event) => self.on_time_event(event),
            SimEvent::Data(event) => self.on_data_event(event),
            SimEvent::Failover(event) => self.on_failover_event(event),
        }
    }

    pub fn open_session(&mut self, machine: usize, controller: usize) -> usize {
        self.sessions.push(Connection { machine, controller, up_at: 0, down_at: 0 });
        self.sessions.len() - 1
    }

    pub fn send_up(&mut self, session: usize, message: Up) {
        let Connection { machine, controller, .. } = self.sessions[session];
        let reaches = self.machines[machine].cut.up(controller) && self.controllers[controller].up;
        if !reaches || self.is_lost() {
            return;
        }
        let at = (self.now + self.delay()).max(self.sessions[session].up_at);
        self.sessions[session].up_at = at;
        if self.is_duplicated() {
            // The duplicate comes from a connection presumed dead, so it can arrive out of order.
            let late = self.rng.between(1, 20 * SECOND);
            self.cover("duplicated report");
            self.after(at - self.now + late, SimEvent::ToController(session, message.clone()));
        }
        self.after(at - self.now, SimEvent::ToController(session, message));
    }

    pub fn send_down(&mut self, session: usize, message: Down) {
        let Connection { machine, controller, .. } = self.sessions[session];
        if !self.machines[machine].cut.down(controller) || self.is_lost() {
            return;
        }
        let at = (self.now + self.delay()).max(self.sessions[session].down_at);
        self.sessions[session].down_at = at;
        if self.is_duplicated() {
            let late = self.rng.between(1, 20 * SECOND);
            self.cover("duplicated orders");
            self.after(at - self.now + late, SimEvent::ToWorker(session, message.clone()));
        }
        self.after(at - self.now, SimEvent::ToWorker(session, message));
    }

    pub fn delay(&mut self) -> Time {
        match self.faults_stopped {
            true => self.rng.between(1, 5),
            false if self.rng.one_in(300) => self.rng.between(SECOND, 30 * SECOND),
            false => self.rng.delay(4, 300),
        }
    }

    pub fn is_lost(&mut self) -> bool {
        !self.faults_stopped && self.rng.one_in(100)
    }

    fn is_duplicated(&mut self) -> bool {
        !self.faults_stopped && self.rng.one_in(100)
    }
}

/// The network partition between a machine and the controllers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Partition {
    Nothing,
    All,
    /// Messages from the machine are lost; messages to it arrive.
    Up,
    Down,
    /// The machine reaches only this controller.
    AllBut(usize),
}

impl Partition {
    pub fn up(self, controller: usize) -> bool {
        match self {
            Partition::Nothing | Partition::Down => true,
            Partition::All | Partition::Up => false,
            Partition::AllBut(only) => only == controller,
        }
    }

    pub fn down(self, controller: usize) -> bool {
        match self {
            Partition::Nothing | Partition::Up => true,
            Partition::All | Partition::Down => false,
            Partition::AllBut(only) => only == controller,
        }
    }
}
