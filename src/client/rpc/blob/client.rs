//! gRPC clients of blob storage, where the controllers keep job files. Users and workers have a client that fails over between
//! controllers. Controllers have a separate one for calling each other.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use prost::Message as _;
use rand::RngExt as _;
use tokio::time::{Instant, sleep};

use super::{
    balancer::Balancer,
    link::{CLIENT_PATH, Links, PEER_PATH},
};
use crate::api::{
    ApiError, ErrorKind,
    blob::{Blobs, Operation, PeerRequest, Request, Response},
};
use crate::rpc::{convert::Wire, dialer::Dialer, proto};
use drigs_core::model::BlobHash;

/// The client with which a controller sends blob storage requests to other controllers. It does not retry.
pub struct PeerClient(Links);

const INITIAL_BACKOFF: Duration = Duration::from_millis(20);
const MAX_BACKOFF: Duration = Duration::from_secs(1);
/// How long a blob storage request is retried while the controllers reject it as overloaded.
const OVERLOAD_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns a blob storage client that fails over between the controllers. If all are unavailable, a request is retried until the
/// connection settings' timeout (`Dialer::timeout`) has passed since its first failure.
pub fn over(dialer: Dialer) -> Blobs {
    let links = Arc::new(Links::new(dialer, CLIENT_PATH));
    let balancer = Balancer::new(links.clone());
    Blobs::new(move |request| {
        let (scope, wanted) = match &request {
            Request::Get { scope, hash } => (Some(scope.clone()), Some(*hash)),
            Request::Put { scope, .. } => (Some(scope.clone()), None),
            _ => (None, None),
        };
        let message: proto::BlobRequest = request.to_proto();
        let (links, balancer, body) =
            (links.clone(), balancer.clone(), message.encode_to_vec().into());
        Box::pin(async move {
            if let Some(scope) = scope
                && let Some(response) = balancer.call(&scope, &body, wanted).await
            {
                return Ok(response);
            }
            call(links, body, wanted).await
        })
    })
}

async fn call(
    links: Arc<Links>,
    body: Bytes,
    wanted: Option<BlobHash>,
) -> Result<Response, ApiError> {
    let (mut first_failure, mut backoff) = (None, INITIAL_BACKOFF);
    loop {
        let error = match try_each(&links, &body, wanted).await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        let limit = match error.kind {
            ErrorKind::Unavailable => links.dialer.timeout(),
            ErrorKind::Overloaded => OVERLOAD_TIMEOUT,
            _ => return Err(error),
        };
        if first_failure.get_or_insert_with(Instant::now).elapsed() >= limit {
            return Err(error);
        }
        let delay = backoff.mul_f64(rand::rng().random_range(0.5..1.0));
        sleep(delay).await;
        backoff = MAX_BACKOFF.min(2 * backoff);
    }
}

/// Sends a request to each controller in turn until one succeeds. If all fail, prefers an error that a controller returned to a
/// connection error.
async fn try_each(
    links: &Links,
    body: &Bytes,
    wanted: Option<BlobHash>,
) -> Result<Response, ApiError> {
    let mut failure = None;
    for address in links.dialer.addresses() {
        match links.call(&address, body.clone(), wanted).await {
            Err(error) if error.is_transient() => {
                if failure.is_none() || !links.has_failed(&address) {
                    failure = Some(error);
                }
            }
            result => {
                links.dialer.prefer(&address);
                return result;
            }
        }
    }
    Err(failure.unwrap_or_else(|| ApiError::new(ErrorKind::Invalid, "no controller address given")))
}

impl PeerClient {
    pub fn new(dialer: Dialer) -> PeerClient {
        PeerClient(Links::new(dialer, PEER_PATH))
    }

    pub async fn call(&self, address: &str, request: PeerRequest) -> Result<Response, ApiError> {
        let wanted =
            if let Operation::Get { hash, .. } = &request.operation { Some(*hash) } else { None };
        let message: proto::BlobPeerRequest = request.to_proto();
        self.0.call(address, message.encode_to_vec().into(), wanted).await
    }

    /// Whether the most recent connection to the controller at `address` has failed.
    pub fn has_failed(&self, address: &str) -> bool {
        self.0.has_failed(address)
    }
}
