//! The routes that submit jobs: a new one, several, or an earlier one again.

use axum::{
    Json,
    body::Bytes,
    extract::State,
    http::{HeaderMap, StatusCode},
};
use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use utoipa::{IntoParams, ToSchema};

use super::{
    AppState, Problem,
    extract::{Caller, Params, Payload, Target, parse_user},
    job_file::JobFile,
    project,
    responses::now,
};
use drigs_client::api::{Api, Consistency, Method, SubmitRequest, Submitted, new_key};
use drigs_client::spec::{self, Draft, InputError, SubmitContext};
use drigs_core::model::{IdempotencyKey, JobSpec, TaskState, UserName, text};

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

/// The request body for submitting several jobs.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Batch {
    #[schema(max_items = 500)]
    jobs: Vec<BatchJob>,
}

#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct BatchJob {
    #[schema(value_type = JobFile)]
    spec: Box<RawValue>,
    /// As the header `Idempotency-Key` of a single submission. Without it, repeating the request submits the job again.
    idempotency_key: Option<String>,
}

#[derive(Debug, Serialize, ToSchema)]
pub(super) struct BatchOutcomes {
    /// One for each job, in the order of the request.
    jobs: Vec<BatchOutcome>,
}

#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub(super) enum BatchOutcome {
    Accepted(Accepted),
    Rejected(Problem),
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
    let (draft, warning) =
        project::complete(&app, &*api, &query.owner(&app)?, read(&body)?).await?;
    let spec = draft.finish(&context()).map_err(invalid)?;
    let (code, mut accepted) = send(&app, &*api, query, &headers, spec).await?;
    accepted.warnings.extend(warning);
    Ok((code, accepted))
}

/// Submit up to 500 jobs in order.
///
/// Each job is accepted or rejected by itself. If the request fails, some jobs may exist; repeat it with the same idempotency keys.
#[utoipa::path(post, path = "/v1/batches", tag = "jobs", params(SubmitQuery), request_body = Batch,
    responses((status = 200, body = BatchOutcomes), Problem))]
pub(super) async fn submit_batch(
    State(app): State<AppState>,
    Caller(api): Caller,
    Params(query): Params<SubmitQuery>,
    headers: HeaderMap,
    body: Payload,
) -> Result<Json<BatchOutcomes>, Problem> {
    let body: Bytes = body.read(&*api, Method::SubmitBatch, SubmitRequest::ACTION, "").await??;
    if body.len() > JobSpec::MAX_SIZE {
        return Err(Problem::invalid("the batch is larger than the limit of 1 MiB; split it"));
    }
    if headers.contains_key(KEY) {
        let detail = "a batch takes no Idempotency-Key header; give each job an `idempotency_key`";
        return Err(Problem::invalid(detail));
    }
    let Batch { jobs } = serde_json::from_slice(&body)
        .map_err(|error| Problem::invalid(format!("the body is not a batch of jobs: {error}")))?;
    SubmitRequest::check_batch(jobs.len())?;
    let owner = query.owner(&app)?;
    let (mut requests, mut parsed) = (Vec::new(), Vec::new());
    for BatchJob { spec, idempotency_key } in jobs {
        let parse = async {
            let key = idempotency_key.as_deref().map_or_else(|| Ok(new_key()), parse_key)?;
            let draft = spec::read_file("spec", spec.get()).map_err(invalid)?;
            let (draft, warning) = project::complete(&app, &*api, &owner, draft).await?;
            Ok::<_, Problem>((draft.finish(&context()).map_err(invalid)?, key, warning))
        };
        parsed.push(match parse.await {
            Err(problem) if problem.is_transient() => return Err(problem),
            Err(problem) => Err(problem),
            Ok((spec, key, warning)) => {
                let status = first_status(&spec);
                requests.push(query.request(owner.clone(), spec, key));
                Ok((status, warning))
            }
        });
        tokio::task::yield_now().await;
    }
    let mut answers = api.submit_batch(requests).await?.into_iter();
    let outcomes = parsed.into_iter().filter_map(|parsed| match parsed {
        Err(problem) => Some(BatchOutcome::Rejected(problem)),
        Ok((status, warning)) => answers.next().map(|answer| match answer {
            Ok(mut submitted) => {
                submitted.warnings.extend(warning);
                BatchOutcome::Accepted(Accepted::new(submitted, status))
            }
            Err(error) => BatchOutcome::Rejected(error.into()),
        }),
    });
    Ok(Json(BatchOutcomes { jobs: outcomes.collect() }))
}

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct RerunQuery {
    /// Continue from the original's output files and checkpoint, once it has ended.
    #[serde(default)]
    resume: bool,
    /// With `resume`, start now from the original's present snapshot.
    #[serde(default)]
    from_snapshot: bool,
    /// With `resume`, the attempt to continue, if several have left output files.
    attempt: Option<u32>,
    /// With `resume`, use the uploaded version of a file that the original has changed too.
    #[serde(default)]
    prefer_upload: bool,
}

/// Submit one of your jobs again, or one of its tasks, with the same files, versions and settings.
///
/// The body is a job file with the settings to change; `{}` changes nothing.
#[utoipa::path(post, path = "/v1/jobs/{id}/rerun", tag = "jobs",
    params(("id" = String, Path, description = "Job or task ID, such as 12 or 12.3"), SubmitQuery, RerunQuery,
        ("Idempotency-Key" = Option<String>, Header, description = "As for a submission")),
    request_body(content((Object = "application/json"), (String = "application/yaml"))),
    responses((status = 201, body = Accepted), (status = 200, body = Accepted, description = "A dry run"), Problem))]
pub(super) async fn rerun(
    State(app): State<AppState>,
    Caller(api): Caller,
    Target(target): Target,
    Params(mut query): Params<SubmitQuery>,
    Params(RerunQuery { resume, from_snapshot, attempt, prefer_upload }): Params<RerunQuery>,
    headers: HeaderMap,
    body: Payload,
) -> Result<(StatusCode, Json<Accepted>), Problem> {
    let body: Bytes = body.read(&*api, Method::Submit, SubmitRequest::ACTION, "").await??;
    if from_snapshot && !resume {
        return Err(Problem::invalid("`from_snapshot` requires `resume`"));
    }
    let mut changes = read(&body)?;
    let original = api.job(target.job(), Consistency::Linearizable).await?;
    let rerun = spec::Rerun { original: &original.spec, task: target.index() };
    query.user.get_or_insert_with(|| original.job.user.to_string());
    let has_new_files = changes.remote.files.is_some();
    let stored =
        spec::Checkpoints::list(&*api, target.job(), rerun, resume, Consistency::Linearizable)
            .await?;
    let separated = rerun.separate_checkpoints(&mut changes, key(&headers)?);
    let mut warnings = Vec::from_iter(stored.unused().or(separated).filter(|_| !resume));
    let mut draft = rerun.draft(changes).map_err(invalid)?;
    if has_new_files {
        let (completed, warning) =
            project::complete(&app, &*api, &query.owner(&app)?, draft).await?;
        draft = completed;
        warnings.extend(warning);
    }
    let mut spec = draft.finish(&context()).map_err(invalid)?;
    rerun.complete(&mut spec).map_err(invalid)?;
    rerun.keep_packages(target.job(), &mut spec);
    if resume {
        let choices = drigs_core::model::ResumeOutput {
            attempt,
            prefers_upload: prefer_upload,
            from_snapshot,
        };
        warnings.extend(stored.resume(rerun, choices, &mut spec)?);
    }
    if let Some(path) = rerun.script_path(&spec)
        && (has_new_files || !spec.has_files())
    {
        let text = project::read_script(&*api, query.owner(&app)?, &spec, &path).await?;
        warnings.extend(spec::Rerun::renew_script(&mut spec, text).map_err(invalid)?);
    }
    let (code, mut accepted) = send(&app, &*api, query, &headers, spec).await?;
    accepted.warnings.extend(warnings);
    Ok((code, accepted))
}

async fn send(
    app: &AppState,
    api: &dyn Api,
    query: SubmitQuery,
    headers: &HeaderMap,
    spec: JobSpec,
) -> Result<(StatusCode, Json<Accepted>), Problem> {
    let status = first_status(&spec);
    let submitted = api.submit(query.request(query.owner(app)?, spec, key(headers)?)).await?;
    let code = if submitted.job_id.is_some() { StatusCode::CREATED } else { StatusCode::OK };
    Ok((code, Json(Accepted::new(submitted, status))))
}

fn first_status(spec: &JobSpec) -> TaskState {
    let held = spec.held || spec.begin.is_some() || spec.dependency_texts().next().is_some();
    if held { TaskState::Pending } else { TaskState::Queued }
}

impl Accepted {
    fn new(Submitted { job_id, tasks, warnings, .. }: Submitted, status: TaskState) -> Accepted {
        let message = match job_id {
            Some(job) => format!("Job {job} submitted successfully."),
            None => String::from("The job would be accepted."),
        };
        let job_id = job_id.map(|job| job.to_string());
        Accepted { job_id, status: status.to_string(), message, tasks, warnings }
    }
}

impl SubmitQuery {
    fn request(&self, user: UserName, spec: JobSpec, key: IdempotencyKey) -> SubmitRequest {
        let SubmitQuery { strict, dry_run, .. } = *self;
        SubmitRequest { spec, user_is_meant: self.user.is_some(), user, key, strict, dry_run }
    }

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

pub(super) fn key(headers: &HeaderMap) -> Result<IdempotencyKey, Problem> {
    let Some(key) = headers.get(KEY) else { return Ok(new_key()) };
    parse_key(key.to_str().unwrap_or_default())
}

fn parse_key(key: &str) -> Result<IdempotencyKey, Problem> {
    let is_visible = key.bytes().all(|it| it == b'\t' || (b' '..=b'~').contains(&it));
    if !(1..=MAX_KEY_LEN).contains(&key.len()) || !is_visible {
        let detail = format!("Idempotency-Key must be 1 to {MAX_KEY_LEN} ASCII characters");
        return Err(Problem::invalid(detail));
    }
    Ok(IdempotencyKey::new(key))
}
