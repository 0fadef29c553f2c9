//! Commits the reports of a registered worker, and sends it its assignments.

use std::sync::Arc;

use futures::StreamExt;
use tokio::sync::mpsc;
use tracing::{info, warn};
use uuid::Uuid;

use super::opened_specs::{self, OpenedSpecs};
use super::registration::{ClockOffset, enforces_tenancy};
use super::sessions::Sessions;
use crate::leadership::{reconcile, term::Term};
use crate::workers::{assignment_limit, deletions};
use drigs_client::rpc::{
    admit::WorkerPrincipal,
    server::Inbound,
    session::{ControllerMessage, Hello, Report, Welcome, WorkerMessage},
};
use drigs_core::model::{
    AssignmentStamp, Assignments, AttemptId, GpuUsage, IndexSet, Tenancy, TokenName, WorkerId,
};
use drigs_core::scheduler::preparation;
use drigs_core::state::Command;

/// The connection of one worker during one leader term.
pub struct Session {
    worker: WorkerId,
    welcome: Welcome,
    principal: WorkerPrincipal,
    clock: ClockOffset,
    incarnation: Uuid,
    /// Whether the worker is personal, but registered at a feature level that could not record that.
    awaits_tenancy: bool,
    hub: Arc<Sessions>,
    term: Arc<Term>,
    outbound: mpsc::Sender<ControllerMessage>,
    sent: Sent,
    specs: OpenedSpecs,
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

impl Session {
    pub fn new(
        hub: Arc<Sessions>,
        term: Arc<Term>,
        hello: &Hello,
        welcome: Welcome,
        principal: WorkerPrincipal,
        clock: ClockOffset,
        outbound: mpsc::Sender<ControllerMessage>,
    ) -> Session {
        Session {
            worker: welcome.worker,
            awaits_tenancy: hello.registration.tenancy != Tenancy::Shared
                && welcome.tenancy == Tenancy::Shared,
            welcome,
            principal,
            clock,
            incarnation: hello.incarnation,
            hub,
            term,
            outbound,
            sent: Sent::default(),
            specs: OpenedSpecs::default(),
        }
    }

    pub async fn run(mut self, mut inbound: Inbound) {
        info!("worker connected");
        let mut wakeups = self.term.wakeups.subscribe(self.worker);
        let mut members = self.hub.raft().members();
        // The membership may have changed since the `Welcome` was built.
        members.mark_changed();
        let mut preparations = self.term.preparations.subscribe();
        loop {
            tokio::select! {
                biased;
                () = self.term.ended.cancelled() => {
                    let leader = self.hub.raft().leadership().borrow().leader_address.clone();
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
                        if self.was_revoked() || !self.handle_report(&report).await {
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
                    if changed.is_err() || self.was_revoked() || !self.send_changes().await {
                        break;
                    }
                }
                Ok(()) = preparations.changed() => {
                    if self.was_revoked() || !self.send_assignments().await {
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
        self.hub.raft().read(|state| !state.tokens.contains(&name))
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
    async fn handle_report(&mut self, report: &Report) -> bool {
        // The worker sends each change once, so no early return may skip this.
        self.hub.raft().read(|state| self.hub.results.record(state, self.worker, &report.results));
        if !self.term.renew(self.worker) {
            // Without a quorum this leader's state may be stale, so it must not reply.
            return true;
        }
        self.hub.touch(self.worker, self.incarnation, report);
        // Record health before committing results, so that retries are not placed on a worker that has just become unhealthy.
        self.term.record_health(self.worker, report);
        self.sent.report_number = report.number;
        let raft = self.hub.raft();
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
            commands
        });
        commands.extend(self.hub.successors(self.worker, &commands).unwrap_or_default());
        commands.extend(deletions::commands(raft, self.worker, report, &self.sent.deletions));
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
        self.sent.deletions = deletions::listed(report);
        let is_open = self.send_assignments().await;
        self.hub.raft().read(|state| self.hub.metrics.record(state, self.worker, &report.metrics));
        if !report.usage.is_empty() {
            self.record_usage(&report.usage).await;
        }
        is_open
    }

    /// Records GPU usage. May write to disk, so it runs after the reply to the worker.
    async fn record_usage(&self, usage: &[GpuUsage]) {
        let (meter, now) = (&self.hub.meter, self.term.now());
        self.hub.raft().read(|state| meter.record(state, self.worker, usage, now));
        meter.flush_if_due(now).await;
    }

    async fn send_changes(&mut self) -> bool {
        let version = self.hub.raft().read(|state| state.assignment_version(self.worker));
        if self.sent.version == Some(version) {
            return true;
        }
        self.send_assignments().await
    }

    async fn send_assignments(&mut self) -> bool {
        if !self.term.may_act() {
            return true;
        }
        if self.awaits_tenancy && enforces_tenancy(self.hub.raft())
            || !self.send_deleted_jobs().await
        {
            return false;
        }
        let index = *self.hub.raft().applied().borrow();
        let (lease, now) = (self.term.lease, self.term.now());
        let members = self.hub.raft().members().borrow().clone();
        let mut preparations =
            self.term.preparations.borrow().get(&self.worker).cloned().unwrap_or_default();
        let read = self.hub.raft().read(|state| {
            preparations.retain(|it| {
                preparation::permitted(state, it.attempt.task.job, self.worker).is_some()
            });
            let version = state.assignment_version(self.worker);
            let row = state.workers.get(&self.worker)?;
            let is_recorded = row.lease >= lease.length;
            let renewal = reconcile::renewal_grant(row, &members);
            let limit = |all| assignment_limit::limit(state, self.worker, all, &self.sent.attempts);
            let orders = || reconcile::orders_at(state, self.worker, lease, now).map(limit);
            is_recorded.then(|| (orders(), renewal, version))
        });
        // End the session so that the worker registers again. Either it was forgotten and would stay idle forever, or its lease
        // length is not recorded and a later leader could not respect it.
        let Some((orders, renewal, version)) = read else { return false };
        let Some(mut orders) = orders else { return true };
        orders.append(&mut preparations);
        Box::pin(self.specs.open(&self.hub.variables, &mut orders)).await;
        let holds = self.hub.raft().read(|state| {
            opened_specs::withhold(state, self.worker, &mut orders, &self.sent.attempts)
        });
        if !holds.is_empty() {
            // A later message repeats what fails.
            let _ = Box::pin(self.term.propose(holds)).await;
        }
        // The settings are read after the assignments, so the worker knows all that preceded those.
        if !self.send_settings().await {
            return false;
        }
        self.sent.version = Some(version);
        self.sent.attempts = orders.iter().map(|order| order.attempt).collect();
        let stamp = AssignmentStamp { term: self.term.number, index };
        let orders = Assignments { stamp, orders, lease: lease.worker_part(), renewal };
        let message = ControllerMessage::Orders { answers: self.sent.report_number, orders };
        self.outbound.send(message).await.is_ok()
    }

    async fn send_settings(&mut self) -> bool {
        let Welcome { worker, protection, maintenance, removed_users, gpus, retention, .. } =
            &mut self.welcome;
        let has_changed = self.hub.raft().read(|state| {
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

    async fn send_deleted_jobs(&mut self) -> bool {
        let changed = self.hub.raft().read(|state| {
            Some(&state.counters.deleted_jobs).filter(|it| **it != self.sent.deleted_jobs).cloned()
        });
        let Some(jobs) = changed else { return true };
        self.sent.deleted_jobs.clone_from(&jobs);
        self.outbound.send(ControllerMessage::DeletedJobs(jobs)).await.is_ok()
    }
}
