//! Connects to other processes over plain TCP, TLS or a simulated network.

use std::{fmt, io, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use tokio::{net::TcpStream, time::timeout};
use tokio_rustls::client::TlsStream;
use tonic::{
    Status,
    body::Body,
    codegen::http,
    transport::{self, Channel, Endpoint},
};
use tower::{Service, ServiceExt as _, service_fn, util::BoxCloneSyncService};

use crate::rpc::{dns, tls::Tls};

#[derive(Clone, Default)]
pub enum Connector {
    #[default]
    Tcp,
    Encrypted(Tls),
    Simulated(Arc<dyn Simulated>),
}

/// A gRPC channel that connects on its first call.
pub type GrpcChannel =
    BoxCloneSyncService<http::Request<Body>, http::Response<Body>, TransportError>;

/// A transport failure of a gRPC call.
#[derive(Debug, thiserror::Error)]
pub enum TransportError {
    #[error("{0}")]
    Tcp(#[from] transport::Error),
    #[error("{0}")]
    Simulated(#[from] Status),
}

/// A simulated network that carries HTTP/2 requests, responses and their frames.
pub trait Simulated: Send + Sync {
    fn open(&self, address: &str) -> GrpcChannel;

    /// Whether a connection to `address` is actively refused.
    fn is_refused(&self, address: &str) -> BoxFuture<'static, bool>;
}

impl Connector {
    pub fn open(&self, endpoint: &Endpoint) -> GrpcChannel {
        match self {
            Connector::Tcp => {
                boxed(endpoint.connect_with_connector_lazy(service_fn(connect_plain)))
            }
            Connector::Encrypted(tls) => {
                boxed(endpoint.connect_with_connector_lazy(tls_dialer(tls)))
            }
            Connector::Simulated(network) => {
                let address = endpoint.uri().authority().map_or("", |authority| authority.as_str());
                network.open(address)
            }
        }
    }

    /// Opens a gRPC channel and, unlike [`Self::open`], waits until the connection is established.
    ///
    /// # Errors
    /// The connection fails, or the server has no controller certificate.
    pub async fn connect(&self, endpoint: &Endpoint) -> Result<GrpcChannel, transport::Error> {
        match self {
            Connector::Tcp => {
                endpoint.connect_with_connector(service_fn(connect_plain)).await.map(boxed)
            }
            Connector::Encrypted(tls) => {
                endpoint.connect_with_connector(tls_dialer(tls)).await.map(boxed)
            }
            Connector::Simulated(_) => Ok(self.open(endpoint)),
        }
    }

    /// Returns the connect timeout, given the timeout for plain TCP. TLS gets longer for its handshake.
    pub fn connect_timeout(&self, plain: Duration) -> Duration {
        match self {
            Connector::Encrypted(_) => 5 * plain,
            Connector::Tcp | Connector::Simulated(_) => plain,
        }
    }

    /// Whether connections to `address` are actively refused. A timeout does not count as a refusal.
    pub async fn is_refused(&self, address: &str, limit: Duration) -> bool {
        match self {
            Connector::Tcp | Connector::Encrypted(_) => {
                let connected = timeout(limit, dns::connect(address)).await;
                matches!(connected, Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused)
            }
            Connector::Simulated(network) => {
                timeout(limit, network.is_refused(address)).await.unwrap_or(false)
            }
        }
    }
}

impl From<Option<Tls>> for Connector {
    fn from(tls: Option<Tls>) -> Connector {
        tls.map_or(Connector::Tcp, Connector::Encrypted)
    }
}

fn boxed(channel: Channel) -> GrpcChannel {
    BoxCloneSyncService::new(channel.map_err(TransportError::from))
}

async fn connect_plain(uri: http::Uri) -> io::Result<TokioIo<TcpStream>> {
    let address = uri.authority().map_or("", |authority| authority.as_str());
    dns::connect(address).await.map(TokioIo::new)
}

fn tls_dialer(
    tls: &Tls,
) -> impl Service<http::Uri, Response = TokioIo<TlsStream<TcpStream>>, Error = io::Error, Future: Send>
+ Send
+ use<> {
    let tls = tls.clone();
    service_fn(move |uri: http::Uri| {
        let tls = tls.clone();
        async move {
            let address = uri.authority().map_or("", |authority| authority.as_str());
            tls.connect(address).await.map(TokioIo::new)
        }
    })
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Connector::Tcp => "Tcp",
            Connector::Encrypted(_) => "Encrypted",
            Connector::Simulated(_) => "Simulated",
        })
    }
}

deprecated_aliases! { Connector as Ways, GrpcChannel as Way, TransportError as NoAnswer }
