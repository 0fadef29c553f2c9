//! A controller's gRPC server. One port serves the client API, worker sessions and the Raft peer service.

mod api;
pub mod connection;
mod gate;
mod hub;
pub mod maybe_tls;

use std::{io, sync::Arc, time::Duration};

use axum::{
    extract::Request as Call,
    http::Version,
    middleware::{Next, from_fn},
    response::Response,
};
use futures::future::BoxFuture;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::{service::Routes, transport::Server};

pub use self::gate::{Audience, Gate};
pub use self::hub::{Hub, Inbound, LogUpload, Outbound};
use self::{connection::Caller, hub::HubService, maybe_tls::Trust};
use crate::api::{ApiError, ErrorKind, ErrorReason};
use crate::rpc::{
    account::is_root_or_self,
    admit::{Admit, AdmitWorker, Credentials},
    auth, convert, known_cluster,
    proto::hub_server::HubServer,
    tls::Tls,
    transport::{
        CONNECTION_WINDOW, KEEPALIVE_INTERVAL, MAX_HTTP2_FRAME, MESSAGE_LIMIT, SLOW_LINK_TIMEOUT,
        STREAM_WINDOW,
    },
};

/// Builder for the gRPC services that share one port: the client API, the worker service and the Raft peer service.
#[derive(Clone, derive_more::Debug, Default)]
pub struct Services {
    /// The client API checks its callers itself, so its calls skip the gate's middleware.
    api: axum::Router,
    routes: Routes,
    look_up_uids: bool,
    gate: Option<Gate>,
    #[debug(skip)]
    cluster_check: Option<known_cluster::Check>,
    #[debug(skip)]
    http1: Option<Http1Handler>,
}

/// Answers the HTTP/1 requests that arrive on the gRPC port, with or without TLS. Their callers are not authenticated.
pub type Http1Handler = Arc<dyn Fn(Call) -> BoxFuture<'static, Response> + Send + Sync>;

/// Maximum concurrent streams per connection. A follower forwards the calls of all its clients over one connection.
const MAX_STREAMS: u32 = 16_384;
/// Time within which a newly connected client must send the bytes that open an HTTP/2 connection (the preface). A slower client is
/// disconnected.
const PREFACE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time allowed for the server's tasks to finish after its connections are aborted.
const ABORT_TIMEOUT: Duration = Duration::from_secs(1);

impl Services {
    /// Creates an empty set of gRPC services. With `look_up_uids`, the server finds the uid of each loopback caller, and allows
    /// controller-to-controller calls only from root and this process's own user.
    pub fn new(look_up_uids: bool) -> Services {
        Services { look_up_uids, ..Services::default() }
    }

    /// Sets the check that precedes the calls of all services, including those that are added later.
    pub fn gate(self, gate: Gate) -> Services {
        Services { gate: Some(gate), ..self }
    }

    /// Adds the gRPC service for the client API. `clients` authenticates calls that come directly from clients. `forwarded`
    /// authenticates calls that another controller has authorized and passed on. Those are never passed on again, so they cannot
    /// loop.
    pub fn api(self, clients: Arc<dyn Admit>, forwarded: Arc<dyn Admit>) -> Services {
        self.api_up_to(drigs_core::level::FEATURE_LEVEL, clients, forwarded)
    }

    /// Like [`Self::api`], and refuses the requests that need a feature level above `max_level`.
    pub fn api_up_to(
        self,
        max_level: u32,
        clients: Arc<dyn Admit>,
        forwarded: Arc<dyn Admit>,
    ) -> Services {
        Services { api: api::mount(self.api, clients, forwarded, max_level), ..self }
    }

    /// Adds the gRPC service that workers connect to.
    pub fn hub(self, hub: Arc<dyn Hub>, admission: Arc<dyn AdmitWorker>) -> Services {
        let service = HubServer::new(HubService::new(hub, admission))
            .max_decoding_message_size(MESSAGE_LIMIT)
            .max_encoding_message_size(MESSAGE_LIMIT);
        Services { routes: self.routes.add_service(service), ..self }
    }

    /// Adds gRPC services that do their own authentication, using `credentials` to read the caller's token.
    pub fn mount(self, routes: Routes) -> Services {
        let added = routes.into_axum_router().reset_fallback();
        Services { routes: self.routes.into_axum_router().merge(added).into(), ..self }
    }

    /// Applies [`known_cluster::guard`] before authentication, because an older cluster may not know the caller's token.
    pub fn check_known_cluster(self, cluster_check: Option<known_cluster::Check>) -> Services {
        Services { cluster_check, ..self }
    }

    /// Lets a server with TLS accept HTTP/1. Such requests reach only this handler.
    pub fn http1(self, http1: Option<Http1Handler>) -> Services {
        Services { http1, ..self }
    }

    /// Returns the gRPC services without listening on a port, so that a simulated network can serve them.
    pub fn into_routes(self) -> Routes {
        self.gated_routes().prepare()
    }

    fn gated_routes(self) -> Routes {
        let routes = match self.gate {
            Some(gate) => gate.protect(self.routes),
            None => self.routes,
        };
        let all = routes.into_axum_router().merge(self.api);
        known_cluster::guard(all, self.cluster_check, |it| convert::to_status(&it).into_http())
            .into()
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

/// Returns the bearer token of a gRPC call, and the caller's address and uid.
pub(crate) fn credentials<T>(call: &tonic::Request<T>) -> Credentials {
    let token = auth::credential(call.metadata()).map(str::to_owned);
    Credentials { token, peer: Caller::peer_of(call) }
}

/// Lengthens the keepalive timeout of the connection that a gRPC call arrived on. Calls that transfer bulk data need this, because
/// keepalive pings queue behind the data.
pub(crate) fn allow_slow_link<T>(call: &tonic::Request<T>) {
    if let Some(caller) = Caller::of(call) {
        caller.allow_slow_link();
    }
}

async fn controllers_only(request: Call, next: Next) -> Response {
    let trust = request.extensions().get().map_or(Trust::Plain, Caller::trust);
    match trust {
        Trust::Plain | Trust::Controller => next.run(request).await,
        Trust::Encrypted => {
            deny("this call requires a controller certificate, and the caller did not present one")
        }
    }
}

async fn root_or_self_only(request: Call, next: Next) -> Response {
    let caller = request.extensions().get::<Caller>();
    let peer = caller.map(|caller| caller.peer(|name| request.headers().contains_key(name)));
    if peer.is_some_and(|peer| !peer.cross_origin && peer.uid.is_some_and(is_root_or_self)) {
        return next.run(request).await;
    }
    deny(
        "request refused: controllers without a shared token must run as the same user on one machine: give all controllers the same --token-file",
    )
}

async fn encrypted_only(http1: Option<Http1Handler>, request: Call, next: Next) -> Response {
    if let Some(handler) = http1.filter(|_| request.version() != Version::HTTP_2) {
        return handler(request).await;
    }
    let trust = request.extensions().get().map_or(Trust::Plain, Caller::trust);
    match trust {
        Trust::Encrypted | Trust::Controller => next.run(request).await,
        Trust::Plain => {
            let message = "this cluster requires TLS: run a new `drigs login` line, or give a new token or the cluster secret; and do not set --tls off";
            let error = ApiError::new(ErrorKind::Denied, message);
            convert::to_status(&error.with_reason(ErrorReason::TlsRequired)).into_http()
        }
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
    let http1 = services.http1.clone();
    let accepts_http1 = tls.is_some() && http1.is_some();
    let check = move |request: Call, next: Next| encrypted_only(http1.clone(), request, next);
    let routes = match tls {
        Some(_) => services.gated_routes().into_axum_router().layer(from_fn(check)).into(),
        None => services.gated_routes(),
    };
    // The end of `accepted` shuts the server down. With tonic's own signal, the port would stay open during the drain and new
    // clients would hang.
    let serving = Server::builder()
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        // `Connection` applies a much shorter timeout to connections that carry no bulk data.
        .http2_keepalive_timeout(Some(SLOW_LINK_TIMEOUT))
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_frame_size(MAX_HTTP2_FRAME)
        .max_concurrent_streams(MAX_STREAMS)
        // Clients cancel hundreds of calls at once when a leader fails, which must not count as a rapid reset attack.
        .http2_max_pending_accept_reset_streams(Some(MAX_STREAMS as usize))
        .accept_http1(accepts_http1)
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
