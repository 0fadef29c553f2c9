//! A job and the progress of its tasks.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde::{Deserialize, Serialize};

use crate::model::{
    AttemptId, Blockers, Collect as _, DatasetSource, DependencyKind, Ending, Findings, GpuUuid,
    IndexSet, JobId, JobSpec, Layout, Millis, Notified, NotifyEvent, OutputState, PackageList,
    Refusals, Sleep, Timestamp, UserName, WorkerId, WorkerName, is_default,
};

/// A job's record in the replicated state. Unstarted and finished tasks are stored here as index ranges, so a large array stays
/// small. Only active tasks and those waiting for a retry have their own records in memory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// What the job runs and the resources that it requests. It rarely changes, so copies of this record share it.
    pub spec: Arc<JobSpec>,
    pub user: UserName,
    pub submitted_at: Timestamp,
    pub hold: Option<Hold>,
    /// The job's unresolved dependencies.
    pub waits_for: BTreeMap<JobId, DependencyKind>,
    /// Tasks that were never started.
    pub queued: IndexSet,
    pub completed: IndexSet,
    pub failed: IndexSet,
    pub cancelled: IndexSet,
    pub started_at: Option<Timestamp>,
    /// Time at which the job's last task ended.
    pub finished_at: Option<Timestamp>,
    /// The highest attempt (run) number that any of the job's tasks has used. When finished tasks are requeued, their numbering
    /// continues after it, so that no number is reused.
    pub highest_attempt: u32,
    /// Offset for numbering the attempts (runs) of the job's queued tasks: with an offset of 3, a task's next run is attempt 4. The
    /// offset starts at 0. Requeueing finished tasks raises it, so that no attempt number is used twice.
    pub attempt_base: u32,
    /// Total run time of the job's finished tasks.
    #[serde(default, skip_serializing_if = "is_default")]
    pub served: Millis,
    /// The first task that failed permanently, as reported by `drigs wait`.
    pub first_failure: Option<Box<FirstFailure>>,
    /// The latest end time among the job's finished tasks. When all tasks have finished, this becomes the job's finish time. The
    /// last report to arrive cannot be used for that, because workers can report out of order after an outage.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub latest_end: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gpu_faults: Option<Box<GpuFaults>>,
    /// The job's unsatisfied dependency conditions, such as `after`, `aftercorr` and `singleton`. `None` if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blockers: Option<Box<Blockers>>,
    /// Number of times that the job's settings were updated. A scheduling decision that was made before the latest update is
    /// rejected.
    #[serde(default, skip_serializing_if = "is_default")]
    pub revision: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub notified: Option<Box<Notified>>,
    /// `None` if there are none. Copies of this record share them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refusals: Option<Arc<Refusals>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub findings: Option<Arc<Findings>>,
    /// The ids of the workers that had the job's [`HostPaths`](crate::model::HostPaths) at its submission, if others lacked them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preferred: Option<Arc<IndexSet>>,
    /// Set while the job waits for the workers that have its datasets: what `preferred` becomes after [`Job::data_wait`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fallback: Option<Arc<IndexSet>>,
    /// How the first attempt that did not run as submitted differed, for example because its worker lacked the Python environment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<Arc<String>>,
    /// Set if the job is a service that sleeps.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sleep: Option<Arc<Sleep>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub output: Option<Arc<OutputState>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub packages: Option<Arc<Vec<PackageList>>>,
}

/// The GPU faults that have ended a job's attempts since it was submitted or requeued. Used to stop a job that breaks one GPU
/// after another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GpuFaults {
    One {
        at: Timestamp,
        /// The GPU that failed, if the affected attempt used exactly one GPU.
        only_gpu: Option<GpuUuid>,
    },
    /// The job has been hit by two GPU failures. The job itself is the likely cause, so no more of its tasks are started.
    LimitReached,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    pub by: UserName,
    pub at: Timestamp,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FirstFailure {
    pub index: u32,
    pub ending: Ending,
}

impl Hold {
    /// The value of `by` for a job that the leader holds, because the store has no room for its results. The hold ends when a task
    /// has stored its artifacts.
    pub const FOR_ROOM: &str = "DRIGS (no room for its results)";
    /// The value of `by` for a job that the leader holds, because it cannot decrypt the job's exported variables.
    pub const FOR_KEY: &str = "DRIGS (its variables need a key that is missing from secret-keys/)";
}

impl Job {
    pub fn package_lists(&self) -> &[PackageList] {
        self.packages.as_deref().map_or(&[], Vec::as_slice)
    }

    pub fn package_list(&self, key: &str) -> Option<&PackageList> {
        self.package_lists().iter().find(|it| it.key == key)
    }

    /// Deletes every text that can quote the job's output.
    pub fn delete_output(&mut self) {
        (self.warning, self.refusals) = (None, None);
        self.first_failure.iter_mut().for_each(|it| it.ending.delete_output());
    }

    /// The maximum of [`Job::data_wait`].
    pub const DATA_WAIT: Millis = Millis::from_secs(60);
    /// The bytes per millisecond that a download is assumed to reach: 1 Gbit/s.
    const DOWNLOAD_RATE: u64 = 125_000;
    /// The start of the warning about a job whose [directory's workers](Job::directory_workers) are all gone.
    pub const WAITS_FOR_DIRECTORY: &str = "the job's directory is only on";

    /// Returns the workers that have the submitter's own directory, if the job may use no others.
    pub fn directory_workers(&self) -> Option<&IndexSet> {
        let workers = self.fallback.as_ref().or(self.preferred.as_ref())?;
        self.spec.needs_directory().then_some(workers)
    }

    /// Whether the job has [directory workers](Job::directory_workers), and `worker` is none of them.
    pub fn lacks_directory_on(&self, worker: crate::model::WorkerId) -> bool {
        let has = |all: &IndexSet| u32::try_from(worker.0).is_ok_and(|it| all.contains(it));
        self.directory_workers().is_some_and(|all| !has(all))
    }

    /// Maximum length of a worker's text in [`Job::warning`], in characters. Changing it needs a new feature level.
    pub const MAX_WARNING_CHARS: usize = 1024;

    /// Returns how long after its submission the job waits for a worker that has its datasets: as long as fetching them would take.
    /// The time that a dataset's command takes is unknown, and counts as the maximum.
    pub fn data_wait(&self) -> Millis {
        let datasets = self.spec.project().datasets.iter().flat_map(|it| &it.resolved);
        let time = datasets.fold(Millis(0), |time, it| match &it.source {
            DatasetSource::Stored { tree, .. } => time + Millis(tree.size.0 / Job::DOWNLOAD_RATE),
            DatasetSource::Command(_) => time + Job::DATA_WAIT,
            DatasetSource::Path(_) => time,
        });
        time.min(Job::DATA_WAIT)
    }

    /// Returns the text that tells a job's owner of a `RecordDeletion`. Changing it needs a new feature level.
    pub fn deletion_notice(attempt: AttemptId, worker: &WorkerName, level: u32) -> String {
        let what = match level >= crate::level::OUTPUT_FILES_LEVEL {
            true => "it had filled the worker's disk, so its newest output files were deleted",
            false => {
                "its files were deleted early, because files that were stored nowhere else filled the worker's disk"
            }
        };
        format!("attempt {attempt} on {worker}: {what}")
    }

    /// Returns the text of the event of a `RecordExpiry`.
    pub fn expiry_notice(attempt: AttemptId, worker: &WorkerName) -> String {
        format!(
            "attempt {attempt} on {worker}: its output files were deleted because of their age; see the retention period and the worker's --keep-output"
        )
    }

    /// Creates the record of a job that was just submitted.
    pub fn new(spec: JobSpec, user: UserName, now: Timestamp) -> Job {
        Job {
            hold: spec.held.then(|| Hold { by: user.clone(), at: now }),
            queued: spec.indices(),
            waits_for: spec.dependencies.iter().map(|it| (it.job, it.kind)).into_map(),
            sleep: Sleep::initial(&spec, now).map(Arc::new),
            spec: Arc::new(spec),
            user,
            submitted_at: now,
            completed: IndexSet::new(),
            failed: IndexSet::new(),
            cancelled: IndexSet::new(),
            started_at: None,
            finished_at: None,
            highest_attempt: 0,
            attempt_base: 0,
            served: Millis(0),
            first_failure: None,
            latest_end: None,
            gpu_faults: None,
            blockers: None,
            revision: 0,
            notified: None,
            refusals: None,
            findings: None,
            preferred: None,
            fallback: None,
            warning: None,
            output: None,
            packages: None,
        }
    }

    /// Saves memory by sharing the user and queue names with `other`, where they are equal.
    pub fn share_names(&mut self, other: &Job) {
        if self.user == other.user {
            self.user = other.user.clone();
        }
        if let Some(spec) = Arc::get_mut(&mut self.spec)
            && spec.queue == other.spec.queue
        {
            spec.queue = other.spec.queue.clone();
        }
    }

    pub fn is_finished(&self) -> bool {
        self.finished_at.is_some()
    }

    /// Whether an unsatisfied dependency keeps the whole job from starting. An `aftercorr` dependency does not count, because it
    /// blocks tasks individually; see [`Job::ready_tasks`].
    pub fn is_blocked(&self) -> bool {
        let mut blockers = self.blockers.iter().flat_map(|it| it.values());
        !self.waits_for.is_empty()
            || blockers.any(|blocker| blocker.tasks.is_empty())
            || (self.awaited_output().is_some() && self.early_worker().is_none())
    }

    /// Returns [`OutputState::early_worker`].
    pub fn early_worker(&self) -> Option<WorkerId> {
        self.output.as_ref()?.early_worker
    }

    /// Returns [`OutputState::awaited`].
    pub fn awaited_output(&self) -> Option<&str> {
        self.output.as_ref()?.awaited.as_deref()
    }

    /// Whether its owner's inputs from this job are its output files. That depends only on how the job was submitted.
    pub fn gives_output(&self) -> bool {
        (self.spec.remote().artifacts.is_empty() && self.spec.may_have_own_dir())
            || self.output.as_ref().is_some_and(|it| it.gave_output)
    }

    /// Returns [`OutputState::awaits_end`].
    pub fn awaits_end(&self) -> bool {
        self.output.as_ref().is_some_and(|it| it.awaits_end)
    }

    /// Returns the warning of [`OutputState::unstored`].
    pub fn snapshot_warning(&self) -> Option<&str> {
        Some(&self.output.as_ref()?.unstored.as_ref()?.1)
    }

    pub(crate) fn change_output(&mut self, change: impl FnOnce(&mut OutputState)) {
        let mut output = self.output.as_deref().cloned().unwrap_or_default();
        change(&mut output);
        self.output = (!is_default(&output)).then(|| Arc::new(output));
    }

    /// Whether a task of this service is asleep.
    pub fn is_asleep(&self, index: u32) -> bool {
        self.sleep.as_ref().is_some_and(|sleep| sleep.tasks.contains(index))
    }

    /// Returns the unfinished tasks of this service that are asleep.
    pub fn asleep_tasks(&self) -> IndexSet {
        let Some(sleep) = &self.sleep else { return IndexSet::new() };
        sleep.tasks.without(&self.completed).without(&self.failed).without(&self.cancelled)
    }

    /// Whether the job is unfinished, and all of its unfinished tasks are asleep.
    pub fn is_fully_asleep(&self) -> bool {
        let asleep = self.asleep_tasks().len();
        asleep > 0 && asleep + self.ended() == self.spec.tasks()
    }

    /// Returns the unstarted tasks that are not asleep.
    pub(crate) fn queued_awake(&self) -> Cow<'_, IndexSet> {
        match &self.sleep {
            Some(sleep) => Cow::Owned(self.queued.without(&sleep.tasks)),
            None => Cow::Borrowed(&self.queued),
        }
    }

    /// Returns the unstarted tasks that are not asleep, and do not wait for a corresponding task of another job (`aftercorr`).
    pub fn ready_tasks(&self) -> Cow<'_, IndexSet> {
        let blockers = self.blockers.iter().flat_map(|it| it.values());
        blockers
            .fold(self.queued_awake(), |ready, blocker| Cow::Owned(ready.without(&blocker.tasks)))
    }

    /// Returns the unstarted tasks that are asleep, or wait for a corresponding task of another job (`aftercorr`).
    pub fn blocked_tasks(&self) -> IndexSet {
        match self.ready_tasks() {
            Cow::Borrowed(_) => IndexSet::new(),
            Cow::Owned(ready) => self.queued.without(&ready),
        }
    }

    /// Returns the jobs that this job still waits for, with any kind of dependency.
    pub fn blocking_jobs(&self) -> BTreeSet<JobId> {
        let blockers = self.blockers.iter().flat_map(|it| it.values());
        self.waits_for.keys().copied().chain(blockers.map(|blocker| blocker.job)).into_set()
    }

    /// Whether the job asks for a notification of `event`.
    pub fn notifies(&self, event: NotifyEvent) -> bool {
        self.spec.notify.as_ref().is_some_and(|notify| notify.on.contains(&event))
    }

    /// Returns the job's time limit if a "time limit is near" notification is still to be sent for it, and otherwise `None`. That
    /// is the case if the job requested this notification, has started but not finished, and has not yet had one for its current
    /// limit.
    pub fn unwarned_time_limit(&self) -> Option<Millis> {
        let warned = self.notified.as_ref().and_then(|notified| notified.time_limit);
        let is_wanted = self.notifies(NotifyEvent::TimeLimit)
            && self.started_at.is_some()
            && !self.is_finished();
        self.spec.time_limit.filter(|limit| is_wanted && warned != Some(*limit))
    }

    /// Whether a worker that can start one of the job's tasks can start all of them.
    pub(crate) fn tasks_start_alike(&self) -> bool {
        let (spec, stdio) = (&self.spec, &self.spec.batch().stdio);
        let sweeps_program = spec.sweep.as_ref().is_some_and(|sweep| {
            sweep.0.contains_key("PATH") || spec.command.first().is_some_and(|it| it.contains('{'))
        });
        // An output file is created, so only its directory must exist.
        let outputs = stdio.stdout.iter().chain(&stdio.stderr);
        let directories = outputs.filter_map(|path| Some(path.rsplit_once('/')?.0));
        let mut paths = directories.chain(stdio.stdin.as_deref());
        !sweeps_program
            && spec.project().setup.is_none()
            && !paths.any(|path| path.contains("{task") || path.contains("{number"))
            && !spec.remote().checkpoint_sync
            && self.blockers.is_none()
    }

    /// Whether the job's command has certainly run somewhere. A start time does not prove that for a container, which Docker may
    /// still reject, for a gang, which another node may refuse, or for a job whose setup may fail.
    pub(crate) fn has_run(&self) -> bool {
        let start_is_proof = !self.spec.uses_container()
            && self.spec.layout == Layout::Single
            && !self.spec.project().needs_setup();
        !self.completed.is_empty() || (self.started_at.is_some() && start_is_proof)
    }

    /// Returns the number of finished tasks.
    pub fn ended(&self) -> u64 {
        self.completed.len() + self.failed.len() + self.cancelled.len()
    }
}
