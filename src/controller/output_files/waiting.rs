//! Provides a waiting job with the output files that it resumes from or reads.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use tokio::time::{Instant, sleep, timeout};

use super::{
    keeper::{self, Keeper, Obstacle, last_attempt},
    listing, sources,
};
use crate::history::runs::{self, Run};
use drigs_client::api::output_files::choose_attempt;
use drigs_client::blob::{
    edits::{Edits, Layer, Versions},
    output::Manifest,
};
use drigs_core::model::{
    BlobChange, BlobCopy, BlobHash, BlobKey, BlobKind, BlobRef, Job, JobId, Resume, ResumeOutput,
    TaskId,
};
use drigs_core::state::Command;

const MIN_PAUSE: Duration = Duration::from_millis(500);
/// After a try, the pause is this multiple of its duration, up to [`MAX_PAUSE`].
const PAUSE_FACTOR: u32 = 10;
const MAX_PAUSE: Duration = Duration::from_secs(10);
/// A try that takes longer is transferring files.
const TRANSFER_TIME: Duration = Duration::from_secs(20);
/// A worker may need this long to list a large directory.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(600);

/// What one task of the original gives to the tasks that resume it.
#[derive(Default)]
struct Inheritance {
    /// Each tree, with the node that it gets.
    trees: Vec<(BlobKey, u32)>,
    warning: Option<String>,
}

/// The job that is resumed, and the new one.
struct Resumption<'a> {
    keeper: &'a Keeper,
    id: JobId,
    job: &'a Job,
    source: Resume,
    original: Job,
    choices: ResumeOutput,
}

/// Stores the output files that the job `id` waits for. Retries after a temporary [`Obstacle`], and fails the job after any other.
pub async fn serve(keeper: Arc<Keeper>, id: JobId) {
    let replica = &keeper.replica;
    let propose = async |change| replica.propose(Command::ChangeBlobs(change)).await.map(drop);
    let explain = async |reason: String| {
        if replica.raft.read(|it| it.jobs.get(&id).and_then(Job::awaited_output) != Some(&reason)) {
            let _ = propose(BlobChange::Await { job: id, reason }).await;
        }
    };
    while let Some(job) = replica.raft.read(|it| it.jobs.get(&id).cloned()) {
        let (began, mut source) = (Instant::now(), id);
        let result = {
            let mut work = pin!(provide(&keeper, id, &job, &mut source));
            match timeout(TRANSFER_TIME, &mut work).await {
                Ok(result) => result,
                Err(_) => {
                    let explained = explain(String::from(
                        "waiting until the output files that it needs are stored",
                    ));
                    futures::join!(work, explained).0
                }
            }
        };
        let result = match result {
            Ok(change) => propose(change).await.map_err(Obstacle::from),
            Err(obstacle) => Err(obstacle),
        };
        match result {
            Ok(()) => return,
            Err(Obstacle::Temporary(cause)) => {
                explain(format!("waiting for the output files of job {source}, because {cause}"))
                    .await;
            }
            Err(obstacle) => {
                let mut reason =
                    format!("cannot use the output files of job {source}: {}", obstacle.cause());
                if matches!(obstacle, Obstacle::Gone(_))
                    && job.spec.remote().resume.is_some_and(|it| it.job == source)
                {
                    reason += "; to start again, leave out --resume";
                }
                let _ = propose(BlobChange::Refuse { job: id, reason }).await;
            }
        }
        sleep((began.elapsed() * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE)).await;
    }
}

/// Stores all that `job` needs, and returns the change that ends its wait. Sets `current` to the job whose files it is getting.
async fn provide(
    keeper: &Keeper,
    id: JobId,
    job: &Job,
    current: &mut JobId,
) -> Result<BlobChange, Obstacle> {
    let (raft, remote) = (&keeper.replica.raft, job.spec.remote());
    let own = async |id: JobId| {
        let source = runs::job(raft, id).await?;
        (source.user == job.user)
            .then_some(source)
            .ok_or(Obstacle::Permanent(String::from("it belongs to another user")))
    };
    for input in &remote.inputs {
        *current = input.job;
        let has_artifacts =
            raft.read(|it| it.blobs_of(input.job, Some(BlobKind::Artifacts)).next().is_some());
        if !has_artifacts && runs::job(raft, input.job).await?.spec.remote().artifacts.is_empty() {
            let paths = Vec::from_iter(input.path.clone());
            sources::store(keeper, input.job, &own(input.job).await?, input.task, &paths).await?;
        }
    }
    let Some((source, choices)) = remote.resume.zip(remote.resume_output) else {
        return Ok(BlobChange::Provide { job: id, copies: Vec::new(), warning: None });
    };
    *current = source.job;
    let original = own(source.job).await?;
    Box::pin(Resumption { keeper, id, job, source, original, choices }.provide()).await
}

impl Resumption<'_> {
    async fn provide(&self) -> Result<BlobChange, Obstacle> {
        let indices = self.job.spec.indices();
        if indices.len() > Resume::MAX_CHECKPOINTS as u64 {
            return Err(Obstacle::Permanent(format!(
                "--resume continues at most {} tasks; select fewer with --array",
                Resume::MAX_CHECKPOINTS
            )));
        }
        // Pairs of a task of the original, and the new tasks that continue it.
        let groups = match self.source.task {
            Some(old) => vec![(old, Vec::from_iter(indices.iter()))],
            None => indices.iter().map(|it| (it, vec![it])).collect(),
        };
        let work = Vec::from_iter(groups.iter().map(|(old, new)| self.inherit(*old, new[0])));
        let (mut copies, mut warning, mut edits) = (Vec::new(), None, BTreeMap::new());
        for ((old, new), inheritance) in groups.iter().zip(keeper::all(work).await?) {
            if !self.choices.prefers_upload {
                self.check_conflicts(*old, new[0], &inheritance.trees, &mut edits).await?;
            }
            for &task in new {
                copies.extend(inheritance.trees.iter().map(|&(from, node)| BlobCopy {
                    from,
                    task,
                    node,
                }));
            }
            warning = warning.or(inheritance.warning);
        }
        Ok(BlobChange::Provide { job: self.id, copies, warning })
    }

    /// Stores the output files of the original's task `old`, which the task `new` continues.
    async fn inherit(&self, old: u32, new: u32) -> Result<Inheritance, Obstacle> {
        let (task, remote) =
            (TaskId { job: self.source.job, index: old }, self.original.spec.remote());
        let runs = self.keeper.runs(task).await?;
        let copied = self
            .blobs(task, BlobKind::Output)
            .into_iter()
            .map(|it| it.0)
            .filter(BlobKey::is_output_copy);
        let (original_files, copied): (Vec<_>, Vec<_>) =
            copied.partition(|it| it.node == BlobKey::ORIGINAL_FILES);
        let has_snapshot =
            !self.blobs(TaskId { job: self.id, index: new }, BlobKind::Checkpoint).is_empty();
        let mut found = if runs.is_empty() {
            if let Some(earlier) =
                remote.resume.filter(|_| self.original.awaited_output().is_some() && !has_snapshot)
            {
                return Err(Obstacle::Permanent(format!(
                    "it has not started, so resume job {earlier} instead"
                )));
            }
            Inheritance {
                trees: copied.into_iter().map(|it| (it, it.node)).collect(),
                warning: None,
            }
        } else if has_snapshot && remote.resumable {
            Inheritance::default()
        } else if has_snapshot {
            self.beside_snapshot(last_attempt(&runs)).await
        } else {
            self.chosen(task, &runs).await?
        };
        // What the original had only copied still dates from the upload of the job before it.
        let is_copied = runs.is_empty()
            || self.blobs(task, BlobKind::Checkpoint).iter().any(|it| it.0.attempt == 0);
        let own_files =
            Some(BlobKey::files(task.job)).filter(|it| self.keeper.stored(*it).is_some());
        let files = original_files.first().copied().filter(|_| is_copied).or(own_files);
        found.trees.extend(files.map(|it| (it, BlobKey::ORIGINAL_FILES)));
        Ok(found)
    }

    /// A task with a snapshot does not wait for its other output files, because their machine may be lost.
    async fn beside_snapshot(&self, runs: &[Run]) -> Inheritance {
        if runs.iter().any(|it| it.is_running) {
            return Inheritance::default();
        }
        let mut trees = Vec::new();
        for run in runs {
            match self.keeper.store(run, &self.job.user, &[]).await {
                Ok(key) => trees.push((key, run.node)),
                Err(_) if !self.original.spec.has_files() => return Inheritance::default(),
                Err(obstacle) => {
                    let warning = format!(
                        "the job gets the checkpoint and artifacts of job {}, but not its other output files, because {}",
                        self.source,
                        obstacle.cause()
                    );
                    return Inheritance { trees: Vec::new(), warning: Some(warning) };
                }
            }
        }
        Inheritance { trees, warning: None }
    }

    /// Stores the output files of the attempt that the user has chosen, or of the only one that has any.
    async fn chosen(&self, task: TaskId, runs: &[Run]) -> Result<Inheritance, Obstacle> {
        let mut number = self.choices.attempt;
        if let Some(run) =
            runs.iter().find(|it| it.is_running && number.is_none_or(|n| n == it.attempt.number))
        {
            return Err(Obstacle::Temporary(format!("attempt {} has not ended", run.attempt)));
        }
        if number.is_none() && last_attempt(runs).len() < runs.len() {
            let mut entries = Vec::new();
            for run in runs {
                entries.push(listing::locate(self.keeper, run, 0, "", DESCRIBE_TIMEOUT).await?);
            }
            number = choose_attempt(&entries).map_err(Obstacle::Permanent)?;
        }
        let number = number.or(runs.last().map(|it| it.attempt.number));
        let mut found = Inheritance::default();
        for run in runs.iter().filter(|it| Some(it.attempt.number) == number) {
            let artifacts = BlobKey::new(BlobKind::Artifacts, run.attempt, run.node);
            let key = match self.keeper.store(run, &self.job.user, &[]).await {
                Err(Obstacle::Gone(cause)) if self.keeper.stored(artifacts).is_some() => {
                    found.warning =
                        Some(format!("the job gets only the artifacts of {task}, because {cause}"));
                    artifacts
                }
                stored => stored?,
            };
            found.trees.push((key, run.node));
        }
        if found.trees.is_empty() {
            found.warning = Some(format!(
                "task {task} did not run in the chosen attempt, so it starts from the beginning"
            ));
        }
        Ok(found)
    }

    /// Refuses what the worker would refuse, before the job takes any resources. `edits` caches the edits of each original upload.
    async fn check_conflicts(
        &self,
        old: u32,
        new: u32,
        trees: &[(BlobKey, u32)],
        edits: &mut BTreeMap<BlobHash, Edits>,
    ) -> Result<(), Obstacle> {
        let keeper = self.keeper;
        let original = trees
            .iter()
            .find(|it| it.1 == BlobKey::ORIGINAL_FILES)
            .and_then(|it| keeper.stored(it.0));
        let uploads = original.zip(keeper.stored(BlobKey::files(self.id)));
        let Some((original, upload)) = uploads.filter(|(a, b)| a.tree != b.tree) else {
            return Ok(());
        };
        if let Entry::Vacant(entry) = edits.entry(original.tree.root) {
            let before = Versions::of(&keeper.open(&original).await?).await?;
            let after = Versions::of(&keeper.open(&upload).await?).await?;
            entry.insert(Edits::between(before, after));
        }
        let mut layers = Vec::new();
        let outputs = Vec::from_iter(
            trees
                .iter()
                .filter(|it| it.1 != BlobKey::ORIGINAL_FILES)
                .filter_map(|it| keeper.stored(it.0)),
        );
        for blob in outputs {
            let (tree, manifest) = Manifest::split(keeper.open(&blob).await?).await?;
            layers.push(Layer::of_output(tree, manifest.as_ref()));
        }
        for (_, blob) in self.blobs(TaskId { job: self.id, index: new }, BlobKind::Checkpoint) {
            layers.push(Layer::of_snapshot(keeper.open(&blob).await?, &self.job.spec, new).await?);
        }
        let name =
            Resume { job: self.source.job, task: self.original.spec.array.as_ref().map(|_| old) };
        Ok(edits[&original.tree.root].check(&layers, name).await?)
    }

    fn blobs(&self, task: TaskId, kind: BlobKind) -> Vec<(BlobKey, BlobRef)> {
        self.keeper
            .replica
            .raft
            .read(|it| it.task_blobs(task, kind).map(|(key, blob)| (*key, blob.clone())).collect())
    }
}
