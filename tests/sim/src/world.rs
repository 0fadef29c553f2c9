//! The simulated cluster: controllers, clients, network and time, run on one thread from one seed.

use std::{
    collections::BTreeMap,
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicI64, AtomicU32, Ordering},
    },
    time::Duration,
};

use drigs_controller::raft::NodeId;
use drigs_core::{level::FEATURE_LEVEL, model::Millis};
use tokio::{
    runtime::{Builder, Runtime},
    time::Instant,
};

use crate::clients::Clients;
use crate::disk::Disks;
use crate::interposed;
use crate::journal::Journal;
use crate::network::{HostId, Latency, Network};
use crate::node::{EPOCH_MS, Identity, Node, Settings, StartParams};
use crate::oracle::Oracle;
use crate::planted::PlantedBug;
use crate::rng::Rng;
use crate::roles;
use crate::sweep::{Case, SWEPT_NODE};

pub struct World {
    pub now: u64,
    /// Each host runs for this many microseconds per step. It is also the minimum network latency.
    step: u64,
    /// Set if the controllers run the autopilot.
    replace_after: Option<Duration>,
    pub rng: Rng,
    versions: Rng,
    pub plant: Option<PlantedBug>,
    pub network: Network,
    pub journal: Journal,
    pub oracle: Oracle,
    pub settings: Settings,
    /// The machine of each controller, whether or not its process is running.
    pub machines: BTreeMap<NodeId, Machine>,
    clients: Clients,
    client_runtime: Runtime,
    client_start: Instant,
    panics: Arc<Mutex<Option<String>>>,
}

/// A controller's machine. It holds the state that outlives a process restart.
pub struct Machine {
    pub address: String,
    /// The controller whose data is on the disk. Only the autopilot gives it another id than the machine's.
    pub controller: Option<Identity>,
    pub node: Option<Node>,
    pub starts: u64,
    /// Offset of the wall clock ahead of simulated time, in milliseconds.
    pub clock_offset: u64,
    /// The milliseconds by which the wall clock is wrong, beyond its offset. A running controller sees a change.
    pub clock_error: Arc<AtomicI64>,
    clock_rate: u64,
    pub state: ProcessState,
    /// Highest feature level that the installed version supports. Some machines start one level behind and upgrade on a restart.
    feature_level: u32,
    /// Set when an injected disk fault allows the process to exit.
    pub may_exit: bool,
    /// Number of consecutive starts that failed because a failed sync lost data.
    failed_starts: u32,
    power_cut_at: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProcessState {
    Running,
    /// Suspended until the given time.
    Paused(u64),
    Resuming,
    /// Shutting down gracefully, with the given deadline.
    Stopping(u64),
    Down(u64),
}

pub const SECOND: u64 = 1_000_000;
/// A downtime that outlasts the run.
pub const NEVER: u64 = u64::MAX / 2;
const STEP: u64 = 2_000;
pub const NORMAL_LATENCY: Latency = Latency { usual: (2_000, 5_000), delayed: 0, delay: 0 };
const CLIENTS: u64 = 3;
/// Percentage of controllers that start at the previous feature level.
const OLD_VERSION_PERCENT: u64 = 25;

impl World {
    pub fn new(seed: u64, plant: Option<PlantedBug>, verbose: bool, root: &Path) -> World {
        World::build(seed, None, plant, verbose, root)
    }

    /// Builds the cluster for a sweep case. It has no other faults, and its settings force checkpoints, purges and a snapshot.
    pub fn for_sweep(
        case: Case,
        members: u64,
        plant: Option<PlantedBug>,
        verbose: bool,
        root: &Path,
    ) -> World {
        let world = World::build(1, Some(members), plant, verbose, root);
        interposed::with_disks(|disks| disks.sweep(SWEPT_NODE, case));
        world
    }

    /// Builds machines of which only the first has a controller. Role changes take minutes, so steps, heartbeats and clients are slower.
    pub fn for_roles(seed: u64, plant: Option<PlantedBug>, verbose: bool, root: &Path) -> World {
        let mut world = World::build(seed, Some(roles::HOSTS), plant, verbose, root);
        world.replace_after = Some(Duration::from_micros(roles::REPLACE_AFTER));
        world.slow_down();
        for (host, machine) in &mut world.machines {
            let peers = BTreeMap::from([(1, machine.address.clone())]);
            machine.controller = (*host == 1).then_some(Identity { id: 1, peers });
            machine.state = ProcessState::Down(NEVER);
        }
        world
    }

    /// Builds one to three controllers whose clocks agree. They start at the first step.
    pub fn for_clocks(seed: u64, plant: Option<PlantedBug>, verbose: bool, root: &Path) -> World {
        let mut world = World::build(seed, Some(seed % 3 + 1), plant, verbose, root);
        world.slow_down();
        world.machines.values_mut().for_each(|it| it.clock_offset %= 1000);
        world
    }

    fn slow_down(&mut self) {
        (self.step, self.clients.max_pause) = (25_000, 6_000);
        self.settings.heartbeat *= 3;
        self.settings.election_min *= 3;
        self.settings.election_max *= 3;
    }

    fn build(
        seed: u64,
        members: Option<u64>,
        plant: Option<PlantedBug>,
        verbose: bool,
        root: &Path,
    ) -> World {
        let mut rng = Rng::new(seed);
        let disks =
            Disks::new(root, rng.split(1), plant).expect("cannot create the disks' directory");
        interposed::enter(rng.split(2), disks);
        let panics = record_panics();
        let journal = Journal::new(verbose, root);
        let network = Network::new(rng.split(3), NORMAL_LATENCY, plant);
        let oracle = Oracle::new(journal.clone());
        let drawn = if rng.percent(80) { 3 } else { 5 };
        let size = members.unwrap_or(drawn);
        let peers: BTreeMap<NodeId, String> =
            (1..=size).map(|id| (id, format!("10.0.0.{id}:7070"))).collect();
        let mut settings = settings(&mut rng, peers.clone());
        if members.is_some() {
            settings.checkpoint_every = 10;
            (settings.keep_entries, settings.purge_batch) = (1, 1);
            settings.recent_bytes = 200;
        }
        journal.trace(format!("{settings:?}"));
        // A separate generator, so that the choice of versions does not change the rest of a seed's run.
        let mut versions = Rng::new(!seed);
        let machines = peers.iter().map(|(id, address)| {
            interposed::with_disks(|disks| disks.insert(*id))
                .expect("cannot create a disk's directory");
            let is_older = members.is_none() && versions.percent(OLD_VERSION_PERCENT);
            let level = if is_older { FEATURE_LEVEL - 1 } else { FEATURE_LEVEL };
            let controller = Identity { id: *id, peers: settings.peers.clone() };
            (*id, Machine::new(address.clone(), controller, level, &mut rng))
        });
        let machines = machines.collect();
        let clients = Clients {
            network: network.clone(),
            oracle: oracle.clone(),
            journal: journal.clone(),
            plant,
            max_pause: 250,
            stopping: Arc::new(AtomicBool::new(false)),
            busy: Arc::new(AtomicU32::new(0)),
        };
        let client_runtime = Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .expect("cannot build the Tokio runtime");
        let client_start = client_runtime.block_on(async { Instant::now() });
        World {
            now: 0,
            step: STEP,
            replace_after: None,
            rng,
            versions,
            plant,
            network,
            journal,
            oracle,
            settings,
            machines,
            clients,
            client_runtime,
            client_start,
            panics,
        }
    }

    /// Starts the cluster, runs `inject_faults` under load, and checks the result. The error describes the first violation.
    pub fn run(
        &mut self,
        inject_faults: fn(&mut World) -> Result<(), String>,
    ) -> Result<(), String> {
        let ids: Vec<NodeId> = self.machines.keys().copied().collect();
        ids.iter().for_each(|id| self.start(*id));
        self.run_until(40 * SECOND, World::has_leader)?;
        if !self.has_leader() {
            return Err(String::from("the new cluster elected no leader in time"));
        }
        self.spawn_clients();
        inject_faults(self)?;
        self.converge()?;
        self.check_final_state()
    }

    /// Runs one sweep case: a start, a graceful restart and a power cut, each followed by load. Returns the outcome for the
    /// affected controller.
    pub fn run_sweep(&mut self) -> Result<String, String> {
        let ids: Vec<NodeId> = self.machines.keys().copied().collect();
        ids.iter().for_each(|id| self.start(*id));
        self.run_until(40 * SECOND, World::has_leader)?;
        self.spawn_clients();
        let begin = self.now;
        self.run_until(begin + 2 * SECOND, |_| false)?;
        self.request_shutdown(SWEPT_NODE);
        self.run_until(begin + 5 * SECOND, |_| false)?;
        if self.machines[&SWEPT_NODE].node.is_some() {
            self.kill(SWEPT_NODE, true, false, SECOND / 4);
        }
        self.run_until(begin + 7 * SECOND, |_| false)?;
        self.journal.trace("fault injection ends");
        self.clients.stopping.store(true, Ordering::SeqCst);
        // If the only controller cannot start, the clients will never finish.
        let finished = |world: &World| {
            world.has_converged()
                || (world.machines.len() == 1 && world.machines[&SWEPT_NODE].cannot_start())
        };
        self.run_until(begin + 60 * SECOND, finished)?;
        if !finished(self) {
            return Err(format!("the cluster did not converge in time: {}", self.describe()));
        }
        self.check_final_state()?;
        let outcome = interposed::with_disks(|disks| disks.sweep_outcome());
        Ok(String::from(if self.machines[&SWEPT_NODE].cannot_start() {
            "refused"
        } else {
            outcome
        }))
    }

    /// Requests a graceful shutdown of a running controller, which must finish within ten seconds.
    pub fn request_shutdown(&mut self, id: NodeId) {
        let deadline = self.now + 10 * SECOND;
        let machine = self.machines.get_mut(&id).expect("every node has a machine");
        if let (ProcessState::Running, Some(node)) = (machine.state, &machine.node)
            && node.raft().is_some()
        {
            node.request_shutdown();
            machine.state = ProcessState::Stopping(deadline);
            self.journal.trace(format!("{id} is asked to shut down"));
            self.journal.count("graceful restart");
        }
    }

    pub fn converge(&mut self) -> Result<(), String> {
        self.clients.stopping.store(true, Ordering::SeqCst);
        let deadline = self.now + 90 * SECOND;
        self.run_until(deadline, World::has_converged)?;
        match self.has_converged() {
            true => Ok(()),
            false => Err(format!("the cluster did not converge in time: {}", self.describe())),
        }
    }

    fn check_final_state(&mut self) -> Result<(), String> {
        for (id, machine) in &self.machines {
            machine.inspect(|raft| self.oracle.check_final_state(*id, raft));
        }
        self.verdict()
    }

    /// Runs the cluster until `task` has ended, on a controller or else among the clients. The task must have a deadline.
    pub fn complete<T: Send + 'static>(
        &mut self,
        host: Option<NodeId>,
        task: impl Future<Output = anyhow::Result<T>> + Send + 'static,
    ) -> anyhow::Result<T> {
        let (sender, result) = std::sync::mpsc::channel();
        let task = async move { drop(sender.send(task.await)) };
        match host.and_then(|id| self.machines[&id].node.as_ref()) {
            Some(node) => node.spawn(task),
            None => drop(self.client_runtime.spawn(task)),
        }
        loop {
            self.step().map_err(anyhow::Error::msg)?;
            if let Ok(result) = result.try_recv() {
                return result;
            }
        }
    }

    pub fn run_until(
        &mut self,
        deadline: u64,
        done: impl Fn(&World) -> bool,
    ) -> Result<(), String> {
        while self.now < deadline && !done(self) {
            self.step()?;
        }
        Ok(())
    }

    /// Advances every host by one time step and checks the invariants.
    pub fn step(&mut self) -> Result<(), String> {
        let until = self.now + self.step;
        self.network.deliver(self.now);
        let ids: Vec<NodeId> = self.machines.keys().copied().collect();
        for id in ids {
            self.set_time(self.machines[&id].clock_offset);
            self.step_node(id, until);
        }
        self.set_time(0);
        let target = self.client_start + Duration::from_micros(until);
        self.client_runtime.block_on(async { tokio::time::sleep_until(target).await });
        self.now = until;
        self.journal.set_time(until);
        for (id, machine) in &self.machines {
            machine.inspect(|raft| {
                self.oracle.check_replica(*id, raft);
                self.oracle.check_feature_level(*id, machine.feature_level, raft);
            });
        }
        self.verdict()
    }

    fn verdict(&self) -> Result<(), String> {
        if let Some(panic) = self.panics.lock().expect("the lock is not poisoned").clone() {
            return Err(format!("panic: {panic}"));
        }
        self.journal.violation().map_or(Ok(()), Err)
    }

    fn set_time(&self, ahead: u64) {
        interposed::set_time((EPOCH_MS + ahead) * 1_000_000 + self.now * 1000);
    }

    fn step_node(&mut self, id: NodeId, until: u64) {
        let machine = self.machines.get_mut(&id).expect("every node has a machine");
        match machine.state {
            ProcessState::Paused(end) if end > until => return,
            ProcessState::Paused(_) => machine.state = ProcessState::Resuming,
            ProcessState::Down(end) if end > until => return,
            ProcessState::Down(_) => return self.start(id),
            ProcessState::Running | ProcessState::Resuming | ProcessState::Stopping(_) => {}
        }
        let resumes = machine.state == ProcessState::Resuming;
        if resumes {
            machine.state = ProcessState::Running;
            self.journal.trace(format!("{id} resumes"));
        }
        if machine.power_cut_at.is_some_and(|end| end <= self.now) && machine.node.is_some() {
            self.journal.trace(format!("{id} loses power after a failed sync"));
            return self.kill(id, true, false, SECOND / 4);
        }
        let Some(node) = &machine.node else { return };
        let sent = self.network.sent();
        node.run(until, resumes);
        let (hit, crashed) = interposed::with_disks(|disks| disks.take_failure(id));
        machine.may_exit |= hit;
        if hit && interposed::with_disks(|disks| disks.has_lost_a_sync(id)) {
            // Cut the power soon, to expose a controller that ignores the failed sync.
            machine.power_cut_at = Some(self.now + SECOND / 10);
        }
        if crashed {
            self.network.discard_sent_after(id, sent);
            self.journal.trace(format!("{id} loses power during a storage call"));
            return self.kill(id, true, false, SECOND / 4);
        }
        let late = matches!(machine.state, ProcessState::Stopping(deadline) if deadline < until);
        let Some(reason) =
            node.exit_reason().or_else(|| late.then(|| String::from("shutdown timed out")))
        else {
            return;
        };
        let stopping = matches!(machine.state, ProcessState::Stopping(_));
        // A controller that lost data to a failed sync may refuse to start, and must report that.
        let lost = interposed::with_disks(|disks| disks.has_lost_a_sync(id));
        let start_failed = lost && reason.starts_with("cannot open: ");
        machine.failed_starts = if start_failed { machine.failed_starts + 1 } else { 0 };
        // The autopilot removed this controller, or gave its id to another machine.
        let is_no_member = ["was removed from cluster", "must not be used again"]
            .iter()
            .any(|it| reason.contains(it));
        let expected = machine.may_exit
            || (is_no_member && self.replace_after.is_some())
            || start_failed
            || (stopping && (reason == "clean shutdown" || reason.starts_with("failed shutdown")));
        if !expected {
            self.journal.report_violation(format!("{id} exited unexpectedly: {reason}"));
        }
        let broken = interposed::with_disks(|disks| disks.has_broken_sync(id));
        let downtime = self.rng.between(50, 1500) * 1000;
        self.kill(id, broken, true, downtime);
    }

    /// Makes a machine run this controller, or none. The data of any other controller is deleted.
    pub fn run_controller(&mut self, host: HostId, controller: Option<&Identity>) {
        if self.machines[&host].controller.as_ref() != controller {
            self.kill(host, false, true, NEVER);
            interposed::with_disks(|disks| disks.insert(host))
                .expect("cannot create a disk's directory");
            self.machines.entry(host).and_modify(|it| it.controller = controller.cloned());
        }
        if self.machines[&host].node.is_none() {
            self.network.disconnect(host, true);
            self.start(host);
        }
    }

    pub fn start(&mut self, id: NodeId) {
        let rng = self.rng.split(id);
        let machine = self.machines.get_mut(&id).expect("every node has a machine");
        let Some(identity) = machine.controller.clone() else { return };
        machine.starts += 1;
        machine.state = ProcessState::Running;
        machine.may_exit = interposed::with_disks(|disks| disks.is_faulty(id));
        if machine.starts > 1 && machine.feature_level < FEATURE_LEVEL && self.versions.percent(50)
        {
            machine.feature_level = FEATURE_LEVEL;
            self.journal.count("upgrade");
        }
        self.journal.trace(format!("{id} starts at feature level {}", machine.feature_level));
        let data_dir = interposed::with_disks(|disks| disks.path(id));
        if machine.starts > 1
            && let Some(plant) = self.plant
        {
            let earlier = data_dir.with_file_name(format!("earlier-{id}"));
            let tampered = plant.tamper(&data_dir, &earlier);
            self.journal.trace(format!("{plant:?} at {id}: {tampered:?}"));
        }
        machine.node = Some(Node::start(StartParams {
            host: id,
            identity,
            replace_after: self.replace_after,
            address: machine.address.clone(),
            data_dir,
            settings: self.settings.clone(),
            network: self.network.clone(),
            journal: self.journal.clone(),
            now: self.now,
            clock_offset: machine.clock_offset,
            clock_error: machine.clock_error.clone(),
            clock_rate: machine.clock_rate,
            feature_level: machine.feature_level,
            plant: self.plant,
            rng,
        }));
    }

    /// Kills controller `id` and restarts it after `downtime` microseconds. With `power_cut`, unsynced data may be lost.
    pub fn kill(&mut self, id: NodeId, power_cut: bool, refuses: bool, downtime: u64) {
        let machine = self.machines.get_mut(&id).expect("every node has a machine");
        self.network.disconnect(id, refuses);
        interposed::with_disks(|disks| disks.disconnect(id));
        machine.node = None;
        machine.power_cut_at = None;
        restore(id, power_cut);
        machine.state = ProcessState::Down(self.now + downtime);
    }

    pub fn has_leader(&self) -> bool {
        self.leader().is_some()
    }

    pub fn leader(&self) -> Option<NodeId> {
        let leads = |machine: &Machine| {
            machine.inspect(|raft| raft.leadership().borrow().is_me && !raft.lacks_quorum())
        };
        self.machines.iter().find(|(_, machine)| leads(machine) == Some(true)).map(|(id, _)| *id)
    }

    /// Returns whether all clients have finished and all replicas have the same state.
    fn has_converged(&self) -> bool {
        if self.clients.busy.load(Ordering::SeqCst) > 0 || !self.has_leader() {
            return false;
        }
        let mut applied =
            self.machines.values().filter(|machine| !machine.cannot_start()).map(|machine| {
                let status = machine.inspect(|raft| raft.status())?;
                (status.applied == status.last_log).then_some((status.applied, status.state_hash))
            });
        let first = applied.next().flatten();
        first.is_some() && applied.all(|other| other == first)
    }

    fn describe(&self) -> String {
        let machine = |(id, machine): (&NodeId, &Machine)| {
            let status = machine.inspect(|raft| raft.status());
            let status = status.map(|it| {
                format!(
                    "{:?} term {} log {:?} applied {:?}",
                    it.role, it.term, it.last_log, it.applied
                )
            });
            format!("{id} {:?} {}", machine.state, status.unwrap_or_default())
        };
        let machines: Vec<String> = self.machines.iter().map(machine).collect();
        let busy = self.clients.busy.load(Ordering::SeqCst);
        format!("{busy} clients are waiting; {}", machines.join("; "))
    }

    fn spawn_clients(&mut self) {
        let addresses: Vec<String> = self.machines.values().map(|it| it.address.clone()).collect();
        for number in 0..CLIENTS {
            let (clients, rng) = (self.clients.clone(), self.rng.split(number));
            let addresses = addresses.clone();
            self.client_runtime.block_on(async move { clients.spawn(number, rng, addresses) });
        }
    }
}

fn restore(id: NodeId, power_cut: bool) {
    let restored = interposed::with_disks(|disks| disks.restore(id, power_cut));
    restored.expect("cannot write the simulation's directory");
}

impl Machine {
    pub fn inspect<T>(
        &self,
        inspect: impl FnOnce(&drigs_controller::raft::Raft) -> T,
    ) -> Option<T> {
        self.node.as_ref()?.inspect(inspect)
    }

    /// Returns whether the controller has failed to open its store three times in a row.
    fn cannot_start(&self) -> bool {
        self.failed_starts >= 3 && self.inspect(|_| ()).is_none()
    }

    fn new(address: String, controller: Identity, feature_level: u32, rng: &mut Rng) -> Machine {
        let clock_rate = match rng.percent(50) {
            true => 1_000_000,
            // Stay within the clock drift that leases tolerate.
            false => rng.between(985_000, 1_015_000),
        };
        let clock_offset = if rng.percent(30) { rng.below(7_200_000) } else { rng.below(50) };
        Machine {
            address,
            controller: Some(controller),
            node: None,
            starts: 0,
            clock_offset,
            clock_error: Arc::default(),
            clock_rate,
            feature_level,
            state: ProcessState::Down(0),
            may_exit: false,
            failed_starts: 0,
            power_cut_at: None,
        }
    }
}

fn settings(rng: &mut Rng, peers: BTreeMap<NodeId, String>) -> Settings {
    let checkpoint_every = rng.pick(&[5, 20, 60, 10_000]);
    Settings {
        peers,
        heartbeat: Duration::from_millis(100),
        election_min: Duration::from_millis(300),
        election_max: Duration::from_millis(600),
        checkpoint_every,
        keep_entries: rng.pick(&[1, 10, 50]),
        purge_batch: rng.pick(&[1, 8]),
        recent_bytes: rng.pick(&[200, 2_000, 1 << 20]),
        longest_log: rng.pick(&[60, 1_000]),
        lease: Millis::from_secs(4),
    }
}

/// Records the first panic of any task. In a real controller, a panic ends the process.
fn record_panics() -> Arc<Mutex<Option<String>>> {
    let panics: Arc<Mutex<Option<String>>> = Arc::default();
    let noted = panics.clone();
    std::panic::set_hook(Box::new(move |panic| {
        eprintln!("{panic}");
        let mut noted = noted.lock().expect("the lock is not poisoned");
        noted.get_or_insert(panic.to_string().replace('\n', " "));
    }));
    panics
}
