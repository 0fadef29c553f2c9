//! Starts and stops attempts on this worker, following the leader's assignments and local events such as job exits. Does not talk
//! to the controllers.

use std::{collections::BTreeMap, io, sync::Arc};

use anyhow::Context as _;
use futures::FutureExt;
use tokio::task::unconstrained;
use tracing::{error, info, warn};

use super::{
    attempts::{Attempts, Stage},
    cleanup::{self, Cleaner},
    disk::Disk,
    health::Health,
    launch::LaunchBuilder,
    peers::{Blocked, Peers, Reaction},
    removals::{Removals, UserData},
    setup,
    shortages::Shortages,
    startup,
    termination::Termination,
    test_pauses, time_limits,
};
use crate::{
    agent::reconcile::{Action, Capacity, StopCause},
    attempt_dir::{DataDir, Ended, Exit, Found, FoundState, Intent, Launch, outcome_now},
    cgroup,
    config::Config,
    connection::{
        contact::{Contact, last_renewal},
        identity::Identity,
    },
    driver::{docker, secrets::SecretEnv},
    gpu::{
        GpuSnapshot, Gpus, ReportedGpus,
        guard::Verdict,
        idle::{IdleGuard, Observation},
        unused::UnusedGpus,
    },
    metrics::Recorder,
    pressure::{self, Pressure},
    staging::{self, Failure, Staged, Transfers, needs_staging},
    supervisor::{Event, Events, Supervisor},
    system::{clock::BootTime, logind, machine},
};
use drigs_client::{
    rpc::session::{Report, Welcome},
    spawn_blocking,
};
use drigs_core::model::{
    Assignment, AttemptId, EndReason, Ending, Epoch, HostPaths, HostStatus, IndexSet, JobSpec,
    LostAfter, Millis, StopReason,
};

pub struct Runner {
    pub attempts: Attempts,
    pub builder: LaunchBuilder,
    pub disk: Disk,
    pub events: Events,
    pub gpus: Gpus,
    pub peers: Peers,
    pub pressure: Pressure,
    pub termination: Termination,
    pub transfers: Transfers,
    /// The attempts that have finished downloading their input data and are waiting to start.
    staged: BTreeMap<AttemptId, Box<Staged>>,
    boot_id: String,
    config: Arc<Config>,
    supervisor: Supervisor,
    contact: Contact,
    health: Health,
    cleaner: Cleaner,
    removals: Removals,
    shortages: Shortages,
    metrics: Recorder,
    idle_guard: IdleGuard,
    unused_gpus: UnusedGpus,
    host: HostStatus,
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
        let docker = docker::Monitor::start(config.gpus.is_real()).await;
        let termination = Termination::open(config).context("cannot listen for signals")?;
        let builder = LaunchBuilder::new(config.clone(), dir.clone(), docker).await;
        startup::restore_limits(found);
        let run_as = config.run_as.clone();
        spawn_blocking(move || logind::warn_about_remove_ipc(&run_as)).await?;
        let transfers = Transfers::new(config, dir.clone());
        let (chunks, has_private_accounts) = (transfers.cache.clone(), config.run_as.is_per_user());
        let mut runner = Runner {
            transfers,
            pressure: Pressure::start(config.clone(), dir.clone(), chunks.clone())?,
            removals: Removals::start(UserData { dir: dir.clone(), chunks, has_private_accounts }),
            shortages: Shortages::default(),
            peers: Peers::default(),
            metrics: Recorder::start(dir, found),
            idle_guard: IdleGuard::default(),
            unused_gpus: UnusedGpus::default(),
            host: machine::host_status(),
            staged: BTreeMap::new(),
            boot_id: boot_id.clone(),
            attempts: Attempts::adopt(found, *epoch),
            builder,
            disk,
            events,
            gpus,
            termination,
            config: config.clone(),
            supervisor,
            contact,
            health: Health::default(),
            cleaner: Cleaner::default(),
        };
        found.iter().for_each(|found| runner.resume_uploads(found, *epoch));
        Ok(runner)
    }

    /// Resumes the uploads of an attempt that the worker found on disk at startup, and records its result if it has ended. `epoch`
    /// is the machine's reboot count. An attempt from before the last reboot uploads nothing, because the controllers would reject
    /// the data.
    fn resume_uploads(&mut self, Found { attempt, launch, state }: &Found, epoch: Epoch) {
        match state {
            FoundState::NeverStarted => {}
            FoundState::Running { .. } | FoundState::SupervisorLost { .. } => {
                self.transfers.adopt(*attempt)
            }
            FoundState::Ended(exit) => {
                // The controllers accept no uploads for an attempt from before a reboot.
                if has_run(exit) && launch.as_ref().is_none_or(|it| it.held.epoch >= epoch) {
                    self.transfers.adopt(*attempt);
                }
                exit.warning.iter().for_each(|text| self.attempts.add_warning(*attempt, text));
                self.finish(*attempt, exit.to_ending());
            }
        }
    }

    /// Prepares for a new session with a leader. If the worker has joined a different cluster, discards the downloads of attempts
    /// that have not started, because the same attempt id may belong to another job there.
    pub fn begin_session(&mut self, is_new_cluster: bool) {
        self.attempts.begin_session(is_new_cluster);
        self.metrics.begin_session();
        self.delete_jobs(IndexSet::new());
        let live = self.attempts.live().map(|(id, _)| id);
        let outdated: Vec<_> = live
            .filter(|id| is_new_cluster && self.attempts.stage(*id) == Stage::Downloading)
            .collect();
        for attempt in &outdated {
            self.transfers.cancel(*attempt);
            self.staged.remove(attempt);
        }
        self.attempts.remove(&outdated);
    }

    /// Applies the cluster's settings.
    pub async fn follow(&mut self, welcome: &Welcome) {
        self.removals.update(welcome.worker, &welcome.removed_users);
        self.gpus.follow(&welcome.gpus, welcome.maintenance);
        self.attempts.needs_report = true;
        self.pressure.enable(welcome.protection);
        self.transfers.room.enable(welcome.protection);
        self.builder.set_cluster(&welcome.cluster_id, welcome.protection).await;
    }

    /// Shuts the runner down and leaves all jobs running. Removes the worker's cgroups if no job needs them.
    pub async fn close(self) {
        if self.attempts.live().next().is_none() {
            cgroup::clear(self.dir().root());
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
                Some(event) = self.events.next() => self.on_event(event),
                (attempt, event) = self.transfers.next() => self.on_transfer(attempt, event),
                () = self.gpus.changed() => self.guard_vram().await,
                event = self.pressure.next() => self.on_pressure(event).await,
                left = self.termination.next_notice() => self.vacate(left).await,
            }
        }
    }

    /// Builds the worker's next status report for the leader, and marks the current state as reported.
    pub fn take_report(&mut self, number: u64, reported: &mut ReportedGpus) -> Report {
        self.attempts.mark_reported();
        let snapshot = self.offered_gpus();
        let attempts: Vec<_> = self.attempts.reports().collect();
        let waits = self.transfers.room.current();
        waits.iter().for_each(|(attempt, reason)| self.attempts.add_warning(*attempt, reason));
        let problems =
            self.shortages.problems().chain(self.pressure.problem()).chain(self.removals.problem());
        let executing =
            self.attempts.live().filter(|it| self.attempts.stage(it.0) == Stage::Executing);
        let in_setup = executing
            .filter_map(|it| self.attempts.assignment(it.0))
            .filter(|it| setup::is_pending(self.dir(), it));
        let in_setup = in_setup.map(|it| (it.attempt, String::from("in its setup")));
        Report {
            number,
            activities: self.transfers.activities().chain(in_setup).collect(),
            releasable: self.attempts.release(),
            slow_datasets: self.transfers.fills.slow(),
            problems: problems.chain(self.gpus.problems()).collect(),
            without_room: waits.into_iter().map(|(attempt, _)| attempt).collect(),
            host: Some(machine::refresh_status(&mut self.host, !attempts.is_empty())),
            attempts,
            gpus: reported.update(&snapshot.gpus),
            settled: self.attempts.is_reconciled(),
            unwell: self.start_blocker(),
            leaving: self.termination.is_announced(),
            usage: self.gpus.usage(),
            gpu_trouble: snapshot.trouble,
            confinement: Some(self.builder.groups.confinement()),
            renewal: None,
            unpausable: self.attempts.unpausable(),
            warnings: self.attempts.warnings(),
            metrics: self.metrics.take_updates(),
        }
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
        let failed_start = || self.health.problem().map(str::to_owned);
        terminating.map(str::to_owned).or_else(|| self.disk.problem()).or_else(failed_start)
    }

    pub fn has_terminated(&self) -> bool {
        self.termination.is_complete(self.attempts.is_empty())
    }

    pub fn record_contact(&mut self, sent: BootTime) {
        if let Err(error) = self.contact.record(sent) {
            warn!(%error, "cannot save the time of the last contact with the leader; jobs may be stopped as if the worker were disconnected");
        }
    }

    /// Requests the kill of the attempts that the leader no longer assigns to this worker. Returns whether all requests were
    /// delivered. Otherwise a paused attempt would resume when contact returns, although its task may now run on another worker.
    pub async fn kill_unassigned(&mut self) -> bool {
        let mut is_delivered = true;
        for attempt in self.attempts.unassigned() {
            if !self.dir().attempt(attempt).must_be_killed() {
                self.stop(attempt, StopCause::NotOurs).await;
                // An attempt without a directory has no shim that could resume it.
                is_delivered &= !self.attempts.can_stop(attempt)
                    || self.dir().attempt(attempt).path().try_exists().is_ok_and(|it| !it);
            }
        }
        is_delivered
    }

    pub fn prune(&mut self) {
        self.transfers.prune();
        self.peers.prune(|it| self.attempts.assignment(it).is_some());
        self.cleaner.prune(self.supervisor.dir(), &self.builder.groups, self.config.retention);
        self.cleaner.trim_caches(self.supervisor.dir(), self.config.cache_limits);
    }

    pub fn delete_jobs(&mut self, jobs: IndexSet) {
        self.cleaner.delete_jobs(self.supervisor.dir(), jobs);
    }

    /// Applies the limits of all jobs together, if the running jobs were above them.
    pub async fn retry_limits(&mut self) {
        if self.builder.groups.is_over_budget {
            self.builder.limit_all_jobs().await;
        }
    }

    pub async fn on_heartbeat(&mut self) {
        // Probe the disk, so that no job has to fail to show that it is still full.
        if self.health.is_probe_due() {
            self.attempts.needs_report = true;
            match self.supervisor.probe().await {
                Ok(()) => {
                    // The failure may have been caused by deleted cgroups.
                    self.builder.repair_cgroups().await;
                    self.health.probe_succeeded();
                }
                Err(reason) => {
                    self.health.back_off(reason);
                    // Old job output may be filling the disk.
                    self.prune();
                }
            }
        }
        self.collect_gpu_outcomes().await;
    }

    pub async fn on_peers_checked(&mut self, attempt: AttemptId, blocked: Option<Blocked>) {
        let is_waiting = self.attempts.waiting().any(|it| it.attempt == attempt);
        match self
            .attempts
            .assignment(attempt)
            .zip(blocked)
            .map(|(it, blocked)| self.peers.react(it, blocked))
        {
            Some(Reaction::End(outcome)) if is_waiting => self.attempts.skip(attempt, *outcome),
            Some(Reaction::End(_)) => {}
            Some(Reaction::Warn(text)) => {
                self.attempts.add_warning(attempt, &text);
                self.append_notice(attempt, &text);
            }
            None if is_waiting => self.peers.clear(attempt.task),
            None => {}
        }
        self.start_waiting().await;
    }

    pub fn on_event(&mut self, event: Event) {
        match event {
            Event::Started { attempt, shim, main } => {
                if self
                    .attempts
                    .assignment(attempt)
                    .is_some_and(|it| test_pauses::are_wanted(&it.spec))
                {
                    drigs_client::spawn(test_pauses::run(self.dir().attempt(attempt), main));
                }
                self.attempts.set_running(attempt, shim);
                self.metrics.on_start(attempt, shim);
                self.attempts.needs_report |= self.health.problem().is_some();
                self.health = Health::default();
                return;
            }
            Event::Ended { attempt, exit } if attempt.is_preparation() => {
                self.finish(attempt, exit.to_ending())
            }
            Event::Ended { attempt, exit } => {
                self.metrics.on_exit(attempt, &exit);
                exit.warning.iter().for_each(|text| self.attempts.add_warning(attempt, text));
                // A short attempt reports no start, so its end is the proof that this worker can start jobs.
                if matches!(exit.ended, Ended::Exit(_)) && !self.attempts.is_running(attempt) {
                    self.health = Health::default();
                }
                if let Ended::WorkerFailed { message } = &exit.ended {
                    self.health.start_failed(attempt, message);
                    self.builder.docker.recheck();
                }
                if !has_run(&exit) {
                    self.transfers.cancel(attempt);
                }
                let assignment = self.attempts.assignment(attempt);
                assignment.inspect(|it| self.shortages.on_exit(it, &exit));
                let outcome = match assignment.and_then(|it| self.attempts.tenant(it)) {
                    Some(tenant) => self.gpus.release(tenant, &exit),
                    None => Some(exit.to_ending()),
                };
                if let Some(outcome) = outcome {
                    self.judge(attempt, outcome);
                }
            }
            Event::Unpausable { attempt } => {
                warn!(%attempt, "the job cannot be paused; asking the leader not to move it early");
                self.attempts.set_unpausable(attempt);
            }
            Event::Warning { attempt, text } => self.attempts.add_warning(attempt, &text),
            Event::ShimLost { attempt } => {
                warn!(%attempt, "the attempt's supervising process (shim) was killed; killing the job's remaining processes")
            }
        }
        self.attempts.needs_report = true;
    }

    pub fn on_transfer(&mut self, attempt: AttemptId, event: staging::Event) {
        match event {
            staging::Event::Downloaded(staged) => _ = self.staged.insert(attempt, staged),
            staging::Event::DownloadFailed(failure) => self.fail_start(attempt, failure),
            staging::Event::Captured => self.attempts.set_captured(attempt),
            staging::Event::Uploaded(outcome) => {
                // A successful attempt's message lists what was not stored. As a warning, it also appears outside `inspect`.
                if let (EndReason::Success, Some(message)) = (outcome.reason, &outcome.message) {
                    self.attempts.add_warning(attempt, message);
                }
                self.attempts.finish(attempt, outcome);
            }
        }
    }

    pub async fn on_pressure(&mut self, event: pressure::Event) {
        match event {
            pressure::Event::Changed => self.attempts.needs_report = true,
            pressure::Event::Stop(attempt, why) => {
                self.enforce(attempt, Verdict::End(why), EndReason::DiskFull, EVICTION_GRACE).await
            }
            pressure::Event::Judged(attempt, outcome) => self.finish(attempt, outcome),
        }
    }

    /// Finishes an attempt that has exited, unless it must first be known who has filled the disk.
    fn judge(&mut self, attempt: AttemptId, outcome: Ending) {
        if let Some(outcome) = self.pressure.judge(attempt, outcome) {
            self.finish(attempt, outcome);
        }
    }

    fn fail_start(&mut self, attempt: AttemptId, failure: Failure) {
        let outcome = match failure {
            Failure::Job(message) => outcome_now(EndReason::StartFailed, &message),
            Failure::Cluster(message) => outcome_now(EndReason::NodeLost, &message),
            Failure::Worker(message) => {
                self.health.start_failed(attempt, &message);
                self.prune();
                outcome_now(EndReason::NodeLost, &message)
            }
        };
        self.attempts.finish(attempt, outcome);
    }

    /// Handles an attempt that has exited: queues its outcome for the leader, or first starts uploading its results if it has any.
    fn finish(&mut self, attempt: AttemptId, mut outcome: Ending) {
        outcome.metrics = self.metrics.remove(attempt);
        if self.attempts.has_gpus(attempt)
            && let Some(time) = setup::duration(&self.dir().attempt(attempt), &outcome)
        {
            outcome.metrics.get_or_insert_default().setup = time;
        }
        let assignment = self.attempts.assignment(attempt);
        if assignment.is_none() && self.attempts.is_current() {
            self.transfers.cancel(attempt);
        }
        match self.transfers.finish(attempt, outcome.clone(), assignment) {
            Some(outcome) => self.attempts.finish(attempt, outcome),
            None => self.attempts.set_uploading(attempt, &outcome),
        }
    }

    /// Finishes the failed GPU attempts whose cause is now known, then starts the attempts that were waiting for their resources. A
    /// GPU job's failure is held back until the next poll of the GPU driver, which shows whether a GPU fault caused it.
    pub async fn collect_gpu_outcomes(&mut self) {
        self.gpus.update(self.attempts.executing_gpus());
        self.gpus.take_outcomes().into_iter().for_each(|(id, outcome)| self.judge(id, outcome));
        self.start_waiting().await;
    }

    /// Handles all queued local events, such as job exits, then starts the assigned attempts for which resources are now free.
    pub async fn start_waiting(&mut self) {
        while let Some(Some(event)) = unconstrained(self.events.next()).now_or_never() {
            self.on_event(event);
        }
        if self.attempts.waiting().next().is_some() || !self.staged.is_empty() {
            self.reconcile().await;
        }
    }

    /// Starts and stops attempts so that the worker runs what the leader has assigned. Once the cluster has recorded an attempt's
    /// result, moves its directory to `finished/`.
    pub async fn reconcile(&mut self) {
        let capacity = Capacity { cpus: self.config.cpus, memory: self.builder.memory() };
        let (mut launches, mut committed) = (Vec::new(), Vec::new());
        let blocker = self.start_blocker();
        self.gpus.update(self.attempts.executing_gpus());
        for action in self.attempts.plan(capacity) {
            match action {
                Action::Start(id) => match &blocker {
                    None => launches.extend(self.prepare(id).await.map(|it| (it, None))),
                    // The attempt was placed before the controllers knew of the problem. The task can restart elsewhere at once.
                    Some(why) => self.attempts.skip(id, outcome_now(EndReason::NodeLost, why)),
                },
                Action::Stop(id, cause) => self.stop(id, cause).await,
                Action::Decline(id, reason) => {
                    let message = "the attempt was stopped before it started";
                    self.attempts.skip(id, outcome_now(end_reason(reason), message));
                }
                Action::Account(id) => {
                    let message = "the worker has no record of the attempt";
                    let stored = self.dir().find(id).and_then(|dir| dir.exit());
                    let lost = || outcome_now(EndReason::NodeLost, message);
                    let outcome = stored.map_or_else(lost, |exit| exit.to_ending());
                    self.attempts.skip(id, self.transfers.without_upload(id, outcome));
                }
                Action::Forget(id) => committed.push(id),
            }
        }
        for (attempt, staged) in std::mem::take(&mut self.staged) {
            launches.extend(self.prepare_staged(attempt, staged).await);
        }
        launches.iter().for_each(|(launch, _)| self.metrics.insert(launch));
        if !launches.is_empty()
            && let Err(error) = self.supervisor.start_with_secrets(launches).await
        {
            error!(%error, "cannot start new attempts: the worker's process supervisor is unavailable");
        }
        time_limits::publish(&mut self.attempts, self.supervisor.dir());
        if !committed.is_empty() {
            self.archive(committed);
        }
    }

    /// Returns the command, environment and limits with which to start an attempt. Returns `None` if it cannot start now; if it
    /// needs input data, begins the download.
    async fn prepare(&mut self, attempt: AttemptId) -> Option<Launch> {
        let assignment = self.attempts.assignment(attempt).filter(|it| self.is_leased(it))?;
        if !self.peers.admit(assignment) || self.gpus.is_checking(&assignment.slice.gpus) {
            return None;
        }
        let admitted = match self.pressure.problem() {
            Some(low) if !assignment.spec.labels.contains_key(JobSpec::CLEANUP_LABEL) => {
                Err(outcome_now(EndReason::NodeLost, &low.cause))
            }
            Some(_) | None => self
                .removals
                .admit(assignment)
                .map_err(|it| outcome_now(EndReason::StartFailed, &it)),
        };
        if admitted != Ok(true) {
            admitted.err().into_iter().for_each(|outcome| self.attempts.skip(attempt, outcome));
            return None;
        }
        if needs_staging(&assignment.spec) || attempt.is_preparation() {
            let assignment = assignment.clone();
            let account = self.builder.account(&assignment, &mut self.health).await;
            let account = account.map_err(|outcome| self.attempts.skip(attempt, outcome)).ok()?;
            self.attempts.insert_downloading(&assignment);
            self.transfers.download(assignment, account);
            return None;
        }
        let built = self.builder.build(assignment, None, &self.gpus, &mut self.health).await;
        let launch = built.map_err(|outcome| self.attempts.skip(attempt, outcome)).ok()?;
        self.attempts.insert(&launch);
        self.transfers.watch(attempt, false);
        Some(launch)
    }

    /// Prepares to start an attempt whose input data has been downloaded: creates its directory, and returns its start settings and
    /// secrets. Returns `None` if that fails. Also returns `None`, and keeps the download for later, if the worker is not sure that
    /// the attempt is still assigned to it.
    async fn prepare_staged(
        &mut self,
        attempt: AttemptId,
        staged: Box<Staged>,
    ) -> Option<(Launch, Option<SecretEnv>)> {
        let is_valid = |it: &&Assignment| {
            self.attempts.is_current()
                && self.is_leased(it)
                && !self.gpus.is_checking(&it.slice.gpus)
        };
        let Some(assignment) = self.attempts.assignment(attempt).filter(is_valid) else {
            self.staged.insert(attempt, staged);
            return None;
        };
        let built =
            self.builder.build(assignment, Some(&staged), &self.gpus, &mut self.health).await;
        let replaced = HostPaths::of(&assignment.spec).directory;
        let replaced = replaced.filter(|_| staged.directories.is_private);
        let launch = built.map_err(|outcome| self.attempts.finish(attempt, outcome)).ok()?;
        let Staged { plan, secrets, draft, .. } = *staged;
        let (dir, record, boot_id) =
            (self.dir().attempt(attempt), launch.clone(), self.boot_id.clone());
        let created = spawn_blocking(move || dir.create_from(draft.path(), record, &boot_id)).await;
        if let Err(error) = created.map_err(io::Error::from).flatten() {
            let message = format!("cannot write to {}: {error}", self.dir().attempts().display());
            self.fail_start(attempt, Failure::Worker(message));
            return None;
        }
        self.attempts.insert(&launch);
        if let Some(directory) = replaced {
            let text = format!(
                "this worker cannot enter `{directory}`, where the job was submitted, so it runs in a new, empty directory: use `--files .` to upload a copy"
            );
            self.attempts.add_warning(attempt, &text);
        }
        self.transfers.watch(attempt, plan.has_results());
        Some((launch, secrets))
    }

    /// Whether the worker has heard from the controllers recently enough to start this attempt. If not, they may already have
    /// declared the attempt lost and restarted its task on another worker.
    fn is_leased(&self, assignment: &Assignment) -> bool {
        let silence = BootTime::now().since(self.contact.last());
        let is_renewed = |length: Millis| {
            let renewed = || last_renewal(self.dir(), &self.boot_id).unwrap_or_default();
            silence < length || BootTime::now().since(renewed()) < length
        };
        !matches!(assignment.lost_after, LostAfter::After(limit) if silence >= limit)
            && assignment.run_lease.is_none_or(is_renewed)
    }

    /// Moves the directories of finished attempts to `finished/` in the background. If that fails, the worker reports those
    /// attempts again after its next restart.
    fn archive(&mut self, attempts: Vec<AttemptId>) {
        self.attempts.remove(&attempts);
        attempts.iter().for_each(|attempt| _ = self.metrics.remove(*attempt));
        let forget = self.supervisor.forget(attempts.clone());
        drigs_client::spawn(cleanup::archive(
            forget,
            attempts,
            self.dir().clone(),
            self.builder.groups.clone(),
        ));
    }

    /// Stops all attempts as preempted, because the machine will shut down after the time `left`. Does not wait for the
    /// controllers, which may be unreachable.
    pub async fn vacate(&mut self, left: Millis) {
        if self.termination.announce(left) {
            warn!(%left, "termination notice received; stopping all jobs so that they can be requeued");
            self.attempts.needs_report = true;
            for attempt in self.attempts.live().map(|(id, _)| id).collect::<Vec<_>>() {
                self.stop(attempt, StopCause::Ordered(StopReason::Preempted)).await;
            }
        }
    }

    /// Only the worker knows for certain that the command has not begun, so the leader does not stop the attempt itself.
    pub fn hand_over(&mut self, attempt: AttemptId) {
        if self.transfers.is_downloading(attempt) {
            self.transfers.cancel(attempt);
            let message = "other jobs got its GPUs while its dataset is being downloaded";
            self.attempts.finish(attempt, outcome_now(EndReason::Preempted, message));
        }
    }

    async fn stop(&mut self, attempt: AttemptId, cause: StopCause) {
        let is_preempted = cause == StopCause::Ordered(StopReason::Preempted);
        let (reason, by) = match cause {
            StopCause::Ordered(_) if is_preempted && self.termination.is_announced() => {
                (EndReason::Preempted, "the worker, because its machine is about to terminate")
            }
            StopCause::Ordered(reason @ StopReason::Requeue) => {
                (end_reason(reason), Intent::BY_REQUEUE)
            }
            StopCause::Ordered(reason) => (end_reason(reason), "the controllers"),
            StopCause::NotOurs => {
                (EndReason::NodeLost, "the worker, because the task is no longer assigned to it")
            }
        };
        match self.attempts.stage(attempt) {
            Stage::Executing => {}
            // The results of a cancelled or preempted job are uploaded too.
            Stage::Uploading if cause != StopCause::NotOurs => {
                return self.transfers.shorten_retries(attempt);
            }
            Stage::Downloading | Stage::Uploading => {
                self.staged.remove(&attempt);
                let unstarted =
                    || outcome_now(reason, "the attempt was stopped while downloading its data");
                let outcome = self.transfers.cancel(attempt).unwrap_or_else(unstarted);
                return self.attempts.finish(attempt, outcome);
            }
        }
        let mut intent = Intent { reason, by: by.to_owned(), notice: Millis(0), grace: Millis(0) };
        // An unassigned attempt is killed at once, and only a preempted one gets time for a checkpoint.
        if cause != StopCause::NotOurs
            && let Ok(launch) = self.dir().attempt(attempt).prepared().map(|it| it.launch)
        {
            let notice = launch.checkpoints.and_then(|it| it.notice).filter(|_| is_preempted);
            let notice = notice.map_or(Millis(0), |notice| notice.before);
            (intent.notice, intent.grace) =
                self.termination.fit(notice, launch.grace, self.transfers.has_results(attempt));
        }
        self.send_stop(attempt, intent).await;
    }

    async fn send_stop(&mut self, attempt: AttemptId, intent: Intent) {
        self.attempts.set_stopping(attempt, true);
        info!(%attempt, reason = %intent.reason, by = intent.by, "stopping attempt");
        if let Err(error) = self.supervisor.stop(attempt, intent).await {
            warn!(%attempt, %error, "cannot stop the attempt; retrying after the leader's next update");
            self.attempts.set_stopping(attempt, false);
        }
    }

    /// Records the jobs' GPU usage, and warns or stops jobs that use more VRAM than they were allocated. Runs after each GPU poll,
    /// even without a connection to the leader.
    pub async fn guard_vram(&mut self) {
        let tenants = self.attempts.tenants();
        self.metrics.on_gpu_poll(&tenants, &self.gpus.now());
        let has_leak = self.gpus.has_leftovers(&tenants);
        self.cleaner.on_gpu_reading(self.supervisor.dir(), &self.builder.groups, has_leak);
        for (attempt, verdict) in self.gpus.guard(&tenants, self.attempts.is_reconciled()) {
            self.enforce(attempt, verdict, EndReason::VramLimit, EVICTION_GRACE).await;
        }
    }

    /// Warns or stops jobs whose GPUs stay idle. Runs after each GPU poll, but only during a session with the leader, so that an
    /// outage of the controllers ends no job.
    pub async fn guard_idle_gpus(&mut self) {
        let snapshot = self.gpus.now();
        let running = self.attempts.tenants().into_iter().filter(|tenant| tenant.shim.is_some());
        let assigned = running.filter_map(|tenant| self.attempts.assignment(tenant.attempt));
        let seen = Vec::from_iter(assigned.filter_map(|it| {
            let is_watched = !it.slice.gpus.is_empty() && !setup::is_pending(self.dir(), it);
            Some((it, snapshot.utilization_of(&it.slice.gpus).filter(|_| is_watched)?))
        }));
        let observations = Vec::from_iter(seen.iter().map(|(it, percents)| Observation {
            attempt: it.attempt,
            rule: it.idle_gpus,
            utilization: percents.iter().max().copied(),
        }));
        for (attempt, text) in self.unused_gpus.check(&seen, BootTime::now()) {
            self.attempts.add_warning(attempt, &text);
            self.append_notice(attempt, &text);
        }
        for (attempt, verdict) in self.idle_guard.check(observations, BootTime::now()) {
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
            Verdict::End(by) if self.attempts.can_stop(attempt) => {
                self.append_notice(attempt, &format!("stopping this job: {by}"));
                let grace = self.attempts.assignment(attempt).map(|it| it.spec.stop.grace);
                let grace = grace.unwrap_or(Millis(0)).min(max_grace);
                self.send_stop(attempt, Intent { reason, by, notice: Millis(0), grace }).await;
            }
            Verdict::End(_) => {}
        }
    }

    fn append_notice(&self, attempt: AttemptId, text: &str) {
        if let Err(error) = self.dir().attempt(attempt).append_notice(text) {
            warn!(%attempt, %error, "cannot append a notice to the job's output");
        }
    }
}

/// Whether the job's command may have been executed before the attempt ended, in which case there may be results to upload.
fn has_run(exit: &Exit) -> bool {
    match exit.ended {
        Ended::StartFailed { .. } | Ended::NeverStarted => false,
        Ended::WorkerFailed { .. } => exit.ran_for > Millis(0),
        Ended::Exit(_)
        | Ended::Signal(_)
        | Ended::Stuck
        | Ended::SupervisorLost
        | Ended::Rebooted => true,
    }
}

fn end_reason(reason: StopReason) -> EndReason {
    match reason {
        StopReason::User => EndReason::User,
        StopReason::Preempted | StopReason::Requeue => EndReason::Preempted,
        StopReason::GangFailed => EndReason::GangFailed,
    }
}
