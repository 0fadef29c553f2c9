//! The shim's side of an attempt's lease: it passes each new deadline to the [`Watchdog`], and accounts for the pauses.

use std::{io, rc::Rc};

use super::watchdog::{Watch, Watchdog};
use crate::data::{attempt_dir::Launch, contact::ContactTimes, scope::Scope};
use crate::system::clock::BootTime;
use drigs_core::model::{LostAfter, Millis};

pub struct Lease {
    watchdog: Rc<Watchdog>,
    /// What the watchdog was last told.
    watch: Watch,
    began: BootTime,
    /// When the job must be paused or stopped without further contact; `None` if it may run on.
    deadline: Option<BootTime>,
    /// Total time for which the job has been paused, excluding a pause in progress.
    pub paused_for: Millis,
    pub resumed_at: BootTime,
}

/// Returns the time between the stop signal and SIGKILL for a job that is stopped for lack of contact. It is capped because the
/// task may be about to restart on another worker.
pub fn lost_grace(launch: &Launch) -> Millis {
    launch.lost_grace.min(LostAfter::GRACE)
}

impl Lease {
    /// Puts a job that is about to start under the watchdog's control.
    pub fn begin(
        watchdog: Rc<Watchdog>,
        launch: &Launch,
        contact: ContactTimes,
        began: BootTime,
    ) -> io::Result<Lease> {
        let deadline = contact.deadline(launch, began);
        let watch = Watch { scope: Scope::of(launch), pause_at: pause_at(deadline, launch) };
        watchdog.send(Some(&watch))?;
        Ok(Lease { watchdog, watch, began, deadline, paused_for: Millis(0), resumed_at: began })
    }

    pub fn deadline(&self) -> Option<BootTime> {
        self.deadline
    }

    /// Whether the watchdog pauses the job at the time `now`.
    pub fn is_paused(&self, now: BootTime) -> bool {
        self.watch.pause_at.is_some_and(|at| now >= at)
    }

    /// Extends the lease according to `contact`. If that resumes the job, returns the length of its pause.
    pub fn renew(&mut self, launch: &Launch, contact: ContactTimes) -> Option<Millis> {
        self.deadline = contact.deadline(launch, self.began);
        let (before, next) = (self.watch.pause_at?, pause_at(self.deadline, launch)?);
        let now = BootTime::now();
        if next == before || (before <= now && next <= now) {
            return None;
        }
        self.watch.pause_at = Some(next);
        if self.watchdog.send(Some(&self.watch)).is_err() {
            // The next call tries again.
            self.watch.pause_at = Some(before);
            return None;
        }
        let length = (now >= before).then(|| now.since(before))?;
        (self.paused_for, self.resumed_at) = (self.paused_for + length, now);
        Some(length)
    }

    /// Releases the watchdog, so that it neither pauses the epilog nor kills what the epilog leaves running. Call it when the job
    /// has no processes left.
    pub fn end(&self) {
        // The only possible error is that the watchdog has died, which kills this process too.
        let _ = self.watchdog.send(None);
    }
}

/// A job without a run lease is stopped by its shim, so the watchdog acts only if the job outlasts its grace period.
fn pause_at(deadline: Option<BootTime>, launch: &Launch) -> Option<BootTime> {
    let grace = launch.run_lease.map_or(lost_grace(launch), |_| Millis(0));
    deadline.map(|deadline| deadline + grace)
}
