//! The interfaces through which listeners authenticate clients and workers. The controller implements them.

use std::{net::IpAddr, sync::Arc};

use uuid::Uuid;

use crate::api::{Answer, Api};
use crate::model::TokenName;
use crate::rpc::peer::Peer;

/// Authenticates the caller of each client request.
pub trait Admit: Send + Sync + 'static {
    /// Returns the API as seen by the holder of `credential`; calls that the holder's role forbids fail with `Denied`. Rejecting
    /// an invalid credential may take a moment.
    fn admit(&self, credential: Option<&str>, from: Option<IpAddr>) -> Answer<Arc<dyn Api>>;

    /// Authenticates a client; listeners call this method. Unlike [`Admit::admit`], it also receives a local caller's uid and the
    /// origin of a browser's request. The default implementation ignores both.
    fn admit_peer(&self, credential: Option<&str>, peer: Peer) -> Answer<Arc<dyn Api>> {
        self.admit(credential, peer.address)
    }
}

/// Authenticates each worker connection.
pub trait AdmitWorker: Send + Sync + 'static {
    /// Returns the worker that the holder of `credential` may act for.
    fn admit_worker(
        &self,
        credential: Option<&str>,
        from: Option<IpAddr>,
    ) -> Answer<WorkerPrincipal>;

    /// Authenticates a worker like [`AdmitWorker::admit_worker`], but can also use the caller's uid. Listeners call this method.
    fn admit_worker_peer(&self, credential: Option<&str>, peer: Peer) -> Answer<WorkerPrincipal> {
        self.admit_worker(credential, peer.address)
    }
}

/// The worker that an authenticated connection may act for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WorkerPrincipal {
    /// Any worker: the caller holds the cluster secret.
    Any,
    Worker(Uuid),
    /// A new worker that presented a join token. It may only exchange that token for a worker token of its own.
    Joining(TokenName),
}

impl WorkerPrincipal {
    /// Whether the connection may act for `worker`.
    pub fn can_act_for(&self, worker: Uuid) -> bool {
        match self {
            WorkerPrincipal::Any => true,
            WorkerPrincipal::Worker(own) => *own == worker,
            WorkerPrincipal::Joining(_) => false,
        }
    }
}
