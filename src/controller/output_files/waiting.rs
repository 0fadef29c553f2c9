//! Provides a waiting job with the output files that it resumes from or reads.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    sync::Arc,
    time::Duration,
};

use tokio::time::{Instant, sleep};

use super::{
    artifacts, early_start,
    keeper::{self, Keeper, Obstacle, last_attempt},
    listing, sources,
};
use crate::history::runs::{self, Run};
use drigs_client::api::{ErrorKind, output_files::choose_attempt};
use drigs_client::blob::{
    Layer,
    edits::{Edits, Versions, in_working_dir},
};
use drigs_core::level::SNAPSHOTS_LEVEL;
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
    let has =
        |test: &dyn Fn(&Job) -> bool| replica.raft.read(|it| it.jobs.get(&id).is_some_and(test));
    let may_start = || has(&|it| it.early_worker().is_some());
    let has_started = || replica.raft.read(|it| it.tasks_of(id).any(|it| it.1.attempt().is_some()));
    let explain = async |reason: String| {
        if may_start() || has(&|it| it.awaited_output() != Some(&reason)) {
            let _ = propose(BlobChange::Await { job: id, reason }).await;
        }
    };
    while let Some(job) = replica.raft.read(|it| it.jobs.get(&id).cloned()) {
        let (began, mut source) = (Instant::now(), id);
        let keep_explained = async {
            loop {
                let could_start = may_start();
                sleep(early_start::WINDOW).await;
                if could_start || began.elapsed() > TRANSFER_TIME && !may_start() {
                    explain("waiting until the output files that it needs are stored".into()).await;
                }
            }
        };
        let result = tokio::select! {
            result = provide(&keeper, id, &job, &mut source) => result,
            never = keep_explained => never,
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
            // Only a retry would need the stored files.
            Err(obstacle) if has_started() => {
                explain(format!("cannot store the output files: {}", obstacle.cause())).await;
                while has_started() {
                    sleep(MIN_PAUSE).await;
                }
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
    let (mut outputs, mut artifacts, mut warning) = (BTreeSet::new(), BTreeSet::new(), None);
    for input in &remote.inputs {
        *current = input.job;
        let has_artifacts =
            raft.read(|it| it.blobs_of(input.job, Some(BlobKind::Artifacts)).next().is_some());
        let source = match runs::job(raft, input.job).await {
            Err(error) if has_artifacts && error.kind == ErrorKind::NotFound => continue,
            source => source?,
        };
        if source.user != job.user || !source.gives_output() {
            continue;
        }
        let paths = Vec::from_iter(input.path.clone());
        match sources::store(keeper, input.job, &source, input.task, &paths).await {
            Ok(()) => _ = outputs.insert(input.job),
            Err(Obstacle::Gone(cause)) if has_artifacts => {
                for other in remote.inputs.iter().filter(|it| it.job == input.job) {
                    if !artifacts::suffice(keeper, other, &source).await? {
                        return Err(Obstacle::Gone(format!(
                            "{cause}; to read an artifact that was added later, name it, as in --input {}:PATH",
                            input.job
                        )));
                    }
                }
                artifacts.insert(input.job);
            }
            // It ran in a directory that DRIGS did not make, so it never had output files.
            Err(Obstacle::Permanent(_)) if has_artifacts && !source.spec.has_files() => {
                _ = artifacts.insert(input.job)
            }
            Err(obstacle) => return Err(obstacle),
        }
    }
    let mut copies = Vec::new();
    if let Some((source, choices)) = remote.resume.zip(remote.resume_output) {
        *current = source.job;
        let original = runs::job(raft, source.job).await?;
        if original.user != job.user {
            return Err(Obstacle::Permanent(String::from("it belongs to another user")));
        }
        let resumption = Resumption { keeper, id, job, source, original, choices };
        copies = Box::pin(resumption.provide(&mut warning)).await?;
    }
    let is_recorded = raft.read(|it| it.counters.feature_level >= SNAPSHOTS_LEVEL);
    let output_inputs = outputs.difference(&artifacts).copied().filter(|_| is_recorded).collect();
    Ok(BlobChange::Provide { job: id, copies, warning, output_inputs })
}

impl Resumption<'_> {
    async fn provide(&self, warning: &mut Option<String>) -> Result<Vec<BlobCopy>, Obstacle> {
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
        if self.awaits_end() {
            let mut tasks = groups.iter().map(|it| TaskId { job: self.source.job, index: it.0 });
            self.keeper
                .replica
                .raft
                .read(|state| tasks.try_for_each(|it| sources::check_ended(state, it)))?;
        }
        let work = Vec::from_iter(groups.iter().map(|(old, new)| self.inherit(*old, new[0])));
        let (mut copies, mut edits) = (Vec::new(), BTreeMap::new());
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
            *warning = warning.take().or(inheritance.warning);
        }
        Ok(copies)
    }

    fn awaits_end(&self) -> bool {
        self.job.awaits_end() && self.choices.attempt.is_none()
    }

    /// Stores the output files of the original's task `old`, which the task `new` continues.
    async fn inherit(&self, old: u32, new: u32) -> Result<Inheritance, Obstacle> {
        let (task, remote) =
            (TaskId { job: self.source.job, index: old }, self.original.spec.remote());
        // After an early start, a resumable job's own snapshot has all that it needs.
        let own_snapshot = self.blobs(TaskId { job: self.id, index: new }, BlobKind::Checkpoint);
        if self.job.spec.remote().resumable && own_snapshot.iter().any(|it| it.0.attempt > 0) {
            return Ok(Inheritance::default());
        }
        let runs = self.keeper.runs(task).await?;
        let copied = self
            .blobs(task, BlobKind::Output)
            .into_iter()
            .map(|it| it.0)
            .filter(BlobKey::is_output_copy);
        let (original_files, copied): (Vec<_>, Vec<_>) =
            copied.partition(|it| it.node == BlobKey::ORIGINAL_FILES);
        let keys = |task| {
            Vec::from_iter(
                self.blobs(task, BlobKind::Checkpoint).iter().map(|it| (it.0, it.0.node)),
            )
        };
        let mut snapshot = if self.awaits_end() { keys(task) } else { Vec::new() };
        // The original may have become resumable since this job was submitted.
        let (own, mut is_last) = (self.job.spec.remote(), false);
        if !snapshot.is_empty() && (own.resumable != remote.resumable || !own.checkpoint_sync) {
            if own.checkpoint_sync {
                return Err(Obstacle::Permanent(String::from(
                    "only one of the two jobs is resumable; run `drigs rerun --resume` again",
                )));
            }
            (snapshot, is_last) = (Vec::new(), true);
        }
        let has_snapshot = !snapshot.is_empty() || !self.copied_snapshot(new).is_empty();
        let has_newer = self.original.output.iter().any(|it| it.newer_on_workers.contains(old));
        let mut found = if runs.is_empty() {
            let trees = Vec::from_iter(copied.into_iter().map(|it| (it, it.node)));
            let is_new = trees.is_empty() && !has_snapshot;
            if let Some(earlier) =
                remote.resume.filter(|_| self.original.awaited_output().is_some() && !has_snapshot)
            {
                return Err(Obstacle::Permanent(format!(
                    "it has not started, so resume job {earlier} instead"
                )));
            } else if is_new && self.source.task.is_some() {
                return Err(Obstacle::Gone(String::from("it never started")));
            }
            let warning = (is_new && self.awaits_end())
                .then(|| format!("task {task} never ran, so it starts from the beginning"));
            Inheritance { trees, warning }
        } else if remote.resumable && has_newer && !snapshot.is_empty() {
            let found = self.instead_of_snapshot(last_attempt(&runs)).await?;
            snapshot.retain(|_| found.trees.is_empty());
            found
        } else if has_snapshot && remote.resumable {
            Inheritance::default()
        } else if has_snapshot {
            self.beside_snapshot(last_attempt(&runs)).await
        } else {
            self.chosen(task, if is_last { last_attempt(&runs) } else { &runs }).await?
        };
        // What the original had only copied still dates from the upload of the job before it.
        let has_only_outputs = snapshot.is_empty() && self.awaits_end();
        let is_copied =
            runs.is_empty() || (!has_only_outputs && keys(task).iter().any(|it| it.0.attempt == 0));
        found.trees.extend(snapshot);
        let own_files =
            Some(BlobKey::files(task.job)).filter(|it| self.keeper.stored(*it).is_some());
        let files = original_files.first().copied().filter(|_| is_copied).or(own_files);
        found.trees.extend(files.map(|it| (it, BlobKey::ORIGINAL_FILES)));
        Ok(found)
    }

    /// Stores the files of all nodes, which are newer than the snapshot. Returns no trees if a node's cannot be reached.
    async fn instead_of_snapshot(&self, runs: &[Run]) -> Result<Inheritance, Obstacle> {
        let (mut trees, raft) = (Vec::new(), &self.keeper.replica.raft);
        for run in runs {
            let is_away = || {
                raft.read(|it| it.worker_named(&run.worker).is_none_or(|it| !it.1.is_connected()))
            };
            match self.keeper.store(run, &self.job.user, &[]).await {
                Ok(key) => trees.push((key, run.node)),
                Err(Obstacle::Permanent(cause)) => {
                    return Err(Obstacle::Permanent(format!(
                        "{cause}; to continue from its older snapshot, add --from-snapshot"
                    )));
                }
                Err(obstacle @ Obstacle::Temporary(_)) if !is_away() => return Err(obstacle),
                Err(obstacle) => {
                    let (task, cause) = (run.attempt.task, obstacle.cause());
                    let warning = format!(
                        "the job gets an earlier snapshot of task {task}, and not its final files, because {cause}"
                    );
                    return Ok(Inheritance { trees: Vec::new(), warning: Some(warning) });
                }
            }
        }
        Ok(Inheritance { trees, warning: None })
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
        let (mut found, spec) = (Inheritance::default(), &self.job.spec);
        let nodes = Vec::from_iter(runs.iter().filter(|it| Some(it.attempt.number) == number));
        // A conflict with new code is found only in the stored files.
        let cannot_conflict = self.choices.prefers_upload
            || (spec.files.is_none() && spec.remote().files == self.original.spec.remote().files);
        let needs_only_these = nodes.len() == 1
            && cannot_conflict
            && spec.tasks() == 1
            && spec.remote().inputs.is_empty()
            && self.blobs(task, BlobKind::Checkpoint).is_empty();
        for run in nodes {
            let resuming = needs_only_these.then_some(self.id);
            found
                .trees
                .push((self.keeper.store_for(resuming, run, &self.job.user, &[]).await?, run.node));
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
        let copied = self.copied_snapshot(new);
        let given = trees.iter().filter(|it| it.1 != BlobKey::ORIGINAL_FILES);
        let given = given.filter_map(|it| Some((it.0, keeper.stored(it.0)?)));
        let mut layers = Vec::new();
        for (key, blob) in Vec::from_iter(given.chain(copied)) {
            let layer = Layer::read(&keeper.storage.reader(blob.owner), blob.tree.root).await?;
            let is_snapshot = key.kind == BlobKind::Checkpoint;
            layers.push(if is_snapshot {
                in_working_dir(&layer, &self.job.spec, new)
            } else {
                layer
            });
        }
        let name =
            Resume { job: self.source.job, task: self.original.spec.array.as_ref().map(|_| old) };
        Ok(edits[&original.tree.root].check(&layers, name).await?)
    }

    /// Returns the snapshot that the task `new` got at its submission. After an early start, it can also have one of its own.
    fn copied_snapshot(&self, new: u32) -> Vec<(BlobKey, BlobRef)> {
        let mut all = self.blobs(TaskId { job: self.id, index: new }, BlobKind::Checkpoint);
        all.retain(|it| it.0.attempt == 0);
        all
    }

    fn blobs(&self, task: TaskId, kind: BlobKind) -> Vec<(BlobKey, BlobRef)> {
        self.keeper
            .replica
            .raft
            .read(|it| it.task_blobs(task, kind).map(|(key, blob)| (*key, blob.clone())).collect())
    }
}
