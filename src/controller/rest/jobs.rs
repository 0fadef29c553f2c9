//! Routes that query and change jobs.

use std::{sync::Arc, time::Duration};

use axum::{
    Json,
    http::{HeaderMap, HeaderValue, header},
    response::{IntoResponse, Response},
};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::{IntoParams, ToSchema};

use super::{
    AppState, Problem,
    etag::with_etag,
    extract::{Caller, Params, Target, cursor, page_size, parse_time},
    responses::{Details, Job, Task},
};
use drigs_client::api::{
    ActRequest, Api, ApiError, Consistency, ErrorKind, GpuView, JobAction, JobDetail, JobFilter,
    JobView, MAX_PAGE_SIZE, TargetRef, TaskFilter, json, search,
};
use drigs_core::model::{Explanation, JobId, StateSet, TaskState};

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct ListQuery {
    /// Return only jobs with a task in one of these comma-separated states. `WAITING` is short for `PENDING,QUEUED,SCHEDULED`.
    /// `COMPLETED` matches only if all of the job's tasks have completed.
    #[param(
        pattern = "^((WAITING|PENDING|QUEUED|SCHEDULED|RUNNING|RECOVERING|COMPLETED|FAILED|CANCELLED)(,(WAITING|PENDING|QUEUED|SCHEDULED|RUNNING|RECOVERING|COMPLETED|FAILED|CANCELLED))*)?$"
    )]
    status: Option<String>,
    user: Option<String>,
    queue: Option<String>,
    /// Return only jobs whose name contains this text.
    name: Option<String>,
    /// Return only jobs whose name, command, project or sweep has each of these words, in any case. One request searches about
    /// 100,000 jobs, so a page that has a next one can be short or empty.
    search: Option<String>,
    /// Return only jobs that wait for this reason, such as `INFEASIBLE`. One request looks at 10,000 jobs, so a page that has a next
    /// one can be short or empty.
    #[param(pattern = "^[A-Z_]+$")]
    reason: Option<String>,
    /// Omit the jobs that finished before this time: a duration ago (`7d`), a date or a time.
    since: Option<String>,
    /// Omit finished jobs.
    #[serde(default)]
    active: bool,
    /// Maximum number of jobs per page.
    #[param(minimum = 1, maximum = 10_000, default = 100)]
    limit: Option<u32>,
    /// The `X-Next-Cursor` header of the previous page.
    #[param(pattern = "^[0-9]{1,18}$")]
    cursor: Option<String>,
    /// Include each job's `spec` and `allocation`. Long lists are faster without them.
    #[param(default = true)]
    spec: Option<bool>,
}

/// Maximum number of concurrent job detail lookups per request.
const CONCURRENCY: usize = 16;
/// Maximum `timeout` of a wait request, in seconds.
const MAX_WAIT_SECS: u64 = 60;

/// List jobs, newest first, with pagination.
#[utoipa::path(get, path = "/v1/jobs", tag = "jobs", params(ListQuery), responses(
    (status = 200, body = [Job], headers(
        ("X-Next-Cursor" = String, description = "Value of the `cursor` query parameter that fetches the next page; absent on the last page"),
        ("Link" = String, description = "Link to the next page (RFC 8288)"),
    )),
    Problem,
))]
pub(super) async fn list(
    Caller(api): Caller,
    Params(query): Params<ListQuery>,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let since = query.since.as_deref().map(|text| parse_time("since", text)).transpose()?;
    let limit = page_size(query.limit)?;
    let filter = JobFilter {
        ids: Vec::new(),
        states: states(query.status.as_deref())?,
        user: query.user.clone(),
        queue: query.queue.clone(),
        name: query.name.clone(),
        finished: !query.active && query.reason.is_none(),
        limit: if query.reason.is_some() { MAX_PAGE_SIZE } else { limit },
        before: query.cursor.as_deref().map(cursor).transpose()?,
        since: since.filter(|_| !query.active),
    };
    let mut page =
        search::jobs(&*api, filter, query.search.as_deref(), Consistency::Linearizable).await?;
    if let Some(reason) = &query.reason {
        if reason.is_empty() || !reason.bytes().all(|it| it.is_ascii_uppercase() || it == b'_') {
            return Err(Problem::invalid("`reason` must be a code such as INFEASIBLE"));
        }
        page.jobs.retain(|it| it.reason_code() == Some(reason));
        if page.jobs.len() > limit as usize {
            page.jobs.truncate(limit as usize);
            page.next = page.jobs.last().map(|it| it.job_id);
        }
    }
    let jobs = match query.spec.unwrap_or(true) {
        true => with_details(&api, page.jobs).await?,
        false => page.jobs.into_iter().map(Job::from).collect(),
    };
    let mut response = with_etag(&headers, &jobs);
    if let Some(next) = page.next {
        let link = format!("<{}>; rel=\"next\"", query.next_page(next));
        let headers = response.headers_mut();
        headers.insert("x-next-cursor", HeaderValue::from(next.0));
        headers.extend(HeaderValue::try_from(link).ok().map(|link| (header::LINK, link)));
    }
    Ok(response)
}

impl ListQuery {
    fn next_page(&self, next: JobId) -> String {
        let flag = |name: &'static str, is_set: bool| (name, is_set.then(|| String::from("true")));
        let params = [
            ("status", self.status.clone()),
            ("user", self.user.clone()),
            ("queue", self.queue.clone()),
            ("name", self.name.clone()),
            ("search", self.search.clone()),
            ("reason", self.reason.clone()),
            ("since", self.since.clone()),
            flag("active", self.active),
            ("limit", self.limit.map(|limit| limit.to_string())),
            ("spec", self.spec.map(|spec| spec.to_string())),
            ("cursor", Some(next.to_string())),
        ];
        let present = params.into_iter().filter_map(|(name, value)| Some((name, value?)));
        format!(
            "/v1/jobs?{}",
            serde_urlencoded::to_string(present.collect::<Vec<_>>()).unwrap_or_default()
        )
    }
}

fn states(text: Option<&str>) -> Result<Vec<TaskState>, Problem> {
    let words = text.unwrap_or_default().split(',').map(str::trim).filter(|it| !it.is_empty());
    let sets: Result<Vec<StateSet>, _> = words.map(str::parse).collect();
    let sets = sets.map_err(|error| Problem::invalid(format!("status: {error}")))?;
    Ok(sets.into_iter().flat_map(StateSet::iter).collect())
}

async fn with_details(api: &Arc<dyn Api>, views: Vec<JobView>) -> Result<Vec<Job>, ApiError> {
    let gpus = held_gpus(api, views.iter()).await?;
    let gpus = gpus.as_slice();
    let detailed = stream::iter(views).map(|view| async move {
        match look_up(api, view.job_id).await {
            Ok(detail) => Ok(Job::with_detail(view, &detail, gpus)),
            // The job was purged from the history after it was listed.
            Err(error) if error.kind == ErrorKind::NotFound => Ok(Job::from(view)),
            Err(error) => Err(error),
        }
    });
    detailed.buffered(CONCURRENCY).try_collect().await
}

/// Fetches a job's details from this controller's own state, and asks the leader only if the job is missing there. A stale read
/// is enough for a list: at worst it shows the spec from just before an update.
async fn look_up(api: &Arc<dyn Api>, id: JobId) -> Result<JobDetail, ApiError> {
    match api.job(id, Consistency::Stale).await {
        Err(error) if error.kind == ErrorKind::NotFound => {
            api.job(id, Consistency::Linearizable).await
        }
        reply => reply,
    }
}

/// Fetches the cluster's GPU list, to show allocated GPUs by name. Skips the request if none of the jobs holds a GPU.
async fn held_gpus(
    api: &Arc<dyn Api>,
    mut jobs: impl Iterator<Item = &JobView>,
) -> Result<Vec<GpuView>, ApiError> {
    match jobs.any(|job| job.gpus > 0 && !job.workers.is_empty()) {
        true => api.gpus(Consistency::Stale).await,
        false => Ok(Vec::new()),
    }
}

/// Get a job with the start of its task list; `/v1/jobs/{id}/tasks` lists all tasks.
#[utoipa::path(get, path = "/v1/jobs/{id}", tag = "jobs", params(("id" = String, Path, description = "Job ID")),
    responses((status = 200, body = Details), Problem))]
pub(super) async fn show(
    Caller(api): Caller,
    Target(target): Target,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let job = details(&api, target.job()).await?;
    Ok(with_etag(&headers, &job))
}

async fn details(api: &Arc<dyn Api>, id: JobId) -> Result<Details, ApiError> {
    let detail = api.job(id, Consistency::Linearizable).await?;
    let gpus = held_gpus(api, [&detail.job].into_iter()).await?;
    Ok(Details::new(detail, &gpus))
}

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct TasksQuery {
    /// Return only tasks in these comma-separated states.
    #[param(
        pattern = "^((WAITING|PENDING|QUEUED|SCHEDULED|RUNNING|RECOVERING|COMPLETED|FAILED|CANCELLED)(,(WAITING|PENDING|QUEUED|SCHEDULED|RUNNING|RECOVERING|COMPLETED|FAILED|CANCELLED))*)?$"
    )]
    status: Option<String>,
    #[param(minimum = 1, maximum = 10_000, default = 100)]
    limit: Option<u32>,
    /// Return only tasks with an index above this one.
    #[param(value_type = Option<u64>, maximum = 4_294_967_295_u64)]
    cursor: Option<u32>,
}

/// List a job's tasks in index order.
#[utoipa::path(get, path = "/v1/jobs/{id}/tasks", tag = "jobs",
    params(("id" = String, Path, description = "Job or task ID, such as 12 or 12.3"), TasksQuery),
    responses((status = 200, body = [Task], headers(
        ("X-Next-Cursor" = String, description = "Value of the `cursor` query parameter that fetches the next page; absent on the last page"),
    )), Problem))]
pub(super) async fn tasks(
    Caller(api): Caller,
    Target(target): Target,
    Params(query): Params<TasksQuery>,
) -> Result<Response, Problem> {
    let limit = page_size(query.limit)?;
    let index = match target {
        TargetRef::Job(_) => None,
        TargetRef::Task(task) => Some(task.index),
    };
    let states = states(query.status.as_deref())?;
    let filter = TaskFilter { job: target.job(), index, states, limit, after: query.cursor };
    let page = api.tasks(filter, Consistency::Linearizable).await?;
    let tasks: Vec<Task> = page.tasks.into_iter().map(Task::from).collect();
    let mut response = Json(tasks).into_response();
    if let Some(next) = page.next {
        response.headers_mut().insert("x-next-cursor", HeaderValue::from(next));
    }
    Ok(response)
}

/// Explain why a job is waiting or how it finished.
#[utoipa::path(get, path = "/v1/jobs/{id}/explain", tag = "jobs",
    params(("id" = String, Path, description = "Job or task ID, such as 12 or 12.3")),
    responses((status = 200, body = Object), Problem))]
pub(super) async fn explain(
    Caller(api): Caller,
    Target(target): Target,
) -> Result<Json<Value>, Problem> {
    let explanation = api.explain(target, Consistency::Linearizable).await?;
    Ok(Json(json::to_value(&explanation)))
}

/// A job's diagnostic report in the format of DRIGS 0.1.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct Diagnosis {
    job_id: String,
    job_name: String,
    status: String,
    /// Job health: 100 if running or completed, 50 if waiting, 0 if failed or cancelled.
    health_score: f64,
    findings: Vec<Finding>,
    #[schema(format = DateTime)]
    analyzed_at: String,
}

#[derive(Debug, Serialize, ToSchema)]
pub(super) struct Finding {
    /// What the finding is about: QUEUE for why the job is waiting, otherwise EXECUTION.
    category: &'static str,
    /// Severity of the finding: INFO, WARNING or ERROR.
    severity: &'static str,
    title: String,
    description: String,
    recommendation: Option<String>,
}

/// Explain a job in the diagnostic report format of DRIGS 0.1.
#[utoipa::path(get, path = "/v1/jobs/{id}/diagnose", tag = "jobs",
    params(("id" = String, Path, description = "Job or task ID, such as 12 or 12.3")),
    responses((status = 200, body = Diagnosis), Problem))]
pub(super) async fn diagnose(
    Caller(api): Caller,
    Target(target): Target,
) -> Result<Json<Diagnosis>, Problem> {
    let job = api.job(target.job(), Consistency::Linearizable).await?.job;
    let explanation = api.explain(target, Consistency::Linearizable).await?;
    Ok(Json(Diagnosis {
        job_id: job.job_id.to_string(),
        job_name: job.name,
        status: explanation.state.to_string(),
        health_score: health(explanation.state),
        findings: vec![finding(explanation)],
        analyzed_at: jiff::Timestamp::now().to_string(),
    }))
}

fn health(state: TaskState) -> f64 {
    match state {
        TaskState::Scheduled | TaskState::Running | TaskState::Completed => 100.0,
        TaskState::Pending | TaskState::Queued | TaskState::Recovering => 50.0,
        TaskState::Failed | TaskState::Cancelled => 0.0,
    }
}

fn finding(explanation: Explanation) -> Finding {
    let waits = explanation.reason.map(|reason| reason.to_string());
    let ended = explanation.ended.map(|reason| reason.to_string());
    let mut lines = explanation.lines.into_iter();
    let title = lines.next().unwrap_or_else(|| explanation.state.to_string());
    let rest: Vec<String> = lines.collect();
    Finding {
        category: if waits.is_some() { "QUEUE" } else { "EXECUTION" },
        severity: match explanation.state {
            TaskState::Failed => "ERROR",
            TaskState::Recovering => "WARNING",
            TaskState::Pending
            | TaskState::Queued
            | TaskState::Scheduled
            | TaskState::Running
            | TaskState::Completed
            | TaskState::Cancelled => "INFO",
        },
        title,
        description: waits.or(ended).unwrap_or_default(),
        recommendation: (!rest.is_empty()).then(|| rest.join("\n")),
    }
}

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct WaitQuery {
    /// Maximum time to wait, in seconds.
    #[param(minimum = 1, maximum = 60, default = 30)]
    timeout: Option<u64>,
}

/// Wait for a job to finish. After `timeout`, returns the job's current state.
#[utoipa::path(get, path = "/v1/jobs/{id}/wait", tag = "jobs",
    params(("id" = String, Path, description = "Job ID"), WaitQuery),
    responses((status = 200, body = Job), Problem))]
pub(super) async fn wait(
    Caller(api): Caller,
    Target(target): Target,
    Params(query): Params<WaitQuery>,
) -> Result<Json<Job>, Problem> {
    let timeout = query.timeout.unwrap_or(30);
    if !(1..=MAX_WAIT_SECS).contains(&timeout) {
        let detail = format!("`timeout={timeout}` is out of range: 1 to {MAX_WAIT_SECS} seconds");
        return Err(Problem::invalid(detail));
    }
    let id = target.job();
    let reply = api.wait(vec![id], Duration::from_secs(timeout)).await?;
    let job = reply.jobs.into_iter().next();
    let job = job.ok_or_else(|| Problem::new(ErrorKind::NotFound, format!("no job {id}")))?;
    Ok(Json(Job::from(job)))
}

/// The result of a job action.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Done)]
pub(super) struct ActionResult {
    pub job_id: String,
    /// Job state after the action. A cancelled job is reported as CANCELLED even while it is still stopping.
    pub status: String,
    pub message: String,
    /// Warnings for the user, for example that no worker could ever run the updated job. Omitted if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub warnings: Vec<String>,
}

impl ActionResult {
    /// Builds the response to a job action, without warnings. `word` says what happened to the job, such as `held`.
    pub fn new(target: TargetRef, status: TaskState, word: &str) -> ActionResult {
        let message = format!("Job {target} is {word}.");
        ActionResult {
            job_id: target.to_string(),
            status: status.to_string(),
            message,
            warnings: Vec::new(),
        }
    }
}

macro_rules! action {
    ($(#[$doc:meta])* $name:ident, $path:literal, $action:expr, $word:literal) => {
        $(#[$doc])*
        #[utoipa::path(post, path = $path, tag = "jobs",
            params(("id" = String, Path, description = "Job or task ID, such as 12 or 12.3")),
            responses((status = 200, body = ActionResult), Problem))]
        pub(super) async fn $name(
            app: axum::extract::State<AppState>,
            caller: Caller,
            target: Target,
        ) -> Result<Json<ActionResult>, Problem> {
            act(&app, caller, target, $action, $word).await
        }
    };
}

action!(
    /// Cancel a job or task.
    cancel, "/v1/jobs/{id}/cancel", JobAction::Cancel, "cancelled"
);
action!(
    /// Hold a job: prevent its waiting tasks from starting.
    hold, "/v1/jobs/{id}/hold", JobAction::Hold, "held"
);
action!(
    /// Release a held job.
    release, "/v1/jobs/{id}/release", JobAction::Release, "released"
);

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct RequeueQuery {
    /// Requeue only the tasks in these comma-separated states, such as `FAILED`.
    #[param(
        pattern = "^(WAITING|PENDING|QUEUED|SCHEDULED|RUNNING|RECOVERING|COMPLETED|FAILED|CANCELLED)(,(WAITING|PENDING|QUEUED|SCHEDULED|RUNNING|RECOVERING|COMPLETED|FAILED|CANCELLED))*$"
    )]
    status: Option<String>,
}

/// Requeue a job or task. Running tasks are stopped first.
#[utoipa::path(post, path = "/v1/jobs/{id}/requeue", tag = "jobs",
    params(("id" = String, Path, description = "Job or task ID, such as 12 or 12.3"), RequeueQuery),
    responses((status = 200, body = ActionResult), Problem))]
pub(super) async fn requeue(
    app: axum::extract::State<AppState>,
    caller: Caller,
    target: Target,
    Params(query): Params<RequeueQuery>,
) -> Result<Json<ActionResult>, Problem> {
    let action = match (&query.status, states(query.status.as_deref())?) {
        (None, _) => JobAction::Requeue,
        (Some(_), states) if states.is_empty() => {
            return Err(Problem::invalid(
                "the query parameter `status` is empty; name a task state, or omit the parameter to requeue all tasks",
            ));
        }
        (Some(_), states) => JobAction::RequeueInStates(states.into()),
    };
    act(&app, caller, target, action, "requeued").await
}

pub(super) async fn act(
    app: &AppState,
    Caller(api): Caller,
    Target(target): Target,
    action: JobAction,
    word: &str,
) -> Result<Json<ActionResult>, Problem> {
    // Send no idempotency key: the controller adds one if the cluster is new enough to deduplicate job actions.
    let by = app.entrance.default_user();
    api.act_once(ActRequest { target, action, by, key: None }).await?;
    let job = api.job(target.job(), Consistency::Linearizable).await?.job;
    let status = match action {
        JobAction::Cancel => TaskState::Cancelled,
        JobAction::CancelInStates(_)
        | JobAction::Hold
        | JobAction::Release
        | JobAction::Requeue
        | JobAction::RequeueInStates(_)
        | JobAction::SetPriority(_) => job.status,
    };
    Ok(Json(ActionResult::new(target, status, word)))
}
