//! How clients reach a lab: its credentials, and the controllers that a monitor finds on its machines.

use std::{
    collections::BTreeMap,
    env, fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use drigs_client::{
    api::{Api as _, ClusterView, Consistency},
    rpc::{
        client::{Client, ClientConfig},
        connector::Connector,
        tls::Tls,
    },
};
use drigs_core::model::JobId;
use test_writes::Cluster;
use tokio::task::JoinSet;

use super::{
    clock,
    logs::data_id,
    machine::{CHAOS, DRIGS, Machine, PATH, RECORD, SCRATCH, last_line},
};
use crate::{
    harness::{
        journal::Journal,
        process::describe,
        progress::Progress,
        target::Target,
        witness::{self, Behavior},
    },
    history::Node,
};

pub struct Access {
    journal: Journal,
    progress: Progress,
    connector: Connector,
    secret: String,
    known: Mutex<Known>,
}

#[derive(Default)]
struct Known {
    /// Each machine's address, and the data directory of its controller.
    machines: Vec<(String, PathBuf)>,
    /// The lineage that the record describes. Clients call no controller of another one.
    cluster_id: String,
    /// Whether the monitor records the controllers' health.
    is_recording: bool,
    /// The answers in the monitor's latest round.
    views: Vec<ClusterView>,
    /// The controllers of the lineage in the latest round in which any answered.
    controllers: Vec<(Node, String)>,
}

const WATCH_EVERY: Duration = Duration::from_secs(2);
const VIEW_TIMEOUT: Duration = Duration::from_secs(3);
const COMMAND_SECONDS: u32 = 30;
/// The clients of a lab are slow, so only their latest jobs can still be held or cancelled.
const KNOWN_JOBS: usize = 4;
/// Number of unfinished tasks above which clients pause their submissions.
const MAX_BACKLOG: u64 = 20;

impl Access {
    /// Takes the credentials of the machine that has created the lab.
    pub fn new(journal: Journal, first: &Machine) -> anyhow::Result<Access> {
        fs::copy(first.dir().join("ca.pem"), ca()).context("cannot copy the lab's CA")?;
        let secret = fs::read_to_string(first.dir().join("controller-config/secret"));
        let known = Known { controllers: vec![(1, first.address())], ..Known::default() };
        Ok(Access {
            journal,
            progress: Progress::new(KNOWN_JOBS),
            connector: Connector::Encrypted(Tls::for_client(ca())?),
            secret: secret.context("cannot read the lab's secret")?.trim().to_owned(),
            known: Mutex::new(known),
        })
    }

    pub fn set_machines<'a>(&self, machines: impl Iterator<Item = &'a Machine>) {
        let machines = machines.map(|it| (it.address(), it.controller_dir()));
        self.known().machines = machines.collect();
    }

    /// Makes the clients and the monitor follow this lineage.
    pub fn follow(&self, cluster_id: String) {
        self.known().cluster_id = cluster_id;
    }

    /// Starts or stops the recording of the controllers' health.
    pub fn record_health(&self, is_recording: bool) {
        self.known().is_recording = is_recording;
    }

    pub fn cluster_id(&self) -> String {
        self.known().cluster_id.clone()
    }

    /// Returns what each controller answered in the monitor's latest round, whatever its lineage.
    pub fn views(&self) -> Vec<ClusterView> {
        self.known().views.clone()
    }

    /// Returns the view of the leader, or else of the controller with the highest term.
    pub fn view(&self) -> anyhow::Result<ClusterView> {
        let known = self.known();
        let own = known.views.iter().filter(|it| it.cluster_id == known.cluster_id);
        let best = own.max_by_key(|it| (it.term, it.leader == Some(it.answered_by)));
        best.cloned().context("no controller answers")
    }

    /// Asks one controller, which answers itself.
    pub fn direct(&self, address: &str) -> anyhow::Result<Client> {
        let config = self.config(vec![address.to_owned()], VIEW_TIMEOUT);
        Ok(Client::forwarding(self.connector.clone(), config)?)
    }

    /// Polls every machine for a controller, until the run closes.
    pub async fn watch(self: Arc<Self>) {
        let mut clients: BTreeMap<String, Client> = BTreeMap::new();
        while !self.progress.is_closing() {
            let mut calls = JoinSet::new();
            let machines = self.known().machines.clone();
            for (address, _) in machines {
                let connect =
                    |address: &String| self.direct(address).expect("the address is valid");
                let client = clients.entry(address.clone()).or_insert_with_key(connect).clone();
                calls.spawn(async move { Some((client.cluster().await.ok()?, address)) });
            }
            let answers = calls.join_all().await.into_iter().flatten().collect();
            if let Some(address) = self.take_answers(answers)
                && let Ok(status) = clients[&address].status(Consistency::Stale).await
            {
                self.progress.limit_backlog(&status.tasks, MAX_BACKLOG);
            }
            tokio::time::sleep(WATCH_EVERY).await;
        }
    }

    /// Returns a `drigs` command with an admin's rights, which ends after `seconds`.
    pub fn command(&self, args: &[&str], seconds: u32) -> Command {
        let addresses: Vec<String> = self.controllers().into_iter().map(|it| it.1).collect();
        let mut command = Command::new("timeout");
        command.args([&seconds.to_string(), DRIGS]).args(args);
        command.current_dir(RECORD).stdin(Stdio::null()).env_clear();
        command.envs([("PATH", PATH), ("HOME", SCRATCH), ("USER", "root"), ("NO_COLOR", "1")]);
        command.env("DRIGS_CONTROLLERS", addresses.join(",")).env("DRIGS_TLS_CA", ca());
        command.env("DRIGS_TOKEN", &self.secret);
        command.envs(clock::VARIABLES.iter().filter_map(|name| Some((name, env::var_os(name)?))));
        command
    }

    /// Runs `drigs` on a machine, and so with its clock. Unlike the machine's login, the secret does not expire.
    pub fn run_on(&self, machine: &Machine, args: &[&str]) -> anyhow::Result<String> {
        let token = format!("DRIGS_TOKEN={}", self.secret);
        let controller = format!("DRIGS_CONTROLLERS={}", machine.address());
        let ca = format!("DRIGS_TLS_CA={}", ca().display());
        machine.run(&[&["env", &token, &controller, &ca, "drigs"], args].concat(), 8)
    }

    /// Describes a small lab, in which each machine has a controller.
    pub fn cluster(&self, worker: String, result: JobId) -> Cluster {
        let addresses = self.known().machines.iter().map(|it| it.0.clone()).collect();
        let config = self.config(addresses, Duration::from_secs(60));
        Cluster { connector: self.connector.clone(), config, worker, result, runs_jobs: true }
    }

    /// Runs [`Access::command`], and returns its stdout.
    pub fn run_for(&self, args: &[&str], seconds: u32) -> anyhow::Result<String> {
        let output = self.command(args, seconds).output().context("cannot run drigs")?;
        let (stderr, status) = (String::from_utf8_lossy(&output.stderr), describe(output.status));
        let name = args[..args.len().min(2)].join(" ");
        ensure!(output.status.success(), "`drigs {name}` {status}: {}", last_line(&stderr));
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Stores and records one round of the monitor. Returns the address of a controller of the lineage.
    fn take_answers(&self, mut answers: Vec<(ClusterView, String)>) -> Option<String> {
        let mut known = self.known();
        answers.retain(|(view, _)| !view.cluster_id.is_empty());
        known.views = answers.iter().map(|(view, _)| view.clone()).collect();
        answers.retain(|(view, _)| view.cluster_id == known.cluster_id);
        for (view, _) in answers.iter().filter(|_| known.is_recording) {
            self.journal.record_health(view);
        }
        let first = answers.first()?.1.clone();
        known.controllers = answers.into_iter().map(|(view, at)| (view.answered_by, at)).collect();
        Some(first)
    }

    fn config(&self, controllers: Vec<String>, deadline: Duration) -> ClientConfig {
        ClientConfig { controllers, token: Some(self.secret.clone()), deadline }
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Target for Access {
    fn journal(&self) -> &Journal {
        &self.journal
    }

    fn progress(&self) -> &Progress {
        &self.progress
    }

    fn controllers(&self) -> Vec<(Node, String)> {
        self.known().controllers.clone()
    }

    fn connect(&self, addresses: Vec<String>, deadline: Duration) -> anyhow::Result<Client> {
        Ok(Client::over(self.connector.clone(), self.config(addresses, deadline))?)
    }

    fn run_drigs(&self, args: &[&str]) -> anyhow::Result<String> {
        self.run_for(args, COMMAND_SECONDS)
    }

    fn witness(&self, behavior: Behavior) -> Vec<String> {
        witness::command(Path::new(CHAOS), Path::new(RECORD), self.journal.began, behavior)
    }

    fn data_dirs(&self) -> Vec<(u64, PathBuf)> {
        let identify = |(_, dir): (String, PathBuf)| Some((data_id(&dir).ok()?, dir));
        let machines = self.known().machines.clone();
        machines.into_iter().filter_map(identify).collect()
    }
}

fn ca() -> PathBuf {
    Path::new(SCRATCH).join("ca.pem")
}
