//! Sends the signals that stop a job's processes, at the times that an [`Escalation`] sets.

use std::time::Duration;

use rustix::process::Signal;

use super::{
    exec::StepListener,
    grace::Grace,
    members::Members,
    stop::{Escalation, StopStep},
    tree,
};
use crate::data::attempt_dir::{AttemptDir, Ended, Launch, orphans};
use crate::system::{cgroup::Group, clock::BootTime, env::INTERACTIVE};
use drigs_core::model::Millis;

/// How long the other ranks may keep running after one rank fails. The first rank to exit may only have noticed a peer's crash,
/// so this gives that peer time to exit with its own error.
const RANK_FAILURE_DELAY: Millis = Millis::from_secs(1);
/// How long a job's background processes may keep running after its main process exits, such as a `tee` with output left to write.
const BACKGROUND_GRACE: Millis = Millis::from_secs(2);
const BACKGROUND_NOTICE: &str = "stopping background processes that outlived the job's command; end the script with `wait` to let them finish";

#[derive(Default)]
pub struct Stopper {
    /// `None` until a stop begins.
    escalation: Option<Escalation>,
    grace: Grace,
}

/// The job that a [`Stopper`] signals.
pub struct Target<'a> {
    pub launch: &'a Launch,
    pub dir: &'a AttemptDir,
    pub members: &'a mut Members,
    pub steps: &'a mut StepListener,
    /// Whether the stop began before the job ended. Otherwise only its remaining processes are stopped.
    pub was_stopped: bool,
    pub lost_contact: bool,
    pub is_paused: bool,
}

impl Stopper {
    pub fn is_stopping(&self) -> bool {
        self.escalation.is_some()
    }

    /// Returns when the next signal is due.
    pub fn due(&self) -> Option<BootTime> {
        self.escalation.as_ref().map(Escalation::due)
    }

    /// See [`Grace::ended_after`].
    pub fn grace_ended(&self) -> Option<Millis> {
        self.grace.ended_after
    }

    /// Schedules the job's stop. A repeated call can only shorten the remaining time.
    pub fn schedule(&mut self, now: BootTime, notice: Millis, grace: Millis) {
        match &mut self.escalation {
            Some(escalation) => escalation.shorten(now, notice, grace),
            None => self.escalation = Some(Escalation::new(now, notice, grace)),
        }
    }

    /// Schedules the stop of the processes that remain after the job's main process has exited or a rank has failed.
    pub fn drain(&mut self, members: &Members, grace: Millis) {
        let now = BootTime::now();
        let delay = if members.any_alive() { RANK_FAILURE_DELAY } else { BACKGROUND_GRACE };
        match &mut self.escalation {
            Some(_) if members.any_alive() => {}
            Some(escalation) => escalation.main_ended(now),
            None => self.escalation = Some(Escalation::new(now, delay, grace)),
        }
    }

    /// See [`Grace::check`].
    pub fn check_container(&mut self, steps: &StepListener) -> Option<Duration> {
        self.grace.check(steps)
    }

    /// Performs the step of the stop that is due, and returns it.
    pub fn escalate(&mut self, now: BootTime, job: &mut Target<'_>) -> Option<StopStep> {
        let signal = Signal::from_named_raw(job.launch.stop_signal).unwrap_or(Signal::TERM);
        let step = self.escalation.as_mut()?.advance(now)?;
        job.members.signalled = true;
        match step {
            StopStep::Signal if job.was_stopped || job.members.any_alive() => {
                self.send_stop_signal(signal, job)
            }
            StopStep::Signal => {
                if job.members.result() == Some(Ended::Exit(0)) {
                    let _ = job.dir.append_notice(BACKGROUND_NOTICE);
                }
                self.send_stop_signal(Signal::TERM, job);
            }
            StopStep::KillTree => {
                let is_whole =
                    self.escalation.as_ref().is_some_and(|it| it.grace == job.launch.grace);
                let cuts_save = is_whole && !job.lost_contact && self.grace.is_in_use(job.steps);
                job.steps.stop(signal);
                self.grace.kill();
                // Docker may be unable to remove a paused container.
                if job.is_paused
                    && let Ok(prepared) = job.dir.prepared()
                {
                    orphans::kill(&prepared);
                }
                job.launch.groups.iter().for_each(Group::kill);
                tree::kill();
                let _ = std::fs::remove_file(job.dir.stop_marker());
                if cuts_save && job.was_stopped {
                    self.grace.record_end(job.launch.grace, job.dir);
                }
            }
            StopStep::GiveUp => {}
        }
        Some(step)
    }

    fn send_stop_signal(&mut self, signal: Signal, job: &mut Target<'_>) {
        // The main process of a shell ends its command itself.
        if job.launch.env.contains_key(INTERACTIVE) && job.members.any_alive() {
            job.steps.stop(signal);
            return job.members.signal(signal);
        }
        // A hung disk must not delay the stop of a job that has lost contact.
        let marks = job.was_stopped && !job.lost_contact;
        self.grace = Grace::begin(job.launch, signal, job.dir, marks, job.steps);
    }
}
