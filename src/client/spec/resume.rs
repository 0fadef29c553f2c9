//! Decides what a [`Rerun`] does with the checkpoints and the output files of the original.

use std::sync::Arc;

use futures::{StreamExt as _, TryStreamExt as _, future::ready, stream};

use super::Rerun;
use crate::api::{
    Api, ApiError, BlobFilter, Consistency, ErrorKind, TargetRef,
    blob::{ChunkStore, Scope},
    output_files::{AttemptOutput, OutputFilter, OutputPlace, OutputReport, choose_attempt},
};
use crate::blob::{self, Kind, Tree};
use drigs_core::model::{
    BlobHash, BlobKind, Dependency, DependencyKind, IndexSet, JobId, JobSpec, Resume, ResumeOutput,
    WorkerName, submit_context::REDACTED,
};

const CONCURRENT_READS: usize = 8;

/// The tasks of a [`Rerun`]'s original that have a stored checkpoint.
#[derive(Clone, Debug)]
pub struct Checkpoints {
    source: Resume,
    tasks: IndexSet,
    /// Those that have saved a file in their checkpoint directory. The others have stored only artifacts and results.
    saved: IndexSet,
    /// Empty if the rerun does not resume.
    output: OutputReport,
    /// Whether the rerun resumes a job or task that has not ended.
    pub is_unfinished: bool,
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
        let filter = BlobFilter { task, ..BlobFilter::new(job, BlobKind::Checkpoint) };

        // For a private job, the list fails with the remedy.
        let may_have_any = original.remote().checkpoint_sync || original.command == [REDACTED];
        let all =
            if may_have_any { blob::list_all(api, filter, consistency).await? } else { Vec::new() };
        let trees = Vec::from_iter(all.iter().map(|it| (it.key.task, it.blob.tree.root)));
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
        let output = match resumes {
            true => api.output_files(OutputFilter { job, task, ..OutputFilter::default() }).await?,
            false => OutputReport::default(),
        };
        let target = TargetRef::new(job, task);
        let is_unfinished = resumes && !api.explain(target, consistency).await?.state.is_final();
        Ok(Checkpoints { source: Resume { job, task }, tasks, saved, output, is_unfinished })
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

    /// Makes `spec` continue from the checkpoints and output files. Returns warnings.
    ///
    /// # Errors
    /// There is nothing to continue from, the user must choose an attempt, or the new tasks do not correspond to the original's.
    pub fn resume(
        &self,
        rerun: Rerun<'_>,
        choices: ResumeOutput,
        spec: &mut JobSpec,
    ) -> Result<Vec<String>, ApiError> {
        let (source, original) = (self.source, rerun.original);
        let is_synced = original.remote().checkpoint_sync;
        if let Some(dir) =
            original.checkpoint.as_ref().and_then(|it| it.dir.as_ref()).filter(|_| !is_synced)
        {
            return Err(refusal(format!(
                "job {source} ran without --checkpoint-sync, so it stored no checkpoint; to continue in its directory, replace --resume by --checkpoint-dir {dir}"
            )));
        }
        let task = source.task.or(original.indices().first().filter(|_| original.tasks() == 1));
        if task.is_none() && varying(original) != varying(spec) {
            return Err(refusal(format!(
                "--resume continues each task from its own files, but --sweep changes which tasks there are; give each new parameter one value, or resume one task, such as {source}.0"
            )));
        }
        if choices.from_snapshot && self.tasks.is_empty() {
            return Err(refusal(format!(
                "job {source} has no stored snapshot; to continue from the files with which it ends, leave out --from-snapshot"
            )));
        }
        let entries = &self.output.attempts;
        if !is_synced
            && !entries.is_empty()
            && entries.iter().all(|it| it.place == OutputPlace::Shared)
        {
            return self.repeat_in_place(entries, task, spec);
        }
        let waits = self.is_unfinished
            && !choices.from_snapshot
            && choices.attempt.is_none()
            && original.may_have_own_dir();
        let is_alike =
            original.remote().resumable == spec.remote().resumable && spec.remote().checkpoint_sync;
        if !is_alike && (!self.tasks.is_empty() || (waits && is_synced)) {
            return Err(refusal(format!(
                "--resume reads the snapshots of job {source}, so --resumable and --checkpoint-sync must stay as they were"
            )));
        }
        let warnings = if waits {
            let hint = if self.tasks.is_empty() {
                ""
            } else {
                "; to start now from its present snapshot, add --from-snapshot"
            };
            vec![format!("the new job waits until job {source} has ended{hint}")]
        } else if self.tasks.is_empty() {
            self.check_output(original, task, choices)?
        } else {
            self.check_snapshots(original, task, choices, spec)?
        };
        spec.remote_mut().resume = Some(Resume { job: source.job, task });
        spec.remote_mut().resume_output = Some(choices);
        Ok(warnings)
    }

    /// Makes `spec` run where the original ran in a directory that DRIGS did not make, because its files are still there.
    fn repeat_in_place(
        &self,
        entries: &[AttemptOutput],
        task: Option<u32>,
        spec: &mut JobSpec,
    ) -> Result<Vec<String>, ApiError> {
        let last = entries.last().expect("checked by the caller");
        let (source, dir) = (self.source, last.detail.as_deref().unwrap_or_default());
        let is_one_worker =
            entries.iter().all(|it| it.worker == last.worker) && self.output.more == 0;
        if spec.has_files() || (task.is_none() && !is_one_worker) {
            return Err(refusal(format!(
                "job {source} ran in `{dir}` on its workers, not in a directory that DRIGS made, so its files cannot be moved; run the command there again, without --resume"
            )));
        }
        let nodes = entries.iter().filter(|it| it.attempt == last.attempt);
        spec.batch_mut().nodes.required =
            nodes.map(|it| WorkerName::from(it.worker.as_str())).collect();
        if self.is_unfinished && spec.dependencies.iter().all(|it| it.job != source.job) {
            spec.dependencies.push(Dependency { kind: DependencyKind::AfterAny, job: source.job });
        }
        let when = if self.is_unfinished {
            "once that has ended"
        } else {
            "with the files as they are now"
        };
        Ok(vec![format!(
            "job {source} ran in `{dir}` on {}, so the new job runs there too, {when}",
            last.worker
        )])
    }

    /// Checks a resume of an original without snapshots. Of an array, the leader checks each task later.
    fn check_output(
        &self,
        original: &JobSpec,
        task: Option<u32>,
        choices: ResumeOutput,
    ) -> Result<Vec<String>, ApiError> {
        let source = self.source;
        let nothing = |cause: &str| {
            let what = if original.remote().checkpoint_sync {
                "no stored checkpoint"
            } else {
                "nothing to continue from"
            };
            refusal(format!("job {source} has {what}: {cause}; to start again, leave out --resume"))
        };
        let OutputReport { attempts, more } = &self.output;
        if task.is_none() && (*more > 0 || attempts.iter().any(AttemptOutput::may_have_files)) {
            return Ok(Vec::new());
        }
        if attempts.is_empty() {
            let earlier =
                original.remote().resume.map(|it| format!(", so resume job {it} instead"));
            return Err(nothing(&format!("it has not started{}", earlier.unwrap_or_default())));
        }
        let number = match choices.attempt {
            Some(number) => Some(number),
            None => choose_attempt(attempts).map_err(refusal)?,
        };
        let chosen = Vec::from_iter(attempts.iter().filter(|it| Some(it.attempt.number) == number));
        let may_use_artifacts = !original.remote().artifacts.is_empty();
        if let Some(gone) =
            chosen.iter().find(|it| it.place == OutputPlace::Deleted && !may_use_artifacts)
        {
            return Err(nothing(&format!(
                "its output files are {}",
                gone.describe(&|_| String::new())
            )));
        }
        if *more == 0
            && !chosen.iter().any(|it| it.may_have_files() || it.place == OutputPlace::Deleted)
        {
            let attempt = number.map_or(String::from("it"), |it| format!("attempt {it}"));
            return Err(nothing(&format!("{attempt} left no output files")));
        }
        let wait = chosen.iter().find_map(|it| match it.place {
            OutputPlace::Away => Some(format!(
                "the new job waits for the output files, because {}",
                it.detail.as_deref()?
            )),
            _ => it
                .is_running
                .then(|| format!("the new job waits until attempt {} has ended", it.attempt)),
        });
        Ok(Vec::from_iter(wait))
    }

    /// Checks a resume of an original that has snapshots.
    fn check_snapshots(
        &self,
        original: &JobSpec,
        task: Option<u32>,
        choices: ResumeOutput,
        spec: &JobSpec,
    ) -> Result<Vec<String>, ApiError> {
        let (source, is_resumable) = (self.source, original.remote().resumable);
        if choices.attempt.is_some() {
            return Err(refusal(format!(
                "each attempt of job {source} continued the one before, so only the last can be resumed; leave out --attempt"
            )));
        }
        let (others, mut warnings) = (spec.indices().without(&self.tasks), Vec::new());
        if task.is_none() && !others.is_empty() && !is_resumable {
            warnings.push(format!(
                "these tasks have no checkpoint, and start from the beginning: {others}"
            ));
        }
        let unsaved = self.tasks.without(&self.saved);
        if !unsaved.is_empty() && !is_resumable {
            let which = task.map_or(format!(" in the tasks {unsaved}"), |_| String::new());
            warnings.push(format!(
                "job {source} saved nothing in $DRIGS_CHECKPOINT_DIR{which}; only the other output files are restored, so training may start from the beginning"
            ));
        }
        Ok(warnings)
    }
}

fn refusal(message: String) -> ApiError {
    ApiError::new(ErrorKind::Invalid, message)
}

/// Returns `task` if its snapshot has a checkpoint file.
async fn has_saved(
    store: Arc<dyn ChunkStore>,
    (task, root): (u32, BlobHash),
) -> blob::Result<Option<u32>> {
    let entries = Tree::open(&store, root).await?.entries().map_ok(|it| it.entry);
    let mut own = entries.try_filter(|it| {
        ready(it.kind != Kind::Directory && blob::checkpoint_path(&it.path).is_some())
    });
    Ok(own.try_next().await?.map(|_| task))
}

/// Returns the parameters that decide a task's index.
fn varying(spec: &JobSpec) -> Vec<(&String, &Vec<String>)> {
    spec.sweep.iter().flat_map(|it| &it.0).filter(|(_, values)| values.len() > 1).collect()
}
