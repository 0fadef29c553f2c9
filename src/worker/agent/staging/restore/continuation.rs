//! Rebuilds the working directory of an attempt that continues another, from its upload and the other's output files.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};

use super::{
    inputs,
    takeover::Earlier,
    write::{Target, restore},
};
use crate::agent::driver::path_text;
use crate::agent::staging::output::{origin, shares::Shares};
use crate::agent::staging::plan::Plan;
use crate::agent::staging::user::io_error;
use crate::data::attempt_dir::given;
use drigs_client::api::blob::ChunkStore;
use drigs_client::blob::{
    self, Content, FileTimes, Layer, Limits, Origin, Tree,
    edits::{self, Edits, Versions},
};
use drigs_core::model::{Assignment, Collect as _, Downloads, JobSpec};

#[derive(Default)]
pub struct Continuation {
    /// The output files of the job that is resumed, with this node's first.
    outputs: Vec<Layer>,
    has_snapshot: bool,
    origin: Option<Origin>,
    /// The paths at which the new upload and inputs differ from those of the resumed job.
    edits: BTreeSet<PathBuf>,
    /// Whether the snapshot is that of the resumed job, and so is older than the edits.
    has_copied_snapshot: bool,
}

impl Continuation {
    /// Compares the uploads, and the new one with the `outputs`.
    ///
    /// # Errors
    /// The new upload conflicts with what the resumed job has left.
    pub async fn read(
        store: &Arc<dyn ChunkStore>,
        assignment: &Assignment,
        (stored, snapshot, outputs): (&Downloads, &[Layer], Vec<Layer>),
    ) -> blob::Result<Continuation> {
        let (spec, remote) = (&assignment.spec, assignment.spec.remote());
        let (has_copied_snapshot, has_snapshot) =
            (stored.has_copied_checkpoints, !snapshot.is_empty());
        let origin = snapshot
            .iter()
            .filter(|_| remote.resumable)
            .chain(&outputs)
            .find_map(|it| it.about.origin.clone());
        let found = Continuation {
            outputs,
            has_snapshot,
            origin,
            has_copied_snapshot,
            edits: BTreeSet::new(),
        };
        let has_old_files = has_copied_snapshot || !found.outputs.is_empty();
        let Some((resume, choices)) =
            remote.resume.zip(remote.resume_output).filter(|_| has_old_files)
        else {
            return Ok(found);
        };
        let mut edits = upload_edits(store, spec, stored).await?;
        if let Some(origin) = &found.origin {
            let new = remote.inputs.iter().filter(|it| !origin.inputs.contains(&it.to_string()));
            let jobs = new.map(|it| it.job).into_set();
            for nodes in inputs::by_task(&stored.inputs).filter(|it| jobs.contains(&it[0].job)) {
                let (dir, files) = (
                    blob::relative_path(nodes[0].directory.as_ref())?,
                    inputs::read(nodes, store).await?.items,
                );
                edits.add(
                    files
                        .into_iter()
                        .filter(|it| !matches!(it.1.content, Content::Directory))
                        .map(|it| dir.join(it.0)),
                );
            }
        }
        let copied = snapshot
            .iter()
            .filter(|_| has_copied_snapshot)
            .map(|it| edits::in_working_dir(it, spec, assignment.attempt.task.index));
        let layers = Vec::from_iter(found.outputs.iter().cloned().chain(copied));
        if !choices.prefers_upload {
            edits.check(&layers, resume).await?;
        }
        Ok(Continuation { edits: &edits.paths() - &edits.shared_with(&layers).await?, ..found })
    }

    /// Continues in the directory of `earlier`.
    pub fn of(earlier: &Earlier) -> Continuation {
        Continuation { origin: Some(earlier.origin.clone()), ..Continuation::default() }
    }

    /// Returns a notice for the job's output if its directory has another path than in the earlier attempt.
    pub fn path_notice(&self, plan: &Plan) -> Option<String> {
        let (earlier, own) = (&self.origin.as_ref()?.path, plan.seen_dir()?.display().to_string());
        (!earlier.is_empty() && *earlier != own).then(|| format!(
            "the working directory was {earlier} and is now {own}, so absolute paths in the restored files are no longer valid; only a worker that can create mounts, as root can, gives a project its own path"
        ))
    }

    /// Gives the upload in the attempt's directory `draft` the times that they would have by hand: only the edits are newer
    /// than the output files, and `submitted` orders the rest. Records the new origin there. `seen` is the path of the working directory.
    /// Blocks.
    pub fn date_upload(
        &self,
        draft: &Path,
        seen: &Path,
        inputs: Vec<String>,
        mut submitted: FileTimes,
    ) -> std::io::Result<()> {
        let Some(Origin { uploaded_at, edited, log_history, results, setup, removed, .. }) =
            &self.origin
        else {
            return Ok(());
        };
        // The clock of the other machine may be ahead.
        let times = self
            .outputs
            .iter()
            .flat_map(|it| it.items.values())
            .flat_map(|it| it.attributes)
            .map(|it| it.time());
        let later = times.filter_map(|it| it.checked_add(Duration::from_millis(1)));
        let now = later.fold(SystemTime::now(), Ord::max);
        let edited = edited.iter().map(|(path, at)| (PathBuf::from(path), *at));
        let order = Vec::from_iter(self.edits.iter().map(|it| submitted.0.get(it)).into_set());
        let new = self.edits.iter().map(|path| {
            let rank = order.partition_point(|it| *it < submitted.0.get(path));
            (path.clone(), now.checked_add(Duration::from_micros(rank as u64)).unwrap_or(now))
        });
        let edited = edited.chain(new).into_map();
        let uploaded_at = uploaded_at.unwrap_or(now);
        submitted.0.retain(|path, _| !edited.contains_key(path));
        submitted.limit_to(uploaded_at);
        given::set_times(draft, &|path| {
            edited.get(path).or(submitted.0.get(path)).copied().or(Some(uploaded_at))
        })?;
        let edited = edited.into_iter().map(|(path, at)| (path.into(), at)).collect();
        let origin = Origin {
            path: path_text(seen),
            uploaded_at: Some(uploaded_at),
            edited,
            inputs,
            log_history: log_history.clone(),
            results: results.clone(),
            setup: setup.clone(),
            removed: removed.clone(),
        };
        origin::write(draft, &origin)
    }

    /// Whether the attempt continues nothing, so that its upload keeps the submitter's times.
    pub fn is_new(&self) -> bool {
        self.origin.is_none()
    }

    pub fn replays(&self, plan: &Plan) -> bool {
        self.origin.as_ref().is_some_and(|it| plan.replays(it))
    }

    /// Whether [`restore`](Self::restore) or a snapshot changes the working directory.
    pub fn has_files(&self) -> bool {
        self.has_snapshot || !self.outputs.is_empty()
    }

    /// Writes the earlier attempt's output files, and repeats its deletions. A snapshot is restored afterwards.
    pub async fn restore(&self, target: &Target, plan: &Plan) -> blob::Result<Shares> {
        let synced =
            self.outputs.iter().filter(|_| self.has_snapshot).flat_map(|it| &it.about.synced);
        let synced = synced.map(Path::new).into_set();
        let mut layer = Layer::merge(self.outputs.iter().cloned());
        layer.items.retain(|path, it| match it.content {
            Content::Deleted => !self.edits.contains(path),
            _ => !path.ancestors().any(|it| self.edits.contains(it) || synced.contains(it)),
        });
        let files = layer.items.iter().filter(|it| !matches!(it.1.content, Content::Directory));
        let writers =
            files.filter_map(|(path, it)| Some((path.clone(), it.attributes?.node))).into_map();
        restore(layer, target, None).await.map(|()| Shares::new(writers, plan.node, plan.nodes))
    }

    /// Returns the paths below `dir` of the working directory that the snapshot must leave alone, relative to `dir`.
    pub fn kept_below(&self, dir: &Path) -> BTreeSet<PathBuf> {
        let edits = self.edits.iter().filter(|_| self.has_copied_snapshot);
        edits.filter_map(|it| it.strip_prefix(dir).ok().map(Path::to_owned)).into_set()
    }
}

/// Compares the job's upload with that of the job which it resumes.
async fn upload_edits(
    store: &Arc<dyn ChunkStore>,
    spec: &JobSpec,
    stored: &Downloads,
) -> blob::Result<Edits> {
    let trees = [stored.original_files, spec.remote().files];
    if trees[0] == trees[1] && spec.files.is_none() {
        return Ok(Edits::default());
    }
    // Without the original upload, every file counts as new. That can only add conflicts.
    let mut versions = [Versions::default(), Versions::default()];
    for (versions, tree) in versions.iter_mut().zip(trees) {
        if let Some(tree) = tree {
            *versions = Versions::of(&Tree::open(store, tree.root).await?).await?;
        }
    }
    let [original, mut new] = versions;
    if let Some(packed) = spec.files.as_ref().and_then(|it| it.packed.clone()) {
        let read = move || {
            let mut archive =
                zstd::Decoder::new(&packed[..]).map_err(io_error("decompress", "--files"))?;
            blob::read_tar(&mut archive, Limits::default(), &mut new).map(|()| new)
        };
        new = blob::on_thread(read).await?;
    }
    Ok(Edits::between(original, new))
}
