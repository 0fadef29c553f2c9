//! The routes that submit a job: a new one, or an earlier one again.

use axum::{
    Json,
    body::Bytes,
    extract::State,
    http::{HeaderMap, StatusCode},
};
use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::{
    AppState, Problem,
    extract::{Caller, Params, Payload, Target},
    job_file::JobFile,
    project,
    responses::now,
};
use drigs_client::api::{Api, Consistency, Method, SubmitRequest, new_key};
use drigs_client::spec::{self, Draft, InputError, SubmitContext};
use drigs_core::model::{IdempotencyKey, JobSpec, TaskState, UserName, check_user, text};

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct SubmitQuery {
    /// Validate the job without submitting it.
    #[serde(default)]
    dry_run: bool,
    /// Reject the job if no current worker could ever run it.
    #[serde(default)]
    strict: bool,
    /// Owner of the job. Only admins can submit as another user.
    #[param(pattern = "^[a-z_][a-z0-9_.-]{0,31}$")]
    user: Option<String>,
    /// Owner of the job if neither `user` nor the token names one.
    #[param(pattern = "^[a-z_][a-z0-9_.-]{0,31}$")]
    default_user: Option<String>,
}

/// The request body for submitting a job. A bare job file, without this wrapper, is also accepted.
#[derive(Debug, ToSchema)]
#[expect(dead_code, reason = "only the OpenAPI schema of the input of `spec::read_request`")]
pub(super) struct Submission {
    /// Job name; overrides the name in `spec`.
    name: Option<String>,
    spec: JobFile,
    #[schema(minimum = 0, maximum = 1_000_000)]
    priority: Option<u32>,
}

#[derive(Debug, Serialize, ToSchema)]
pub(super) struct Accepted {
    /// ID of the new job; `null` for a dry run.
    job_id: Option<String>,
    status: String,
    message: String,
    tasks: u64,
    /// Warnings for the user, for example that no worker could ever run the job.
    warnings: Vec<String>,
}

/// Header with the idempotency key. Repeating a key within a day returns the same job.
const KEY: &str = "idempotency-key";
const MAX_KEY_LEN: usize = 128;

/// Submit a job, as JSON or YAML.
#[utoipa::path(post, path = "/v1/jobs", tag = "jobs",
    params(SubmitQuery, ("Idempotency-Key" = Option<String>, Header, description = "A request that repeats this key within a day returns the original job instead of submitting another")),
    request_body(content((Submission = "application/json"), (String = "application/yaml"))),
    responses((status = 201, body = Accepted), (status = 200, body = Accepted, description = "A dry run"), Problem))]
pub(super) async fn submit(
    State(app): State<AppState>,
    Caller(api): Caller,
    Params(query): Params<SubmitQuery>,
    headers: HeaderMap,
    body: Payload,
) -> Result<(StatusCode, Json<Accepted>), Problem> {
    let body: Bytes = body.read(&*api, Method::Submit, SubmitRequest::ACTION, "").await??;
    let draft = project::complete(&app, &*api, &query.owner(&app)?, read(&body)?).await?;
    let spec = draft.finish(&context()).map_err(invalid)?;
    send(&app, &*api, query, &headers, spec).await
}

/// Submit one of your jobs again, or one of its tasks, with the same files, versions and settings.
///
/// The body is a job file with the settings to change; `{}` changes nothing.
#[utoipa::path(post, path = "/v1/jobs/{id}/rerun", tag = "jobs",
    params(("id" = String, Path, description = "Job or task ID, such as 12 or 12.3"), SubmitQuery,
        ("Idempotency-Key" = Option<String>, Header, description = "As for a submission")),
    request_body(content((Object = "application/json"), (String = "application/yaml"))),
    responses((status = 201, body = Accepted), (status = 200, body = Accepted, description = "A dry run"), Problem))]
pub(super) async fn rerun(
    State(app): State<AppState>,
    Caller(api): Caller,
    Target(target): Target,
    Params(mut query): Params<SubmitQuery>,
    headers: HeaderMap,
    body: Payload,
) -> Result<(StatusCode, Json<Accepted>), Problem> {
    let body: Bytes = body.read(&*api, Method::Submit, SubmitRequest::ACTION, "").await??;
    let changes = read(&body)?;
    let original = api.job(target.job(), Consistency::Linearizable).await?;
    let rerun = spec::Rerun { original: &original.spec, task: target.index() };
    query.user.get_or_insert_with(|| original.job.user.to_string());
    let has_new_files = changes.remote.files.is_some();
    let mut draft = rerun.draft(changes).map_err(invalid)?;
    if has_new_files {
        draft = project::complete(&app, &*api, &query.owner(&app)?, draft).await?;
    }
    let mut spec = draft.finish(&context()).map_err(invalid)?;
    rerun.complete(&mut spec).map_err(invalid)?;
    send(&app, &*api, query, &headers, spec).await
}

async fn send(
    app: &AppState,
    api: &dyn Api,
    query: SubmitQuery,
    headers: &HeaderMap,
    spec: JobSpec,
) -> Result<(StatusCode, Json<Accepted>), Problem> {
    let held = spec.held || spec.begin.is_some() || spec.dependency_texts().next().is_some();
    let request = SubmitRequest {
        spec,
        user_is_meant: query.user.is_some(),
        user: query.owner(app)?,
        key: key(headers)?,
        strict: query.strict,
        dry_run: query.dry_run,
    };
    let submitted = api.submit(request).await?;
    let status = if held { TaskState::Pending } else { TaskState::Queued };
    let (code, message) = match submitted.job_id {
        Some(job) => (StatusCode::CREATED, format!("Job {job} submitted successfully.")),
        None => (StatusCode::OK, String::from("The job would be accepted.")),
    };
    Ok((
        code,
        Json(Accepted {
            job_id: submitted.job_id.map(|job| job.to_string()),
            status: status.to_string(),
            message,
            tasks: submitted.tasks,
            warnings: submitted.warnings,
        }),
    ))
}

impl SubmitQuery {
    fn owner(&self, app: &AppState) -> Result<UserName, Problem> {
        let explicit = self.user.as_deref().map(parse_user).transpose()?;
        let default = self.default_user.as_deref().map(parse_user).transpose()?;
        Ok(explicit.or(default).unwrap_or_else(|| app.entrance.default_user()))
    }
}

fn read(body: &[u8]) -> Result<Draft, Problem> {
    let text = text::decode(body).map_err(|error| Problem::invalid(format!("the body {error}")))?;
    spec::read_request("body", &text).map_err(invalid)
}

fn context() -> SubmitContext {
    SubmitContext { now: now(), time_zone: TimeZone::UTC, directory: None }
}

fn invalid(error: InputError) -> Problem {
    Problem::invalid(error.to_string())
}

pub(super) fn parse_user(user: &str) -> Result<UserName, Problem> {
    match check_user(user) {
        Ok(()) => Ok(UserName::new(user)),
        Err(error) => Err(Problem::invalid(format!("user: {}", error.message))),
    }
}

pub(super) fn key(headers: &HeaderMap) -> Result<IdempotencyKey, Problem> {
    let Some(key) = headers.get(KEY) else { return Ok(new_key()) };
    let fits = |key: &&str| (1..=MAX_KEY_LEN).contains(&key.len());
    key.to_str().ok().filter(fits).map(IdempotencyKey::new).ok_or_else(|| {
        let detail = format!("Idempotency-Key must be 1 to {MAX_KEY_LEN} ASCII characters");
        Problem::invalid(detail)
    })
}
