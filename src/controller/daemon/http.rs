//! The controller's HTTP server: the health and metrics endpoints, the REST API and the dashboard.

use std::{
    io,
    net::IpAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use axum::{
    Json, Router,
    extract::{ConnectInfo, Request, State},
    http::{StatusCode, header},
    middleware::{Next, from_fn_with_state},
    response::{IntoResponse, Response},
    routing::get,
    serve::Listener,
};
use futures::future::BoxFuture;
use serde::Serialize;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpListener,
    time::{Instant, Sleep, sleep},
};

use crate::raft::Status;
use crate::rest::{self, Backend, Problem, RaftStatus};
use crate::{
    auth::{
        client_admission::ClientAdmission,
        rate_limiter::{Network, RateLimiter, network},
    },
    calls::{local::LocalApi, replica::Replica, views},
    monitoring::metrics::{self, Metrics},
};
use drigs_client::api::{Answer, Api, ErrorKind};
use drigs_client::rpc::{
    admit::{Admit, Credentials},
    discovery::{Identify, Identity},
    peer::Peer,
    server::maybe_tls::MaybeTlsStream,
    tls::Tls,
};
use drigs_core::model::UserName;

/// State shared by the HTTP handlers.
#[derive(Clone, Debug)]
pub struct HttpState {
    pub replica: Replica,
    pub clients: Arc<ClientAdmission>,
    pub local: Arc<LocalApi>,
    pub metrics: Arc<Metrics>,
    /// Per-address rate limiter for the health and metrics endpoints, which need no token.
    pub limiter: RateLimiter<Network>,
    /// The owner of jobs that are submitted without a user name.
    pub user: UserName,
}

/// The response of `GET /v1/health`.
#[derive(Debug, Serialize)]
struct Health {
    /// The health summary: `ok` or `no leader`.
    status: &'static str,
    service: &'static str,
    version: &'static str,
    id: u64,
    /// The controller's Raft role: LEADER, FOLLOWER, CANDIDATE, LEARNER or STOPPED.
    role: &'static str,
    term: u64,
    leader: Option<u64>,
    applied: Option<u64>,
    /// Hash of the cluster state at the last applied log index. It is equal on all controllers at the same index.
    state_hash: String,
}

/// A connection is closed after this long without any response bytes.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Number of bytes that an upload must send within each idle timeout to keep its connection open.
const MIN_UPLOAD_BYTES: usize = 256 << 10;

/// An HTTP listener that closes idle connections.
#[derive(Debug)]
pub struct HttpListener {
    listener: TcpListener,
    tls: Option<Tls>,
    look_up_uids: bool,
    timeout: Duration,
}

/// An HTTP connection with an idle timer. Only writes and bulk uploads reset the timer, so a trickled request cannot hold the connection.
#[derive(Debug)]
pub struct Connection {
    stream: MaybeTlsStream,
    timeout: Duration,
    idle_timer: Pin<Box<Sleep>>,
    /// Bytes read since an upload last reset the idle timer.
    received: usize,
}

impl HttpListener {
    pub fn new(listener: TcpListener, tls: Option<Tls>, look_up_uids: bool) -> HttpListener {
        HttpListener { listener, tls, look_up_uids, timeout: IDLE_TIMEOUT }
    }
}

impl Listener for HttpListener {
    type Io = Connection;
    type Addr = Peer;

    async fn accept(&mut self) -> (Connection, Peer) {
        let (stream, _) = Listener::accept(&mut self.listener).await;
        let peer = Peer::accepted(&stream, self.look_up_uids);
        let (stream, timeout) = (MaybeTlsStream::http(stream, self.tls.as_ref()), self.timeout);
        (Connection { stream, timeout, received: 0, idle_timer: Box::pin(sleep(timeout)) }, peer)
    }

    fn local_addr(&self) -> io::Result<Peer> {
        Ok(Peer::from(Some(self.listener.local_addr()?.ip())))
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.idle_timer.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(cx, buffer);
        self.received += buffer.filled().len() - before;
        if self.received >= MIN_UPLOAD_BYTES {
            self.received = 0;
            let next = Instant::now() + self.timeout;
            self.idle_timer.as_mut().reset(next);
        }
        read
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        if written.is_pending() && self.idle_timer.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        if let Poll::Ready(Ok(_)) = written {
            let next = Instant::now() + self.timeout;
            self.idle_timer.as_mut().reset(next);
        }
        written
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

pub fn router(app: HttpState) -> Router {
    let backend = Arc::new(app.clone());
    Router::new()
        .route("/v1/health", get(health))
        .route("/metrics", get(render_metrics))
        .route_layer(from_fn_with_state(app.clone(), rate_limit))
        .with_state(app)
        .merge(rest::router(rest::AppState::new(backend)))
}

async fn rate_limit(State(app): State<HttpState>, request: Request, next: Next) -> Response {
    let from = request.extensions().get::<ConnectInfo<Peer>>().and_then(|peer| peer.address);
    let (from, now) = (network(from), Instant::now());
    if app.limiter.is_limited(&from, now) {
        let detail = "rate limit exceeded for your address; retry later";
        return Problem::new(ErrorKind::Overloaded, detail).into_response();
    }
    app.limiter.charge(from, now);
    next.run(request).await
}

impl Admit for HttpState {
    fn admit(&self, credential: Option<&str>, from: Option<IpAddr>) -> Answer<Arc<dyn Api>> {
        self.clients.admit(credential, from)
    }

    fn admit_peer(&self, credential: Option<&str>, peer: Peer) -> Answer<Arc<dyn Api>> {
        self.clients.admit_peer(credential, peer)
    }
}

impl Identify for HttpState {
    fn identify(&self, caller: Credentials) -> Answer<Identity> {
        self.clients.identify(caller)
    }
}

impl Backend for HttpState {
    fn pulse(&self) -> BoxFuture<'static, RaftStatus> {
        let raft = self.replica.raft.clone();
        Box::pin(async move {
            let leader = raft.living_leader().await;
            let Status { id, term, applied, .. } = raft.status();
            RaftStatus { answered_by: id, leader, term, applied }
        })
    }

    fn default_user(&self) -> UserName {
        self.user.clone()
    }
}

/// Returns 200 while this controller is in contact with a leader, or leads with a quorum; 503 otherwise.
async fn health(State(app): State<HttpState>) -> impl IntoResponse {
    let status = app.replica.raft.status();
    let leader = app.replica.raft.living_leader().await;
    let (code, summary) = match leader {
        Some(_) => (StatusCode::OK, "ok"),
        None => (StatusCode::SERVICE_UNAVAILABLE, "no leader"),
    };
    let health = Health {
        status: summary,
        service: "drigs-control-plane",
        version: env!("CARGO_PKG_VERSION"),
        id: status.id,
        role: status.role.name(),
        term: status.term,
        leader,
        applied: status.applied,
        state_hash: status.state_hash,
    };
    (code, Json(health))
}

async fn render_metrics(State(app): State<HttpState>) -> impl IntoResponse {
    let now = app.replica.clock.now();
    let leases = app.replica.term().map(|term| term.leases());
    let (mut status, gpus) = app
        .replica
        .raft
        .read(|state| (views::status(state, now), views::gpus(state, leases.as_deref())));
    status.problems = app.local.problems(&app.replica.raft.status().unreachable(), &gpus);
    let text = metrics::render(&app.metrics, &status, &gpus, &app.replica.raft);
    ([(header::CONTENT_TYPE, "application/openmetrics-text; version=1.0.0; charset=utf-8")], text)
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpStream,
    };

    use super::*;

    /// Reads until the server closes the connection.
    async fn read_to_close(stream: &mut TcpStream) -> String {
        let mut answer = Vec::new();
        let read =
            tokio::time::timeout(test_support::wait::TIMEOUT, stream.read_to_end(&mut answer));
        // A connection reset also counts as closed.
        let _ = read.await.expect("the server closes the connection");
        String::from_utf8(answer).expect("HTTP/1 is text")
    }

    #[tokio::test]
    async fn a_request_that_never_ends_loses_its_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let http = HttpListener {
            listener,
            tls: None,
            look_up_uids: false,
            timeout: Duration::from_millis(300),
        };
        let router = Router::new().route("/", get(|| async { "here" }));
        let serving = tokio::spawn(axum::serve(http, router).into_future());

        let mut silent = TcpStream::connect(address).await.unwrap();
        assert_eq!(read_to_close(&mut silent).await, "");
        let mut partial = TcpStream::connect(address).await.unwrap();
        partial.write_all(b"GET / HTTP/1.1\r\nHost: x\r\nX-").await.unwrap();
        assert!(!read_to_close(&mut partial).await.contains("here"));
        let mut complete = TcpStream::connect(address).await.unwrap();
        complete.write_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
        assert!(
            read_to_close(&mut complete).await.ends_with("here"),
            "a complete request gets a response"
        );
        serving.abort();
    }
}
