//! Accepts the gateway's client connections, and closes those that are idle or whose token is no longer valid.

use std::{
    convert::Infallible,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use axum::{body::Body, http::Request, serve::Listener};
use futures::FutureExt as _;
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::{net::TcpListener, task::JoinSet, time::Instant};
use tokio_util::io::{InspectReader, InspectWriter};
use tracing::debug;

use super::{
    auth::Authenticator,
    proxy::{Proxy, Tunnel},
};
use crate::auth::principal::RECHECK_INTERVAL;
use drigs_client::rpc::{peer::Peer, server::maybe_tls::MaybeTlsStream, tls::Tls};

/// Maximum number of open client connections. Further clients wait in the listen queue.
const MAX_CONNECTIONS: usize = 4096;
/// Size limit of each connection's buffers, and so of a request's headers.
const MAX_BUFFER_BYTES: usize = 64 * 1024;
/// Time allowed for a request's headers to arrive, including the TLS handshake or the pause after the previous response.
const HEADER_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a request or WebSocket may be idle before its connection is closed. It is long because a language model can take
/// minutes to produce a response that it does not stream.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// Serves clients forever. Dropping the future closes all connections.
pub async fn serve(
    mut listener: TcpListener,
    tls: Option<Tls>,
    look_up_uids: bool,
    auth: Arc<Authenticator>,
) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            (stream, _) = Listener::accept(&mut listener), if connections.len() < MAX_CONNECTIONS => {
                // Small writes, such as a model's tokens, must go out at once. A broken socket fails at the first read.
                let _ = stream.set_nodelay(true);
                let proxy = Arc::new(Proxy::new(auth.clone(), Peer::accepted(&stream, look_up_uids)));
                let stream = MaybeTlsStream::http(stream, tls.as_ref());
                connections.spawn(supervise(stream, proxy));
            }
            Some(_) = connections.join_next() => {}
        }
    }
}

async fn supervise(stream: MaybeTlsStream, proxy: Arc<Proxy>) {
    let was_active = Arc::new(AtomicBool::new(false));
    let result = tokio::select! {
        result = serve_connection(stream, proxy.clone(), was_active.clone()) => result,
        result = watchdog(&proxy, &was_active) => result,
    };
    if let Err(error) = result {
        debug!(%error, "gateway connection closed");
    }
}

/// Serves a connection's requests, and then its WebSocket if it was upgraded. Sets `was_active` at each read and write.
async fn serve_connection(
    stream: MaybeTlsStream,
    proxy: Arc<Proxy>,
    was_active: Arc<AtomicBool>,
) -> anyhow::Result<()> {
    let mark_active = move |_: &[u8]| was_active.store(true, Ordering::Relaxed);
    let stream = InspectWriter::new(InspectReader::new(stream, mark_active.clone()), mark_active);
    let handler = proxy.clone();
    let service = service_fn(move |request: Request<Incoming>| {
        let proxy = handler.clone();
        async move { Ok::<_, Infallible>(proxy.handle(request.map(Body::new)).await) }.boxed()
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(MAX_BUFFER_BYTES)
        .max_header_size(MAX_BUFFER_BYTES);
    http.serve_connection(TokioIo::new(stream), service).with_upgrades().await?;
    if let Some(Tunnel { client, task, handshake: _handshake }) = proxy.take_tunnel() {
        let (mut client, mut task) = (TokioIo::new(client.await?), TokioIo::new(task));
        tokio::io::copy_bidirectional(&mut client, &mut task).await?;
    }
    Ok(())
}

/// Returns an error once a client connection must be closed, because it is idle or its caller has lost the right to it. It runs
/// concurrently with the connection's I/O, so a client that stops reading cannot block it.
async fn watchdog(proxy: &Proxy, was_active: &AtomicBool) -> anyhow::Result<()> {
    let mut last_active = Instant::now();
    loop {
        tokio::time::sleep(RECHECK_INTERVAL).await;
        proxy.check_rights()?;
        if was_active.swap(false, Ordering::Relaxed) {
            last_active = Instant::now();
        }
        anyhow::ensure!(last_active.elapsed() < IDLE_TIMEOUT, "idle timeout");
    }
}
