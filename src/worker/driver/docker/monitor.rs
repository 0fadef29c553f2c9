//! Tracks whether Docker is usable, so that the worker offers containers only while they can start.

use std::{sync::Arc, time::Duration};

use tokio::sync::{Notify, watch};
use tokio_util::task::AbortOnDropHandle;
use tracing::warn;

use super::Docker;

const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Probes an unusable Docker every few seconds, and a usable one only on request.
#[derive(Debug)]
pub struct Monitor {
    current: watch::Receiver<Option<Docker>>,
    recheck: Arc<Notify>,
    _task: AbortOnDropHandle<()>,
}

impl Monitor {
    /// Returns after the first probe.
    pub async fn start(has_gpus: bool) -> Monitor {
        let mut logged_error = None;
        let (sender, current) = watch::channel(probe(has_gpus, &mut logged_error).await);
        let recheck = Arc::new(Notify::new());
        let requested = recheck.clone();
        let task = tokio::spawn(async move {
            loop {
                let is_usable = sender.borrow().is_some();
                match is_usable {
                    true => requested.notified().await,
                    false => tokio::time::sleep(RETRY_INTERVAL).await,
                }
                let found = probe(has_gpus, &mut logged_error).await;
                sender.send_if_modified(|docker| {
                    *docker = found;
                    docker.is_some() != is_usable
                });
            }
        });
        Monitor { current, recheck, _task: AbortOnDropHandle::new(task) }
    }

    pub fn current(&self) -> Option<Docker> {
        self.current.borrow().clone()
    }

    /// Requests a probe, after a failure that Docker may have caused.
    pub fn recheck(&self) {
        self.recheck.notify_one();
    }

    /// Waits until Docker has become usable or unusable. Cancel safe.
    pub async fn changed(&mut self) {
        self.current.changed().await.expect("the task lives as long as the monitor");
    }
}

/// Logs an error only if it differs from `logged_error`.
async fn probe(has_gpus: bool, logged_error: &mut Option<String>) -> Option<Docker> {
    let result = tokio::task::spawn_blocking(move || Docker::connect(has_gpus)).await.ok()??;
    let error = result.as_ref().err().map(ToString::to_string);
    if error.is_some() && error != *logged_error {
        warn!(error, "cannot use Docker; retrying in the background (see `drigs doctor`)");
    }
    *logged_error = error;
    result.ok()
}
