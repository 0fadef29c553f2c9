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
    /// The time since which a process of a job that is not live on this worker has held VRAM.
    leak_since: Option<BootTime>,
}

/// Leaked VRAM triggers extra sweeps for this long, which exceeds the time that the regular cleanup of an attempt gets.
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

    /// Sweeps at once if a leftover process holds VRAM that other jobs need. A process that persists is unkillable or belongs to
    /// another worker, and is left to the periodic sweep.
    pub fn on_gpu_reading(&mut self, dir: &DataDir, groups: &Arc<Groups>, has_leak: bool) {
        let now = BootTime::now();
        self.leak_since = has_leak.then(|| self.leak_since.unwrap_or(now));
        if self.leak_since.is_some_and(|since| now.since(since) < URGENT_PERIOD) {
            self.sweep(dir, groups);
        }
    }

    /// Starts a sweep, which can take a minute, unless one is running.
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
