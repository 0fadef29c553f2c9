//! The HTTP API, served by every controller. It includes the routes of DRIGS 0.1. `/openapi.json` is generated from the handlers
//! and their doc comments.

mod artifacts;
mod cluster;
mod curves;
mod dashboard;
mod datasets;
mod destinations;
mod etag;
mod events;
mod extract;
mod files;
mod fleet;
mod job_file;
mod jobs;
mod log_pages;
mod logs;
mod metrics;
mod number;
mod output_files;
mod parameters;
mod problem;
mod project;
mod responses;
mod secrets;
mod services;
mod sharing;
mod state;
mod submission;
mod update;
mod usage;
mod utilization;
mod watch;
mod whoami;

use std::{sync::Arc, time::Duration};

use axum::{
    Json, Router,
    extract::{DefaultBodyLimit, Request, State},
    http::{HeaderValue, header},
    middleware::{self, Next},
    response::{IntoResponse, Response},
    routing::get,
};
use tower_http::compression::{
    CompressionLayer, DefaultPredicate, Predicate as _, predicate::NotForContentType,
};
use utoipa::OpenApi;
use utoipa_axum::{router::OpenApiRouter, routes};

pub(crate) use self::extract::{credential, peer};
use self::parameters::Parameters;
pub use self::problem::Problem;
pub(crate) use self::services::{GatewaySignIn, ServiceSession};
pub use self::state::{AppState, Backend, RaftStatus};
use drigs_client::api::ErrorKind;
use drigs_client::api::write_key;

/// Maximum time that a request waits for its turn when the limit on concurrent requests is reached.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(2);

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
pub fn router(app: AppState) -> Router {
    let (router, description) = api_routes();
    let description = Arc::new(description);
    let known = Arc::new(Parameters::new(&description));
    let known_only = middleware::from_fn(move |request: Request, next: Next| {
        let known = known.clone();
        async move { parameters::reject_unknown(&known, request, next).await }
    });
    // Compressing large downloads would take the controller's CPU from Raft.
    let compressible = DefaultPredicate::new()
        .and(NotForContentType::const_new(artifacts::OCTET_STREAM))
        .and(NotForContentType::const_new(artifacts::TAR));
    router
        .route_layer(middleware::from_fn(with_write_key))
        .route_layer(known_only)
        .with_state(app.clone())
        .route("/openapi.json", get(move || async move { Json(description.as_ref().clone()) }))
        .merge(dashboard::router())
        .fallback(not_found)
        .method_not_allowed_fallback(wrong_method)
        .layer(DefaultBodyLimit::max(problem::MAX_BODY_BYTES))
        .layer(middleware::from_fn_with_state(app, limit_and_secure))
        .layer(CompressionLayer::new().compress_when(compressible))
}

async fn with_write_key(request: Request, next: Next) -> Result<Response, Problem> {
    let key = write_key::of_headers(request.headers())?;
    Ok(write_key::scope(key, next.run(request)).await)
}

fn api_routes() -> (Router<AppState>, utoipa::openapi::OpenApi) {
    let router = OpenApiRouter::with_openapi(ApiDoc::openapi())
        .routes(routes!(jobs::list, submission::submit))
        .routes(routes!(jobs::show, update::change))
        .routes(routes!(jobs::tasks))
        .routes(routes!(curves::curves))
        .routes(routes!(curves::results))
        .routes(routes!(curves::mean_curves))
        .routes(routes!(metrics::metrics))
        .routes(routes!(jobs::explain))
        .routes(routes!(jobs::diagnose))
        .routes(routes!(jobs::wait))
        .routes(routes!(jobs::cancel))
        .routes(routes!(jobs::hold))
        .routes(routes!(jobs::release))
        .routes(routes!(jobs::requeue))
        .routes(routes!(submission::rerun))
        .routes(routes!(sharing::grant, sharing::revoke))
        .routes(routes!(submission::submit_batch))
        .routes(routes!(logs::read))
        .routes(routes!(log_pages::read))
        .routes(routes!(files::upload))
        .routes(routes!(artifacts::list))
        .routes(routes!(artifacts::download))
        .routes(routes!(output_files::list))
        .routes(routes!(output_files::download))
        .merge(secrets::routes())
        .merge(datasets::routes())
        .merge(destinations::routes())
        .routes(routes!(services::list))
        .routes(routes!(services::create_session))
        .routes(routes!(fleet::workers))
        .routes(routes!(fleet::drain))
        .routes(routes!(fleet::resume))
        .routes(routes!(fleet::forget))
        .routes(routes!(fleet::gpus))
        .routes(routes!(cluster::queues))
        .routes(routes!(cluster::put_queue, cluster::delete_queue))
        .routes(routes!(cluster::policy))
        .routes(routes!(usage::usage))
        .routes(routes!(usage::share))
        .routes(routes!(events::events))
        .routes(routes!(utilization::history))
        .routes(routes!(cluster::status))
        .routes(routes!(cluster::show))
        .routes(routes!(whoami::whoami))
        .routes(routes!(watch::watch));
    router.split_for_parts()
}

/// Middleware that limits concurrent requests and adds browser security headers.
async fn limit_and_secure(State(app): State<AppState>, request: Request, next: Next) -> Response {
    let permit =
        tokio::time::timeout(PERMIT_TIMEOUT, app.semaphore(request.uri().path()).acquire()).await;
    let mut response = match permit {
        Ok(Ok(_permit)) => next.run(request).await,
        Ok(Err(_)) | Err(_) => {
            Problem::new(ErrorKind::Overloaded, "too many concurrent requests; retry later")
                .into_response()
        }
    };
    let headers = response.headers_mut();
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(header::X_FRAME_OPTIONS, HeaderValue::from_static("DENY"));
    headers.insert(header::REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
    headers.entry(header::CONTENT_SECURITY_POLICY).or_insert(HeaderValue::from_static(
        "default-src 'self'; frame-ancestors 'none'; base-uri 'none'",
    ));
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
