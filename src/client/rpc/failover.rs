//! gRPC calls for run leases, which let a worker keep running its jobs for a limited time. A worker calls a controller to renew its
//! lease. The leader calls the other controllers to fence a lease, which makes them stop renewing it.

use std::{sync::Arc, time::Duration};

use tonic::{Request, Response, Status, service::Routes};

use crate::api::ApiError;
use crate::rpc::{
    admit::Credentials,
    convert::{Wire, to_status},
    dialer::{Dialer, with_timeout},
    proto::{
        self,
        fencing_client::FencingClient,
        fencing_server::{Fencing, FencingServer},
        run_leases_client::RunLeasesClient,
        run_leases_server::{RunLeases, RunLeasesServer},
    },
    server::{Services, credentials},
};
use drigs_core::model::{FenceReply, Recipient, RunLease};

/// Timeout of one request to renew a worker's lease or to stop its renewal, including the time to connect.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Handles, on a controller, the requests to renew a worker's [run lease](drigs_core::model::RunLease) or to stop renewing it. Each
/// method authenticates and authorizes its caller.
#[tonic::async_trait]
pub trait RunLeaseHandler: Send + Sync + 'static {
    async fn renew(
        &self,
        caller: Credentials,
        to: Recipient,
        lease: RunLease,
    ) -> Result<(), ApiError>;

    async fn fence(
        &self,
        caller: Credentials,
        to: Recipient,
        leases: Vec<RunLease>,
    ) -> Result<FenceReply, ApiError>;
}

/// Adds the gRPC services that renew workers' leases and that fence them (stop their renewal). Over TLS, fencing requires a
/// controller certificate.
pub fn mount(services: Services, handler: Arc<dyn RunLeaseHandler>) -> Services {
    services
        .mount(Routes::new(RunLeasesServer::new(Service(handler.clone()))))
        .merge(Routes::new(FencingServer::new(Service(handler))))
}

/// Asks the controller at `address` to renew this worker's run lease, its time-limited permission to keep running jobs.
pub async fn renew(
    dialer: &Dialer,
    address: &str,
    to: Recipient,
    lease: RunLease,
) -> Result<(), ApiError> {
    let (channel, _close) = dialer.closable_channel(address)?;
    let request = dialer.request(Wire::<proto::RenewRequest>::to_proto(&(to, lease)));
    with_timeout(TIMEOUT, address, RunLeasesClient::new(channel).renew(request)).await.map(drop)
}

/// Asks the controller at `address` to stop renewing the given workers' leases, so that their jobs can safely restart elsewhere.
pub async fn fence(
    dialer: &Dialer,
    address: &str,
    to: Recipient,
    leases: Vec<RunLease>,
) -> Result<FenceReply, ApiError> {
    let (channel, _close) = dialer.closable_channel(address)?;
    let request = dialer.request(Wire::<proto::FenceRequest>::to_proto(&(to, leases)));
    let reply = with_timeout(TIMEOUT, address, FencingClient::new(channel).fence(request)).await?;
    Ok(Wire::from_proto(reply.into_inner(), "reply")?)
}

struct Service(Arc<dyn RunLeaseHandler>);

#[tonic::async_trait]
impl RunLeases for Service {
    async fn renew(
        &self,
        call: Request<proto::RenewRequest>,
    ) -> Result<Response<proto::Nothing>, Status> {
        let caller = credentials(&call);
        let (to, lease) = decode(call)?;
        self.0.renew(caller, to, lease).await.map_err(|error| to_status(&error))?;
        Ok(Response::new(proto::Nothing {}))
    }
}

#[tonic::async_trait]
impl Fencing for Service {
    async fn fence(
        &self,
        call: Request<proto::FenceRequest>,
    ) -> Result<Response<proto::FenceReply>, Status> {
        let caller = credentials(&call);
        let (to, leases) = decode(call)?;
        let reply = self.0.fence(caller, to, leases).await.map_err(|error| to_status(&error))?;
        Ok(Response::new(reply.to_proto()))
    }
}

fn decode<P, T: Wire<P>>(call: Request<P>) -> Result<T, Status> {
    T::from_proto(call.into_inner(), "request").map_err(|error| to_status(&error.into()))
}
