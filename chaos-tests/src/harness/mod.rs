//! Runs a cluster of real processes under load, injects faults, and records what clients and jobs observe.

mod artifact;
mod blobs;
mod catalog;
mod clients;
mod cluster;
mod finish;
mod hosts;
mod inject;
mod journal;
pub mod lab;
mod loop_disk;
mod machine;
mod nemesis;
mod network;
mod options;
mod process;
mod progress;
mod schedule;
mod stats;
mod summary;
mod target;
mod tmpfs;
pub mod witness;
mod world;

use std::{
    process::ExitCode,
    sync::{Arc, Mutex, PoisonError, atomic::Ordering},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, bail};
use tokio::{
    signal::unix::{SignalKind, signal},
    task::JoinSet,
};

pub use self::options::RunArgs;
use self::{
    blobs::BlobClient,
    catalog::{Lane, Nemesis},
    clients::ClientTask,
    cluster::{Cluster, ClusterConfig, Paths},
    hosts::{Host, Hosts, NetworkMode},
    journal::Journal,
    options::Until,
    schedule::Schedule,
    summary::Summary,
    tmpfs::Tmpfs,
    world::World,
};
use crate::history::HistoryEvent;

const CONTROLLERS: u8 = 3;
const WORKERS: u8 = 3;
/// The shortest failover timeout that DRIGS accepts.
const FAILOVER_TIMEOUT: &str = "30s";
/// Time between the starts of two machines, which spreads their faults and their load.
const START_INTERVAL: Duration = Duration::from_secs(1);
/// Longest pause between two jobs of the blob client.
const BLOB_PAUSE: Duration = Duration::from_secs(3);
/// How much longer a short run may take to cover every nemesis.
const MAX_LENGTH_FACTOR: u32 = 4;
const WATCH_EVERY: Duration = Duration::from_millis(500);
/// Time allowed for the clients to finish their pending calls.
const CLIENTS_TIMEOUT: Duration = Duration::from_secs(60);
/// Time allowed for the last job after all faults are healed. Jobs run for up to 14 s, but one that lost many attempts backs off
/// for up to 10 minutes.
const JOBS_TIMEOUT: Duration = Duration::from_secs(660);

/// # Errors
/// Fails if the run cannot be set up or its summary cannot be written.
pub fn run(args: &RunArgs) -> anyhow::Result<ExitCode> {
    let mode = args.network_mode();
    let nemeses = args.nemeses(mode)?;
    let chaos = std::env::current_exe().context("cannot find this program")?;
    let (dir, drigs) = (options::empty_dir(&args.dir)?, options::program(args.drigs.as_deref())?);
    let other = args.other_program(&drigs, &dir)?;
    let paths = Paths { dir, drigs, other, chaos };
    println!("Hosts: {}.", mode.describe());
    let config = ClusterConfig {
        controllers: CONTROLLERS,
        workers: args.failover.map_or(WORKERS, |machines| machines + 1),
        // A longer lease means fewer heartbeats from the many workers.
        lease: String::from(if args.failover.is_some() { "10s" } else { "3s" }),
        gpus: String::from("simulated:4xT4"),
        cpus: 8,
        has_machines: args.failover.is_some(),
    };
    let all: Vec<Host> = config.members().chain([Host::Clients]).collect();
    let hosts = Arc::new(Hosts::create(mode, &args.prefix, &all, args.seed)?);
    if mode == NetworkMode::Namespaces {
        tmpfs::remove_stale(&args.prefix)?;
        loop_disk::remove_stale(&args.prefix)?;
    }
    let needs_tmpfs = nemeses.contains(&Nemesis::FullDisk);
    let tmpfs_dir = paths.dir.join("controllers").join("3");
    // Dropped in the reverse order: the processes, then the disk, then the hosts.
    let _tmpfs = if needs_tmpfs { Some(Tmpfs::mount(&tmpfs_dir, &args.prefix)?) } else { None };
    let journal = Journal::create(&paths.dir)?;
    let cluster = Cluster::start(paths, config, hosts.clone(), args.preload().as_deref())?;
    let cluster = Arc::new(cluster);
    let world = Arc::new(World::new(journal, cluster, hosts.clone())?);
    let harness = Harness { args: args.clone(), world: world.clone(), nemeses };
    // All calls to the cluster come from the client host.
    let done = thread::scope(|scope| scope.spawn(|| harness.run_on_clients_host()).join());
    if let Err(error) = done.map_err(|_| anyhow::anyhow!("the harness panicked")).flatten() {
        world.fail(format!("{error:#}"));
    }
    harness.report()
}

struct Harness {
    args: RunArgs,
    world: Arc<World>,
    nemeses: Vec<Nemesis>,
}

impl Harness {
    fn run_on_clients_host(&self) -> anyhow::Result<()> {
        let hosts = self.world.hosts.clone();
        hosts.enter(Host::Clients)?;
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .on_thread_start(move || {
                hosts.enter(Host::Clients).expect("cannot enter the client namespace");
            })
            .build()
            .context("cannot start the runtime")?;
        runtime.block_on(async {
            let mut interrupted = signal(SignalKind::interrupt())?;
            let mut terminated = signal(SignalKind::terminate())?;
            tokio::select! {
                done = self.run() => done,
                _ = interrupted.recv() => bail!("interrupted"),
                _ = terminated.recv() => bail!("terminated"),
            }
        })
    }

    async fn run(&self) -> anyhow::Result<()> {
        let world = &self.world;
        world.wait_until_healthy().await.context("the cluster did not form")?;
        if self.args.failover.is_some() {
            let set = ["settings", "set", "--failover", FAILOVER_TIMEOUT];
            tokio::task::block_in_place(|| world.cluster.run_drigs(&set))?;
        }
        println!("The cluster is up. {} nemeses, seed {}.", self.nemeses.len(), self.args.seed);
        let watch = tokio::spawn(world.clone().watch(WATCH_EVERY));
        let mut clients = JoinSet::new();
        for number in 1..=self.args.clients() {
            let client =
                ClientTask::new(world.clone(), number, self.args.seed, self.args.workload());
            clients.spawn(client.run());
        }
        let blob_client = (!self.args.no_blobs && self.args.failover.is_none())
            .then(|| {
                BlobClient::new(world.clone(), &world.cluster.paths.dir, self.args.seed, BLOB_PAUSE)
            })
            .map(|client| tokio::spawn(client.run()));
        let mut lanes = self.start_lanes();
        self.wait_for_target().await;
        // No new faults start from here on. Each nemesis heals its current fault.
        world.progress.finished.store(true, Ordering::Relaxed);
        while let Some(lane) = lanes.join_next().await {
            lane.context("a nemesis panicked")?;
        }
        finish::heal(world).await?;
        println!("All faults are healed.");
        let all_clients = async { while clients.join_next().await.is_some() {} };
        if tokio::time::timeout(CLIENTS_TIMEOUT, all_clients).await.is_err() {
            world.fail(String::from("the clients did not finish in time"));
        }
        let blob_client = match blob_client {
            Some(task) => Some(
                tokio::time::timeout(JOBS_TIMEOUT, task)
                    .await
                    .context("the blob client did not finish in time")???,
            ),
            None => None,
        };
        if let Err(error) = finish::wait_for_jobs(&world.api, JOBS_TIMEOUT).await {
            world.fail(format!("{error:#}"));
        }
        let blobs = match blob_client {
            Some(client) => Some(client.finish().await),
            None => None,
        };
        let end = finish::collect(world, blobs).await?;
        finish::write_end(&world.cluster.paths.dir, &end)?;
        world.progress.closing.store(true, Ordering::Relaxed);
        watch.await.context("the health monitor panicked")?;
        finish::stop(world).await?;
        finish::write_logs(&world.cluster)
    }

    fn start_lanes(&self) -> JoinSet<()> {
        let world = &self.world;
        let schedule = |seed, lane| {
            Arc::new(Mutex::new(Schedule::new(seed, lane, &self.nemeses, self.args.is_long())))
        };
        let mut lanes = JoinSet::new();
        for lane in Lane::ALL {
            lanes.spawn(run_lane(world.clone(), lane, None, schedule(self.args.seed, lane)));
        }
        // The machines of one kind share a schedule, so that each kind soon gets every nemesis.
        let by_kind = [self.args.seed, !self.args.seed].map(|seed| schedule(seed, Lane::Machines));
        let mut started = 0;
        for host in world.cluster.workers() {
            let Some(machine) = world.cluster.machine(host) else { continue };
            let schedule = by_kind[usize::from(machine.has_cgroups)].clone();
            let (world, delay) = (world.clone(), START_INTERVAL * started);
            started += 1;
            lanes.spawn(async move {
                tokio::time::sleep(delay).await;
                match world.cluster.ensure_running(host) {
                    Ok(()) => run_lane(world, Lane::Machines, Some(host), schedule).await,
                    Err(error) => world.abort(format!("{error:#}")),
                }
            });
        }
        lanes
    }

    /// Whether every nemesis has had an observed effect.
    fn is_covered(&self) -> bool {
        let faults = self.world.journal.stats(|stats| stats.faults());
        self.nemeses.iter().all(|it| faults.get(&it.name()).is_some_and(|faults| faults.met > 0))
    }

    async fn wait_for_target(&self) {
        let journal = &self.world.journal;
        let began = Instant::now();
        let mut last_report = began;
        loop {
            let acknowledged = self.world.progress.acknowledged.load(Ordering::Relaxed);
            let is_finished = match self.args.until() {
                Until::Time(length) => {
                    began.elapsed() >= length
                        && (self.is_covered() || began.elapsed() >= length * MAX_LENGTH_FACTOR)
                }
                Until::Done { faults, submissions } => {
                    acknowledged >= submissions && journal.stats(|stats| stats.observed()) >= faults
                }
            };
            if is_finished || self.world.progress.is_finished() {
                return;
            }
            if last_report.elapsed() > Duration::from_secs(30) {
                last_report = Instant::now();
                let now = journal.began.elapsed();
                let (called, longest) = journal.stats(|stats| stats.progress(now));
                println!(
                    "{} s: {} faults observed, {acknowledged} submissions acknowledged, {called} calls, \
                     longest unavailability {:.1} s",
                    began.elapsed().as_secs(),
                    journal.stats(|stats| stats.observed()),
                    longest.as_secs_f64()
                );
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    fn report(&self) -> anyhow::Result<ExitCode> {
        let dir = &self.world.cluster.paths.dir;
        let summary = Summary::new(&self.args, &self.world, &self.nemeses)?;
        summary.write(dir)?;
        if self.args.other_binary.is_none() {
            // The second executable is only a large copy of the first.
            let _ = std::fs::remove_file(&self.world.cluster.paths.other);
        }
        println!(
            "{} of {} faults had an observed effect, {} submissions acknowledged in {:.0} s; the record is in {}",
            summary.faults_met,
            summary.faults_struck,
            summary.submissions_acknowledged,
            summary.seconds,
            dir.display()
        );
        if !summary.never_met.is_empty() {
            println!("No observed effect: {}.", summary.never_met.join(", "));
        }
        for failure in &summary.failures {
            println!("FAILED: {failure}");
        }
        Ok(if summary.failures.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}

/// Injects the faults of one lane, each after recovery from the previous one.
async fn run_lane(
    world: Arc<World>,
    lane: Lane,
    worker: Option<Host>,
    schedule: Arc<Mutex<Schedule>>,
) {
    let next = || schedule.lock().unwrap_or_else(PoisonError::into_inner).next();
    while let Some(planned) = next() {
        tokio::time::sleep(planned.pause).await;
        if world.progress.is_finished() {
            return;
        }
        let name = planned.nemesis.name();
        let fault = world.journal.next_fault();
        let workers = match lane {
            Lane::Workers => Some(world.worker_faults.lock().await),
            Lane::Controllers | Lane::Background | Lane::Machines => None,
        };
        let result = nemesis::inject(&world, &planned, fault, worker).await;
        drop(workers);
        if let Err(error) = result {
            world.fail(format!("{name}: {error:#}"));
            let recovered = match lane {
                Lane::Controllers => world.recover(world.cluster.controllers()),
                Lane::Background => Ok(()),
                Lane::Workers => world.recover(world.cluster.workers()),
                // These nemeses heal their faults also after an error.
                Lane::Machines => continue,
            };
            if let Err(error) = recovered {
                return world.abort(format!("{error:#}"));
            }
            world.journal.record(HistoryEvent::Healed { fault });
        }
        if lane == Lane::Controllers
            && let Err(error) = world.wait_until_healthy().await
        {
            return world.abort(format!("after {name}: {error:#}"));
        }
    }
}
