//! The HTTP interface: the routes of the original DRIGS with their shapes, and everything else that the CLI can do. Any
//! controller answers. What is written here is described in `/openapi.json`, from the same words.

mod caller;
mod cluster;
mod dashboard;
mod events;
mod fleet;
mod guests;
mod job_file;
mod jobs;
mod logs;
mod parameters;
mod polled;
mod problem;
mod shapes;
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

/// What this controller knows by itself, to tell watchers that something changed.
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

/// The controller behind this interface: lets callers in, and says how it stands.
pub trait Entrance: Admit {
    fn pulse(&self) -> BoxFuture<'static, Pulse>;
    /// Whom jobs belong to that are submitted without a name.
    fn default_user(&self) -> UserName;
}

#[derive(Clone)]
pub struct Site {
    pub entrance: Arc<dyn Entrance>,
    guests: guests::Guests,
    requests: Arc<Semaphore>,
    watchers: Arc<Semaphore>,
}

/// A job file, and what the JSON around it may take.
const MOST_BODY: usize = 2 * JobSpec::MAX_SIZE;
/// Requests that are being answered at one time; the next is told to come again.
const MOST_REQUESTS: usize = 512;
/// Pages and programs that stay to hear of changes, follow a log, or wait for a job.
const MOST_WATCHERS: usize = 1024;
/// A request waits so long for its turn.
const PATIENCE: Duration = Duration::from_secs(2);

impl Site {
    pub fn new(entrance: Arc<dyn Entrance>) -> Site {
        Site {
            entrance,
            guests: guests::Guests::default(),
            requests: Arc::new(Semaphore::new(MOST_REQUESTS)),
            watchers: Arc::new(Semaphore::new(MOST_WATCHERS)),
        }
    }

    /// Where a request has its turn. To wait for a job costs little and lasts long, and must not keep others out.
    fn room(&self, path: &str) -> &Semaphore {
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
        description = "A lightweight, highly available scheduler for GPU work. Any controller answers.",
        license(name = "Apache-2.0", identifier = "Apache-2.0")
    ),
    security((), ("token" = []), ("key" = [])),
    modifiers(&Credentials),
)]
struct Description;

/// How callers say who they are.
struct Credentials;

impl utoipa::Modify for Credentials {
    fn modify(&self, api: &mut utoipa::openapi::OpenApi) {
        use utoipa::openapi::security::{
            ApiKey, ApiKeyValue, Http, HttpAuthScheme, SecurityScheme,
        };
        let components = api.components.get_or_insert_default();
        components
            .add_security_scheme("token", SecurityScheme::Http(Http::new(HttpAuthScheme::Bearer)));
        let key = ApiKey::Header(ApiKeyValue::new(caller::KEY_HEADER));
        components.add_security_scheme("key", SecurityScheme::ApiKey(key));
    }
}

/// Every route but health and metrics, which the controller itself knows.
pub fn router(site: Site) -> Router {
    let (router, description) = described();
    let description = Arc::new(description);
    let known = Arc::new(Parameters::of(&description));
    let known_only = middleware::from_fn(move |request: Request, next: Next| {
        let known = known.clone();
        async move { parameters::known_only(&known, request, next).await }
    });
    router
        .route_layer(known_only)
        .with_state(site.clone())
        .route("/openapi.json", get(move || async move { Json(description.as_ref().clone()) }))
        .merge(dashboard::router())
        .fallback(nothing_here)
        .method_not_allowed_fallback(wrong_method)
        .layer(DefaultBodyLimit::max(MOST_BODY))
        .layer(middleware::from_fn_with_state(site, one_of_many))
        .layer(CompressionLayer::new())
}

fn described() -> (Router<Site>, utoipa::openapi::OpenApi) {
    let router = OpenApiRouter::with_openapi(Description::openapi())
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
        .routes(routes!(guests::register))
        .routes(routes!(guests::heartbeat))
        .routes(routes!(guests::deregister))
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

/// Bounds what is answered at one time, and says to every browser what it may do with the answer.
async fn one_of_many(State(site): State<Site>, request: Request, next: Next) -> Response {
    let turn = tokio::time::timeout(PATIENCE, site.room(request.uri().path()).acquire()).await;
    let mut response = match turn {
        Ok(Ok(_turn)) => next.run(request).await,
        Ok(Err(_)) | Err(_) => {
            Problem::new(ErrorKind::Overloaded, "too many requests at once").into_response()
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

async fn nothing_here(request: Request) -> Problem {
    let path = request.uri().path();
    Problem::new(ErrorKind::NotFound, format!("there is nothing at {path}; see /openapi.json"))
}

async fn wrong_method(request: Request) -> Response {
    let (method, path) = (request.method(), request.uri().path());
    Problem::method(format!("{path} knows no {method}; see /openapi.json")).into_response()
}

/// What a watcher is told: the cluster at a glance.
fn glance(pulse: Pulse, status: &StatusView) -> serde_json::Value {
    let mut told = serde_json::json!({
        "leader": pulse.leader,
        "term": pulse.term,
        "applied": pulse.applied,
        "answered_by": pulse.answered_by,
    });
    told["status"] = crate::rpc::json::shown(status);
    told
}
