//! A simulated controller process: the real controller without its sockets, on a runtime that is dropped when it dies.

use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicI64, AtomicU64, Ordering},
    },
    time::Duration,
};

use drigs_controller::machines::Autopilot;
use drigs_controller::{
    ControllerServices,
    blocking::BlockingExecutor,
    raft::{Clock, Config, NodeId, Raft},
    workers::lease::Lease,
};
use drigs_core::model::{Millis, Timestamp};
use tokio::{
    runtime::{Builder, Runtime},
    time::Instant,
};
use tokio_util::sync::CancellationToken;

use crate::grpc;
use crate::journal::Journal;
use crate::network::{HostId, Network};
use crate::planted::PlantedBug;
use crate::rng::Rng;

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

/// A controller's `--id` and `--peers`.
#[derive(Clone, PartialEq, Eq)]
pub struct Identity {
    pub id: NodeId,
    pub peers: BTreeMap<NodeId, String>,
}

/// One controller process, from start to exit.
pub struct Node {
    runtime: Option<Runtime>,
    started_at: u64,
    start_instant: Instant,
    /// Clock rate relative to simulated time, in millionths.
    clock_rate: u64,
    clock: Clock,
    shared: Arc<Mutex<Shared>>,
    stop: CancellationToken,
    /// Maximum extra latency of each disk operation, in microseconds.
    pub disk_latency: Arc<AtomicU64>,
}

/// State that the controller's task shares with the simulation.
#[derive(Default)]
struct Shared {
    raft: Option<Raft>,
    autopilot: Option<Arc<Autopilot>>,
    /// The reason for the process's exit.
    exit_reason: Option<String>,
}

/// Parameters for starting a controller process.
pub struct StartParams {
    pub host: HostId,
    pub identity: Identity,
    /// Enables the autopilot.
    pub replace_after: Option<Duration>,
    pub address: String,
    pub data_dir: PathBuf,
    pub settings: Settings,
    pub network: Network,
    pub journal: Journal,
    pub now: u64,
    /// Offset of the wall clock ahead of simulated time, in milliseconds.
    pub clock_offset: u64,
    pub clock_error: Arc<AtomicI64>,
    pub clock_rate: u64,
    pub feature_level: u32,
    pub plant: Option<PlantedBug>,
    pub rng: Rng,
}

impl Node {
    pub fn start(params: StartParams) -> Node {
        let runtime = Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .expect("cannot build the Tokio runtime");
        let shared = Arc::new(Mutex::new(Shared::default()));
        let stop = CancellationToken::new();
        let disk_latency = Arc::new(AtomicU64::new(0));
        let (now, clock_rate) = (params.now, params.clock_rate);
        let start_instant = runtime.block_on(async { Instant::now() });
        // The clock starts here, because a pause can come before the controller's first step.
        let clock = clock(&params, start_instant);
        runtime.spawn(run_controller(
            params,
            clock.clone(),
            shared.clone(),
            stop.clone(),
            disk_latency.clone(),
        ));
        Node {
            runtime: Some(runtime),
            started_at: now,
            start_instant,
            clock_rate,
            clock,
            shared,
            stop,
            disk_latency,
        }
    }

    /// Runs the controller up to `until`. After a pause its clock jumps, as it does after SIGSTOP and SIGCONT.
    pub fn run(&self, until: u64, was_paused: bool) {
        let Some(runtime) = &self.runtime else { return };
        let age = (until - self.started_at) * self.clock_rate / 1_000_000;
        let target = self.start_instant + Duration::from_micros(age);
        runtime.block_on(async {
            if was_paused {
                let behind = target.saturating_duration_since(Instant::now());
                tokio::time::advance(behind).await;
            }
            tokio::time::sleep_until(target).await;
        });
    }

    pub fn raft(&self) -> Option<Raft> {
        self.shared().raft.clone()
    }

    pub fn autopilot(&self) -> Option<Arc<Autopilot>> {
        self.shared().autopilot.clone()
    }

    /// Inspects the Raft replica inside the node's runtime, so that the node's own clock applies.
    pub fn inspect<T>(&self, inspect: impl FnOnce(&Raft) -> T) -> Option<T> {
        let _time = self.runtime.as_ref()?.enter();
        self.raft().map(|raft| inspect(&raft))
    }

    /// Returns this controller's reading of cluster time.
    pub fn time(&self) -> Option<Timestamp> {
        self.inspect(|_| self.clock.now())
    }

    /// Returns the reason if the process has exited by itself.
    pub fn exit_reason(&self) -> Option<String> {
        self.shared().exit_reason.clone()
    }

    /// Spawns a task on the node's runtime.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        if let Some(runtime) = &self.runtime {
            runtime.spawn(task);
        }
    }

    /// Requests a graceful shutdown. [`Self::exit_reason`] reports its completion.
    pub fn request_shutdown(&self) {
        self.stop.cancel();
    }

    fn shared(&self) -> std::sync::MutexGuard<'_, Shared> {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Node {
    /// Drops all tasks without warning, like SIGKILL.
    fn drop(&mut self) {
        self.shared().raft = None;
        self.shared().autopilot = None;
        drop(self.runtime.take());
    }
}

async fn run_controller(
    params: StartParams,
    clock: Clock,
    shared: Arc<Mutex<Shared>>,
    stop: CancellationToken,
    disk_latency: Arc<AtomicU64>,
) {
    let (network, journal, id) = (params.network.clone(), params.journal.clone(), params.host);
    let mut arrivals = network.listen(id, &params.address);
    let connector = grpc::connector(&network, id);
    let end = {
        let (shared, journal) = (shared.clone(), journal.clone());
        move |reason: String| {
            journal.trace(format!("{id} exits: {reason}"));
            let mut shared = shared.lock().unwrap_or_else(PoisonError::into_inner);
            shared.exit_reason.get_or_insert(reason);
        }
    };
    let (report_exit, plant) = (end.clone(), params.plant);
    let (settings, identity) = (params.settings, params.identity);
    let config = Config {
        heartbeat: settings.heartbeat,
        election_min: settings.election_min,
        election_max: settings.election_max,
        checkpoint_every: settings.checkpoint_every,
        keep_entries: settings.keep_entries,
        purge_batch: settings.purge_batch,
        recent_bytes: settings.recent_bytes,
        longest_log: settings.longest_log,
        feature_level: params.feature_level,
        clock: clock.clone(),
        on_fatal: Arc::new(move |fatal| {
            if plant != Some(PlantedBug::FatalIgnored) {
                report_exit(format!("fatal {}: {}", fatal.exit_code, fatal.message));
            }
        }),
        hands: BlockingExecutor::Turns(blocking_durations(params.rng, disk_latency)),
        ways: connector.clone(),
        ..Config::new(identity.id, params.data_dir, identity.peers, Some(String::from(TOKEN)))
    };
    let raft = match Raft::open(config).await {
        Ok(raft) => raft,
        Err(error) => return end(format!("cannot open: {error}")),
    };
    shared.lock().unwrap_or_else(PoisonError::into_inner).raft = Some(raft.clone());
    let stopping = CancellationToken::new();
    let lease = Lease { length: settings.lease };
    let token = Some(String::from(TOKEN));
    let controller =
        ControllerServices::start(raft.clone(), clock, lease, token, 0, connector, &stopping);
    shared.lock().unwrap_or_else(PoisonError::into_inner).autopilot = params
        .replace_after
        .map(|after| controller.start_autopilot(after, Millis::from_hours(24), &stopping));
    let routes = controller.services.into_routes();
    loop {
        tokio::select! {
            biased;
            () = stop.cancelled() => break,
            arrival = arrivals.recv() => match arrival {
                Some(arrival) => grpc::serve(&network, arrival, routes.clone()),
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

fn clock(params: &StartParams, start_instant: Instant) -> Clock {
    let base = params.now / 1000;
    let behind = if params.plant == Some(PlantedBug::ClockBehind) { 3_600_000 } else { 0 };
    let ahead = Timestamp(EPOCH_MS + params.clock_offset - behind);
    let plant = params.plant;
    let boot = move || {
        let age = start_instant.elapsed().as_millis() as u64;
        Millis(match plant {
            Some(PlantedBug::LeaseClockStands) => base,
            Some(PlantedBug::ClockSlow) => base + age / 2,
            _ => base + age,
        })
    };
    let error = params.clock_error.clone();
    let error = move || error.load(Ordering::Relaxed);
    let (at_start, current) = (error(), error.clone());
    let jump = move || {
        if plant == Some(PlantedBug::LeaseClockJumps) { current().abs_diff(at_start) } else { 0 }
    };
    let wall = move || Timestamp((ahead + boot()).0.saturating_add_signed(error()));
    Clock::of(Arc::new(wall), Arc::new(move || Millis(boot().0 + jump())))
}

/// Returns a function that draws the duration of each blocking operation.
fn blocking_durations(
    rng: Rng,
    disk_latency: Arc<AtomicU64>,
) -> Arc<dyn Fn() -> Duration + Send + Sync> {
    let rng = Mutex::new(rng);
    Arc::new(move || {
        let mut rng = rng.lock().unwrap_or_else(PoisonError::into_inner);
        let usual = rng.between(50, 2000);
        let rare = if rng.one_in(100) { rng.between(1_000, 60_000) } else { 0 };
        let slow = match disk_latency.load(Ordering::Relaxed) {
            0 => 0,
            disk_latency => rng.below(disk_latency),
        };
        Duration::from_micros(usual + rare + slow)
    })
}
