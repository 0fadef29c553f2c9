//! Test harness that runs several replicas in one process, over real gRPC on loopback.

use std::{
    collections::BTreeMap,
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

use tempfile::TempDir;
use tokio::{
    net::{TcpListener, TcpSocket},
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;

use crate::raft::{Config, Fatal, NodeId, OpenError, ProposeError, Raft};
use drigs_client::rpc::server::connection;
use drigs_core::model::{IdempotencyKey, JobId, JobSpec, UserName};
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
    listeners: BTreeMap<NodeId, std::net::TcpListener>,
    pub nodes: BTreeMap<NodeId, Node>,
    pub tune: fn(&mut Config),
}

/// Configures a checkpoint and log compaction every few entries.
pub fn short_log(config: &mut Config) {
    config.checkpoint_every = 20;
    config.keep_entries = 5;
    config.longest_log = 60;
}

pub const DEADLINE: Duration = Duration::from_secs(180);

impl Cluster {
    /// Reserves addresses for controllers 1 to `size`, and starts none.
    pub fn new(size: u64) -> Self {
        let mut cluster = Cluster {
            dir: tempfile::tempdir().unwrap(),
            peers: BTreeMap::new(),
            listeners: BTreeMap::new(),
            nodes: BTreeMap::new(),
            tune: |_| (),
        };
        for id in 1..=size {
            let address = cluster.reserve(id);
            cluster.peers.insert(id, address);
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

    pub fn reserve(&mut self, id: NodeId) -> String {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        self.listeners.insert(id, listener);
        address
    }

    /// Starts listening for controller `id` on an already bound socket.
    pub fn listen(&mut self, id: NodeId, socket: TcpSocket) {
        let listener = socket.listen(16).unwrap().into_std().unwrap();
        self.listeners.insert(id, listener);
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
        // These timeouts tolerate a machine that runs many tests in parallel.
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
        let address = self.reserve(id);
        self.peers.insert(id, address.clone());
        self.start(id).await;
        address
    }

    pub async fn try_start(&mut self, id: NodeId) -> Result<(), OpenError> {
        let fatals = Arc::default();
        let raft = Raft::open(self.config(id, &fatals)).await?;
        let listener = TcpListener::from_std(self.listeners[&id].try_clone().unwrap()).unwrap();
        let stop = CancellationToken::new();
        let (never, closed) = (std::future::pending(), CancellationToken::new());
        let connections =
            connection::accept(listener, None, false, DEADLINE, never, closed, stop.clone());
        let server = tonic::transport::Server::builder()
            .add_routes(raft.peer_service())
            .serve_with_incoming(connections);
        let stopped = stop.clone();
        tokio::spawn(async move {
            // Drop the server without draining its connections, to simulate a crash.
            tokio::select! {
                served = server => served.unwrap(),
                () = stopped.cancelled() => {}
            }
        });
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
        let deadline = Instant::now() + DEADLINE;
        loop {
            for (id, node) in &self.nodes {
                let leads = node.raft.leadership().borrow().is_me;
                if leads && node.raft.linearize().await.is_ok() {
                    return *id;
                }
            }
            assert!(Instant::now() < deadline, "no leader was elected");
            sleep(Duration::from_millis(5)).await;
        }
    }

    /// Adds a learner and promotes it, as `drigs cluster add` does.
    pub async fn add(&self, id: NodeId, address: &str) {
        let deadline = Instant::now() + DEADLINE;
        loop {
            let leader = self.leader().await;
            let raft = self.raft(leader);
            let added = raft.add_learner(id, address.to_owned()).await;
            match added.and(raft.promote(id).await) {
                Ok(()) => return,
                Err(reason) => assert!(Instant::now() < deadline, "controller {id}: {reason}"),
            }
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Waits for the first fatal error of controller `id`.
    pub async fn await_fatal(&self, id: NodeId) -> Fatal {
        let fatals = &self.nodes[&id].fatals;
        eventually("a fatal error is reported", || !fatals.lock().unwrap().is_empty()).await;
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
        let deadline = Instant::now() + DEADLINE;
        loop {
            // No quorum check is needed, because the proposal itself fails without one.
            let Some(leader) = self.nodes.values().find(|it| it.raft.leadership().borrow().is_me)
            else {
                assert!(Instant::now() < deadline, "no leader was elected");
                sleep(Duration::from_millis(5)).await;
                continue;
            };
            match leader.raft.propose(vec![submission.clone()]).await {
                Ok(written) => return submitted(&written.outcomes),
                Err(ProposeError::NotLeader { .. } | ProposeError::Unknown) => {}
                Err(error) => panic!("{error}"),
            }
        }
    }

    /// Waits until all replicas have caught up, and asserts that their states are equal.
    pub async fn converge(&self) {
        let leader = self.leader().await;
        let applied = self.raft(leader).status().applied;
        let deadline = Instant::now() + DEADLINE;
        while self.nodes.values().any(|node| node.raft.status().applied < applied) {
            let summary = |node: &Node| {
                let status = node.raft.status();
                (status.id, status.role, status.last_log, status.applied, node.fatals.clone())
            };
            assert!(
                Instant::now() < deadline,
                "not all replicas have applied {applied:?}: {:?}",
                self.nodes.values().map(summary).collect::<Vec<_>>()
            );
            sleep(Duration::from_millis(5)).await;
        }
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
        spec: JobSpec::default(),
        user: UserName::from("someone"),
        key: IdempotencyKey::new(uuid::Uuid::new_v4().to_string()),
    }))
}

pub async fn eventually(what: &str, holds: impl Fn() -> bool) {
    let deadline = Instant::now() + DEADLINE;
    while !holds() {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        sleep(Duration::from_millis(5)).await;
    }
}

pub fn wipe(path: &Path) {
    std::fs::remove_dir_all(path).unwrap();
}
