//! Decides what a [`Rerun`] does with the checkpoints of the original.

use std::sync::Arc;

use futures::{StreamExt as _, TryStreamExt as _, future::ready, stream};

use super::Rerun;
use crate::api::{
    Api, ApiError, BlobFilter, Consistency, ErrorKind,
    blob::{ChunkStore, Scope},
};
use crate::blob::{self, Kind, Tree};
use drigs_core::model::{
    BlobHash, BlobKind, IndexSet, JobId, JobSpec, Resume, submit_context::REDACTED,
};

const CONCURRENT_READS: usize = 8;

/// The tasks of a [`Rerun`]'s original that have a stored checkpoint.
#[derive(Clone, Debug)]
pub struct Checkpoints {
    source: Resume,
    tasks: IndexSet,
    /// Those that have saved a file in their checkpoint directory. The others have stored only artifacts and results.
    saved: IndexSet,
}

impl Checkpoints {
    /// Lists those of the original, which is `job`. Unless the rerun `resumes`, the result serves only for [`Self::unused`].
    ///
    /// # Errors
    /// The job is private, or no controller answers.
    pub async fn list(
        api: &dyn Api,
        job: JobId,
        Rerun { original, task }: Rerun<'_>,
        resumes: bool,
        consistency: Consistency,
    ) -> Result<Checkpoints, ApiError> {
        let mut filter = BlobFilter { task, ..BlobFilter::new(job, BlobKind::Checkpoint) };
        let mut trees = Vec::new();
        // For a private job, the list fails with the remedy.
        let mut has_more = original.remote().checkpoint_sync || original.command == [REDACTED];
        while has_more {
            let page = api.list_blobs(filter.clone(), consistency).await?;
            trees.extend(page.blobs.iter().map(|it| (it.key.task, it.blob.tree.root)));
            (filter.after, has_more) = (page.next, page.next.is_some());
        }
        let (mut tasks, mut saved) = (IndexSet::new(), IndexSet::new());
        trees.iter().for_each(|it| tasks.insert(it.0));
        let store = api.blobs().chunks(Scope::Job(job));
        let read = stream::iter(trees).map(|it| has_saved(store.clone(), it));
        let mut read = read.buffer_unordered(CONCURRENT_READS);
        while (resumes || saved.is_empty())
            && let Some(result) = read.next().await
        {
            match result {
                Ok(task) => task.into_iter().for_each(|it| saved.insert(it)),
                Err(error) if resumes => return Err(error.into()),
                // A job that starts from the beginning does not need the data.
                Err(_) => break,
            }
        }
        Ok(Checkpoints { source: Resume { job, task }, tasks, saved })
    }

    /// Returns the note for a rerun that does not resume.
    pub fn unused(&self) -> Option<String> {
        let source = self.source;
        (!self.saved.is_empty()).then(|| {
            format!(
                "job {source} has a checkpoint, but the new job starts from the beginning; to continue from it, add --resume"
            )
        })
    }

    /// Makes `spec` continue from the checkpoints. Returns warnings about the tasks that have none.
    ///
    /// # Errors
    /// No task has a checkpoint, or the new tasks do not correspond to the original's.
    pub fn resume(&self, rerun: Rerun<'_>, spec: &mut JobSpec) -> Result<Vec<String>, ApiError> {
        let (source, original) = (self.source, rerun.original);
        let refuse = |message| Err(ApiError::new(ErrorKind::Invalid, message));
        if !original.remote().checkpoint_sync {
            let remedy = match original.checkpoint.as_ref().and_then(|it| it.dir.as_ref()) {
                Some(dir) => format!(
                    "to continue in its directory, replace --resume by --checkpoint-dir {dir}"
                ),
                None => String::from("to start again, replace --resume by --checkpoint-sync"),
            };
            return refuse(format!(
                "job {source} ran without --checkpoint-sync, so it stored no checkpoint; {remedy}"
            ));
        }
        if self.tasks.is_empty() {
            return refuse(format!(
                "job {source} has no stored checkpoint: it saved none, or its data has expired or was deleted; to start again, leave out --resume"
            ));
        }
        let task = source.task.or(original.indices().first().filter(|_| original.tasks() == 1));
        if task.is_none() && varying(original) != varying(spec) {
            return refuse(format!(
                "--resume continues each task from its own checkpoint, but --sweep changes which tasks there are; give each new parameter one value, or resume one task, such as {source}.0"
            ));
        }
        spec.remote_mut().resume = Some(Resume { job: source.job, task });
        let others = spec.indices().without(&self.tasks);
        let mut warnings = Vec::new();
        if task.is_none() && !others.is_empty() {
            warnings.push(format!(
                "these tasks have no checkpoint, and start from the beginning: {others}"
            ));
        }
        let unsaved = self.tasks.without(&self.saved);
        if !unsaved.is_empty() {
            let which = task.map_or(format!(" in the tasks {unsaved}"), |_| String::new());
            warnings.push(format!(
                "job {source} saved nothing in $DRIGS_CHECKPOINT_DIR{which}; only artifacts and results are restored, so training may start from the beginning"
            ));
        }
        Ok(warnings)
    }
}

/// Returns `task` if its snapshot has a checkpoint file. DRIGS stores artifacts and results under names that start with `.drigs-`.
async fn has_saved(
    store: Arc<dyn ChunkStore>,
    (task, root): (u32, BlobHash),
) -> blob::Result<Option<u32>> {
    let entries = Tree::open(&store, root).await?.entries().map_ok(|it| it.entry);
    let mut own = entries.try_filter(|it| {
        ready(
            it.kind != Kind::Directory
                && !it.path.as_os_str().as_encoded_bytes().starts_with(b".drigs-"),
        )
    });
    Ok(own.try_next().await?.map(|_| task))
}

/// Returns the parameters that decide a task's index.
fn varying(spec: &JobSpec) -> Vec<(&String, &Vec<String>)> {
    spec.sweep.iter().flat_map(|it| &it.0).filter(|(_, values)| values.len() > 1).collect()
}
