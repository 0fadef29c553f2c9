//! `drigs worker stop-all`: stops all jobs of a data directory, to take a machine out of service.

use std::{collections::BTreeSet, fs, path::Path, time::Duration};

use anyhow::{Context as _, bail};
use tracing::{info, warn};

use super::cgroups;
use super::supervisor::{Event, Supervisor};
use crate::data::attempt_dir::{DataDir, FoundState, Intent, remove_tmp};
use drigs_core::model::{AttemptId, EndReason, Millis};

/// Time between the stop signal and SIGKILL.
const GRACE: Millis = Millis::from_secs(2);
/// How long `drigs worker stop-all` waits for the jobs to end. It must outlast the retries of SIGKILL on a stuck job, or the
/// command would give up too early.
const DEADLINE: Duration = Duration::from_secs(75);

/// Stops all attempts and waits for their processes to exit. The worker reports the results when it next starts.
///
/// # Errors
/// `data_dir` is not a worker's directory or is in use, or an attempt does not stop in time.
pub async fn stop_all(data_dir: &Path) -> anyhow::Result<()> {
    DataDir::must_exist(data_dir)?;
    let (supervisor, mut events, found) = Supervisor::open(data_dir)
        .await
        .with_context(|| format!("cannot use the data directory {}", data_dir.display()))?;
    let mut live = BTreeSet::new();
    for found in found.iter().filter(|found| found.is_live()) {
        live.insert(found.attempt);
        if matches!(found.state, FoundState::Running { .. }) {
            let by = String::from("`drigs worker stop-all`");
            let reason = EndReason::NodeLost;
            let intent = Intent { reason, by, notice: Millis(0), grace: GRACE };
            if let Err(error) = supervisor.stop(found.attempt, intent).await {
                let path = supervisor.dir().attempt(found.attempt).path().display().to_string();
                warn!(path, %error, "cannot stop this attempt; continuing with the others");
            }
        }
    }
    info!(live = live.len(), "stopping all attempts");
    let stopped = tokio::time::timeout(DEADLINE, async {
        while !live.is_empty()
            && let Some(event) = events.next().await
        {
            if let Event::Ended { attempt, .. } = event {
                live.remove(&attempt);
            }
        }
    });
    if stopped.await.is_err() {
        let names: Vec<String> = live.iter().map(AttemptId::to_string).collect();
        bail!("timed out stopping attempts {}; check `ps` for hung processes", names.join(", "));
    }
    found.iter().for_each(|it| remove_tmp(supervisor.dir().attempt(it.attempt).path()));
    // The launcher exits once its socket is removed.
    let socket = supervisor.dir().root().join("launcher.sock");
    cgroups::clear(data_dir);
    supervisor.close().await;
    match fs::remove_file(&socket) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("cannot remove {}", socket.display()))
        }
        _ => Ok(()),
    }
}
