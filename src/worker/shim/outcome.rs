//! Builds an attempt's [`Exit`] record: how the job ended, who stopped it, what caused its failure, and what it used.

use std::{io, os::unix::net::UnixDatagram, time::Duration};

use rustix::process::Signal;

use super::{
    members::Members,
    oom_kills::{OomKills, OwnLimit},
    shutdown, stop_message,
};
use crate::data::attempt_dir::{
    AttemptDir, DataDir, Ended, Exit, Launch, StopCause, Stopped, Tree, Unsynced,
};
use crate::data::control::AGENT_SOCKET;
use crate::data::symptom::{Finding, Symptom};
use crate::system::cgroup::Group;
use crate::system::clock::{BootTime, wall_clock};
use crate::system::sys::Usage;
use drigs_core::model::{Millis, Timestamp};

/// If a distributed job fails within this time of its start and prints that `MASTER_PORT` is in use, the failure is reported as a
/// port conflict. Later, it counts as an ordinary job failure.
const RENDEZVOUS_WINDOW: Millis = Millis::from_secs(600);
/// A shell exits with 128 + N when its command is killed by signal N.
const SIGNAL_BASE: i32 = 128;
/// Peak resident memory, in bytes, below which a job is assumed not to be a victim of the OOM killer, which picks large processes.
const MIN_OOM_VICTIM: u64 = 64 << 20;
const KILL: i32 = Signal::KILL.as_raw();
/// The exit code with which a shell reports SIGKILL.
const KILLED: i32 = SIGNAL_BASE + KILL;

pub struct Outcome {
    started: BootTime,
    started_at: Timestamp,
    usage: Usage,
    oom_kills: OomKills,
    own_limit: OwnLimit,
    /// The job's result, once known.
    exit: Option<Exit>,
    stopped: Option<Stopped>,
    stopped_at: Option<Timestamp>,
    /// Whether the job has ever been seen with a SIGTERM handler. During a system shutdown, such a job can exit with any code,
    /// even 0. Its exit is therefore reported only after checking whether the machine is shutting down.
    handles_sigterm: bool,
}

impl Outcome {
    /// Begins to watch a job that is about to start. Its cgroups must exist.
    pub fn watch(launch: &Launch, started: BootTime, started_at: Timestamp) -> Outcome {
        let own_limit = OwnLimit::watch(launch);
        let oom_kills = OomKills::watch(launch.groups.iter().map(|group| &*group.path), started);
        Outcome {
            started,
            started_at,
            usage: Usage::default(),
            oom_kills,
            own_limit,
            exit: None,
            stopped: None,
            stopped_at: None,
            handles_sigterm: false,
        }
    }

    /// Returns the job's result, once known.
    pub fn exit(&self) -> Option<&Exit> {
        self.exit.as_ref()
    }

    pub fn exit_mut(&mut self) -> Option<&mut Exit> {
        self.exit.as_mut()
    }

    /// Returns the result of a job that has ended without being stopped.
    pub fn unstopped_exit(&mut self) -> Option<&mut Exit> {
        self.exit.as_mut().filter(|exit| exit.stopped.is_none())
    }

    /// Whether a stop began before the job's result was known.
    pub fn was_stopped(&self) -> bool {
        self.stopped.is_some()
    }

    /// Whether the job's end is attributed to a system shutdown.
    pub fn is_shutdown(&self) -> bool {
        let stopped = self.exit.as_ref().and_then(|exit| exit.stopped.as_ref());
        stopped.is_some_and(|stopped| stopped.cause == StopCause::Shutdown)
    }

    pub fn cpu_time(&self) -> Duration {
        self.usage.cpu
    }

    /// Counts what a reaped process has used.
    pub fn add_usage(&mut self, usage: Usage) {
        self.usage.cpu += usage.cpu;
        self.usage.max_rss_bytes = self.usage.max_rss_bytes.max(usage.max_rss_bytes);
    }

    /// Looks for a SIGTERM handler in the job's main processes, unless one has been seen.
    pub fn check_sigterm_handler(&mut self, members: &Members) {
        self.handles_sigterm = self.handles_sigterm || members.any_handles(Signal::TERM);
    }

    /// See [`OomKills::forget_old`].
    pub fn forget_old_oom_kills(&mut self, now: BootTime) {
        self.oom_kills.forget_old(now);
    }

    /// Records why the job is being stopped. Keeps the first cause, and does nothing if the job has already ended.
    pub fn record_stop(&mut self, cause: StopCause, by: &str) {
        if self.exit.is_none() {
            self.stopped.get_or_insert_with(|| Stopped { cause, by: by.to_owned() });
            self.stopped_at.get_or_insert_with(wall_clock);
        }
    }

    /// Records how the job has `ended`. `lead_time` is the time that passed before its command began.
    pub fn update(&mut self, ended: Ended, members: &Members, launch: &Launch, lead_time: Millis) {
        let mut exit = self.exit.take().unwrap_or_else(|| self.new_exit(ended.clone()));
        exit.ended = ended;
        exit.ranks = members.rank_ends();
        exit.port_taken = exit.ended != Ended::Exit(0)
            && exit.ran_for < RENDEZVOUS_WINDOW + lead_time
            && launch.env.get("MASTER_PORT").is_some_and(|port| members.saw_port_conflict(port));
        if exit.stopped.is_none() {
            self.find_cause(&mut exit, members, launch);
        }
        self.exit = Some(exit);
    }

    /// Returns the time until which the supervisor (this process) delays recording a job's exit, to see whether a system shutdown
    /// caused it. Returns `None` if no delay is needed.
    ///
    /// A shutdown may signal the job before the supervisor. If the supervisor receives SIGTERM by this time, it blames the
    /// shutdown.
    pub fn shutdown_deadline(&self, data: &DataDir) -> Option<BootTime> {
        let exit = self.exit.as_ref().filter(|exit| exit.stopped.is_none())?;
        let agent =
            UnixDatagram::unbound().and_then(|it| it.connect(data.root().join(AGENT_SOCKET)));
        let window = shutdown::attribution_window(exit, self.handles_sigterm, agent.is_err());
        (window > Millis(0)).then(|| self.started + exit.ran_for + window)
    }

    /// Attributes a job's exit to a system shutdown that the supervisor noticed only afterwards, because the job was signalled
    /// first. Does nothing if the job has not exited, or was already being stopped for another reason.
    pub fn blame_shutdown(&mut self) {
        if let Some(exit) = self.unstopped_exit() {
            exit.blame_shutdown();
        }
    }

    /// Changes the job's result to a worker failure if a signal killed its container. Call it when the Docker daemon appears to be
    /// shutting down, because the daemon then kills all containers and the job is not at fault.
    pub fn blame_docker(&mut self) {
        if let Some(exit) = &mut self.exit
            && exit.stopped.is_none()
            && matches!(exit.ended, Ended::Exit(code) if code > SIGNAL_BASE)
        {
            let message = String::from("docker: the daemon was stopped, which ended the container");
            exit.ended = Ended::WorkerFailed { message };
        }
    }

    /// Completes the result when the shim stops waiting for the job's processes. `grace_ended` becomes [`Exit::grace_ended`].
    pub fn finish(&mut self, grace_ended: Option<Millis>) {
        if self.exit.is_none() {
            self.exit = Some(self.new_exit(Ended::Stuck));
        }
        // The processes below a wrapper may have outlived it by the whole grace period.
        if let Some(exit) = self.exit.as_mut().filter(|_| self.stopped.is_some()) {
            (exit.ended_at, exit.ran_for) = (wall_clock(), BootTime::now().since(self.started));
            exit.grace_ended = grace_ended;
        }
    }

    /// Returns the [`stop_message`] of a batch script.
    pub fn stop_message(&self, launch: &Launch) -> Option<String> {
        let label = launch.steps.as_ref()?.label.as_ref()?;
        let exit = self.exit.as_ref()?;
        let at = self.stopped_at.unwrap_or(exit.ended_at);
        Some(stop_message::text(label, exit, at, &jiff::tz::TimeZone::system))
    }

    /// Writes the exit record to `dir`. The result must be known.
    pub fn publish(
        &mut self,
        tree: Tree,
        members: &mut Members,
        dir: &AttemptDir,
    ) -> io::Result<Unsynced> {
        let exit = self.exit.as_mut().expect("the result is set before it is published");
        exit.cpu_time = to_millis(self.usage.cpu);
        exit.max_rss_bytes = self.usage.max_rss_bytes;
        exit.tree = tree;
        exit.used_input = members.used_input;
        exit.warning = members.warning().or_else(|| exit.results.as_ref()?.error.clone());
        dir.publish_exit(exit)
    }

    /// Searches a failed job's output for known error messages, and records the finding in `exit`. Also records whether the OOM
    /// killer hit one of the job's processes, even if the job succeeded.
    fn find_cause(&self, exit: &mut Exit, members: &Members, launch: &Launch) {
        let has_failed = exit.ended != Ended::Exit(0);
        let Launch { container, scratch, .. } = launch;
        let fits = |it: &Finding| {
            it.applies(container.is_some(), scratch.shared_memory)
                && (launch.hides_gpus || it.symptom != Symptom::HiddenGpu)
        };
        exit.finding = has_failed.then(|| members.find_symptom()).flatten().filter(fits);
        let is_kill = matches!(exit.ended, Ended::Signal(KILL) | Ended::Exit(KILLED));
        let is_large = self.usage.max_rss_bytes > MIN_OOM_VICTIM;
        let suggests_oom = is_large && (is_kill || exit.shows(Symptom::Killed));
        exit.oom_killed = self.oom_kills.any(suggests_oom);
        let mut groups = launch.groups.iter().filter(|_| has_failed);
        exit.oom_by_others = exit.oom_killed && has_failed && self.own_limit.was_not_reached();
        exit.process_limit = groups.find_map(Group::reached_process_limit);
    }

    fn new_exit(&self, ended: Ended) -> Exit {
        let mut exit = Exit::at_once(ended, wall_clock());
        exit.started_at = self.started_at;
        exit.ran_for = BootTime::now().since(self.started);
        exit.stopped = self.stopped.clone();
        exit
    }
}

pub fn to_millis(duration: Duration) -> Millis {
    Millis(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
}
