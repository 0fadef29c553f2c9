//! Makes the source of a dataset from a job's artifacts.

use std::path::Path;

use futures::TryStreamExt as _;

use super::{Api, Consistency};
use crate::blob::{self, Entry, StoredFiles, StoredFilter};
use drigs_core::model::{BlobKind, Bytes, DatasetSource, Input, TreeRef};

/// Returns the source that refers to the artifacts that `input` selects. Nothing is copied.
///
/// # Errors
/// The job has no such artifacts, is an array and no task is given, or belongs to another user. The dataset would lack files
/// of another node, or the target of a link.
pub async fn from_artifacts(api: &dyn Api, input: &Input) -> blob::Result<DatasetSource> {
    let Input { job, task, path, dest } = input;
    if dest.is_some() {
        return Err(blob::Error::Refused(format!("`{input}` is not JOB[.TASK][:PATH]")));
    }
    let (kind, task) = (BlobKind::Artifacts, *task);
    let filter = StoredFilter { job: *job, kind, task, attempt: None, node: None };
    let stored = StoredFiles::find(api, filter, Consistency::Linearizable).await?;
    if stored.is_array {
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
        while let Some(Entry { path, kind }) = entries.try_next().await?.map(|it| it.entry) {
            let Ok(below) = path.strip_prefix(&selection.path) else { continue };
            if kind != blob::Kind::Directory && names.insert(below.to_owned()) && !is_first {
                return Err(refuse(format!(
                    "several nodes of job {job} have stored parts of it; merge them with `drigs cp {input} DIR`, and create it from that directory"
                )));
            }
            if (Entry { path: below.to_owned(), kind }).link_destination().is_err() {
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
    let tree = TreeRef { root: tree.summary().root, size: Bytes(tree.summary().size) };
    Ok(DatasetSource::Stored { tree, path: selection.path.to_string_lossy().into_owned() })
}
