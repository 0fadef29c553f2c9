//! Lists and downloads a job's artifacts, and the copy of its checkpoint that the cluster stores.

use std::{
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
};

use axum::{
    Json,
    body::{Body, Bytes},
    extract::State,
    http::{HeaderMap, header},
    response::{IntoResponse as _, Response},
};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream, stream::BoxStream};
use serde::{Deserialize, Serialize};
use tokio::sync::OwnedSemaphorePermit;
use utoipa::{IntoParams, ToSchema};

use super::{
    AppState, Problem,
    extract::{Caller, Params, Target, page_size},
    files::Binary,
    problem::with_warnings,
};
use drigs_client::api::{Api, Consistency, JobDetail, TargetRef, json::rfc3339};
use drigs_client::blob::{
    self, Artifact, Entry, Placement, Sink as _, Source, Sources, StoredFiles, StoredFilter,
    TarWriter, Upload,
};
use drigs_core::model::{BlobKind, counted};

pub(super) const OCTET_STREAM: &str = "application/octet-stream";
pub(super) const TAR: &str = "application/x-tar";
/// Maximum total bytes of paths and symbolic link targets in one page of a file listing. A page that reaches it ends early.
const MAX_PAGE_NAME_BYTES: usize = 1 << 20;
/// The request header that names a file for the warnings that arise after the response's headers are sent.
const WARNINGS_FILE: &str = "drigs-warnings-file";
/// The response header of an archive that says whether the caller can compare it with the job's upload.
const UPLOAD: &str = "drigs-upload";
/// The response header of an archive that says whether it has a directory for each task.
const ARRAY: &str = "drigs-array";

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
    params(("id" = String, Path, description = "Job ID, task ID or name, such as 12, 12.3 or train"), SelectQuery, PageQuery),
    responses((status = 200, body = ArtifactPage), Problem))]
pub(super) async fn list(
    State(app): State<AppState>,
    Caller(api): Caller,
    Target(target): Target,
    Params(query): Params<SelectQuery>,
    Params(page): Params<PageQuery>,
) -> Result<Response, Problem> {
    let start = u64::from(page.offset.unwrap_or(0));
    let end = start + u64::from(page_size(page.limit)?);
    let (stored, path, warnings) = query.find(&*api, target).await?;
    let _permit = app.transfer_permit()?;
    let (mut name_bytes, stored_at) = (0, stored.stored_at.map(|at| rfc3339(at.0)));
    let (mut entries, mut artifacts, mut position) = (stored.list(path), Vec::new(), 0);
    let mut next_offset = None;
    while let Some(artifact) = entries.try_next().await? {
        if position == end || name_bytes > MAX_PAGE_NAME_BYTES {
            next_offset = Some(position);
            break;
        }
        if position >= start {
            name_bytes +=
                artifact.path.len() + artifact.link_target.as_ref().map_or(0, String::len);
            artifacts.push(artifact);
        }
        position += 1;
    }
    Ok(with_warnings(Json(ArtifactPage { stored_at, artifacts, next_offset }), warnings))
}

/// Download a stored file, or a directory as a tar archive.
///
/// A whole array is an archive with a numbered directory for each task. The nodes of a multi-node job are merged. An archive omits
/// symbolic links that point outside `path`.
#[utoipa::path(get, path = "/v1/jobs/{id}/artifacts/download", tag = "jobs", operation_id = "download_artifacts",
    params(("id" = String, Path, description = "Job ID, task ID or name, such as 12, 12.3 or train"), SelectQuery, FormatQuery,
        ("Drigs-Warnings-File" = Option<String>, Header, pattern = "^[A-Za-z0-9_-]{1,100}$",
            description = "If an archive omits something, it ends with a file of this name, which holds a JSON array of warnings")),
    responses((status = 200, description = "The requested file, or a tar archive of the requested directory, as a download",
        content((Binary = "application/octet-stream"), (Binary = "application/x-tar"))), Problem))]
pub(super) async fn download(
    State(app): State<AppState>,
    Caller(api): Caller,
    Target(target): Target,
    Params(query): Params<SelectQuery>,
    Params(FormatQuery { format }): Params<FormatQuery>,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let warnings_file = warnings_file(&headers)?;
    let (stored, path, mut warnings) = query.find(&*api, target).await?;
    if stored.is_array
        && let Ok(JobDetail { job, .. }) = api.job(target.job(), Consistency::default()).await
        && !job.status.is_final()
    {
        let finished =
            counted(job.tasks.completed + job.tasks.failed + job.tasks.cancelled, "task");
        warnings.push(format!("array job {target} has finished only {finished} so far"));
    }
    let permit = app.transfer_permit()?;
    let (tree, selection) = stored.select(&path).await?;
    let mut name =
        path.file_name().map_or_else(|| format!("job-{target}").into(), ToOwned::to_owned);
    let is_file = selection.is_file && !stored.is_array && format.is_none();
    let length = selection.range.end - selection.range.start;
    let time = selection
        .attributes
        .filter(|_| is_file)
        .and_then(|it| jiff::Timestamp::try_from(it.time()).ok());
    let modified =
        time.map(|it| [(header::LAST_MODIFIED, it.strftime("%a, %d %b %Y %T GMT").to_string())]);
    let mut layout = None;
    let bytes = if is_file {
        tree.read(selection.range)
    } else {
        let upload = match Upload::find(&*api, target.job(), Consistency::default()).await? {
            Upload::Absent => "none",
            Upload::Stored(_) => "stored",
            Upload::Private | Upload::NotStored => "unreadable",
        };
        layout = Some([(UPLOAD, upload), (ARRAY, if stored.is_array { "true" } else { "false" })]);
        name.push(".tar");
        let top = PathBuf::from(path.file_name().unwrap_or_default());
        let placement = Placement { parent: PathBuf::new(), directory: top.clone(), file: top };
        archive(stored.sources(path), placement, warnings_file)
    };
    let response = respond(bytes, name.as_bytes(), is_file.then_some(length), permit).await?;
    Ok(with_warnings((layout, modified, response), warnings))
}

/// Returns a download named `name`, and holds `permit` until it ends. A single file has a `length`, and an archive has none.
pub(super) async fn respond(
    mut bytes: BoxStream<'static, blob::Result<Bytes>>,
    name: &[u8],
    length: Option<u64>,
    permit: OwnedSemaphorePermit,
) -> Result<Response, Problem> {
    // An error in the first piece can still be a proper response. A later one aborts the connection.
    let first = bytes.try_next().await?;
    let bytes = stream::iter(first.map(Ok)).chain(bytes).map(move |piece| {
        let _held = &permit;
        piece
    });
    // A job can store HTML, which must never run with the dashboard's origin.
    let headers = [
        (header::CONTENT_TYPE, if length.is_some() { OCTET_STREAM } else { TAR }.to_owned()),
        (header::CONTENT_DISPOSITION, attachment(name)),
        (header::CONTENT_SECURITY_POLICY, "default-src 'none'; sandbox".to_owned()),
        (header::CACHE_CONTROL, "no-store".to_owned()),
    ];
    let length = length.map(|it| [(header::CONTENT_LENGTH, it.to_string())]);
    Ok((headers, length, Body::from_stream(bytes)).into_response())
}

fn warnings_file(headers: &HeaderMap) -> Result<Option<PathBuf>, Problem> {
    let Some(name) = headers.get(WARNINGS_FILE) else { return Ok(None) };
    let name = name.to_str().unwrap_or_default();
    let is_plain = name.bytes().all(|it| it.is_ascii_alphanumeric() || b"_-".contains(&it));
    match is_plain && (1..=100).contains(&name.len()) {
        true => Ok(Some(name.into())),
        false => Err(Problem::invalid(
            "Drigs-Warnings-File must be 1 to 100 letters, digits, `_` and `-`",
        )),
    }
}

impl SelectQuery {
    /// Returns the selected files and path, with warnings about artifacts that they lack.
    async fn find(
        self,
        api: &dyn Api,
        target: TargetRef,
    ) -> Result<(StoredFiles, PathBuf, Vec<String>), Problem> {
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
        let stored = StoredFiles::find_or_output(api, filter, Consistency::default()).await?;
        let warnings = Vec::from_iter(stored.earlier_attempts(api, Consistency::default()).await);
        Ok((stored, path, warnings))
    }
}

/// Streams the files of `sources` as a tar archive.
pub(super) fn archive(
    sources: BoxStream<'static, blob::Result<Source>>,
    placement: Placement,
    warnings_file: Option<PathBuf>,
) -> BoxStream<'static, blob::Result<Bytes>> {
    let (sources, feed) = Sources::new(sources);
    blob::written_stream(|mut out| {
        let writing = blob::on_thread(move || {
            let mut archive = TarWriter::new(&mut out);
            let skipped = sources.copy_to(&placement, &mut archive)?.skipped;
            if let Some(path) = warnings_file.filter(|_| !skipped.is_empty()) {
                let text = serde_json::json!(skipped).to_string();
                let kind = blob::Kind::File { size: text.len() as u64, executable: false };
                archive.add(&Entry::new(path, kind), &mut text.as_bytes())?;
            }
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
