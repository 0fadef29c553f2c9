//! Tells a client where a controller's HTTP API is, and as whom the controller authenticates the client.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use futures::future::select_ok;
use tokio::{net::TcpStream, time::sleep};
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;
use tonic::{Request, Response, Status, service::Routes};

use crate::api::{Answer, ApiError, ErrorKind, services::without_port};
use crate::rpc::{
    admit::Credentials,
    connector::Connector,
    convert::{self, Wire},
    dialer::{Dialer, with_timeout},
    join::is_local,
    proto::{
        CallerIdentity, ListenAddresses, Nothing,
        discovery_client::DiscoveryClient,
        discovery_server::{Discovery, DiscoveryServer},
    },
    server::credentials,
};
use drigs_core::model::{Problem, Role, UserName};

const TIMEOUT: Duration = Duration::from_secs(3);
/// Time after which [`identity`] also asks the next controller.
const HEDGE_DELAY: Duration = Duration::from_millis(400);

/// A client as a controller authenticates it.
#[derive(Clone, Debug)]
pub struct Identity {
    /// `None` for a caller with the rights of the cluster secret.
    pub user: Option<UserName>,
    pub role: Role,
    /// What authenticated the caller, for display. It contains no secret.
    pub credential: String,
}

/// Authenticates a client. The controller implements it.
pub trait Identify: Send + Sync + 'static {
    fn identify(&self, caller: Credentials) -> Answer<Identity>;
}

/// A connection to a controller's HTTP port.
pub type HttpStream = Either<TcpStream, Box<TlsStream<TcpStream>>>;

/// Describes the ports without which a controller also works. The controller implements it.
pub trait OptionalPorts: Send + Sync + 'static {
    /// Returns `None` while the controller does not listen. The port may then be another program's, which must get no token.
    fn http(&self) -> Option<SocketAddr>;

    fn problems(&self) -> Vec<Problem>;
}

/// Returns the gRPC service of a controller that listens on the address `grpc`.
pub fn routes(
    clients: Arc<dyn Identify>,
    grpc: SocketAddr,
    ports: Arc<dyn OptionalPorts>,
) -> Routes {
    Routes::new(DiscoveryServer::new(Service { clients, grpc, ports }))
}

/// Returns the `host:port` of the HTTP API of the controller at `address`, or `None` if it does not follow from that address,
/// or if the controller cannot listen there.
///
/// # Errors
/// The controller is unreachable, or rejects the token.
pub async fn http_address(dialer: &Dialer, address: &str) -> Result<Option<String>, ApiError> {
    let reply = listen_addresses(dialer, address).await?;
    let ports = reply.grpc.parse().ok().zip(reply.http.parse().ok());
    Ok(ports.and_then(|(grpc, http)| derive(address, grpc, http)))
}

/// Returns why the controller at `address` cannot listen on its [`OptionalPorts`].
///
/// # Errors
/// The controller is unreachable, or rejects the token.
pub async fn port_problems(dialer: &Dialer, address: &str) -> Result<Vec<Problem>, ApiError> {
    Ok(Wire::from_proto(listen_addresses(dialer, address).await?.problems, "problems")?)
}

/// Connects to a controller's HTTP port, with the same proxy and certificate checks as to its gRPC port.
///
/// # Errors
/// The connection fails, or the server has no controller certificate.
pub async fn connect_http(connector: &Connector, address: &str) -> io::Result<HttpStream> {
    let stream = connector.connect_tcp(address).await?;
    let Some(tls) = connector.tls() else { return Ok(Either::Left(stream)) };
    Ok(Either::Right(Box::new(tls.http_handshake(stream, without_port(address)).await?)))
}

/// Returns the client's identity from the first controller that answers. `dialer` must have an address.
///
/// # Errors
/// Every controller is unreachable, or rejects the token.
pub async fn identity(dialer: &Dialer) -> Result<Identity, ApiError> {
    let calls = dialer.addresses().into_iter().zip(0..).map(|(address, turn)| {
        Box::pin(async move {
            sleep(HEDGE_DELAY * turn).await;
            identity_at(dialer, &address).await
        })
    });
    Ok(select_ok(calls).await?.0)
}

async fn listen_addresses(dialer: &Dialer, address: &str) -> Result<ListenAddresses, ApiError> {
    let mut stub = DiscoveryClient::new(dialer.channel(address)?);
    let call = stub.get_listen_addresses(dialer.request(Nothing {}));
    Ok(with_timeout(TIMEOUT, address, call).await?.into_inner())
}

async fn identity_at(dialer: &Dialer, address: &str) -> Result<Identity, ApiError> {
    let mut stub = DiscoveryClient::new(dialer.channel(address)?);
    let call = stub.get_identity(dialer.request(Nothing {}));
    let reply = with_timeout(dialer.timeout(), address, call).await?;
    let CallerIdentity { user, role, credential } = reply.into_inner();
    let role = Role::from_name(&role).ok_or_else(|| {
        ApiError::new(ErrorKind::Conflict, format!("unknown role `{role}`; upgrade this client"))
    })?;
    Ok(Identity { user: user.map(UserName::new), role, credential })
}

fn derive(dialled: &str, grpc: SocketAddr, http: SocketAddr) -> Option<String> {
    // A different port means a tunnel. Other ports of the tunnel's host may belong to someone else, who must not get the token.
    let host = dialled.strip_suffix(&format!(":{}", grpc.port()))?;
    if http.ip().is_loopback() && !is_local(dialled) {
        return None;
    }
    let is_same_host = http.ip().is_unspecified() || http.ip() == grpc.ip();
    Some(if is_same_host { format!("{host}:{}", http.port()) } else { http.to_string() })
}

struct Service {
    clients: Arc<dyn Identify>,
    grpc: SocketAddr,
    ports: Arc<dyn OptionalPorts>,
}

#[tonic::async_trait]
impl Discovery for Service {
    async fn get_listen_addresses(
        &self,
        call: Request<Nothing>,
    ) -> Result<Response<ListenAddresses>, Status> {
        let admitted = self.clients.identify(credentials(&call)).await;
        admitted.map_err(|error| convert::to_status(&error))?;
        Ok(Response::new(ListenAddresses {
            grpc: self.grpc.to_string(),
            http: self.ports.http().map(|it| it.to_string()).unwrap_or_default(),
            problems: self.ports.problems().to_proto(),
        }))
    }

    async fn get_identity(
        &self,
        call: Request<Nothing>,
    ) -> Result<Response<CallerIdentity>, Status> {
        let admitted = self.clients.identify(credentials(&call)).await;
        let Identity { user, role, credential } =
            admitted.map_err(|error| convert::to_status(&error))?;
        let (user, role) = (user.map(|user| user.to_string()), role.to_string());
        Ok(Response::new(CallerIdentity { user, role, credential }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derives_only_addresses_that_belong_to_the_controller() {
        for (dialled, http, expected) in [
            ("ctl:7070", "0.0.0.0:81", Some("ctl:81")),
            ("ctl:7070", "10.0.0.2:81", Some("10.0.0.2:81")),
            ("localhost:7070", "127.0.0.1:81", Some("127.0.0.1:81")),
            ("ctl:7070", "127.0.0.1:81", None),
            ("tunnel:17070", "0.0.0.0:81", None),
        ] {
            let found = derive(dialled, "0.0.0.0:7070".parse().unwrap(), http.parse().unwrap());
            assert_eq!(found.as_deref(), expected);
        }
    }
}
