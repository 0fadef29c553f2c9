//! Makes the source of a dataset from a job's artifacts, and opens a stored dataset.

use std::path::{Path, PathBuf};

use futures::TryStreamExt as _;

use super::{
    Api, ApiError, Consistency, ErrorKind, SecretOwner, blob::Scope, output_files::StoreRequest,
};
use crate::blob::{self, Entry, StoredFiles, StoredFilter, Tree};
use drigs_core::model::{
    BlobKind, Dataset, DatasetId, DatasetRef, DatasetSource, Input, JobId, UserName,
};

/// Finds the wanted version, or the newest that `user` may use. Returns its tree, and the dataset's path in that.
///
/// # Errors
/// The dataset version does not exist, is private, or is stored only on workers.
pub async fn open(
    api: &dyn Api,
    wanted: &DatasetRef,
    user: SecretOwner,
    consistency: Consistency,
) -> blob::Result<(DatasetId, Tree, PathBuf)> {
    let owner = wanted.owner.as_ref().unwrap_or(&user.user);
    let mut versions = api.datasets(user.clone(), consistency).await?;
    versions.retain(|Dataset { id, .. }| {
        id.owner == *owner
            && id.name == wanted.name
            && wanted.version.is_none_or(|it| it == id.version)
    });
    let Some(Dataset { id, source, .. }) = versions.into_iter().max_by_key(|it| it.id.version)
    else {
        return Err(blob::Error::NotFound(match *owner == user.user {
            true => format!("you have no dataset `{wanted}`; see `drigs dataset list`"),
            false => format!(
                "dataset `{wanted}` is private, or does not exist; {owner} can share a version with `drigs dataset create --shared`"
            ),
        }));
    };
    let DatasetSource::Stored { tree, path } = &source else {
        return Err(blob::Error::Refused(format!(
            "only workers have the files of dataset {id} ({source}); submit a job with `--dataset {wanted}=data` that copies them to its artifacts"
        )));
    };
    let store = api.blobs().chunks(Scope::User(Some(id.owner.clone())));
    Ok((id, Tree::open(&store, tree.root).await?, path.into()))
}

/// Explains why `user` could not make a dataset from the artifacts of `job`, if that is because another user owns them.
pub async fn foreign_job(api: &dyn Api, job: JobId, user: &UserName) -> Option<ApiError> {
    let owner = api.job(job, Consistency::Linearizable).await.ok()?.job.user;
    let message = format!(
        "job {job} belongs to {owner}, and only its owner can make a dataset of its artifacts; use them with `--input {job}`, or download them with `drigs cp` and create the dataset from that copy"
    );
    (owner != *user).then(|| ApiError::new(ErrorKind::Denied, message))
}

/// Returns the source that refers to the artifacts that `input` selects. Nothing is copied. If the job has no artifacts, first
/// stores its output files, and tells `waiting` what that waits for.
///
/// # Errors
/// The job has no such artifacts, is an array and no task is given, or belongs to another user. The dataset would lack files
/// of another node, or the target of a link.
pub async fn from_job(
    api: &dyn Api,
    input: &Input,
    waiting: &mut impl FnMut(&str),
) -> blob::Result<DatasetSource> {
    let Input { job, task, path, dest } = input;
    if dest.is_some() {
        return Err(blob::Error::Refused(format!("`{input}` is not JOB[.TASK][:PATH]")));
    }
    let task = *task;
    let filter = StoredFilter { task, ..StoredFilter::new(*job, BlobKind::Artifacts) };
    let mut stored = StoredFiles::find(api, filter, Consistency::Linearizable).await?;
    let (mut is_array, mut owner) = (stored.is_array, None);
    if stored.require_any().is_err()
        && let Ok(source) = api.job(*job, Consistency::Linearizable).await
        && source.spec.remote().artifacts.is_empty()
        && source.spec.may_have_own_dir()
    {
        is_array = source.job.is_array && task.is_none();
        if !is_array {
            let paths = Vec::from_iter(path.clone());
            store_output(
                api,
                StoreRequest { job: *job, task, paths, as_artifacts: false },
                waiting,
            )
            .await?;
            stored = StoredFiles::find_output(api, filter, Consistency::Linearizable)
                .await?
                .unwrap_or(stored);
            owner = Some(source.job.user);
        }
    }
    if is_array {
        let message = format!("job {job} is an array; name one task, such as {job}.0");
        return Err(blob::Error::Refused(message));
    }
    let refuse = |cause: String| {
        blob::Error::Refused(format!("the dataset would be incomplete, because {cause}"))
    };
    let mut chosen = None;
    let mut names = std::collections::BTreeSet::new();
    for (tree, selection) in
        stored.select_all(Path::new(path.as_deref().unwrap_or("")), usize::MAX).await?
    {
        let (mut entries, is_first) = (tree.entries(), names.is_empty());
        while let Some(Entry { path, kind, .. }) = entries.try_next().await?.map(|it| it.entry) {
            let Ok(below) = path.strip_prefix(&selection.path) else { continue };
            if kind != blob::Kind::Directory && names.insert(below.to_owned()) && !is_first {
                return Err(refuse(format!(
                    "several nodes of job {job} have stored parts of it; merge them with `drigs cp {input} DIR`, and create it from that directory"
                )));
            }
            if Entry::new(below, kind).link_destination().is_err() {
                return Err(refuse(format!(
                    "the symbolic link `{}` leads out of `{}`; choose a directory that also has its target",
                    path.display(),
                    selection.path.display()
                )));
            }
        }
        if is_first {
            chosen = Some((tree, selection));
        }
    }
    let (tree, selection) = chosen.expect("the selection is never empty");
    let mut summary = tree.summary();
    // A dataset can be shared, so it gets no other output files than those that were asked for.
    let is_left_out = |it: &Path| !it.starts_with(&selection.path);
    if let Some(owner) = owner
        && let Some(subset) = tree.without(&is_left_out).await?
    {
        let store = api.blobs().chunks(Scope::User(Some(owner)));
        for chunk in subset.made.into_values() {
            store.put(vec![chunk]).await?;
        }
        summary = subset.summary;
    }
    let tree = summary.tree();
    Ok(DatasetSource::Stored { tree, path: selection.path.to_string_lossy().into_owned() })
}

/// Repeats `request` until it is done, and returns its warnings. Tells `waiting` each new reason for the wait.
///
/// # Errors
/// The files cannot be stored.
pub async fn store_output(
    api: &dyn Api,
    request: StoreRequest,
    waiting: &mut impl FnMut(&str),
) -> Result<Vec<String>, ApiError> {
    let mut last = String::new();
    loop {
        let progress = api.store_output(request.clone()).await?;
        let Some(reason) = progress.pending else { return Ok(progress.warnings) };
        if reason != last {
            waiting(&reason);
            last = reason;
        }
    }
}
