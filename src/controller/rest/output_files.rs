//! Lists and downloads the output files of a job.

use std::{
    io::{Read, Write as _},
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
};

use axum::{
    Json,
    body::Bytes,
    extract::State,
    http::{HeaderValue, header},
    response::Response,
};
use futures::{FutureExt as _, StreamExt as _, stream, stream::BoxStream};
use serde::Deserialize;
use serde_json::Value;
use utoipa::IntoParams;

use super::{
    AppState, Problem,
    artifacts::{OCTET_STREAM, archive, respond},
    extract::{Caller, Params, Target, page_size},
    files::Binary,
};
use drigs_client::api::{
    Api, Consistency, ErrorKind, json,
    output_files::{AttemptOutput, OutputFilter, OutputPlace, OutputReport},
    stream::{Duplex, StreamRequest, StreamTarget},
};
use drigs_client::blob::{self, Entry, Placement, Source, Sources, StoredFiles, StoredFilter};
use drigs_core::model::{BlobKind, TaskId};

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct OutputQuery {
    /// How many files to name. Default: none.
    #[param(minimum = 1, maximum = 10_000)]
    limit: Option<u32>,
}

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct DownloadQuery {
    /// A file or directory. Default: the whole working directory.
    path: Option<String>,
    /// Default: the latest attempt.
    attempt: Option<u32>,
    /// The node of a multi-node job, counted from 0. Default: 0.
    node: Option<u32>,
}

/// Say where the files are that a job has written in a working directory that DRIGS made, and until when they are kept.
#[utoipa::path(get, path = "/v1/jobs/{id}/output-files", tag = "jobs", operation_id = "list_output_files",
    params(("id" = String, Path, description = "Job ID, task ID or name, such as 12, 12.3 or train"), OutputQuery),
    responses((status = 200, body = OutputReport), Problem))]
pub(super) async fn list(
    Caller(api): Caller,
    Target(target): Target,
    Params(OutputQuery { limit }): Params<OutputQuery>,
) -> Result<Json<Value>, Problem> {
    let max_files = if limit.is_some() { page_size(limit)? } else { 0 };
    let (job, task) = (target.job(), target.index());
    let report =
        api.output_files(OutputFilter { job, task, max_files, ..OutputFilter::default() }).await?;
    Ok(Json(json::to_value(&report)))
}

/// Download an output file, or a directory as a tar archive, from the task's worker or else from the store.
///
/// A job ID selects the job's first task. A directory on the worker also has the files that the job has not changed.
#[utoipa::path(get, path = "/v1/jobs/{id}/output-files/download", tag = "jobs", operation_id = "download_output_files",
    params(("id" = String, Path, description = "Job ID, task ID or name, such as 12, 12.3 or train"), DownloadQuery),
    responses((status = 200, description = "The requested file, or a tar archive of the requested directory, as a download",
        content((Binary = "application/octet-stream"), (Binary = "application/x-tar"))), Problem))]
pub(super) async fn download(
    State(app): State<AppState>,
    Caller(api): Caller,
    Target(target): Target,
    Params(DownloadQuery { path, attempt, node }): Params<DownloadQuery>,
) -> Result<Response, Problem> {
    let path = blob::relative_path(Path::new(&path.unwrap_or_default()))?;
    let (job, node) = (target.job(), node.unwrap_or(0));
    let first = api.job(job, Consistency::Linearizable).await?.spec.indices().first();
    let task = target.index().or(first);
    let text = path.to_string_lossy().into_owned();
    let report = api.output_files(OutputFilter { job, task, attempt, max_files: 1, path: text });
    let found =
        report.await?.attempts.into_iter().rfind(|it| it.node == node).ok_or_else(|| {
            let detail = format!("job {target} has not started such an attempt on node {node}");
            Problem::new(ErrorKind::NotFound, detail)
        })?;
    let permit = app.transfer_permit()?;
    let sources = open(&*api, &found, path.clone()).await?;
    let top = PathBuf::from(path.file_name().unwrap_or_default());
    let placement = Placement { parent: PathBuf::new(), directory: top.clone(), file: top };
    let mut name =
        path.file_name().map_or_else(|| format!("job-{target}").into(), ToOwned::to_owned);
    if found.files.first().is_none_or(|it| Path::new(&it.path) != path) {
        name.push(".tar");
        return respond(archive(sources, placement, None), name.as_bytes(), None, permit).await;
    }
    // The file can still grow, so the response has no length.
    let mut response = respond(contents(sources, placement), name.as_bytes(), None, permit).await?;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(OCTET_STREAM));
    Ok(response)
}

async fn open(
    api: &dyn Api,
    found: &AttemptOutput,
    path: PathBuf,
) -> Result<BoxStream<'static, blob::Result<Source>>, Problem> {
    let AttemptOutput { attempt, node, .. } = *found;
    let kind = match found.place {
        OutputPlace::Worker => {
            let text = path.to_str().filter(|it| !it.is_empty()).unwrap_or(".");
            let target = StreamTarget::Files(text.to_owned());
            let opened = api.open_stream(StreamRequest { attempt, node, target }).await?;
            let bytes = stream::try_unfold(opened, |it: Duplex| async move {
                Ok::<_, blob::Error>(it.recv().await?.map(|bytes| (bytes, it)))
            });
            return Ok(stream::iter([Ok(Source::live(path, bytes.boxed()))]).boxed());
        }
        OutputPlace::Store => {
            let TaskId { job, index } = attempt.task;
            let (task, attempt, node) = (Some(index), Some(attempt.number), Some(node));
            let filter = StoredFilter { job, kind: BlobKind::Output, task, attempt, node };
            let stored = StoredFiles::find(api, filter, Consistency::Linearizable).await?;
            return Ok(stored.sources(path));
        }
        OutputPlace::Away => ErrorKind::Unavailable,
        OutputPlace::Empty | OutputPlace::Shared | OutputPlace::Deleted => ErrorKind::NotFound,
    };
    let place = found.describe(&|at| json::rfc3339(at.0));
    Err(Problem::new(kind, format!("cannot download the output files of {attempt}: {place}")))
}

/// Streams the bytes of the one file of `sources`.
fn contents(
    sources: BoxStream<'static, blob::Result<Source>>,
    placement: Placement,
) -> BoxStream<'static, blob::Result<Bytes>> {
    let (sources, feed) = Sources::new(sources);
    blob::written_stream(|mut out| {
        let writing = blob::on_thread(move || {
            let failed = |error| blob::Error::io("cannot send the file", error);
            let mut write = |entry: &Entry, contents: &mut dyn Read| {
                if !matches!(entry.kind, blob::Kind::File { .. }) {
                    let message = "the path is not a regular file; download its directory";
                    return Err(blob::Error::Refused(message.into()));
                }
                blob::copy_contents(entry, contents, &mut |it| out.write_all(it).map_err(failed))
            };
            sources.copy_to(&placement, &mut write)?.check()?;
            out.flush().map_err(failed)
        });
        async move { futures::join!(feed, writing).1 }.boxed()
    })
}
