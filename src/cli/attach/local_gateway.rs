//! `drigs services --local-port`: relays a loopback port to the gateway of whichever controller is alive.
//!
//! It adds no token, so callers authenticate as they do at the gateway. But a gateway on this machine may identify its callers by
//! uid, so only the user's own connections, and root's, are relayed.

use std::{convert::Infallible, net::Ipv4Addr, sync::Arc, time::Duration};

use axum::{Json, http::StatusCode, response::IntoResponse as _, serve::Listener};
use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use serde_json::json;
use tokio::{
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::timeout,
};

use crate::context::{
    platform::require_linux,
    signals::Signals,
    upstream::{Port, Upstream},
};
use crate::{Failure, Session};
use drigs_client::rpc::{account::is_root_or_self, peer::Peer};

/// Further clients wait in the listen queue. Each connection takes two file descriptors, of which a process usually has 1,024.
const MAX_CONNECTIONS: usize = 480;
/// Time for which a refused connection may take to send its request and read the error.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(2);

/// Serves until a signal. Calls `ready` with the base URL, once it works.
pub async fn serve(
    port: u16,
    session: &mut Session<'_>,
    ready: impl FnOnce(String, &mut Session<'_>) -> Result<(), Failure>,
) -> Result<(), Failure> {
    require_linux(
        "--local-port needs Linux, to keep other users of this machine from using the port; use the URL that `drigs services` prints, or `drigs port-forward`",
    )?;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await.map_err(|error| {
        Failure::failed(format!(
            "cannot listen on port {port}: {error}; choose another --local-port"
        ))
    })?;
    let upstream =
        Arc::new(Upstream::find(Port::Gateway, session.client()?, session.connection()?).await?);
    let mut signals = Signals::catch(&[libc::SIGINT, libc::SIGTERM])?;
    let url = format!("http://{}", listener.local_addr()?);
    ready(url.clone(), session)?;
    session.screen.note(format!("serving every service at {url}/USER/NAME/; press Ctrl-C to stop"));
    tokio::select! {
        never = accept(listener, &upstream) => match never {},
        never = upstream.monitor() => match never {},
        _ = signals.next() => Ok(()),
    }
}

async fn accept(mut listener: TcpListener, upstream: &Arc<Upstream>) -> Infallible {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            (stream, _) = Listener::accept(&mut listener), if connections.len() < MAX_CONNECTIONS => {
                connections.spawn(relay(stream, upstream.clone()));
            }
            Some(_) = connections.join_next() => {}
        }
    }
}

async fn relay(mut stream: TcpStream, upstream: Arc<Upstream>) {
    if !Peer::accepted(&stream, true).uid.is_some_and(is_root_or_self) {
        let detail = "This port belongs to another user of this machine. Run `drigs services --local-port` yourself.";
        return refuse(stream, StatusCode::FORBIDDEN, detail).await;
    }
    // Small writes, such as a model's tokens, must go out at once. A broken socket fails at the first read.
    let _ = stream.set_nodelay(true);
    if let Err(error) = upstream.relay(&mut stream).await {
        refuse(stream, StatusCode::SERVICE_UNAVAILABLE, &format!("{error:#}")).await;
    }
}

async fn refuse(stream: TcpStream, status: StatusCode, detail: &str) {
    let service = service_fn(|_| {
        let response = (status, Json(json!({ "detail": detail }))).into_response();
        std::future::ready(Ok::<_, Infallible>(response))
    });
    let served =
        http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(stream), service);
    let _ = timeout(REFUSAL_TIMEOUT, served).await;
}
