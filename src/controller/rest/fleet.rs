//! Routes for workers and GPUs.

use axum::{Json, extract::Path, http::HeaderMap, response::Response};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::{
    Problem,
    etag::with_etag,
    extract::{Caller, Params},
    responses::{Device, Worker, now},
};
use drigs_client::api::{Consistency, WorkerAction};

/// List workers with their GPUs.
#[utoipa::path(get, path = "/v1/workers", tag = "workers",
    responses((status = 200, body = [Worker]), Problem))]
pub(super) async fn workers(Caller(api): Caller, headers: HeaderMap) -> Result<Response, Problem> {
    let now = now();
    let views = api.workers(Consistency::Linearizable).await?;
    let gpus = api.gpus(Consistency::Linearizable).await?;
    let workers = views.into_iter().map(|view| Worker::new(view, &gpus, now));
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
