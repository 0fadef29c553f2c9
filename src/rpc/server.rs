//! A controller's gRPC server. One port serves the client API, the worker hub and the Raft peer service.

mod api;
pub(crate) mod connection;
mod hub;
pub(crate) mod maybe_tls;

use std::{
    convert::Infallible,
    future::Future,
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use axum::{
    extract::Request as Call,
    middleware::{Next, from_fn},
    response::{IntoResponse, Response},
};
use futures::stream::BoxStream;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::{
    body::Body,
    codegen::{Service, http},
    server::NamedService,
    service::Routes,
    transport::Server,
};
use uuid::Uuid;

use crate::model::{TokenHash, TokenName};
use crate::rpc::{
    access::{Admit, AdmitWorker, WorkerPrincipal},
    account::is_root_or_self,
    api::{Answer, ApiError, ErrorKind, LogChunk},
    convert,
    proto::{controller_server::ControllerServer, hub_server::HubServer},
    server::{api::ApiService, connection::Caller, hub::HubService, maybe_tls::Trust},
    session::{ControllerMessage, WorkerMessage},
    tls::Tls,
    transport::{KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT, MESSAGE_LIMIT},
};

/// Handles the streams that workers open to a controller.
pub trait Hub: Send + Sync + 'static {
    /// Runs one worker session, which ends when either side drops its stream. A broken connection or a malformed message gives a
    /// final error on `inbound`.
    fn session(
        &self,
        inbound: Inbound,
        peer: Option<SocketAddr>,
        principal: WorkerPrincipal,
    ) -> Outbound;

    /// Receives the output that `OpenLog` requested. The worker sends chunks only as fast as they are polled, and stops when this
    /// call returns or drops the stream.
    fn log_upload(&self, stream: u64, chunks: LogUpload, principal: WorkerPrincipal) -> Answer<()>;

    /// Registers the hash of `worker`'s own token, in exchange for one use of a join token.
    fn enrol(
        &self,
        by: TokenName,
        worker: Uuid,
        hash: TokenHash,
        from: Option<IpAddr>,
    ) -> Answer<()>;
}

pub type Inbound = BoxStream<'static, Result<WorkerMessage, ApiError>>;
pub type Outbound = BoxStream<'static, ControllerMessage>;
pub type LogUpload = BoxStream<'static, Result<LogChunk, ApiError>>;

/// The gRPC services of one port: `Services::default().api(..).hub(..).merge(peer_service)`.
#[derive(Clone, Debug, Default)]
pub struct Services {
    routes: Routes,
    look_up_uids: bool,
}

/// Maximum concurrent streams per connection. A follower forwards the calls of all its clients over one connection.
const MAX_STREAMS: u32 = 16_384;
/// Time allowed for a new connection to send the HTTP/2 preface.
const PREFACE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time allowed for the server's tasks to finish after its connections are aborted.
const ABORT_TIMEOUT: Duration = Duration::from_secs(1);

impl Services {
    /// Creates an empty set. With `look_up_uids`, the port finds the uid of each loopback caller, and serves the routes of
    /// [`Services::merge`] only to root and to this process's own user.
    pub fn new(look_up_uids: bool) -> Services {
        Services { routes: Routes::default(), look_up_uids }
    }

    /// Adds the client API. `forwarded` handles calls that another controller has already authorized. They are never forwarded
    /// again, so two controllers that each believe the other leads cannot loop.
    pub fn api(self, clients: Arc<dyn Admit>, forwarded: Arc<dyn Admit>) -> Services {
        let service = ControllerServer::new(ApiService::new(clients, forwarded))
            .max_decoding_message_size(MESSAGE_LIMIT)
            .max_encoding_message_size(MESSAGE_LIMIT);
        self.mount(service)
    }

    /// Adds the worker hub.
    pub fn hub(self, hub: Arc<dyn Hub>, admission: Arc<dyn AdmitWorker>) -> Services {
        let service = HubServer::new(HubService::new(hub, admission))
            .max_decoding_message_size(MESSAGE_LIMIT)
            .max_encoding_message_size(MESSAGE_LIMIT);
        self.mount(service)
    }

    fn mount<S>(self, service: S) -> Services
    where
        S: Service<http::Request<Body>, Error = Infallible>
            + NamedService
            + Clone
            + Send
            + Sync
            + 'static,
        S::Response: IntoResponse,
        S::Future: Send + 'static,
    {
        Services { routes: self.routes.add_service(service), ..self }
    }

    /// Returns the routes for a simulated network, which needs no port.
    pub fn into_routes(self) -> Routes {
        self.routes.prepare()
    }

    /// Adds controller-to-controller routes. Over TLS, they require a controller certificate.
    pub fn merge(self, routes: Routes) -> Services {
        let peer_routes = routes.into_axum_router().reset_fallback();
        let mut peer_routes = peer_routes.route_layer(from_fn(controllers_only));
        if self.look_up_uids {
            peer_routes = peer_routes.route_layer(from_fn(root_or_self_only));
        }
        Services { routes: self.routes.into_axum_router().merge(peer_routes).into(), ..self }
    }
}

async fn controllers_only(request: Call, next: Next) -> Response {
    let trust = request.extensions().get().map_or(Trust::Plain, Caller::trust);
    match trust {
        Trust::Plain | Trust::Controller => next.run(request).await,
        Trust::Encrypted => deny("this call requires a controller certificate"),
    }
}

async fn root_or_self_only(request: Call, next: Next) -> Response {
    let caller = request.extensions().get::<Caller>();
    let peer = caller.map(|caller| caller.peer(|name| request.headers().contains_key(name)));
    if peer.is_some_and(|peer| !peer.cross_origin && peer.uid.is_some_and(is_root_or_self)) {
        return next.run(request).await;
    }
    deny(
        "controllers without a secret must run as the same user on one machine: give all controllers the same --token-file",
    )
}

async fn encrypted_only(request: Call, next: Next) -> Response {
    let trust = request.extensions().get().map_or(Trust::Plain, Caller::trust);
    match trust {
        Trust::Encrypted | Trust::Controller => next.run(request).await,
        Trust::Plain => deny(
            "this cluster requires TLS: set --tls-ca or DRIGS_TLS_CA to the cluster's CA certificate",
        ),
    }
}

fn deny(message: &str) -> Response {
    convert::to_status(&ApiError::new(ErrorKind::Denied, message)).into_http()
}

/// Serves on `listener` until `shutdown`, with TLS if `tls` is set. Calls in flight then get `drain` to finish before all
/// connections are aborted. Dropping the future aborts them at once.
///
/// # Errors
/// The listener failed.
pub async fn serve(
    listener: TcpListener,
    services: Services,
    tls: Option<Tls>,
    shutdown: impl Future<Output = ()> + Send + 'static,
    drain: Duration,
) -> io::Result<()> {
    let abort = CancellationToken::new();
    let _abort_on_drop = abort.clone().drop_guard();
    let closing = CancellationToken::new();
    let accepted = connection::accept(
        listener,
        tls.clone(),
        services.look_up_uids,
        PREFACE_TIMEOUT,
        shutdown,
        closing.clone(),
        abort.clone(),
    );
    let routes = match tls {
        Some(_) => services.routes.into_axum_router().layer(from_fn(encrypted_only)).into(),
        None => services.routes,
    };
    // The end of `accepted` shuts the server down. With tonic's own signal, the port would stay open during the drain and new
    // clients would hang.
    let serving = Server::builder()
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
        .max_concurrent_streams(MAX_STREAMS)
        // Clients cancel hundreds of calls at once when a leader fails, which must not count as a rapid reset attack.
        .http2_max_pending_accept_reset_streams(Some(MAX_STREAMS as usize))
        .accept_http1(false)
        .add_routes(routes.prepare())
        .serve_with_incoming_shutdown(accepted, std::future::pending());
    tokio::pin!(serving);
    let drained = async {
        closing.cancelled().await;
        tokio::time::sleep(drain).await;
    };
    tokio::select! {
        served = &mut serving => return served.map_err(io::Error::other),
        () = drained => abort.cancel(),
    }
    match tokio::time::timeout(ABORT_TIMEOUT, serving).await {
        Ok(served) => served.map_err(io::Error::other),
        Err(_) => Ok(()),
    }
}
