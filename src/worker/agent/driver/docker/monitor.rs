//! Tracks whether Docker is usable, so that the worker advertises support for container jobs only while it can start them.

use std::{path::PathBuf, sync::Arc, time::Duration};

use tokio::sync::{Notify, oneshot, watch};
use tokio_util::task::AbortOnDropHandle;
use tracing::warn;

use super::Docker;

const STARTUP_WAIT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Tracks whether the Docker daemon is usable. Checks every few seconds while it is not, and otherwise only on request.
#[derive(Debug)]
pub struct Monitor {
    current: watch::Receiver<Option<Docker>>,
    recheck: Arc<Notify>,
    _task: AbortOnDropHandle<()>,
}

impl Monitor {
    /// Starts monitoring Docker, and waits briefly for the first check. If that takes longer, [`Monitor::changed`] reports its
    /// result.
    pub async fn start(has_gpus: bool, data_dir: PathBuf) -> Monitor {
        let (sender, mut current) = watch::channel(None);
        let (first_done, first_probe) = oneshot::channel();
        let recheck = Arc::new(Notify::new());
        let requested = recheck.clone();
        let task = drigs_client::spawn(async move {
            let (mut first_done, mut logged_error) = (Some(first_done), None);
            loop {
                let found = probe(has_gpus, data_dir.clone(), &mut logged_error).await;
                let is_usable = found.is_some();
                sender.send_if_modified(|docker| {
                    std::mem::replace(docker, found).is_some() != is_usable
                });
                if let Some(done) = first_done.take() {
                    let _ = done.send(());
                }
                match is_usable {
                    true => requested.notified().await,
                    false => tokio::time::sleep(RETRY_INTERVAL).await,
                }
            }
        });
        let _ = tokio::time::timeout(STARTUP_WAIT, first_probe).await;
        current.mark_unchanged();
        Monitor { current, recheck, _task: AbortOnDropHandle::new(task) }
    }

    pub fn current(&self) -> Option<Docker> {
        self.current.borrow().clone()
    }

    /// Asks the monitor to check again whether Docker is usable. Called after a failure that Docker may have caused.
    pub fn recheck(&self) {
        self.recheck.notify_one();
    }

    /// Waits until Docker has become usable or unusable. Cancel safe.
    pub async fn changed(&mut self) {
        self.current.changed().await.expect("the task lives as long as the monitor");
    }
}

/// Connects to Docker. Logs a connection error only if it differs from `logged_error`.
async fn probe(
    has_gpus: bool,
    data_dir: PathBuf,
    logged_error: &mut Option<String>,
) -> Option<Docker> {
    // Not `spawn_blocking`: the runtime would wait for a hanging daemon when the worker stops.
    let (sender, receiver) = oneshot::channel();
    std::thread::Builder::new()
        .spawn(move || drop(sender.send(Docker::connect(has_gpus, &data_dir))))
        .ok()?;
    let result = receiver.await.ok()??;
    let error = result.as_ref().err().map(ToString::to_string);
    if error.is_some() && error != *logged_error {
        warn!(error, "cannot use Docker; retrying in the background (see `drigs doctor`)");
    }
    *logged_error = error;
    result.ok()
}
