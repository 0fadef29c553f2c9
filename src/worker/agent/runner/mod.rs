//! Starts and stops attempts on this worker, following the leader's assignments and local events such as job exits. Does not talk
//! to the controllers.

mod admission;
pub mod cleanup;
mod directories;
mod gangs;
mod idle_gpus;
mod peers;
mod removals;
mod setup;
mod shortages;
mod starter;
mod starts;
mod telemetry;
mod termination;
mod test_pauses;
mod time_limits;

use std::sync::Arc;

use anyhow::Context as _;
use futures::{FutureExt, future::BoxFuture};
use tokio::task::unconstrained;
use tracing::{error, info, warn};

use self::admission::{Admission, Checked};
use self::cleanup::Cleaner;
use self::idle_gpus::IdleGpus;
use self::peers::{Blocked, Reaction};
use self::removals::{Removals, UserData};
use self::starter::Starter;
use self::telemetry::Telemetry;
use self::termination::Termination;
use super::attempts::Attempts;
use super::attempts::lifecycle::{self, Action, Now, Stage, Step};
use super::attempts::reconcile::{Capacity, StopCause};
use super::cgroups;
use super::config::Config;
use super::connection::identity::Identity;
use super::disk::Disk;
use super::driver::docker;
use super::gpu::guard::Verdict;
use super::gpu::{Gpus, ReportedGpus};
use super::launch::LaunchBuilder;
use super::pressure::{self, Pressure};
use super::staging::{self, Failure, Staged, Transfers};
use super::supervisor::{Event, Events, Supervisor};
use crate::data::attempt_dir::{
    DataDir, Found, FoundState, Held, Intent, Launch, Loss, outcome_now,
};
use crate::data::contact::Contact;
use crate::data::datasets;
use crate::data::secrets::SecretEnv;
use crate::system::clock::{BootTime, wall_clock};
use crate::system::gpu::GpuSnapshot;
use crate::system::{account::RunAs, logind};
use drigs_client::{
    rpc::session::{Report, Welcome},
    spawn_blocking,
};
use drigs_core::model::{
    Assignment, AttemptId, EndReason, Ending, Epoch, IndexSet, Millis, StopReason,
    submit_context::SUBMIT_DIR,
};

pub struct Runner {
    pub admission: Admission,
    pub attempts: Attempts,
    pub disk: Disk,
    pub events: Events,
    pub gpus: Gpus,
    pub pressure: Pressure,
    pub starter: Starter,
    pub telemetry: Telemetry,
    pub termination: Termination,
    pub transfers: Transfers,
    config: Arc<Config>,
    supervisor: Supervisor,
    cleaner: Cleaner,
    idle_gpus: IdleGpus,
}

/// Maximum time between the stop signal and SIGKILL for a job that exceeds its VRAM or fills a disk. It is short because other
/// jobs need what it takes.
const EVICTION_GRACE: Millis = Millis::from_secs(5);

impl Runner {
    /// Detects the machine's GPUs, Docker and cgroups, and takes over the attempts `found` on disk from before the worker
    /// restarted.
    pub async fn open(
        config: &Arc<Config>,
        Identity { uuid, boot_id, epoch, .. }: &Identity,
        supervisor: Supervisor,
        events: Events,
        disk: Disk,
        found: &[Found],
    ) -> anyhow::Result<Runner> {
        let dir = supervisor.dir();
        let contact = Contact::open(dir, boot_id)
            .context("cannot start the worker: cannot write the file that records its last contact with the leader")?;
        let mut gpus =
            Gpus::open(&config.gpus, config.vram_guard, dir.root(), *uuid, boot_id).await?;
        gpus.configure(&config.withhold_gpus, config.cuda_check, &config.run_as);
        info!(name = %config.name, %uuid, %epoch, attempts = found.len(), "worker starting");
        let docker = docker::Monitor::start(config.gpus.is_real(), dir.root().to_owned()).await;
        let termination = Termination::open(config).context("cannot listen for signals")?;
        let builder = LaunchBuilder::new(config.clone(), dir.clone(), docker).await;
        cgroups::restore_limits(found);
        let run_as = config.run_as.clone();
        spawn_blocking(move || logind::warn_about_remove_ipc(&run_as)).await?;
        let mut transfers = Transfers::new(config, dir.clone());
        transfers.serve_package_lists().context("cannot listen in the data directory")?;
        let (chunks, has_private_accounts) =
            (transfers.cache.clone(), config.run_as == RunAs::PerUser);
        let pressure = Pressure::start(config.clone(), dir.clone())?;
        let removals = Removals::start(UserData { dir: dir.clone(), chunks, has_private_accounts });
        let mut runner = Runner {
            transfers,
            pressure,
            admission: Admission::new(
                config.clone(),
                dir.clone(),
                boot_id.clone(),
                contact,
                removals,
            ),
            starter: Starter::new(config.clone(), dir.clone(), boot_id.clone(), builder),
            telemetry: Telemetry::start(dir, found),
            idle_gpus: IdleGpus::default(),
            attempts: Attempts::default(),
            disk,
            events,
            gpus,
            termination,
            config: config.clone(),
            supervisor,
            cleaner: Cleaner::default(),
        };
        for found in found {
            runner.adopt(found, *epoch).await;
        }
        Ok(runner)
    }

    /// Rebuilds the stage of an attempt that was found on disk at startup. `epoch` is the machine's reboot count.
    async fn adopt(&mut self, found: &Found, epoch: Epoch) {
        let (attempt, launch) = (found.attempt, found.launch.as_ref());
        let held = launch.map_or_else(|| Held { epoch, ..Held::default() }, |it| it.held.clone());
        // The controllers accept no uploads for an attempt from before a reboot.
        let may_upload = held.epoch >= epoch;
        self.attempts.adopt(attempt, held, launch.map(|it| it.nonce.clone()).unwrap_or_default());
        match &found.state {
            FoundState::NeverStarted => {
                let message = "the worker restarted before the attempt started";
                self.end(attempt, outcome_now(EndReason::NodeLost, message));
            }
            FoundState::Running { shim, main } => {
                self.attempts.set_shim(attempt, *shim);
                main.inspect(|_| self.read_step(attempt));
                self.transfers.adopt(attempt);
            }
            FoundState::SupervisorLost { .. } => self.transfers.adopt(attempt),
            FoundState::Ended(exit) => {
                if exit.has_run() && may_upload {
                    self.transfers.adopt(attempt);
                }
                exit.warning.iter().for_each(|text| self.attempts.add_warning(attempt, text));
                self.send(attempt, lifecycle::Event::Exited(exit.clone().into())).await;
            }
        }
    }

    /// Prepares for a new session with a leader.
    pub fn begin_session(&mut self, is_new_cluster: bool) {
        let outdated = self.attempts.begin_session(is_new_cluster);
        outdated.into_iter().for_each(|attempt| self.transfers.cancel(attempt));
        self.telemetry.begin_session();
        self.delete_jobs(IndexSet::new());
    }

    pub fn assign(&mut self, assignments: Vec<Assignment>) {
        gangs::publish(&assignments, self.dir());
        self.transfers.follow(&assignments);
        self.attempts.assign(assignments, now());
    }

    /// Applies the cluster's settings.
    pub async fn follow(&mut self, welcome: &Welcome) {
        self.admission.follow(welcome);
        self.gpus.follow(&welcome.gpus, welcome.maintenance);
        self.attempts.needs_report = true;
        self.cleaner.retention_period = welcome.retention;
        self.transfers.room.enable(welcome.protection);
        self.starter.builder.is_personal = welcome.tenancy.owner().is_some();
        self.starter.builder.set_cluster(&welcome.cluster_id, welcome.protection).await;
        self.pressure.enable(welcome.protection.then(|| self.starter.builder.memory()));
    }

    /// Shuts the runner down and leaves all jobs running. Removes the worker's cgroups if no job needs them.
    pub async fn close(self) {
        if self.attempts.live().next().is_none() {
            cgroups::clear(self.dir().root());
        }
        self.supervisor.close().await;
    }

    pub fn dir(&self) -> &DataDir {
        self.supervisor.dir()
    }

    /// Keeps handling local events, such as job exits, until the given future completes. Used while the worker has no session
    /// with the leader, so it starts no attempts.
    pub async fn run_during<T>(&mut self, work: impl Future<Output = T>) -> T {
        tokio::pin!(work);
        loop {
            tokio::select! {
                done = &mut work => return done,
                Some(event) = self.events.next() => self.on_event(event).await,
                (attempt, event) = self.transfers.next() => self.on_transfer(attempt, event).await,
                () = self.gpus.changed() => self.guard_vram().await,
                event = self.pressure.next() => self.on_pressure(event).await,
                left = self.termination.next_notice() => self.vacate(left).await,
            }
        }
    }

    /// Builds the worker's next status report for the leader, and marks the current state as reported.
    pub fn take_report(&mut self, number: u64, reported: &mut ReportedGpus) -> Report {
        self.check_setups();
        self.attempts.mark_reported();
        self.telemetry.mark_reported();
        let snapshot = self.offered_gpus();
        let attempts: Vec<_> = self.attempts.reports().collect();
        let results =
            self.telemetry.results.take_updates(&|id| attempts.iter().any(|it| it.attempt == id));
        for (attempt, text) in self.telemetry.metrics.take_warnings() {
            self.attempts.add_warning(attempt, &text);
            self.append_notice(attempt, &text);
        }
        let waits = self.transfers.room.current();
        waits.iter().for_each(|(attempt, reason)| self.attempts.add_warning(*attempt, reason));
        let host = self.telemetry.host_status(!attempts.is_empty());
        let problems = self
            .telemetry
            .problems()
            .chain(self.pressure.problems())
            .chain(self.admission.problem());
        let (slow_datasets, memory) = (self.transfers.fills.slow(), self.pressure.measured());
        Report {
            number,
            activities: self.attempts.activities(&|id| self.transfers.transferred(id)),
            releasable: self.attempts.release(now()),
            complete_datasets: slow_datasets
                .first()
                .map(|_| datasets::complete(self.dir()))
                .unwrap_or_default(),
            slow_datasets,
            in_setup: self.in_setup(),
            progress: self.attempts.progress(),
            deleted: self.cleaner.deletions(Loss::Evicted),
            expired: self.cleaner.deletions(Loss::Expired),
            full_for: self.pressure.full_for(),
            outside_memory: memory.outside,
            excess_memory: memory.excess.into_iter().collect(),
            problems: problems.chain(self.gpus.problems()).collect(),
            without_room: waits.into_iter().map(|(attempt, _)| attempt).collect(),
            host: Some(host),
            attempts,
            gpus: reported.update(&snapshot.gpus),
            settled: self.attempts.is_reconciled(),
            unwell: self.start_blocker(),
            leaving: self.termination.is_announced(),
            usage: self.gpus.usage(),
            gpu_trouble: snapshot.trouble,
            confinement: Some(self.starter.builder.groups.confinement()),
            renewal: None,
            unpausable: self.attempts.unpausable(),
            warnings: self.attempts.warnings(),
            metrics: self.telemetry.metrics.take_updates(),
            results,
        }
    }

    pub fn in_setup(&self) -> Vec<AttemptId> {
        self.attempts.select(|it| it.step() == Some(Step::Setup))
    }

    /// Advances the state machine of each attempt whose setup has ended.
    pub fn check_setups(&mut self) {
        for attempt in self.in_setup() {
            self.read_step(attempt);
            self.attempts.needs_report |= self.attempts.stage(attempt).step() != Some(Step::Setup);
        }
    }

    fn read_step(&mut self, attempt: AttemptId) {
        let step = setup::step(&self.dir().attempt(attempt));
        self.attempts.handle(attempt, lifecycle::Event::Reached(step), now());
    }

    /// Returns the GPUs to offer to the scheduler. A card whose MIG layout changed is withheld while an attempt still uses the
    /// old layout.
    pub fn offered_gpus(&self) -> GpuSnapshot {
        let live = self.attempts.live();
        self.gpus.offer(live.flat_map(|(id, held)| held.gpus.iter().map(move |gpu| (id, gpu))))
    }

    /// Returns why this worker currently cannot start jobs (it is unhealthy, or its machine is about to terminate), or `None` if it
    /// can.
    fn start_blocker(&self) -> Option<String> {
        let terminating = self
            .termination
            .is_announced()
            .then_some("the machine is about to terminate (it received a termination notice)");
        let failed_start = || self.starter.problem().map(str::to_owned);
        terminating.map(str::to_owned).or_else(|| self.disk.problem()).or_else(failed_start)
    }

    pub fn has_terminated(&self) -> bool {
        self.termination.is_complete(self.attempts.is_empty() && self.transfers.has_handed_over())
    }

    pub fn record_contact(&mut self, sent: BootTime) {
        if let Err(error) = self.admission.record_contact(sent) {
            warn!(%error, "cannot save the time of the last contact with the leader; jobs may be stopped as if the worker were disconnected");
        }
    }

    /// Requests the kill of the attempts that the leader no longer assigns to this worker. Returns whether all requests were
    /// delivered. Otherwise a paused attempt would resume when contact returns, although its task may now run on another worker.
    pub async fn kill_unassigned(&mut self) -> bool {
        let mut is_delivered = true;
        for attempt in self.attempts.unassigned() {
            if !self.dir().attempt(attempt).must_be_killed() {
                self.send(attempt, lifecycle::Event::Stop(StopCause::NotOurs)).await;
                let (stage, dir) = (self.attempts.stage(attempt), self.dir().attempt(attempt));
                // An attempt without a directory has no shim that could resume it.
                is_delivered &= matches!(stage, Stage::Executing { is_stopping: true, .. })
                    || dir.path().try_exists().is_ok_and(|it| !it);
            }
        }
        is_delivered
    }

    pub fn prune(&mut self) {
        self.transfers.prune();
        self.admission.prune(&self.attempts);
        self.cleaner.prune(self.supervisor.dir(), &self.starter.builder.groups, &self.config);
        let assigned = self.attempts.assigned().cloned().collect();
        self.cleaner.trim_caches(self.supervisor.dir(), self.config.cache_limits, assigned);
    }

    pub fn delete_jobs(&mut self, jobs: IndexSet) {
        self.cleaner.delete_jobs(self.supervisor.dir(), jobs);
    }

    /// Applies the limits of all jobs together, if the running jobs were above them.
    pub async fn retry_limits(&mut self) {
        if self.starter.builder.groups.is_over_budget {
            self.starter.builder.limit_all_jobs().await;
        }
    }

    pub async fn on_heartbeat(&mut self) {
        self.cleaner.update_deletions(self.supervisor.dir());
        self.transfers.hand_over(self.termination.is_announced() && self.attempts.is_empty());
        if self.starter.is_probe_due() {
            self.attempts.needs_report = true;
            if !self.starter.probe(&self.supervisor).await {
                // Old job output may be filling the disk.
                self.prune();
            }
        }
        for (attempt, why) in self.telemetry.metrics.take_hung_launchers() {
            self.enforce(attempt, Verdict::End(why), EndReason::StartFailed, EVICTION_GRACE).await;
        }
        self.collect_gpu_outcomes().await;
    }

    pub async fn on_checked(&mut self, checked: Checked) {
        match checked {
            Checked::Directory => {}
            Checked::Peers(attempt, blocked) => self.on_peers_checked(attempt, blocked),
        }
        self.start_waiting().await;
    }

    fn on_peers_checked(&mut self, attempt: AttemptId, blocked: Option<Blocked>) {
        let is_waiting = *self.attempts.stage(attempt) == Stage::Waiting;
        let blocked = self.attempts.assignment(attempt).zip(blocked);
        match blocked.map(|(it, blocked)| self.admission.on_peer_blocked(it, blocked)) {
            Some(Reaction::End(outcome)) if is_waiting => self.end(attempt, *outcome),
            Some(Reaction::End(_)) => {}
            Some(Reaction::Warn(text)) => {
                self.attempts.add_warning(attempt, &text);
                self.append_notice(attempt, &text);
            }
            None if is_waiting => self.admission.on_peers_reached(attempt.task),
            None => {}
        }
    }

    pub async fn on_event(&mut self, event: Event) {
        match event {
            Event::Started { attempt, shim, main } => {
                let assignment = self.attempts.assignment(attempt);
                if assignment.is_some_and(|it| test_pauses::are_wanted(&it.spec)) {
                    drigs_client::spawn(test_pauses::run(self.dir().attempt(attempt), main));
                }
                self.attempts.set_shim(attempt, shim);
                self.read_step(attempt);
                self.attempts.needs_report |= starts::is_urgent(self.attempts.assignment(attempt));
                self.attempts.needs_report |= self.starter.problem().is_some();
                self.telemetry.on_start(attempt, shim);
                self.starter.on_start();
                return;
            }
            Event::Ended { attempt, exit } if attempt.is_preparation() => {
                self.send(attempt, lifecycle::Event::Exited(exit.into())).await
            }
            Event::Ended { attempt, exit } => {
                exit.warning.iter().for_each(|text| self.attempts.add_warning(attempt, text));
                self.starter.on_exit(attempt, &exit, self.attempts.stage(attempt).step());
                if !exit.has_run() {
                    self.transfers.cancel(attempt);
                }
                let assignment = self.attempts.assignment(attempt);
                let killed = assignment.and_then(|it| self.pressure.on_exit(it, &exit));
                killed.iter().for_each(|text| self.append_notice(attempt, text));
                self.telemetry.on_exit(attempt, &exit, killed.is_some());
                self.send(attempt, lifecycle::Event::Exited(exit.into())).await;
            }
            Event::Unpausable { attempt } => {
                warn!(%attempt, "the job cannot be paused; asking the leader not to move it early");
                self.attempts.set_unpausable(attempt);
            }
            Event::Warning { attempt, text } => self.attempts.add_warning(attempt, &text),
            Event::Results { attempt, results } => {
                return self.telemetry.results.record(attempt, results);
            }
            Event::Progress { attempt, progress } => {
                return self.attempts.set_progress(attempt, progress);
            }
            Event::ShimLost { attempt } => {
                warn!(%attempt, "the attempt's supervising process (shim) was killed; killing the job's remaining processes")
            }
        }
        self.attempts.needs_report = true;
    }

    pub async fn on_transfer(&mut self, attempt: AttemptId, event: staging::Event) {
        match event {
            staging::Event::Downloaded => self.send(attempt, lifecycle::Event::Downloaded).await,
            staging::Event::DownloadFailed(failure) => {
                let outcome = self.start_failure(attempt, failure);
                self.end(attempt, outcome);
            }
            staging::Event::Captured => {
                self.send(attempt, lifecycle::Event::Captured).await;
                self.attempts.needs_report |= self.attempts.has_gpus(attempt);
            }
            staging::Event::Uploaded(outcome) => {
                // A successful attempt's message lists what was not stored. As a warning, it also appears outside `inspect`.
                if let (EndReason::Success, Some(message)) = (outcome.reason, &outcome.message) {
                    self.attempts.add_warning(attempt, message);
                }
                self.end(attempt, outcome);
            }
        }
    }

    pub async fn on_pressure(&mut self, event: pressure::Event) {
        match event {
            pressure::Event::Changed => self.attempts.needs_report = true,
            pressure::Event::Stop(attempt, reason, why) => {
                self.enforce(attempt, Verdict::End(why), reason, EVICTION_GRACE).await
            }
            pressure::Event::Judged(attempt, outcome) => self.on_diagnosis(attempt, outcome).await,
        }
    }

    /// Records the jobs' GPU usage, and warns or stops jobs that use more VRAM than they were allocated. Runs after each GPU poll,
    /// even without a connection to the leader.
    pub async fn guard_vram(&mut self) {
        let tenants = self.attempts.tenants();
        self.telemetry.metrics.on_gpu_poll(&tenants, &self.gpus.now());
        self.pressure.on_gpu_poll(&self.attempts, &self.gpus.now());
        let has_leak = self.gpus.has_leftovers(&tenants);
        self.cleaner.on_gpu_reading(self.supervisor.dir(), &self.starter.builder.groups, has_leak);
        for (attempt, verdict) in self.gpus.guard(&tenants, self.attempts.is_reconciled()) {
            self.enforce(attempt, verdict, EndReason::VramLimit, EVICTION_GRACE).await;
        }
    }

    /// Warns or stops jobs whose GPUs stay idle. Runs after each GPU poll, but only during a session with the leader, so that an
    /// outage of the controllers ends no job.
    pub async fn guard_idle_gpus(&mut self) {
        let (snapshot, dir) = (self.gpus.now(), self.supervisor.dir());
        let notify = |attempt, text: &str| append_notice(dir, attempt, text);
        let verdicts = self.idle_gpus.check(&mut self.attempts, &snapshot, &notify);
        for (attempt, verdict) in verdicts {
            self.enforce(attempt, verdict, EndReason::Timeout, Millis(u64::MAX)).await;
        }
    }

    /// Warns or stops a job that uses too much VRAM or disk, or leaves its GPUs idle, as `verdict` says. In both cases, writes an
    /// explanation to the job's output.
    async fn enforce(
        &mut self,
        attempt: AttemptId,
        verdict: Verdict,
        reason: EndReason,
        max_grace: Millis,
    ) {
        match verdict {
            Verdict::Warn(text) => {
                warn!(%attempt, text);
                self.append_notice(attempt, &text);
            }
            Verdict::End(by) => {
                let grace = self.attempts.assignment(attempt).map(|it| it.spec.stop.grace);
                let grace = grace.unwrap_or(Millis(0)).min(max_grace);
                let intent = Intent { reason, by, notice: Millis(0), grace };
                self.send(attempt, lifecycle::Event::Enforce(intent)).await;
            }
        }
    }

    fn start_failure(&mut self, attempt: AttemptId, failure: Failure) -> Ending {
        if matches!(failure, Failure::Worker(_)) {
            self.prune();
        }
        self.starter.on_failure(attempt, failure)
    }

    async fn on_diagnosis(&mut self, attempt: AttemptId, outcome: Ending) {
        let is_ours = self.attempts.is_ours(attempt);
        self.send(attempt, lifecycle::Event::Diagnosed { outcome, is_ours }).await;
    }

    /// Finishes the failed GPU attempts whose cause is now known, then starts the attempts that were waiting for their resources. A
    /// GPU job's failure is held back until the next poll of the GPU driver, which shows whether a GPU fault caused it.
    pub async fn collect_gpu_outcomes(&mut self) {
        self.update_gpus();
        for attempt in self.gpus.take_delayed() {
            self.append_notice(attempt, "the command has failed; its result waits for the GPU's driver, for up to two minutes");
        }
        let is_stopped = |id| self.attempts.assignment(id).is_none_or(|it| it.stop.is_some());
        for (attempt, outcome) in self.gpus.take_outcomes(&is_stopped) {
            self.on_diagnosis(attempt, outcome).await;
        }
        self.start_waiting().await;
    }

    /// Handles all queued local events, such as job exits, then starts the assigned attempts for which resources are now free.
    pub async fn start_waiting(&mut self) {
        while let Some(Some(event)) = unconstrained(self.events.next()).now_or_never() {
            self.on_event(event).await;
        }
        if self.attempts.has_waiting() {
            self.reconcile().await;
        }
    }

    /// Starts, stops and archives attempts, so that the worker runs what the leader has assigned.
    pub async fn reconcile(&mut self) {
        let capacity = Capacity { cpus: self.config.cpus, memory: self.starter.builder.memory() };
        let blocker = self.start_blocker();
        self.update_gpus();
        let actions = self.attempts.reconcile(capacity, now(), &mut |it| {
            self.admission.conditions(it, blocker.clone(), &self.pressure, &self.gpus)
        });
        self.admission.forget_refusals();
        self.perform(actions).await;
        time_limits::publish(&mut self.attempts, self.supervisor.dir());
    }

    fn update_gpus(&mut self) {
        let assigned = self.attempts.assigned().flat_map(|it| &it.slice.gpus);
        self.gpus.update(self.attempts.executing_gpus(), assigned);
    }

    /// Passes an event to an attempt, and performs the resulting action.
    async fn send(&mut self, attempt: AttemptId, event: lifecycle::Event) {
        if let Some(action) = self.attempts.handle(attempt, event, now()) {
            self.perform(vec![(attempt, action)]).await;
        }
    }

    fn end(&mut self, attempt: AttemptId, outcome: Ending) {
        self.attempts.handle(attempt, lifecycle::Event::Finished(outcome), now());
    }

    /// Performs the actions of the attempts' state machines. Launches and archives are done in batches.
    fn perform(&mut self, actions: Vec<(AttemptId, Action)>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let (mut launches, mut committed) = (Vec::new(), Vec::new());
            for (id, action) in actions {
                let (mut diagnosis, mut outcome) = (None, None);
                match action {
                    Action::Download => outcome = self.download(id).await.err(),
                    Action::CancelDownload => self.transfers.cancel(id),
                    Action::Launch => {
                        outcome = self.prepare_launch(id).await.map(|it| launches.push(it)).err()
                    }
                    Action::Stop(cause) => {
                        let (dir, has_results) =
                            (self.dir().attempt(id), self.transfers.has_results(id));
                        self.send_stop(id, self.termination.intent(cause, &dir, has_results)).await;
                    }
                    Action::Enforce(intent) => {
                        self.append_notice(id, &format!("stopping this job: {}", intent.by));
                        self.send_stop(id, intent).await;
                    }
                    Action::DiagnoseGpus(exit) => {
                        let assignment = self.attempts.assignment(id);
                        diagnosis = match assignment.and_then(|it| self.attempts.tenant(it)) {
                            Some(tenant) => self.gpus.release(tenant, &exit),
                            None => Some(exit.to_ending()),
                        }
                    }
                    Action::DiagnoseDisk(exit) => {
                        let exit = self.telemetry.finish(id, self.attempts.has_gpus(id), exit);
                        diagnosis = self.pressure.judge(id, self.attempts.assignment(id), exit);
                    }
                    Action::Upload(exit) => {
                        outcome = self.transfers.finish(id, exit, self.attempts.assignment(id))
                    }
                    Action::ShortenRetries => self.transfers.shorten_retries(id),
                    Action::Abandon(exit) => outcome = Some(self.transfers.abandon(id, exit)),
                    Action::Account => outcome = Some(self.account(id)),
                    Action::Archive => committed.push(id),
                }
                if let Some(diagnosis) = diagnosis {
                    self.on_diagnosis(id, diagnosis).await;
                }
                outcome.into_iter().for_each(|outcome| self.end(id, outcome));
            }
            if !launches.is_empty()
                && let Err(error) = self.supervisor.start_with_secrets(launches).await
            {
                error!(%error, "cannot start new attempts: the worker's process supervisor is unavailable");
            }
            if !committed.is_empty() {
                self.archive(committed);
            }
        })
    }

    fn account(&mut self, attempt: AttemptId) -> Ending {
        let stored = self.dir().find(attempt).and_then(|dir| dir.exit());
        let lost = || outcome_now(EndReason::NodeLost, "the worker has no record of the attempt");
        self.transfers.abandon(attempt, stored.map_or_else(lost, |it| it.to_ending()))
    }

    async fn download(&mut self, attempt: AttemptId) -> Result<(), Ending> {
        let assignment = self
            .admission
            .localize(self.attempts.assignment(attempt).expect("it was just admitted"));
        let account = self.starter.account(&assignment, &mut self.pressure).await?;
        self.transfers.download(assignment, account);
        Ok(())
    }

    /// Returns the settings and secrets with which to start an attempt. Its download, if it has one, becomes its directory.
    async fn prepare_launch(
        &mut self,
        attempt: AttemptId,
    ) -> Result<(Launch, Option<SecretEnv>), Ending> {
        let assignment = &self
            .admission
            .localize(self.attempts.assignment(attempt).expect("it was just admitted"));
        let staged = self.transfers.take_download(attempt);
        let launch = self
            .starter
            .build(assignment, staged.as_deref(), &mut self.pressure, &self.gpus)
            .await?;
        let (mut has_results, mut locks, mut job_secrets) = (false, Vec::new(), None);
        if let Some(staged) = staged {
            let Staged { plan, secrets, draft, dataset_locks, path_lock: _path_lock, .. } = *staged;
            (has_results, locks, job_secrets) = (plan.has_results(), dataset_locks, secrets);
            let created = self.starter.create_dir(attempt, launch.clone(), draft).await;
            created.map_err(|failure| self.start_failure(attempt, failure))?;
        }
        if assignment.spec.misses_directory() && assignment.spec.env.contains_key(SUBMIT_DIR) {
            self.attempts.add_warning(attempt, &assignment.spec.missing_directory_notice());
        }
        self.attempts.set_launch(&launch);
        self.telemetry.metrics.insert(&launch);
        self.attempts.assignment(attempt).inspect(|it| self.telemetry.metrics.check_launchers(it));
        self.transfers.watch(attempt, has_results, locks);
        Ok((launch, job_secrets))
    }

    /// Moves the directories of finished attempts to `finished/` in the background. If that fails, the worker reports those
    /// attempts again after its next restart.
    fn archive(&mut self, attempts: Vec<AttemptId>) {
        attempts.iter().for_each(|attempt| _ = self.telemetry.metrics.remove(*attempt));
        let forget = self.supervisor.forget(attempts.clone());
        let (dir, groups) = (self.dir().clone(), self.starter.builder.groups.clone());
        drigs_client::spawn(cleanup::archive(forget, attempts, dir, groups));
    }

    /// Stops all attempts as preempted, because the machine will shut down after the time `left`. Does not wait for the
    /// controllers, which may be unreachable.
    pub async fn vacate(&mut self, left: Millis) {
        if self.termination.announce(left) {
            warn!(%left, "termination notice received; stopping all jobs so that they can be requeued");
            self.attempts.needs_report = true;
            // The jobs must be free to run elsewhere first.
            self.transfers.stores_output = false;
            for attempt in self.attempts.live().map(|(id, _)| id).collect::<Vec<_>>() {
                let cause = StopCause::Ordered(StopReason::Preempted);
                self.send(attempt, lifecycle::Event::Stop(cause)).await;
            }
        }
    }

    /// Only the worker knows for certain that the command has not begun, so the leader does not stop the attempt itself.
    pub async fn hand_over(&mut self, attempt: AttemptId) {
        self.send(attempt, lifecycle::Event::HandOver).await;
    }

    async fn send_stop(&mut self, attempt: AttemptId, intent: Intent) {
        info!(%attempt, reason = %intent.reason, by = intent.by, "stopping attempt");
        if let Err(error) = self.supervisor.stop(attempt, intent).await {
            warn!(%attempt, %error, "cannot stop the attempt; retrying after the leader's next update");
            self.attempts.handle(attempt, lifecycle::Event::StopIsOutdated, now());
        }
    }

    fn append_notice(&self, attempt: AttemptId, text: &str) {
        append_notice(self.dir(), attempt, text);
    }
}

fn append_notice(dir: &DataDir, attempt: AttemptId, text: &str) {
    if let Err(error) = dir.attempt(attempt).append_notice(text) {
        warn!(%attempt, %error, "cannot append a notice to the job's output");
    }
}

fn now() -> Now {
    Now { wall: wall_clock(), boot: BootTime::now() }
}
