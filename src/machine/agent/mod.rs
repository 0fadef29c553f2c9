//! The machine agent. Each round brings the daemons in line with the stored state, reports to the controllers, and stores their orders.
//! Starting needs no contact with the cluster, so all machines can boot at once.

pub mod backups;
pub mod controller;
mod daemons;
mod identity;
mod upgrade;

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context as _, bail};
use futures::future::join_all;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use self::{
    backups::Backups,
    daemons::Daemons,
    upgrade::{Upgrade, shorten},
};
use crate::{
    cluster::Cluster,
    launch::{self, Launch},
    layout::{Layout, Readers, link, load, load_if_present, save},
    records::{Controller, Settings, State, Status},
    service::Service,
    termination,
};
use drigs_client::api::machines::{MachineOrders, MachineReport, MachineView, Management};

struct Agent {
    layout: Layout,
    settings: Settings,
    state: State,
    management: Option<Management>,
    cluster: Cluster,
    daemons: Daemons,
    upgrade: Upgrade,
    backups: Backups,
    /// The errors of the last round.
    problems: Vec<String>,
    /// When the worker was last known to be connected.
    worker_seen_at: Instant,
}

const INTERVAL: Duration = Duration::from_secs(2);
/// The interval during the agent's first seconds, for which a command may be waiting.
const FIRST_INTERVAL: Duration = Duration::from_millis(500);
const FIRST_PERIOD: Duration = Duration::from_secs(15);
/// Time after which a disconnected worker is restarted with the current controllers' addresses.
const WORKER_TIMEOUT: Duration = Duration::from_secs(15);

/// Runs until a signal, until the settings are deleted, or until another program should take over.
pub async fn run(layout: Layout) -> anyhow::Result<()> {
    let (stop, started) = (termination()?, Instant::now());
    let _lock = layout.lock_for_agent()?.context("the machine agent is already running")?;
    let (mut agent, mut logged) = (Agent::load(layout.clone())?, None);
    stop.run_until_cancelled(agent.wait_until_unique()).await.transpose()?;
    while !stop.is_cancelled() && layout.settings().exists() {
        if link(&layout.agent_program(), &layout.program(&agent.state.program))? {
            info!("restarting with the new program");
            break;
        }
        let fault = agent.round().await;
        let is_starting = started.elapsed() < FIRST_PERIOD;
        if !is_starting && fault != logged {
            match &fault {
                Some(fault) => warn!(fault, "the machine does not work"),
                None => info!("the machine works again"),
            }
            logged = fault;
        }
        let pause = if is_starting { FIRST_INTERVAL } else { INTERVAL };
        stop.run_until_cancelled(sleep(pause)).await;
    }
    agent.daemons.release().await
}

/// Checks that this program can read the machine's files and report to its cluster.
pub async fn check(layout: Layout) -> anyhow::Result<()> {
    let mut agent = Agent::load(layout)?;
    let report = agent.report()?;
    let client = &agent.cluster.machines;
    client.on_any(|at| client.report(at, &report)).await?;
    println!("{}", upgrade::CHECK_PASSED);
    Ok(())
}

impl Agent {
    fn load(layout: Layout) -> anyhow::Result<Agent> {
        let (settings, state): (Settings, State) =
            (load(&layout.settings())?, load(&layout.state())?);
        Ok(Agent {
            management: load_if_present(&layout.management())?,
            cluster: Cluster::new(&layout, &settings, &state.members)?,
            daemons: Daemons::new(&layout, settings.foreground),
            upgrade: Upgrade::new(layout.clone()),
            backups: Backups::new(layout.clone()),
            problems: Vec::new(),
            worker_seen_at: Instant::now(),
            layout,
            settings,
            state,
        })
    }

    /// Waits for as long as the machine has another machine's identity.
    async fn wait_until_unique(&mut self) -> anyhow::Result<()> {
        let is_in_use = identity::is_in_use(&self.settings, &self.cluster).await;
        let conflict = || identity::conflict(&self.layout, is_in_use);
        conflict().inspect(|fault| warn!(fault, "the machine does not work"));
        while let Some(fault) = conflict()
            && let Some(settings) = load_if_present::<Settings>(&self.layout.settings())?
        {
            let status = Status {
                settings: settings.digest(),
                fault: Some(fault),
                is_failing: true,
                is_duplicate: true,
                ..Status::default()
            };
            save(&self.layout.status(), &status, Readers::Owner)?;
            sleep(FIRST_INTERVAL).await;
        }
        Ok(())
    }

    /// Returns why the machine does not work. No failed step keeps the later ones from running.
    async fn round(&mut self) -> Option<String> {
        let mut results =
            vec![self.reload(), self.renew(), self.run_controller().await, self.run_worker().await];
        let moved = controller::announce_address(&self.layout, &self.settings, self.state.clone());
        let moved = moved.await;
        let is_moving = moved.is_err();
        results.push(moved.and_then(|state| self.store(state)));
        let asked_at = Instant::now();
        let orders = self.exchange().await;
        let view = orders.as_ref().ok().and_then(|orders| orders.view.clone());
        let fault = self.daemons.failure().or_else(|| match (&orders, &view) {
            _ if is_moving => Some(String::from("its controller is moving")),
            (Err(error), _) => Some(format!("{error:#}")),
            (Ok(_), None) => Some(String::from("the cluster has no leader")),
            (Ok(_), Some(view)) => self.daemons.fault(view, asked_at),
        });
        results.push(self.check_address(view.as_ref()).await);
        let upgraded = self.upgrade.poll(&self.state, &self.daemons, fault.as_deref()).await;
        results.extend(upgraded.map(|state| self.store(state)));
        results.extend(orders.map(|orders| self.obey(orders)));
        results.extend([self.backups.poll().await, self.publish(view, fault.clone())]);
        let errors = results.into_iter().filter_map(Result::err).map(|error| format!("{error:#}"));
        let problems: Vec<String> = errors.chain(self.daemons.failure()).map(shorten).collect();
        for problem in problems.iter().filter(|it| !self.problems.contains(it)) {
            warn!(problem, "the machine has a problem");
        }
        self.problems = problems;
        fault
    }

    fn reload(&mut self) -> anyhow::Result<()> {
        let settings = load(&self.layout.settings())?;
        if settings != self.settings {
            self.cluster = Cluster::new(&self.layout, &settings, &self.state.members)?;
            self.settings = settings;
        }
        Ok(())
    }

    /// The state changes only once it is on disk.
    fn store(&mut self, state: State) -> anyhow::Result<()> {
        if state.members != self.state.members {
            self.cluster = Cluster::new(&self.layout, &self.settings, &state.members)?;
        }
        save(&self.layout.state(), &state, Readers::Owner)?;
        self.state = state;
        Ok(())
    }

    fn renew(&mut self) -> anyhow::Result<()> {
        let (Some(management), Some(endpoint)) = (&self.management, &self.settings.endpoint) else {
            return Ok(());
        };
        self.store(controller::renew(&self.layout, management, endpoint, self.state.clone())?)
    }

    /// An adopted controller can work at an address that a router forwards.
    async fn check_address(&self, view: Option<&MachineView>) -> anyhow::Result<()> {
        if let Some(own) = &self.settings.endpoint
            && !view.is_some_and(|it| it.controller_ready)
            && identity::has_address(own).await == Some(false)
        {
            bail!(
                "it no longer has the address {}; restore that, or run `drigs join --address NEW` there",
                own.host
            );
        }
        Ok(())
    }

    async fn run_controller(&mut self) -> anyhow::Result<()> {
        let (Some(management), Some(endpoint), Some(own)) =
            (&self.management, &self.settings.endpoint, &self.state.controller)
        else {
            self.daemons.run(Service::Controller, None).await?;
            return controller::retire(&self.layout);
        };
        controller::prepare(&self.layout)?;
        let mut env = management.controller_env.clone();
        env.extend(self.settings.controller_env.clone());
        env.retain(|_, value| !value.is_empty());
        let env = launch::controller_env(&self.layout, endpoint, own, env);
        let program = self.upgrade.tried_state(&self.state).controller_program;
        self.daemons
            .run(Service::Controller, Some(Launch { program, env, tools: Vec::new() }))
            .await
    }

    async fn run_worker(&mut self) -> anyhow::Result<()> {
        let env = launch::worker_env(&self.layout, &self.settings, &self.state.worker_join);
        let launch = Launch {
            program: self.upgrade.tried_state(&self.state).program,
            env,
            tools: launch::tools(&self.layout),
        };
        self.daemons.run(Service::Worker, (!self.settings.leaving).then_some(launch)).await
    }

    fn report(&mut self) -> anyhow::Result<MachineReport> {
        // The first controller chooses the id. A recovery changes it.
        if let Some(cluster_id) = controller::cluster_id(&self.layout)
            && self.state.controller.is_some()
        {
            self.state.cluster_id = cluster_id;
        }
        let Agent { settings, state, .. } = &self;
        anyhow::ensure!(!state.cluster_id.is_empty(), "the controller is starting");
        Ok(MachineReport {
            machine: settings.machine,
            name: settings.name.clone(),
            cluster_id: state.cluster_id.clone(),
            address: settings.endpoint.as_ref().map(|it| it.address()),
            controller: state.controller.as_ref().map(|it| it.id),
            leaving: settings.leaving,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            architecture: std::env::consts::ARCH.to_owned(),
            program: state.program.clone(),
            accepts_upgrades: settings.accepts_upgrades,
            upgrade: state.upgrade.clone(),
            backup_at: self.backups.newest(),
            problems: self.problems.iter().take(MachineReport::MAX_PROBLEMS).cloned().collect(),
        })
    }

    /// Reports to all members, so that a new leader knows the machines. If none leads, also tries every other known address.
    async fn exchange(&mut self) -> anyhow::Result<MachineOrders> {
        let report = self.report()?;
        let ask = |at: &String| self.cluster.machines.report(at.clone(), &report);
        let mut replies = join_all(self.state.members.iter().map(ask)).await;
        if !replies.iter().flatten().any(|it| it.is_leader) {
            let named = replies.iter().flatten().flat_map(|it| it.members.values());
            let mut others: BTreeSet<String> =
                named.chain(&self.state.candidates).chain(&self.settings.seeds).cloned().collect();
            others.retain(|it| !self.state.members.contains(it));
            replies.extend(join_all(others.iter().map(ask)).await);
        }
        let rank = |it: &&MachineOrders| {
            (it.is_leader, it.cluster_id == report.cluster_id, it.view.is_some())
        };
        if let Some(orders) = replies.iter().flatten().max_by_key(rank) {
            return Ok(orders.clone());
        }
        let causes: BTreeSet<String> =
            replies.into_iter().filter_map(|it| Some(it.err()?.message)).collect();
        bail!("cannot report to the cluster: {}", Vec::from_iter(causes).join("; "))
    }

    fn obey(&mut self, orders: MachineOrders) -> anyhow::Result<()> {
        if !orders.is_leader {
            return Ok(());
        }
        let mut state = State { cluster_id: orders.cluster_id, ..self.state.clone() };
        state.members = orders.members.values().cloned().collect();
        state.candidates.extend(orders.candidates);
        let worker = orders.view.and_then(|view| view.worker);
        if worker.as_ref().is_some_and(|it| it.heard_ms_ago.is_some()) {
            self.worker_seen_at = Instant::now();
        } else if self.worker_seen_at.elapsed() > WORKER_TIMEOUT {
            state.worker_join.clone_from(&state.members);
        }
        if orders.retire_controller {
            info!("stopping the controller, which is no longer a member");
            state.controller = None;
        } else if let (Some(id), Some(endpoint), None) =
            (orders.start_controller, &self.settings.endpoint, &state.controller)
        {
            info!(id, "starting a controller");
            controller::retire(&self.layout)?;
            let peers = orders.members.into_iter().chain([(id, endpoint.address())]).collect();
            state.controller = Some(Controller { id, peers });
        }
        self.store(state)?;
        if let Some(order) = orders.upgrade {
            self.upgrade.begin(order, &self.state, self.settings.accepts_upgrades, &self.cluster);
        }
        if let Some(management) = self.management.as_ref().filter(|_| orders.take_backups) {
            self.backups.begin_if_due(management.backup_every, &self.cluster);
        }
        // Running jobs may still use the program that started them.
        match worker {
            Some(worker) if worker.running == 0 => self.upgrade.delete_unused_programs(&self.state),
            Some(_) | None => Ok(()),
        }
    }

    fn publish(&self, view: Option<MachineView>, fault: Option<String>) -> anyhow::Result<()> {
        let worker = view.as_ref().and_then(|it| it.worker.as_ref());
        let is_refused = worker.is_some_and(|it| it.heard_ms_ago.is_none() && it.fault.is_some());
        let status = Status {
            settings: self.settings.digest(),
            role: view.as_ref().map(|it| it.role),
            has_controller: self.state.controller.is_some(),
            roles_settled: view.as_ref().is_some_and(|it| it.roles_settled),
            fault,
            is_failing: is_refused || self.daemons.failure().is_some(),
            is_duplicate: false,
            problems: view.map_or_else(|| self.problems.clone(), |it| it.report.problems),
        };
        save(&self.layout.status(), &status, Readers::Owner).map(drop)
    }
}
