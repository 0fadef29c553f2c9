//! Forwards one HTTP request to a ready task of a service.

use std::{sync::Arc, time::Duration};

use axum::{
    Json,
    body::Body,
    extract::{ConnectInfo, Request},
    http::{Method, StatusCode, Uri, Version, request::Parts, uri::Authority},
    response::{IntoResponse as _, Redirect, Response},
};
use hyper::upgrade::{self, OnUpgrade, Upgraded};
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use serde_json::json;
use tokio::time::Instant;
use tracing::info;

use super::{
    auth::{ACTION, Authenticator, Client, check_call},
    endpoint::{ResponseBody, SendError},
    headers::{self, PublicUrl},
    load::Counted,
    models,
    registry::{Key, Service, Waker},
};
use crate::auth::principal::Principal;
use crate::{calls::replica::unavailable, rest::Problem};
use drigs_client::api::{Api as _, ApiError, Consistency, ErrorKind, TargetRef};
use drigs_client::rpc::peer::Peer;
use drigs_core::model::{Role, UserName};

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

/// Where a request goes.
struct Route {
    key: Key,
    /// The path and query that the job gets.
    path: String,
    /// Whether the request is a health check, which neither wakes a service nor keeps it awake.
    is_probe: bool,
}

/// An error of the gateway.
struct Failure {
    problem: Problem,
    /// Whether the request has waited in vain for the service to wake. A client that repeated it would only wait again, or learn
    /// that the service no longer exists.
    has_waited: bool,
}

#[derive(Default)]
struct ConnectionState {
    /// The caller of the latest request on this connection, and the user to whom its service is private. Set once the request is
    /// authorized.
    call: Option<(Principal, Option<UserName>)>,
    /// The caller and service that were last written to the audit log for this connection. Repeated requests from that caller to
    /// that service are not logged again.
    audited: (String, String),
    tunnel: Option<Tunnel>,
}

impl Proxy {
    pub fn new(auth: Arc<Authenticator>, peer: Peer) -> Proxy {
        Proxy { auth, peer, state: Mutex::default() }
    }

    /// Checks that the caller of the latest request may still make it.
    pub fn check_rights(&self) -> Result<(), ApiError> {
        let call = self.state.lock().call.clone();
        call.map_or(Ok(()), |(caller, owner)| check_call(&caller, owner.as_ref()))
    }

    /// Returns the WebSocket to which the latest request upgraded the connection, if any.
    pub fn take_tunnel(&self) -> Option<Tunnel> {
        self.state.lock().tunnel.take()
    }

    pub async fn handle(&self, request: Request) -> Response {
        // The services of a user named `v1` keep their paths.
        let prefix = Key::Path(split_path(request.uri()).0.to_owned());
        let is_for_models =
            request.uri().path().starts_with("/v1/") && self.auth.registry.get(&prefix).is_none();
        let Failure { problem, has_waited } = match self.route(request, is_for_models).await {
            Ok(response) => return response,
            Err(failure) => failure,
        };
        let mut response = if is_for_models {
            models::error_response(problem)
        } else {
            models::with_message(problem)
        };
        if has_waited {
            // OpenAI's clients otherwise repeat a request twice after status 503.
            headers::set(response.headers_mut(), "x-should-retry", "false");
        }
        response
    }

    async fn route(&self, request: Request, is_for_models: bool) -> Result<Response, Failure> {
        let (mut parts, body) = request.into_parts();
        let host = headers::text(&parts.headers, "host");
        if parts.method == Method::CONNECT || host.parse::<Authority>().is_err() {
            let detail = "the request uses CONNECT or has no valid `Host` header; send an ordinary HTTP request for /USER/NAME/";
            return Err(Problem::new(ErrorKind::Invalid, detail).into());
        }
        parts.extensions.insert(ConnectInfo(self.peer));
        self.state.lock().call = None;
        let client = self.auth.authenticate(&parts).await?;
        if is_for_models {
            return self.route_by_model(parts, body, &client).await;
        }

        let (prefix, rest) = split_path(&parts.uri);
        let key = Key::Path(prefix.to_owned());
        let service = self.auth.registry.find(&key).await?;
        if !rest.starts_with('/') {
            // Relative links in the service's pages need the trailing slash.
            return Ok(Redirect::temporary(&format!("{prefix}/{rest}")).into_response());
        }
        client.authorize(&service)?;
        let ready_path = service.waker.as_ref().and_then(|it| it.ready_path.as_deref());
        let is_probe = matches!(parts.method, Method::GET | Method::HEAD)
            && ready_path.is_some_and(|path| path == rest && path != "/");
        if is_probe && service.is_asleep {
            return Ok(Json(json!({ "status": "asleep" })).into_response());
        }
        let route = Route { key, path: rest.to_owned(), is_probe };
        self.forward(parts, body, &client, &service, route).await
    }

    async fn route_by_model(
        &self,
        parts: Parts,
        body: Body,
        client: &Client,
    ) -> Result<Response, Failure> {
        client.principal.require(Role::User, ACTION)?;
        let registry = &self.auth.registry;
        let usable = || {
            Vec::from_iter(registry.models().into_iter().filter(|it| client.check(&it.1).is_ok()))
        };
        let listed =
            parts.uri.path().strip_prefix("/v1/models").filter(|_| parts.method == Method::GET);
        if let Some("" | "/") = listed {
            return Ok(models::list(&usable()));
        }
        let described = listed.and_then(|it| it.strip_prefix('/'));
        let (name, body) = match described {
            Some(name) => (percent_decode_str(name).decode_utf8_lossy().into_owned(), body),
            None => self.auth.bodies.find_model(&parts, body).await?,
        };
        let key = Key::Model(name.clone());
        let service = registry.find(&key).await.map_err(|_| models::unknown(&name, &usable()))?;
        client.authorize(&service)?;
        if described.is_some() {
            return Ok(Json(models::describe(&name, &service)).into_response());
        }
        let path = parts.uri.path_and_query().map(ToString::to_string).unwrap_or_default();
        self.forward(parts, body, client, &service, Route { key, path, is_probe: false }).await
    }

    async fn forward(
        &self,
        mut parts: Parts,
        body: Body,
        client: &Client,
        service: &Service,
        route: Route,
    ) -> Result<Response, Failure> {
        let host = headers::text(&parts.headers, "host").to_owned();
        let url = PublicUrl { scheme: self.auth.scheme, host, prefix: service.prefix.clone() };
        parts.version = Version::HTTP_11;
        let upgrade = parts
            .extensions
            .remove::<OnUpgrade>()
            .filter(|_| headers::is_websocket(&parts.headers));
        headers::rewrite_request(&mut parts.headers, &url, self.peer.address);

        let mut response =
            self.send(Request::from_parts(parts, body), client, &url, &route).await?;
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
        self.state.lock().tunnel = Some(Tunnel { client, task, handshake });
        Ok(Response::from_parts(parts, Body::empty()))
    }

    /// Sends the request to a ready task of the service. Retries only after [`SendError::Unsent`].
    async fn send(
        &self,
        mut request: Request,
        client: &Client,
        url: &PublicUrl,
        Route { key, path: rest, is_probe }: &Route,
    ) -> Result<Response<ResponseBody>, Failure> {
        let (registry, began) = (&self.auth.registry, Instant::now());
        let (mut tries, mut overloaded) = (0, Vec::new());
        let mut overload: Option<ApiError> = None;
        let mut counted = Counted::new(registry.load.clone());
        let mut awaited = None;
        loop {
            let available = registry.load.available.notified();
            let service = registry.find(key).await.map_err(|error| match awaited {
                Some(job) => {
                    let message =
                        format!("{key} ended while it was starting; see `drigs logs {job}`");
                    Failure { problem: unavailable(message).into(), has_waited: true }
                }
                None => error.into(),
            })?;
            client.authorize(&service)?;
            self.state.lock().call =
                Some((client.principal.clone(), service.private_to().cloned()));
            self.audit(&client.principal, &service.prefix);
            let waker = service.waker.as_ref().filter(|_| !is_probe);
            let picked = service.pick(&overloaded).filter(|_| tries < MAX_TRIES || waker.is_some());
            let Some(endpoint) =
                picked.filter(|it| *is_probe || counted.send_to(it.target.attempt))
            else {
                if let Some(error) = overload {
                    return Err(error.into());
                }
                if began.elapsed() >= waker.map_or(READY_TIMEOUT, |it| it.timeout) {
                    let cause = self.why_not_ready(client, &service, waker).await;
                    let problem = unavailable(format!("{key} is not ready: {cause}")).into();
                    return Err(Failure { problem, has_waited: waker.is_some() });
                }
                if let Some(waker) = waker {
                    counted.wait_for(waker.job)?;
                    awaited = Some(waker.job);
                    service.check_soon();
                }
                let _ = tokio::time::timeout(READY_POLL_INTERVAL, available).await;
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
                    response.body_mut().counted = Some(counted);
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
                    return Err(bad_gateway(url, &cause).into());
                }
            }
        }
    }

    /// Returns why a service has no ready task. For one that could not wake, this is what `drigs explain` would tell the client.
    async fn why_not_ready(
        &self,
        client: &Client,
        service: &Service,
        waker: Option<&Waker>,
    ) -> String {
        let Some(Waker { job, .. }) = waker.filter(|_| !service.has_running_tasks()) else {
            return service.problem().unwrap_or_else(|| String::from("retry later"));
        };
        let explained = async {
            let api =
                crate::auth::access::Access::new(self.auth.api.clone(), client.principal.clone())?;
            api.explain(TargetRef::Job(*job), Consistency::Linearizable).await
        };
        match explained.await {
            Ok(explanation) => {
                format!("job {job} is {}: {}", explanation.state, explanation.lines.join("; "))
            }
            Err(error) => format!("job {job} has not started: {error}"),
        }
    }

    /// Writes an audit line for a service request to the process log. Such requests are too frequent to be kept for `drigs events`.
    fn audit(&self, principal: &Principal, prefix: &str) {
        let pair = (principal.to_string(), prefix.to_owned());
        let mut state = self.state.lock();
        if state.audited != pair {
            let from = self.peer.address.map(tracing::field::display);
            info!(target: "audit", who = %principal, from, what = ACTION, on = prefix, "allowed");
            state.audited = pair;
        }
    }
}

impl From<Problem> for Failure {
    fn from(problem: Problem) -> Failure {
        Failure { problem, has_waited: false }
    }
}

impl From<ApiError> for Failure {
    fn from(error: ApiError) -> Failure {
        Problem::from(error).into()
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
