//! Finds a controller's HTTP API from its gRPC address, so that `drigs login` can also configure the Python client.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use tonic::{Request, Response, Status, service::Routes};

use crate::rpc::{
    admit::Admit,
    convert,
    dialer::Dialer,
    join::is_local,
    proto::{
        ListenAddresses, Nothing,
        discovery_client::DiscoveryClient,
        discovery_server::{Discovery, DiscoveryServer},
    },
    server::credentials,
};

const TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the gRPC service that tells authenticated users the addresses on which this controller listens.
pub fn routes(clients: Arc<dyn Admit>, grpc: SocketAddr, http: SocketAddr) -> Routes {
    let addresses = ListenAddresses { grpc: grpc.to_string(), http: http.to_string() };
    Routes::new(DiscoveryServer::new(Service { clients, addresses }))
}

/// Returns the `host:port` of the HTTP API of the controller at `address`, or `None` if it cannot be determined.
pub async fn http_address(dialer: &Dialer, address: &str) -> Option<String> {
    let mut stub = DiscoveryClient::new(dialer.channel(address).ok()?);
    let call = stub.get_listen_addresses(dialer.request(Nothing {}));
    let reply = tokio::time::timeout(TIMEOUT, call).await.ok()?.ok()?.into_inner();
    derive(address, reply.grpc.parse().ok()?, reply.http.parse().ok()?)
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
    clients: Arc<dyn Admit>,
    addresses: ListenAddresses,
}

#[tonic::async_trait]
impl Discovery for Service {
    async fn get_listen_addresses(
        &self,
        call: Request<Nothing>,
    ) -> Result<Response<ListenAddresses>, Status> {
        let caller = credentials(&call);
        let admitted = self.clients.admit_peer(caller.token.as_deref(), caller.peer).await;
        admitted.map_err(|error| convert::to_status(&error))?;
        Ok(Response::new(self.addresses.clone()))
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
