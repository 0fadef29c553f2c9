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
pub enum Ways {
    #[default]
    Tcp,
    Encrypted(Tls),
    Simulated(Arc<dyn Simulated>),
}

/// A gRPC channel that connects on its first call.
pub type Way = BoxCloneSyncService<http::Request<Body>, http::Response<Body>, NoAnswer>;

/// A transport failure of a gRPC call.
#[derive(Debug, thiserror::Error)]
pub enum NoAnswer {
    #[error("{0}")]
    Tcp(#[from] transport::Error),
    #[error("{0}")]
    Simulated(#[from] Status),
}

/// A simulated network that carries HTTP/2 requests, responses and their frames.
pub trait Simulated: Send + Sync {
    fn open(&self, address: &str) -> Way;

    /// Whether a connection to `address` is actively refused.
    fn is_refused(&self, address: &str) -> BoxFuture<'static, bool>;
}

impl Ways {
    pub fn open(&self, endpoint: &Endpoint) -> Way {
        match self {
            Ways::Tcp => way(endpoint.connect_with_connector_lazy(service_fn(connect_plain))),
            Ways::Encrypted(tls) => way(endpoint.connect_with_connector_lazy(dialling(tls))),
            Ways::Simulated(network) => {
                let address = endpoint.uri().authority().map_or("", |authority| authority.as_str());
                network.open(address)
            }
        }
    }

    /// Like [`Self::open`], but waits until the connection is established.
    ///
    /// # Errors
    /// The connection fails, or the server has no controller certificate.
    pub async fn connect(&self, endpoint: &Endpoint) -> Result<Way, transport::Error> {
        match self {
            Ways::Tcp => endpoint.connect_with_connector(service_fn(connect_plain)).await.map(way),
            Ways::Encrypted(tls) => endpoint.connect_with_connector(dialling(tls)).await.map(way),
            Ways::Simulated(_) => Ok(self.open(endpoint)),
        }
    }

    /// Returns the connect timeout, given the timeout for plain TCP. TLS gets longer for its handshake.
    pub fn connects_within(&self, plain: Duration) -> Duration {
        match self {
            Ways::Encrypted(_) => 5 * plain,
            Ways::Tcp | Ways::Simulated(_) => plain,
        }
    }

    /// Whether connections to `address` are actively refused. A timeout does not count as a refusal.
    pub async fn is_refused(&self, address: &str, patience: Duration) -> bool {
        match self {
            Ways::Tcp | Ways::Encrypted(_) => {
                let connected = timeout(patience, dns::connect(address)).await;
                matches!(connected, Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused)
            }
            Ways::Simulated(network) => {
                timeout(patience, network.is_refused(address)).await.unwrap_or(false)
            }
        }
    }
}

impl From<Option<Tls>> for Ways {
    fn from(tls: Option<Tls>) -> Ways {
        tls.map_or(Ways::Tcp, Ways::Encrypted)
    }
}

fn way(channel: Channel) -> Way {
    BoxCloneSyncService::new(channel.map_err(NoAnswer::from))
}

async fn connect_plain(uri: http::Uri) -> io::Result<TokioIo<TcpStream>> {
    let address = uri.authority().map_or("", |authority| authority.as_str());
    dns::connect(address).await.map(TokioIo::new)
}

fn dialling(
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

impl fmt::Debug for Ways {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Ways::Tcp => "Tcp",
            Ways::Encrypted(_) => "Encrypted",
            Ways::Simulated(_) => "Simulated",
        })
    }
}
