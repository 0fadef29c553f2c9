//! Test harness that runs several replicas on one thread, with real files and a [`Network`] in memory.
//!
//! Tests pause the time, so that no timeout depends on the machine's load. Those that need [`threads`] run in real time.

use std::{
    collections::BTreeMap,
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tempfile::TempDir;
use test_support::wait::{TIMEOUT, wait_until_async};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use super::network::Network;
use crate::blocking::BlockingExecutor;
use crate::raft::{Clock, Config, Fatal, NodeId, OpenError, ProposeError, Raft};
use drigs_core::model::{IdempotencyKey, JobId, JobSpec, Millis, Timestamp, UserName};
use drigs_core::state::{Command, Event, Outcome, SubmitJob};

pub struct Node {
    pub raft: Raft,
    pub fatals: Arc<Mutex<Vec<Fatal>>>,
    stop: CancellationToken,
}

/// A test cluster. Data directories and addresses persist across replica restarts.
pub struct Cluster {
    pub dir: TempDir,
    pub peers: BTreeMap<NodeId, String>,
    pub network: Network,
    booted: (Timestamp, Instant),
    pub nodes: BTreeMap<NodeId, Node>,
    pub tune: fn(&mut Config),
    /// While set, all controllers refuse new streams of log entries. They still vote.
    pub refuses_entries: Arc<AtomicBool>,
}

/// Configures a checkpoint and log compaction every few entries.
pub fn short_log(config: &mut Config) {
    config.checkpoint_every = 20;
    config.keep_entries = 5;
    config.longest_log = 60;
}

/// Configures disk I/O on threads, as in the program. The time must not be paused.
pub fn threads(config: &mut Config) {
    config.hands = BlockingExecutor::Threads;
}

/// Returns the time since this call, by the runtime's clock.
pub fn uptime() -> impl Fn() -> Millis + Copy {
    let started = Instant::now();
    move || Millis(started.elapsed().as_millis() as u64)
}

/// Polls `condition` until it holds, for [`TIMEOUT`] by the runtime's clock.
pub async fn wait_until(what: &str, condition: impl AsyncFnMut() -> bool) {
    let waited = timeout(TIMEOUT, wait_until_async(what, condition)).await;
    assert!(waited.is_ok(), "timed out waiting until {what}");
}

impl Cluster {
    /// Reserves addresses for controllers 1 to `size`, and starts none.
    pub fn new(size: u64) -> Self {
        Cluster::on(Network::default(), size)
    }

    /// Like [`Self::new`], on a network that another cluster may use too.
    pub fn on(network: Network, size: u64) -> Self {
        let mut cluster = Cluster {
            dir: tempfile::tempdir().unwrap(),
            peers: BTreeMap::new(),
            network,
            booted: (drigs_client::wall_clock(), Instant::now()),
            nodes: BTreeMap::new(),
            tune: |_| (),
            refuses_entries: Arc::default(),
        };
        for id in 1..=size {
            cluster.peers.insert(id, cluster.network.reserve());
        }
        cluster
    }

    pub async fn started(size: u64) -> Self {
        Cluster::tuned(size, |_| ()).await
    }

    /// Starts a cluster, adjusting each replica's configuration with `tune`.
    pub async fn tuned(size: u64, tune: fn(&mut Config)) -> Self {
        let mut cluster = Cluster::new(size);
        cluster.tune = tune;
        for id in 1..=size {
            cluster.start(id).await;
        }
        cluster.leader().await;
        cluster
    }

    pub fn path(&self, id: NodeId) -> std::path::PathBuf {
        self.dir.path().join(id.to_string())
    }

    pub fn config(&self, id: NodeId, fatals: &Arc<Mutex<Vec<Fatal>>>) -> Config {
        let fatals = fatals.clone();
        let mut config = Config::new(
            id,
            self.path(id),
            self.peers.clone(),
            Some(String::from("one token for all")),
        );
        let (wall, booted) = self.booted;
        let uptime = move || Millis(booted.elapsed().as_millis() as u64);
        config.clock = Clock::of(Arc::new(move || wall + uptime()), Arc::new(uptime));
        config.hands = BlockingExecutor::Turns(Arc::new(|| Duration::from_millis(1)));
        config.ways = self.network.connector();
        config.heartbeat = Duration::from_millis(100);
        config.election_min = Duration::from_millis(500);
        config.election_max = Duration::from_millis(1000);
        config.on_fatal = Arc::new(move |fatal| fatals.lock().unwrap().push(fatal));
        (self.tune)(&mut config);
        config
    }

    pub async fn start(&mut self, id: NodeId) {
        self.try_start(id).await.unwrap();
    }

    /// Starts controller `id` at a new address and returns that address.
    pub async fn start_new(&mut self, id: NodeId) -> String {
        let address = self.network.reserve();
        self.peers.insert(id, address.clone());
        self.start(id).await;
        address
    }

    pub async fn try_start(&mut self, id: NodeId) -> Result<(), OpenError> {
        let fatals = Arc::default();
        let raft = Raft::open(self.config(id, &fatals)).await?;
        let refuses_entries = self.refuses_entries.clone();
        let filter = axum::middleware::map_request(move |request: axum::extract::Request| {
            let is_refused = refuses_entries.load(Ordering::Relaxed)
                && request.uri().path().ends_with("/Append");
            std::future::ready(if is_refused {
                Err(axum::http::StatusCode::SERVICE_UNAVAILABLE)
            } else {
                Ok(request)
            })
        });
        let (routes, stop) = (raft.peer_service().into_axum_router(), CancellationToken::new());
        self.network.serve(&self.peers[&id], routes.layer(filter), stop.clone());
        self.nodes.insert(id, Node { raft, fatals, stop });
        Ok(())
    }

    /// Stops controller `id` as if its process exited: connections break and files are closed.
    pub async fn stop(&mut self, id: NodeId) {
        let node = self.nodes.remove(&id).unwrap();
        node.stop.cancel();
        node.raft.shutdown().await.unwrap();
    }

    pub async fn stop_all(&mut self) {
        while let Some(&id) = self.nodes.keys().next() {
            self.stop(id).await;
        }
    }

    pub fn raft(&self, id: NodeId) -> &Raft {
        &self.nodes[&id].raft
    }

    /// Waits for a leader that has a quorum and returns its ID.
    pub async fn leader(&self) -> NodeId {
        let mut leader = None;
        wait_until("a leader is elected", async || {
            for (id, node) in &self.nodes {
                let leads = node.raft.leadership().borrow().is_me;
                if leads && node.raft.linearize().await.is_ok() {
                    leader = Some(*id);
                    break;
                }
            }
            leader.is_some()
        })
        .await;
        leader.expect("waited for")
    }

    /// Adds a learner and promotes it, as `drigs cluster add` does.
    pub async fn add(&self, id: NodeId, address: &str) {
        let mut refusal = None;
        let joined = timeout(
            TIMEOUT,
            wait_until_async("the controller is a voter", async || {
                let raft = self.raft(self.leader().await);
                let added = raft.add_learner(id, address.to_owned()).await;
                refusal = added.and(raft.promote(id).await).err();
                refusal.is_none()
            }),
        )
        .await;
        assert!(joined.is_ok(), "controller {id}: {refusal:?}");
    }

    /// Waits for the first fatal error of controller `id`.
    pub async fn await_fatal(&self, id: NodeId) -> Fatal {
        let fatals = &self.nodes[&id].fatals;
        wait_until("a fatal error is reported", async || !fatals.lock().unwrap().is_empty()).await;
        fatals.lock().unwrap()[0].clone()
    }

    /// Waits until controller `id` is evicted with a message that contains `reason`.
    pub async fn await_eviction(&self, id: NodeId, reason: &str) {
        let fatal = self.await_fatal(id).await;
        assert_eq!(fatal.exit_code, Fatal::IDENTITY);
        assert!(fatal.message.contains(reason), "{}", fatal.message);
    }

    pub async fn follower(&self) -> NodeId {
        let leader = self.leader().await;
        *self.nodes.keys().find(|id| **id != leader).unwrap()
    }

    /// Submits jobs on the leader, and returns their ids.
    pub async fn submit(&self, jobs: u64) -> Vec<JobId> {
        let mut ids = Vec::new();
        for _ in 0..jobs {
            ids.push(self.submit_one().await);
        }
        ids
    }

    /// Submits one job, retrying with the same idempotency key if the leader changes.
    async fn submit_one(&self) -> JobId {
        self.propose(submission()).await
    }

    pub async fn propose(&self, submission: Command) -> JobId {
        let mut job = None;
        wait_until("a leader commits the proposal", async || {
            // No quorum check is needed, because the proposal itself fails without one.
            let Some(leader) = self.nodes.values().find(|it| it.raft.leadership().borrow().is_me)
            else {
                return false;
            };
            match leader.raft.propose(vec![submission.clone()]).await {
                Ok(written) => job = Some(submitted(&written.outcomes)),
                Err(ProposeError::NotLeader { .. } | ProposeError::Unknown) => {}
                Err(error) => panic!("{error}"),
            }
            job.is_some()
        })
        .await;
        job.expect("waited for")
    }

    /// Waits until all replicas have caught up, and asserts that their states are equal.
    pub async fn converge(&self) {
        let leader = self.leader().await;
        let applied = self.raft(leader).status().applied;
        let caught_up = timeout(
            TIMEOUT,
            wait_until_async("the replicas catch up", async || {
                self.nodes.values().all(|node| node.raft.status().applied >= applied)
            }),
        )
        .await;
        let summary = |node: &Node| {
            let status = node.raft.status();
            (status.id, status.role, status.last_log, status.applied, node.fatals.clone())
        };
        assert!(
            caught_up.is_ok(),
            "not all replicas have applied {applied:?}: {:?}",
            self.nodes.values().map(summary).collect::<Vec<_>>()
        );
        let statuses: Vec<_> = self.nodes.values().map(|node| node.raft.status()).collect();
        for status in &statuses {
            if status.applied == statuses[0].applied {
                assert_eq!(status.state_hash, statuses[0].state_hash, "replicas differ");
            }
        }
        let first = self.raft(leader).read(Clone::clone);
        for node in self.nodes.values() {
            node.raft.read(|state| assert!(*state == first, "replicas differ"));
        }
    }
}

pub async fn submit(raft: &Raft) -> JobId {
    submitted(&raft.propose(vec![submission()]).await.unwrap().outcomes)
}

fn submitted(outcomes: &[Outcome]) -> JobId {
    match outcomes[0].as_ref().unwrap()[0] {
        Event::JobSubmitted(id) => id,
        ref other => panic!("{other:?}"),
    }
}

pub fn submission() -> Command {
    Command::SubmitJob(Box::new(SubmitJob {
        preferred: Default::default(),
        fallback: None,
        spec: JobSpec::default(),
        user: UserName::from("someone"),
        key: IdempotencyKey::new(uuid::Uuid::new_v4().to_string()),
    }))
}

pub fn wipe(path: &Path) {
    std::fs::remove_dir_all(path).unwrap();
}
