//! Routes for datasets.

use axum::{
    Json,
    extract::{Path, State, rejection::PathRejection},
    http::{HeaderMap, StatusCode},
    response::Response,
};
use futures::{StreamExt as _, stream};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use utoipa_axum::{router::OpenApiRouter, routes};

use super::{
    AppState, Problem, artifacts,
    extract::{Caller, Params, Payload},
    files::Binary,
    secrets::OwnerQuery,
    submission,
};
use drigs_client::api::{
    Api, Consistency, ErrorKind, Method, SecretOwner, datasets, json::rfc3339,
};
use drigs_client::blob::{self, Placement, Source};
use drigs_client::spec;
use drigs_core::model::{self, DatasetRef, DatasetSource, NewDataset, ParseIdError};

/// A new version of a dataset. Give exactly one of `files_handle`, `from_job`, `command` and `worker_path`.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct DatasetRequest {
    #[schema(pattern = "^[a-z0-9][a-z0-9_-]{0,62}$")]
    name: String,
    /// The handle that `POST /v1/files` returned.
    files_handle: Option<String>,
    /// Artifacts of one of your jobs: `JOB[.TASK][:PATH]`.
    from_job: Option<String>,
    /// A shell command that fills the empty directory on a worker.
    command: Option<String>,
    /// A directory that workers already have.
    worker_path: Option<String>,
    /// Whether all users may use this version.
    #[serde(default)]
    shared: bool,
}

/// One version of a dataset.
#[derive(Serialize, ToSchema)]
struct Dataset {
    owner: String,
    name: String,
    version: u32,
    /// A description of where workers get the contents.
    source: String,
    shared: bool,
    #[schema(format = DateTime)]
    created_at: String,
}

pub(super) fn routes() -> OpenApiRouter<AppState> {
    let router = OpenApiRouter::new().routes(routes!(list_datasets, create_dataset));
    router.routes(routes!(delete_dataset)).routes(routes!(download_dataset))
}

/// List the versions of your datasets, and of those that others have shared.
#[utoipa::path(get, path = "/v1/datasets", tag = "datasets", params(OwnerQuery),
    responses((status = 200, body = [Dataset]), Problem))]
async fn list_datasets(
    State(app): State<AppState>,
    Caller(api): Caller,
    Params(query): Params<OwnerQuery>,
) -> Result<Json<Vec<Dataset>>, Problem> {
    let datasets = api.datasets(query.owner(&app)?, Consistency::Linearizable).await?;
    Ok(Json(datasets.into_iter().map(Dataset::from).collect()))
}

/// Create a dataset, or its next version.
#[utoipa::path(post, path = "/v1/datasets", tag = "datasets",
    params(OwnerQuery, ("Idempotency-Key" = Option<String>, Header, description = "A request that repeats this key returns the same version")),
    request_body = DatasetRequest, responses((status = 201, body = Dataset), Problem))]
async fn create_dataset(
    State(app): State<AppState>,
    Caller(api): Caller,
    Params(query): Params<OwnerQuery>,
    headers: HeaderMap,
    body: Payload,
) -> Result<(StatusCode, Json<Dataset>), Problem> {
    let read =
        body.read::<Json<DatasetRequest>>(&*api, Method::CreateDataset, "create datasets", "");
    let Json(DatasetRequest { name, files_handle, from_job, command, worker_path, shared }) =
        read.await??;
    let user = user(query, &*api, &app)?;
    let source = match (files_handle, from_job, command, worker_path) {
        (Some(handle), None, None, None) => {
            DatasetSource::Stored { tree: handle.parse().map_err(invalid)?, path: String::new() }
        }
        (None, Some(job), None, None) => {
            let input = spec::input(&job).map_err(Problem::invalid)?;
            let source = datasets::from_job(&*api, &input, &mut |_| ()).await?;
            datasets::foreign_job(&*api, input.job, &user.user).await.map_or(Ok(source), Err)?
        }
        (None, None, Some(command), None) => DatasetSource::Command(command),
        (None, None, None, Some(path)) => DatasetSource::Path(path),
        _ => {
            let detail =
                "give exactly one of `files_handle`, `from_job`, `command` and `worker_path`";
            return Err(Problem::invalid(detail));
        }
    };
    let new = NewDataset {
        name,
        source,
        shared,
        key: submission::key(&headers)?,
        contents: String::new(),
    };
    let created = api.create_dataset(user, new).await?;
    Ok((StatusCode::CREATED, Json(created.into())))
}

/// Delete one version of a dataset, or all versions.
#[utoipa::path(delete, path = "/v1/datasets/{name}", tag = "datasets",
    params(OwnerQuery, ("name" = String, Path, description = "NAME or NAME@VERSION", pattern = "^[a-z0-9][a-z0-9_-]{0,62}(@[1-9][0-9]{0,8})?$")),
    responses((status = 204, description = "The versions no longer exist"), Problem))]
async fn delete_dataset(
    State(app): State<AppState>,
    Caller(api): Caller,
    name: Result<Path<String>, PathRejection>,
    Params(query): Params<OwnerQuery>,
) -> Result<StatusCode, Problem> {
    api.authorize(model::Role::User, "delete datasets", "")?;
    let DatasetRef { owner, name, version } = name?.0.parse().map_err(invalid)?;
    if owner.is_some() {
        return Err(Problem::invalid("name the owner with the query parameter `user`"));
    }
    api.delete_dataset(query.owner(&app)?, name, version).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Download the files of a stored dataset as a tar archive.
#[utoipa::path(get, path = "/v1/datasets/{name}/download", tag = "datasets",
    params(OwnerQuery, ("name" = String, Path, description = "NAME or NAME@VERSION. For a shared dataset, start with its owner and %2F",
        pattern = "^([a-z][a-z0-9._-]{0,31}/)?[a-z0-9][a-z0-9_-]{0,62}(@[1-9][0-9]{0,8})?$")),
    responses((status = 200, description = "A tar archive of the dataset", content((Binary = "application/x-tar"))), Problem))]
async fn download_dataset(
    State(app): State<AppState>,
    Caller(api): Caller,
    name: Result<Path<String>, PathRejection>,
    Params(query): Params<OwnerQuery>,
) -> Result<Response, Problem> {
    api.allows(model::Role::User, "download datasets")?;
    let unknown = |error: ParseIdError| Problem::new(ErrorKind::NotFound, error.to_string());
    let wanted: DatasetRef = name?.0.parse().map_err(unknown)?;
    let user = user(query, &*api, &app)?;
    let (id, tree, path) = match datasets::open(&*api, &wanted, user, Consistency::Linearizable)
        .await
    {
        // The request is valid, but only workers have the files.
        Err(blob::Error::Refused(detail)) => return Err(Problem::new(ErrorKind::Conflict, detail)),
        opened => opened?,
    };
    let permit = app.transfer_permit()?;
    let source = Source::stored(&tree, tree.select(&path).await?, None);
    let file = path.file_name().unwrap_or_default().into();
    let placement = Placement { file, ..Placement::default() };
    let bytes = artifacts::archive(stream::iter([Ok(source)]).boxed(), placement, None);
    artifacts::respond(bytes, format!("{}.tar", id.name).as_bytes(), None, permit).await
}

/// Returns the user whose datasets the request means.
fn user(query: OwnerQuery, api: &dyn Api, app: &AppState) -> Result<SecretOwner, Problem> {
    let SecretOwner { user, explicit } = query.owner(app)?;
    Ok(SecretOwner { user: api.restricted_user().filter(|_| !explicit).unwrap_or(user), explicit })
}

fn invalid(error: ParseIdError) -> Problem {
    Problem::invalid(error.to_string())
}

impl From<model::Dataset> for Dataset {
    fn from(model::Dataset { id, source, shared, created_at }: model::Dataset) -> Dataset {
        Dataset {
            owner: id.owner.to_string(),
            name: id.name,
            version: id.version,
            source: source.to_string(),
            shared,
            created_at: rfc3339(created_at.0),
        }
    }
}
