//! The HTTP port: the health and metrics endpoints, and the routes of `rest`.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use axum::{
    Json, Router,
    extract::{ConnectInfo, Request, State, connect_info::Connected},
    http::{StatusCode, header},
    middleware::{Next, from_fn_with_state},
    response::{IntoResponse, Response},
    routing::get,
    serve::{IncomingStream, Listener},
};
use futures::future::BoxFuture;
use serde::Serialize;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpListener,
    time::{Instant, Sleep, sleep},
};

use crate::controller::{
    admission::Outer,
    local::Local,
    metrics,
    metrics::Metrics,
    toll::{Network, Toll, network},
    views,
};
use crate::model::UserName;
use crate::raft::Status;
use crate::rest::{self, Entrance, Problem, Pulse};
use crate::rpc::{
    access::Admit,
    api::{Answer, Api, ErrorKind},
    peer::Peer,
    server::wire::Wire,
    tls::Tls,
};

/// State shared by the HTTP handlers.
#[derive(Clone, Debug)]
pub struct Site {
    pub local: Local,
    pub people: Arc<Outer>,
    pub metrics: Arc<Metrics>,
    /// Limits requests to the endpoints that need no token.
    pub toll: Toll<Network>,
    /// The owner of jobs that are submitted without a user name.
    pub user: UserName,
}

/// The response of `GET /v1/health`.
#[derive(Debug, Serialize)]
struct Health {
    /// `ok`, or `no leader`.
    status: &'static str,
    service: &'static str,
    version: &'static str,
    id: u64,
    /// LEADER, FOLLOWER, CANDIDATE, LEARNER or STOPPED.
    role: &'static str,
    term: u64,
    leader: Option<u64>,
    applied: Option<u64>,
    /// Hash of the state at `applied`. It is equal on all controllers at the same index.
    state_hash: String,
}

/// A connection is closed after this long without any response bytes.
const PATIENCE: Duration = Duration::from_secs(60);

/// An HTTP listener that closes idle connections.
#[derive(Debug)]
pub struct Door {
    listener: TcpListener,
    tls: Option<Tls>,
    look_up_uids: bool,
    patience: Duration,
}

/// An HTTP connection with an idle timer. Only writes reset the timer, so an endless request cannot hold the connection.
#[derive(Debug)]
pub struct Guest {
    stream: Wire,
    peer: Peer,
    patience: Duration,
    leaves: Pin<Box<Sleep>>,
}

impl Door {
    pub fn new(listener: TcpListener, tls: Option<Tls>, look_up_uids: bool) -> Door {
        Door { listener, tls, look_up_uids, patience: PATIENCE }
    }
}

impl Listener for Door {
    type Io = Guest;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Guest, SocketAddr) {
        let (stream, address) = Listener::accept(&mut self.listener).await;
        let peer = Peer::accepted(&stream, self.look_up_uids);
        let (stream, patience) =
            (Wire::strict(stream, self.tls.as_ref().and_then(Tls::http)), self.patience);
        (Guest { stream, peer, patience, leaves: Box::pin(sleep(patience)) }, address)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

impl AsyncRead for Guest {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.leaves.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Guest {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        if let Poll::Ready(Ok(_)) = written {
            let next = Instant::now() + self.patience;
            self.leaves.as_mut().reset(next);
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

pub fn router(site: Site) -> Router {
    let entrance = Arc::new(site.clone());
    Router::new()
        .route("/v1/health", get(health))
        .route("/metrics", get(render_metrics))
        .route_layer(from_fn_with_state(site.clone(), not_too_often))
        .with_state(site)
        .merge(rest::router(rest::Site::new(entrance)))
}

async fn not_too_often(State(site): State<Site>, request: Request, next: Next) -> Response {
    let from = request.extensions().get::<ConnectInfo<Peer>>().and_then(|peer| peer.address);
    let (from, now) = (network(from), Instant::now());
    if site.toll.is_too_much(&from, now) {
        let detail = "rate limit exceeded for your address; retry later";
        return Problem::new(ErrorKind::Overloaded, detail).into_response();
    }
    site.toll.charge(from, now);
    next.run(request).await
}

impl Admit for Site {
    fn admit(&self, credential: Option<&str>, from: Option<IpAddr>) -> Answer<Arc<dyn Api>> {
        self.people.admit(credential, from)
    }

    fn admit_peer(&self, credential: Option<&str>, peer: Peer) -> Answer<Arc<dyn Api>> {
        self.people.admit_peer(credential, peer)
    }
}

impl Connected<IncomingStream<'_, Door>> for Peer {
    fn connect_info(guest: IncomingStream<'_, Door>) -> Peer {
        guest.io().peer
    }
}

impl Entrance for Site {
    fn pulse(&self) -> BoxFuture<'static, Pulse> {
        let raft = self.local.raft.clone();
        Box::pin(async move {
            let leader = raft.living_leader().await;
            let Status { id, term, applied, .. } = raft.status();
            Pulse { answered_by: id, leader, term, applied }
        })
    }

    fn default_user(&self) -> UserName {
        self.user.clone()
    }
}

/// Returns 200 while this controller is in contact with a leader, or leads with a quorum; 503 otherwise.
async fn health(State(site): State<Site>) -> impl IntoResponse {
    let status = site.local.raft.status();
    let leader = site.local.raft.living_leader().await;
    let (code, word) = match leader {
        Some(_) => (StatusCode::OK, "ok"),
        None => (StatusCode::SERVICE_UNAVAILABLE, "no leader"),
    };
    let health = Health {
        status: word,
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

async fn render_metrics(State(site): State<Site>) -> impl IntoResponse {
    let now = site.local.clock.now();
    let leases = site.local.term().map(|term| term.leases());
    let (status, gpus) = site
        .local
        .raft
        .read(|state| (views::status(state, now), views::gpus(state, leases.as_deref())));
    let text = metrics::render(&site.metrics, &status, &gpus, &site.local.raft);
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
    async fn rest(stream: &mut TcpStream) -> String {
        let mut answer = Vec::new();
        let read = tokio::time::timeout(Duration::from_secs(20), stream.read_to_end(&mut answer));
        // A connection reset also counts as closed.
        let _ = read.await.expect("the server closes the connection");
        String::from_utf8(answer).expect("HTTP/1 is text")
    }

    #[tokio::test]
    async fn a_request_that_never_ends_loses_its_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let door =
            Door { listener, tls: None, look_up_uids: false, patience: Duration::from_millis(300) };
        let router = Router::new().route("/", get(|| async { "here" }));
        let serving = tokio::spawn(axum::serve(door, router).into_future());

        let mut silent = TcpStream::connect(address).await.unwrap();
        assert_eq!(rest(&mut silent).await, "");
        let mut halting = TcpStream::connect(address).await.unwrap();
        halting.write_all(b"GET / HTTP/1.1\r\nHost: x\r\nX-").await.unwrap();
        assert!(!rest(&mut halting).await.contains("here"));
        let mut asking = TcpStream::connect(address).await.unwrap();
        asking.write_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
        assert!(rest(&mut asking).await.ends_with("here"), "a complete request gets a response");
        serving.abort();
    }
}
