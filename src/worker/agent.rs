//! The agent: between what the leader orders and what the supervisor runs. It may die at any moment; all that it must
//! not forget is on the disk.

mod cleaning;
mod entry;
mod health;
mod session_end;
mod startup;
mod tails;
mod tenants;
mod termination;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use anyhow::Context as _;
use futures::{FutureExt, StreamExt};
use tokio::{
    task::JoinHandle,
    time::{Instant, MissedTickBehavior},
};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};
use uuid::Uuid;

use self::{
    entry::Entry,
    health::Unwell,
    session_end::Over,
    startup::{ensure_idle, find_cgroups, restore_limits},
    tails::TailLimiter,
    termination::{Leaving, Notices},
};
use crate::model::{
    Assignment, AssignmentStamp, Assignments, AttemptId, AttemptReport, Backend, EndReason, Ending,
    LostAfter, Millis, Phase, StopReason,
    lineage::{Relation, relation},
};
use crate::rpc::{
    hub_client::Session,
    session::{ControllerMessage, Hello, RegisterWorker, Report, Welcome, WorkerMessage},
};
use crate::worker::{
    account::{Accounts, Refusal},
    attempt_dir::{self, Ended, Exit, Held, Intent},
    cgroup::{self, Groups},
    clock::{self, BootTime},
    config::Config,
    contact::Contact,
    credential::Credential,
    driver::{
        self, Limits, Work,
        checkpoints::Checkpoints,
        docker,
        gang::{Gang, obstacle},
    },
    gpu::{GpuSnapshot, Gpus, ReportedGpus},
    identity::Identity,
    link::{ControllerPicker, Joined, Link},
    logs,
    reconcile::{self, Action, Capacity, StopCause},
    supervisor::{Event, Events, Supervisor},
};

/// Everything the agent knows. What it runs is `attempts`; what it should run is `orders`.
pub struct Agent {
    config: Config,
    credential: Credential,
    identity: Identity,
    incarnation: Uuid,
    supervisor: Supervisor,
    contact: Contact,
    attempts: BTreeMap<AttemptId, Entry>,
    orders: Vec<Assignment>,
    /// Whether they came in this session.
    ordered: bool,
    /// How long a stop for lost contact may take: the controllers wait only so much longer.
    stop_part: Millis,
    /// By which others reach this machine.
    own_address: Option<IpAddr>,
    docker: docker::Monitor,
    groups: Arc<Groups>,
    accounts: Accounts,
    /// Something is not yet reported.
    dirty: bool,
    /// After starts that failed for want of something of its own.
    unwell: Option<Unwell>,
    notices: Notices,
    leaving: Option<Leaving>,
    gpus: Gpus,
    /// Since when somebody has VRAM whose job does not live here.
    leftovers_since: Option<BootTime>,
    sweeper: Option<JoinHandle<()>>,
    tails: TailLimiter,
}

/// The controllers may have answered fewer reports than these; then the next one waits and carries more.
const MAX_UNANSWERED: usize = 2;
/// How long reports wait for each other while there is other work to do.
const COALESCED: Duration = Duration::from_millis(40);
/// Reports per worker's part of the lease, when nothing changes.
const REPORTS_PER_LEASE: u32 = 8;
/// A session that answers nothing for this part of a lease is dead.
const TIMEOUT_PER_LEASE: u32 = 2;
/// A refusal that time may heal is taken for final after this.
const REFUSALS_DEADLINE: Duration = Duration::from_secs(45);
/// How often old output is looked through.
const PRUNE_EVERY: Duration = Duration::from_secs(60);

/// Runs a worker until `shutdown`. What it runs goes on without it.
///
/// # Errors
/// When it cannot start, or the controllers refuse it for good.
pub async fn run(config: Config, shutdown: CancellationToken) -> anyhow::Result<()> {
    let (supervisor, mut events, found) = Supervisor::open(&config.data_dir)
        .await
        .with_context(|| format!("cannot use the data directory {}", config.data_dir.display()))?;
    let boot_id = clock::boot_id().context("cannot read the kernel's boot id")?;
    let root = supervisor.dir().root().to_owned();
    if !Identity::exists(&root) {
        ensure_idle(root.clone(), &found).await?;
    }
    let identity = Identity::load(&root, &boot_id)?;
    let (token, ways) = (config.token.clone(), config.ways.clone());
    let credential = Credential::load(&root, identity.uuid, token, ways)?;
    let contact =
        Contact::open(supervisor.dir(), &boot_id).context("cannot write the contact file")?;
    let root = supervisor.dir().root();
    let gpus = Gpus::open(&config.gpus, config.vram_guard, root, identity.uuid, &boot_id).await?;
    info!(name = %config.name, uuid = %identity.uuid, epoch = %identity.epoch, found = found.len(), "worker starting");
    let has_gpus = config.gpus.is_real();
    let docker = docker::Monitor::start(has_gpus).await;
    let notices = Notices::open(&config).context("cannot listen for signals")?;
    let groups = find_cgroups(&supervisor, config.limits).await;
    restore_limits(&found);
    let run_as = config.run_as.clone();
    tokio::task::spawn_blocking(move || super::logind::warn_about_remove_ipc(&run_as)).await?;
    let accounts = Accounts::new(config.name.clone(), config.run_as.clone());
    let mut agent = Agent {
        attempts: found
            .iter()
            .map(|found| (found.attempt, Entry::adopt(found, identity.epoch)))
            .collect(),
        config,
        credential,
        identity,
        incarnation: Uuid::new_v4(),
        supervisor,
        contact,
        orders: Vec::new(),
        ordered: false,
        stop_part: Millis(0),
        own_address: None,
        docker,
        groups,
        accounts,
        dirty: true,
        unwell: None,
        notices,
        leaving: None,
        gpus,
        leftovers_since: None,
        sweeper: None,
        tails: TailLimiter::default(),
    };
    agent.spare_tails();
    let result = agent.serve(&mut events, &shutdown).await;
    if agent.attempts.values().all(|entry| entry.outcome.is_some()) {
        cgroup::clear(agent.supervisor.dir().root());
    }
    agent.supervisor.close().await;
    result
}

fn end_reason(reason: StopReason) -> EndReason {
    match reason {
        StopReason::User => EndReason::User,
        StopReason::Preempted | StopReason::Requeue => EndReason::Preempted,
        StopReason::GangFailed => EndReason::GangFailed,
    }
}

impl Agent {
    async fn serve(
        &mut self,
        events: &mut Events,
        shutdown: &CancellationToken,
    ) -> anyhow::Result<()> {
        let mut way = ControllerPicker::new(self.config.join.clone());
        let mut refused_since: Option<Instant> = None;
        let mut leaderless = false;
        // What keeps this worker out, by controller: said once, and again when it changes.
        let mut told: BTreeMap<String, String> = BTreeMap::new();
        while !self.has_left() {
            let controller = way.next(&self.identity.controllers);
            let gpus = ReportedGpus::new(self.offered_gpus());
            let link = Link::new(
                controller.clone(),
                self.identity.controllers.clone(),
                self.credential.clone(),
                self.config.address,
                self.hello(gpus.first()),
            );
            let dialled = tokio::select! {
                dialled = self.meanwhile(events, link.dial()) => dialled,
                () = shutdown.cancelled() => return Ok(()),
            };
            let over = match dialled {
                Ok((session, welcome)) => {
                    refused_since = None;
                    leaderless = false;
                    told.clear();
                    way.connected();
                    self.attend(events, session, welcome, gpus, shutdown).await
                }
                Err(over) => over.into(),
            };
            match over {
                Over::Shutdown => return Ok(()),
                Over::Outdated => way.redirect(Some(controller)),
                Over::Elsewhere(leader) => {
                    // Said once: while a cluster is founded, or elects, every controller says so again and again.
                    if leader.is_none() && !std::mem::replace(&mut leaderless, true) {
                        info!("the cluster has no leader yet; retrying");
                    }
                    way.redirect(leader);
                }
                Over::Broken(why) => {
                    if told.get(&controller) != Some(&why) {
                        warn!(controller, why, "no session with a controller; retrying");
                        told.insert(controller, why);
                    }
                    way.failed();
                }
                Over::Refused { reason, retry } => {
                    let since = *refused_since.get_or_insert_with(Instant::now);
                    if !retry || since.elapsed() > REFUSALS_DEADLINE {
                        anyhow::bail!("the controllers rejected this worker: {reason}");
                    }
                    if told.get(&controller) != Some(&reason) {
                        warn!(controller, reason, "registration rejected temporarily; retrying");
                        told.insert(controller, reason);
                    }
                    way.failed();
                }
            }
            let pause = tokio::time::sleep(way.backoff());
            tokio::select! {
                () = self.meanwhile(events, pause) => {}
                () = shutdown.cancelled() => return Ok(()),
            }
        }
        Ok(())
    }

    /// Goes on noticing what happens here while `work` is under way.
    async fn meanwhile<T>(&mut self, events: &mut Events, work: impl Future<Output = T>) -> T {
        tokio::pin!(work);
        loop {
            tokio::select! {
                done = &mut work => return done,
                Some(event) = events.next() => self.take_event(event),
                () = self.gpus.changed() => self.guard_vram().await,
                left = self.notices.next() => self.leave(left).await,
            }
        }
    }

    fn backends(&self) -> BTreeSet<Backend> {
        let docker = self.docker.current().map(|_| Backend::Docker);
        [Backend::Native, Backend::Distributed].into_iter().chain(docker).collect()
    }

    fn hello(&self, seen: &GpuSnapshot) -> Hello {
        let config = &self.config;
        let identity = &self.identity;
        Hello {
            registration: RegisterWorker {
                uuid: identity.uuid,
                name: config.name.clone(),
                epoch: identity.epoch,
                // Known once a controller is reached.
                address: String::new(),
                version: env!("CARGO_PKG_VERSION").to_owned(),
                cpus: config.cpus,
                memory: config.memory,
                gpus: seen.gpus.clone(),
                labels: config.labels.clone(),
                backends: self.backends(),
                ephemeral: config.ephemeral,
                lease: None,
                topology: config.topology.as_ref().or(seen.topology.as_ref()).cloned(),
                leaves_at: config.leaves_at,
            },
            incarnation: self.incarnation,
            cluster_id: identity.cluster_id.clone(),
            owed: self.reports().filter(|report| report.epoch < identity.epoch).collect(),
            clock: clock::wall_clock().0,
        }
    }

    /// One session with a leader.
    async fn attend(
        &mut self,
        events: &mut Events,
        session: Joined,
        welcome: Welcome,
        mut gpus: ReportedGpus,
        shutdown: &CancellationToken,
    ) -> Over {
        let Session { outbound, mut inbound } = session.stream;
        let hub = session.hub;
        self.own_address = Some(session.own_address);
        info!(worker = %welcome.worker, cluster = welcome.cluster_id, term = welcome.term, "joined the cluster");
        // Nobody is obeyed before it is noted down whom: what cannot be written yet is tried again with the next session.
        if let Err(error) = self.join(&welcome) {
            return Over::Broken(format!("{error:#}"));
        }
        self.note_controllers(welcome.controllers);
        self.ordered = false;
        // The worker's part is half of a lease, the stop's a quarter.
        self.stop_part = Millis(welcome.lease.0 / 2);
        let lease = welcome.lease.to_duration();
        let mut tick = tokio::time::interval(lease / REPORTS_PER_LEASE);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut prune = tokio::time::interval(PRUNE_EVERY);
        let mut unanswered: VecDeque<(u64, BootTime)> = VecDeque::new();
        let mut number = 0;
        let mut heard = Instant::now();
        let mut reported = Instant::now();
        self.dirty = true;
        loop {
            let may_report = self.dirty && unanswered.len() < MAX_UNANSWERED;
            let next_report = reported + self.timeout();
            if may_report && Instant::now() >= next_report {
                number += 1;
                reported = Instant::now();
                unanswered.push_back((number, BootTime::now()));
                let seen = self.offered_gpus();
                let report = Report {
                    number,
                    attempts: self.reports().collect(),
                    gpus: gpus.update(&seen.gpus),
                    settled: self.is_settled(),
                    unwell: self.obstacle(),
                    leaving: self.leaving.is_some(),
                    usage: self.gpus.usage(),
                    gpu_trouble: seen.trouble,
                    confinement: Some(self.groups.confinement()),
                };
                self.dirty = false;
                if outbound.send(WorkerMessage::Report(report)).await.is_err() {
                    return Over::Broken(String::from(
                        "the connection to the controller was closed",
                    ));
                }
            }
            tokio::select! {
                () = shutdown.cancelled() => return Over::Shutdown,
                message = inbound.next() => {
                    heard = Instant::now();
                    match message {
                        Some(Ok(ControllerMessage::Orders { answers, orders })) => {
                            let taken = self.take_orders(answers, orders, &mut unanswered).await;
                            if let Err(error) = taken {
                                return Over::Broken(format!("{error:#}"));
                            }
                        }
                        Some(Ok(ControllerMessage::OpenLog { stream, request })) => {
                            logs::send(self.supervisor.dir().clone(), hub.clone(), stream, request);
                        }
                        Some(Ok(ControllerMessage::Redirect { leader })) => return Over::Elsewhere(leader),
                        Some(Ok(ControllerMessage::Refused { reason, retry })) => return Over::Refused { reason, retry },
                        Some(Ok(ControllerMessage::Welcome(again))) => self.note_controllers(again.controllers),
                        Some(Err(error)) => return Over::Broken(error.to_string()),
                        None => return Over::Broken(String::from("the controller closed the session")),
                    }
                }
                Some(event) = events.next() => {
                    self.take_event(event);
                    self.take_turns(events).await;
                }
                left = self.notices.next() => self.leave(left).await,
                () = self.gpus.changed() => {
                    if gpus.is_outdated(&self.offered_gpus()) {
                        info!("GPU inventory changed; re-registering");
                        return Over::Outdated;
                    }
                    self.guard_vram().await;
                    self.end_judged(events).await;
                    self.dirty = true;
                }
                () = self.docker.changed() => return Over::Outdated,
                _ = tick.tick() => {
                    if self.has_left() {
                        return Over::Shutdown;
                    }
                    if heard.elapsed() > lease / TIMEOUT_PER_LEASE {
                        return Over::Broken(String::from("the controller stopped responding"));
                    }
                    self.dirty = true;
                    self.look_at_its_health().await;
                    self.end_judged(events).await;
                    // What waited until this worker was well again.
                    self.take_turns(events).await;
                }
                () = tokio::time::sleep_until(next_report), if may_report => {}
                _ = prune.tick() => self.prune(),
            }
        }
    }

    /// Notes which cluster this worker belongs to; or says why it may not be this one.
    fn join(&mut self, welcome: &Welcome) -> anyhow::Result<()> {
        let theirs = &welcome.cluster_id;
        let mut identity = Identity { cluster_id: Some(theirs.clone()), ..self.identity.clone() };
        match self.identity.cluster_id.as_deref().map(|own| relation(own, theirs)) {
            Some(Relation::Same) => return Ok(()),
            None | Some(Relation::Newer) => {}
            Some(Relation::Older | Relation::Rival) => anyhow::bail!(
                "cluster {theirs} is an older or conflicting generation of this worker's cluster"
            ),
            // The cluster of before is gone, by an operator's word; this one's terms are its own.
            Some(Relation::Stranger) => identity.stamp = AssignmentStamp::default(),
        }
        identity.save(self.supervisor.dir().root())?;
        if self.identity.cluster_id.is_some() {
            warn!(cluster = theirs, "worker switched to a different cluster or cluster generation");
        }
        // Those were of another history.
        self.orders.clear();
        self.identity = identity;
        Ok(())
    }

    fn note_controllers(&mut self, controllers: Vec<String>) {
        if controllers == self.identity.controllers {
            return;
        }
        self.identity.controllers = controllers;
        if let Err(error) = self.identity.save(self.supervisor.dir().root()) {
            // This agent knows them nevertheless.
            warn!(%error, "cannot save the controller addresses");
        }
    }

    async fn take_orders(
        &mut self,
        answers: u64,
        orders: Assignments,
        unanswered: &mut VecDeque<(u64, BootTime)>,
    ) -> anyhow::Result<()> {
        if orders.stamp < self.identity.stamp {
            // A leader that was deposed does not know it yet. What it says is old, and so is its contact.
            return Ok(());
        }
        self.note_stamp(orders.stamp)?;
        while let Some((number, sent)) = unanswered.front().copied() {
            if number > answers {
                break;
            }
            unanswered.pop_front();
            if let Err(error) = self.contact.record(sent) {
                // Attempts may end sooner than they must, never later.
                warn!(%error, "cannot write the contact file");
            }
        }
        self.renew_stops(&orders.orders);
        self.orders = orders.orders;
        // Whoever waits for this worker hears of it soon.
        self.dirty |= !self.ordered;
        self.ordered = true;
        self.act().await;
        Ok(())
    }

    /// Remembers whom it obeyed; on disk only when the leader changes.
    fn note_stamp(&mut self, stamp: AssignmentStamp) -> anyhow::Result<()> {
        if stamp.term != self.identity.stamp.term {
            let kept = AssignmentStamp { term: stamp.term, index: 0 };
            let identity = Identity { stamp: kept, ..self.identity.clone() };
            identity.save(self.supervisor.dir().root())?;
        }
        self.identity.stamp = stamp;
        Ok(())
    }

    /// Does what the orders ask beyond what is.
    async fn act(&mut self) {
        let local = self.attempts.iter().map(|(id, entry)| (*id, entry.local())).collect();
        let capacity = Capacity { cpus: self.config.cpus, memory: self.config.memory };
        let (mut launches, mut settled) = (Vec::new(), Vec::new());
        let obstacle = self.obstacle();
        for action in reconcile::reconcile(&self.orders, &local, capacity) {
            match action {
                Action::Start(attempt) => match &obstacle {
                    None => launches.extend(self.prepare(attempt).await),
                    // Placed here before the controllers heard of it; it can run elsewhere at once.
                    Some(why) => self.turn_away(attempt, why),
                },
                Action::Stop(attempt, cause) => self.stop(attempt, cause).await,
                Action::Decline(attempt, reason) => self.decline(attempt, reason),
                Action::Account(attempt) => self.account_for(attempt),
                Action::Forget(attempt) => settled.push(attempt),
            }
        }
        if !launches.is_empty()
            && let Err(error) = self.supervisor.start(launches).await
        {
            error!(%error, "cannot pass new attempts to the supervisor");
        }
        if !settled.is_empty() {
            self.forget(settled);
        }
    }

    /// How long a report may wait for others to share its way: nothing here depends on the answer as long as tasks wait
    /// for their turn, and a log entry costs the same for one end as for twenty.
    fn timeout(&self) -> Duration {
        let waits =
            |order: &Assignment| order.prefetched && !self.attempts.contains_key(&order.attempt);
        if self.orders.iter().any(waits) { COALESCED } else { Duration::ZERO }
    }

    /// What ended may have made room for attempts that wait here for it.
    async fn take_turns(&mut self, events: &mut Events) {
        while let Some(Some(event)) = tokio::task::unconstrained(events.next()).now_or_never() {
            self.take_event(event);
        }
        if self.orders.iter().any(|order| !self.attempts.contains_key(&order.attempt)) {
            self.act().await;
        }
    }

    async fn prepare(&mut self, attempt: AttemptId) -> Option<attempt_dir::Launch> {
        let order = self.orders.iter().find(|order| order.attempt == attempt)?;
        if self.is_late(order) {
            return None;
        }
        if let Some(gpu) = self.gpus.removed(&order.slice.gpus) {
            // Placed here before the controllers heard of it.
            self.turn_away(attempt, &format!("{gpu} was removed"));
            return None;
        }
        let account = match self.accounts.of(order.user.as_ref()).await {
            Ok(account) => account,
            Err(refusal) => {
                self.refuse(attempt, refusal);
                return None;
            }
        };
        let work = Work { account, ..self.work(order) };
        if let Some(ending) = obstacle(order, work.gang.as_ref()) {
            self.note_ending(attempt, ending);
            return None;
        }
        let work = Work { gpu_indices: self.assign_gpus(order, &work.gpus), ..work };
        let container = order.spec.container.as_ref().filter(|_| order.spec.uses_container());
        let launch = match (container, self.docker.current()) {
            (None, _) => driver::native::launch(&work),
            (Some(container), Some(docker)) => docker.launch(&work, container),
            (Some(_), None) => {
                // The attempt was placed before the controllers learned that Docker is gone.
                let message = Some(String::from("Docker is not responding on the worker"));
                let ending = Ending::new(EndReason::NodeLost, clock::wall_clock());
                self.note_ending(attempt, Ending { message, ..ending });
                return None;
            }
        };
        let entry = Entry::new(launch.held.clone(), launch.nonce.clone());
        self.attempts.insert(attempt, entry);
        let hooks = self.config.hooks.clone();
        Some(self.groups.confine(attempt_dir::Launch { hooks, ..launch }))
    }

    /// Whether it would have to end as soon as it began: the orders were long under way, or its turn came when no leader
    /// had been heard for as long as it may run on. It may run elsewhere by now.
    fn is_late(&self, order: &Assignment) -> bool {
        match order.lost_after {
            LostAfter::After(length) => BootTime::now().since(self.contact.last()) >= length,
            LostAfter::Keep => false,
        }
    }

    fn work(&self, order: &Assignment) -> Work {
        let spec = &order.spec;
        let dir = self.supervisor.dir().attempt(order.attempt);
        Work {
            attempt: order.attempt,
            epoch: order.slice.epoch,
            worker: self.config.name.to_string(),
            user: order.user.as_ref().map(ToString::to_string),
            account: None,
            argv: spec.command.clone(),
            env: spec.env.clone(),
            working_dir: match &spec.files {
                Some(_) => Some(dir.files().to_string_lossy().into_owned()),
                None => spec.working_dir.clone(),
            },
            files: spec.files.as_deref().cloned(),
            gpus: order.slice.gpus.iter().map(|grant| grant.gpu.to_string()).collect(),
            gpu_indices: None,
            vram: order.slice.gpus.iter().find_map(|grant| grant.share),
            cpus: order.slice.cpus,
            memory: order.slice.memory,
            limits: Limits {
                time: spec.time_limit,
                lost_after: match order.lost_after {
                    LostAfter::After(length) => Some(length),
                    LostAfter::Keep => None,
                },
                stop_signal: spec.stop.signal,
                grace: spec.stop.grace,
                lost_grace: spec.stop.grace.min(self.stop_part),
                log: self.config.log_limit,
                stall: spec.distribution.as_ref().and_then(|it| it.stall_after),
            },
            checkpoints: Checkpoints::of(order),
            gang: Gang::of(order, self.own_address),
        }
    }

    async fn stop(&mut self, attempt: AttemptId, cause: StopCause) {
        let (reason, by) = match cause {
            StopCause::Ordered(StopReason::Preempted) if self.leaving.is_some() => {
                (EndReason::Preempted, "the worker, because its machine is about to terminate")
            }
            StopCause::Ordered(reason) => (end_reason(reason), "the controllers"),
            StopCause::NotOurs => {
                (EndReason::NodeLost, "the worker, because the attempt is no longer assigned to it")
            }
        };
        let (notice, grace) = self.time_to_stop(attempt, cause);
        self.stop_with(attempt, Intent { reason, by: by.to_owned(), notice, grace }).await;
    }

    async fn stop_with(&mut self, attempt: AttemptId, intent: Intent) {
        let Some(entry) = self.attempts.get_mut(&attempt) else { return };
        entry.stopping = true;
        info!(%attempt, reason = %intent.reason, by = intent.by, "stopping attempt");
        if let Err(error) = self.supervisor.stop(attempt, intent).await {
            warn!(%attempt, %error, "cannot stop the attempt; retrying with the next assignments");
            if let Some(entry) = self.attempts.get_mut(&attempt) {
                entry.stopping = false;
            }
        }
    }

    fn decline(&mut self, attempt: AttemptId, reason: StopReason) {
        let ending = Ending {
            message: Some(String::from("the attempt was stopped before it started")),
            ..Ending::new(end_reason(reason), clock::wall_clock())
        };
        self.note_ending(attempt, ending);
    }

    fn refuse(&mut self, attempt: AttemptId, refusal: Refusal) {
        match refusal {
            Refusal::Never(why) => {
                let ending = Ending::new(EndReason::StartFailed, clock::wall_clock());
                self.note_ending(attempt, Ending { message: Some(why), ..ending });
            }
            Refusal::NotNow(why) => {
                self.fail(attempt, &why);
                self.turn_away(attempt, &why);
            }
        }
    }

    fn turn_away(&mut self, attempt: AttemptId, why: &str) {
        let ended = Ended::WorkerFailed { message: why.to_owned() };
        self.note_ending(attempt, Exit::at_once(ended, clock::wall_clock()).to_ending());
    }

    /// The controllers do not know how it ended; this machine may, as long as its output is kept.
    fn account_for(&mut self, attempt: AttemptId) {
        let exit = self.supervisor.dir().find(attempt).and_then(|dir| dir.exit());
        let ending = exit.map_or_else(
            || Ending {
                message: Some(String::from("the worker has no record of the attempt")),
                ..Ending::new(EndReason::NodeLost, clock::wall_clock())
            },
            |exit| exit.to_ending(),
        );
        self.note_ending(attempt, ending);
    }

    /// Of an order that nothing runs for.
    fn note_ending(&mut self, attempt: AttemptId, ending: Ending) {
        let Some(order) = self.orders.iter().find(|order| order.attempt == attempt) else { return };
        let held = Held { epoch: order.slice.epoch, ..Held::default() };
        let entry = Entry { outcome: Some(ending), ..Entry::new(held, String::new()) };
        self.attempts.insert(attempt, entry);
        self.dirty = true;
    }

    /// Nothing waits for this: what is not put aside now is found, reported and settled once more by the next agent.
    fn forget(&mut self, settled: Vec<AttemptId>) {
        self.attempts.retain(|attempt, _| !settled.contains(attempt));
        let forget = self.supervisor.forget(settled.clone());
        let groups = self.groups.clone();
        tokio::spawn(async move {
            if let Err(error) = forget.await {
                warn!(%error, "cannot archive the directories of finished attempts");
            }
            tokio::task::spawn_blocking(move || groups.remove(&settled));
        });
    }

    fn take_event(&mut self, event: Event) {
        match event {
            Event::Started { attempt, shim, .. } => {
                if let Some(entry) = self.attempts.get_mut(&attempt) {
                    entry.running = true;
                    entry.shim = Some(shim);
                }
                self.unwell = None;
            }
            Event::Ended { attempt, exit } => {
                if let Ended::WorkerFailed { message } = &exit.ended {
                    self.fail(attempt, message);
                    self.docker.recheck();
                }
                let ending = self.release_gpus(attempt, &exit);
                self.end(attempt, ending);
            }
            Event::ShimLost { attempt } => warn!(%attempt, "the attempt's shim process was killed"),
        }
        self.dirty = true;
    }

    fn end(&mut self, attempt: AttemptId, ending: Option<Ending>) {
        if let (Some(entry), Some(mut ending)) = (self.attempts.get_mut(&attempt), ending) {
            self.tails.apply(&mut ending, BootTime::now());
            entry.outcome = Some(ending);
            self.dirty = true;
        }
    }

    fn reports(&self) -> impl Iterator<Item = AttemptReport> + '_ {
        self.attempts.iter().filter_map(|(attempt, entry)| {
            let phase = match &entry.outcome {
                Some(ending) => Phase::Ended(ending.clone()),
                None if entry.running => Phase::Running,
                None => return None,
            };
            Some(AttemptReport { attempt: *attempt, epoch: entry.held.epoch, phase })
        })
    }
}
