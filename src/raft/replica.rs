//! The components of a Raft replica, with their startup and shutdown.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::Context as _;
use openraft::SnapshotPolicy;
use tokio::{
    runtime::{Handle, Runtime},
    sync::watch,
};
use tokio_util::sync::CancellationToken;

use crate::blocking::BlockingExecutor;
use crate::raft::{
    Config, History, Leadership, Member, NodeId, OpenError, Status,
    bootstrap::Bootstrap,
    error::Fatal,
    eviction::{Eviction, Evictor},
    failure_detector::FailureDetector,
    identity_check::{self, IdentityCheck},
    leadership,
    log_storage::LogStorage,
    network::{Acknowledged, AddressBook, Claims, Failures, Identity, Network, PeerService},
    proposer::Proposer,
    state_machine::{Shared, StateMachine},
    status::{hex_hash, matched, voters},
    types::{Core, Membership, Metrics},
    watchdog::{self, Alarm, Watched},
};
use crate::store::{self, DataDir};

pub struct Replica {
    pub id: NodeId,
    pub core: Core,
    pub dir: Arc<DataDir>,
    pub network: Network,
    pub shared: Arc<Shared>,
    pub history: History,
    pub leadership: watch::Receiver<Leadership>,
    /// The reason why this controller is still waiting to bootstrap or join a cluster, if any.
    pub bootstrap_blocker: watch::Receiver<Option<String>>,
    pub proposer: Proposer,
    pub timeout: Duration,
    pub election_max: Duration,
    /// Lock that serializes membership changes.
    pub membership_lock: tokio::sync::Mutex<()>,
    pub identity_check: IdentityCheck,
    evictor: Evictor,
    identity: Identity,
    pub(super) log: LogStorage,
    pub(super) state_machine: StateMachine,
    pub(super) alarm: Alarm,
    /// Cancelled at shutdown to close the replication streams from the leader.
    pub leaving: CancellationToken,
    closed: AtomicBool,
    pub(super) executor: BlockingExecutor,
    pub(super) feature_level: u32,
    /// Lock that serializes backups, because each needs temporary disk space.
    pub(super) backup_lock: Arc<tokio::sync::Mutex<()>>,
    pub(super) reader_timeout: Duration,
    runtime: RaftRuntime,
}

/// Dedicated runtime of the Raft core, so that load elsewhere in the process cannot delay heartbeats.
enum RaftRuntime {
    Threads(Mutex<Option<Runtime>>),
    /// In simulation, the core shares the caller's runtime.
    Shared(Handle),
}

/// The storage components opened from the data directory.
struct Opened {
    dir: Arc<DataDir>,
    log: LogStorage,
    state_machine: StateMachine,
    history: History,
    deferred_check: Option<store::Check>,
}

const THREADS: usize = 2;
/// Time allowed for closing the replica. State that is not flushed by then is rebuilt from the log at the next start.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);

impl Replica {
    pub async fn open(config: Config) -> Result<Arc<Replica>, OpenError> {
        config.check()?;
        let alarm = Alarm::new(config.on_fatal.clone());
        let (paths, alarm_handle) = (config.clone(), alarm.clone());
        let opened = config.hands.blocking(move || open_files(&paths, &alarm_handle)).await;
        let opened = opened.map_err(|error| OpenError::Start(error.to_string()))?;
        if let Err(OpenError::Store(error)) = &opened {
            let mut fatal = Fatal::from_store(error);
            // A restart cannot fix corruption that is found at startup.
            if matches!(error, store::Error::Corrupt { .. }) {
                fatal.exit_code = Fatal::IDENTITY;
            }
            if fatal.exit_code == Fatal::IDENTITY {
                alarm.raise(fatal);
            }
        }
        let opened = opened?;
        let runtime = RaftRuntime::start(&config.hands)?;
        let handle = runtime.handle();
        let started = handle.spawn(start(config, opened, alarm, runtime)).await;
        started.map_err(|error| OpenError::Start(error.to_string()))?
    }

    pub fn peer_service(&self) -> PeerService {
        PeerService {
            identity: self.identity.clone(),
            network: self.network.clone(),
            dir: self.dir.clone(),
            log: self.log.clone(),
            state_machine: self.state_machine.clone(),
            core: self.core.clone(),
            evictor: self.evictor.clone(),
            failure_detector: FailureDetector::new(
                self.id,
                self.core.clone(),
                self.network.connector.clone(),
            ),
            claims: Claims::default(),
            executor: self.executor.clone(),
            feature_level: self.feature_level,
            clock: self.network.clock.clone(),
            leaving: self.leaving.clone(),
        }
    }

    /// Runs `task` on the Raft runtime until the replica is closed.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.runtime.handle().spawn(task);
    }

    pub fn evict(&self, eviction: &Eviction) {
        self.evictor.evict(eviction);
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
        self.executor.blocking(move || log.close()).await?;
        self.state_machine.close().await.context("cannot close the state database cleanly")
    }

    pub fn status(
        &self,
        metrics: &Metrics,
        reachable: impl Fn(&Metrics, NodeId) -> bool,
    ) -> Status {
        let leads = self.leadership.borrow().is_me;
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
                reachable: leads.then(|| reachable(metrics, *id)),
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
            feature_levels: (self.shared.state().counters.feature_level, self.feature_level),
            log_bytes: self.log.size(|size| size.bytes()),
            applied: stored.applied.map(|applied| applied.index),
            snapshot: metrics.snapshot.map(|snapshot| snapshot.index),
            purged: metrics.purged.map(|purged| purged.index),
            state_hash: hex_hash(&stored.hash),
            members: members.collect(),
        }
    }

    /// Returns the configured peers as the members of a cluster that is not bootstrapped yet.
    pub fn initial_members(&self) -> Vec<Member> {
        let member = |(id, address): (&NodeId, &String)| Member {
            id: *id,
            address: address.clone(),
            voter: true,
            reachable: None,
            matched: None,
            lag: None,
        };
        self.identity_check.peers.iter().map(member).collect()
    }
}

impl Drop for Replica {
    fn drop(&mut self) {
        self.alarm.silence();
    }
}

impl RaftRuntime {
    fn start(executor: &BlockingExecutor) -> Result<Self, OpenError> {
        if let BlockingExecutor::Turns(_) = executor {
            return Ok(RaftRuntime::Shared(Handle::current()));
        }
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(THREADS)
            .thread_name("raft")
            .enable_all()
            .build()
            .map_err(|error| OpenError::Start(error.to_string()))?;
        Ok(RaftRuntime::Threads(Mutex::new(Some(runtime))))
    }

    fn handle(&self) -> Handle {
        match self {
            RaftRuntime::Threads(runtime) => {
                let runtime = runtime.lock().unwrap_or_else(PoisonError::into_inner);
                runtime.as_ref().expect("the runtime outlives the replica").handle().clone()
            }
            RaftRuntime::Shared(runtime) => runtime.clone(),
        }
    }

    /// Stops the runtime without blocking, so it is safe to call from an async task.
    fn stop(&self) {
        let RaftRuntime::Threads(runtime) = self else { return };
        if let Some(runtime) = runtime.lock().unwrap_or_else(PoisonError::into_inner).take() {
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
        alarm_handle.raise(Fatal { exit_code: Fatal::STORAGE, message: error.to_string() });
    };
    let log = LogStorage::open(&dir.log(), config.recent_bytes, &config.hands, Arc::new(failed))?;
    let alarm_handle = alarm.clone();
    let fatal = Arc::new(move |fatal| alarm_handle.raise(fatal));
    let level = config.feature_level;
    let (state_machine, store, deferred_check) =
        StateMachine::open(dir.clone(), &config.hands, config.most_checked, level, fatal)?;
    Ok(Opened { dir, log, state_machine, history: History { store }, deferred_check })
}

async fn start(
    config: Config,
    opened: Opened,
    alarm: Alarm,
    runtime: RaftRuntime,
) -> Result<Arc<Replica>, OpenError> {
    let Opened { dir, log, state_machine, history, deferred_check } = opened;
    let identity =
        Identity { id: config.node_id, incarnation: rand::random(), token: config.token.clone() };
    let evictor = Evictor { id: config.node_id, dir: dir.clone(), alarm: alarm.clone() };
    let book = AddressBook::default();
    let network = Network {
        identity: identity.clone(),
        dir: dir.clone(),
        connect_timeout: config.ways.connect_timeout(config.election_min),
        book: book.clone(),
        acknowledged: Acknowledged::default(),
        failures: Failures::default(),
        evictor: evictor.clone(),
        executor: config.hands.clone(),
        connector: config.ways.clone(),
        clock: config.clock.clone(),
    };
    config.clock.catch_up(state_machine.shared().state().counters.now);
    config.clock.set_voters(config.node_id, voters_at_start(&config.peers, state_machine.shared()));
    let was_empty = log.is_empty();
    let identity_check = IdentityCheck {
        network: network.clone(),
        shared: state_machine.shared().clone(),
        peers: config.peers.clone(),
    };
    if !was_empty {
        // Check before starting Raft. Otherwise two controllers excluded by a recovery could elect a leader.
        let applied = identity_check.shared.stored().applied.map_or(0, |applied| applied.index);
        if let Some(eviction) = identity_check.run(applied).await.eviction {
            evictor.evict(&eviction);
            dir.close(false)?;
            return Err(OpenError::Start(evictor.describe(&eviction)));
        }
    }
    let started = Core::new(
        config.node_id,
        Arc::new(core_config(&config)?),
        network.clone(),
        log.clone(),
        state_machine.clone(),
    );
    let core = match started.await {
        Ok(core) => core,
        Err(error) => {
            // Release the directory for the next start. Errors from closing the log would only hide the startup error.
            let _ = config.hands.blocking(move || log.close()).await;
            dir.close(false)?;
            return Err(OpenError::Start(error.to_string()));
        }
    };
    let (publish, leadership) = watch::channel(Leadership::default());
    tokio::spawn(leadership::follow(
        core.clone(),
        config.node_id,
        publish,
        book,
        config.clock.clone(),
        state_machine.shared().clone(),
    ));
    let (waits_for, bootstrap_blocker) = watch::channel(None);
    if was_empty {
        let bootstrap = Bootstrap {
            id: config.node_id,
            peers: config.peers.clone(),
            dir: dir.clone(),
            network: network.clone(),
            core: core.clone(),
            fatal: {
                let alarm = alarm.clone();
                Arc::new(move |fatal| alarm.raise(fatal))
            },
            waits_for,
        };
        tokio::spawn(bootstrap.run());
    } else {
        let detector =
            FailureDetector::new(config.node_id, core.clone(), network.connector.clone());
        // The task fails only if the Raft core has stopped, so its result is ignored.
        tokio::spawn(async move { detector.campaign_at_start().await });
    }
    let watched = Watched {
        core: core.clone(),
        log: log.clone(),
        shared: state_machine.shared().clone(),
        core_timeout: config.stuck_after,
        apply_timeout: config.applies_within,
    };
    watchdog::start(&config.hands, watched, alarm.clone())
        .map_err(|error| OpenError::Start(error.to_string()))?;
    if let Some(check) = deferred_check {
        let executor = config.hands.clone();
        tokio::spawn(run_deferred_check(check, config.check_after, executor, alarm.clone()));
    }
    let replica = Arc::new(Replica {
        id: config.node_id,
        proposer: Proposer::start(core.clone(), config.clock, config.patience),
        core,
        dir,
        network,
        shared: state_machine.shared().clone(),
        history,
        leadership,
        bootstrap_blocker,
        timeout: config.patience,
        election_max: config.election_max,
        membership_lock: tokio::sync::Mutex::new(()),
        identity_check,
        evictor,
        identity,
        log,
        state_machine,
        alarm,
        leaving: CancellationToken::new(),
        closed: AtomicBool::new(false),
        executor: config.hands,
        feature_level: config.feature_level,
        backup_lock: Arc::default(),
        reader_timeout: config.reader_patience,
        runtime,
    });
    tokio::spawn(identity_check::repeat(Arc::downgrade(&replica)));
    Ok(replica)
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
    let voters: BTreeSet<NodeId> = shared.stored().membership.membership().voter_ids().collect();
    if voters.is_empty() { peers.keys().copied().collect() } else { voters }
}

pub(super) fn others(own: NodeId, members: &Membership) -> BTreeMap<NodeId, String> {
    let others = members.nodes().filter(|(id, _)| **id != own);
    others.map(|(id, node)| (*id, node.addr.clone())).collect()
}

async fn run_deferred_check(
    check: store::Check,
    after: Duration,
    executor: BlockingExecutor,
    alarm: Alarm,
) {
    tokio::time::sleep(after).await;
    // The outer error occurs only when the process is exiting.
    if let Ok(Err(error)) = executor.blocking(move || check.run()).await {
        alarm.raise(Fatal { exit_code: Fatal::STORAGE, message: error.to_string() });
    }
}
