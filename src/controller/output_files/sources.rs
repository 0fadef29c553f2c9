//! Checks and stores the output files that other jobs and datasets read.

use super::keeper::{self, Keeper, Obstacle, last_attempt};
use crate::{
    calls::replica::invalid,
    history::runs::{self, Run},
    raft::Raft,
};
use drigs_client::{
    api::ApiError,
    blob::{Layer, checkpoint_path},
};
use drigs_core::model::{BlobKey, BlobKind, Input, Job, JobId, JobSpec, TaskId, UserName};
use drigs_core::state::{Rejection, State};

/// Checks what the state machine cannot check about the jobs from which `spec` gets files, because they may have left memory.
///
/// # Errors
/// Such a job belongs to another user, or has nothing to give.
pub async fn check_sources(raft: &Raft, spec: &JobSpec, user: &UserName) -> Result<(), ApiError> {
    if let Some(resume) = spec.remote().resume.filter(|_| spec.remote().resume_output.is_some())
        && runs::job(raft, resume.job).await?.user != *user
    {
        return Err(invalid(format!("--resume: job {} belongs to another user", resume.job)));
    }
    for Input { job: id, .. } in &spec.remote().inputs {
        let is_known = raft.read(|it| {
            it.jobs.contains(id) || it.blobs_of(*id, Some(BlobKind::Artifacts)).next().is_some()
        });
        // The state machine refuses an unknown job.
        let Some(job) = (if is_known { None } else { runs::job(raft, *id).await.ok() }) else {
            continue;
        };
        if job.user != *user && !raft.read(|it| it.is_reader(*id, user)) {
            return Err(Rejection::InputOfOthers(*id).into());
        }
        if job.user != *user || !job.gives_output() {
            return Err(Rejection::ArtifactsGone(*id).into());
        }
    }
    Ok(())
}

/// Returns the tasks of `job` that `index` selects.
pub fn tasks(id: JobId, job: &Job, index: Option<u32>) -> Result<Vec<TaskId>, Obstacle> {
    let all = job.spec.indices();
    match index {
        Some(index) if !all.contains(index) => {
            Err(ApiError::from(Rejection::UnknownTask(id, index)).into())
        }
        Some(index) => Ok(vec![TaskId { job: id, index }]),
        None if all.len() > Input::MAX_TREES as u64 => Err(Obstacle::Permanent(format!(
            "job {id} has more than {} tasks; name one, such as {id}.0",
            Input::MAX_TREES
        ))),
        None => Ok(all.iter().map(|index| TaskId { job: id, index }).collect()),
    }
}

/// Stores the output files at `paths` of the last attempt of each selected task, once that has ended.
pub async fn store(
    keeper: &Keeper,
    id: JobId,
    job: &Job,
    index: Option<u32>,
    paths: &[String],
) -> Result<(), Obstacle> {
    let work = tasks(id, job, index)?.into_iter().map(|it| store_task(keeper, it, job, paths));
    match keeper::all(work.collect()).await?.contains(&true) {
        true => Ok(()),
        false => Err(Obstacle::Permanent(String::from("it never started"))),
    }
}

/// Fails while `task` runs or waits, also for a retry.
pub fn check_ended(state: &State, task: TaskId) -> Result<(), Obstacle> {
    let is_queued = state.jobs.get(&task.job).is_some_and(|it| it.queued.contains(task.index));
    match is_queued || state.tasks.contains(&task) {
        true => Err(Obstacle::Temporary(format!("task {task} has not ended"))),
        false => Ok(()),
    }
}

/// Returns whether the task has run.
async fn store_task(
    keeper: &Keeper,
    task: TaskId,
    job: &Job,
    paths: &[String],
) -> Result<bool, Obstacle> {
    keeper.replica.raft.read(|state| check_ended(state, task))?;
    let runs = keeper.runs(task).await?;
    let nodes = last_attempt(&runs);
    let has_final_snapshot = keeper.replica.raft.read(|state| {
        let mut snapshot = state.task_blobs(task, BlobKind::Checkpoint);
        snapshot
            .any(|(key, it)| it.complete && nodes.iter().any(|it| it.attempt == key.attempt_id()))
    });
    for run in nodes {
        match job.spec.remote().resumable && nodes.len() > 1 && has_final_snapshot {
            true => store_snapshot(keeper, run, &job.user).await?,
            false => _ = keeper.store(run, &job.user, paths).await?,
        }
    }
    Ok(!runs.is_empty())
}

/// Takes the output files of a node from the task's snapshot, because its disk does not show what the other nodes have renamed or deleted.
async fn store_snapshot(keeper: &Keeper, run: &Run, owner: &UserName) -> Result<(), Obstacle> {
    let shares = keeper.replica.raft.read(|state| {
        let all = state.task_blobs(run.attempt.task, BlobKind::Checkpoint);
        Vec::from_iter(all.filter(|it| it.0.node == run.node).map(|it| it.1.tree.root))
    });
    let (store, mut layer) = (keeper.storage.writer(owner.clone())?, Layer::default());
    if let Some(root) = shares.last() {
        layer = Layer::read(&store, *root).await?.select(|it| checkpoint_path(it).map(Into::into));
    }
    let key = BlobKey::new(BlobKind::Output, run.attempt, run.node);
    Ok(keeper.storage.attach(key, layer.store(&store).await?, true).await?)
}
