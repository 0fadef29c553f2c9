//! Routes for workers, GPUs and the legacy agents of DRIGS 0.1.

use axum::{
    Json,
    extract::{Path, State},
    http::{HeaderMap, StatusCode},
    response::Response,
};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::{
    AppState, Problem,
    etag::with_etag,
    extract::{Caller, Params, Payload},
    legacy_agents::{AgentAck, Registration},
    responses::{Device, Worker, now},
};
use drigs_client::api::{Consistency, Method, WorkerAction};
use drigs_core::model::Role;

/// List workers with their GPUs.
#[utoipa::path(get, path = "/v1/workers", tag = "workers",
    responses((status = 200, body = [Worker]), Problem))]
pub(super) async fn workers(
    State(app): State<AppState>,
    Caller(api): Caller,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let now = now();
    let views = api.workers(Consistency::Linearizable).await?;
    let gpus = api.gpus(Consistency::Linearizable).await?;
    let worker = |view| Worker::new(view, &gpus, now);
    let workers = views.into_iter().map(worker).chain(app.legacy_agents.workers());
    Ok(with_etag(&headers, &workers.collect::<Vec<_>>()))
}

/// List GPUs with their allocations and health.
#[utoipa::path(get, path = "/v1/gpus", tag = "workers",
    responses((status = 200, body = [Device]), Problem))]
pub(super) async fn gpus(Caller(api): Caller, headers: HeaderMap) -> Result<Response, Problem> {
    let gpus = api.gpus(Consistency::Linearizable).await?;
    Ok(with_etag(&headers, &gpus.into_iter().map(Device::from).collect::<Vec<_>>()))
}

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct DrainQuery {
    /// Reason for draining, shown to all users.
    reason: Option<String>,
}

#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Told)]
pub(super) struct WorkerResult {
    worker_id: String,
    message: String,
}

/// Drain a worker: stop scheduling tasks on it. Running tasks continue.
#[utoipa::path(post, path = "/v1/workers/{worker}/drain", tag = "workers",
    params(("worker" = String, Path, description = "Worker name or ID"), DrainQuery),
    responses((status = 200, body = WorkerResult), Problem))]
pub(super) async fn drain(
    caller: Caller,
    Path(worker): Path<String>,
    Params(query): Params<DrainQuery>,
) -> Result<Json<WorkerResult>, Problem> {
    let reason = query.reason.unwrap_or_else(|| String::from("drained over HTTP"));
    act(caller, worker, WorkerAction::Drain { reason }, "is draining").await
}

/// Resume scheduling tasks on a drained worker.
#[utoipa::path(post, path = "/v1/workers/{worker}/resume", tag = "workers",
    params(("worker" = String, Path, description = "Worker name or ID")),
    responses((status = 200, body = WorkerResult), Problem))]
pub(super) async fn resume(
    caller: Caller,
    Path(worker): Path<String>,
) -> Result<Json<WorkerResult>, Problem> {
    act(caller, worker, WorkerAction::Resume, "was resumed").await
}

/// Remove a worker that is permanently gone, and reschedule its tasks immediately.
#[utoipa::path(post, path = "/v1/workers/{worker}/forget", tag = "workers",
    params(("worker" = String, Path, description = "Worker name or ID")),
    responses((status = 200, body = WorkerResult), Problem))]
pub(super) async fn forget(
    caller: Caller,
    Path(worker): Path<String>,
) -> Result<Json<WorkerResult>, Problem> {
    act(caller, worker, WorkerAction::Forget, "was removed").await
}

async fn act(
    Caller(api): Caller,
    worker: String,
    action: WorkerAction,
    what: &str,
) -> Result<Json<WorkerResult>, Problem> {
    api.act_on_worker(worker.clone(), action).await?;
    Ok(Json(WorkerResult { message: format!("{worker} {what}"), worker_id: worker }))
}

/// The action that the "permission denied" error names when a caller may not use the routes for DRIGS 0.1 agents.
const ACTION: &str = "register legacy agents";

/// Register a DRIGS 0.1 agent. It is listed as a worker but gets no jobs.
#[utoipa::path(post, path = "/v1/workers/register", tag = "original agents", request_body = Registration,
    responses((status = 201, body = AgentAck), Problem))]
pub(super) async fn register(
    State(app): State<AppState>,
    Caller(api): Caller,
    body: Payload,
) -> Result<(StatusCode, Json<AgentAck>), Problem> {
    // Whoever may submit jobs may register.
    let Json::<Registration>(info) = body.read(&*api, Method::Submit, ACTION, "").await??;
    Ok((StatusCode::CREATED, Json(app.legacy_agents.register(info)?)))
}

/// Record a heartbeat of a DRIGS 0.1 agent. An unknown agent is registered with only its ID.
#[utoipa::path(post, path = "/v1/workers/{worker}/heartbeat", tag = "original agents",
    params(
        ("worker" = String, Path, description = "The agent's `worker_id`", max_length = 100, pattern = "^[ -~]+$"),
        ("status" = Option<String>, Query, description = "The agent's own status; ignored"),
    ),
    responses((status = 200, body = AgentAck), Problem))]
pub(super) async fn heartbeat(
    State(app): State<AppState>,
    Caller(api): Caller,
    Path(worker_id): Path<String>,
) -> Result<Json<AgentAck>, Problem> {
    api.allows(Role::User, ACTION)?;
    Ok(Json(app.legacy_agents.heartbeat(worker_id)?))
}

/// Deregister a DRIGS 0.1 agent.
#[utoipa::path(post, path = "/v1/workers/{worker}/deregister", tag = "original agents",
    params(("worker" = String, Path, description = "The agent's `worker_id`")),
    responses((status = 200, body = AgentAck), Problem))]
pub(super) async fn deregister(
    State(app): State<AppState>,
    Caller(api): Caller,
    Path(worker_id): Path<String>,
) -> Result<Json<AgentAck>, Problem> {
    api.allows(Role::User, ACTION)?;
    Ok(Json(app.legacy_agents.deregister(worker_id)))
}
