//! Worker sessions. Only the leader serves workers; other controllers redirect them to the leader.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use futures::StreamExt;
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, mpsc, watch},
    time::Instant,
};
use tracing::{Instrument, info, info_span, warn};
use uuid::Uuid;

use crate::raft::Raft;
use crate::{
    auth::audit::audit,
    history::{job_metrics::LiveMetrics, live_results::LiveResults, meter::Meter},
    leadership::{reconcile, term::Term},
    logs::log_broker::LogBroker,
    workers::{assignment_limit, deletions, path_queries::PathQueries},
};
use drigs_client::api::{Answer, Api};
use drigs_client::rpc::{
    admit::WorkerPrincipal,
    server::{self, Inbound, LogUpload, Outbound},
    session::{ControllerMessage, Hello, RegisterWorker, Report, Welcome, WorkerMessage},
};
use drigs_core::level::RECORDED_LEASES;
use drigs_core::model::{
    AssignmentStamp, Assignments, AttemptId, Capabilities, GpuUsage, HostStatus, IndexSet, JobId,
    Timestamp, TokenChange, TokenHash, TokenName, WorkerId,
    lineage::{Relation, relation},
};
use drigs_core::scheduler::{
    handover::{Datasets, Handover},
    preparation,
};
use drigs_core::state::{Command, Event, Rejection, State};

/// The worker sessions of this controller.
#[derive(Debug)]
pub struct Sessions {
    raft: Raft,
    terms: watch::Receiver<Option<Arc<Term>>>,
    live: Mutex<BTreeMap<WorkerId, ConnectedWorker>>,
    pub logs: LogBroker,
    pub meter: Meter,
    pub metrics: LiveMetrics,
    pub paths: PathQueries,
    pub(crate) results: LiveResults,
    /// Notified for each report with [`Report::slow_datasets`].
    pub(crate) slow_download: Notify,
}

/// A worker that is currently connected to this controller.
#[derive(Clone, Debug)]
pub struct ConnectedWorker {
    incarnation: Uuid,
    pub peer: String,
    pub last_report: Instant,
    /// The worker's wall clock minus this controller's, in milliseconds.
    pub clock_ahead: i64,
    pub(crate) host: Option<HostStatus>,
    /// See [`Report::activities`].
    activities: Vec<(AttemptId, String)>,
    datasets: Datasets,
    /// The last handover that the worker was asked for, and when.
    handover: Option<(Handover, Instant)>,
    outbound: mpsc::Sender<ControllerMessage>,
}

/// Capacity of the outgoing message queue of each worker session.
const OUTBOUND_CAPACITY: usize = 64;
const MAX_ACTIVITIES: usize = 5;
/// Time after which a handover's placements are outdated.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);
/// Time allowed for a worker's first message, so that idle connections cannot stay open.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// Worker clock skew above which the controller logs a warning.
const CLOCK_TOLERANCE_MS: u64 = 60_000;

impl Sessions {
    pub fn new(raft: Raft, terms: watch::Receiver<Option<Arc<Term>>>) -> Arc<Self> {
        let meter = Meter::new(&raft);
        Arc::new(Sessions {
            raft,
            terms,
            live: Mutex::default(),
            logs: LogBroker::default(),
            meter,
            metrics: LiveMetrics::default(),
            paths: PathQueries::default(),
            results: LiveResults::default(),
            slow_download: Notify::new(),
        })
    }

    pub fn live(&self, worker: WorkerId) -> Option<ConnectedWorker> {
        self.live.lock().get(&worker).cloned()
    }

    /// Describes what the first attempts of a job or a task are doing, other than running their command.
    pub(crate) fn activities(&self, job: JobId, index: Option<u32>) -> Vec<String> {
        let mut found = Vec::new();
        for (worker, live) in self.live.lock().iter() {
            let own = live.activities.iter().filter(|(id, _)| id.task.job == job);
            found.extend(own.map(|(id, text)| (*id, *worker, text.clone())));
        }
        found.sort();
        self.raft.read(|state| {
            let lines = found.into_iter().filter_map(|(id, worker, text)| {
                let name = &state.workers.get(&worker)?.name;
                if id.is_preparation() {
                    return preparation::permitted(state, job, worker)
                        .map(|_| format!("{name} prepares the job in advance, while the job waits; the worker is {text}"));
                }
                state
                    .assigned_node(id, worker)
                    .filter(|_| index.is_none_or(|it| it == id.task.index))?;
                Some(format!("{id} on {name} is {text}"))
            });
            lines.take(MAX_ACTIVITIES).collect()
        })
    }

    pub(crate) fn slow_datasets(&self) -> Vec<(WorkerId, Datasets)> {
        let all = self.live.lock();
        let slow = all.iter().filter(|(_, live)| !live.datasets.slow.is_empty());
        slow.map(|(id, live)| (*id, live.datasets.clone())).collect()
    }

    pub(crate) fn hand_over(&self, worker: WorkerId, handover: Handover) {
        if let Some(live) = self.live.lock().get_mut(&worker) {
            let _ = live.outbound.try_send(ControllerMessage::HandOver(handover.attempt));
            live.handover = Some((handover, Instant::now()));
        }
    }

    /// Returns the placements of the worker's handover, if `commands` end its attempt.
    fn successors(&self, worker: WorkerId, commands: &[Command]) -> Option<Vec<Command>> {
        let is_ended = |(handover, _): &mut (Handover, Instant)| {
            let id = handover.attempt;
            commands
                .iter()
                .any(|it| matches!(it, Command::EndPart { attempt, .. } if *attempt == id))
        };
        let (handover, at) = self.live.lock().get_mut(&worker)?.handover.take_if(is_ended)?;
        (at.elapsed() < HANDOVER_TIMEOUT)
            .then(|| handover.placements.into_iter().map(Command::PlaceTask).collect())
    }

    pub fn connected(&self) -> Vec<WorkerId> {
        self.live.lock().keys().copied().collect()
    }

    /// Queues `message` for `worker`. Returns false if the worker is disconnected or its queue is full.
    pub fn send(&self, worker: WorkerId, message: ControllerMessage) -> bool {
        self.live(worker).is_some_and(|live| live.outbound.try_send(message).is_ok())
    }

    /// Runs one worker session. The error is the rejection or redirect to send to the worker.
    async fn serve(
        self: Arc<Self>,
        mut inbound: Inbound,
        peer: String,
        principal: WorkerPrincipal,
        outbound: mpsc::Sender<ControllerMessage>,
    ) -> Result<(), ControllerMessage> {
        let Some(term) = self.terms.borrow().clone() else {
            let leader = self.raft.leadership().borrow().leader_address.clone();
            return Err(ControllerMessage::Redirect { leader });
        };
        #[expect(clippy::result_large_err, reason = "it runs once for each session")]
        let refuse = |reason| Err(ControllerMessage::Refused { reason, retry: false });
        let first = tokio::time::timeout(HELLO_TIMEOUT, inbound.next()).await;
        let hello = match first {
            Ok(Some(Ok(WorkerMessage::Hello(hello)))) => hello,
            Ok(Some(Err(error))) => return refuse(error.message),
            _ => {
                return refuse(String::from("the first message of a worker session must be Hello"));
            }
        };
        let uuid = hello.registration.uuid;
        if !principal.can_act_for(uuid) {
            return refuse(format!(
                "this token does not belong to worker {uuid}; each worker needs its own token"
            ));
        }
        let joining = term.joining(uuid);
        let clock = ClockOffset::between(Timestamp(hello.clock), term.now());
        let welcome = self.register(&term, &hello, clock).await?;
        let worker = welcome.worker;
        let session = Session {
            worker,
            welcome: welcome.clone(),
            principal,
            clock,
            incarnation: hello.incarnation,
            capabilities: hello.registration.capabilities,
            hub: self.clone(),
            term: term.clone(),
            outbound: outbound.clone(),
        };
        let live = ConnectedWorker {
            incarnation: hello.incarnation,
            peer: peer.clone(),
            last_report: Instant::now(),
            clock_ahead: clock_ahead(&hello),
            host: None,
            activities: Vec::new(),
            datasets: Datasets::default(),
            handover: None,
            outbound: outbound.clone(),
        };
        if live.clock_ahead.unsigned_abs() > CLOCK_TOLERANCE_MS {
            warn!(%worker, ahead_ms = live.clock_ahead, "large clock skew on a worker; only its log timestamps are affected");
        }
        self.live.lock().insert(worker, live);
        // Renew the lease now. Otherwise, until its first report, the worker could still count as expired, or as disconnected
        // because an earlier connection has just closed.
        term.renew(worker);
        drop(joining);
        if outbound.send(ControllerMessage::Welcome(welcome)).await.is_ok() {
            let span = info_span!("session", %worker, name = %hello.registration.name, peer);
            session.run(inbound).instrument(span).await;
        }
        let mut connections = self.live.lock();
        if connections.get(&worker).is_some_and(|live| {
            live.incarnation == hello.incarnation && live.outbound.same_channel(&outbound)
        }) {
            connections.remove(&worker);
            term.record_disconnect(worker);
        }
        Ok(())
    }

    /// Registers a connecting worker in the replicated state. If the worker has results of finished tasks that it could not report
    /// earlier, they are committed first.
    async fn register(
        &self,
        term: &Term,
        hello: &Hello,
        clock: ClockOffset,
    ) -> Result<Welcome, ControllerMessage> {
        let refuse = |reason: String, retry: bool| ControllerMessage::Refused { reason, retry };
        let cluster_id = self.raft.cluster_id();
        if let Some(worker_cluster) = &hello.cluster_id {
            if hello.is_pinned && *worker_cluster != cluster_id {
                return Err(ControllerMessage::Redirect { leader: None });
            }
            self.check_cluster(&cluster_id, worker_cluster)?;
        }
        if let Some(other) = self.duplicate_agent(hello) {
            return Err(refuse(
                format!(
                    "a worker with this identity ({}) is already connected from {other}; if this data directory is a copy, delete its worker.json",
                    hello.registration.uuid
                ),
                true,
            ));
        }
        let mut commands = self.unreported_results(hello);
        clock.correct_end_times(&mut commands);
        let level = self.raft.read(|state| state.counters.feature_level);
        let lease = self.raft.read(records_leases).then_some(term.lease.length);
        let mut registration = hello.registration.clone().for_level(level);
        let (protection, gpus) =
            self.raft.read(|state| (state.settings().protection, state.settings().gpus.clone()));
        // A worker that has just started does not know the rules yet.
        gpus.apply_to(&mut registration.gpus);
        if protection {
            registration.memory = registration.memory - hello.reserved_memory;
        }
        commands.push(Command::RegisterWorker(RegisterWorker { lease, ..registration }));
        let outcomes = term.propose(commands).await.map_err(|error| {
            refuse(format!("cannot commit the worker registration: {error}"), true)
        })?;
        let registered = outcomes.into_iter().next_back().expect("one outcome per command");
        let events = registered.map_err(|rejection| {
            let retry = matches!(rejection, Rejection::NameTaken(_) | Rejection::GpuClaimed(_));
            refuse(rejection.to_string(), retry)
        })?;
        let worker = events
            .iter()
            .find_map(|event| match event {
                Event::WorkerRegistered(worker) => Some(*worker),
                _ => None,
            })
            .expect("RegisterWorker emits WorkerRegistered");
        let lost_after =
            self.raft.read(|state| state.workers.get(&worker).map(|row| row.default_lost_after()));
        Ok(Welcome {
            worker,
            epoch: hello.registration.epoch,
            cluster_id,
            term: term.number,
            controllers: self.raft.members().borrow().values().cloned().collect(),
            lease: term.lease.worker_part(),
            lost_after: lost_after.unwrap_or(drigs_core::model::Worker::STANDING_LOST_AFTER),
            protection,
            gpus,
            maintenance: self.raft.read(|state| state.is_in_maintenance(worker)),
            retention: Some(self.raft.read(|state| state.settings().retention)),
            removed_users: self.raft.read(|state| state.counters.removed_users.clone()),
        })
    }

    /// Checks that a worker may join this cluster, given the id of the cluster that it last belonged to.
    #[expect(clippy::result_large_err, reason = "it runs once for each session")]
    fn check_cluster(&self, own: &str, worker_cluster: &str) -> Result<(), ControllerMessage> {
        let refuse = |reason: String| ControllerMessage::Refused { reason, retry: false };
        match relation(own, worker_cluster) {
            Relation::Same | Relation::Older => Ok(()),
            Relation::Newer => {
                // The worker belongs to a newer generation, so the cluster was recovered without this controller.
                self.raft.left_behind(worker_cluster);
                Err(ControllerMessage::Redirect { leader: None })
            }
            Relation::Rival => Err(refuse(format!(
                "cluster {own} was recovered twice, which split it into two clusters, and the worker belongs to the other one, {worker_cluster}; check the worker's --join"
            ))),
            Relation::Stranger if self.raft.adopts(worker_cluster) => Ok(()),
            Relation::Stranger => Err(refuse(format!(
                "this is cluster {own}; the worker's data directory belongs to cluster {worker_cluster}. \
                 If that cluster is permanently lost, either restore its backup with --adopt-workers, or stop its jobs with `drigs-worker stop-all` and start the worker with an empty directory"
            ))),
        }
    }

    /// Returns the commands that record attempt results which a worker could not deliver before it restarted.
    fn unreported_results(&self, hello: &Hello) -> Vec<Command> {
        self.raft.read(|state| {
            let known = state.worker_of(hello.registration.uuid);
            known.map_or_else(Vec::new, |(id, _)| reconcile::commands_for(state, id, &hello.owed))
        })
    }

    /// Detects two worker processes that claim to be the same worker, as after copying a data directory. Returns the address of
    /// the one that is already connected.
    fn duplicate_agent(&self, hello: &Hello) -> Option<String> {
        let uuid = hello.registration.uuid;
        let known = self.raft.read(|state| state.worker_of(uuid).map(|(id, _)| id))?;
        let live = self.live(known)?;
        (live.incarnation != hello.incarnation && !live.outbound.is_closed()).then_some(live.peer)
    }
}

/// Handles the gRPC calls of workers.
#[derive(Clone)]
pub struct Hub {
    pub sessions: Arc<Sessions>,
    /// Forwards API calls to the leader. It is used to store a new worker's access token when the worker joins the cluster.
    pub router: Arc<dyn Api>,
}

impl server::Hub for Hub {
    fn session(
        &self,
        inbound: Inbound,
        peer: Option<SocketAddr>,
        principal: WorkerPrincipal,
    ) -> Outbound {
        let (sender, receiver) = mpsc::channel(OUTBOUND_CAPACITY);
        let peer = peer.map_or_else(|| String::from("unknown"), |peer| peer.to_string());
        let serve = self.sessions.clone().serve(inbound, peer, principal, sender.clone());
        // The task exits when the stream closes, the term ends or the receiver is dropped.
        drigs_client::spawn(async move {
            if let Err(rejection) = serve.await {
                let _ = sender.send(rejection).await;
            }
        });
        tokio_stream::wrappers::ReceiverStream::new(receiver).boxed()
    }

    fn log_upload(&self, stream: u64, chunks: LogUpload, principal: WorkerPrincipal) -> Answer<()> {
        let sessions = self.sessions.clone();
        Box::pin(async move {
            let is_authorized = |worker| {
                let uuid = sessions.raft.read(|state| state.workers.get(&worker).map(|it| it.uuid));
                uuid.is_some_and(|uuid| principal.can_act_for(uuid))
            };
            sessions.logs.relay(stream, chunks, is_authorized).await
        })
    }

    fn enrol(
        &self,
        by: TokenName,
        worker: Uuid,
        hash: TokenHash,
        from: Option<IpAddr>,
    ) -> Answer<()> {
        let change = TokenChange::Enrol { by: by.clone(), worker, hash };
        let enrolling = self.router.change_tokens(change);
        Box::pin(async move {
            let enrolled = enrolling.await;
            audit(&by, from, "let a worker in", &worker.to_string(), &enrolled);
            enrolled
        })
    }
}

/// The connection of one worker during one leader term.
struct Session {
    worker: WorkerId,
    welcome: Welcome,
    principal: WorkerPrincipal,
    clock: ClockOffset,
    incarnation: Uuid,
    capabilities: Capabilities,
    hub: Arc<Sessions>,
    term: Arc<Term>,
    outbound: mpsc::Sender<ControllerMessage>,
}

impl Session {
    async fn run(mut self, mut inbound: Inbound) {
        info!("worker connected");
        let mut wakeups = self.term.wakeups.subscribe(self.worker);
        let mut members = self.hub.raft.members();
        // The membership may have changed since the `Welcome` was built.
        members.mark_changed();
        let mut sent = Sent::default();
        let mut preparations = self.term.preparations.subscribe();
        loop {
            tokio::select! {
                biased;
                () = self.term.ended.cancelled() => {
                    let leader = self.hub.raft.leadership().borrow().leader_address.clone();
                    let _ = self.outbound.try_send(ControllerMessage::Redirect { leader });
                    break;
                }
                changed = members.changed() => {
                    let controllers = members.borrow_and_update().values().cloned().collect();
                    if changed.is_err() || !self.send_members(controllers).await {
                        break;
                    }
                }
                message = inbound.next() => match message {
                    Some(Ok(WorkerMessage::Report(report))) => {
                        if self.was_revoked() || !self.handle_report(&report, &mut sent).await {
                            break;
                        }
                    }
                    Some(Ok(WorkerMessage::Paths(report))) => self.hub.paths.record(self.worker, report),
                    Some(Ok(WorkerMessage::Hello(_))) => break,
                    Some(Err(error)) => {
                        info!(%error, "worker disconnected");
                        return;
                    }
                    None => break,
                },
                changed = wakeups.changed() => {
                    if changed.is_err() || self.was_revoked() || !self.send_changes(&mut sent).await {
                        break;
                    }
                }
                Ok(()) = preparations.changed() => {
                    if self.was_revoked() || !self.send_assignments(&mut sent).await {
                        break;
                    }
                }
                () = self.outbound.closed() => break,
            }
        }
        info!("worker session closed");
    }

    fn was_revoked(&self) -> bool {
        let WorkerPrincipal::Worker(uuid) = &self.principal else { return false };
        let name = TokenName::of_worker(*uuid);
        self.hub.raft.read(|state| !state.tokens.contains(&name))
    }

    /// Sends the worker the current controller addresses if they have changed, so that it can still reconnect after all controllers
    /// that it knew are replaced. Returns false if the session should end.
    async fn send_members(&mut self, controllers: Vec<String>) -> bool {
        if controllers == self.welcome.controllers {
            return true;
        }
        self.welcome.controllers = controllers;
        self.outbound.send(ControllerMessage::Welcome(self.welcome.clone())).await.is_ok()
    }

    /// Handles a worker's periodic status report: renews its lease, commits the reported changes through Raft, and replies with the
    /// tasks that it should run. Returns false if the session should end.
    async fn handle_report(&mut self, report: &Report, sent: &mut Sent) -> bool {
        // The worker sends each change once, so no early return may skip this.
        self.hub.raft.read(|state| self.hub.results.record(state, self.worker, &report.results));
        if !self.term.renew(self.worker) {
            // Without a quorum this leader's state may be stale, so it must not reply.
            return true;
        }
        self.touch(report);
        // Record health before committing results, so that retries are not placed on a worker that has just become unhealthy.
        self.term.record_health(self.worker, report);
        sent.report_number = report.number;
        let raft = &self.hub.raft;
        let mut commands = raft.read(|state| {
            let vacancy = reconcile::vacate_command(state, self.worker, report.leaving);
            // `VacateWorker` goes first, because attempts that have already ended were stopped for the worker's shutdown.
            let mut commands = Vec::from_iter(vacancy);
            commands.extend(reconcile::warning_commands(state, self.worker, &report.warnings));
            commands.extend(reconcile::commands_for(state, self.worker, &report.attempts));
            commands.extend(reconcile::stage_commands(
                state,
                self.worker,
                &report.attempts,
                &report.in_setup,
            ));
            commands.extend(reconcile::progress_commands(state, self.worker, &report.progress));
            commands.extend(reconcile::release_commands(state, self.worker, &report.releasable));
            commands.extend(reconcile::unpausable_commands(state, self.worker, &report.unpausable));
            commands.extend(reconcile::room_commands(
                state,
                self.worker,
                &report.without_room,
                &report.attempts,
            ));
            commands.extend(reconcile::settle_command(state, self.worker, report.settled));
            commands.extend(reconcile::capabilities_command(state, self.worker, self.capabilities));
            commands
        });
        commands.extend(self.hub.successors(self.worker, &commands).unwrap_or_default());
        commands.extend(deletions::commands(raft, self.worker, report, &sent.deletions));
        self.clock.correct_end_times(&mut commands);
        if let Some(gpus) = &report.gpus
            && raft
                .read(|state| state.workers.get(&self.worker).is_some_and(|row| row.gpus != *gpus))
        {
            let (worker, epoch) = (self.worker, self.welcome.epoch);
            commands.push(Command::UpdateGpus { worker, epoch, gpus: gpus.clone() });
        }
        if !commands.is_empty()
            && let Err(error) = self.term.propose(commands).await
        {
            warn!(%error, "cannot commit a worker's report; the worker will resend it");
            return true;
        }
        sent.deletions = deletions::listed(report);
        let is_open = self.send_assignments(sent).await;
        self.hub.raft.read(|state| self.hub.metrics.record(state, self.worker, &report.metrics));
        if !report.usage.is_empty() {
            self.record_usage(&report.usage).await;
        }
        is_open
    }

    /// Records GPU usage. May write to disk, so it runs after the reply to the worker.
    async fn record_usage(&self, usage: &[GpuUsage]) {
        let (meter, now) = (&self.hub.meter, self.term.now());
        self.hub.raft.read(|state| meter.record(state, self.worker, usage, now));
        meter.flush_if_due(now).await;
    }

    async fn send_changes(&mut self, sent: &mut Sent) -> bool {
        let version = self.hub.raft.read(|state| state.assignment_version(self.worker));
        if sent.version == Some(version) {
            return true;
        }
        self.send_assignments(sent).await
    }

    async fn send_assignments(&mut self, sent: &mut Sent) -> bool {
        if !self.term.may_act() {
            return true;
        }
        if !self.send_deleted_jobs(sent).await {
            return false;
        }
        let index = *self.hub.raft.applied().borrow();
        let (lease, now) = (self.term.lease, self.term.now());
        let members = self.hub.raft.members().borrow().clone();
        let mut preparations =
            self.term.preparations.borrow().get(&self.worker).cloned().unwrap_or_default();
        let read = self.hub.raft.read(|state| {
            preparations.retain(|it| {
                preparation::permitted(state, it.attempt.task.job, self.worker).is_some()
            });
            let version = state.assignment_version(self.worker);
            let row = state.workers.get(&self.worker)?;
            let is_recorded = !records_leases(state) || row.lease >= lease.length;
            let renewal = reconcile::renewal_grant(row, &members);
            let limit = |all| assignment_limit::limit(state, self.worker, all, &sent.attempts);
            let orders = || reconcile::orders_at(state, self.worker, lease, now).map(limit);
            is_recorded.then(|| (orders(), renewal, version))
        });
        // End the session so that the worker registers again. Either it was forgotten and would stay idle forever, or its lease
        // length is not recorded and a later leader could not respect it.
        let Some((orders, renewal, version)) = read else { return false };
        let Some(mut orders) = orders else { return true };
        orders.append(&mut preparations);
        // The settings are read after the assignments, so the worker knows all that preceded those.
        if !self.send_settings().await {
            return false;
        }
        sent.version = Some(version);
        sent.attempts = orders.iter().map(|order| order.attempt).collect();
        let stamp = AssignmentStamp { term: self.term.number, index };
        let orders = Assignments { stamp, orders, lease: lease.worker_part(), renewal };
        let message = ControllerMessage::Orders { answers: sent.report_number, orders };
        self.outbound.send(message).await.is_ok()
    }

    async fn send_settings(&mut self) -> bool {
        let Welcome { worker, protection, maintenance, removed_users, gpus, retention, .. } =
            &mut self.welcome;
        let has_changed = self.hub.raft.read(|state| {
            let (settings, removed) = (state.settings(), &state.counters.removed_users);
            let flags =
                (settings.protection, state.is_in_maintenance(*worker), Some(settings.retention));
            let has_changed = (flags, removed, &settings.gpus)
                != ((*protection, *maintenance, *retention), removed_users, gpus);
            if has_changed {
                (*protection, *maintenance, *retention) = flags;
                (*removed_users, *gpus) = (removed.clone(), settings.gpus.clone());
            }
            has_changed
        });
        !has_changed
            || self.outbound.send(ControllerMessage::Welcome(self.welcome.clone())).await.is_ok()
    }

    async fn send_deleted_jobs(&self, sent: &mut Sent) -> bool {
        let changed = self.hub.raft.read(|state| {
            Some(&state.counters.deleted_jobs).filter(|it| **it != sent.deleted_jobs).cloned()
        });
        let Some(jobs) = changed else { return true };
        sent.deleted_jobs.clone_from(&jobs);
        !self.capabilities.contains(Capabilities::DELETION)
            || self.outbound.send(ControllerMessage::DeletedJobs(jobs)).await.is_ok()
    }

    fn touch(&self, report: &Report) {
        if let Some(live) = self.hub.live.lock().get_mut(&self.worker)
            && live.incarnation == self.incarnation
        {
            live.last_report = Instant::now();
            live.host.clone_from(&report.host);
            live.activities.clone_from(&report.activities);
            live.datasets.slow.clone_from(&report.slow_datasets);
            live.datasets.complete.clone_from(&report.complete_datasets);
            if !report.slow_datasets.is_empty() {
                self.hub.slow_download.notify_one();
            }
        }
    }
}

/// A worker's clock skew in milliseconds: the leader's time minus the worker's wall clock time, measured when the worker connects.
#[derive(Clone, Copy)]
struct ClockOffset(i64);

impl ClockOffset {
    fn between(worker: Timestamp, cluster: Timestamp) -> Self {
        ClockOffset(cluster.0.wrapping_sub(worker.0).cast_signed())
    }

    /// Converts the attempt end times in `commands` from the worker's clock to the leader's clock.
    fn correct_end_times(self, commands: &mut [Command]) {
        for command in commands {
            if let Command::EndPart { ending, .. } = command {
                ending.at = Timestamp(ending.at.0.saturating_add_signed(self.0));
            }
        }
    }
}

/// What the leader last sent to a worker: the number of the status report that it acknowledged, and the version and the
/// attempts of the worker's assignments.
#[derive(Default)]
struct Sent {
    report_number: u64,
    version: Option<u64>,
    deleted_jobs: IndexSet,
    attempts: Vec<AttemptId>,
    /// The [deletions](deletions::listed) in the last committed report.
    deletions: Vec<(AttemptId, bool)>,
}

fn records_leases(state: &State) -> bool {
    state.counters.feature_level >= RECORDED_LEASES
}

fn clock_ahead(hello: &Hello) -> i64 {
    let now = jiff::Timestamp::now().as_millisecond();
    i64::try_from(hello.clock).unwrap_or(i64::MAX).saturating_sub(now)
}
