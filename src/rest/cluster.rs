//! Routes for queues, the scheduling policy and cluster status.

use std::collections::{BTreeMap, BTreeSet};

use axum::{
    Json,
    extract::{Path, rejection::JsonRejection},
    http::HeaderMap,
    response::Response,
};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};
use utoipa::{
    ToSchema,
    openapi::schema::{Array, Object, Type},
};

use super::{
    Problem,
    etag::with_etag,
    extract::Caller,
    number::Integer,
    responses::{Job, Worker},
};
use crate::api::{Consistency, ErrorKind, JobFilter, json};
use crate::model::{self, IdleGpuRule, Millis, Timestamp, UserName};

/// Maximum number of jobs in `active_jobs` of `/v1/cluster`, a field from DRIGS 0.1.
const MAX_ACTIVE: u32 = 1000;

/// The settings of a queue.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub(super) struct Queue {
    priority: u32,
    weight: u32,
    max_gpus: Option<u32>,
    guaranteed_gpus: u32,
    /// The `warning` time and the `timeout` for idle GPUs. Absent if the queue has neither.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Object>)]
    idle_gpus: Option<Value>,
    open: bool,
    #[schema(value_type = BTreeSet<String>)]
    users: BTreeSet<UserName>,
}

/// Queue settings to change. Omitted fields keep their values, or get defaults in a new queue.
#[derive(Clone, Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct QueueChange {
    /// Queue priority; higher runs first.
    #[serde(default, deserialize_with = "present")]
    #[schema(minimum = 0, maximum = 1_000_000, value_type = u32)]
    priority: Option<Integer>,
    /// Fair-share weight relative to other queues.
    #[serde(default, deserialize_with = "present")]
    #[schema(minimum = 1, maximum = 1_000_000, value_type = u32)]
    weight: Option<Integer>,
    /// Maximum GPUs allocated to the queue at once; `null` for no limit.
    #[serde(default, deserialize_with = "present")]
    #[schema(minimum = 0, maximum = 1_000_000, value_type = Option<u32>)]
    max_gpus: Option<Option<Integer>>,
    /// GPUs guaranteed to the queue; other queues may borrow them while they are idle.
    #[serde(default, deserialize_with = "present")]
    #[schema(minimum = 0, maximum = 1_000_000, value_type = u32)]
    guaranteed_gpus: Option<Integer>,
    /// Seconds for which a job's GPUs may be idle before the job is warned; `null` for half of the timeout.
    #[serde(default, deserialize_with = "present")]
    #[schema(minimum = 1, maximum = 4_294_967_295_u64, value_type = Option<u64>)]
    idle_gpu_warning: Option<Option<Integer>>,
    /// Seconds for which a job's GPUs may be idle before the job is stopped; `null` for no limit.
    #[serde(default, deserialize_with = "present")]
    #[schema(minimum = 1, maximum = 4_294_967_295_u64, value_type = Option<u64>)]
    idle_gpu_timeout: Option<Option<Integer>>,
    /// Whether the queue accepts new jobs.
    #[serde(default, deserialize_with = "present")]
    #[schema(value_type = bool)]
    open: Option<bool>,
    /// Users allowed to submit; an empty list allows everyone.
    #[serde(default, deserialize_with = "present")]
    #[schema(schema_with = names)]
    users: Option<BTreeSet<UserName>>,
}

/// Deserializes an optional field so that an explicit `null` differs from an omitted field.
fn present<'de, D: Deserializer<'de>, T: Deserialize<'de>>(from: D) -> Result<Option<T>, D::Error> {
    T::deserialize(from).map(Some)
}

impl QueueChange {
    fn apply_to(self, old: model::Queue) -> model::Queue {
        let seconds = |time: Option<Integer>| time.map(|it| Millis::from_secs(it.0.into()));
        model::Queue {
            priority: self.priority.map_or(old.priority, |it| it.0),
            weight: self.weight.map_or(old.weight, |it| it.0),
            max_gpus: self.max_gpus.map_or(old.max_gpus, |max| max.map(|it| it.0)),
            guaranteed_gpus: self.guaranteed_gpus.map_or(old.guaranteed_gpus, |it| it.0),
            idle_gpus: IdleGpuRule {
                warning: self.idle_gpu_warning.map_or(old.idle_gpus.warning, seconds),
                timeout: self.idle_gpu_timeout.map_or(old.idle_gpus.timeout, seconds),
            },
            open: self.open.unwrap_or(old.open),
            users: self.users.unwrap_or(old.users),
        }
    }
}

impl From<model::Queue> for Queue {
    fn from(queue: model::Queue) -> Queue {
        let model::Queue { priority, weight, max_gpus, guaranteed_gpus, idle_gpus, open, users } =
            queue;
        let idle_gpus = idle_gpus.warn_after().map(|_| json::to_value(&idle_gpus));
        Queue { priority, weight, max_gpus, guaranteed_gpus, idle_gpus, open, users }
    }
}

fn names() -> Array {
    let name =
        Object::builder().schema_type(Type::String).pattern(Some("^[a-z_][a-z0-9_.-]{0,31}$"));
    Array::builder().items(name).max_items(Some(1000)).build()
}

/// List queues and their limits.
#[utoipa::path(get, path = "/v1/queues", tag = "cluster", responses((status = 200, body = [Object]), Problem))]
pub(super) async fn queues(Caller(api): Caller, headers: HeaderMap) -> Result<Response, Problem> {
    let queues = api.queues(Consistency::Linearizable).await?;
    Ok(with_etag(&headers, &json::to_value(&queues)))
}

/// Create or update a queue.
#[utoipa::path(put, path = "/v1/queues/{name}", tag = "cluster",
    params(("name" = String, Path, description = "Queue name", pattern = "^[\\p{L}\\p{N}_.-]+$")), request_body = QueueChange,
    responses((status = 200, body = Queue), Problem))]
pub(super) async fn put_queue(
    Caller(api): Caller,
    Path(name): Path<String>,
    body: Result<Json<QueueChange>, JsonRejection>,
) -> Result<Json<Queue>, Problem> {
    let Json(change) = body?;
    let existing = api.queues(Consistency::Linearizable).await?;
    let existing = existing.into_iter().find(|view| view.name == name);
    let queue = change.apply_to(existing.map(|view| view.queue).unwrap_or_default());
    if let Some(conflict) = queue.idle_gpus.conflict() {
        return Err(Problem::new(ErrorKind::Conflict, conflict));
    }
    api.put_queue(name, queue.clone()).await?;
    Ok(Json(Queue::from(queue)))
}

/// Get the scheduling policy, user quotas and reservations.
#[utoipa::path(get, path = "/v1/policy", tag = "cluster", responses((status = 200, body = Object), Problem))]
pub(super) async fn policy(Caller(api): Caller) -> Result<Json<Value>, Problem> {
    let rules = api.rules(Consistency::Linearizable).await?;
    Ok(Json(json::to_value(&rules)))
}

/// Get a cluster summary.
#[utoipa::path(get, path = "/v1/status", tag = "cluster", responses((status = 200, body = Object), Problem))]
pub(super) async fn status(Caller(api): Caller, headers: HeaderMap) -> Result<Response, Problem> {
    let status = api.status(Consistency::Linearizable).await?;
    Ok(with_etag(&headers, &json::to_value(&status)))
}

/// Get the controllers, plus workers and active jobs in the format of DRIGS 0.1.
#[utoipa::path(get, path = "/v1/cluster", tag = "cluster", responses((status = 200, body = Object), Problem))]
pub(super) async fn show(Caller(api): Caller) -> Result<Json<Value>, Problem> {
    let mut cluster = json::to_value(&api.cluster().await?);
    let now = jiff::Timestamp::now();
    let millis = Timestamp(u64::try_from(now.as_millisecond()).unwrap_or_default());
    let views = api.workers(Consistency::Stale).await?;
    let gpus = api.gpus(Consistency::Stale).await?;
    let workers: BTreeMap<String, Worker> =
        views.into_iter().map(|it| (it.name.clone(), Worker::new(it, &gpus, millis))).collect();
    let filter = JobFilter { limit: MAX_ACTIVE, ..JobFilter::default() };
    let page = api.jobs(filter, Consistency::Stale).await?;
    let jobs: BTreeMap<String, Job> =
        page.jobs.into_iter().map(|it| (it.job_id.to_string(), Job::from(it))).collect();
    cluster["workers"] = json!(workers);
    cluster["active_jobs"] = json!(jobs);
    cluster["updated_at"] = json!(now.to_string());
    Ok(Json(cluster))
}
