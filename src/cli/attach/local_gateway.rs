//! `drigs services --local-port`: relays a loopback port to the gateway of whichever controller is alive.
//!
//! Only the user's own connections, and root's, are relayed. That matters even without `--add-token`, because a gateway on this
//! machine may identify its callers by uid.

use std::{convert::Infallible, net::Ipv4Addr, sync::Arc, time::Duration};

use axum::{
    http::{HeaderValue, StatusCode},
    serve::Listener,
};
use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use tokio::{
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::timeout,
};

use super::token_proxy::{TokenProxy, error_response};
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

/// What the gateway gets as a request's credential.
#[derive(Clone)]
enum Credential {
    /// Whatever the caller has sent.
    Callers,
    /// The user's `Authorization` header, unless the cluster needs no token.
    Login(Option<HeaderValue>),
}

/// Serves until a signal. Calls `ready` with the base URL, once it works.
pub async fn serve(
    port: u16,
    adds_token: bool,
    session: &mut Session<'_>,
    ready: impl FnOnce(String, &mut Session<'_>) -> Result<(), Failure>,
) -> Result<(), Failure> {
    require_linux(
        "--local-port needs Linux, to keep other users of this machine from using the port; use the URL that `drigs services` prints, or `drigs port-forward`",
    )?;
    let (credential, requirement) = match adds_token {
        true => (
            Credential::Login(authorization(session)?),
            "requests from your account get your token",
        ),
        false => (Credential::Callers, "requests need a token, unless you pass --add-token"),
    };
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
    session.screen.note(format!("serving every service at {url}/USER/NAME/, and every model at {url}/v1; {requirement}; press Ctrl-C to stop"));
    tokio::select! {
        never = accept(listener, &upstream, &credential) => match never {},
        never = upstream.monitor() => match never {},
        _ = signals.next() => Ok(()),
    }
}

fn authorization(session: &Session<'_>) -> Result<Option<HeaderValue>, Failure> {
    let token = session.connection()?.client_config().token.clone();
    let header = token.map(|token| HeaderValue::try_from(format!("Bearer {token}"))).transpose();
    header.map_err(|_| Failure::usage("your token has control characters; run `drigs login` again"))
}

async fn accept(
    mut listener: TcpListener,
    upstream: &Arc<Upstream>,
    credential: &Credential,
) -> Infallible {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            (stream, _) = Listener::accept(&mut listener), if connections.len() < MAX_CONNECTIONS => {
                connections.spawn(relay(stream, upstream.clone(), credential.clone()));
            }
            Some(_) = connections.join_next() => {}
        }
    }
}

async fn relay(mut stream: TcpStream, upstream: Arc<Upstream>, credential: Credential) {
    if !Peer::accepted(&stream, true).uid.is_some_and(is_root_or_self) {
        let detail = "This port belongs to another user of this machine. Run `drigs services --local-port` yourself.";
        return refuse(stream, StatusCode::FORBIDDEN, detail).await;
    }
    // Small writes, such as a model's tokens, must go out at once. A broken socket fails at the first read.
    let _ = stream.set_nodelay(true);
    match credential {
        // An error closes the connection, which tells the client.
        Credential::Login(header) => drop(TokenProxy::new(upstream, header).serve(stream).await),
        Credential::Callers => {
            if let Err(error) = upstream.relay(&mut stream).await {
                refuse(stream, StatusCode::SERVICE_UNAVAILABLE, &format!("{error:#}")).await;
            }
        }
    }
}

async fn refuse(stream: TcpStream, status: StatusCode, detail: &str) {
    let service =
        service_fn(|_| std::future::ready(Ok::<_, Infallible>(error_response(status, detail))));
    let served =
        http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(stream), service);
    let _ = timeout(REFUSAL_TIMEOUT, served).await;
}
