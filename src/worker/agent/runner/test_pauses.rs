//! Pauses the jobs of `drigs doctor --self-test`. Other jobs pause only when their worker loses all contact, which no test may cause.

use rustix::process::Signal;
use tokio::time::sleep;

use crate::data::attempt_dir::AttemptDir;
use crate::system::gpu::cuda::exercise::{ARGUMENT, OBSERVE, PAUSE, PROGRAM};
use crate::system::process::Process;
use drigs_core::model::JobSpec;

pub fn are_wanted(spec: &JobSpec) -> bool {
    spec.command == [PROGRAM, ARGUMENT, OBSERVE]
}

/// Pauses and resumes the job until it ends: with its cgroup's freezer, or else with signals, as its watchdog would.
pub async fn run(dir: AttemptDir, main: Process) {
    let groups = dir.prepared().map(|it| it.launch.groups).unwrap_or_default();
    let freezer = groups.iter().find(|it| it.kind.can_kill());
    while main.is_alive() {
        for (is_frozen, signal) in [(true, Signal::STOP), (false, Signal::CONT)] {
            sleep(PAUSE).await;
            // After an error, the job reports that it was not paused.
            let _ = freezer.map_or_else(|| main.signal(signal), |it| it.set_frozen(is_frozen));
        }
    }
}
