//! What is over leaves this machine: its output in time, its processes at once.

use tracing::warn;

use super::Agent;
use crate::worker::{attempt_dir, sweep};

impl Agent {
    pub(super) fn prune(&mut self) {
        let (dir, retention) = (self.supervisor.dir().clone(), self.config.retention);
        // Old output may take a while to remove, and nothing waits for it.
        tokio::task::spawn_blocking(move || {
            if let Err(error) = attempt_dir::prune(&dir, &retention) {
                warn!(%error, "cannot remove expired job output");
            }
        });
        self.sweep();
    }

    /// Ends what attempts have left behind. That may take a minute, and one is enough at a time.
    pub(super) fn sweep(&mut self) {
        if self.sweeper.as_ref().is_some_and(|sweeper| !sweeper.is_finished()) {
            return;
        }
        let (dir, groups) = (self.supervisor.dir().clone(), self.groups.clone());
        self.sweeper = Some(tokio::task::spawn_blocking(move || {
            sweep::sweep(&dir);
            groups.sweep(&dir);
        }));
    }
}
