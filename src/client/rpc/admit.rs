//! The interfaces through which listeners authenticate clients and workers. The controller implements them.

use std::{net::IpAddr, sync::Arc};

use uuid::Uuid;

use crate::api::{Answer, Api};
use crate::rpc::peer::Peer;
use drigs_core::model::TokenName;

/// What a caller presented to identify itself: its bearer token, and the address and uid of its connection.
#[derive(Clone)]
pub struct Credentials {
    pub token: Option<String>,
    pub peer: Peer,
}

/// Authenticates the caller of each client request.
pub trait Admit: Send + Sync + 'static {
    /// Authenticates a client by its token, and returns an API handle for it. Calls that the client's role forbids fail with
    /// `Denied`. An unknown token is rejected only after a short wait, in case it is still being replicated.
    fn admit(&self, credential: Option<&str>, from: Option<IpAddr>) -> Answer<Arc<dyn Api>>;

    /// Authenticates a client like [`Admit::admit`], with more details about its connection: the uid of a local caller, and whether
    /// a browser may have sent the request from another website. The servers call this method. The default implementation ignores
    /// these details.
    fn admit_peer(&self, credential: Option<&str>, peer: Peer) -> Answer<Arc<dyn Api>> {
        self.admit(credential, peer.address)
    }
}

/// Authenticates each worker connection.
pub trait AdmitWorker: Send + Sync + 'static {
    /// Authenticates a worker's connection by its token, and returns which worker the connection may represent.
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

/// The result of authenticating a worker's connection. The connection may act as one specific worker, act as any worker, or only
/// enrol a new worker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WorkerPrincipal {
    /// The caller holds the cluster secret, and so may act as any worker.
    Any,
    Worker(Uuid),
    /// A new worker that presented a join token. It may only exchange that token for a worker token of its own.
    Joining(TokenName),
}

impl WorkerPrincipal {
    /// Whether the connection's token allows it to act as the worker with this UUID.
    pub fn can_act_for(&self, worker: Uuid) -> bool {
        match self {
            WorkerPrincipal::Any => true,
            WorkerPrincipal::Worker(own) => *own == worker,
            WorkerPrincipal::Joining(_) => false,
        }
    }
}
