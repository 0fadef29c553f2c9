//! The components of a Raft replica, with their startup and shutdown.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::Context as _;
use openraft::SnapshotPolicy;
use parking_lot::Mutex;
use tokio::{
    runtime::{Handle, Runtime},
    sync::watch,
    task::JoinSet,
};
use tokio_util::sync::CancellationToken;

use crate::blocking::BlockingExecutor;
use crate::host::Host;
use crate::raft::{
    Config, Leadership, Member, NodeId, OpenError, Status,
    alarm::Alarm,
    backups::Backups,
    bootstrap::Bootstrap,
    compaction,
    error::Fatal,
    eviction::Evictor,
    failure_detector::FailureDetector,
    identity_check::{self, IdentityCheck},
    leadership,
    log_storage::LogStorage,
    members::Members,
    network::{Acknowledged, AddressBook, Claims, Failures, Identity, Network, PeerService},
    peer_monitor,
    peers::Peers,
    proposer::Proposer,
    quorum_age::{QuorumAge, Reading},
    removal_notifier,
    state_machine::{Core, Shared, StateMachine, addresses},
    status::{hex_hash, matched, voters},
    upgrade::TooOld,
    watchdog::{self, Watched},
};
use crate::store::{self, DataDir, History};
use drigs_core::model::Collect as _;

pub struct Replica {
    pub id: NodeId,
    pub config: Arc<Config>,
    pub core: Core,
    pub dir: Arc<DataDir>,
    pub network: Network,
    pub shared: Arc<Shared>,
    pub history: History,
    /// The reason why this controller is still waiting to bootstrap or join a cluster, if any.
    pub bootstrap_blocker: watch::Receiver<Option<String>>,
    /// The controller that last kept this one, as the leader, from reaching the floor.
    pub(super) too_old: Mutex<Option<TooOld>>,
    pub proposer: Proposer,
    pub peers: Peers,
    pub(super) quorum_age: Mutex<QuorumAge>,
    pub members: Arc<Members>,
    pub backups: Backups,
    pub alarm: Alarm,
    /// Token that is cancelled at shutdown to close the replication streams from the leader.
    pub leaving: CancellationToken,
    closed: AtomicBool,
    pub(super) log: LogStorage,
    state_machine: StateMachine,
    /// Periodic background tasks, which are aborted when the replica is dropped.
    _tasks: JoinSet<()>,
    runtime: RaftRuntime,
}

/// Dedicated runtime of the Raft core, so that load elsewhere in the process cannot delay heartbeats.
/// `None` once stopped, and in simulation, where the core shares the caller's runtime.
struct RaftRuntime(Mutex<Option<Runtime>>);

/// The storage components opened from the data directory.
struct Opened {
    dir: Arc<DataDir>,
    log: LogStorage,
    state_machine: StateMachine,
    history: History,
    deferred_check: Option<store::Check>,
}

/// An entry passes through several tasks of the Raft runtime. With one thread, those steps wake no other thread, so no task may block.
const THREADS: usize = 1;
/// Time without contact after which a controller counts as unreachable, as a multiple of the maximum election timeout.
const UNREACHABLE_AFTER: u32 = 3;
/// Time allowed for closing the replica. State that is not flushed by then is rebuilt from the log at the next start.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);

impl Replica {
    pub async fn open(config: Config) -> Result<Arc<Replica>, OpenError> {
        config.check()?;
        let config = Arc::new(config);
        let mut alarm = Alarm::new(config.on_fatal.clone());
        alarm.is_managed = Host::find(&config.data_dir).is_some();
        let (paths, alarm_handle) = (config.clone(), alarm.clone());
        let opened = config.hands.blocking(move || open_files(&paths, &alarm_handle)).await;
        let opened = opened.map_err(|error| OpenError::Start(error.to_string()))?;
        if let Err(OpenError::Store(error)) = &opened {
            let fatal = Fatal::from_store(error);
            // A restart cannot fix damage that is found at startup.
            if super::eviction::is_damage(error) {
                alarm.raise_damage(fatal.message);
            } else if fatal.exit_code == Fatal::IDENTITY {
                alarm.raise(fatal);
            }
        }
        let opened = opened?;
        let (runtime, handle) = RaftRuntime::start(&config.hands)?;
        let started = handle.spawn(start(config, opened, alarm, runtime)).await;
        started.map_err(|error| OpenError::Start(error.to_string()))?
    }

    pub fn peer_service(&self) -> PeerService {
        PeerService {
            network: self.network.clone(),
            log: self.log.clone(),
            state_machine: self.state_machine.clone(),
            core: self.core.clone(),
            failure_detector: FailureDetector::new(
                self.id,
                self.core.clone(),
                self.network.connector.clone(),
            ),
            claims: Claims::default(),
            feature_level: self.config.feature_level,
            leaving: self.leaving.clone(),
        }
    }

    pub async fn shutdown(&self) -> anyhow::Result<()> {
        if self.closed.swap(true, Ordering::SeqCst) {
            return Ok(());
        }
        let was_fatal = self.alarm.silence();
        let closed = tokio::time::timeout(SHUTDOWN_TIMEOUT, self.close()).await;
        let closed = closed.context("timed out stopping the Raft replica").flatten();
        // Release the directory lock even after an error, because the next process may be waiting for it.
        self.dir.close(closed.is_ok() && !was_fatal)?;
        self.runtime.stop();
        // After a fatal error, which was already reported, an unclean shutdown is expected.
        if was_fatal { Ok(()) } else { closed }
    }

    async fn close(&self) -> anyhow::Result<()> {
        self.core.shutdown().await.context("cannot stop the Raft core cleanly")?;
        let log = self.log.clone();
        self.config.hands.blocking(move || log.close()).await?;
        self.state_machine.close().await.context("cannot close the state database cleanly")
    }

    pub fn status(&self) -> Status {
        let metrics = &self.peers.metrics();
        let leads = self.peers.leadership.borrow().is_me;
        let stored = self.shared.stored().clone();
        let voters = voters(metrics);
        let last = metrics.last_log_index;
        let nodes = metrics.membership_config.membership();
        let members = nodes.nodes().map(|(id, node)| {
            let matched = if *id == self.id { last } else { matched(metrics, *id) };
            let matched = matched.filter(|_| leads);
            Member {
                id: *id,
                address: node.addr.clone(),
                voter: voters.contains(id),
                reachable: leads.then(|| self.peers.is_reachable(metrics, *id)),
                matched,
                lag: matched.map(|matched| last.unwrap_or(0).saturating_sub(matched)),
            }
        });
        Status {
            id: self.id,
            cluster_id: self.dir.cluster_id().unwrap_or_default(),
            role: metrics.state.into(),
            term: metrics.current_term,
            leader: metrics.current_leader,
            last_log: last,
            last_log_term: self.log.last().max(stored.applied).map(|last| last.leader_id.term),
            feature_levels: (self.shared.state().counters.feature_level, self.config.feature_level),
            log_bytes: self.log.size(|size| size.bytes()),
            applied: stored.applied.map(|applied| applied.index),
            snapshot: metrics.snapshot.map(|snapshot| snapshot.index),
            purged: metrics.purged.map(|purged| purged.index),
            state_hash: hex_hash(&stored.hash),
            members: members.collect(),
        }
    }

    /// Returns the configured peers as a member list, for use until the cluster is bootstrapped.
    pub fn initial_members(&self) -> Vec<Member> {
        let member = |(id, address): (&NodeId, &String)| Member {
            id: *id,
            address: address.clone(),
            voter: true,
            reachable: None,
            matched: None,
            lag: None,
        };
        self.config.peers.iter().map(member).collect()
    }
}

impl Drop for Replica {
    fn drop(&mut self) {
        self.alarm.silence();
    }
}

impl RaftRuntime {
    fn start(executor: &BlockingExecutor) -> Result<(Self, Handle), OpenError> {
        if let BlockingExecutor::Turns(_) = executor {
            return Ok((RaftRuntime(Mutex::default()), Handle::current()));
        }
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(THREADS)
            .thread_name("raft")
            .enable_all()
            .build()
            .map_err(|error| OpenError::Start(error.to_string()))?;
        let handle = runtime.handle().clone();
        Ok((RaftRuntime(Mutex::new(Some(runtime))), handle))
    }

    /// Stops the Raft core's tokio runtime without blocking, so this is safe to call from an async task.
    fn stop(&self) {
        if let Some(runtime) = self.0.lock().take() {
            runtime.shutdown_background();
        }
    }
}

impl Drop for RaftRuntime {
    fn drop(&mut self) {
        self.stop();
    }
}

fn open_files(config: &Config, alarm: &Alarm) -> Result<Opened, OpenError> {
    let dir = Arc::new(DataDir::open(&config.data_dir, config.node_id)?);
    let alarm_handle = alarm.clone();
    let failed = move |error: &crate::store::Error| {
        alarm_handle.raise(Fatal::from_store(error));
    };
    let log = LogStorage::open(&dir.log(), config.recent_bytes, &config.hands, Arc::new(failed))?;
    let alarm_handle = alarm.clone();
    let fatal = Arc::new(move |fatal| alarm_handle.raise(fatal));
    let level = config.feature_level;
    let (state_machine, history, deferred_check) =
        StateMachine::open(dir.clone(), &config.hands, config.most_checked, level, fatal)?;
    Ok(Opened { dir, log, state_machine, history, deferred_check })
}

async fn start(
    config: Arc<Config>,
    opened: Opened,
    alarm: Alarm,
    runtime: RaftRuntime,
) -> Result<Arc<Replica>, OpenError> {
    let Opened { dir, log, state_machine, history, deferred_check } = opened;
    let (id, shared) = (config.node_id, state_machine.shared().clone());
    let host = Host::find(dir.path());
    let evictor =
        Evictor { id, dir: dir.clone(), alarm: alarm.clone(), is_managed: host.is_some() };
    let network = Network {
        identity: Identity { id, incarnation: rand::random(), token: config.token.clone() },
        dir: dir.clone(),
        connect_timeout: config.ways.connect_timeout(config.election_min),
        book: AddressBook::with_moves(host.iter().flat_map(|it| it.moved.clone()).into_map()),
        host: host.clone(),
        acknowledged: Acknowledged::default(),
        failures: Failures::default(),
        evictor: evictor.clone(),
        executor: config.hands.clone(),
        connector: config.ways.clone(),
        clock: config.clock.clone(),
    };
    config.clock.follow(&shared.state().counters);
    config.clock.set_voters(id, voters_at_start(&config.peers, &shared));
    let was_empty = log.is_empty();
    let identity_check = IdentityCheck {
        network: network.clone(),
        shared: shared.clone(),
        peers: config.peers.clone(),
    };
    if !was_empty {
        // Check before starting Raft. Otherwise two controllers excluded by a recovery could elect a leader.
        let applied = shared.stored().applied.map_or(0, |applied| applied.index);
        if let Some(eviction) = identity_check.run(applied).await {
            evictor.evict(&eviction);
            dir.close(false)?;
            return Err(OpenError::Start(evictor.describe(&eviction)));
        }
    }
    let core_config = Arc::new(core_config(&config)?);
    let quorum_age = Mutex::new(QuorumAge::new(Reading::of(&config.clock)));
    let started = Core::new(id, core_config, network.clone(), log.clone(), state_machine.clone());
    let core = match started.await {
        Ok(core) => core,
        Err(error) => {
            // Release the directory for the next start. Errors from closing the log would only hide the startup error.
            let _ = config.hands.blocking(move || log.close()).await;
            dir.close(false)?;
            return Err(OpenError::Start(error.to_string()));
        }
    };
    network.book.update(addresses(shared.stored().membership.membership()));
    let (publish, leadership) = watch::channel(Leadership::default());
    drigs_client::spawn(leadership::follow(core.clone(), publish, network.clone(), shared.clone()));
    let (waits_for, bootstrap_blocker) = watch::channel(None);
    if was_empty {
        let bootstrap = Bootstrap {
            id,
            peers: config.peers.clone(),
            network: network.clone(),
            core: core.clone(),
            alarm: alarm.clone(),
            waits_for,
        };
        drigs_client::spawn(bootstrap.run());
    } else {
        let detector = FailureDetector::new(id, core.clone(), network.connector.clone());
        // The task fails only if the Raft core has stopped, so its result is ignored.
        drigs_client::spawn(async move { detector.campaign_at_start().await });
    }
    let max_silence = UNREACHABLE_AFTER * config.election_max;
    let peers = Peers { id, core: core.clone(), network: network.clone(), leadership, max_silence };
    let watched = Watched {
        peers: peers.clone(),
        log: log.clone(),
        shared: shared.clone(),
        core_timeout: config.stuck_after,
        apply_timeout: config.applies_within,
    };
    watchdog::start(&config.hands, watched, alarm.clone())
        .map_err(|error| OpenError::Start(error.to_string()))?;
    if let Some(check) = deferred_check {
        drigs_client::spawn(run_deferred_check(check, config.clone(), alarm.clone()));
    }
    let proposer = Proposer::start(core.clone(), config.clock.clone(), config.patience);
    let members =
        Arc::new(Members::new(peers.clone(), shared.clone(), proposer.clone(), config.patience));
    let mut tasks = JoinSet::new();
    tasks.spawn(identity_check::repeat(identity_check, peers.clone()));
    if let Some(host) = host {
        tasks.spawn(host.watch());
    }
    tasks.spawn(members.clone().finish_changes());
    tasks.spawn(peer_monitor::run(peers.clone()));
    tasks.spawn(removal_notifier::run(peers.clone(), shared.clone()));
    if !config.keep_log {
        tasks.spawn(compaction::compact_by_size(peers.clone(), log.clone(), config.clone()));
        tasks.spawn(compaction::transfer_when_too_long(peers.clone(), log.clone(), config.clone()));
    }
    // Until the core handles its first request, its metrics show term 0 and no members. The watchdog reports a core that has stopped.
    let _ = core.with_raft_state(|_| ()).await;
    Ok(Arc::new(Replica {
        id,
        backups: Backups::new(config.clone(), state_machine.clone()),
        config,
        core,
        dir,
        network,
        shared,
        history,
        bootstrap_blocker,
        proposer,
        peers,
        quorum_age,
        members,
        alarm,
        leaving: CancellationToken::new(),
        too_old: Mutex::default(),
        closed: AtomicBool::new(false),
        log,
        state_machine,
        _tasks: tasks,
        runtime,
    }))
}

fn core_config(config: &Config) -> Result<openraft::Config, OpenError> {
    let millis = |length: Duration| length.as_millis() as u64;
    let five_or_more = config.peers.len() >= 5;
    openraft::Config {
        cluster_name: String::from("drigs"),
        heartbeat_interval: millis(config.heartbeat),
        election_timeout_min: millis(config.election_min),
        election_timeout_max: millis(config.election_max),
        enable_pre_vote: Some(true),
        // A restarted leader must win a new election.
        enable_leader_restore: Some(false),
        install_snapshot_timeout: 3_600_000,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(config.checkpoint_every),
        max_in_snapshot_log_to_keep: if config.keep_log { u64::MAX } else { config.keep_entries },
        replication_lag_threshold: config.checkpoint_every + config.keep_entries,
        purge_batch_size: config.purge_batch,
        max_payload_entries: 64,
        // Retry quickly, so that a restarted member rejoins the quorum before the next member restarts.
        backoff: String::from("20ms 50ms 100ms ...100ms"),
        // With five voters, a partial partition could otherwise keep a leader that has no quorum.
        quorum_loss_probe_interval: five_or_more.then(|| 2 * millis(config.election_max)),
        ..openraft::Config::default()
    }
    .validate()
    .map_err(|error| OpenError::Config(error.to_string()))
}

/// Returns the stored voters, or the configured peers if the cluster is not bootstrapped yet.
fn voters_at_start(peers: &BTreeMap<NodeId, String>, shared: &Shared) -> BTreeSet<NodeId> {
    let voters = shared.stored().membership.membership().voter_ids().into_set();
    if voters.is_empty() { peers.keys().copied().into_set() } else { voters }
}

async fn run_deferred_check(check: store::Check, config: Arc<Config>, alarm: Alarm) {
    tokio::time::sleep(config.check_after).await;
    // The outer error occurs only when the process is exiting.
    if let Ok(Err(error)) = config.hands.blocking(move || check.run()).await {
        alarm.raise(Fatal::from_store(&error));
    }
}
