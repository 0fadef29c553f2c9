//! State shared by the clients and nemeses of a run.

use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context as _, bail};
use drigs_client::{
    api::{Api as _, ClusterView, Consistency},
    rpc::client::Client,
};

use super::{
    cluster::Cluster,
    hosts::{Host, Hosts},
    journal::Journal,
    progress::Progress,
    target::Target,
    witness::{self, Behavior},
};
use crate::history::Node;

pub struct World {
    pub journal: Journal,
    pub cluster: Arc<Cluster>,
    pub hosts: Arc<Hosts>,
    /// A client for all controllers, with a long timeout.
    pub api: Client,
    /// One client per controller, whose calls are not forwarded.
    direct: BTreeMap<Host, Client>,
    pub progress: Progress,
    /// Held during a worker fault, and by a nemesis that must exclude worker faults.
    pub worker_faults: tokio::sync::Mutex<()>,
    /// Failures that the harness found, independently of the checkers.
    failures: Mutex<Vec<String>>,
    term: AtomicU64,
}

/// Time allowed for electing a leader on a busy machine.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(60);
/// Time allowed for the cluster to recover from a fault.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);
/// Number of log entries by which a healthy member may lag.
const MAX_LAG: u64 = 200;
const DIRECT_TIMEOUT: Duration = Duration::from_millis(800);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const KNOWN_JOBS: usize = 64;
/// Number of unfinished tasks above which clients pause their submissions.
const MAX_BACKLOG: u64 = 150;

impl World {
    /// # Errors
    /// Fails if a controller address is invalid.
    pub fn new(
        journal: Journal,
        cluster: Arc<Cluster>,
        hosts: Arc<Hosts>,
    ) -> anyhow::Result<World> {
        let controllers: Vec<Host> = cluster.controllers().collect();
        let api = cluster.client(&controllers, Duration::from_secs(20))?;
        let direct =
            controllers.iter().map(|host| Ok((*host, cluster.direct(*host, DIRECT_TIMEOUT)?)));
        Ok(World {
            direct: direct.collect::<anyhow::Result<_>>()?,
            journal,
            cluster,
            hosts,
            api,
            progress: Progress::new(KNOWN_JOBS),
            worker_faults: tokio::sync::Mutex::default(),
            failures: Mutex::default(),
            term: AtomicU64::new(0),
        })
    }

    /// Returns the cluster status as the controller on `host` sees it.
    pub async fn view(&self, host: Host) -> Option<ClusterView> {
        self.direct[&host].cluster().await.ok()
    }

    /// Returns the leader's host. If several controllers claim to lead, the highest term wins.
    ///
    /// # Errors
    /// Fails if no leader appears in time.
    pub async fn leader(&self) -> anyhow::Result<Host> {
        let deadline = Instant::now() + ELECTION_TIMEOUT;
        loop {
            let mut leaders = Vec::new();
            for host in self.cluster.controllers() {
                if let Some(view) = self.view(host).await
                    && view.leader == Some(view.answered_by)
                {
                    leaders.push((view.term, host));
                }
            }
            if let Some((_, host)) = leaders.into_iter().max() {
                return Ok(host);
            }
            if Instant::now() > deadline {
                bail!("the cluster has no leader");
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until all controllers are voters, follow one leader, and have caught up.
    ///
    /// # Errors
    /// Fails if the cluster does not recover in time.
    pub async fn wait_until_healthy(&self) -> anyhow::Result<()> {
        for host in self.cluster.controllers() {
            self.wait_until_applied(host).await?;
        }
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        loop {
            let problem = match self.health_problem().await {
                None => return Ok(()),
                Some(problem) => problem,
            };
            if Instant::now() > deadline {
                bail!("the cluster did not recover within {RECOVERY_TIMEOUT:?}: {problem}");
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until the controller on `host` has applied its log. A run keeps the whole log, so a new member needs longer the later
    /// it joins. The timeout therefore counts from the last time that the backlog shrank.
    async fn wait_until_applied(&self, host: Host) -> anyhow::Result<()> {
        let (mut smallest, mut deadline) = (u64::MAX, Instant::now() + RECOVERY_TIMEOUT);
        loop {
            match self.backlog(host).await {
                Some(entries) if entries < MAX_LAG => return Ok(()),
                Some(entries) if entries < smallest => {
                    (smallest, deadline) = (entries, Instant::now() + RECOVERY_TIMEOUT);
                }
                None if Instant::now() > deadline => {
                    let problem = self.health_problem().await.unwrap_or_default();
                    bail!("{host:?} did not recover within {RECOVERY_TIMEOUT:?}: {problem}")
                }
                Some(_) if Instant::now() > deadline => {
                    bail!(
                        "{host:?} has not reduced its backlog of {smallest} log entries in {RECOVERY_TIMEOUT:?}"
                    )
                }
                _ => {}
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns how many entries the controller on `host` has yet to apply. The leader is asked, because a controller with a large
    /// backlog answers its probes at once, but a client only after a timeout.
    async fn backlog(&self, host: Host) -> Option<u64> {
        let view = self.view(self.leader().await.ok()?).await?;
        let member = view.members.iter().find(|it| it.id == self.cluster.id(host))?;
        Some(view.last_log?.saturating_sub(member.applied?))
    }

    async fn health_problem(&self) -> Option<String> {
        let mut leader = None;
        for host in self.cluster.controllers() {
            let Some(view) = self.view(host).await else {
                return Some(format!("{host:?} does not answer"));
            };
            if view.leader.is_none() || *leader.get_or_insert(view.leader) != view.leader {
                return Some(format!("{host:?} follows {:?}", view.leader));
            }
            if view.leader != Some(view.answered_by) {
                continue;
            }
            for id in self.cluster.controllers().map(|host| self.cluster.id(host)) {
                let Some(member) = view.members.iter().find(|member| member.id == id) else {
                    return Some(format!("controller {id} is not a member"));
                };
                if member.role == "LEARNER" || !member.has_caught_up(MAX_LAG) {
                    return Some(format!("controller {id} lags: {member:?}"));
                }
            }
        }
        None
    }

    /// Polls every controller's health, and restarts processes that exit unexpectedly.
    pub async fn watch(self: Arc<Self>, every: Duration) {
        while !self.progress.is_closing() {
            for host in self.cluster.controllers() {
                if let Some(view) = self.view(host).await {
                    self.record_health(&view);
                    self.check_backlog(host).await;
                }
            }
            if let Err(error) = self.cluster.restart_crashed() {
                self.fail(format!("cannot restart a process: {error:#}"));
            }
            tokio::time::sleep(every).await;
        }
    }

    /// Returns the highest term that any controller has reported.
    pub fn term(&self) -> u64 {
        self.term.load(Ordering::Relaxed)
    }

    /// Records a controller's role, term, applied index and state hash.
    pub fn record_health(&self, view: &ClusterView) {
        self.term.fetch_max(view.term, Ordering::Relaxed);
        self.journal.record_health(view);
    }

    async fn check_backlog(&self, host: Host) {
        if let Ok(status) = self.direct[&host].status(Consistency::Stale).await {
            self.progress.limit_backlog(&status.tasks, MAX_BACKLOG);
        }
    }

    pub fn fail(&self, message: String) {
        eprintln!("chaos: {message}");
        self.failures.lock().unwrap_or_else(PoisonError::into_inner).push(message);
    }

    /// Records a failure and ends fault injection.
    pub fn abort(&self, message: String) {
        self.fail(message);
        self.progress.finished.store(true, Ordering::Relaxed);
    }

    /// Returns all failures, including unexpected process exits.
    pub fn failures(&self) -> Vec<String> {
        let mut all = self.failures.lock().unwrap_or_else(PoisonError::into_inner).clone();
        all.extend(self.cluster.unexpected().iter().cloned());
        all
    }

    /// Resumes or restarts the processes on `hosts`, whatever state a fault left them in.
    ///
    /// # Errors
    /// Fails if a process does not start.
    pub fn recover(&self, hosts: impl Iterator<Item = Host>) -> anyhow::Result<()> {
        for host in hosts {
            // SIGCONT is harmless if the process is running or has exited.
            let _ = self.cluster.signal(host, rustix::process::Signal::CONT);
            self.cluster.recover(host).with_context(|| format!("{host:?}"))?;
        }
        Ok(())
    }
}

impl Target for World {
    fn journal(&self) -> &Journal {
        &self.journal
    }

    fn progress(&self) -> &Progress {
        &self.progress
    }

    fn controllers(&self) -> Vec<(Node, String)> {
        let cluster = &self.cluster;
        cluster.controllers().map(|host| (cluster.id(host), cluster.address(host))).collect()
    }

    fn connect(&self, addresses: Vec<String>, deadline: Duration) -> anyhow::Result<Client> {
        Ok(Client::new(self.cluster.client_config(addresses, deadline))?)
    }

    fn run_drigs(&self, args: &[&str]) -> anyhow::Result<String> {
        self.cluster.run_drigs(args)
    }

    fn witness(&self, behavior: Behavior) -> Vec<String> {
        let paths = &self.cluster.paths;
        witness::command(&paths.chaos, &paths.dir, self.journal.began, behavior)
    }

    fn data_dirs(&self) -> Vec<(u64, PathBuf)> {
        let cluster = &self.cluster;
        cluster.controllers().map(|host| (cluster.id(host), cluster.data_dir(host))).collect()
    }
}
