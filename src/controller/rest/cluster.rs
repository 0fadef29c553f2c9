//! Routes for queues, the scheduling policy and cluster status.

use std::collections::BTreeSet;

use axum::{
    Json,
    extract::Path,
    http::{HeaderMap, StatusCode},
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
    extract::{Caller, Payload},
    number::Integer,
    responses::{Job, Worker},
};
use drigs_client::api::{Consistency, ErrorKind, JobFilter, Method, json};
use drigs_client::spec;
use drigs_core::model::{
    self, Collect as _, IdleGpuRule, Millis, QueueLimits, Timestamp, UserName, WorkerName,
    is_default,
};

/// Maximum number of jobs that the `/v1/cluster` response lists in its `active_jobs` field, which is kept for DRIGS 0.1 clients.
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
    /// The limits for the queue's jobs: `default_time`, `max_time`, `max_priority` and `workers`. Omitted if there are none.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Object>)]
    limits: Option<Value>,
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
    #[serde(default)]
    limits: LimitsChange,
}

/// Limits for a queue's jobs to change. Omitted fields keep their values.
#[derive(Clone, Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct LimitsChange {
    /// Time limit of jobs that set none, such as `4h`; `null` to use `max_time`.
    #[serde(default, deserialize_with = "present")]
    #[schema(value_type = Option<String>)]
    default_time: Option<Option<String>>,
    /// Longest time limit that a job may have, such as `2d`; `null` for no limit.
    #[serde(default, deserialize_with = "present")]
    #[schema(value_type = Option<String>)]
    max_time: Option<Option<String>>,
    /// Highest priority that a job may have; `null` for no limit.
    #[serde(default, deserialize_with = "present")]
    #[schema(minimum = 0, maximum = 1_000_000, value_type = Option<u32>)]
    max_priority: Option<Option<Integer>>,
    /// Names of the workers on which the queue's jobs may start; an empty list allows all workers.
    #[serde(default, deserialize_with = "present")]
    #[schema(value_type = Vec<String>, max_items = 1000)]
    workers: Option<BTreeSet<WorkerName>>,
}

impl LimitsChange {
    fn apply_to(self, old: &QueueLimits) -> Result<QueueLimits, Problem> {
        let time = |name, new: Option<Option<String>>, old| match new {
            None => Ok(old),
            Some(text) => text
                .filter(|text| text != "none")
                .map(|text| spec::time_limit(&text))
                .transpose()
                .map_err(|error| Problem::invalid(format!("{name}: {error}"))),
        };
        Ok(QueueLimits {
            default_time: time("default_time", self.default_time, old.default_time)?,
            max_time: time("max_time", self.max_time, old.max_time)?,
            max_priority: self.max_priority.map_or(old.max_priority, |max| max.map(|it| it.0)),
            workers: self.workers.unwrap_or_else(|| old.workers.clone()),
        })
    }
}

/// Deserializes an optional field so that an explicit `null` differs from an omitted field.
fn present<'de, D: Deserializer<'de>, T: Deserialize<'de>>(from: D) -> Result<Option<T>, D::Error> {
    T::deserialize(from).map(Some)
}

impl QueueChange {
    fn apply_to(self, old: model::Queue) -> Result<model::Queue, Problem> {
        let limits = self.limits.apply_to(old.limits())?;
        let seconds = |time: Option<Integer>| time.map(|it| Millis::from_secs(it.0.into()));
        Ok(model::Queue {
            // A request without limits also works below feature level 10.
            limits: (old.limits.is_some() || !is_default(&limits)).then_some(limits),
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
        })
    }
}

impl From<model::Queue> for Queue {
    fn from(queue: model::Queue) -> Queue {
        let model::Queue {
            priority,
            weight,
            max_gpus,
            guaranteed_gpus,
            idle_gpus,
            open,
            users,
            limits,
        } = queue;
        let limits =
            limits.filter(|limits| !is_default(limits)).map(|limits| json::to_value(&limits));
        let idle_gpus = idle_gpus.warn_after().map(|_| json::to_value(&idle_gpus));
        Queue { priority, weight, max_gpus, guaranteed_gpus, idle_gpus, open, users, limits }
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
    body: Payload,
) -> Result<Json<Queue>, Problem> {
    let Json::<QueueChange>(change) =
        body.read(&*api, Method::PutQueue, "change queues", &name).await??;
    let existing = api.queues(Consistency::Linearizable).await?;
    let existing = existing.into_iter().find(|view| view.name == name);
    let queue = change.apply_to(existing.map(|view| view.queue).unwrap_or_default())?;
    if let Some(conflict) = queue.idle_gpus.conflict() {
        return Err(Problem::new(ErrorKind::Conflict, conflict));
    }
    api.put_queue(name, queue.clone()).await?;
    Ok(Json(Queue::from(queue)))
}

/// Delete a queue that has no unfinished jobs.
#[utoipa::path(delete, path = "/v1/queues/{name}", tag = "cluster",
    params(("name" = String, Path, description = "Queue name", pattern = "^[\\p{L}\\p{N}_.-]+$")),
    responses((status = 204, description = "The queue was deleted"), Problem))]
pub(super) async fn delete_queue(
    Caller(api): Caller,
    Path(name): Path<String>,
) -> Result<StatusCode, Problem> {
    api.delete_queue(name).await?;
    Ok(StatusCode::NO_CONTENT)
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
    let workers =
        views.into_iter().map(|it| (it.name.clone(), Worker::new(it, &gpus, millis))).into_map();
    let filter = JobFilter { limit: MAX_ACTIVE, ..JobFilter::default() };
    let page = api.jobs(filter, Consistency::Stale).await?;
    let jobs = page.jobs.into_iter().map(|it| (it.job_id.to_string(), Job::from(it))).into_map();
    cluster["workers"] = json!(workers);
    cluster["active_jobs"] = json!(jobs);
    cluster["updated_at"] = json!(now.to_string());
    Ok(Json(cluster))
}
