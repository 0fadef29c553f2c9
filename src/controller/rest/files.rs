//! `POST /v1/files`: uploads the files of a job.

use std::io::{self, Read as _};

use axum::{Json, body::Body, extract::State, http::StatusCode};
use futures::{StreamExt as _, TryStreamExt as _};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::{
    AppState, Problem,
    extract::{Caller, Params, parse_user},
};
use drigs_client::api::{Consistency, blob::Scope};
use drigs_client::blob::{self, Limits, Progress};

/// Maximum number of bytes that the server reads and discards after the end marker of an uploaded tar archive. Archives can have
/// padding there, and reading it lets the client finish its upload.
const MAX_PADDING: u64 = 1 << 20;
/// The magic bytes of compression formats, to detect a compressed upload where a plain tar archive is expected.
const COMPRESSED: [(&str, &[u8]); 4] = [
    ("gzip", b"\x1f\x8b"),
    ("zstd", b"\x28\xb5\x2f\xfd"),
    ("xz", b"\xfd7zX"),
    ("zip", b"PK\x03\x04"),
];

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct UploadQuery {
    /// Owner of the jobs that will use the files. Ignored unless the caller is an admin.
    #[param(pattern = "^[a-z_][a-z0-9_.-]{0,31}$")]
    user: Option<String>,
}

/// Raw bytes.
#[derive(Debug, ToSchema)]
#[schema(value_type = String, format = Binary)]
#[expect(dead_code, reason = "only the OpenAPI schema of streamed bodies")]
pub(super) struct Binary(Vec<u8>);

#[derive(Debug, Serialize, ToSchema)]
pub(super) struct Uploaded {
    /// The value for a job's `files_handle`. It works only for the same user, and expires if no job uses it.
    handle: String,
    /// The value for the same job's `files_times`, with which the files keep their modification times.
    times: String,
    /// Number of files, directories and symbolic links.
    entries: u64,
    size_bytes: u64,
    /// Compressed size of the chunks that the cluster did not have yet.
    new_bytes: u64,
}

/// Upload an uncompressed tar archive as the working directory of jobs.
#[utoipa::path(post, path = "/v1/files", tag = "jobs", operation_id = "upload_files", params(UploadQuery),
    request_body(content((Binary = "application/x-tar"), (Binary = "application/octet-stream"))),
    responses((status = 201, body = Uploaded), Problem))]
pub(super) async fn upload(
    State(app): State<AppState>,
    Caller(api): Caller,
    Params(query): Params<UploadQuery>,
    body: Body,
) -> Result<(StatusCode, Json<Uploaded>), Problem> {
    let user = query.user.as_deref().map(parse_user).transpose()?;
    let user = user.unwrap_or_else(|| app.entrance.default_user());
    let store = api.blobs().chunks(Scope::User(Some(user)));
    // Refuse a caller who may not upload before reading the body.
    store.missing(Vec::new()).await?;
    let _permit = app.transfer_permit()?;
    let limits =
        Limits::with_size(api.rules(Consistency::default()).await?.settings.max_files_size.0);
    let body = body.into_data_stream().map_err(|error| {
        blob::Error::Refused(format!("the upload was interrupted: {error}; send it again"))
    });
    let (mut reader, feed) = blob::blocking_reader(body.boxed());
    let progress = Progress::default();
    let uploading = blob::upload(&store, &progress, move |sink| {
        let mut start = Vec::new();
        let unreadable = |error| blob::Error::io("cannot read the archive", error);
        reader.by_ref().take(4).read_to_end(&mut start).map_err(unreadable)?;
        if let Some((name, _)) = COMPRESSED.iter().find(|(_, magic)| start.starts_with(magic)) {
            let message = format!(
                "the request body is in {name} format; send a tar archive without compression"
            );
            return Err(blob::Error::Refused(message));
        }
        let times =
            blob::read_tar_with_times(&mut start.as_slice().chain(&mut reader), limits, sink)?;
        io::copy(&mut reader.take(MAX_PADDING), &mut io::sink()).map_err(unreadable).map(|_| times)
    });
    let (summary, times) = blob::run_with(feed, uploading).await?;
    let uploaded = Uploaded {
        handle: summary.tree().to_string(),
        times: times.upload(&store).await?.to_string(),
        entries: summary.entries,
        size_bytes: summary.size,
        new_bytes: progress.sent(),
    };
    Ok((StatusCode::CREATED, Json(uploaded)))
}
