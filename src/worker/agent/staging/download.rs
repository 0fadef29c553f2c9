//! Fetches everything that an attempt needs before it starts: files, inputs, checkpoint and secrets.
//!
//! The attempt's directory is built in `staging/`, and moves to `attempts/` when the job starts. So an interrupted download
//! leaves no attempt behind, and a restarted agent simply begins it again.

use std::{fs::File, path::Path, sync::Arc, time::Duration};

use anyhow::Context as _;
use futures::TryStreamExt as _;
use tokio::{sync::Mutex, task::JoinHandle};

use super::{
    cache::Cache,
    client::Client,
    datasets::{self, DatasetDownload},
    draft::Draft,
    failure::{Failure, classify, lacks_room},
    fills::Fills,
    output::origin,
    plan::{Directories, Plan, needs_secrets},
    project_path,
    restore::{
        continuation::Continuation,
        inputs,
        lenders::{Lenders, Project},
        local_outputs::{Reader, StoredOutputs},
        snapshot, source, upload,
    },
    snapshots::location::{Setup, TaskDir},
    space::Shortfall,
};
use crate::data::attempt_dir::{
    DataDir, FILES,
    given::{self, replay::Replay},
};
use crate::data::secrets::SecretEnv;
use crate::data::settings::steps;
use crate::data::{self, room};
use crate::system::{account::Account, clock::CLOCK_TICK, space::Space};
use drigs_client::api::{ErrorKind, blob::ChunkStore};
use drigs_client::blob::{self, Layer, Tree};
use drigs_client::{
    rpc::{dialer::Dialer, secret_service::JOB_TOKEN},
    spawn_blocking,
};
use drigs_core::model::{
    Assignment, AttemptId, Bytes, DatasetSource, Downloads, InputTree, JobSpec, UserName,
};

/// Maximum wait for the removal of a partial download.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(60);

/// The result of downloading everything that an attempt needs before it can start.
pub struct Staged {
    pub plan: Plan,
    pub directories: Directories,
    pub secrets: Option<SecretEnv>,
    /// The controller addresses that the job uses to start [steps](drigs_core::model::Steps). Empty for a job that does not use
    /// steps.
    pub controllers: Vec<String>,
    /// Messages for the job's output about the restored snapshot.
    pub checkpoint_notices: Vec<String>,
    /// Says which files a resumable job continues from.
    pub source: Option<String>,
    pub draft: Arc<Draft>,
    _task_dir: Option<TaskDir>,
    /// Keeps the link at the project's path from other attempts.
    pub path_lock: Option<File>,
    /// Keeps the datasets from being evicted before the shim holds them.
    pub dataset_locks: Vec<File>,
    /// The result of [`given::record`].
    pub given_at: Duration,
}

pub struct Download {
    pub assignment: Assignment,
    pub account: Option<Account>,
    pub dir: DataDir,
    pub client: Client,
    pub cache: Arc<Cache>,
    pub fills: Arc<Fills>,
    pub lenders: Arc<Lenders>,
    pub outputs: Arc<StoredOutputs>,
    /// Makes the tasks of a job array download one at a time, so that all but the first find the data in the cache.
    pub turn: Arc<Mutex<()>>,
    pub checkpoint_budget: u64,
}

impl Download {
    pub async fn run(self) -> Result<Staged, Failure> {
        let owner = self.assignment.user.as_ref().map(UserName::as_str);
        if self.assignment.attempt.is_preparation() {
            return Box::pin(self.prepare(owner))
                .await
                .map_err(|it| Failure::Job(format!("{it:#}")));
        }
        let (mut cache_owner, mut margin, mut held) = (owner, room::MARGIN, Vec::new());
        loop {
            let (result, missing) = self.stage_and_measure(cache_owner).await;
            let Some(missing) = missing else { return result.map_err(|error| classify(&error)) };
            let (dir, spec) = (self.dir.clone(), self.assignment.spec.clone());
            // Otherwise one of the job's datasets would make room for the next, and the download would never end.
            let make_room = move || {
                let own = data::datasets::entries(&dir, &spec).filter_map(|it| it.hold().ok());
                (Vec::from_iter(own), room::for_attempt(&dir, missing.0, margin))
            };
            let (locks, has_freed) = spawn_blocking(make_room).await.unwrap_or_default();
            held.extend(locks);
            // Further tries bypass the cache, whose copy of the download may be what did not fit.
            if cache_owner.take().is_none() && !has_freed {
                return result.map_err(|error| classify(&error));
            }
            margin = margin.saturating_mul(4);
        }
    }

    /// Unlike an attempt, a preparation deletes nothing to make room.
    async fn prepare(&self, owner: Option<&str>) -> anyhow::Result<Staged> {
        let (dir, spec, cache) =
            (self.dir.clone(), self.assignment.spec.clone(), self.cache.clone());
        let (has_room, capacity) =
            spawn_blocking(move || (leaves_room(&dir, &spec), cache.capacity())).await?;
        anyhow::ensure!(has_room, "the disk has too little spare space");
        read_ahead(&self.store(owner), &self.assignment.read_ahead, capacity / 2).await?;
        self.stage_and_measure(owner).await.0
    }

    /// Tries the download once. If the disk of the data directory is too full, also returns how much is known to be missing, after
    /// the partial download is removed.
    async fn stage_and_measure(
        &self,
        owner: Option<&str>,
    ) -> (anyhow::Result<Staged>, Option<Bytes>) {
        let (shortfall, mut removal) = (Arc::new(Shortfall::default()), None);
        let result = self.stage(owner, &shortfall, &mut removal).await;
        if !result.as_ref().is_err_and(lacks_room) {
            return (result, None);
        }
        if let Some(removal) = removal {
            let _ = tokio::time::timeout(REMOVAL_TIMEOUT, removal).await;
        }
        (result, shortfall.bytes())
    }

    /// Returns the store that reads through the cache of `owner`, if there is one.
    fn store(&self, owner: Option<&str>) -> Arc<dyn ChunkStore> {
        owner.map_or_else(|| self.client.store(), |it| self.cache.wrap(it, self.client.store()))
    }

    /// Uses the cache of `owner`, or none. Sets `removal` to the task that removes the [`Draft`].
    async fn stage(
        &self,
        owner: Option<&str>,
        shortfall: &Arc<Shortfall>,
        removal: &mut Option<JoinHandle<()>>,
    ) -> anyhow::Result<Staged> {
        let Assignment { attempt, spec, .. } = &self.assignment;
        let (remote, account) = (spec.remote(), self.account.as_ref());
        let target = self.dir.attempt(*attempt);
        let (mut plan, mut directories) =
            Plan::new(&self.assignment, account.cloned(), &target).map_err(anyhow::Error::msg)?;
        let mut path_lock = None;
        if directories.is_private && !attempt.is_preparation() {
            let project;
            (project, path_lock) = Box::pin(project_path::choose(spec, account, &target)).await;
            project.into_iter().for_each(|it| plan.show_as(it, &mut directories));
        }
        let (stored, store) = (self.list_downloads().await?, self.store(owner));
        if spec.has_files() && !attempt.is_preparation() {
            plan.cluster = Some(self.client.cluster_id().await.map_err(blob::Error::from)?);
        }
        // The upload of its output files keeps that attempt from lending.
        stored.local_output.iter().for_each(|it| self.lenders.withdraw(it.task));
        let mut checkpoint_notices = Vec::new();
        let earlier = Box::pin(source::find_earlier(
            (&self.dir, &self.lenders),
            *attempt,
            &plan,
            (&stored, &store),
            &mut checkpoint_notices,
        ))
        .await?;
        let (mut continuation, mut layers) =
            (earlier.as_ref().map(Continuation::of).unwrap_or_default(), Vec::new());
        for tree in stored.checkpoints.iter().filter(|_| earlier.is_none()) {
            layers.push(
                Box::pin(Layer::read(&store, tree.root))
                    .await
                    .context("cannot read the job's checkpoint")?,
            );
        }
        let source =
            source::describe(earlier.as_ref(), layers.first().filter(|_| remote.resumable));
        if directories.is_private && (remote.resumable || remote.resume_output.is_some()) {
            if earlier.is_none() {
                let read = async {
                    let (data, account) = (self.dir.clone(), account.cloned());
                    let owner = self.assignment.user.as_ref().map(ToString::to_string);
                    let outputs =
                        self.outputs.read(&stored, &store, Reader { data, owner, account }).await?;
                    Continuation::read(&store, &self.assignment, (&stored, &layers, outputs)).await
                };
                continuation = Box::pin(read).await.context("cannot resume")?;
            }
            checkpoint_notices.extend(continuation.path_notice(&plan));
        }
        if stored.has_earlier_output
            && layers.is_empty()
            && earlier.is_none()
            && directories.is_private
        {
            let job = attempt.task.job;
            let advice = if remote.resumable {
                ""
            } else {
                ", and with --resumable every attempt continues from the one before"
            };
            checkpoint_notices.push(format!(
                "an earlier attempt left output files, but this one starts without them; `drigs artifacts --output-files {job}` lists them{advice}"
            ));
        }
        let mut is_new =
            plan.checkpoint_dir.as_ref().is_some_and(|it| it.starts_with(target.path()));
        let mut task_dir = None;
        if is_new && !spec.uses_container() && !remote.resumable {
            let cluster = self.client.cluster_id().await.map_err(blob::Error::from)?;
            // Checkpoints record their own absolute paths, so a job that resumes another needs the same directory.
            let inherited = remote.resume.and(layers.first()).and_then(TaskDir::name_in);
            let names =
                Vec::from_iter(inherited.into_iter().chain(TaskDir::names(&cluster, attempt.task)));
            let (data, target) = (self.dir.clone(), target.clone());
            let claim = move || {
                let claimed = TaskDir::claim(&names, &data, &target, (&mut plan, &mut directories));
                claimed.map(|(dir, is_new)| (Some(dir), is_new, plan, directories))
            };
            (task_dir, is_new, plan, directories) =
                spawn_blocking(claim).await?.context("cannot create the checkpoint directory")?;
        }
        let mut setup = Setup::new(&directories, task_dir.as_ref(), self.checkpoint_budget);
        let path = self.dir.staging().join(format!("{attempt}-{:x}", rand::random::<u64>()));
        let (draft, task) = Draft::new(path, target, account.cloned(), shortfall.clone());
        *removal = Some(task);
        let unwritable = || format!("cannot write to {}", self.dir.root().display());
        let saved = plan.clone();
        let created =
            spawn_blocking(move || draft.create(&saved).map(|()| Arc::new(draft))).await?;
        let draft = created.with_context(unwritable)?;

        let (dialer, wanted) = match spec.batch().steps {
            Some(_) => {
                let dialer = self.client.dialer().await.map_err(blob::Error::from)?;
                (Some(dialer), "access token and secrets")
            }
            None => (None, "secrets"),
        };
        let secrets = self.secrets(dialer.as_ref().and_then(Dialer::proxy_url)).await;
        let secrets = secrets.with_context(|| format!("cannot fetch the job's {wanted}"))?;
        let continuation = Arc::new(continuation);
        let (project, mut upload) = (Project::of(&self.assignment, &plan), None);
        let shares_upload = earlier.is_none() && !attempt.is_preparation() && spec.files.is_none();
        if earlier.as_ref().is_none_or(|it| it.needs_upload) {
            let cache = (owner.map(|it| (&self.cache, it)), &*self.turn);
            let lenders = shares_upload.then_some((&self.lenders, (*attempt, &project)));
            upload =
                Box::pin(upload::fetch(spec, &draft, &store, cache, lenders, &continuation, &plan))
                    .await?;
            for nodes in inputs::by_task(&stored.inputs) {
                let _turn = self.turn.lock().await;
                inputs::fetch(nodes, &plan, &draft, &store).await?;
            }
        }
        let dataset_locks = self.fetch_datasets(&draft).await?;
        let mut given_at = Duration::ZERO;
        let results_file =
            data::results::path(draft.target(), spec.uses_container() || account.is_some());
        if let Some(earlier) = earlier {
            let (own, file, plan) = (draft.clone(), results_file.clone(), plan.clone());
            let prepare = move || {
                own.results_target(&file).and_then(|_| earlier.prepare(own.path(), &plan))?;
                std::io::Result::Ok(own.earlier.set((earlier, file)).is_ok())
            };
            spawn_blocking(prepare).await?.with_context(unwritable)?;
        } else {
            // What earlier attempts have left is restored afterwards, because it counts as output.
            let (own, discards_output) = (draft.clone(), remote.discard_output);
            given_at = spawn_blocking(move || own.record_files(discards_output))
                .await?
                .with_context(unwritable)?;
            let replays = continuation.replays(&plan);
            if replays && plan.nodes <= 1 {
                draft.originals.get_or_init(data::own_names::partial);
            }
            let files = draft.target_at(draft.target().files());
            let shares = Box::pin(continuation.restore(&files, &plan))
                .await
                .context("cannot restore the output files of the earlier attempt")?;
            if plan.checkpoint_dir.is_some() {
                let restored = snapshot::all(
                    &self.assignment,
                    &layers,
                    (&draft, &results_file, is_new),
                    (&plan, &setup),
                    &continuation,
                );
                checkpoint_notices.extend(Box::pin(restored).await?);
            }
            if directories.is_private && (continuation.has_files() || !layers.is_empty()) {
                let (own, uid) = (draft.clone(), account.map(|it| it.uid));
                let record = move || {
                    let dir = own.path();
                    shares.write(dir)?;
                    let restored_at = given::record_restored(dir, &shares.foreign())?;
                    if replays {
                        let originals = own.originals.get().cloned();
                        Replay::write(
                            dir,
                            &dir.join(FILES),
                            originals,
                            &origin::written(dir),
                            uid,
                        )?;
                    }
                    std::io::Result::Ok(restored_at)
                };
                given_at = spawn_blocking(record).await?.with_context(unwritable)?;
            }
        }
        // Inputs and the files of other nodes count as given too, and can replace uploaded ones.
        if let Some(upload) =
            upload.filter(|_| shares_upload && remote.inputs.is_empty() && plan.nodes <= 1)
        {
            let (lenders, own, attempt) = (self.lenders.clone(), draft.clone(), *attempt);
            let times = remote.file_times.filter(|_| continuation.is_new());
            spawn_blocking(move || lenders.offer((attempt, own.path()), project, &upload, times))
                .await?;
        }
        if plan.checkpoint_dir.is_some() {
            (setup.results_file, setup.interval) =
                (Some(results_file), spec.checkpoint.as_ref().map(|it| it.interval));
            setup.has_restored = !layers.is_empty();
            let own = draft.clone();
            spawn_blocking(move || setup.write(own.path())).await?.with_context(unwritable)?;
        }
        if !layers.is_empty() {
            // File times come from a coarse clock, and must show that the restored files are older than the job.
            tokio::time::sleep(CLOCK_TICK * 2).await;
        }
        if plan.is_coordinated && plan.has_results() {
            Box::pin(draft.record_given(layers, &plan)).await.with_context(unwritable)?;
        }
        let controllers = dialer.as_ref().map(Dialer::addresses).unwrap_or_default();
        Ok(Staged {
            plan,
            directories,
            secrets,
            controllers,
            checkpoint_notices,
            source,
            draft,
            _task_dir: task_dir,
            path_lock,
            dataset_locks,
            given_at,
        })
    }

    /// Fetches the job's secrets from the controllers, as environment variables. If the job reaches the controllers through a
    /// `proxy`, that URL is added as a secret too, because it may contain a password.
    async fn secrets(&self, proxy: Option<&str>) -> blob::Result<Option<SecretEnv>> {
        if !needs_secrets(&self.assignment.spec) {
            return Ok(None);
        }
        let mut values = self.client.secrets().await.map_err(|error| {
            match error.kind == ErrorKind::NotFound {
                // The user has deleted the secret.
                true => blob::Error::NotFound(error.message),
                false => error.into(),
            }
        })?;
        let token = values.remove(JOB_TOKEN);
        let variables = values.iter().map(|(name, value)| (name.as_str(), value.0.as_slice()));
        let context = String::from("cannot prepare the job's secrets as environment variables");
        let store = || {
            let env = SecretEnv::new(variables)?;
            token.iter().try_for_each(|token| env.add(steps::TOKEN, &token.0))?;
            proxy.iter().try_for_each(|url| env.add(steps::PROXY, url.as_bytes()))?;
            Ok(Some(env))
        };
        store().map_err(|source| blob::Error::Io { context, source })
    }

    /// Downloads the job's stored datasets, and links those that have a directory. Returns the locks that keep them on this worker.
    async fn fetch_datasets(&self, draft: &Arc<Draft>) -> anyhow::Result<Vec<File>> {
        let (mut locks, mut stored) = (Vec::new(), 0..);
        for (index, used) in (0..).zip(&self.assignment.spec.project().datasets) {
            let dataset = used.resolved.as_ref().context("a dataset of the job has no version")?;
            let failed = || format!("cannot provide the dataset {}", dataset.id);
            if let Some(entry) = data::datasets::entry(&self.dir, dataset) {
                let (held, owner) = (entry.clone(), dataset.id.owner.clone());
                let hold =
                    move || held.hold().and_then(|it| held.set_owner(owner.as_str()).map(|()| it));
                let held = spawn_blocking(hold).await?.with_context(failed)?;
                locks.push(held.try_clone()?);
                if let DatasetSource::Stored { tree, path: part } = dataset.source.clone() {
                    let (account, shortfall) = (self.account.clone(), draft.shortfall().clone());
                    let (name, shared, fills) =
                        (dataset.directory_name(), dataset.shared, self.fills.clone());
                    let download = DatasetDownload {
                        entry,
                        name,
                        fills,
                        tree,
                        part,
                        shared,
                        account,
                        shortfall,
                    };
                    let own = Client { dataset: Some(index), ..self.client.clone() };
                    let attempt = AttemptId::preparation(own.attempt.task.job, 0);
                    let preparation = Client { attempt, dataset: stored.next(), ..own.clone() };
                    Box::pin(download.run(held, own, preparation)).await.with_context(failed)?;
                }
            }
            if let Some(name) = used.link().map(str::to_owned) {
                let (draft, target) = (draft.clone(), data::datasets::path(&self.dir, dataset));
                let link = move || datasets::link(&draft.enter_files()?, &name, &target);
                blob::on_thread(link).await.with_context(failed)?;
            }
        }
        Ok(locks)
    }

    /// Asks the controllers what the attempt gets besides its upload, unless that can only be nothing.
    async fn list_downloads(&self) -> anyhow::Result<Downloads> {
        let Assignment { attempt, spec, .. } = &self.assignment;
        let remote = spec.remote();
        let is_retry = attempt.number > 1 && spec.has_files() && !attempt.is_preparation();
        let needs_data =
            !remote.inputs.is_empty() || remote.checkpoint_sync || remote.resume.is_some();
        if !needs_data && !is_retry {
            return Ok(Downloads::default());
        }
        let listed = self.client.downloads().await.map_err(blob::Error::from);
        listed.context("cannot find the job's inputs and checkpoints")
    }
}

/// Whether the job's files and missing datasets leave half of the spare disk space to the running jobs. Blocks.
fn leaves_room(dir: &DataDir, spec: &JobSpec) -> bool {
    let all = spec.project().datasets.iter().flat_map(|it| &it.resolved);
    let missing = all
        .filter(|it| data::datasets::entry(dir, it).is_some_and(|it| it.completed_at().is_none()));
    let trees = missing.filter_map(|it| it.tree()).chain(spec.remote().files);
    trees.map(|it| it.size.0).sum::<u64>() < Space::spare_bytes(dir.root()) / 2
}

/// Reads up to `limit` bytes of `trees` through the cache `store`. More would evict the first, which the job reads first.
async fn read_ahead(
    store: &Arc<dyn ChunkStore>,
    trees: &[InputTree],
    mut limit: u64,
) -> blob::Result<()> {
    for InputTree { tree, path, .. } in trees {
        let tree = Tree::open(store, tree.root).await?;
        let range = match tree.select(Path::new(path.as_deref().unwrap_or_default())).await {
            // Another node of the job may have stored the path.
            Err(blob::Error::NotFound(_)) => continue,
            selected => selected?.range,
        };
        let length = limit.min(range.end - range.start);
        limit -= length;
        let mut pieces = tree.read(range.start..range.start + length);
        while pieces.try_next().await?.is_some() {}
    }
    Ok(())
}
