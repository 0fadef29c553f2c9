//! The machine agent. Each round brings the daemons in line with the stored state, reports to the controllers, and stores their orders.
//! Starting waits only [briefly](asking) for the cluster, so all machines can boot at once.

mod asking;
pub mod backups;
pub mod controller;
mod crashes;
mod daemons;
mod exchange;
mod identity;
mod ports;
mod problems;
mod upgrade;

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context as _, ensure};
use futures::future::join_all;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use self::{
    asking::Asking,
    backups::Backups,
    crashes::Starts,
    daemons::Daemons,
    exchange::{Exchange, Outcome},
    upgrade::{Upgrade, shorten},
};
use crate::{
    cluster::Cluster,
    job_dirs,
    launch::{self, Launch},
    layout::{Layout, Readers, link, load, load_if_present, remove, save, write},
    lineage, network, programs,
    records::{Controller, Env, Settings, State, Status},
    service::Service,
    set_aside::Inventory,
    termination,
};
use drigs_client::api::machines::{
    KnownLineage, MachineHealth, MachineOrders, MachineReport, MachineView, Management, PortStatus,
    files,
};
use drigs_core::level::{FEATURE_LEVEL, FLOOR, FLOOR_RELEASE};
use drigs_core::model::{
    Collect as _, Contender, Problem, ProblemKind,
    contest::{Reason, Work},
    revocations::Revocations,
};
use drigs_worker::agent::connection::identity::PINNED;
use drigs_worker::system::clock::wall_clock;

struct Agent {
    layout: Layout,
    settings: Settings,
    state: State,
    management: Option<Management>,
    cluster: Cluster,
    daemons: Daemons,
    upgrade: Upgrade,
    backups: Backups,
    exchange: Exchange,
    starts: Starts,
    asking: Asking,
    set_aside: Inventory,
    revocations: Revocations,
    /// The digest of the leader's revocations.
    leader_revocations: Option<u64>,
    /// The findings of the last round.
    problems: Vec<Problem>,
    /// Read together with the `problems`, which include its own.
    ports: Option<PortStatus>,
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
    agent.starts = Starts::add(&layout, &agent.state.program);
    stop.run_until_cancelled(agent.wait_until_unique()).await.transpose()?;
    agent.asking = Asking::begin(&layout, &agent.settings, &agent.state);
    agent.set_aside.update(&layout, None).await?;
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
    agent.daemons.release().await.and(remove(&layout.agent_starts()))
}

/// Checks that this program can read the machine's files and join its running cluster. Every agent runs this before a trial.
pub async fn check(layout: Layout) -> anyhow::Result<()> {
    let mut agent = Agent::load(layout)?;
    crate::tenancy::check_choice(&agent.settings)?;
    agent.pin_worker()?;
    let (report, client) = (agent.report()?, &agent.cluster.machines);
    let level = client.on_any(|at| client.report(at, &report)).await?.feature_level;
    // A leader with this program would stop serving in the middle of the upgrade, and its raise would prevent a rollback.
    ensure!(
        level >= FLOOR,
        "it needs a cluster at feature level {FLOOR}. Upgrade to DRIGS {FLOOR_RELEASE} first, without --max-feature-level; or stop all controllers, and run `sudo drigs join --program FILE` on each machine"
    );
    println!("{}", upgrade::CHECK_PASSED);
    Ok(())
}

/// Whether a worker with this stopped machine's identity reports to the cluster. False if the cluster does not answer.
pub async fn has_twin(layout: Layout) -> anyhow::Result<bool> {
    let mut agent = Agent::load(layout)?;
    let (report, client) = (agent.report()?, &agent.cluster.machines);
    let silence = async || {
        let replies = agent.state.members.iter().map(|at| client.report(at.clone(), &report));
        let replies = join_all(replies).await;
        replies
            .into_iter()
            .find_map(|it| it.ok()?.view?.worker?.heard_ms_ago)
            .map(Duration::from_millis)
    };
    Ok(identity::is_heard_again(silence).await)
}

impl Agent {
    fn load(layout: Layout) -> anyhow::Result<Agent> {
        let (settings, state): (Settings, State) =
            (load(&layout.settings())?, load(&layout.state())?);
        Ok(Agent {
            management: load_if_present(&layout.management())?,
            cluster: Cluster::new(&layout, &settings, &state.members)?,
            daemons: Daemons::new(&layout, settings.foreground)?,
            upgrade: Upgrade::new(layout.clone()),
            backups: Backups::new(layout.clone()),
            exchange: Exchange::default(),
            starts: Starts::default(),
            asking: Asking::default(),
            set_aside: Inventory::default(),
            revocations: Revocations::default(),
            leader_revocations: None,
            problems: Vec::new(),
            ports: ports::status(&layout, &settings, false),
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
        results.push(lineage::keep_revocations(&self.layout, &mut self.revocations));
        let asked_at = Instant::now();
        let orders = self.exchange().await;
        results.push(self.asking.update(&self.layout, orders.as_ref().ok()));
        let deletion = orders.as_ref().ok().and_then(|it| it.delete_set_aside.clone());
        results.push(self.set_aside.update(&self.layout, deletion).await);
        let view = orders.as_ref().ok().and_then(|orders| orders.view.clone());
        let fault = self.daemons.failure(None).or_else(|| match (&orders, &view) {
            _ if is_moving => {
                Some(format!("its controller is moving; {}", controller::MOVE_REMEDY))
            }
            (Err(error), _) => Some(format!("{error:#}")),
            (Ok(_), None) => Some(String::from("the cluster has no leader")),
            _ if self.asking.is_open() => {
                Some(String::from("it is asking the other machines whether the lab was rebuilt"))
            }
            (Ok(_), Some(view)) => self.daemons.fault(view, asked_at),
        });
        results.push(self.check_address(view.as_ref()).await);
        let is_ready = view.as_ref().is_some_and(|it| it.controller_ready);
        let upgraded =
            self.upgrade.poll(&self.state, &self.daemons, fault.as_deref(), is_ready).await;
        results.extend(upgraded.map(|state| self.store(state)));
        let crashes = self.crashes();
        results.push(self.end_probation(&crashes, view.is_some()).await);
        if let Ok(mut orders) = orders {
            results.push(self.remember(&mut orders));
            results.push(self.obey(orders).await);
        }
        results.extend([self.backups.poll().await, self.publish(view, fault.clone())]);
        let errors = results.into_iter().filter_map(Result::err).map(problems::of_error);
        let of_crash = |(service, cause)| {
            problems::of_crash(
                &self.layout,
                &self.state,
                service,
                cause,
                self.daemons.last_error(service),
                self.daemons.has_exited_damaged(service),
            )
        };
        let lasts = |(service, _): &(Service, String)| match service {
            Service::Machine => !self.starts.has_recovered(),
            Service::Controller | Service::Worker => !self.daemons.has_recovered(*service),
        };
        self.ports = ports::status(&self.layout, &self.settings, self.state.controller.is_some());
        let found = crashes
            .into_iter()
            .filter(lasts)
            .map(of_crash)
            .chain(errors)
            .chain(self.ports.iter().flat_map(|it| it.problems.clone()))
            .chain(lineage::problem(&self.layout, &self.settings.name));
        let found = problems::limit(found);
        for problem in found.iter().filter(|it| !self.problems.contains(it)) {
            warn!(%problem, "the machine has a problem");
        }
        self.problems = found;
        fault
    }

    fn crashes(&self) -> Vec<(Service, String)> {
        let own = (Service::Machine, self.daemons.keeps_exiting(Service::Machine));
        self.daemons.crashing().chain(self.starts.keeps_crashing().then_some(own)).collect()
    }

    async fn end_probation(
        &mut self,
        crashes: &[(Service, String)],
        has_leader: bool,
    ) -> anyhow::Result<()> {
        if let Some(state) = self.upgrade.roll_back(&self.state, crashes).await {
            return self.store(state);
        }
        if has_leader && let Some(state) = self.upgrade.pass(&self.state, &self.daemons).await {
            self.store(state)?;
            programs::commit(&self.layout, &self.state.program)?;
            info!(program = self.state.program, "committed the program");
        }
        Ok(())
    }

    fn reload(&mut self) -> anyhow::Result<()> {
        if self.management.is_none() {
            self.management = load_if_present(&self.layout.management())?;
        }
        let settings = load(&self.layout.settings())?;
        if settings != self.settings {
            self.cluster = Cluster::new(&self.layout, &settings, &self.state.members)?;
            self.settings = settings;
        }
        Ok(())
    }

    /// The state changes only once it is on disk.
    fn store(&mut self, state: State) -> anyhow::Result<()> {
        let state = State { commits_programs: true, ..state };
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
        let own = (self.settings.name.as_str(), endpoint);
        self.store(controller::renew(&self.layout, management, own, self.state.clone())?)
    }

    /// An adopted controller can work at an address that a router forwards.
    async fn check_address(&self, view: Option<&MachineView>) -> anyhow::Result<()> {
        if let Some(own) = &self.settings.endpoint
            && !view.is_some_and(|it| it.controller_ready)
            && identity::has_address(own).await == Some(false)
        {
            let cause = format!("it no longer has the address {}", own.host);
            let remedy = format!(
                "restore that, or run `drigs join --address NEW` there; {}",
                controller::MOVE_REMEDY
            );
            return Err(Problem::new(ProblemKind::Port, cause, remedy).into());
        }
        Ok(())
    }

    async fn run_controller(&mut self) -> anyhow::Result<()> {
        let (Some(endpoint), Some(own)) = (&self.settings.endpoint, &self.state.controller) else {
            let is_damaged = self.daemons.is_controller_damaged();
            self.daemons.run(Service::Controller, None).await?;
            return match is_damaged && self.layout.controller().exists() {
                true => lineage::set_damaged_aside(&self.layout),
                false => self.retire_controller(),
            };
        };
        let env = self.controller_settings().ok_or_else(|| {
            let cause = format!("{} is missing", self.layout.management().display());
            Problem::new(
                ProblemKind::Agent,
                cause,
                "copy it from another machine, or from a backup",
            )
        })?;
        controller::prepare(&self.layout)?;
        let env = launch::controller_env(&self.layout, endpoint, own, env);
        let program = self.upgrade.tried_state(&self.state).controller_program;
        self.daemons
            .run(Service::Controller, Some(Launch { program, env, tools: Vec::new() }))
            .await
    }

    /// Another cluster's data is left here if giving way was interrupted. The next retired controller must not replace it.
    fn retire_controller(&self) -> anyhow::Result<()> {
        let own = &self.state.cluster_id;
        match controller::cluster_id(&self.layout).is_some_and(|it| it != *own) {
            true => lineage::set_aside(&self.layout, &format!("cluster {own} went on")).map(drop),
            false => controller::retire(&self.layout),
        }
    }

    /// Returns the lab's variables for controllers, with this machine's changes. `None` if the machine lacks the lab's settings.
    fn controller_settings(&self) -> Option<Env> {
        let mut env = self.management.as_ref()?.controller_env.clone();
        env.extend(self.settings.controller_env.clone());
        env.retain(|_, value| !value.is_empty());
        Some(env)
    }

    fn pin_worker(&self) -> anyhow::Result<()> {
        let path = self.layout.worker().join(PINNED);
        if path.exists() { Ok(()) } else { write(&path, "", Readers::Owner) }
    }

    async fn run_worker(&mut self) -> anyhow::Result<()> {
        let prepared = self.pin_worker().and(job_dirs::prepare(&self.layout));
        if self.asking.is_open() && !self.settings.leaving {
            return prepared;
        }
        let env = launch::worker_env(&self.layout, &self.settings, &self.state.worker_join);
        let launch = Launch {
            program: self.upgrade.tried_state(&self.state).program,
            env,
            tools: launch::tools(&self.layout),
        };
        self.daemons
            .run(Service::Worker, (!self.settings.leaving).then_some(launch))
            .await
            .and(prepared)
    }

    fn report(&mut self) -> anyhow::Result<MachineReport> {
        // The first controller chooses the id. A recovery changes it.
        if let Some(cluster_id) = controller::cluster_id(&self.layout)
            && self.state.controller.is_some()
        {
            self.state.set_cluster(&cluster_id);
        }
        let Agent { settings, state, .. } = &self;
        anyhow::ensure!(!state.cluster_id.is_empty(), "the controller is starting");
        let digest = settings.endpoint.as_ref().map(|_| self.revocations.digest());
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
            problems: self.problems.iter().map(|it| shorten(it.to_string())).collect(),
            health: Some(MachineHealth {
                feature_level: FEATURE_LEVEL,
                controller_program: state.controller_program.clone(),
                on_probation: programs::is_on_probation(&self.layout, state),
                room: problems::room(&self.layout, &self.controller_settings().unwrap_or_default()),
                unreachable: self.exchange.unreachable(state),
                problems: self.problems.clone(),
                now: Some(wall_clock()),
                is_damaged: self.daemons.is_controller_damaged(),
                contenders: self.exchange.contenders.clone(),
                set_aside: self.set_aside.list(),
                former_clusters: state.former_clusters.clone(),
                http_port: self.ports.as_ref().map(|it| it.http_port),
                wants_hosts: network::needs_hosts(&self.layout, settings),
                revocations_digest: digest,
                revocations: digest
                    .filter(|_| digest != self.leader_revocations)
                    .map(|_| self.revocations.clone()),
            }),
        })
    }

    /// Returns the orders of the machine's lineage, after giving way to any that wins over it.
    async fn exchange(&mut self) -> anyhow::Result<MachineOrders> {
        let report = self.report()?;
        let known = Contender {
            lineage: lineage::known(&self.layout).of(&report.cluster_id),
            work: lineage::work(&self.layout)
                .filter(|it| it.writes.contains_key(&report.cluster_id)),
            now: exchange::at_origin(wall_clock()),
            ..Contender::default()
        };
        let Outcome { orders, winner, own, candidates } = self
            .exchange
            .run(&mut self.cluster.machines, &report, (&self.state, &self.settings.seeds), known)
            .await;
        self.state.candidates.extend(candidates);
        let Some(at) = winner else { return orders };
        self.give_way(at, &report, own).await?;
        anyhow::bail!("it is changing to the cluster that went on")
    }

    /// The winner is asked again after this controller has stopped, so two lineages can never both give way.
    async fn give_way(
        &mut self,
        at: String,
        report: &MachineReport,
        mut own: Contender,
    ) -> anyhow::Result<()> {
        self.stop_and_count(report, &mut own).await?;
        let client = &self.cluster.machines;
        // This report passes a choice on to the winner, for the machines that follow later.
        let mut report = report.clone();
        report.health.iter_mut().for_each(|it| it.contenders = vec![own.clone()]);
        let winner = exchange::ask_one(client, at, &report).await?;
        let id = &winner.cluster_id;
        let why = match exchange::wins(&winner, &own, &report).filter(|_| *id != report.cluster_id)
        {
            None => return Ok(()),
            Some(Reason::Chosen) => format!("an admin chose cluster {id}"),
            Some(_)
                if winner
                    .contender
                    .as_ref()
                    .is_none_or(|it| it.lineage.is_newer_than(&own.lineage)) =>
            {
                format!("the lab was rebuilt as cluster {id}")
            }
            Some(_) if own.lineage.is_unconfirmed => {
                format!("nobody confirmed that rebuild, and cluster {id} still worked")
            }
            Some(_) => format!("nobody used that rebuild, and cluster {id} has later work"),
        };
        self.exchange = Exchange::default();
        warn!(from = report.cluster_id, "changing the cluster, because {why}");
        let mut state = self.follow(&winner, BTreeMap::new())?;
        state.worker_join.clone_from(&state.members);
        // The state goes first, because an empty directory would start a new cluster.
        self.store(State { controller: None, ..state })?;
        lineage::set_aside(&self.layout, &why).map(drop)
    }

    /// Stops the controller, and gives `own` the writes that it has accepted until its end.
    async fn stop_and_count(
        &mut self,
        report: &MachineReport,
        own: &mut Contender,
    ) -> anyhow::Result<()> {
        let (file, mut report) = (self.layout.controller().join(files::FINAL_WORK), report.clone());
        remove(&file)?;
        // From this report, the controller learns of a choice that was sent to the winner.
        report.health.iter_mut().for_each(|it| it.contenders.clone_from(&self.exchange.contenders));
        let was_running = match report.address.clone().filter(|_| report.controller.is_some()) {
            Some(address) => self.cluster.machines.report(address, &report).await.is_ok(),
            None => false,
        };
        self.daemons.run(Service::Controller, None).await?;
        match load_if_present::<Work>(&file)? {
            // A follower can be behind its leader.
            Some(work) if work.writes.get(&report.cluster_id).copied() < own.own_writes() => {}
            None if !was_running => {}
            last => own.work = last,
        }
        Ok(())
    }

    /// Returns the state with what a leader says about its cluster. The `moved` addresses hold until the leader lists them.
    fn follow(
        &self,
        orders: &MachineOrders,
        mut moved: BTreeMap<u64, String>,
    ) -> anyhow::Result<State> {
        let mut state = self.state.clone();
        moved.retain(|id, to| orders.members.get(id).is_some_and(|at| at != to));
        match moved.is_empty() {
            true => remove(&self.layout.moved())?,
            false => save(&self.layout.moved(), &moved, self.layout.config_readers()).map(drop)?,
        }
        state.ids = orders.members.clone().into_iter().chain(moved).into_map();
        state.members = state.ids.values().cloned().collect();
        if state.set_cluster(&orders.cluster_id) {
            state.controllers.clear();
        }
        if let Some(Contender { lineage, .. }) = &orders.contender {
            lineage::store(&self.layout, &KnownLineage { current: lineage.clone(), next: None })?;
            (state.names, state.feature_level) = (orders.names.clone(), orders.feature_level);
            state.match_controllers();
        }
        Ok(state)
    }

    /// Stores what a later rebuild must know.
    fn remember(&mut self, orders: &mut MachineOrders) -> anyhow::Result<()> {
        if !orders.is_leader {
            return Ok(());
        }
        self.leader_revocations =
            Some(orders.revocations.as_ref().unwrap_or(&self.revocations).digest());
        if let Some(theirs) = orders.revocations.take() {
            self.revocations.merge(theirs.list);
            lineage::keep_revocations(&self.layout, &mut self.revocations)?;
        }
        let work = orders.contender.as_ref().and_then(|it| it.work.as_ref());
        work.map_or(Ok(()), |it| lineage::store_work(&self.layout, it))
    }

    async fn obey(&mut self, orders: MachineOrders) -> anyhow::Result<()> {
        if !orders.is_leader {
            return Ok(());
        }
        let mut state = self.follow(&orders, load(&self.layout.moved()).unwrap_or_default())?;
        if lineage::is_worker_elsewhere(&self.layout, &orders.cluster_id) {
            self.daemons.run(Service::Worker, None).await?;
            lineage::move_worker(&self.layout, &orders).await?;
        }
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
            self.retire_controller()?;
            let peers = state.ids.clone().into_iter().chain([(id, endpoint.address())]).into_map();
            state.controller = Some(Controller { id, peers });
        }
        self.store(state)?;
        network::store_hosts(&self.layout, &orders.hosts)?;
        if let Some(port) = orders.http_port {
            ports::move_http(&self.layout, port, &self.controller_settings().unwrap_or_default())?;
        }
        if let Some(order) = orders.upgrade {
            self.upgrade.begin(order, &self.state, self.settings.accepts_upgrades, &self.cluster);
        }
        match self.management.as_ref().filter(|_| orders.take_backups) {
            Some(management) => self.backups.begin_if_due(management.backup_every, &self.cluster),
            None => self.backups.hand_over(),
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
            is_failing: is_refused || self.daemons.failure(None).is_some(),
            is_duplicate: false,
            problems: match view {
                Some(view) => view.report.problems,
                None => self.problems.iter().map(Problem::to_string).collect(),
            },
        };
        save(&self.layout.status(), &status, Readers::Owner).map(drop)
    }
}
