//! Checks and repairs that a starting worker makes before it connects to a controller.

use std::{path::PathBuf, sync::Arc};

use tracing::warn;

use super::{cgroups::Groups, connection::identity};
use crate::data::attempt_dir::orphans::{self, Proof};
use crate::data::attempt_dir::{DataDir, Found, FoundState};
use crate::system::cgroup::Group;

/// Ensures that no job is still running from the data directory `root`, before a worker with a new identity uses it.
///
/// Fails if the directory has the record of a running job, because that job's worker may still be alive. Jobs may also remain from
/// an earlier directory at this path that was deleted. Those are killed, because no worker can manage them any more.
pub async fn ensure_idle(root: PathBuf, found: &[Found]) -> anyhow::Result<()> {
    let live = found.iter().filter(|found| found.is_live()).count();
    if live > 0 {
        return Err(identity::IdentityConflict::Orphans(root.display().to_string(), live).into());
    }
    let left = drigs_client::spawn_blocking(move || {
        let shims = orphans::shims_of(&root);
        if !shims.is_empty() {
            let jobs = shims.len();
            warn!(
                jobs,
                "killing jobs left over from an earlier worker whose data directory was deleted"
            );
        }
        orphans::terminate(Proof { prepared: None, known: &shims })
    });
    let left = left.await?.len();
    anyhow::ensure!(
        left == 0,
        "cannot kill all processes left by the previous worker that used this data directory; {left} still running"
    );
    Ok(())
}

pub async fn find_cgroups(dir: &DataDir, limits: bool) -> Arc<Groups> {
    let root = dir.root().to_owned();
    let found = drigs_client::spawn_blocking(move || Groups::find(&root, limits)).await;
    Arc::new(found.unwrap_or_default())
}

/// Reapplies the CPU and memory limits of running attempts after a worker restart. With recent systemd versions, the service's
/// cgroup controllers must be disabled for the restart, which makes the kernel discard those limits.
pub fn restore_limits(found: &[Found]) {
    let running = found.iter().filter(|found| matches!(found.state, FoundState::Running { .. }));
    for launch in running.filter_map(|found| found.launch.as_ref()) {
        if let Err(error) = launch.groups.iter().try_for_each(Group::apply_settings) {
            warn!(attempt = %launch.attempt, %error, "cannot restore the cgroup limits of a running attempt; it may exceed its CPU and memory request");
        }
    }
}
