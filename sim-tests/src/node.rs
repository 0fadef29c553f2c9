//! A simulated controller process: the real controller without its sockets, on a runtime that is dropped when it dies.

use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use drigs::{
    controller::{ControllerServices, lease::Lease},
    blocking::BlockingExecutor,
    model::{Millis, Timestamp},
    raft::{Clock, Config, NodeId, Raft},
    rpc::connector::Connector,
};
use tokio::{
    runtime::{Builder, Runtime},
    time::Instant,
};
use tokio_util::sync::CancellationToken;

use crate::dice::Dice;
use crate::journal::Journal;
use crate::network::{Network, answer};
use crate::planted::Plant;

pub const TOKEN: &str = "one token for all";
/// Unix time at which the simulation starts, in milliseconds.
pub const EPOCH_MS: u64 = 1_800_000_000_000;

/// Controller settings that stay the same across restarts.
#[derive(Clone, Debug)]
pub struct Settings {
    pub peers: BTreeMap<NodeId, String>,
    pub heartbeat: Duration,
    pub election_min: Duration,
    pub election_max: Duration,
    pub checkpoint_every: u64,
    pub keep_entries: u64,
    pub purge_batch: u64,
    pub recent_bytes: usize,
    pub longest_log: u64,
    pub lease: Millis,
}

/// One controller process, from start to exit.
pub struct Node {
    runtime: Option<Runtime>,
    began: u64,
    born: Instant,
    /// Clock rate relative to simulated time, in millionths.
    rate: u64,
    said: Arc<Mutex<Said>>,
    stop: CancellationToken,
    /// Maximum extra latency of each disk operation, in microseconds.
    pub slowness: Arc<AtomicU64>,
}

/// State that the controller's task shares with the simulation.
#[derive(Default)]
struct Said {
    raft: Option<Raft>,
    /// The reason for the process's exit.
    ended: Option<String>,
}

/// Parameters for starting a controller process.
pub struct Birth {
    pub id: NodeId,
    pub address: String,
    pub data_dir: PathBuf,
    pub settings: Settings,
    pub network: Network,
    pub journal: Journal,
    pub now: u64,
    /// Offset of the wall clock ahead of simulated time, in milliseconds.
    pub wall_ahead: u64,
    pub rate: u64,
    pub feature_level: u32,
    pub plant: Option<Plant>,
    pub dice: Dice,
}

impl Node {
    pub fn start(birth: Birth) -> Node {
        let runtime = Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .expect("cannot build the Tokio runtime");
        let said = Arc::new(Mutex::new(Said::default()));
        let stop = CancellationToken::new();
        let slowness = Arc::new(AtomicU64::new(0));
        let (now, rate) = (birth.now, birth.rate);
        let born = runtime.block_on(async { Instant::now() });
        runtime.spawn(live(birth, said.clone(), stop.clone(), slowness.clone()));
        Node { runtime: Some(runtime), began: now, born, rate, said, stop, slowness }
    }

    /// Runs the controller up to `until`. After a pause its clock jumps, as it does after SIGSTOP and SIGCONT.
    pub fn run(&self, until: u64, was_paused: bool) {
        let Some(runtime) = &self.runtime else { return };
        let age = (until - self.began) * self.rate / 1_000_000;
        let target = self.born + Duration::from_micros(age);
        runtime.block_on(async {
            if was_paused {
                let behind = target.saturating_duration_since(Instant::now());
                tokio::time::advance(behind).await;
            }
            tokio::time::sleep_until(target).await;
        });
    }

    pub fn raft(&self) -> Option<Raft> {
        self.said().raft.clone()
    }

    /// Inspects the Raft replica inside the node's runtime, so that the node's own clock applies.
    pub fn look<T>(&self, look: impl FnOnce(&Raft) -> T) -> Option<T> {
        let _time = self.runtime.as_ref()?.enter();
        self.raft().map(|raft| look(&raft))
    }

    /// Returns the reason if the process has exited by itself.
    pub fn ended(&self) -> Option<String> {
        self.said().ended.clone()
    }

    /// Spawns a task on the node's runtime.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        if let Some(runtime) = &self.runtime {
            runtime.spawn(task);
        }
    }

    /// Requests a graceful shutdown. [`Self::exit_reason`] reports its completion.
    pub fn ask_to_stop(&self) {
        self.stop.cancel();
    }

    fn said(&self) -> std::sync::MutexGuard<'_, Said> {
        self.said.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Node {
    /// Drops all tasks without warning, like SIGKILL.
    fn drop(&mut self) {
        self.said().raft = None;
        drop(self.runtime.take());
    }
}

async fn live(
    birth: Birth,
    said: Arc<Mutex<Said>>,
    stop: CancellationToken,
    slowness: Arc<AtomicU64>,
) {
    let (network, journal, id) = (birth.network.clone(), birth.journal.clone(), birth.id);
    let mut arrivals = network.listen(id, &birth.address);
    let clock = clock(&birth);
    let ways = Connector::Simulated(network.outlet(id));
    let end = {
        let (said, journal) = (said.clone(), journal.clone());
        move |why: String| {
            journal.note(format!("{id} exits: {why}"));
            let mut said = said.lock().unwrap_or_else(PoisonError::into_inner);
            said.ended.get_or_insert(why);
        }
    };
    let (told, plant) = (end.clone(), birth.plant);
    let settings = birth.settings;
    let config = Config {
        heartbeat: settings.heartbeat,
        election_min: settings.election_min,
        election_max: settings.election_max,
        checkpoint_every: settings.checkpoint_every,
        keep_entries: settings.keep_entries,
        purge_batch: settings.purge_batch,
        recent_bytes: settings.recent_bytes,
        longest_log: settings.longest_log,
        feature_level: birth.feature_level,
        clock: clock.clone(),
        on_fatal: Arc::new(move |fatal| {
            if plant != Some(Plant::FatalIgnored) {
                told(format!("fatal {}: {}", fatal.exit_code, fatal.message));
            }
        }),
        hands: BlockingExecutor::Turns(turns(birth.dice, slowness)),
        ways: ways.clone(),
        ..Config::new(id, birth.data_dir, settings.peers, Some(String::from(TOKEN)))
    };
    let raft = match Raft::open(config).await {
        Ok(raft) => raft,
        Err(error) => return end(format!("cannot open: {error}")),
    };
    said.lock().unwrap_or_else(PoisonError::into_inner).raft = Some(raft.clone());
    let stopping = CancellationToken::new();
    let lease = Lease { length: settings.lease };
    let token = Some(String::from(TOKEN));
    let seat = ControllerServices::start(raft.clone(), clock, lease, token, 0, ways, &stopping);
    let routes = seat.services.into_routes();
    loop {
        tokio::select! {
            biased;
            () = stop.cancelled() => break,
            arrival = arrivals.recv() => match arrival {
                Some(arrival) => answer(&network, arrival, routes.clone()),
                None => return,
            }
        }
    }
    // Same shutdown sequence as in a real controller.
    let leads = raft.leadership().borrow().is_me;
    if leads {
        let _ = tokio::time::timeout(Duration::from_secs(2), raft.transfer_leadership(None)).await;
    }
    stopping.cancel();
    match raft.shutdown().await {
        Ok(()) => end(String::from("clean shutdown")),
        Err(error) => end(format!("failed shutdown: {error:#}")),
    }
}

fn clock(birth: &Birth) -> Clock {
    let born = Instant::now();
    let base = birth.now / 1000;
    let behind = if birth.plant == Some(Plant::ClockBehind) { 3_600_000 } else { 0 };
    let ahead = Timestamp(EPOCH_MS + birth.wall_ahead - behind);
    let plant = birth.plant;
    let boot = move || {
        let age = born.elapsed().as_millis() as u64;
        Millis(match plant {
            Some(Plant::LeaseClockStands) => base,
            Some(Plant::ClockSlow) => base + age / 2,
            _ => base + age,
        })
    };
    Clock::of(Arc::new(move || ahead + boot()), Arc::new(boot))
}

/// Returns a function that draws the duration of each blocking operation.
fn turns(dice: Dice, slowness: Arc<AtomicU64>) -> Arc<dyn Fn() -> Duration + Send + Sync> {
    let dice = Mutex::new(dice);
    Arc::new(move || {
        let mut dice = dice.lock().unwrap_or_else(PoisonError::into_inner);
        let usual = dice.between(50, 2000);
        let rare = if dice.one_in(100) { dice.between(1_000, 60_000) } else { 0 };
        let slow = match slowness.load(Ordering::Relaxed) {
            0 => 0,
            slowness => dice.below(slowness),
        };
        Duration::from_micros(usual + rare + slow)
    })
}
