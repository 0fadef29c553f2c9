//! Removes the expired output, leftover processes and cgroups of finished attempts in the background.

use std::sync::Arc;

use tokio::task::{JoinHandle, spawn_blocking};
use tracing::warn;

use crate::model::Millis;
use crate::worker::attempt_dir::{self, DataDir, Retention};
use crate::worker::{cgroup::Groups, clock::BootTime, sweep};

#[derive(Default)]
pub struct Cleaner {
    sweeper: Option<JoinHandle<()>>,
    /// When the worker first saw VRAM held by a process whose job is not running here. `None` while there is no such process.
    leak_since: Option<BootTime>,
}

/// How long the worker tries after every GPU poll to kill a finished job's process that still holds VRAM. Must exceed ten seconds,
/// because such a process is not killed until its job has been finished for that long.
const URGENT_PERIOD: Millis = Millis::from_secs(20);

impl Cleaner {
    pub fn prune(&mut self, dir: &DataDir, groups: &Arc<Groups>, retention: Retention) {
        let data_dir = dir.clone();
        spawn_blocking(move || {
            if let Err(error) = attempt_dir::prune(&data_dir, &retention) {
                warn!(%error, "cannot remove expired job output");
            }
        });
        self.sweep(dir, groups);
    }

    /// Call this after each GPU poll. If `has_leak` says that a process left behind by a job still holds VRAM, starts killing
    /// leftover processes.
    ///
    /// Gives up once the leak has lasted for `URGENT_PERIOD`, because the process must then be unkillable or belong to another
    /// worker. The periodic cleanup keeps trying.
    pub fn on_gpu_reading(&mut self, dir: &DataDir, groups: &Arc<Groups>, has_leak: bool) {
        let now = BootTime::now();
        self.leak_since = has_leak.then(|| self.leak_since.unwrap_or(now));
        if self.leak_since.is_some_and(|since| now.since(since) < URGENT_PERIOD) {
            self.sweep(dir, groups);
        }
    }

    /// Starts a background pass that kills leftover job processes, unless one is running. A pass can take a minute.
    fn sweep(&mut self, dir: &DataDir, groups: &Arc<Groups>) {
        if self.sweeper.as_ref().is_none_or(JoinHandle::is_finished) {
            let (dir, groups) = (dir.clone(), groups.clone());
            self.sweeper = Some(spawn_blocking(move || {
                sweep::sweep(&dir);
                groups.sweep(&dir);
            }));
        }
    }
}
