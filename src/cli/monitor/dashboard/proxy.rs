//! Checks the browser's requests, and forwards them with the user's token.
//!
//! A request needs both the user's uid (or root's) and the key from the printed address. The key alone is not enough, because
//! other users can read the browser's command line. The uid alone is not enough, because web pages and forwarded ports have it
//! too. The page sends the key in a header: a cookie would also go to every other port of this host.

use std::{convert::Infallible, sync::Arc};

use axum::{
    Json,
    body::{Body, to_bytes},
    http::{Method, Request, StatusCode, header, request::Parts},
    response::{IntoResponse as _, Response},
    serve::Listener,
};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use serde_json::json;
use tokio::{net::TcpListener, task::JoinSet};

use crate::context::upstream::Upstream;
use drigs_client::api::services::without_port;
use drigs_client::rpc::{account::is_root_or_self, peer::Peer};

const KEY_HEADER: &str = "drigs-dashboard-key";
/// The request headers that reach the controller.
const FORWARDED: [&str; 7] = [
    "accept",
    "accept-encoding",
    "content-type",
    "idempotency-key",
    "if-none-match",
    "last-event-id",
    "range",
];
const MAX_BODY_BYTES: usize = 1 << 20;
/// While this many connections are open, those of other users are closed without an error page.
const BUSY_CONNECTIONS: usize = 64;

pub struct Proxy {
    upstream: Arc<Upstream>,
    /// The key's hash, which compares in constant time.
    key: blake3::Hash,
    token: Option<String>,
}

type Refusal = (StatusCode, String);

impl Proxy {
    pub fn new(upstream: Arc<Upstream>, key: &str, token: Option<String>) -> Arc<Proxy> {
        Arc::new(Proxy { upstream, key: blake3::hash(key.as_bytes()), token })
    }

    pub async fn serve(self: Arc<Self>, mut listener: TcpListener) -> Infallible {
        let mut connections = JoinSet::new();
        loop {
            let (stream, _) = Listener::accept(&mut listener).await;
            while connections.try_join_next().is_some() {}
            let is_owner = Peer::accepted(&stream, true).uid.is_some_and(is_root_or_self);
            if !is_owner && connections.len() >= BUSY_CONNECTIONS {
                continue;
            }
            let this = self.clone();
            let service = service_fn(move |request| this.clone().respond(request, is_owner));
            let mut server = http1::Builder::new();
            server.timer(TokioTimer::new()).keep_alive(is_owner);
            connections.spawn(server.serve_connection(TokioIo::new(stream), service));
        }
    }

    async fn respond(
        self: Arc<Self>,
        request: Request<Incoming>,
        is_owner: bool,
    ) -> Result<Response, Infallible> {
        let result = match is_owner {
            true => self.forward(request).await,
            false => Err(forbidden(
                "This dashboard belongs to another user of this machine. Run `drigs dashboard` yourself.",
            )),
        };
        Ok(result.unwrap_or_else(|(status, detail)| {
            (status, Json(json!({ "detail": detail }))).into_response()
        }))
    }

    async fn forward(&self, request: Request<Incoming>) -> Result<Response, Refusal> {
        let (parts, body) = request.into_parts();
        self.check(&parts)?;
        let target = parts.uri.path_and_query().map_or("/", |it| it.as_str());
        let mut request = Request::builder().method(&parts.method).uri(target);
        for (name, value) in parts.headers.iter().filter(|(it, _)| FORWARDED.contains(&it.as_str()))
        {
            request = request.header(name, value);
        }
        if let Some(token) = self.token.as_ref().filter(|_| !is_public(&parts)) {
            request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
        }
        let body = to_bytes(Body::new(body), MAX_BODY_BYTES).await;
        let body = body.map_err(|error| (StatusCode::PAYLOAD_TOO_LARGE, error.to_string()))?;
        let request =
            request.body(body).map_err(|error| (StatusCode::BAD_REQUEST, error.to_string()))?;
        let response = self.upstream.send(request).await;
        let response = response.map_err(|error| (StatusCode::BAD_GATEWAY, format!("{error:#}")))?;
        // On status 401 the page would ask for a token, which this proxy does not forward.
        if response.status() == StatusCode::UNAUTHORIZED {
            return Err(forbidden(
                "Your login was revoked or has expired. Run `drigs login` with a new line, then `drigs dashboard`.",
            ));
        }
        Ok(response.map(Body::new))
    }

    fn check(&self, request: &Parts) -> Result<(), Refusal> {
        let get = |name: &str| request.headers.get(name).map(|it| it.to_str().unwrap_or_default());
        // Any other name may be DNS rebinding. The port can differ, as with `ssh -L`.
        let host = get("host").unwrap_or_default();
        if !matches!(without_port(host), "127.0.0.1" | "localhost" | "[::1]")
            || get("origin").is_some_and(|origin| origin.strip_prefix("http://") != Some(host))
        {
            return Err(forbidden(
                "Requests from other sites are refused. Open the address that `drigs dashboard` printed.",
            ));
        }
        if !is_public(request)
            && blake3::hash(get(KEY_HEADER).unwrap_or_default().as_bytes()) != self.key
        {
            return Err(forbidden(
                "The key is missing or outdated. Open the whole address that `drigs dashboard` printed. If you did, upgrade the controllers.",
            ));
        }
        // A service's session cookie would be stored for this host, and so go to other users' ports.
        if request.uri.path().starts_with("/v1/services/") {
            let url = self.upstream.url();
            return Err(forbidden(&format!(
                "To open a service, use `drigs port-forward`, or sign in at {url}."
            )));
        }
        Ok(())
    }
}

/// Whether a request is for the page's files or the health check, which controllers serve to anyone.
fn is_public(request: &Parts) -> bool {
    let path = request.uri.path();
    request.method == Method::GET && (path.rfind('/') == Some(0) || path == "/v1/health")
}

fn forbidden(detail: &str) -> Refusal {
    (StatusCode::FORBIDDEN, detail.to_owned())
}
