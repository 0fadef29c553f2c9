//! Decides what a [`Rerun`] does with the checkpoints of the original.

use super::Rerun;
use crate::api::{Api, ApiError, BlobFilter, Consistency, ErrorKind};
use drigs_core::model::{BlobKind, IndexSet, JobId, JobSpec, Resume, submit_context::REDACTED};

/// The tasks of a [`Rerun`]'s original that have a stored checkpoint.
#[derive(Clone, Debug)]
pub struct Checkpoints {
    source: Resume,
    tasks: IndexSet,
}

impl Checkpoints {
    /// Lists those of the original, which is `job`.
    ///
    /// # Errors
    /// The job is private, or no controller answers.
    pub async fn list(
        api: &dyn Api,
        job: JobId,
        Rerun { original, task }: Rerun<'_>,
        consistency: Consistency,
    ) -> Result<Checkpoints, ApiError> {
        let mut filter = BlobFilter { task, ..BlobFilter::new(job, BlobKind::Checkpoint) };
        let mut tasks = IndexSet::new();
        // For a private job, the list fails with the remedy.
        let mut has_more = original.remote().checkpoint_sync || original.command == [REDACTED];
        while has_more {
            let page = api.list_blobs(filter.clone(), consistency).await?;
            page.blobs.iter().for_each(|it| tasks.insert(it.key.task));
            (filter.after, has_more) = (page.next, page.next.is_some());
        }
        Ok(Checkpoints { source: Resume { job, task }, tasks })
    }

    /// Returns the note for a rerun that does not resume.
    pub fn unused(&self) -> Option<String> {
        let source = self.source;
        (!self.tasks.is_empty()).then(|| {
            format!(
                "job {source} has a checkpoint, but the new job starts from the beginning; to continue from it, add --resume"
            )
        })
    }

    /// Makes `spec` continue from the checkpoints. Returns a warning about the tasks that have none.
    ///
    /// # Errors
    /// No task has a checkpoint, or the new tasks do not correspond to the original's.
    pub fn resume(&self, rerun: Rerun<'_>, spec: &mut JobSpec) -> Result<Option<String>, ApiError> {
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
        Ok((task.is_none() && !others.is_empty()).then(|| {
            format!("these tasks have no checkpoint, and start from the beginning: {others}")
        }))
    }
}

/// Returns the parameters that decide a task's index.
fn varying(spec: &JobSpec) -> Vec<(&String, &Vec<String>)> {
    spec.sweep.iter().flat_map(|it| &it.0).filter(|(_, values)| values.len() > 1).collect()
}
