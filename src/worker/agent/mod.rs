//! The agent is the worker's main process. It keeps a session with the leading controller, runs the attempts assigned to it and
//! reports their results. It may crash at any time, because all state that must survive is on disk.

#[deny(clippy::disallowed_methods, clippy::disallowed_types)]
pub mod attempts;
pub mod cgroups;
pub(crate) mod config;
pub mod connection;
mod disk;
pub mod driver;
pub mod gpu;
mod health;
mod launch;
mod live_results;
mod logs;
mod membership;
mod metrics;
mod pressure;
mod renewal;
mod runner;
pub(crate) mod staging;
pub(crate) mod stop_all;
mod stream;
pub mod supervisor;
pub(crate) mod sweep;

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, bail};
use futures::{StreamExt, future::BoxFuture};
use tokio::{
    sync::mpsc,
    time::{Instant, MissedTickBehavior},
};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};
use tracing::{info, warn};
use uuid::Uuid;

use self::config::Config;
use self::connection::credential::Credential;
use self::connection::identity::Identity;
use self::connection::link::{ControllerPicker, Joined, Link, SessionEnd};
use self::gpu::ReportedGpus;
use self::staging::{Connection, path_check};
use self::stream::Listener;
use self::supervisor::Supervisor;
use self::{disk::Disk, membership::Membership, renewal::Renewal, runner::Runner};
use crate::system::clock::{self, BootTime};
use crate::system::gpu::GpuSnapshot;
use drigs_client::rpc::{
    dialer::Dialer,
    hub_client::Session,
    session::{ControllerMessage, Hello, RegisterWorker, Report, WorkerMessage},
};
use drigs_core::model::{Assignments, CudaVersion, RenewalReport, Tenancy};

struct Agent {
    config: Arc<Config>,
    credential: Credential,
    dialer: Dialer,
    streams: Listener,
    renewal: Renewal,
    /// Random id of this process, with which the controllers tell apart two processes that claim to be the same worker.
    incarnation: Uuid,
    membership: Membership,
    runner: Runner,
    shutdown: CancellationToken,
}

/// Maximum number of status reports that the leader has not yet acknowledged. At this limit, the worker collects further changes
/// for its next report.
const MAX_UNACKED: usize = 2;
/// Interval between status reports to the leader while enough tasks are queued on this worker. The delay batches many results into
/// one report, and so into one Raft write. The worker does not idle meanwhile, because it starts the queued tasks.
const BATCH_DELAY: Duration = Duration::from_millis(200);
/// Minimum number of reports that the worker sends per lease. The lease is the time without contact after which the worker counts as
/// unreachable; the leader announces it at registration.
const REPORTS_PER_LEASE: u32 = 8;
/// How long the worker retries its registration while the controllers reject it with temporary errors. The worker then exits.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(45);
/// Until the leader learns that a setup has ended, it may tell the attempt to give way.
const SETUP_POLL_INTERVAL: Duration = Duration::from_millis(200);
const CLOCK_STEP_MS: u64 = 5_000;

/// Runs a worker until the `shutdown` token is cancelled. Its jobs keep running afterwards.
///
/// # Errors
/// The worker cannot start, or the controllers reject it permanently.
pub fn run(config: Config, shutdown: CancellationToken) -> BoxFuture<'static, anyhow::Result<()>> {
    Box::pin(serve(config, shutdown))
}

async fn serve(config: Config, shutdown: CancellationToken) -> anyhow::Result<()> {
    let config = Arc::new(config);
    let (supervisor, events, found) = Supervisor::open(&config.data_dir)
        .await
        .with_context(|| format!("cannot use the data directory {}", config.data_dir.display()))?;
    let boot_id = clock::boot_id().context("cannot read the kernel's boot id")?;
    let root = supervisor.dir().root().to_owned();
    if !Identity::exists(&root) {
        sweep::ensure_idle(root.clone(), &found).await?;
    }
    let identity = Identity::load(&root, &boot_id)?;
    drigs_client::rpc::encryption::record(&root, config.uses_plain_text)
        .with_context(|| format!("cannot write to {}", root.display()))?;
    let (token, connector) = (config.token.clone(), config.ways.clone());
    let credential = Credential::load(&root, identity.uuid, token, connector)?;
    let dialer = credential.dialer(config.join.clone())?;
    let (disk, _monitor) = Disk::monitor(supervisor.dir().clone());
    let renewal = Renewal::start(supervisor.dir().clone(), disk.clone(), dialer.clone(), &identity)
        .context(
            "cannot start the worker: cannot write the lease renewal file in its data directory",
        )?;
    let runner = Runner::open(&config, &identity, supervisor, events, disk, &found).await?;
    let mut agent = Agent {
        streams: Listener::start(
            runner.dir().clone(),
            runner.transfers.output_service(),
            dialer.clone(),
            &identity,
        ),
        renewal,
        credential,
        dialer,
        runner,
        membership: Membership::new(root, identity),
        incarnation: Uuid::new_v4(),
        config,
        shutdown,
    };
    let result = agent.serve().await;
    agent.runner.close().await;
    result
}

impl Agent {
    /// Connects to the leader, and reconnects whenever a session ends.
    async fn serve(&mut self) -> anyhow::Result<()> {
        let mut picker = ControllerPicker::new(self.config.join.clone());
        let mut rejected_since: Option<Instant> = None;
        let mut leaderless = false;
        // The last error logged for each controller, so that repeats are not logged.
        let mut logged: BTreeMap<String, String> = BTreeMap::new();
        while !self.runner.has_terminated() && self.wait_for_disk().await {
            let members = self.membership.identity().controllers.clone();
            let controller = picker.next(&members, &self.config.ways);
            let gpus = ReportedGpus::new(self.runner.offered_gpus());
            let link = Link {
                address: &controller,
                members: &members,
                credential: &self.credential,
                own_address: self.config.address,
                hello: self.hello(gpus.first()),
            };
            let dialled = tokio::select! {
                dialled = self.runner.run_during(link.dial()) => dialled,
                () = self.shutdown.cancelled() => return Ok(()),
            };
            let end = match dialled {
                Ok(joined) => {
                    rejected_since = None;
                    leaderless = false;
                    logged.clear();
                    picker.connected();
                    self.dialer.prefer(&controller);
                    let end = self.run_session(joined, gpus).await;
                    self.runner.transfers.set_connection(None);
                    end.unwrap_or_else(|error| SessionEnd::Failed(format!("{error:#}")))
                }
                Err(end) => end,
            };
            match end {
                SessionEnd::Shutdown => return Ok(()),
                SessionEnd::Outdated => picker.redirect(Some(controller)),
                SessionEnd::Redirect(leader) => {
                    // Log once: during cluster formation or an election, every controller keeps giving this reply.
                    if leader.is_none() && !std::mem::replace(&mut leaderless, true) {
                        info!("the cluster has no leader yet; retrying");
                    }
                    picker.redirect(leader);
                }
                SessionEnd::Failed(reason) => {
                    if logged.get(&controller) != Some(&reason) {
                        warn!(
                            controller,
                            reason,
                            "no session with a controller: the connection failed or was lost; retrying"
                        );
                        logged.insert(controller, reason);
                    }
                    picker.failed();
                }
                SessionEnd::Refused { reason, retry } => {
                    let since = *rejected_since.get_or_insert_with(Instant::now);
                    if !retry || since.elapsed() > REJECTION_TIMEOUT {
                        bail!("the controllers rejected this worker: {reason}");
                    }
                    if logged.get(&controller) != Some(&reason) {
                        warn!(controller, reason, "registration rejected temporarily; retrying");
                        logged.insert(controller, reason);
                    }
                    picker.failed();
                }
            }
            tokio::select! {
                () = self.runner.run_during(tokio::time::sleep(picker.backoff())) => {}
                () = self.shutdown.cancelled() => return Ok(()),
            }
        }
        Ok(())
    }

    /// Waits while the disk is unavailable, so that the worker's lease expires. Returns `false` if the worker shuts down meanwhile.
    async fn wait_for_disk(&mut self) -> bool {
        let disk = &self.runner.disk;
        disk.is_available() || self.shutdown.run_until_cancelled(disk.available()).await.is_some()
    }

    fn hello(&self, snapshot: &GpuSnapshot) -> Hello {
        let (config, identity) = (&self.config, self.membership.identity());
        let mut labels = config.labels.clone();
        if let Some(version) = snapshot.cuda {
            labels.entry(CudaVersion::LABEL.to_owned()).or_insert_with(|| version.to_string());
        }
        Hello {
            registration: RegisterWorker {
                uuid: identity.uuid,
                name: config.name.clone(),
                epoch: identity.epoch,
                // `Link` fills in the address once it has reached a controller.
                address: String::new(),
                version: env!("CARGO_PKG_VERSION").to_owned(),
                cpus: config.cpus,
                memory: config.memory,
                gpus: snapshot.gpus.clone(),
                labels,
                backends: self.runner.starter.builder.backends(),
                ephemeral: config.ephemeral,
                lease: None,
                topology: config.topology.as_ref().or(snapshot.topology.as_ref()).cloned(),
                leaves_at: config.leaves_at,
                capabilities: self.runner.starter.builder.capabilities(),
                tenancy: config.tenancy.clone(),
            },
            incarnation: self.incarnation,
            cluster_id: identity.cluster_id.clone(),
            is_pinned: self.membership.is_pinned,
            owed: self.runner.attempts.owed(identity.epoch),
            clock: clock::wall_clock().0,
            reserved_memory: config.reserved_memory,
        }
    }

    /// Runs one session with a leader. An error ends only the session, not the worker.
    async fn run_session(
        &mut self,
        Joined { stream, hub, own_address, welcome }: Joined,
        mut gpus: ReportedGpus,
    ) -> anyhow::Result<SessionEnd> {
        let Session { outbound, mut inbound } = stream;
        info!(worker = %welcome.worker, cluster = welcome.cluster_id, term = welcome.term, "joined the cluster");
        match &welcome.tenancy {
            Tenancy::Owned(owner) => info!(%owner, "this worker takes only its owner's jobs"),
            Tenancy::Unclaimed => warn!(
                "this worker is personal, but has no owner, so it takes no jobs; restart it with --owner NAME (DRIGS_OWNER)"
            ),
            Tenancy::Shared if self.config.tenancy == Tenancy::Shared => {}
            // Older controllers ignore the tenancy. Only a worker that may already run their jobs stays.
            Tenancy::Shared if self.membership.identity().cluster_id.is_none() => {
                let reason = String::from(
                    "they are too old to keep other users' jobs off a personal worker; upgrade them, or take everyone's jobs with --run-as agent",
                );
                return Ok(SessionEnd::Refused { reason, retry: false });
            }
            Tenancy::Shared => warn!(
                "this personal worker gets everyone's jobs until the upgrade of the controllers is complete"
            ),
        }
        // Accept no assignments until the cluster id is on disk. A failed write is retried in the next session.
        let is_new_cluster = self.membership.join(&welcome.cluster_id)?;
        self.renewal.update(self.membership.identity());
        self.runner.follow(&welcome).await;
        // The leader has registered the withheld GPUs as such, so any later list must be reported.
        gpus.update(&self.runner.offered_gpus().gpus);
        self.set_controllers(welcome.controllers);
        self.runner.begin_session(is_new_cluster);
        let uuid = self.membership.identity().uuid;
        let connection = Connection::new(uuid, welcome.cluster_id.clone(), self.dialer.clone());
        self.runner.transfers.set_connection(Some(connection));
        self.runner.starter.builder.begin_session(own_address, welcome.lease);
        let lease = welcome.lease.to_duration();
        let mut heartbeat = tokio::time::interval(lease / REPORTS_PER_LEASE);
        heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut prune = tokio::time::interval(runner::cleanup::PRUNE_INTERVAL.to_duration());
        let mut setups = tokio::time::interval(SETUP_POLL_INTERVAL);
        setups.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut unacked = VecDeque::new();
        let (mut number, booted_at) = (0, clock::booted_at());
        let (mut received_at, mut reported_at) = (Instant::now(), Instant::now());
        let _reporter = report_disk_outages(self.runner.disk.clone(), outbound.clone());
        while self.wait_for_disk().await {
            let runner = &mut self.runner;
            let may_report = runner.attempts.needs_report && unacked.len() < MAX_UNACKED;
            let is_busy = runner.attempts.can_batch_results();
            let next_report = if is_busy { reported_at + BATCH_DELAY } else { reported_at };
            if may_report && Instant::now() >= next_report {
                number += 1;
                reported_at = Instant::now();
                unacked.push_back((number, BootTime::now()));
                let Identity { boot_id, renewal, .. } = self.membership.identity();
                let mut report = runner.take_report(number, &mut gpus);
                report.renewal =
                    Some(RenewalReport { machine: boot_id.clone(), version: renewal.version });
                if outbound.send(WorkerMessage::Report(report)).await.is_err() {
                    bail!("the connection to the controller was closed");
                }
            }
            // Every report counts as a heartbeat, so an extra one is sent only after a period without reports.
            let is_in_setup = !runner.in_setup().is_empty();
            let is_idle = !runner.attempts.needs_report;
            let heartbeat_at = reported_at + lease / REPORTS_PER_LEASE;
            let due_at =
                runner.telemetry.report_at().map_or(heartbeat_at, |at| at.min(heartbeat_at));
            tokio::select! {
                () = self.shutdown.cancelled() => return Ok(SessionEnd::Shutdown),
                message = inbound.next() => {
                    received_at = Instant::now();
                    match message.context("the controller closed the session")?? {
                        ControllerMessage::Orders { answers, orders } => self.on_assignments(answers, orders, &mut unacked).await,
                        ControllerMessage::OpenLog { stream, request } => logs::send(runner.dir().clone(), hub.clone(), stream, request),
                        ControllerMessage::DeletedJobs(jobs) => runner.delete_jobs(jobs),
                        ControllerMessage::HandOver(attempt) => runner.hand_over(attempt).await,
                        ControllerMessage::CheckPaths(query) => path_check::answer(&self.config, query, outbound.clone()),
                        ControllerMessage::Redirect { leader } => return Ok(SessionEnd::Redirect(leader)),
                        ControllerMessage::Refused { reason, retry } => return Ok(SessionEnd::Refused { reason, retry }),
                        // The setting changes the memory that the worker registers.
                        ControllerMessage::Welcome(update) if update.protection != welcome.protection => return Ok(SessionEnd::Outdated),
                        ControllerMessage::Welcome(update) => {
                            runner.follow(&update).await;
                            self.set_controllers(update.controllers);
                        }
                    }
                }
                Some(event) = runner.events.next() => {
                    runner.on_event(event).await;
                    runner.start_waiting().await;
                }
                (attempt, event) = runner.transfers.next() => {
                    runner.on_transfer(attempt, event).await;
                    runner.start_waiting().await;
                }
                event = runner.pressure.next() => runner.on_pressure(event).await,
                Some(checked) = runner.admission.next() => runner.on_checked(checked).await,
                left = runner.termination.next_notice() => runner.vacate(left).await,
                () = runner.gpus.changed() => {
                    if gpus.is_outdated(&runner.offered_gpus()) {
                        info!("GPU inventory changed; re-registering");
                        return Ok(SessionEnd::Outdated);
                    }
                    runner.guard_vram().await;
                    runner.guard_idle_gpus().await;
                    runner.collect_gpu_outcomes().await;
                    runner.attempts.needs_report = true;
                }
                () = runner.starter.builder.docker.changed() => return Ok(SessionEnd::Outdated),
                _ = heartbeat.tick() => {
                    if runner.has_terminated() {
                        return Ok(SessionEnd::Shutdown);
                    }
                    if received_at.elapsed() > lease / 2 {
                        bail!("the controller stopped responding");
                    }
                    // The leader converts this worker's times by the difference of their clocks at the registration.
                    if clock::booted_at().abs_diff(booted_at) > CLOCK_STEP_MS {
                        info!("the clock was set; re-registering");
                        return Ok(SessionEnd::Outdated);
                    }
                    runner.on_heartbeat().await;
                }
                () = tokio::time::sleep_until(next_report), if may_report => {}
                () = tokio::time::sleep_until(due_at), if is_idle => runner.attempts.needs_report = true,
                _ = setups.tick(), if is_in_setup => runner.check_setups(),
                () = runner.disk.changed() => runner.attempts.needs_report = true,
                _ = prune.tick() => {
                    runner.prune();
                    runner.retry_limits().await;
                }
            }
        }
        Ok(SessionEnd::Shutdown)
    }

    fn set_controllers(&mut self, controllers: Vec<String>) {
        self.membership.set_controllers(controllers);
        self.streams.update(self.membership.identity());
    }

    /// Handles a message from the leader that lists the attempts which this worker should run. The message also acknowledges the
    /// worker's status reports up to number `acked`, so those are removed from `unacked`.
    async fn on_assignments(
        &mut self,
        acked: u64,
        assignments: Assignments,
        unacked: &mut VecDeque<(u64, BootTime)>,
    ) {
        // A message from a deposed leader is stale, and does not count as contact either.
        if self.membership.accept(assignments.stamp) {
            self.runner.assign(assignments.orders);
            // Contact and a new grant both thaw frozen attempts, so those that have moved to another worker are killed first.
            let may_thaw = self.runner.kill_unassigned().await;
            while let Some(&(_, sent)) = unacked.front().filter(|(number, _)| *number <= acked) {
                unacked.pop_front();
                if may_thaw {
                    self.runner.record_contact(sent);
                }
            }
            if may_thaw && self.membership.set_renewal(assignments.renewal) {
                self.renewal.update(self.membership.identity());
            }
            self.runner.reconcile().await;
        }
    }
}

/// Tells the leader the cause whenever the disk becomes unavailable. This runs as its own task, because the agent's main loop may be
/// blocked on the disk by then.
fn report_disk_outages(
    mut disk: Disk,
    leader: mpsc::Sender<WorkerMessage>,
) -> AbortOnDropHandle<()> {
    AbortOnDropHandle::new(drigs_client::spawn(async move {
        loop {
            disk.changed().await;
            // The number 0 makes the reply acknowledge no other report.
            let report = Report { number: 0, unwell: disk.problem(), ..Report::default() };
            if !disk.is_available() && leader.send(WorkerMessage::Report(report)).await.is_err() {
                return;
            }
        }
    }))
}
