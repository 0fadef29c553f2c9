//! The gRPC calls with which a worker fetches a job's secrets, and controllers share the key that encrypts secrets.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tonic::{Request, Response, Status, service::Routes};

use crate::api::{ApiError, ErrorKind, SecretValue};
use crate::rpc::{
    admit::Credentials,
    convert::{Wire, to_status},
    dialer::{Dialer, status_error},
    proto::{
        self,
        job_secrets_client::JobSecretsClient,
        job_secrets_server::{JobSecrets, JobSecretsServer},
        secret_keys_client::SecretKeysClient,
        secret_keys_server::{SecretKeys, SecretKeysServer},
    },
    server::{Services, credentials},
    transport::MESSAGE_LIMIT,
};
use drigs_core::model::{AttemptId, Collect as _};

/// Timeout for sending or fetching a secrets encryption key between controllers. It is shorter than the time that a follower waits
/// for the leader to answer a forwarded call.
const KEY_TIMEOUT: Duration = Duration::from_millis(2500);
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);

/// The values of a job's secrets, by name.
pub type SecretValues = BTreeMap<String, SecretValue>;

/// The name under which [`SecretValues`] holds the access token of a job with steps. No user's secret can have this name.
pub const JOB_TOKEN: &str = "DRIGS_TOKEN";

/// Handles, on a controller, the requests for a job's secrets and for the keys that encrypt them. Each method authenticates and
/// authorizes its caller.
#[tonic::async_trait]
pub trait SecretHandler: Send + Sync + 'static {
    async fn fetch(
        &self,
        caller: Credentials,
        attempt: AttemptId,
    ) -> Result<SecretValues, ApiError>;

    /// Returns the encryption key with the given id, or `NotFound`.
    async fn get_key(&self, caller: Credentials, id: String) -> Result<SecretValue, ApiError>;

    /// Stores an encryption key durably, and returns its id.
    async fn put_key(&self, caller: Credentials, key: SecretValue) -> Result<String, ApiError>;
}

/// Adds the gRPC services for job secrets and for their encryption keys. Over TLS, the key service requires a controller
/// certificate.
pub fn mount(services: Services, handler: Arc<dyn SecretHandler>) -> Services {
    services
        .mount(Routes::new(JobSecretsServer::new(Service(handler.clone()))))
        .merge(Routes::new(SecretKeysServer::new(Service(handler))))
}

/// Fetches the secrets of an attempt that is assigned to this worker. Tries each controller once.
///
/// # Errors
/// `Unavailable` if a retry may help. Any other error means that the attempt cannot start.
pub async fn fetch(dialer: &Dialer, attempt: AttemptId) -> Result<SecretValues, ApiError> {
    let (mut refusal, mut cause) = (None, String::from("no controller address is known"));
    for address in dialer.addresses() {
        let stub = JobSecretsClient::new(dialer.channel(&address)?);
        let mut stub = stub.max_decoding_message_size(MESSAGE_LIMIT);
        let request: proto::AttemptId = attempt.to_proto();
        match call(&address, FETCH_TIMEOUT, stub.fetch(dialer.request(request))).await {
            Ok(reply) => {
                dialer.prefer(&address);
                let values = reply.values.into_iter();
                return Ok(values
                    .map(|(name, value)| (name, SecretValue(value.into())))
                    .into_map());
            }
            // Even after a definite refusal, ask the others: this controller's state may lag behind.
            Err(error) if matches!(error.kind, ErrorKind::NotFound | ErrorKind::Conflict) => {
                refusal = Some(error)
            }
            Err(error) => cause = error.message,
        }
    }
    Err(refusal.unwrap_or_else(|| ApiError::new(ErrorKind::Unavailable, cause)))
}

/// Asks another controller for an encryption key. Fails with `NotFound` if it does not have the key.
pub async fn get_key(dialer: &Dialer, address: &str, id: &str) -> Result<SecretValue, ApiError> {
    let mut stub = SecretKeysClient::new(dialer.channel(address)?);
    let request = dialer.request(proto::SecretKeyId { id: id.to_owned() });
    Ok(SecretValue(call(address, KEY_TIMEOUT, stub.get(request)).await?.key.into()))
}

/// Sends an encryption key to another controller, which stores it durably.
pub async fn put_key(dialer: &Dialer, address: &str, key: &SecretValue) -> Result<(), ApiError> {
    let mut stub = SecretKeysClient::new(dialer.channel(address)?);
    let request = dialer.request(proto::SecretKey { key: key.to_proto() });
    call(address, KEY_TIMEOUT, stub.put(request)).await.map(drop)
}

async fn call<T>(
    address: &str,
    timeout: Duration,
    reply: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, ApiError> {
    let reply = tokio::time::timeout(timeout, reply).await;
    let reply = reply.unwrap_or_else(|_| Err(Status::unavailable("no response")));
    reply.map(Response::into_inner).map_err(|status| status_error(address, &status))
}

struct Service(Arc<dyn SecretHandler>);

#[tonic::async_trait]
impl JobSecrets for Service {
    async fn fetch(
        &self,
        call: Request<proto::AttemptId>,
    ) -> Result<Response<proto::SecretValues>, Status> {
        let caller = credentials(&call);
        let attempt = AttemptId::from_proto(call.into_inner(), "attempt");
        let attempt = attempt.map_err(|error| to_status(&error.into()))?;
        let values = self.0.fetch(caller, attempt).await.map_err(|error| to_status(&error))?;
        let values = values.into_iter().map(|(name, value)| (name, value.to_proto())).into_map();
        Ok(Response::new(proto::SecretValues { values }))
    }
}

#[tonic::async_trait]
impl SecretKeys for Service {
    async fn get(
        &self,
        call: Request<proto::SecretKeyId>,
    ) -> Result<Response<proto::SecretKey>, Status> {
        let key = self.0.get_key(credentials(&call), call.into_inner().id).await;
        let key = key.map_err(|error| to_status(&error))?;
        Ok(Response::new(proto::SecretKey { key: key.to_proto() }))
    }

    async fn put(
        &self,
        call: Request<proto::SecretKey>,
    ) -> Result<Response<proto::SecretKeyId>, Status> {
        let id =
            self.0.put_key(credentials(&call), SecretValue(call.into_inner().key.into())).await;
        Ok(Response::new(proto::SecretKeyId { id: id.map_err(|error| to_status(&error))? }))
    }
}
