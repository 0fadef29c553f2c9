//! The shim's main loop, from the start of a job to its final exit record.

use std::{
    fs::File,
    io,
    os::fd::{AsFd, OwnedFd},
    rc::Rc,
    time::Duration,
};

use rustix::process::Signal;

use super::setup;
use super::{
    checkpoint_signal,
    exec::{ExecListener, StepListener},
    gate::Gate,
    hook,
    inbox::Inbox,
    lease::{Lease, lost_grace},
    limits::{self, Limits, Reading},
    mask::Masker,
    members::Members,
    outcome::{Outcome, to_millis},
    output::CHECK_INTERVAL,
    progress::ProgressSender,
    results::{Follower, Running},
    reuse::{ANNOUNCE_DELAY, Reuse},
    scratch, shutdown,
    start::{self, StartError},
    stop::StopStep,
    stopper::{Stopper, Target},
    suspender::Suspender,
    tracker::Tracker,
    tree,
    watchdog::Watchdog,
};
use crate::data::attempt_dir::{
    AttemptDir, DataDir, Ended, Launch, StopCause, Tree, Unsynced, create_private, write_line,
};
use crate::data::control::{ToAgent, notify_agent};
use crate::data::settings::{port_guard::PortGuard, setup::SETUP_DONE};
use crate::data::{secrets, suspension};
use crate::system::cgroup::Group;
use crate::system::clock::{BootTime, wall_clock};
use crate::system::nftables::Table;
use crate::system::sys::{self, SingleThreaded};
use drigs_client::telemetry::print_stderr;
use drigs_core::model::{EndReason, Millis, submit_context::Variables};

const FREEZE_NOTICE: &str = "job paused, because its worker has no contact with the controllers; it resumes when contact returns, unless it has restarted on another worker";
/// Timeout of `docker inspect`.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of one `docker rm`.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(20);
/// Total time for which the removal of a container is retried.
const REMOVE_RETRY_PERIOD: Millis = Millis::from_secs(60);

const MIN_BACKOFF: Duration = Duration::from_millis(500);
const MAX_BACKOFF: Duration = Duration::from_secs(30);

/// What is the same for all attempts of one shim process.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    pub proof: &'a SingleThreaded,
    pub data: &'a DataDir,
    pub boot_id: &'a str,
    pub watchdog: &'a Rc<Watchdog>,
}

pub struct Shim {
    data: DataDir,
    dir: AttemptDir,
    inbox: Inbox,
    launch: Launch,
    members: Members,
    /// The attempt's open `shim.json`, until the shim has announced the job's start.
    unannounced: Option<File>,
    exec: ExecListener,
    steps: StepListener,
    /// The in-memory file from which the Docker client reads secrets.
    _env_file: Option<File>,
    /// The filter of a private service's port. It lasts as long as this shim, whatever happens to the agent.
    _port_filter: Option<Table>,
    /// The locks that keep the job's caches and temporary directories from being deleted.
    locks: Vec<File>,
    compiled: Option<crate::data::compile_caches::Slot>,
    results: Follower,
    limits: Limits,
    progress: ProgressSender,
    /// How many of the job's main processes (one per rank) had exited at the last check. Used to notice new exits.
    exits_seen: usize,
    started: BootTime,
    outcome: Outcome,
    lost_contact: bool,
    lease: Lease,
    /// Whether the job was paused at the last check.
    is_paused: bool,
    suspender: Suspender,
    tracker: Tracker,
    stopper: Stopper,
    /// A signalfd that is readable while a signal is pending.
    signals: OwnedFd,
}

impl Shim {
    pub fn start(
        Context { proof, data, boot_id, watchdog }: Context<'_>,
        dir: &AttemptDir,
        mut launch: Launch,
        secrets: Variables,
        record: File,
    ) -> Result<Shim, StartError> {
        let (started, started_at) = (BootTime::now(), wall_clock());
        let masker = Masker::new(secrets.values().map(String::as_bytes));
        let env_file = secrets::add_to(&mut launch, secrets).map_err(StartError::secrets)?;
        let port_filter = guard_port(&launch)?;
        launch.groups.iter().try_for_each(Group::create).map_err(StartError::group)?;
        let mut locks = setup::open(dir, &launch)?;
        scratch::create_tmp(dir, &mut launch).map_err(StartError::runtime_dir)?;
        let compiled = scratch::open_compile_caches(dir, &mut launch, boot_id)?;
        let outcome = Outcome::watch(&launch, started, started_at);
        let signals = sys::signal_fd()?;
        let steps = StepListener::bind(data, boot_id, &mut launch);
        let mut inbox = Inbox::new(data, dir, boot_id);
        if launch.is_coordinated() {
            // Only a message can start the command.
            inbox.listen()?;
        }
        let results = Follower::begin(proof, &launch, dir, masker.clone());
        let mut lease = Lease::begin(watchdog.clone(), &launch, inbox.contact(), started)?;
        // A hung disk can delay the start until the task runs elsewhere.
        let mut may_start = || {
            if !lease.is_paused(BootTime::now()) {
                lease.renew(&launch, inbox.contact());
            }
            !lease.is_paused(BootTime::now())
        };
        let mut members = Members::start(proof, dir, &launch, &mut may_start)
            .inspect_err(|_| start::remove_temporary_files(proof, &launch))?;
        members.mask_output(masker.as_ref());
        locks.extend(scratch::hold(data, &launch));
        Ok(Shim {
            data: data.clone(),
            dir: dir.clone(),
            inbox,
            tracker: Tracker::new(&launch, started),
            locks,
            compiled,
            results,
            limits: Limits::new(limits::Settings::of(&launch), started),
            progress: ProgressSender::default(),
            launch,
            members,
            unannounced: Some(record),
            exec: ExecListener::default(),
            steps,
            _env_file: env_file,
            _port_filter: port_filter,
            exits_seen: 0,
            started,
            outcome,
            lost_contact: false,
            lease,
            is_paused: false,
            suspender: Suspender::new(watchdog.clone()),
            stopper: Stopper::default(),
            signals,
        })
    }

    pub fn supervise(mut self, proof: &SingleThreaded, reuse: &mut Reuse) -> io::Result<()> {
        if !reuse.is_possible() {
            self.announce(reuse)?;
        }
        // The agent could not signal this shim about a stop request that was written before `shim.json` existed.
        self.apply_intent(None);
        if reuse.is_possible() {
            // The task will probably end before any of the checks below is due.
            self.wait_for_signal(self.next_timeout(CHECK_INTERVAL));
        }
        loop {
            self.outcome.check_sigterm_handler(&self.members);
            let has_children = self.reap();
            let now = BootTime::now();
            self.members.copy_output();
            let is_ready = self.check_setup(now);
            if !has_children {
                self.suspender.interrupt();
                let deadline = self.outcome.shutdown_deadline(&self.data);
                if deadline.is_some() {
                    self.announce(reuse)?;
                    if shutdown::system_is_stopping() {
                        self.outcome.blame_shutdown();
                    }
                }
                // The container goes first: a restart of Docker is only noticed while its daemon is down.
                let tree = self.remove_container();
                self.await_shutdown_signal(deadline);
                return self.finish(proof, tree, reuse);
            }
            if self.announce_at().is_some_and(|at| now >= at) {
                self.announce(reuse)?;
            }
            self.check_contact();
            self.check_suspension();
            if !self.is_paused {
                self.track_processes(now);
                if !self.suspender.is_active() {
                    self.exec.accept(proof, &self.dir, &self.launch, self.members.processes());
                    self.steps.accept(proof, &self.launch);
                }
                self.check_gang(now, is_ready);
                self.check_limits(now);
                if !self.stopper.is_stopping() && self.members.is_starved() {
                    let by = "the command waits for input, but its `drigs run` is gone";
                    self.stop(StopCause::Intent(EndReason::Timeout), by, Millis(0), Millis(0));
                }
                self.send_results(proof);
            }
            if self.stopper.is_stopping() {
                self.members.take_gates().for_each(Gate::cancel);
            }
            self.outcome.forget_old_oom_kills(now);
            if self.escalate(now) == Some(StopStep::GiveUp) {
                return self.finish(proof, Tree::Unkillable(pids_alive()), reuse);
            }
            // The standby process ignores the stop signal, so that the steps on its node get the whole grace period.
            if self.launch.is_standby() && self.members.signalled && tree::alive().len() == 1 {
                self.members.signal(Signal::KILL);
            }
            let interval = self.stopper.check_container(&self.steps).unwrap_or(CHECK_INTERVAL);
            self.wait_for_signal(self.next_timeout(interval));
        }
    }

    /// Records the job's pids in `shim.json`, begins to accept `drigs exec` requests, and tells the agent that the job has started.
    /// The shim cannot be reused afterwards. Does nothing if called again.
    fn announce(&mut self, reuse: &mut Reuse) -> io::Result<()> {
        let Some(mut record) = self.unannounced.take() else { return Ok(()) };
        reuse.disable();
        if !reuse.prior_cpu.is_zero() {
            // Without the record, only the job's reported CPU time is too high.
            let _ = self.dir.write_prior_cpu_time(to_millis(reuse.prior_cpu));
        }
        // Without the socket, the files still work.
        let _ = self.inbox.listen();
        self.exec = ExecListener::bind(&self.dir);
        if self.outcome.exit().is_some() {
            self.exec.close();
        }
        for process in self.members.processes() {
            write_line(&mut record, &process)?;
        }
        let warning = self.members.warning().map(ToAgent::Warning);
        notify_agent(&self.data, self.launch.attempt, warning.as_ref());
        // This job must not end because of an earlier one's record.
        let _ = reuse.sync();
        Ok(())
    }

    fn announce_at(&self) -> Option<BootTime> {
        self.unannounced.as_ref().map(|_| self.started + ANNOUNCE_DELAY)
    }

    /// Copies the job's output to its log until a signal or a `drigs exec` request arrives or `timeout` has passed. Then handles
    /// the next pending signal.
    fn wait_for_signal(&mut self, timeout: Duration) {
        let requests = self.exec.descriptor().into_iter().chain(self.steps.descriptors());
        let requests = requests.filter(|_| !self.is_paused && !self.suspender.is_active());
        let requests = requests.chain(self.inbox.descriptor()).chain(self.suspender.descriptor());
        let wakers: Vec<_> = requests.chain([self.signals.as_fd()]).collect();
        self.members.copy_output_until(&wakers, timeout);
        let signal = sys::wait_signal(Duration::ZERO).and_then(Signal::from_named_raw);
        if matches!(signal, Some(Signal::TERM | Signal::INT)) {
            self.apply_intent(Some(StopCause::Shutdown));
        }
    }

    fn await_shutdown_signal(&mut self, deadline: Option<BootTime>) {
        self.wait_for_signal(Duration::ZERO);
        let Some(deadline) = deadline else { return };
        self.inbox.close();
        // Keeps the exit status if the shim is killed while it waits.
        let _ = self.publish_exit(Tree::Draining(Vec::new()));
        while self.outcome.unstopped_exit().is_some() && BootTime::now() < deadline {
            self.wait_for_signal(deadline.since(BootTime::now()).to_duration());
        }
    }

    /// Reaps all exited children, and returns whether any children remain.
    fn reap(&mut self) -> bool {
        let has_children = sys::reap_all(|pid, status, usage| {
            self.outcome.add_usage(usage);
            self.members.on_exit(pid, status, &self.launch);
        });
        if self.exits_seen < self.members.count_ended() {
            self.exits_seen = self.members.count_ended();
            self.members.copy_output();
            self.update_result(has_children);
        }
        has_children
    }

    /// Recomputes the job's result each time one of its main processes exits. In a distributed job, the rank that caused a
    /// failure is not always the first to exit.
    fn update_result(&mut self, has_children: bool) {
        let Some(ended) = self.members.result() else { return };
        self.exec.close();
        self.steps.close();
        self.outcome.update(ended, &self.members, &self.launch, self.limits.lead_time());
        if has_children {
            self.drain();
        }
    }

    /// Schedules the stop of the processes that remain after the job's main process has exited or a rank has failed. First saves
    /// the result so far to disk, in case the shim is killed before they end.
    fn drain(&mut self) {
        // The record is provisional, so a write error is harmless.
        let _ = self.publish_exit(Tree::Draining(pids_alive())).and_then(Unsynced::sync);
        self.stopper.drain(&self.members, self.launch.grace);
    }

    /// Removes the job's container, which may still be running after the Docker client has exited.
    fn remove_container(&mut self) -> Tree {
        let Some(container) = self.launch.container.clone() else { return Tree::Empty };
        if self.members.container_never_started {
            return Tree::Empty;
        }
        // The record is provisional, so a write error is harmless.
        let _ = self.publish_exit(Tree::Draining(Vec::new())).and_then(Unsynced::sync);
        if let Some(exit) = self.outcome.unstopped_exit() {
            exit.oom_killed = container.was_oom_killed(INSPECT_TIMEOUT);
        }
        let began = BootTime::now();
        while let Err(error) = container.remove(REMOVE_TIMEOUT) {
            print_stderr(format_args!(
                "cannot remove the container of {}: {error}",
                self.launch.attempt
            ));
            self.outcome.blame_docker();
            // During a shutdown the daemon does not come back, and systemd waits for this process.
            self.wait_for_signal(Duration::ZERO);
            if self.outcome.is_shutdown() || BootTime::now().since(began) > REMOVE_RETRY_PERIOD {
                return Tree::Unkillable(Vec::new());
            }
            std::thread::sleep(MIN_BACKOFF);
        }
        Tree::Empty
    }

    fn finish(mut self, proof: &SingleThreaded, tree: Tree, reuse: &mut Reuse) -> io::Result<()> {
        self.outcome.finish(self.stopper.grace_ended());
        // A container that Docker could not remove stays with the watchdog, which kills it when this process exits.
        if tree == Tree::Empty || self.launch.container.is_none() {
            self.lease.end();
        }
        if self.launch.stdio.is_some() {
            // Keeps the exit status if the shim is killed while it waits for the output files.
            let _ = self.publish_exit(Tree::Draining(Vec::new()));
        }
        self.members
            .finish_output(&self.stop_message().unwrap_or_default(), self.outcome.was_stopped());
        start::remove_temporary_files(proof, &self.launch);
        setup::close(&self.launch, self.compiled.take(), self.outcome.exit());
        self.read_results(proof);
        if let Some(Err(error)) =
            self.launch.scratch.project.as_ref().map(|it| it.close(self.dir.path()))
        {
            let _ = self.dir.append_notice(&format!(
                "cannot keep the files beside the working directory: {error}"
            ));
        }
        if let Err(error) = reuse.mounts.finish(&self.launch) {
            print_stderr(format_args!(
                "cannot leave the mounts of {}: {error}",
                self.launch.attempt
            ));
            reuse.disable();
        }
        if self.launch.hooks.epilog.is_some() {
            // The record is provisional, so a write error is harmless.
            let _ = self.publish_exit(Tree::Draining(Vec::new())).and_then(Unsynced::sync);
        }
        if let Some(exit) = self.outcome.exit_mut() {
            exit.epilog = hook::epilog(proof, &self.dir, &self.launch, exit);
            exit.tail = self.members.tail(&exit.ended).map(Box::new);
        }
        let written = self.write_final_exit(tree)?;
        // The agent writes a stop request, and then signals the shim unless it finds a final exit record. The shim works in the
        // opposite order, so it sees the request for any signal that may still arrive.
        if reuse.is_possible() && (self.stopper.is_stopping() || self.inbox.intent().is_some()) {
            reuse.disable();
        }
        reuse.prior_cpu += self.outcome.cpu_time();
        // Notify before syncing: the attempt's resources are already free, and the record is not needed once the controllers have
        // committed the result.
        notify_agent(&self.data, self.launch.attempt, None);
        // A retry needs the record of an attempt with files, also once that is archived.
        if reuse.is_possible() && !self.dir.files().exists() {
            return reuse.sync_later(self.dir);
        }
        written.sync()
    }

    fn send_results(&mut self, proof: &SingleThreaded) {
        let processes = self.members.processes().collect();
        let running = Running { proof, launch: &self.launch, dir: &self.dir, processes };
        if let Some(results) = self.results.poll(running) {
            notify_agent(&self.data, self.launch.attempt, Some(&ToAgent::Results(results)));
        }
    }

    fn read_results(&mut self, proof: &SingleThreaded) {
        let Some(exit) = self.outcome.exit_mut() else { return };
        let processes = self.members.processes().collect();
        let running = Running { proof, launch: &self.launch, dir: &self.dir, processes };
        let has_succeeded = exit.ended == Ended::Exit(0) && exit.stopped.is_none();
        exit.results = self.results.finish(running, has_succeeded).map(Box::new);
    }

    /// Returns the last lines of a batch script's output. A paused job gets none, because a later attempt may be writing its files.
    fn stop_message(&self) -> Option<String> {
        if self.is_paused { None } else { self.outcome.stop_message(&self.launch) }
    }

    /// Writes the final exit record. Only the shim knows the result, so it retries for as long as the attempt's directory exists, and
    /// meanwhile sends the result to the agent.
    fn write_final_exit(&mut self, tree: Tree) -> io::Result<Unsynced> {
        let mut backoff = MIN_BACKOFF;
        loop {
            match self.publish_exit(tree.clone()) {
                Err(error) if self.dir.path().exists() => {
                    print_stderr(format_args!(
                        "cannot record the result of {}: {error}",
                        self.launch.attempt
                    ));
                    let message =
                        self.outcome.exit().cloned().map(|exit| ToAgent::Ended(Box::new(exit)));
                    notify_agent(&self.data, self.launch.attempt, message.as_ref());
                }
                other => return other,
            }
            std::thread::sleep(backoff);
            backoff = (backoff * 2).min(MAX_BACKOFF);
        }
    }

    fn publish_exit(&mut self, tree: Tree) -> io::Result<Unsynced> {
        self.outcome.publish(tree, &mut self.members, &self.dir)
    }

    /// Passes the worker's latest contact with the controllers to the watchdog, which pauses and resumes the job.
    ///
    /// At its deadline, a job with a run lease is paused until contact returns. Any other job is stopped.
    fn check_contact(&mut self) {
        let contact = self.inbox.contact();
        let is_paused = self.lease.is_paused(BootTime::now());
        // If the task has moved to another worker, the agent requests the kill before it records the contact.
        let is_killed =
            is_paused && self.inbox.intent().is_some_and(|intent| intent.timeout() == Millis(0));
        if self.inbox.take_new_intent() || is_killed {
            self.apply_intent(None);
        }
        let may_continue = !(is_killed || self.lost_contact);
        let pause = may_continue.then(|| self.lease.renew(&self.launch, contact)).flatten();
        let now = BootTime::now();
        if may_continue && self.lease.deadline().is_some_and(|deadline| now >= deadline) {
            match (self.launch.run_lease, self.stopper.is_stopping()) {
                (None, _) => self.stop_without_contact(lost_grace(&self.launch)),
                // A job that is being stopped would have to execute to use its grace period.
                (Some(_), true) => self.stop_without_contact(Millis(0)),
                (Some(_), false) => {}
            }
        }
        let was_paused = std::mem::replace(&mut self.is_paused, self.lease.is_paused(now));
        if !was_paused && !self.lost_contact && (self.is_paused || pause.is_some()) {
            let _ = self.dir.append_notice(FREEZE_NOTICE);
        }
        if let Some(length) = pause {
            let length = Millis::from_secs(length.0.div_ceil(1000));
            let _ = self.dir.append_notice(&format!("job resumed after a pause of {length}"));
        }
    }

    /// Notices the end of a suspension, and begins one that the agent has requested.
    fn check_suspension(&mut self) {
        self.suspender.check(self.active_at());
        let Some(agent) = self.inbox.suspension.take() else { return };
        match self.members.signalled {
            true => suspension::answer(&agent, Err("the job needs its grace period to stop")),
            false => self.suspender.begin(&agent),
        }
    }

    /// Lets the [`Tracker`] look at the job, and tells the agent and the user if the job cannot be paused.
    fn track_processes(&mut self, now: BootTime) {
        let was_known = self.tracker.obstacle.is_some();
        if self.unannounced.is_none()
            && self.tracker.scan(&self.launch, now)
            && let Some(obstacle) = &self.tracker.obstacle
        {
            // Repeated, because the agent may restart.
            notify_agent(&self.data, self.launch.attempt, Some(&ToAgent::Unpausable));
            if !was_known {
                let _ = self.dir.append_notice(&format!(
                    "this job cannot be paused, because {obstacle}; if its worker becomes unreachable, it restarts elsewhere only after its lost_after time"
                ));
            }
        }
    }

    fn stop_without_contact(&mut self, grace: Millis) {
        self.lost_contact = true;
        self.stop(
            StopCause::LostContact,
            "the worker, because it lost contact with the controllers",
            Millis(0),
            grace,
        );
    }

    fn active_at(&self) -> BootTime {
        let began = self.started + self.limits.lead_time();
        self.members.last_output_at().max(self.lease.resumed_at).max(began)
    }

    fn reading(&self, now: BootTime) -> Reading {
        let active_at = self.suspender.discount(self.active_at(), now);
        Reading { now, paused_for: self.lease.paused_for, active_at }
    }

    /// Returns whether the job's [setup] has ended. Unless the attempt is coordinated, that starts its clock.
    fn check_setup(&mut self, now: BootTime) -> bool {
        let is_ready = !self.members.is_in_setup();
        if !self.launch.is_coordinated() && self.limits.advance(self.reading(now), is_ready, None) {
            self.begin_command();
        }
        is_ready
    }

    /// Follows the other nodes of a coordinated attempt, and reports this node's progress.
    fn check_gang(&mut self, now: BootTime, is_ready: bool) {
        if !self.launch.is_coordinated() {
            return;
        }
        let (reading, is_ready) = (self.reading(now), is_ready && !self.stopper.is_stopping());
        if self.limits.advance(reading, is_ready, self.inbox.gang) {
            self.begin_command();
        }
        if let Some(progress) = self.limits.progress(reading) {
            self.progress.send(&self.data, self.launch.attempt, progress, now);
        }
    }

    fn begin_command(&mut self) {
        self.locks.extend(scratch::hold(&self.data, &self.launch));
        // Without the marker, the idle-GPU rule does not apply to the job.
        let _ = create_private(&self.dir.path().join(SETUP_DONE));
        self.members.take_gates().for_each(Gate::open);
    }

    /// Signals or stops the job for each of its [`Limits`] that it has reached.
    fn check_limits(&mut self, now: BootTime) {
        let reading = self.reading(now);
        if let Some(limit) = self.inbox.time_limit() {
            self.launch.time_limit = limit;
            self.limits.set_time_limit(reading, limit);
        }
        while let Some(due) = self.limits.take_due(reading, self.stopper.is_stopping()) {
            match due.stop_cause() {
                Some((cause, by)) => self.stop(cause, &by, Millis(0), self.launch.grace),
                None => self.request_checkpoint(),
            }
        }
    }

    fn request_checkpoint(&mut self) {
        self.suspender.interrupt();
        let notice = self.launch.checkpoints.as_ref().and_then(|it| it.notice);
        if let Some(signal) = notice.and_then(|it| Signal::from_named_raw(it.signal)) {
            match self.launch.steps.as_ref().is_some_and(|steps| steps.signal_steps) {
                true => self.steps.signal(signal),
                false => checkpoint_signal::send(signal),
            }
        }
    }

    fn contact_lost_at(&self) -> Option<BootTime> {
        self.lease.deadline().filter(|_| !self.lost_contact)
    }

    /// Stops the job as the agent has requested. Without a request,
    /// stops the job only if the caller passes a fallback cause in `otherwise`, such as a system shutdown.
    fn apply_intent(&mut self, otherwise: Option<StopCause>) {
        match (self.inbox.intent(), otherwise) {
            (Some(intent), _) => {
                if intent.notice > Millis(0) && !self.stopper.is_stopping() {
                    self.request_checkpoint();
                }
                let cause = StopCause::Intent(intent.reason);
                self.stop(cause, &intent.by, intent.notice, intent.grace);
            }
            (None, Some(cause)) => {
                self.outcome.blame_shutdown();
                self.stop(cause, "a signal to the shim", Millis(0), self.launch.grace);
            }
            (None, None) => {}
        }
    }

    /// Begins stopping the job. A repeated call keeps the first cause, and can only shorten the remaining time.
    fn stop(&mut self, cause: StopCause, by: &str, notice: Millis, grace: Millis) {
        let now = BootTime::now();
        self.outcome.record_stop(cause, by);
        self.stopper.schedule(now, notice, grace);
    }

    fn escalate(&mut self, now: BootTime) -> Option<StopStep> {
        if self.stopper.due().is_some_and(|at| now >= at) {
            self.suspender.interrupt();
        }
        let mut job = Target {
            launch: &self.launch,
            dir: &self.dir,
            members: &mut self.members,
            steps: &mut self.steps,
            was_stopped: self.outcome.was_stopped(),
            lost_contact: self.lost_contact,
            is_paused: self.is_paused,
        };
        self.stopper.escalate(now, &mut job)
    }

    /// Returns the time until the next deadline, capped at `max`.
    fn next_timeout(&self, max: Duration) -> Duration {
        let now = BootTime::now();
        let due = self.limits.next_due(self.reading(now), self.stopper.is_stopping());
        let limits = [due, self.contact_lost_at(), self.results.due()];
        let step = self.stopper.due();
        let limits = limits.into_iter().flatten().filter(|_| !self.is_paused);
        let next = limits.chain(step).chain(self.announce_at()).min();
        next.map_or(max, |at| at.since(now).to_duration().min(max))
    }
}

fn guard_port(launch: &Launch) -> Result<Option<Table>, StartError> {
    let Some(guard) = &launch.port_guard else { return Ok(None) };
    match guard.load(&format!("drigs-{}-{:.8}", launch.attempt, launch.nonce)) {
        Err(error) if guard.is_required => Err(StartError::new(PortGuard::refusal(&format!(
            "it cannot load a packet filter ({}), which needs CAP_NET_ADMIN and Linux 5.12 with nftables",
            sys::error_text(&error)
        )))),
        loaded => Ok(loaded.ok()),
    }
}

fn pids_alive() -> Vec<i32> {
    tree::alive().iter().map(|process| process.pid).collect()
}
