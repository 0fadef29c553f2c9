//! Keeps a job's container and pipes in place during its grace period.

use std::time::Duration;

use rustix::process::Signal;

use super::{
    exec::StepListener,
    stop_signal::{self, Delivery, Sent},
};
use crate::data::attempt_dir::{AttemptDir, Launch};
use crate::data::scope::Scope;
use crate::system::process::Process;
use drigs_core::model::{Ending, Millis};

/// Interval between checks whether the processes in a stopping container have exited.
const CONTAINER_INTERVAL: Duration = Duration::from_millis(50);
/// The number of searches that must find a container empty. Each can miss a process whose wrapper is exiting.
const EMPTY_PASSES: usize = 8;

#[derive(Default)]
pub struct Grace {
    /// The first process of the job's container, while it is suspended. Its exit would end the others' grace period.
    init: Option<Process>,
    sent: Sent,
    /// The length of the grace period, if it ended while a program was handling the stop signal.
    pub ended_after: Option<Millis>,
}

impl Grace {
    /// Sends the stop signal. `marks` allows a [stop marker](AttemptDir::stop_marker).
    pub fn begin(
        launch: &Launch,
        signal: Signal,
        dir: &AttemptDir,
        marks: bool,
        steps: &mut StepListener,
    ) -> Grace {
        // If the container is out of reach, Docker's client passes the signal to its main process.
        let init = Scope::of(launch).container_init().filter(|it| it.signal(Signal::STOP).is_ok());
        let reaper = init.map_or(std::process::id().cast_signed(), |it| it.pid);
        let marks = marks && launch.checkpoints.is_some();
        steps.stop(signal);
        let delivery = Delivery { signal, reaper, dir, marks };
        let sent = stop_signal::send(&delivery, || stop_signal::below(reaper));
        Grace { init, sent, ended_after: None }
    }

    /// Whether a process that handles the stop signal, or a step, is still running.
    pub fn is_in_use(&self, steps: &StepListener) -> bool {
        self.sent.handlers.iter().any(|it| it.is_alive()) || steps.has_stopping_steps()
    }

    /// Records that the grace period has ended while it was in use, and says so once in the job's output.
    pub fn record_end(&mut self, length: Millis, dir: &AttemptDir) {
        if self.ended_after.replace(length).is_none() {
            let _ = dir.append_notice(&Ending::describe_grace_end(length));
        }
    }

    /// Lets a container end once it is empty. Until then, returns how soon to check again.
    pub fn check(&mut self, steps: &StepListener) -> Option<Duration> {
        let is_done = |it: &mut Process| {
            (0..EMPTY_PASSES).all(|_| stop_signal::below(it.pid).is_empty())
                && !steps.has_stopping_steps()
        };
        if let Some(init) = self.init.take_if(is_done) {
            let _ = init.signal(Signal::CONT);
        }
        self.init.map(|_| CONTAINER_INTERVAL)
    }

    pub fn kill(&mut self) {
        if let Some(init) = self.init.take() {
            let _ = init.signal(Signal::KILL);
        }
    }
}
