//! Adds paths to the artifacts of a task after its attempt has ended.

use std::{path::Path, sync::Arc};

use super::keeper::{Keeper, Obstacle, last_attempt};
use super::sources;
use crate::history::runs::Run;
use drigs_client::api::{
    blob::ChunkStore,
    output_files::{Uploaded, WorkerRequest},
};
use drigs_client::blob::{self, Layer, Tree};
use drigs_core::model::{BlobKey, BlobKind, Input, Job, TaskId, UserName};

/// What the artifacts of a task lack.
#[derive(Default)]
pub struct Omissions {
    pub missing: Vec<String>,
    pub notes: Vec<String>,
}

/// A task that runs or waits is left alone, because its job's spec already has the paths.
pub async fn add(
    keeper: &Keeper,
    task: TaskId,
    owner: &UserName,
    paths: &[String],
) -> Result<Omissions, Obstacle> {
    let is_unfinished = keeper.replica.raft.read(|state| {
        state.tasks.get(&task).is_some()
            || state.jobs.get(&task.job).is_some_and(|it| it.queued.contains(task.index))
    });
    let runs = keeper.runs(task).await?;
    let runs = last_attempt(&runs);
    if let Some(run) = runs.iter().find(|it| it.is_running) {
        // The worker may have begun its uploads before it learned of the paths.
        return match keeper.describe(run, 0, "").await?.has_exited {
            true => Err(Obstacle::Temporary(format!("attempt {} is about to end", run.attempt))),
            false => Ok(Omissions::default()),
        };
    }
    if is_unfinished || runs.is_empty() {
        return Ok(Omissions::default());
    }
    let mut omissions = Omissions { missing: paths.to_vec(), notes: Vec::new() };
    for run in runs {
        let Uploaded { missing, notes, .. } = add_node(keeper, run, owner, paths).await?;
        omissions.missing.retain(|it| missing.contains(it));
        omissions.notes.extend(notes);
    }
    Ok(omissions)
}

/// Whether the artifacts of `source` have all that `input` selects. They list a directory only if it was stored whole.
pub async fn suffice(keeper: &Keeper, input: &Input, source: &Job) -> Result<bool, Obstacle> {
    let path = blob::relative_path(Path::new(input.path.as_deref().unwrap_or_default()))?;
    for task in sources::tasks(input.job, source, input.task)? {
        let mut is_found = false;
        for run in last_attempt(&keeper.runs(task).await?) {
            let key = BlobKey::new(BlobKind::Artifacts, run.attempt, run.node);
            let Some(stored) = keeper.stored(key) else { continue };
            is_found |= Layer::listed(keeper.open(&stored).await?).await?.items.contains_key(&path);
        }
        if !is_found {
            return Ok(false);
        }
    }
    Ok(true)
}

async fn add_node(
    keeper: &Keeper,
    run: &Run,
    owner: &UserName,
    paths: &[String],
) -> Result<Uploaded, Obstacle> {
    let key = BlobKey::new(BlobKind::Artifacts, run.attempt, run.node);
    let (_turn, store) = (keeper.turn(key).await, keeper.storage.writer(owner.clone())?);
    let uploaded = match keeper
        .upload(run, owner, WorkerRequest::UploadArtifacts { paths: paths.to_vec() })
        .await
    {
        Err(obstacle @ (Obstacle::Gone(_) | Obstacle::Temporary(_))) => {
            from_store(keeper, &store, run, paths).await?.ok_or(obstacle)?
        }
        uploaded => uploaded?,
    };
    let new = Layer::read(&store, uploaded.root).await?;
    if new.items.is_empty() {
        return Ok(uploaded);
    }
    let old = match keeper.stored(key) {
        Some(old) => Layer::read(&store, old.tree.root).await?,
        None => Layer::default(),
    };
    keeper.storage.attach(key, Layer::merge([new, old]).store(&store).await?, true).await?;
    Ok(uploaded)
}

/// Takes `paths` from the stored output files of `run`, if those have them.
async fn from_store(
    keeper: &Keeper,
    store: &Arc<dyn ChunkStore>,
    run: &Run,
    paths: &[String],
) -> blob::Result<Option<Uploaded>> {
    let Some(stored) = keeper.stored(BlobKey::new(BlobKind::Output, run.attempt, run.node)) else {
        return Ok(None);
    };
    let (tree, description) = Tree::open(store, stored.tree.root).await?.describe().await?;
    if !description.about.covers(paths) {
        return Ok(None);
    }
    let (mut named, mut missing) = (Vec::new(), Vec::new());
    for path in paths {
        match tree.select(Path::new(path)).await {
            Err(blob::Error::NotFound(_)) => missing.push(path.clone()),
            selected => named.extend([selected?.path, blob::relative_path(Path::new(path))?]),
        }
    }
    let is_named = |path: &Path| named.iter().any(|it| path.starts_with(it));
    let root = Layer::listed(tree)
        .await?
        .select(|it| is_named(it).then(|| it.into()))
        .store(store)
        .await?;
    Ok(Some(Uploaded { root, missing, notes: Vec::new() }))
}
