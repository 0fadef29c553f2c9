//! The HTTP API, served by every controller. It includes the routes of DRIGS 0.1. `/openapi.json` is generated from the handlers
//! and their doc comments.

mod cluster;
mod dashboard;
mod etag;
mod events;
mod extract;
mod fleet;
mod job_file;
mod jobs;
mod legacy_agents;
mod logs;
mod parameters;
mod problem;
mod responses;
mod submission;
mod usage;
mod watch;

use std::{fmt, net::IpAddr, sync::Arc, time::Duration};

use axum::{
    Json, Router,
    extract::{DefaultBodyLimit, Request, State},
    http::{HeaderValue, header},
    middleware::{self, Next},
    response::{IntoResponse, Response},
    routing::get,
};
use futures::future::BoxFuture;
use tokio::sync::Semaphore;
use tower_http::compression::CompressionLayer;
use utoipa::OpenApi;
use utoipa_axum::{router::OpenApiRouter, routes};

use self::parameters::Parameters;
pub use self::problem::Problem;
use crate::model::{JobSpec, UserName};
use crate::rpc::{
    access::Admit,
    api::{ErrorKind, StatusView},
};

/// A controller's local Raft status. `/v1/watch` notifies clients when it changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pulse {
    pub answered_by: u64,
    pub leader: Option<u64>,
    pub term: u64,
    pub applied: Option<u64>,
}

/// Connection info for a server that knows only the address of a caller. A controller provides [`crate::rpc::peer::Peer`].
#[derive(Clone, Copy, Debug)]
pub struct Origin(pub IpAddr);

/// The controller behind the HTTP API: authenticates callers and reports its Raft status.
pub trait Entrance: Admit {
    fn pulse(&self) -> BoxFuture<'static, Pulse>;
    /// Returns the owner of jobs that are submitted without a user name.
    fn default_user(&self) -> UserName;
}

#[derive(Clone)]
pub struct Site {
    pub entrance: Arc<dyn Entrance>,
    legacy_agents: legacy_agents::LegacyAgents,
    requests: Arc<Semaphore>,
    watchers: Arc<Semaphore>,
}

/// Maximum request body size: a job file plus room for its JSON encoding.
const MAX_BODY_BYTES: usize = 2 * JobSpec::MAX_SIZE;
/// Maximum number of concurrent requests. Further requests wait briefly, then get status 429.
const MAX_REQUESTS: usize = 512;
/// Maximum number of long-lived requests: event streams, log streams and job waits.
const MAX_WATCHERS: usize = 1024;
/// Maximum time that a request waits for a concurrency permit.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(2);

impl Site {
    pub fn new(entrance: Arc<dyn Entrance>) -> Site {
        Site {
            entrance,
            legacy_agents: legacy_agents::LegacyAgents::default(),
            requests: Arc::new(Semaphore::new(MAX_REQUESTS)),
            watchers: Arc::new(Semaphore::new(MAX_WATCHERS)),
        }
    }

    /// Returns the concurrency limit for `path`. Job waits are cheap but long, so they must not use up the permits of other
    /// requests.
    fn semaphore(&self, path: &str) -> &Semaphore {
        if path.ends_with("/wait") { &self.watchers } else { &self.requests }
    }
}

impl fmt::Debug for Site {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Site").finish_non_exhaustive()
    }
}

#[derive(OpenApi)]
#[openapi(
    info(
        title = "DRIGS",
        description = "A lightweight, highly available scheduler for GPU work. Every controller serves this API.",
        license(name = "Apache-2.0", identifier = "Apache-2.0")
    ),
    security((), ("token" = []), ("key" = [])),
    modifiers(&Credentials),
)]
struct ApiDoc;

/// Adds the authentication schemes to the OpenAPI document.
struct Credentials;

impl utoipa::Modify for Credentials {
    fn modify(&self, api: &mut utoipa::openapi::OpenApi) {
        use utoipa::openapi::security::{
            ApiKey, ApiKeyValue, Http, HttpAuthScheme, SecurityScheme,
        };
        let components = api.components.get_or_insert_default();
        components
            .add_security_scheme("token", SecurityScheme::Http(Http::new(HttpAuthScheme::Bearer)));
        let key = ApiKey::Header(ApiKeyValue::new(extract::KEY_HEADER));
        components.add_security_scheme("key", SecurityScheme::ApiKey(key));
    }
}

/// Returns all routes except health and metrics, which the controller adds.
pub fn router(site: Site) -> Router {
    let (router, description) = api_routes();
    let description = Arc::new(description);
    let known = Arc::new(Parameters::new(&description));
    let known_only = middleware::from_fn(move |request: Request, next: Next| {
        let known = known.clone();
        async move { parameters::reject_unknown(&known, request, next).await }
    });
    router
        .route_layer(known_only)
        .with_state(site.clone())
        .route("/openapi.json", get(move || async move { Json(description.as_ref().clone()) }))
        .merge(dashboard::router())
        .fallback(not_found)
        .method_not_allowed_fallback(wrong_method)
        .layer(DefaultBodyLimit::max(MAX_BODY_BYTES))
        .layer(middleware::from_fn_with_state(site, limit_and_secure))
        .layer(CompressionLayer::new())
}

fn api_routes() -> (Router<Site>, utoipa::openapi::OpenApi) {
    let router = OpenApiRouter::with_openapi(ApiDoc::openapi())
        .routes(routes!(jobs::list, submission::submit))
        .routes(routes!(jobs::show, jobs::change))
        .routes(routes!(jobs::tasks))
        .routes(routes!(jobs::explain))
        .routes(routes!(jobs::diagnose))
        .routes(routes!(jobs::wait))
        .routes(routes!(jobs::cancel))
        .routes(routes!(jobs::hold))
        .routes(routes!(jobs::release))
        .routes(routes!(jobs::requeue))
        .routes(routes!(logs::read))
        .routes(routes!(fleet::workers))
        .routes(routes!(fleet::drain))
        .routes(routes!(fleet::resume))
        .routes(routes!(fleet::forget))
        .routes(routes!(fleet::gpus))
        .routes(routes!(legacy_agents::register))
        .routes(routes!(legacy_agents::heartbeat))
        .routes(routes!(legacy_agents::deregister))
        .routes(routes!(cluster::queues))
        .routes(routes!(cluster::put_queue))
        .routes(routes!(cluster::policy))
        .routes(routes!(usage::usage))
        .routes(routes!(events::events))
        .routes(routes!(cluster::status))
        .routes(routes!(cluster::show))
        .routes(routes!(watch::watch));
    router.split_for_parts()
}

/// Middleware that limits concurrent requests and adds browser security headers.
async fn limit_and_secure(State(site): State<Site>, request: Request, next: Next) -> Response {
    let permit =
        tokio::time::timeout(PERMIT_TIMEOUT, site.semaphore(request.uri().path()).acquire()).await;
    let mut response = match permit {
        Ok(Ok(_permit)) => next.run(request).await,
        Ok(Err(_)) | Err(_) => {
            Problem::new(ErrorKind::Overloaded, "too many concurrent requests").into_response()
        }
    };
    let headers = response.headers_mut();
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(header::X_FRAME_OPTIONS, HeaderValue::from_static("DENY"));
    headers.insert(header::REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
    headers.insert(
        header::CONTENT_SECURITY_POLICY,
        HeaderValue::from_static("default-src 'self'; frame-ancestors 'none'; base-uri 'none'"),
    );
    response
}

async fn not_found(request: Request) -> Problem {
    let path = request.uri().path();
    Problem::new(ErrorKind::NotFound, format!("unknown path {path}; see /openapi.json"))
}

async fn wrong_method(request: Request) -> Response {
    let (method, path) = (request.method(), request.uri().path());
    Problem::method(format!("{path} does not support {method}; see /openapi.json")).into_response()
}

/// Returns the payload of a `change` event: the Raft status and the cluster summary.
fn change_payload(pulse: Pulse, status: &StatusView) -> serde_json::Value {
    let mut payload = serde_json::json!({
        "leader": pulse.leader,
        "term": pulse.term,
        "applied": pulse.applied,
        "answered_by": pulse.answered_by,
    });
    payload["status"] = crate::rpc::json::to_value(status);
    payload
}
