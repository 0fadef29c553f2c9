//! Makes the source of a dataset from a job's artifacts.

use std::path::Path;

use super::{Api, Consistency};
use crate::blob::{self, StoredFiles, StoredFilter};
use drigs_core::model::{BlobKind, Bytes, DatasetSource, Input, TreeRef};

/// Returns the source that refers to the artifacts that `input` selects. Nothing is copied.
///
/// # Errors
/// The job has no such artifacts, is an array and no task is given, or belongs to another user.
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
    let (tree, selection) = stored.select(Path::new(path.as_deref().unwrap_or(""))).await?;
    let tree = TreeRef { root: tree.summary().root, size: Bytes(tree.summary().size) };
    Ok(DatasetSource::Stored { tree, path: selection.path.to_string_lossy().into_owned() })
}
