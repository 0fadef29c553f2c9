//! `drigs python-upload`: selects, checks and uploads files for `python/drigs/upload.py` of the same version.
//!
//! It reads a [`Request`] from stdin. Paths in the request and in the result are percent-encoded, because they need not be UTF-8.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    io,
    os::unix::ffi::{OsStrExt as _, OsStringExt as _},
    path::{Path, PathBuf},
};

use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use serde::Deserialize;
use serde_json::json;

use super::{Upload, send};
use crate::{Failure, Session, context::platform::Platform};
use drigs_client::api::blob::Scope;
use drigs_client::blob::Progress;
use drigs_client::spec::{Draft, Span};
use drigs_core::model::JobSpec;

#[derive(Deserialize)]
struct Request {
    paths: Vec<String>,
    directory: String,
    command: Vec<String>,
    artifacts: Vec<String>,
    /// The job's variables, if it may import from this machine's directories.
    env: Option<BTreeMap<String, String>>,
    /// Whether the job is a project. `None` if there is no job yet, which needs no origin.
    is_project: Option<bool>,
    /// Whether to store the files. Otherwise the result lists them all, and the caller sends them over HTTP.
    stores: bool,
    /// The files that the result lists in any case.
    names: Vec<String>,
}

pub async fn run(session: &mut Session<'_>) -> Result<(), Failure> {
    let request: Request = serde_json::from_reader(io::stdin().lock())
        .map_err(|error| Failure::usage(format!("invalid request: {error}")))?;
    let paths = Vec::from_iter(request.paths.iter().map(|it| decode(it)));
    let upload = Upload::new(&paths, decode(&request.directory), Span::new("files"))?;
    let platform = if request.env.is_some() { Platform::Linux } else { Platform::Laptop };
    let env = request.env.unwrap_or_default();
    let mut spec = JobSpec { command: request.command, env, ..JobSpec::default() };
    spec.remote_mut().artifacts = request.artifacts;
    let upload = match upload.without_venvs() {
        Some(mut smaller) => {
            smaller.warnings.extend(upload.warnings);
            smaller
        }
        None => upload,
    };
    let upload = upload.checked_against(&spec, platform);
    session.screen.warn(&upload.warnings);
    upload.validate().map_err(Failure::usage)?;

    let mut draft = Draft::default();
    draft.project.enabled = request.is_project;
    if request.is_project.is_some() {
        upload.record_origin(&mut draft);
    }
    let mut stored = None;
    if request.stores {
        let limit = session.api.rules(session.consistency).await?.settings.max_files_size;
        if upload.size > limit {
            return Err(upload.too_large(&format!("the limit is {limit}")));
        }
        let store = session.api.blobs().chunks(Scope::User(Some(session.user.clone())));
        let (selection, counts) = (upload.selection.clone(), Progress::default());
        let (summary, walked, times) =
            send::upload(selection, &upload.directory, limit, &store, &counts).await?;
        session.screen.warn(walked.changed.iter().chain(&walked.skipped));
        stored = Some(json!({
            "handle": summary.tree().to_string(),
            "times": times.to_string(),
            "entries": summary.entries,
            "size_bytes": summary.size,
        }));
    }
    let names = Vec::from_iter(request.names.iter().map(|it| decode(it)));
    let files = upload.selection.files.iter().filter(|it| !request.stores || names.contains(it.0));
    let files =
        files.map(|(name, it)| (encode(name), encode(&it.path), it.link.as_deref().map(encode)));
    let directories = upload.selection.empty_directories.iter().map(|it| encode(it));
    let (files, directories) = (Vec::from_iter(files), Vec::from_iter(directories));
    let project = draft.project;
    let history = project.history.map(|it| json!(it).to_string());
    session.screen.report(&json!({
        "stored": stored,
        "files": files,
        "directories": directories,
        "origin": {
            "git_commit": project.commit,
            "git_dirty": project.dirty,
            "git_history": history,
            "files_left_out": project.left_out,
        },
    }))
}

fn decode(text: &str) -> PathBuf {
    PathBuf::from(OsString::from_vec(percent_decode_str(text).collect()))
}

fn encode(path: &Path) -> String {
    percent_encode(path.as_os_str().as_bytes(), NON_ALPHANUMERIC).to_string()
}
