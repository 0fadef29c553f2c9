//! Connects to other processes over plain TCP, TLS, an HTTP proxy or a simulated network.

use std::{
    io,
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use tokio::{net::TcpStream, time::timeout};
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;
use tonic::{
    Status,
    body::Body,
    codegen::http,
    transport::{self, Channel, Endpoint},
};
use tower::{Service, ServiceExt as _, service_fn, util::BoxCloneSyncService};

use crate::rpc::{
    dns,
    join::is_local,
    proxy::Proxy,
    tls::{Tls, is_not_offered},
};

/// Minimum connect timeout through a proxy, which has to resolve the controller's name and open a second connection.
const PROXY_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Default, derive_more::Debug)]
pub enum Connector {
    #[default]
    Tcp,
    #[debug("Encrypted")]
    Encrypted(Tls),
    #[debug("Simulated")]
    Simulated(Arc<dyn Simulated>),
    /// Connections through an HTTP proxy, with TLS inside the tunnel if it is configured. Controllers never use a proxy.
    #[debug("Proxied")]
    Proxied(Arc<Proxy>, Option<Tls>),
}

/// A gRPC channel that connects on its first call.
pub type GrpcChannel =
    BoxCloneSyncService<http::Request<Body>, http::Response<Body>, TransportError>;

type Socket = TokioIo<Either<TcpStream, Box<TlsStream<TcpStream>>>>;

/// A transport failure of a gRPC call.
#[derive(Debug, thiserror::Error)]
pub enum TransportError {
    #[error("{0}")]
    Tcp(#[from] transport::Error),
    #[error("{0}")]
    Simulated(#[from] Status),
}

/// A simulated network that gRPC clients can use instead of TCP connections.
pub trait Simulated: Send + Sync {
    fn open(&self, address: &str) -> GrpcChannel;

    /// Whether a connection to `address` is actively refused.
    fn is_refused(&self, address: &str) -> BoxFuture<'static, bool>;
}

impl Connector {
    pub fn new(tls: Option<Tls>, proxy: Option<Proxy>) -> Connector {
        match proxy {
            Some(proxy) => Connector::Proxied(Arc::new(proxy), tls),
            None => tls.into(),
        }
    }

    /// Returns the TLS configuration if the cluster uses TLS. A caller on loopback may know that only after its first connection.
    pub fn tls(&self) -> Option<&Tls> {
        self.configured_tls().filter(|it| it.is_in_use())
    }

    fn configured_tls(&self) -> Option<&Tls> {
        match self {
            Connector::Encrypted(tls) => Some(tls),
            Connector::Proxied(_, tls) => tls.as_ref(),
            Connector::Tcp | Connector::Simulated(_) => None,
        }
    }

    /// Returns the address to open a TCP connection to in order to reach `address`: the HTTP proxy's if one applies, otherwise
    /// `address`.
    pub fn next_hop<'a>(&'a self, address: &'a str) -> &'a str {
        if let Connector::Proxied(proxy, _) = self
            && proxy.applies_to(address)
        {
            return proxy.address();
        }
        address
    }

    pub fn open(&self, endpoint: &Endpoint) -> GrpcChannel {
        self.open_resolved(endpoint, None)
    }

    /// Like [`Self::open`], for an `endpoint` that may be one IP address of `host`. The TLS greeting names `host`.
    pub(super) fn open_resolved(&self, endpoint: &Endpoint, host: Option<&str>) -> GrpcChannel {
        match self {
            Connector::Tcp | Connector::Encrypted(_) | Connector::Proxied(..) => {
                self.boxed(self.adjust(endpoint).connect_with_connector_lazy(self.service(host)))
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
            Connector::Tcp | Connector::Encrypted(_) | Connector::Proxied(..) => self
                .adjust(endpoint)
                .connect_with_connector(self.service(None))
                .await
                .map(|it| self.boxed(it)),
            Connector::Simulated(_) => Ok(self.open(endpoint)),
        }
    }

    /// Returns the connect timeout, given the timeout for plain TCP. TLS and proxies get longer for their handshakes.
    pub fn connect_timeout(&self, plain: Duration) -> Duration {
        match self {
            Connector::Encrypted(tls) if !tls.is_in_use() => plain,
            Connector::Encrypted(_) | Connector::Proxied(..) => 5 * plain,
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
            // A proxy does not say why it cannot connect.
            Connector::Proxied(..) => false,
        }
    }

    fn boxed(&self, channel: Channel) -> GrpcChannel {
        let channel = BoxCloneSyncService::new(channel.map_err(TransportError::from));
        match self.tls().and_then(Tls::known_cluster) {
            Some(known) => known.clone().attach(channel),
            None => channel,
        }
    }

    /// Extends the endpoint's connect timeout if a proxy is used.
    fn adjust(&self, endpoint: &Endpoint) -> Endpoint {
        match endpoint.get_connect_timeout().filter(|_| matches!(self, Connector::Proxied(..))) {
            Some(limit) => endpoint.clone().connect_timeout(limit.max(PROXY_TIMEOUT)),
            None => endpoint.clone(),
        }
    }

    fn service(
        &self,
        host: Option<&str>,
    ) -> impl Service<http::Uri, Response = Socket, Error = io::Error, Future: Send> + Send + use<>
    {
        let (this, host) = (self.clone(), host.map(str::to_owned));
        service_fn(move |uri| this.clone().dial(uri, host.clone()))
    }

    async fn dial(self, uri: http::Uri, host: Option<String>) -> io::Result<Socket> {
        let host = host.as_deref().or(uri.host()).unwrap_or_default();
        let address = uri.authority().map_or("", |authority| authority.as_str());
        let stream = self.connect_tcp(address).await?;
        let Some(tls) = self.configured_tls() else {
            return Ok(TokioIo::new(Either::Left(stream)));
        };
        let is_offered = tls.is_offered().filter(|_| is_local(address));
        if is_offered.and_then(OnceLock::get) == Some(&false) {
            return Ok(TokioIo::new(Either::Left(stream)));
        }
        match tls.handshake(stream, host).await {
            Ok(stream) => {
                if let Some(is_offered) = is_offered {
                    is_offered.get_or_init(|| true);
                }
                Ok(TokioIo::new(Either::Right(Box::new(stream))))
            }
            Err(error)
                if is_not_offered(&error)
                    && is_offered.is_some_and(|it| !it.get_or_init(|| false)) =>
            {
                Ok(TokioIo::new(Either::Left(self.connect_tcp(address).await?)))
            }
            Err(error) => Err(error),
        }
    }

    pub(super) async fn connect_tcp(&self, address: &str) -> io::Result<TcpStream> {
        match self {
            Connector::Proxied(proxy, _) => proxy.connect(address).await,
            Connector::Tcp | Connector::Encrypted(_) | Connector::Simulated(_) => {
                dns::connect(address).await
            }
        }
    }
}

impl From<Option<Tls>> for Connector {
    fn from(tls: Option<Tls>) -> Connector {
        tls.map_or(Connector::Tcp, Connector::Encrypted)
    }
}
