//! Keeps a job's container and pipes in place during its grace period.

use std::{fs::File, time::Duration};

use rustix::process::Signal;

use super::{
    exec::StepListener,
    scope::Scope,
    stop_signal::{self, Delivery},
};
use crate::data::attempt_dir::{AttemptDir, Launch};
use crate::system::process::Process;

/// Interval between checks whether the processes in a stopping container have exited.
const CONTAINER_INTERVAL: Duration = Duration::from_millis(50);
/// The number of searches that must find a container empty. Each can miss a process whose wrapper is exiting.
const EMPTY_PASSES: usize = 8;

#[derive(Default)]
pub struct Grace {
    /// The first process of the job's container, while it is suspended. Its exit would end the others' grace period.
    init: Option<Process>,
    /// See [`stop_signal::send`].
    _pipes: Vec<File>,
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
        Grace { init, _pipes: stop_signal::send(&delivery, || stop_signal::below(reaper)) }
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
