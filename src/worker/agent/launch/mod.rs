//! Converts an attempt that the leader assigned to this worker into the command, environment and limits with which its job starts.

mod batch;
mod port_guard;
mod scratch;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use self::{batch::StepPreparer, scratch::ScratchPlanner};
use super::cgroups::Groups;
use super::config::Config;
use super::driver::{self, Limits, Work, apptainer, docker, gang, gpu_env::Visibility, native};
use super::gpu::{Gpus, guard::Mode};
use super::health::Health;
use super::staging::{Staged, logs_of};
use crate::data::attempt_dir::{DataDir, Launch, outcome_now};
use crate::data::settings::apptainer::Apptainer;
use crate::data::settings::checkpoints::{self, Checkpoints};
use crate::data::settings::setup;
use crate::data::{datasets, project_dir, relay::Relayed};
use crate::system::account::{Account, Accounts, Refusal, RunAs};
use crate::system::cgroup::reserved_memory;
use crate::system::env::{INTERACTIVE, SERVICE_PORT, SERVICE_PREFIX};
use crate::system::{self, machine, nccl};
use drigs_client::{api::services::path_prefix, spec::container_home};
use drigs_core::model::{
    Assignment, Backend, Bytes, Capabilities, Collect as _, CudaVersion, DatasetSource, EndReason,
    Ending, Files, JobSpec, LostAfter, Millis, UserName, submit_context,
};

pub struct LaunchBuilder {
    pub docker: docker::Monitor,
    apptainer: Option<Apptainer>,
    pub groups: Arc<Groups>,
    /// Whether the controllers give this worker only one user's jobs.
    pub is_personal: bool,
    config: Arc<Config>,
    dir: DataDir,
    accounts: Accounts,
    steps: StepPreparer,
    scratch: ScratchPlanner,
    cluster: String,
    /// The cluster's [protection](drigs_core::model::Settings::protection) setting, once a leader has sent it.
    protection: Option<bool>,
    /// The address that this worker advertises to other workers.
    own_address: Option<IpAddr>,
    /// Maximum time between the stop signal and SIGKILL when a job is stopped because the worker lost contact with the leader.
    /// The limit ensures that the job is gone before the controllers restart it elsewhere.
    max_lost_grace: Millis,
}

impl LaunchBuilder {
    pub async fn new(config: Arc<Config>, dir: DataDir, docker: docker::Monitor) -> Self {
        LaunchBuilder {
            docker,
            apptainer: find_apptainer(!matches!(config.run_as, RunAs::Agent)).await,
            groups: find_cgroups(&dir, config.limits).await,
            accounts: Accounts::new(config.name.clone(), config.run_as.clone()),
            steps: StepPreparer::new(dir.clone(), config.ways.clone()),
            scratch: ScratchPlanner::probe(&dir),
            config,
            dir,
            is_personal: false,
            own_address: None,
            cluster: String::new(),
            protection: None,
            max_lost_grace: Millis(0),
        }
    }

    /// Stores this worker's address when a session with the leader begins, and derives a grace period from the heartbeat timeout
    /// (`lease`).
    ///
    /// A job that is stopped because the worker has lost contact gets at most half of the heartbeat timeout to exit. It has thus
    /// ended before the controllers give up on the worker, which they do after twice the heartbeat timeout.
    pub fn begin_session(&mut self, own_address: IpAddr, lease: Millis) {
        self.own_address = Some(own_address);
        self.max_lost_grace = Millis(lease.0 / 2);
    }

    pub async fn set_cluster(&mut self, cluster: &str, protection: bool) {
        cluster.clone_into(&mut self.cluster);
        if self.protection.replace(protection) != Some(protection) {
            self.limit_all_jobs().await;
        }
    }

    /// Returns the memory on offer to jobs.
    pub fn memory(&self) -> Bytes {
        self.config.memory
            - if self.protection == Some(true) { self.config.reserved_memory } else { Bytes(0) }
    }

    /// Sets up the cgroups again, but only if they are broken. On a machine that is short of memory or processes, a new setup can
    /// fail, and it would reset a memory limit that was lowered to stop a growing job.
    pub async fn repair_cgroups(&mut self) {
        let groups = self.groups.clone();
        if drigs_client::spawn_blocking(move || groups.is_broken()).await.unwrap_or(false) {
            self.groups = find_cgroups(&self.dir, self.config.limits).await;
            self.limit_all_jobs().await;
        }
    }

    pub async fn limit_all_jobs(&mut self) {
        // Jobs without a request may use what a low `--memory` does not offer.
        let unreserved = machine::memory().map_or(Bytes(0), |it| it - reserved_memory(it));
        let limits = (self.protection == Some(true) && self.config.limits)
            .then(|| (self.memory().max(unreserved), self.config.cpus));
        let (groups, dir) = (Groups::clone(&self.groups), self.dir.clone());
        if let Ok(groups) =
            drigs_client::spawn_blocking(move || groups.limit_all(dir.root(), limits)).await
        {
            self.groups = Arc::new(groups);
        }
    }

    pub fn backends(&self) -> BTreeSet<Backend> {
        let mut backends = BTreeSet::from([Backend::Native, Backend::Distributed]);
        let has_runtime = self.docker.current().is_some() || self.apptainer.is_some();
        backends.extend(has_runtime.then_some(Backend::Docker));
        backends
    }

    pub fn capabilities(&self) -> Capabilities {
        let apptainer = self.apptainer.as_ref().map(|_| Capabilities::APPTAINER);
        let is_open = !self.config.single_user && !port_guard::is_possible(&self.config.run_as);
        let ports = if is_open { Capabilities::OPEN_PORTS } else { Capabilities::NONE };
        let paths =
            if *project_dir::CAN_MOUNT { Capabilities::PROJECT_PATHS } else { Capabilities::NONE };
        system::programs::capabilities() | apptainer.unwrap_or_default() | ports | paths
    }

    /// Builds the command, environment and limits with which an assigned attempt starts. If the attempt cannot start here, returns
    /// the failure to report. That happens, for example, if it was scheduled before the controllers learned that a GPU or Docker is
    /// gone.
    pub async fn build(
        &mut self,
        assignment: &Assignment,
        staged: Option<&Staged>,
        gpus: &Gpus,
        health: &mut Health,
    ) -> Result<Launch, Ending> {
        let Assignment { attempt, spec, slice, .. } = assignment;
        // The programs may depend on what a prolog sets up for the job.
        if attempt.is_preparation()
            && (self.config.hooks.prolog.is_some()
                || !crate::agent::attempts::preparations::needs_programs(spec))
        {
            return Err(outcome_now(EndReason::Success, "the data is downloaded"));
        }
        if let Some(gpu) = gpus.removed(&slice.gpus) {
            return Err(outcome_now(EndReason::NodeLost, &format!("{gpu} was removed")));
        }
        if let Some(cause) = gpus.obstacle(&slice.gpus) {
            return Err(outcome_now(EndReason::NodeLost, &cause));
        }
        let mut work = self.work(assignment);
        match staged {
            Some(staged) => self.use_staged(&mut work, staged, spec.subdirectory()),
            None => work.account = self.account(assignment, health).await?,
        }
        work.account
            .iter_mut()
            .filter(|_| !slice.gpus.is_empty())
            .for_each(|it| gpus.add_device_groups(it));
        if let Some(outcome) = gang::obstacle(assignment, work.gang.as_ref()) {
            return Err(outcome);
        }
        // The next attempt gets another port, and this outcome uses no retry.
        let is_chosen = spec.remote().ports.is_empty() && assignment.node == 0;
        if let Some(port) = spec.remote().service_port(*attempt).filter(|_| is_chosen)
            && gang::is_in_use(port)
        {
            let message = format!("the service's port {port} is already in use");
            return Err(outcome_now(EndReason::Rendezvous, &message));
        }
        let owners = self.dataset_owners(assignment).await?;
        let container = spec.container.as_deref().filter(|_| spec.uses_container());
        let docker = container.filter(|it| !it.is_path()).and_then(|_| self.docker.current());
        let in_apptainer = container.is_some() && docker.is_none();
        if let Some(container) = container {
            let home = work.account.as_ref().map(|it| it.home.clone());
            let home = home.or_else(|| std::env::var("HOME").ok()).unwrap_or_default();
            if let Some(home) = container_home::mounted(&container.volumes, &home) {
                work.env.entry(String::from("HOME")).or_insert(home);
            }
        }
        let (mut dirs, mut setup) =
            driver::project::plan(&self.dir, assignment, &owners, in_apptainer, &mut work);
        dirs.logs = logs_of(assignment, staged.map(|it| &it.plan));
        let portion = work.gang.as_ref().map(gang::Gang::portion);
        if let Some(steps) = &spec.batch().steps {
            let controllers = staged.map(|it| it.controllers.as_slice()).unwrap_or_default();
            let prepared = self.steps.prepare(&mut work, assignment, steps, controllers);
            prepared.map_err(|error| {
                let message =
                    format!("cannot prepare the job's connection to the cluster: {error:#}");
                health.start_failed(*attempt, &message);
                outcome_now(EndReason::NodeLost, &message)
            })?;
        }
        let snapshot = gpus.now();
        let ranks = work.gang.as_ref().map_or(1, |it| it.ranks);
        work.threads =
            driver::threads::by_gpu_share(spec, &slice.gpus, ranks, &snapshot, self.config.cpus);
        if let Some(setup) = &mut setup {
            let driver = CudaVersion::of_worker(&self.config.labels).or(snapshot.cuda);
            let own =
                snapshot.gpus.iter().filter(|gpu| slice.gpus.iter().any(|it| it.gpu == gpu.uuid));
            let target = setup::CudaTarget {
                gpus: own.cloned().collect(),
                driver,
                min_cuda: spec.project().min_cuda,
            };
            setup.driver = driver;
            setup.gpu_models = target.gpus.iter().map(|it| it.model.to_string()).collect();
            setup.cuda = Some(target)
                .filter(|it| !it.gpus.is_empty() && it.min_cuda != Some(CudaVersion::NONE));
        }
        let hides_gpus = self.isolate(&mut work, spec, gpus, docker.is_some())?;

        let is_required = !(self.is_personal || self.config.single_user);
        let guard =
            port_guard::plan(assignment, &work, docker.as_ref(), &self.config.run_as, is_required)
                .map_err(|message| outcome_now(EndReason::StartFailed, &message))?;
        let has_gpus = self.config.gpus.is_real();
        let apptainer =
            self.apptainer.as_ref().map(|it| apptainer::settings(it, &self.dir, &work, has_gpus));
        let mut launch = match container {
            Some(container) => {
                let mut container = container.clone();
                container
                    .volumes
                    .extend(staged.iter().flat_map(|it| it.directories.volumes.clone()));
                match (docker, apptainer) {
                    (Some(docker), _) => docker
                        .with_process_limit(self.groups.process_limit(work.cpus))
                        .with_guard(guard.as_ref())
                        .launch(&work, &container),
                    (None, Some(settings)) => apptainer::launch(settings, &work, container),
                    (None, None) if container.is_path() => {
                        let message = "the image is a path, and the worker has no usable Apptainer";
                        return Err(outcome_now(EndReason::StartFailed, message));
                    }
                    (None, None) => {
                        let message = "Docker is not responding on the worker";
                        return Err(outcome_now(EndReason::NodeLost, message));
                    }
                }
            }
            None => {
                let apptainer = apptainer.filter(|_| work.steps.is_some()).map(Box::new);
                Launch { apptainer, ..native::launch(&work) }
            }
        };
        if let Some(checkpoints) = &mut launch.checkpoints
            && let Some(dir) = staged.and_then(|it| it.directories.checkpoint_host(&it.plan))
        {
            checkpoints.outside = Some(dir.to_string_lossy().into_owned());
        }
        let mut notices = staged.map(|it| it.checkpoint_notices.clone()).unwrap_or_default();
        if container.is_none() && !work.env.contains_key("HOME") {
            notices.extend(work.account.as_ref().and_then(Account::home_notice));
        }
        if !notices.is_empty() {
            let text = notices.join("\n").replace('\0', "");
            launch.env.insert(checkpoints::NOTICES.to_owned(), text);
        }
        launch.env.extend(
            staged.and_then(|it| Some((checkpoints::SOURCE.to_owned(), it.source.clone()?))),
        );
        if container.is_none() && portion.is_some() {
            nccl::mark_default(&mut launch.env, &work.env);
        }
        (launch.portion, launch.port_guard) = (portion, guard);
        (launch.dirs, launch.setup) = (Some(Box::new(dirs)), setup);
        launch.stdio = batch::stdio_files(assignment, &work, &launch)
            .map_err(|message| outcome_now(EndReason::StartFailed, &message))?;
        if spec.remote().interactive && !launch.is_standby() {
            launch.env.insert(INTERACTIVE.to_owned(), String::from("1"));
        }
        (launch.run_lease, launch.hides_gpus) = (assignment.run_lease, hides_gpus);
        if self.protection == Some(true) {
            launch.scratch = self.scratch.plan(&self.cluster, spec, &launch);
        }
        launch.scratch.working_dir =
            work.host_dir.clone().filter(|it| container.is_none() && *it != launch.working_dir);
        launch.scratch.project = staged.and_then(|it| it.directories.project.clone());
        launch.scratch.subdirectory = spec.subdirectory().map(str::to_owned);
        launch.scratch.exported = submit_context::captured(&spec.env).map(|it| it.0).collect();
        let [stdin, stdout, stderr] = ["stdin", "stdout", "stderr"].map(|it| spec.relays(it));
        launch.scratch.relayed = Relayed { stdin: stdin && assignment.node == 0, stdout, stderr };
        if !attempt.is_preparation() {
            launch.hooks = self.config.hooks.clone();
        }
        Ok(self.groups.confine(launch))
    }

    /// Restricts the job to its own GPUs where possible, which changes their indices inside the job. Returns whether the job has
    /// GPUs, and cannot open others.
    #[expect(clippy::result_large_err, reason = "it runs once for each attempt")]
    fn isolate(
        &self,
        work: &mut Work,
        spec: &JobSpec,
        gpus: &Gpus,
        in_docker: bool,
    ) -> Result<bool, Ending> {
        let snapshot = gpus.now();
        let (own, all) =
            (snapshot.minors_of(&work.gpus), snapshot.minors.values().copied().into_set());
        let has_others = !work.gpus.is_empty()
            && own.as_ref().is_some_and(|own| all.iter().any(|it| !own.contains(it)));
        let filtered = own
            .as_ref()
            .filter(|_| self.config.vram_guard == Mode::Enforce && self.groups.can_restrict_gpus());
        let is_open =
            spec.remote().no_device_filter && has_others && (in_docker || filtered.is_some());
        if let Some(gap) = gpus.guard_gap().filter(|_| is_open) {
            let message = format!(
                "--no-device-filter needs a worker that can stop the use of other jobs' GPUs, but here {gap}. Ask for all of this worker's GPUs instead"
            );
            return Err(outcome_now(EndReason::StartFailed, &message));
        }
        let is_restricted = !is_open
            && (in_docker
                || filtered.is_some_and(|it| self.groups.restrict_gpus(work.attempt, it)));
        let visible = if is_restricted { Visibility::OwnGpus } else { Visibility::AllGpus };
        // In a container, CUDA may or may not count the cards that the runtime has not added.
        work.gpu_indices = self
            .config
            .gpu_ids
            .indices(&work.gpus, &snapshot, visible)
            .filter(|_| !(is_open && in_docker));
        work.gpu_minors = if is_open { Vec::from_iter(all) } else { own.unwrap_or_default() };
        Ok(is_restricted && has_others)
    }

    /// Looks up the Unix account that a job runs as. If the lookup fails, returns the failure to report for the attempt.
    pub async fn account(
        &mut self,
        assignment: &Assignment,
        health: &mut Health,
    ) -> Result<Option<Account>, Ending> {
        self.accounts.with_home(assignment.user.as_ref()).await.map_err(|refusal| match refusal {
            Refusal::Never(error) => outcome_now(EndReason::StartFailed, &error),
            Refusal::NotNow(error) => {
                health.start_failed(assignment.attempt, &error);
                outcome_now(EndReason::NodeLost, &error)
            }
        })
    }

    /// Looks up the accounts as which the job's datasets are filled. A dataset that is complete needs none.
    async fn dataset_owners(
        &mut self,
        assignment: &Assignment,
    ) -> Result<BTreeMap<UserName, Option<Account>>, Ending> {
        let mut owners = BTreeMap::new();
        let all = assignment.spec.project().datasets.iter().flat_map(|it| &it.resolved);
        for dataset in all.filter(|it| matches!(it.source, DatasetSource::Command(_))) {
            let entry = datasets::entry(&self.dir, dataset);
            match self.accounts.with_home(Some(&dataset.id.owner)).await {
                Ok(account) => _ = owners.insert(dataset.id.owner.clone(), account),
                Err(_) if entry.as_ref().and_then(setup::Entry::completed_at).is_some() => {}
                Err(Refusal::Never(cause) | Refusal::NotNow(cause)) => {
                    let message =
                        format!("cannot fill the dataset {} as its owner: {cause}", dataset.id);
                    return Err(outcome_now(EndReason::StartFailed, &message));
                }
            }
        }
        Ok(owners)
    }

    /// Updates a job's start settings to use the local directories into which its input data was downloaded.
    fn use_staged(
        &self,
        work: &mut Work,
        Staged { plan, directories, .. }: &Staged,
        subdirectory: Option<&str>,
    ) {
        work.account.clone_from(&plan.account);
        if directories.is_private {
            let host = driver::path_text(&self.dir.attempt(work.attempt).files());
            let top = plan.seen_dir().cloned().unwrap_or_default();
            work.working_dir =
                Some(driver::path_text(&subdirectory.map_or(top.clone(), |it| top.join(it))));
            work.own_volumes = directories
                .project
                .as_ref()
                .map_or(vec![(host.clone(), host.clone())], |it| it.volumes(host.as_ref()));
            work.host_dir = Some(host);
            // The files are already downloaded. An entry without an archive tells the Docker driver to mount their directory.
            work.files = Some(Files { packed: None, ..Files::new(bytes::Bytes::new()) });
        }
        if let Some(checkpoints) = &mut work.checkpoints
            && directories.checkpoint_dir.is_some()
        {
            checkpoints.dir.clone_from(&directories.checkpoint_dir);
        }
    }

    fn work(&self, assignment: &Assignment) -> Work {
        let Assignment { spec, slice, .. } = assignment;
        let mut env = spec.env.clone();
        let (sweep, index) = (spec.sweep.as_deref(), assignment.attempt.task.index);
        env.extend(sweep.into_iter().flat_map(|sweep| sweep.values(index)));
        let port = spec.remote().service_port(assignment.attempt);
        env.extend(port.map(|port| (SERVICE_PORT.to_owned(), port.to_string())));
        if let (Some(service), Some(user)) = (&spec.remote().service, &assignment.user) {
            env.insert(SERVICE_PREFIX.to_owned(), path_prefix(user, &service.name));
        }
        Work {
            attempt: assignment.attempt,
            epoch: slice.epoch,
            worker: self.config.name.to_string(),
            user: assignment.user.as_ref().map(ToString::to_string),
            account: None,
            argv: sweep
                .map_or_else(|| spec.command.clone(), |sweep| sweep.command(&spec.command, index)),
            env,
            working_dir: spec.working_dir.clone(),
            host_dir: None,
            own_volumes: Vec::new(),
            files: None,
            gpus: slice.gpus.iter().map(|grant| grant.gpu.to_string()).collect(),
            gpu_indices: None,
            gpu_minors: Vec::new(),
            vram: slice.gpus.iter().find_map(|grant| grant.share),
            cpus: slice.cpus,
            threads: None,
            memory: slice.memory,
            limits: Limits {
                time: spec.time_limit,
                lost_after: match assignment.lost_after {
                    LostAfter::After(length) => Some(length),
                    LostAfter::Keep => None,
                },
                stop_signal: spec.stop.signal,
                grace: spec.stop.grace,
                lost_grace: spec.stop.grace.min(self.max_lost_grace),
                log: self.config.log_limit,
                stall: spec.distribution.as_ref().and_then(|it| it.stall_after),
            },
            checkpoints: Checkpoints::of(assignment),
            gang: gang::Gang::of(assignment, self.own_address),
            steps: None,
            variables: BTreeMap::new(),
            volumes: BTreeMap::new(),
            cache: None,
        }
    }
}

async fn find_cgroups(dir: &DataDir, limits: bool) -> Arc<Groups> {
    let root = dir.root().to_owned();
    let found = drigs_client::spawn_blocking(move || Groups::find(&root, limits)).await;
    Arc::new(found.unwrap_or_default())
}

async fn find_apptainer(for_other_users: bool) -> Option<Apptainer> {
    let probed = drigs_client::spawn_blocking(move || apptainer::probe(for_other_users)).await;
    let (found, result) = probed.ok()??;
    let program = found.program.display();
    match &result {
        Ok(()) => tracing::info!(%program, "Apptainer is available"),
        Err(error) => tracing::warn!(%program, %error, "cannot use Apptainer (see `drigs doctor`)"),
    }
    result.ok().map(|()| found)
}
