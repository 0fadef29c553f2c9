//! `PATCH /v1/jobs/{id}`: changes the settings of an unfinished job.

use axum::{Json, extract::State};
use jiff::tz::TimeZone;
use serde::Deserialize;
use utoipa::ToSchema;

use super::{
    AppState, Problem,
    extract::{Caller, Payload, Target},
    jobs::{ActionResult, act},
    number::Integer,
    responses::now,
};
use drigs_client::api::{Consistency, JobAction, Method, TargetRef, UpdateRequest, new_key};
use drigs_client::spec::{SubmitContext, Syntax, UpdateDraft};
use drigs_core::model::{JobSpec, JobUpdate};

/// New settings of a job, with the values of a job file. Omitted settings are kept. `time_limit`, `priority`, `max_running`,
/// `exclude` and `resumable` can change while the job runs; the others only while none of its tasks is placed on a worker.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Change {
    /// Job priority; higher runs first.
    #[schema(minimum = 0, maximum = 1_000_000, value_type = Option<u32>)]
    priority: Option<Integer>,
    /// Time limit, counted from the start of each attempt, such as `4h`; `none` for no limit.
    time_limit: Option<Scalar>,
    /// Maximum number of array tasks that run at once; `none` for no limit.
    max_running: Option<Scalar>,
    /// Workers on which no further task may start.
    exclude: Option<List>,
    /// `true` makes a job with an upload resumable. That cannot be undone.
    resumable: Option<bool>,
    /// The log with the results. With `results_patterns`, it replaces the job's source, also after the job has ended.
    results: Option<String>,
    /// Regular expressions whose named groups are results, in `results` or else in the output.
    results_patterns: Option<Vec<String>>,
    queue: Option<String>,
    /// Dependencies that replace the current ones, such as `afterok:12`.
    depends_on: Option<List>,
    /// Earliest start time: `now`, `now+1h`, or a time in UTC.
    begin: Option<String>,
    /// CPUs per node.
    cpus: Option<Scalar>,
    /// Memory per node, such as `16G`.
    memory: Option<Scalar>,
    /// Total GPUs, with optional model and VRAM: `2`, `a100:2` or `A100:80GB:2`.
    gpus: Option<Scalar>,
    gpus_per_node: Option<Scalar>,
    /// Minimum VRAM per GPU; with GPU sharing, the VRAM to allocate.
    gpu_memory: Option<Scalar>,
    gpu_sharing: Option<bool>,
    min_compute_capability: Option<String>,
    /// Number of nodes, or `any`.
    nodes: Option<Scalar>,
}

/// A number or a text.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(untagged, expecting = "expected a number or a string")]
pub(super) enum Scalar {
    Number(f64),
    Text(String),
}

/// A list of texts, or one comma-separated text.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(untagged, expecting = "expected a string or a list of strings")]
pub(super) enum List {
    Items(Vec<String>),
    Text(String),
}

impl From<Change> for UpdateDraft {
    fn from(change: Change) -> UpdateDraft {
        let scalar = |value| match value {
            Scalar::Number(number) => number.to_string(),
            Scalar::Text(text) => text,
        };
        let list = |value| match value {
            List::Items(items) if items.is_empty() => String::from("none"),
            List::Items(items) => items.join(","),
            List::Text(text) => text,
        };
        UpdateDraft {
            time_limit: change.time_limit.map(scalar),
            priority: change.priority.map(|it| it.0),
            max_running: change.max_running.map(scalar),
            array: None,
            artifacts: Vec::new(),
            resumable: change.resumable == Some(true),
            results: change.results,
            results_patterns: change.results_patterns.unwrap_or_default(),
            exclude: change.exclude.map(list),
            queue: change.queue,
            dependencies: change.depends_on.map(list),
            begin: change.begin,
            cpus: change.cpus.map(scalar),
            memory: change.memory.map(scalar),
            gpus: change.gpus.map(scalar),
            gpus_per_node: change.gpus_per_node.map(scalar),
            gpu_memory: change.gpu_memory.map(scalar),
            gpu_sharing: change.gpu_sharing,
            min_compute_capability: change.min_compute_capability,
            nodes: change.nodes.map(scalar),
        }
    }
}

/// Change the settings of an unfinished job. Either all of them change, or none.
#[utoipa::path(patch, path = "/v1/jobs/{id}", tag = "jobs",
    params(("id" = String, Path, description = "Job ID")), request_body = Change,
    responses((status = 200, body = ActionResult), Problem))]
pub(super) async fn change(
    app: State<AppState>,
    Caller(api): Caller,
    Target(target): Target,
    body: Payload,
) -> Result<Json<ActionResult>, Problem> {
    let Json::<Change>(change) =
        body.read(&*api, Method::UpdateJob, "update jobs", &target.to_string()).await??;
    if change.resumable == Some(false) {
        return Err(Problem::invalid(
            "resumable: can only be set to true; to run without snapshots, submit the job again",
        ));
    }
    let context = SubmitContext { now: now(), time_zone: TimeZone::UTC, directory: None };
    let update = UpdateDraft::from(change).finish(&context, Syntax::Keys);
    let update = update.map_err(|error| Problem::invalid(error.to_string()))?;
    if let Some(priority) = update.priority.filter(|priority| *priority > JobSpec::MAX_PRIORITY) {
        return Err(Problem::invalid(format!("priority {priority} is out of range: 0 to 1000000")));
    }
    // A change of the priority alone has its own action and event.
    if let Some(priority) = update.priority
        && update == (JobUpdate { priority: Some(priority), ..JobUpdate::default() })
    {
        return act(&app, Caller(api), Target(target), JobAction::SetPriority(priority), "changed")
            .await;
    }
    let TargetRef::Job(job) = target else {
        return Err(Problem::invalid(format!(
            "only whole jobs can be updated, not individual tasks; send the request to /v1/jobs/{}",
            target.job()
        )));
    };
    let by = app.entrance.default_user();
    let updated = api.update_job(UpdateRequest { job, update, by, key: new_key() }).await?;
    let status = api.job(job, Consistency::Linearizable).await?.job.status;
    Ok(Json(ActionResult {
        warnings: updated.warnings,
        ..ActionResult::new(target, status, "changed")
    }))
}
