//! Forwards one HTTP request to a ready task of a service.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use axum::{
    body::Body,
    extract::{ConnectInfo, Request},
    http::{Method, StatusCode, Uri, Version, uri::Authority},
    response::{IntoResponse as _, Redirect, Response},
};
use hyper::upgrade::{self, OnUpgrade, Upgraded};
use tokio::time::Instant;
use tracing::info;

use super::{
    auth::{ACTION, Authenticator, Client},
    endpoint::{ResponseBody, SendError},
    headers::{self, PublicUrl},
};
use crate::auth::principal::Principal;
use crate::rest::Problem;
use drigs_client::api::{ApiError, ErrorKind};
use drigs_client::rpc::peer::Peer;

/// How long the gateway holds a request while none of the service's tasks is ready. Each controller checks readiness separately, so
/// another one may already have told the client that the service is ready. The wait is long enough for this controller's next
/// check.
const READY_TIMEOUT: Duration = Duration::from_secs(2);
const READY_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of times that the gateway tries to connect to a task for one request.
const MAX_TRIES: usize = 3;

/// Handles the requests of one client connection.
pub struct Proxy {
    auth: Arc<Authenticator>,
    peer: Peer,
    state: Mutex<ConnectionState>,
}

/// The two connections of a proxied WebSocket: one to the client, and one to the service's task.
pub struct Tunnel {
    pub client: OnUpgrade,
    pub task: Upgraded,
    /// The task's response to the WebSocket handshake. It is kept so that the open WebSocket counts as one of the task's active
    /// requests.
    pub handshake: ResponseBody,
}

#[derive(Default)]
struct ConnectionState {
    /// The authenticated caller of the latest request on this connection.
    principal: Option<Principal>,
    /// The caller and service that were last written to the audit log for this connection. Repeated requests from that caller to
    /// that service are not logged again.
    audited: (String, String),
    tunnel: Option<Tunnel>,
}

impl Proxy {
    pub fn new(auth: Arc<Authenticator>, peer: Peer) -> Proxy {
        Proxy { auth, peer, state: Mutex::default() }
    }

    /// Checks that the token of the latest request has not been revoked or expired since.
    pub fn check_credential(&self) -> Result<(), ApiError> {
        let principal = self.state().principal.clone();
        principal.map_or(Ok(()), |principal| principal.check())
    }

    /// Returns the WebSocket to which the latest request upgraded the connection, if any.
    pub fn take_tunnel(&self) -> Option<Tunnel> {
        self.state().tunnel.take()
    }

    pub async fn handle(&self, request: Request) -> Result<Response, Problem> {
        let (mut parts, body) = request.into_parts();
        let host = headers::text(&parts.headers, "host").to_owned();
        if parts.method == Method::CONNECT || host.parse::<Authority>().is_err() {
            let detail = "the request uses CONNECT or has no valid `Host` header; send an ordinary HTTP request for /USER/NAME/";
            return Err(Problem::new(ErrorKind::Invalid, detail));
        }
        parts.extensions.insert(ConnectInfo(self.peer));
        self.state().principal = None;
        let client = self.auth.authenticate(&parts).await?;
        self.state().principal = Some(client.principal.clone());

        let (prefix, rest) = split_path(&parts.uri);
        let url = PublicUrl { scheme: self.auth.scheme, host, prefix: prefix.to_owned() };
        if !rest.starts_with('/') {
            // Relative links in the service's pages need the trailing slash.
            self.auth.registry.find(prefix).await?;
            return Ok(Redirect::temporary(&format!("{prefix}/{rest}")).into_response());
        }
        parts.version = Version::HTTP_11;
        let upgrade = parts
            .extensions
            .remove::<OnUpgrade>()
            .filter(|_| headers::is_websocket(&parts.headers));
        headers::rewrite_request(&mut parts.headers, &url, self.peer.address);

        let mut response = self.send(Request::from_parts(parts, body), &client, &url).await?;
        // With chunked encoding, the client can tell a truncated response from a complete one.
        *response.version_mut() = Version::HTTP_11;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Ok(response.map(Body::new));
        }
        let client = upgrade
            .ok_or_else(|| bad_gateway(&url, "the service switched protocols (HTTP 101), but the client did not request an upgrade"))?;
        let task = upgrade::on(&mut response)
            .await
            .map_err(|error| bad_gateway(&url, &error.to_string()))?;
        let (parts, handshake) = response.into_parts();
        self.state().tunnel = Some(Tunnel { client, task, handshake });
        Ok(Response::from_parts(parts, Body::empty()))
    }

    /// Sends the request to a ready task of the service. Retries only after [`SendError::Unsent`].
    async fn send(
        &self,
        mut request: Request,
        client: &Client,
        url: &PublicUrl,
    ) -> Result<Response<ResponseBody>, Problem> {
        let deadline = Instant::now() + READY_TIMEOUT;
        let rest = split_path(request.uri()).1.to_owned();
        let (mut tries, mut overloaded) = (0, Vec::new());
        let mut overload: Option<ApiError> = None;
        loop {
            let service = self.auth.registry.find(&url.prefix).await?;
            client.authorize(&service, &url.prefix)?;
            self.audit(&client.principal, &url.prefix);
            let Some(endpoint) = service.pick(&overloaded).filter(|_| tries < MAX_TRIES) else {
                if let Some(error) = overload {
                    return Err(error.into());
                }
                if Instant::now() >= deadline {
                    let cause = service.problem().unwrap_or_else(|| String::from("retry later"));
                    let detail = format!("the service {} is not ready: {cause}", url.prefix);
                    return Err(Problem::new(ErrorKind::Unavailable, detail));
                }
                tokio::time::sleep(READY_POLL_INTERVAL).await;
                continue;
            };
            let attempt = endpoint.target.attempt;
            // The jobs of one service can differ in this, during an update.
            let kept_prefix = endpoint.target.kept_prefix.as_deref();
            let path = format!("{}{rest}", kept_prefix.unwrap_or_default()).parse();
            *request.uri_mut() =
                path.map_err(|_| Problem::new(ErrorKind::Invalid, "invalid path"))?;
            let removed_prefix = if kept_prefix.is_some() { "" } else { url.prefix.as_str() };
            headers::set(request.headers_mut(), "x-forwarded-prefix", removed_prefix);
            match endpoint.send(request).await {
                Ok(mut response) => {
                    headers::rewrite_response(response.headers_mut(), url, endpoint.target.port);
                    return Ok(response);
                }
                Err(SendError::Unsent(unsent, error)) => {
                    request = *unsent;
                    tries += 1;
                    match error.kind == ErrorKind::Overloaded {
                        true => {
                            overloaded.push(attempt);
                            overload = Some(error);
                        }
                        // The task can get this request again once it passes a readiness check.
                        false => endpoint.record(Err(error)),
                    }
                }
                Err(SendError::Failed(error)) => {
                    let cause = format!(
                        "{:#}; see `drigs logs {}`",
                        anyhow::Error::new(error),
                        attempt.task
                    );
                    return Err(bad_gateway(url, &cause));
                }
            }
        }
    }

    /// Writes an audit line for a service request to the process log. Such requests are too frequent to be kept for `drigs events`.
    fn audit(&self, principal: &Principal, prefix: &str) {
        let pair = (principal.to_string(), prefix.to_owned());
        let mut state = self.state();
        if state.audited != pair {
            let from = self.peer.address.map(tracing::field::display);
            info!(target: "audit", who = %principal, from, what = ACTION, on = prefix, "allowed");
            state.audited = pair;
        }
    }

    fn state(&self) -> MutexGuard<'_, ConnectionState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Splits a request's target into `/USER/NAME` and the rest, which includes the query.
fn split_path(uri: &Uri) -> (&str, &str) {
    let path = uri.path();
    let end = path.match_indices('/').nth(2).map_or(path.len(), |(index, _)| index);
    let rest = uri.path_and_query().and_then(|target| target.as_str().get(end..));
    (&path[..end], rest.unwrap_or_default())
}

fn bad_gateway(url: &PublicUrl, cause: &str) -> Problem {
    let detail = format!(
        "the service {} sent no valid response, but may have processed the request: {cause}",
        url.prefix
    );
    Problem::with(StatusCode::BAD_GATEWAY, detail)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_two_segments_name_the_service() {
        for (prefix, rest) in [("/", ""), ("/a/b", ""), ("/a/b", "?x=/"), ("/a/b", "//c/../%2F?d")]
        {
            assert_eq!(split_path(&format!("{prefix}{rest}").parse().unwrap()), (prefix, rest));
        }
    }
}
