//! `drigs services --add-token`: forwards the HTTP requests of one local connection to a gateway, with the user's token.
//!
//! The caller has checked that the connection is the user's own. A web page in the user's browser passes that check too, so
//! requests from browsers are refused here.

use std::{convert::Infallible, sync::Arc, time::Duration};

use axum::{
    Json,
    body::Body,
    http::{HeaderMap, HeaderValue, Request, StatusCode, header},
    response::{IntoResponse as _, Response},
};
use hyper::{
    body::Incoming,
    client::conn::http1::SendRequest,
    server::conn::http1,
    service::service_fn,
    upgrade::{self, OnUpgrade},
};
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use serde_json::json;
use tokio::{io::copy_bidirectional, net::TcpStream};

use crate::context::upstream::Upstream;
use drigs_client::api::services::without_port;

/// Time allowed for the next request's headers. It is below the gateway's, so that no request meets a connection that is closing.
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);

pub struct TokenProxy {
    upstream: Arc<Upstream>,
    /// `None` for a cluster that needs no token.
    authorization: Option<HeaderValue>,
    /// The connection to the gateway that the previous request used.
    sender: Mutex<Option<SendRequest<Body>>>,
    /// The client's and the gateway's end of a WebSocket.
    tunnel: Mutex<Option<(OnUpgrade, OnUpgrade)>>,
}

type Refusal = (StatusCode, String);

impl TokenProxy {
    pub fn new(upstream: Arc<Upstream>, authorization: Option<HeaderValue>) -> Arc<TokenProxy> {
        let (sender, tunnel) = Default::default();
        Arc::new(TokenProxy { upstream, authorization, sender, tunnel })
    }

    /// Serves the connection's requests, and then its WebSocket if it was upgraded.
    pub async fn serve(self: Arc<Self>, stream: TcpStream) -> anyhow::Result<()> {
        let this = self.clone();
        let service = service_fn(move |request| this.clone().respond(request));
        let mut server = http1::Builder::new();
        server.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
        server.serve_connection(TokioIo::new(stream), service).with_upgrades().await?;
        let Some((client, gateway)) = self.tunnel.lock().take() else { return Ok(()) };
        let (mut client, mut gateway) = (TokioIo::new(client.await?), TokioIo::new(gateway.await?));
        tokio::select! {
            result = copy_bidirectional(&mut client, &mut gateway) => drop(result?),
            () = self.upstream.next_failover() => {}
        }
        Ok(())
    }

    async fn respond(self: Arc<Self>, request: Request<Incoming>) -> Result<Response, Infallible> {
        let result = self.forward(request).await;
        Ok(result.unwrap_or_else(|(status, detail)| error_response(status, &detail)))
    }

    async fn forward(&self, mut request: Request<Incoming>) -> Result<Response, Refusal> {
        let headers = request.headers_mut();
        if may_be_from_web_page(headers) {
            let detail = "With --add-token, this port refuses browsers, and host names other than 127.0.0.1 and localhost. In a browser, open the service from its job's page in the dashboard.";
            return Err((StatusCode::FORBIDDEN, detail.to_owned()));
        }
        // Clients of models insist on sending some key.
        headers.remove(header::AUTHORIZATION);
        headers.remove("x-api-key");
        headers.extend(self.authorization.clone().map(|it| (header::AUTHORIZATION, it)));

        let mut sender = self.take_sender().await?;
        let client = upgrade::on(&mut request);
        let mut response = sender.send_request(request.map(Body::new)).await.map_err(|error| {
            let detail = format!(
                "The controller sent no response, but the service may have processed the request: {error}"
            );
            (StatusCode::BAD_GATEWAY, detail)
        })?;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            *self.tunnel.lock() = Some((client, upgrade::on(&mut response)));
        }
        *self.sender.lock() = Some(sender);
        Ok(response.map(Body::new))
    }

    async fn take_sender(&self) -> Result<SendRequest<Body>, Refusal> {
        let previous = self.sender.lock().take();
        if let Some(mut sender) = previous
            && sender.ready().await.is_ok()
        {
            return Ok(sender);
        }
        let connected = self.upstream.connect_with_retries().await;
        connected.map_err(|error| (StatusCode::SERVICE_UNAVAILABLE, format!("{error:#}")))
    }
}

/// Returns an error of the local port. OpenAI's clients show only `error.message`.
pub fn error_response(status: StatusCode, detail: &str) -> Response {
    (status, Json(json!({ "detail": detail, "error": { "message": detail } }))).into_response()
}

/// A browser sends `Sec-Fetch-Site` to a loopback address, or `Origin` for a WebSocket. With DNS rebinding it may send neither,
/// but then `Host` is the page's own name. Node.js also sends `Sec-Fetch-Mode`, so that header tells nothing.
fn may_be_from_web_page(headers: &HeaderMap) -> bool {
    let host = headers.get(header::HOST).and_then(|it| it.to_str().ok()).unwrap_or_default();
    headers.contains_key("sec-fetch-site")
        || headers.contains_key(header::ORIGIN)
        || !matches!(without_port(host), "127.0.0.1" | "localhost" | "[::1]")
}
