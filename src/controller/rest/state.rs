//! The state that all HTTP handlers share, and their interface to the controller.

use std::sync::Arc;

use futures::future::BoxFuture;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::Problem;
use drigs_client::api::ErrorKind;
use drigs_client::rpc::{admit::Admit, discovery::Identify};
use drigs_core::model::UserName;

/// A controller's local Raft status. `/v1/watch` notifies clients when it changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftStatus {
    pub answered_by: u64,
    pub leader: Option<u64>,
    pub term: u64,
    pub applied: Option<u64>,
}

/// The interface through which HTTP handlers use the controller: to authenticate callers and to read its Raft status.
pub trait Backend: Admit + Identify {
    fn pulse(&self) -> BoxFuture<'static, RaftStatus>;
    /// Returns the owner of jobs that are submitted without a user name.
    fn default_user(&self) -> UserName;
}

#[derive(Clone, derive_more::Debug)]
#[debug("AppState {{ .. }}")]
pub struct AppState {
    pub entrance: Arc<dyn Backend>,
    requests: Arc<Semaphore>,
    watchers: Arc<Semaphore>,
    transfers: Arc<Semaphore>,
}

/// Maximum number of concurrent requests. Further requests wait briefly, then get status 429.
const MAX_REQUESTS: usize = 512;
/// Maximum number of long-lived requests: event streams, log streams and job waits.
const MAX_WATCHERS: usize = 1024;
/// Maximum number of concurrent file uploads and downloads over HTTP. Each can occupy a thread and several MiB of memory.
const MAX_TRANSFERS: usize = 32;

impl AppState {
    pub fn new(entrance: Arc<dyn Backend>) -> AppState {
        AppState {
            entrance,
            requests: Arc::new(Semaphore::new(MAX_REQUESTS)),
            watchers: Arc::new(Semaphore::new(MAX_WATCHERS)),
            transfers: Arc::new(Semaphore::new(MAX_TRANSFERS)),
        }
    }

    /// Returns the semaphore that limits concurrent requests to a URL path. Requests that wait for a job to finish are cheap but
    /// long-lived, so they count against the limit for streaming responses instead of the general limit.
    pub(super) fn semaphore(&self, path: &str) -> &Semaphore {
        if path.ends_with("/wait") { &self.watchers } else { &self.requests }
    }

    /// Acquires a permit for a file upload or download, or fails if the limit is reached.
    pub(super) fn transfer_permit(&self) -> Result<OwnedSemaphorePermit, Problem> {
        self.transfers.clone().try_acquire_owned().map_err(|_| {
            let detail = format!(
                "this controller is at its limit of {MAX_TRANSFERS} file transfers; retry later or use another controller"
            );
            Problem::new(ErrorKind::Overloaded, detail)
        })
    }

    /// Acquires a permit for a streaming response, or fails if the limit is reached.
    pub(super) fn stream_permit(&self) -> Result<OwnedSemaphorePermit, Problem> {
        self.watchers.clone().try_acquire_owned().map_err(|_| {
            Problem::new(
                ErrorKind::Overloaded,
                "too many open streams on this controller; retry later or use another controller",
            )
        })
    }
}
