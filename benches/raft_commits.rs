//! Measures Raft replication alone: three replicas in one process, with gRPC on loopback and real disks. Reports commits per
//! second, and the write gap after a leader failure or transfer.

mod common;

use std::{
    collections::BTreeMap,
    net::TcpListener,
    path::Path,
    process::ExitCode,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use clap::Parser;
use common::{
    Harness,
    latency::{Latencies, ms},
    table::{self, ResultTable},
};
use drigs_controller::raft::{Config, NodeId, Raft};
use drigs_core::{
    model::{IdempotencyKey, JobSpec, UserName},
    state::{Command, SubmitJob},
};
use tokio_stream::wrappers::TcpListenerStream;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

/// Measure commits per second and the write gap at leader changes
#[derive(Parser, Debug)]
struct Options {
    #[command(flatten)]
    harness: Harness,
    /// Duration of each load, in seconds [default: 5; 1 in a test]
    #[arg(long)]
    seconds: Option<u64>,
    /// Number of leader kills and transfers [default: 20; 1 in a test]
    #[arg(long)]
    rounds: Option<usize>,
}

const PROPOSERS: [usize; 2] = [1, 256];
const DEADLINE: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(1);
/// Bytes of environment padding that bring a submission to about 256 bytes.
const PADDING: usize = 150;

fn main() -> ExitCode {
    common::run(measure(Options::parse()))
}

async fn measure(options: Options) -> anyhow::Result<()> {
    let length = Duration::from_secs(options.seconds.unwrap_or(options.harness.pick(5, 1)));
    let rounds = options.rounds.unwrap_or(options.harness.pick(20, 1));
    let mut cluster = Cluster::start(options.harness.dir()).await?;

    table::print_machine(options.harness.dir())?;

    let mut commits =
        ResultTable::new(["proposers", "commits/s", "per log entry", "p50 ms", "p99 ms", "max ms"]);
    for proposers in PROPOSERS {
        commits.row(&proposers.to_string(), cluster.load(proposers, length).await?);
    }
    commits.print("Submissions committed by three replicas");

    let mut gaps = ResultTable::new(["the leader"].into_iter().chain(Latencies::HEADINGS));
    let mut killed = Vec::new();
    let mut handed = Vec::new();
    for _ in 0..rounds {
        killed.push(cluster.kill_leader().await?);
        handed.push(cluster.hand_over().await?);
    }
    gaps.row("dies", killed.into_iter().collect::<Latencies>().cells());
    gaps.row("hands over", handed.into_iter().collect::<Latencies>().cells());
    gaps.print("Time until the next commit");
    cluster.stop().await
}

struct Cluster {
    dir: tempfile::TempDir,
    listeners: BTreeMap<NodeId, TcpListener>,
    peers: BTreeMap<NodeId, String>,
    nodes: BTreeMap<NodeId, Node>,
}

struct Node {
    raft: Raft,
    stop: CancellationToken,
}

impl Cluster {
    async fn start(dir: &Path) -> anyhow::Result<Self> {
        std::fs::create_dir_all(dir)?;
        let mut cluster = Cluster {
            dir: tempfile::tempdir_in(dir)?,
            listeners: BTreeMap::new(),
            peers: BTreeMap::new(),
            nodes: BTreeMap::new(),
        };
        for id in 1..=3 {
            let listener = TcpListener::bind("127.0.0.1:0")?;
            listener.set_nonblocking(true)?;
            cluster.peers.insert(id, listener.local_addr()?.to_string());
            cluster.listeners.insert(id, listener);
        }
        for id in 1..=3 {
            cluster.start_node(id).await?;
        }
        cluster.leader().await?;
        Ok(cluster)
    }

    async fn start_node(&mut self, id: NodeId) -> anyhow::Result<()> {
        let data = self.dir.path().join(id.to_string());
        let raft = Raft::open(Config::new(id, data, self.peers.clone(), None)).await?;
        let listener = tokio::net::TcpListener::from_std(self.listeners[&id].try_clone()?)?;
        let server = tonic::transport::Server::builder()
            .tcp_nodelay(true)
            .add_routes(raft.peer_service())
            .serve_with_incoming(TcpListenerStream::new(listener));
        let stop = CancellationToken::new();
        let stopped = stop.clone();
        tokio::spawn(async move {
            // Drop the server without draining it, as in a crash.
            tokio::select! {
                _ = server => {}
                () = stopped.cancelled() => {}
            }
        });
        self.nodes.insert(id, Node { raft, stop });
        Ok(())
    }

    async fn leader(&self) -> anyhow::Result<NodeId> {
        let deadline = Instant::now() + DEADLINE;
        while Instant::now() < deadline {
            for (id, node) in &self.nodes {
                let leads = node.raft.leadership().borrow().is_me;
                if leads && node.raft.linearize().await.is_ok() {
                    return Ok(*id);
                }
            }
            tokio::time::sleep(PAUSE).await;
        }
        anyhow::bail!("no leader was elected")
    }

    /// Runs `proposers` closed-loop clients and returns a row of the result table.
    async fn load(&self, proposers: usize, length: Duration) -> anyhow::Result<[String; 5]> {
        let raft = self.nodes[&self.leader().await?].raft.clone();
        let stop = Arc::new(AtomicBool::new(false));
        let before = raft.status().last_log.unwrap_or(0);
        let started = Instant::now();
        let propose = |_| tokio::spawn(propose_until(raft.clone(), stop.clone()));
        let all: Vec<_> = (0..proposers).map(propose).collect();
        tokio::time::sleep(length).await;
        stop.store(true, Ordering::Relaxed);
        let mut took = Vec::new();
        for proposer in all {
            took.extend(proposer.await??);
        }
        let per_second = took.len() as f64 / started.elapsed().as_secs_f64();
        let entries = raft.status().last_log.unwrap_or(0) - before;
        let per_entry = took.len() as f64 / entries.max(1) as f64;
        let took: Latencies = took.into_iter().collect();
        Ok([
            format!("{per_second:.0}"),
            format!("{per_entry:.1}"),
            ms(took.median()),
            ms(took.p99()),
            ms(took.max()),
        ])
    }

    /// Kills the leader and returns the time until the next commit.
    async fn kill_leader(&mut self) -> anyhow::Result<Duration> {
        let old = self.leader().await?;
        self.wait_until_caught_up().await?;
        let dead = self.nodes.remove(&old).context("the leader is not running")?;
        let started = Instant::now();
        dead.stop.cancel();
        let shutdown = tokio::spawn(async move { dead.raft.shutdown().await });
        let gap = self.next_acknowledgement(started).await?;
        shutdown.await??;
        self.start_node(old).await?;
        self.wait_until_caught_up().await?;
        Ok(gap)
    }

    /// Transfers leadership and returns the time until the next commit.
    async fn hand_over(&self) -> anyhow::Result<Duration> {
        self.wait_until_caught_up().await?;
        let old = self.leader().await?;
        let started = Instant::now();
        self.nodes[&old].raft.transfer_leadership(None).await?;
        let gap = self.next_acknowledgement(started).await?;
        ensure!(self.leader().await? != old, "the leader did not change");
        Ok(gap)
    }

    async fn next_acknowledgement(&self, since: Instant) -> anyhow::Result<Duration> {
        while since.elapsed() < DEADLINE {
            for node in self.nodes.values() {
                let leads = node.raft.leadership().borrow().is_me;
                if leads && node.raft.propose(vec![submission()]).await.is_ok() {
                    return Ok(since.elapsed());
                }
            }
            tokio::time::sleep(PAUSE).await;
        }
        anyhow::bail!("no submission was committed in time")
    }

    /// Waits until every replica has caught up with the leader.
    async fn wait_until_caught_up(&self) -> anyhow::Result<()> {
        let last = self.nodes[&self.leader().await?].raft.status().applied;
        test_support::wait::try_wait_until_async("the replicas agree", DEADLINE, async || {
            self.nodes.values().all(|node| node.raft.status().applied >= last)
        })
        .await
    }

    async fn stop(self) -> anyhow::Result<()> {
        for node in self.nodes.into_values() {
            node.stop.cancel();
            node.raft.shutdown().await?;
        }
        Ok(())
    }
}

async fn propose_until(raft: Raft, stop: Arc<AtomicBool>) -> anyhow::Result<Vec<Duration>> {
    let mut took = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let started = Instant::now();
        let written = raft.propose(vec![submission()]).await?;
        ensure!(written.outcomes.iter().all(Result::is_ok), "a submission was rejected");
        took.push(started.elapsed());
    }
    Ok(took)
}

fn submission() -> Command {
    let env = BTreeMap::from([(String::from("PADDING"), "x".repeat(PADDING))]);
    Command::SubmitJob(Box::new(SubmitJob {
        preferred: Default::default(),
        fallback: None,
        spec: JobSpec { env, ..JobSpec::default() },
        user: UserName::from("bench"),
        key: IdempotencyKey::new(Uuid::new_v4().to_string()),
    }))
}
