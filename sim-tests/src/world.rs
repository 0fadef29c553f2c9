//! The simulated cluster: controllers, clients, network and time, run on one thread from one seed.

use std::{
    collections::BTreeMap,
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::Duration,
};

use drigs::{model::Millis, raft::NodeId, state::FEATURE_LEVEL};
use tokio::{
    runtime::{Builder, Runtime},
    time::Instant,
};

use crate::dice::Dice;
use crate::disk::Disks;
use crate::interposed;
use crate::journal::Journal;
use crate::nemesis::Nemesis;
use crate::network::{Network, Weather};
use crate::node::{Birth, EPOCH_MS, Node, Settings};
use crate::oracle::Oracle;
use crate::people::People;
use crate::planted::Plant;
use crate::sweep::{Case, SWEPT};

pub struct World {
    pub now: u64,
    pub dice: Dice,
    versions: Dice,
    pub plant: Option<Plant>,
    pub network: Network,
    pub journal: Journal,
    pub oracle: Oracle,
    pub settings: Settings,
    /// The machine of each controller, whether or not its process is running.
    pub seats: BTreeMap<NodeId, Seat>,
    people: People,
    town: Runtime,
    town_born: Instant,
    panics: Arc<Mutex<Option<String>>>,
}

/// A controller's machine. It holds the state that outlives a process restart.
pub struct Seat {
    pub address: String,
    pub node: Option<Node>,
    pub lives: u64,
    /// Offset of the wall clock ahead of simulated time, in milliseconds.
    pub wall_ahead: u64,
    rate: u64,
    pub state: Standing,
    /// Highest feature level that the installed version supports. Some machines start one level behind and upgrade on a restart.
    feature_level: u32,
    /// Set when an injected disk fault allows the process to exit.
    pub may_end: bool,
    /// Number of consecutive starts that failed because a failed sync lost data.
    refusals: u32,
    power_ends: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    Runs,
    /// Suspended until the given time.
    Paused(u64),
    Resumes,
    /// Shutting down gracefully, with the given deadline.
    Stops(u64),
    Down(u64),
}

pub const SECOND: u64 = 1_000_000;
/// Each host runs for this many microseconds per step. It is also the minimum network latency.
const WINDOW: u64 = 2_000;
pub const CALM: Weather = Weather { usual: (2_000, 5_000), delayed: 0, delay: 0 };
const CLIENTS: u64 = 3;
/// Percentage of controllers that start at the previous feature level.
const OLDER: u64 = 25;

impl World {
    pub fn new(seed: u64, plant: Option<Plant>, aloud: bool, root: &Path) -> World {
        World::build(seed, None, plant, aloud, root)
    }

    /// Builds the cluster for a sweep case. It has no other faults, and its settings force checkpoints, purges and a snapshot.
    pub fn for_sweep(
        case: Case,
        members: u64,
        plant: Option<Plant>,
        aloud: bool,
        root: &Path,
    ) -> World {
        let world = World::build(1, Some(members), plant, aloud, root);
        interposed::with_disks(|disks| disks.sweep(SWEPT, case));
        world
    }

    fn build(
        seed: u64,
        members: Option<u64>,
        plant: Option<Plant>,
        aloud: bool,
        root: &Path,
    ) -> World {
        let mut dice = Dice::new(seed);
        let disks =
            Disks::new(root, dice.split(1), plant).expect("cannot create the disks' directory");
        interposed::enter(dice.split(2), disks);
        let panics = note_panics();
        let journal = Journal::new(aloud, root);
        let network = Network::new(dice.split(3), CALM, plant);
        let oracle = Oracle::new(journal.clone());
        let drawn = if dice.percent(80) { 3 } else { 5 };
        let size = members.unwrap_or(drawn);
        let peers: BTreeMap<NodeId, String> =
            (1..=size).map(|id| (id, format!("10.0.0.{id}:7070"))).collect();
        let mut settings = settings(&mut dice, peers.clone());
        if members.is_some() {
            settings.checkpoint_every = 10;
            (settings.keep_entries, settings.purge_batch) = (1, 1);
            settings.recent_bytes = 200;
        }
        journal.note(format!("{settings:?}"));
        // A separate generator, so that the choice of versions does not change the rest of a seed's run.
        let mut versions = Dice::new(!seed);
        let seats = peers.iter().map(|(id, address)| {
            interposed::with_disks(|disks| disks.insert(*id))
                .expect("cannot create a disk's directory");
            let is_older = members.is_none() && versions.percent(OLDER);
            let level = if is_older { FEATURE_LEVEL - 1 } else { FEATURE_LEVEL };
            (*id, Seat::new(address.clone(), level, &mut dice))
        });
        let seats = seats.collect();
        let people = People {
            network: network.clone(),
            oracle: oracle.clone(),
            journal: journal.clone(),
            plant,
            closing: Arc::new(AtomicBool::new(false)),
            busy: Arc::new(AtomicU32::new(0)),
        };
        let town = Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .expect("cannot build the Tokio runtime");
        let town_born = town.block_on(async { Instant::now() });
        World {
            now: 0,
            dice,
            versions,
            plant,
            network,
            journal,
            oracle,
            settings,
            seats,
            people,
            town,
            town_born,
            panics,
        }
    }

    /// Runs the whole simulation. The error describes the first violation.
    pub fn run(&mut self) -> Result<(), String> {
        let ids: Vec<NodeId> = self.seats.keys().copied().collect();
        ids.iter().for_each(|id| self.start(*id));
        self.run_until(40 * SECOND, World::has_leader)?;
        if !self.has_leader() {
            return Err(String::from("the new cluster elected no leader in time"));
        }
        self.send_people();
        let troubled = self.dice.between(5, 25) * SECOND;
        let mut nemesis = Nemesis::new(self);
        let end = self.now + troubled;
        while self.now < end {
            self.step()?;
            nemesis.act(self);
        }
        self.calm_down(nemesis)?;
        self.check_the_end()
    }

    /// Runs one sweep case: a start, a graceful restart and a power cut, each followed by load. Returns the outcome for the
    /// affected controller.
    pub fn run_sweep(&mut self) -> Result<String, String> {
        let ids: Vec<NodeId> = self.seats.keys().copied().collect();
        ids.iter().for_each(|id| self.start(*id));
        self.run_until(40 * SECOND, World::has_leader)?;
        self.send_people();
        let begin = self.now;
        self.run_until(begin + 2 * SECOND, |_| false)?;
        self.ask_to_stop(SWEPT);
        self.run_until(begin + 5 * SECOND, |_| false)?;
        if self.seats[&SWEPT].node.is_some() {
            self.end(SWEPT, true, false, SECOND / 4);
        }
        self.run_until(begin + 7 * SECOND, |_| false)?;
        self.journal.note("fault injection ends");
        self.people.closing.store(true, Ordering::SeqCst);
        // If the only controller cannot start, the clients will never finish.
        let over = |world: &World| {
            world.is_at_rest() || (world.seats.len() == 1 && world.seats[&SWEPT].refuses())
        };
        self.run_until(begin + 60 * SECOND, over)?;
        if !over(self) {
            return Err(format!("the cluster did not converge in time: {}", self.describe()));
        }
        self.check_the_end()?;
        let how = interposed::with_disks(|disks| disks.how_it_ended());
        Ok(String::from(if self.seats[&SWEPT].refuses() { "refused" } else { how }))
    }

    /// Requests a graceful shutdown of a running controller, which must finish within ten seconds.
    pub fn ask_to_stop(&mut self, id: NodeId) {
        let latest = self.now + 10 * SECOND;
        let seat = self.seats.get_mut(&id).expect("every node has a machine");
        if let (Standing::Runs, Some(node)) = (seat.state, &seat.node)
            && node.raft().is_some()
        {
            node.ask_to_stop();
            seat.state = Standing::Stops(latest);
            self.journal.note(format!("{id} is asked to shut down"));
            self.journal.met("graceful restart");
        }
    }

    fn calm_down(&mut self, mut nemesis: Nemesis) -> Result<(), String> {
        self.journal.note("fault injection ends");
        nemesis.end(self);
        self.people.closing.store(true, Ordering::SeqCst);
        let latest = self.now + 90 * SECOND;
        self.run_until(latest, World::is_at_rest)?;
        match self.is_at_rest() {
            true => Ok(()),
            false => Err(format!("the cluster did not converge in time: {}", self.describe())),
        }
    }

    fn check_the_end(&mut self) -> Result<(), String> {
        for (id, seat) in &self.seats {
            seat.look(|raft| self.oracle.look_at_the_end(*id, raft));
        }
        self.verdict()
    }

    fn run_until(&mut self, latest: u64, done: impl Fn(&World) -> bool) -> Result<(), String> {
        while self.now < latest && !done(self) {
            self.step()?;
        }
        Ok(())
    }

    /// Advances every host by one time step and checks the invariants.
    pub fn step(&mut self) -> Result<(), String> {
        let until = self.now + WINDOW;
        self.network.deliver(self.now);
        let ids: Vec<NodeId> = self.seats.keys().copied().collect();
        for id in ids {
            self.set_time(self.seats[&id].wall_ahead);
            self.give_turn(id, until);
        }
        self.set_time(0);
        let target = self.town_born + Duration::from_micros(until);
        self.town.block_on(async { tokio::time::sleep_until(target).await });
        self.now = until;
        self.journal.set_time(until);
        for (id, seat) in &self.seats {
            seat.look(|raft| {
                self.oracle.look(*id, raft);
                self.oracle.look_at_the_level(*id, seat.feature_level, raft);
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

    fn give_turn(&mut self, id: NodeId, until: u64) {
        let seat = self.seats.get_mut(&id).expect("every node has a machine");
        match seat.state {
            Standing::Paused(end) if end > until => return,
            Standing::Paused(_) => seat.state = Standing::Resumes,
            Standing::Down(end) if end > until => return,
            Standing::Down(_) => return self.start(id),
            Standing::Runs | Standing::Resumes | Standing::Stops(_) => {}
        }
        let resumes = seat.state == Standing::Resumes;
        if resumes {
            seat.state = Standing::Runs;
            self.journal.note(format!("{id} resumes"));
        }
        if seat.power_ends.is_some_and(|end| end <= self.now) && seat.node.is_some() {
            self.journal.note(format!("{id} loses power after a failed sync"));
            return self.end(id, true, false, SECOND / 4);
        }
        let Some(node) = &seat.node else { return };
        let sent = self.network.sent();
        node.run(until, resumes);
        let (hit, crashed) = interposed::with_disks(|disks| disks.take_harm(id));
        seat.may_end |= hit;
        if hit && interposed::with_disks(|disks| disks.has_lost_a_sync(id)) {
            // Cut the power soon, to expose a controller that ignores the failed sync.
            seat.power_ends = Some(self.now + SECOND / 10);
        }
        if crashed {
            self.network.forget(id, sent);
            self.journal.note(format!("{id} loses power during a storage call"));
            return self.end(id, true, false, SECOND / 4);
        }
        let late = matches!(seat.state, Standing::Stops(latest) if latest < until);
        let Some(why) = node.ended().or_else(|| late.then(|| String::from("shutdown timed out")))
        else {
            return;
        };
        let asked = matches!(seat.state, Standing::Stops(_));
        // A controller that lost data to a failed sync may refuse to start, and must report that.
        let lost = interposed::with_disks(|disks| disks.has_lost_a_sync(id));
        let refuses = lost && why.starts_with("cannot open: ");
        seat.refusals = if refuses { seat.refusals + 1 } else { 0 };
        let expected = seat.may_end
            || refuses
            || (asked && (why == "clean shutdown" || why.starts_with("failed shutdown")));
        if !expected {
            self.journal.violate(format!("{id} exited unexpectedly: {why}"));
        }
        let broken = interposed::with_disks(|disks| disks.has_broken_sync(id));
        let away = self.dice.between(50, 1500) * 1000;
        self.end(id, broken, true, away);
    }

    pub fn start(&mut self, id: NodeId) {
        let dice = self.dice.split(id);
        let seat = self.seats.get_mut(&id).expect("every node has a machine");
        seat.lives += 1;
        seat.state = Standing::Runs;
        seat.may_end = interposed::with_disks(|disks| disks.is_faulty(id));
        if seat.lives > 1 && seat.feature_level < FEATURE_LEVEL && self.versions.percent(50) {
            seat.feature_level = FEATURE_LEVEL;
            self.journal.met("upgrade");
        }
        self.journal.note(format!("{id} starts at feature level {}", seat.feature_level));
        let data_dir = interposed::with_disks(|disks| disks.path(id));
        if seat.lives > 1
            && let Some(plant) = self.plant
        {
            let earlier = data_dir.with_file_name(format!("earlier-{id}"));
            let tampered = plant.tamper(&data_dir, &earlier);
            self.journal.note(format!("{plant:?} at {id}: {tampered:?}"));
        }
        seat.node = Some(Node::start(Birth {
            id,
            address: seat.address.clone(),
            data_dir,
            settings: self.settings.clone(),
            network: self.network.clone(),
            journal: self.journal.clone(),
            now: self.now,
            wall_ahead: seat.wall_ahead,
            rate: seat.rate,
            feature_level: seat.feature_level,
            plant: self.plant,
            dice,
        }));
    }

    /// Kills controller `id` and restarts it after `downtime` microseconds. With `power_cut`, unsynced data may be lost.
    pub fn end(&mut self, id: NodeId, power_cut: bool, refuses: bool, away: u64) {
        let seat = self.seats.get_mut(&id).expect("every node has a machine");
        self.network.silence(id, refuses);
        interposed::with_disks(|disks| disks.cut_off(id));
        seat.node = None;
        seat.power_ends = None;
        restore(id, power_cut);
        seat.state = Standing::Down(self.now + away);
    }

    pub fn has_leader(&self) -> bool {
        self.leader().is_some()
    }

    pub fn leader(&self) -> Option<NodeId> {
        let leads = |seat: &Seat| {
            seat.look(|raft| raft.leadership().borrow().is_me && !raft.lacks_quorum())
        };
        self.seats.iter().find(|(_, seat)| leads(seat) == Some(true)).map(|(id, _)| *id)
    }

    /// Returns whether all clients have finished and all replicas have the same state.
    fn is_at_rest(&self) -> bool {
        if self.people.busy.load(Ordering::SeqCst) > 0 || !self.has_leader() {
            return false;
        }
        let mut applied = self.seats.values().filter(|seat| !seat.refuses()).map(|seat| {
            let status = seat.look(|raft| raft.status())?;
            (status.applied == status.last_log).then_some((status.applied, status.state_hash))
        });
        let first = applied.next().flatten();
        first.is_some() && applied.all(|other| other == first)
    }

    fn describe(&self) -> String {
        let seat = |(id, seat): (&NodeId, &Seat)| {
            let status = seat.look(|raft| raft.status());
            let status = status.map(|it| {
                format!(
                    "{:?} term {} log {:?} applied {:?}",
                    it.role, it.term, it.last_log, it.applied
                )
            });
            format!("{id} {:?} {}", seat.state, status.unwrap_or_default())
        };
        let seats: Vec<String> = self.seats.iter().map(seat).collect();
        let busy = self.people.busy.load(Ordering::SeqCst);
        format!("{busy} clients are waiting; {}", seats.join("; "))
    }

    fn send_people(&mut self) {
        let addresses: Vec<String> = self.seats.values().map(|it| it.address.clone()).collect();
        for number in 0..CLIENTS {
            let (people, dice) = (self.people.clone(), self.dice.split(number));
            let addresses = addresses.clone();
            self.town.block_on(async move { people.send_in(number, dice, addresses) });
        }
    }
}

fn restore(id: NodeId, power_cut: bool) {
    let restored = interposed::with_disks(|disks| disks.restore(id, power_cut));
    restored.expect("cannot write the simulation's directory");
}

impl Seat {
    pub fn look<T>(&self, look: impl FnOnce(&drigs::raft::Raft) -> T) -> Option<T> {
        self.node.as_ref()?.look(look)
    }

    /// Returns whether the controller has failed to open its store three times in a row.
    fn refuses(&self) -> bool {
        self.refusals >= 3 && self.look(|_| ()).is_none()
    }

    fn new(address: String, feature_level: u32, dice: &mut Dice) -> Seat {
        let rate = match dice.percent(50) {
            true => 1_000_000,
            // Stay within the clock drift that leases tolerate.
            false => dice.between(985_000, 1_015_000),
        };
        let wall_ahead = if dice.percent(30) { dice.below(7_200_000) } else { dice.below(50) };
        Seat {
            address,
            node: None,
            lives: 0,
            wall_ahead,
            rate,
            feature_level,
            state: Standing::Down(0),
            may_end: false,
            refusals: 0,
            power_ends: None,
        }
    }
}

fn settings(dice: &mut Dice, peers: BTreeMap<NodeId, String>) -> Settings {
    let checkpoint_every = dice.pick(&[5, 20, 60, 10_000]);
    Settings {
        peers,
        heartbeat: Duration::from_millis(100),
        election_min: Duration::from_millis(300),
        election_max: Duration::from_millis(600),
        checkpoint_every,
        keep_entries: dice.pick(&[1, 10, 50]),
        purge_batch: dice.pick(&[1, 8]),
        recent_bytes: dice.pick(&[200, 2_000, 1 << 20]),
        longest_log: dice.pick(&[60, 1_000]),
        lease: Millis::from_secs(4),
    }
}

/// Records the first panic of any task. In a real controller, a panic ends the process.
fn note_panics() -> Arc<Mutex<Option<String>>> {
    let panics: Arc<Mutex<Option<String>>> = Arc::default();
    let noted = panics.clone();
    std::panic::set_hook(Box::new(move |panic| {
        eprintln!("{panic}");
        let mut noted = noted.lock().expect("the lock is not poisoned");
        noted.get_or_insert(panic.to_string().replace('\n', " "));
    }));
    panics
}
