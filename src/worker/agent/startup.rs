//! Checks and repairs that an agent makes before it connects to a controller.

use std::{path::PathBuf, sync::Arc};

use tracing::warn;

use crate::worker::{
    attempt_dir::{Found, FoundState},
    cgroup::{Group, Groups},
    identity,
    strays::{self, Proof},
    supervisor::Supervisor,
};

/// A new worker begins with an idle machine. What runs from a directory that was lost belongs to a worker that never comes back; what
/// still has its records may belong to one that lives elsewhere.
pub async fn nothing_runs_from(root: PathBuf, found: &[Found]) -> anyhow::Result<()> {
    let is_live = |found: &&Found| {
        matches!(found.state, FoundState::Running { .. } | FoundState::SupervisorLost { .. })
    };
    let live = found.iter().filter(is_live).count();
    if live > 0 {
        return Err(identity::Unclear::Orphans(root.display().to_string(), live).into());
    }
    let left = tokio::task::spawn_blocking(move || {
        let shims = strays::shims_of(&root);
        if !shims.is_empty() {
            let jobs = shims.len();
            warn!(jobs, "ending what runs from a data directory that was here before");
        }
        strays::end(Proof { prepared: None, known: &shims })
    });
    let left = left.await?.len();
    anyhow::ensure!(
        left == 0,
        "a worker was here before, and what it ran does not end ({left} left)"
    );
    Ok(())
}

pub async fn find_groups(supervisor: &Supervisor, limits: bool) -> Arc<Groups> {
    let root = supervisor.dir().root().to_owned();
    let found = tokio::task::spawn_blocking(move || Groups::find(&root, limits)).await;
    Arc::new(found.unwrap_or_default())
}

/// Writes the cgroup limits of running attempts again. The kernel discards them if the service's controllers are disabled while
/// the agent is stopped, which recent systemd versions need in order to start the agent again.
pub fn restore_limits(found: &[Found]) {
    let running = found.iter().filter(|found| matches!(found.state, FoundState::Running { .. }));
    for launch in running.filter_map(|found| found.launch.as_ref()) {
        if let Err(error) = launch.groups.iter().try_for_each(Group::apply_settings) {
            warn!(attempt = %launch.attempt, %error, "cannot restore the cgroup limits");
        }
    }
}
