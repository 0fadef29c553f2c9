//! Routes that list services and sign a browser in to them.

use std::sync::Arc;

use axum::{
    Json,
    extract::{Path, rejection::PathRejection},
    http::{HeaderMap, header, request::Parts},
    response::{IntoResponse as _, Response},
};
use serde::Serialize;
use utoipa::ToSchema;

use super::{Problem, extract::Caller};
use drigs_client::api::services::{ServiceView, path_prefix, without_port};
use drigs_client::api::{Answer, Consistency, ErrorKind};
use drigs_core::model::UserName;

/// Lets the HTTP API sign a browser in to the gateway, the controller's reverse proxy for jobs that serve HTTP. A controller that
/// runs a gateway attaches an implementation of this trait to each HTTP request, as a request extension.
pub(crate) trait GatewaySignIn: Send + Sync {
    /// Creates a gateway session for the browser that sent the request, and returns its cookie. Fails unless the browser's user may
    /// use the service whose URL path starts with `prefix`.
    fn sign_in(self: Arc<Self>, request: Parts, prefix: String) -> Answer<ServiceSession>;
}

#[derive(Serialize, ToSchema)]
pub(crate) struct ServiceSession {
    /// The service's URL, on the host for which the session cookie is valid.
    pub url: String,
    /// The value of the response's `Set-Cookie` header.
    #[serde(skip)]
    pub cookie: String,
}

/// All unfinished jobs of one user that have the same service name.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct Service {
    name: String,
    user: String,
    /// The IDs of the service's jobs.
    jobs: Vec<String>,
    /// Whether all users may call the service, and not only its owner and admins.
    shared: bool,
    /// Number of running tasks that pass the readiness check.
    ready: u32,
    /// Number of running tasks.
    running: u32,
    /// The reason why a task is not ready.
    problem: Option<String>,
    /// The service's URL on each reachable controller.
    urls: Vec<String>,
    /// The names by which requests to a gateway's `/v1` select the service.
    models: Vec<String>,
    /// Whether the service waits for a request before it starts.
    asleep: bool,
}

/// List services with their URLs and readiness.
#[utoipa::path(get, path = "/v1/services", tag = "services", operation_id = "list_services",
    responses((status = 200, body = [Service]), Problem))]
pub(super) async fn list(
    Caller(api): Caller,
    headers: HeaderMap,
) -> Result<Json<Vec<Service>>, Problem> {
    let mut list = api.services(Consistency::Linearizable).await?;
    if let Some(host) = headers.get(header::HOST).and_then(|host| host.to_str().ok()) {
        list.replace_wildcard_host(without_port(host));
    }
    let service = |view: &ServiceView| Service {
        name: view.name.clone(),
        user: view.user.to_string(),
        jobs: view.jobs.iter().map(ToString::to_string).collect(),
        shared: view.shared,
        ready: view.ready,
        running: view.running,
        problem: view.problem.clone(),
        urls: list.urls(view),
        models: view.models.clone(),
        asleep: view.asleep,
    };
    Ok(Json(list.services.iter().map(service).collect()))
}

/// Sign a browser in to a service.
///
/// Sets an `HttpOnly` cookie that this controller's gateway accepts for the services of `user`. The API does not accept it.
#[utoipa::path(post, path = "/v1/services/{user}/{name}/session", tag = "services",
    params(("user" = String, Path, description = "The service's owner"), ("name" = String, Path, description = "The service's name")),
    responses((status = 200, body = ServiceSession), Problem))]
pub(super) async fn create_session(
    _authenticated: Caller,
    path: Result<Path<(String, String)>, PathRejection>,
    request: Parts,
) -> Result<Response, Problem> {
    let Path((user, name)) = path?;
    let Some(gateway) = request.extensions.get::<Arc<dyn GatewaySignIn>>().cloned() else {
        let detail = "this controller has no service gateway; restart it with `--gateway ADDRESS`";
        return Err(Problem::new(ErrorKind::NotFound, detail));
    };
    let session = gateway.sign_in(request, path_prefix(&UserName::new(user), &name)).await?;
    Ok(([(header::SET_COOKIE, session.cookie.clone())], Json(session)).into_response())
}
