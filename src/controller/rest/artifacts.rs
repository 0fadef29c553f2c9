//! Lists and downloads a job's artifacts, and the copy of its checkpoint that the cluster stores.

use std::{
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
};

use axum::{
    Json,
    body::{Body, Bytes},
    extract::State,
    http::header,
    response::{IntoResponse as _, Response},
};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream, stream::BoxStream};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::{
    AppState, Problem,
    extract::{Caller, Params, Target, page_size},
    files::Binary,
};
use drigs_client::api::{Api, Consistency, TargetRef, json::rfc3339};
use drigs_client::blob::{
    self, Artifact, Placement, Sources, StoredFiles, StoredFilter, TarWriter,
};
use drigs_core::model::BlobKind;

pub(super) const OCTET_STREAM: &str = "application/octet-stream";
pub(super) const TAR: &str = "application/x-tar";
/// Maximum total bytes of paths and symbolic link targets in one page of a file listing. A page that reaches it ends early.
const MAX_PAGE_NAME_BYTES: usize = 1 << 20;

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct SelectQuery {
    /// A file or directory. Default: everything.
    path: Option<String>,
    /// Whether to read the artifacts (the default), the synced checkpoint, or the code that was submitted.
    #[param(inline)]
    kind: Option<Kind>,
    /// One task of an array. Default: all.
    task: Option<u32>,
    /// Default: the latest attempt that stored something.
    attempt: Option<u32>,
    /// One node of a multi-node job, counted from 0. Default: all.
    node: Option<u32>,
}

#[derive(Clone, Copy, Debug, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum Kind {
    Artifacts,
    Checkpoint,
    Code,
}

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct PageQuery {
    /// Maximum number of entries. Default: 100.
    #[param(minimum = 1, maximum = 10_000)]
    limit: Option<u32>,
    /// The previous page's `next_offset`.
    offset: Option<u32>,
}

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct FormatQuery {
    /// Return an archive even for a single file.
    #[param(inline)]
    format: Option<Format>,
}

#[derive(Clone, Copy, Debug, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum Format {
    Tar,
}

#[derive(Debug, Serialize, ToSchema)]
pub(super) struct ArtifactPage {
    artifacts: Vec<Artifact>,
    /// The `offset` of the next page; `null` on the last.
    next_offset: Option<u64>,
    /// When the files were stored, in RFC 3339. For several tasks or nodes, the earliest time.
    #[serde(skip_serializing_if = "Option::is_none")]
    stored_at: Option<String>,
}

/// List the files that a job has stored.
#[utoipa::path(get, path = "/v1/jobs/{id}/artifacts", tag = "jobs", operation_id = "list_artifacts",
    params(("id" = String, Path, description = "Job or task ID, such as 12 or 12.3"), SelectQuery, PageQuery),
    responses((status = 200, body = ArtifactPage), Problem))]
pub(super) async fn list(
    State(app): State<AppState>,
    Caller(api): Caller,
    Target(target): Target,
    Params(query): Params<SelectQuery>,
    Params(page): Params<PageQuery>,
) -> Result<Json<ArtifactPage>, Problem> {
    let start = u64::from(page.offset.unwrap_or(0));
    let end = start + u64::from(page_size(page.limit)?);
    let (stored, path) = query.find(&*api, target).await?;
    let _permit = app.transfer_permit()?;
    let (mut name_bytes, stored_at) = (0, stored.stored_at.map(|at| rfc3339(at.0)));
    let (mut entries, mut artifacts, mut position) = (stored.list(path), Vec::new(), 0);
    while let Some(artifact) = entries.try_next().await? {
        if position == end || name_bytes > MAX_PAGE_NAME_BYTES {
            return Ok(Json(ArtifactPage { stored_at, artifacts, next_offset: Some(position) }));
        }
        if position >= start {
            name_bytes +=
                artifact.path.len() + artifact.link_target.as_ref().map_or(0, String::len);
            artifacts.push(artifact);
        }
        position += 1;
    }
    Ok(Json(ArtifactPage { stored_at, artifacts, next_offset: None }))
}

/// Download a stored file, or a directory as a tar archive.
///
/// A whole array is an archive with a numbered directory for each task. The nodes of a multi-node job are merged. An archive omits
/// symbolic links that point outside `path`.
#[utoipa::path(get, path = "/v1/jobs/{id}/artifacts/download", tag = "jobs", operation_id = "download_artifacts",
    params(("id" = String, Path, description = "Job or task ID, such as 12 or 12.3"), SelectQuery, FormatQuery),
    responses((status = 200, description = "The requested file, or a tar archive of the requested directory, as a download",
        content((Binary = "application/octet-stream"), (Binary = "application/x-tar"))), Problem))]
pub(super) async fn download(
    State(app): State<AppState>,
    Caller(api): Caller,
    Target(target): Target,
    Params(query): Params<SelectQuery>,
    Params(FormatQuery { format }): Params<FormatQuery>,
) -> Result<Response, Problem> {
    let (stored, path) = query.find(&*api, target).await?;
    let permit = app.transfer_permit()?;
    let (tree, selection) = stored.select(&path).await?;
    let mut name =
        path.file_name().map_or_else(|| format!("job-{target}").into(), ToOwned::to_owned);
    let is_file = selection.is_file && !stored.is_array && format.is_none();
    let length = selection.range.end - selection.range.start;
    let mut bytes = if is_file {
        tree.read(selection.range)
    } else {
        name.push(".tar");
        archive(&stored, path)
    };
    // An error in the first piece can still be a proper response. A later one aborts the connection.
    let first = bytes.try_next().await?;
    let bytes = stream::iter(first.map(Ok)).chain(bytes).map(move |piece| {
        let _held = &permit;
        piece
    });
    // A job can store HTML, which must never run with the dashboard's origin.
    let headers = [
        (header::CONTENT_TYPE, if is_file { OCTET_STREAM } else { TAR }.to_owned()),
        (header::CONTENT_DISPOSITION, attachment(name.as_bytes())),
        (header::CONTENT_SECURITY_POLICY, "default-src 'none'; sandbox".to_owned()),
        (header::CACHE_CONTROL, "no-store".to_owned()),
    ];
    let length = is_file.then(|| [(header::CONTENT_LENGTH, length.to_string())]);
    Ok((headers, length, Body::from_stream(bytes)).into_response())
}

impl SelectQuery {
    async fn find(
        self,
        api: &dyn Api,
        target: TargetRef,
    ) -> Result<(StoredFiles, PathBuf), Problem> {
        let SelectQuery { path, kind, task, attempt, node } = self;
        if task.zip(target.index()).is_some_and(|(query, path)| query != path) {
            return Err(Problem::invalid(format!(
                "the query parameter `task` contradicts the task ID {target} in the URL path; omit the parameter"
            )));
        }
        let path = blob::relative_path(Path::new(&path.unwrap_or_default()))?;
        let kind = match kind {
            None | Some(Kind::Artifacts) => BlobKind::Artifacts,
            Some(Kind::Checkpoint) => BlobKind::Checkpoint,
            Some(Kind::Code) => BlobKind::Files,
        };
        let filter =
            StoredFilter { job: target.job(), kind, task: task.or(target.index()), attempt, node };
        Ok((StoredFiles::find(api, filter, Consistency::default()).await?, path))
    }
}

/// Streams the stored file or directory `path` as a tar archive. The archive's top-level entry is named after the last component of
/// `path`.
fn archive(stored: &StoredFiles, path: PathBuf) -> BoxStream<'static, blob::Result<Bytes>> {
    let name = PathBuf::from(path.file_name().unwrap_or_default());
    let placement = Placement { parent: PathBuf::new(), directory: name.clone(), file: name };
    let (sources, feed) = Sources::new(stored.sources(path));
    blob::written_stream(|mut out| {
        let writing = blob::on_thread(move || {
            let mut archive = TarWriter::new(&mut out);
            sources.copy_to(&placement, &mut archive)?;
            archive.finish()
        });
        async move { futures::join!(feed, writing).1 }.boxed()
    })
}

/// Returns a `Content-Disposition` value with a plain and a percent-encoded file name (RFC 6266).
fn attachment(name: &[u8]) -> String {
    let (mut plain, mut encoded) = (String::new(), String::new());
    for &byte in name {
        if byte.is_ascii_alphanumeric() || b"._-".contains(&byte) {
            plain.push(byte.into());
            encoded.push(byte.into());
        } else {
            plain.push('_');
            encoded += &format!("%{byte:02X}");
        }
    }
    format!("attachment; filename=\"{plain}\"; filename*=UTF-8''{encoded}")
}
