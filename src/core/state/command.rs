//! The commands in the Raft log.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::level::{
    BATCH_LEVEL, CANCEL_BY_STATE, CHECKPOINT_SIGNALS, CLOCK_RESET_LEVEL, CONTAINER_OPTIONS,
    ENVIRONMENTS_LEVEL, EXACT_RESULTS_LEVEL, EXPIRY_EVENTS, GANGS, LAB_LEVEL, OOM_CAUSES,
    OVERLAP_LEVEL, PROJECTS_LEVEL, PROTECTION_LEVEL, REBUILDS_LEVEL, REMOTE_LEVEL,
    RESTRICTED_QUEUES, RESUME_AND_GRANTS, RULES, SERVING_LEVEL, SHARED_CLUSTER_LEVEL, STAGES_LEVEL,
    SUBMODULES_LEVEL, TOKENS, USABLE_GPUS_LEVEL, WEBHOOK_FORMATS, WORKER_FAULTS_LEVEL, WRITE_KEYS,
};
use crate::model::{
    AttemptId, AttemptStage, Backend, BlobChange, Bytes, Capabilities, DatasetChange, Ending,
    Epoch, Gpu, IdempotencyKey, IndexSet, JobId, JobSpec, JobUpdate, LabChange, Launcher,
    MilliCpus, Millis, NotifyChange, Placement, Queue, QueueName, RetryCause, RuleChange,
    SecretChange, Setting, Silence, StateSet, TaskId, Timestamp, TokenChange, UserName, WorkerId,
    WorkerName, topology::Topology,
};

/// One Raft log entry: commands that were proposed together. The proposer's leadership is checked once for all of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Batch {
    /// The leader's [log time](super::TimeShifts) when it proposed the batch. Advances the state machine's clock.
    pub at: Timestamp,
    pub commands: Vec<Command>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    // Requests from users.
    SubmitJob(Box<SubmitJob>),
    /// Submits a job whose files are in the blob store.
    ///
    /// Before proposing this command, the leader checks that the files exist, and stores in `gc_epoch` how many garbage collections
    /// the blob store has started. If another one starts before the command is applied, it may delete the files, so the job is
    /// rejected.
    SubmitJobWithFiles {
        submission: Box<SubmitJob>,
        gc_epoch: u64,
    },
    CancelTasks {
        target: Target,
        by: UserName,
    },
    /// Cancels only the tasks of `target` that are in one of `states` when the command is applied.
    CancelInStates {
        target: Target,
        states: StateSet,
        by: UserName,
    },
    HoldJob {
        job: JobId,
        by: UserName,
    },
    ReleaseJob {
        job: JobId,
    },
    RequeueTasks {
        target: Target,
    },
    SetPriority {
        job: JobId,
        priority: u32,
    },
    /// Requeues only the tasks of `target` that are in one of `states` when the command is applied.
    RequeueInStates {
        target: Target,
        states: StateSet,
    },
    /// Changes the settings of an unfinished job.
    UpdateJob {
        job: JobId,
        update: Box<JobUpdate>,
        by: UserName,
    },

    /// Wraps a command on a job with an idempotency key. A repeat with the same key has no effect, so clients can retry safely.
    Once {
        key: IdempotencyKey,
        job: JobId,
        command: Box<Command>,
    },
    /// Applies the commands of one write, unless it is a repeat or superseded. It is rejected if all of them are. Without commands,
    /// it records that the write has ended.
    Keyed {
        key: super::WriteKey,
        commands: Vec<Command>,
    },

    // Reports from workers.
    RegisterWorker(RegisterWorker),
    /// Records which optional features a worker supports. Registration normally stores them, but not in a cluster whose
    /// [feature level](crate::level) was too low at the time. This command adds them after the upgrade.
    SetCapabilities {
        worker: WorkerId,
        epoch: Epoch,
        capabilities: Capabilities,
    },
    StartPart {
        attempt: AttemptId,
        worker: WorkerId,
        epoch: Epoch,
    },
    EndPart {
        attempt: AttemptId,
        worker: WorkerId,
        epoch: Epoch,
        ending: Ending,
    },
    /// Records what a running part is doing.
    SetStage {
        attempt: AttemptId,
        worker: WorkerId,
        stage: AttemptStage,
    },
    /// Records the progress of a running part of a coordinated attempt.
    SetProgress {
        attempt: AttemptId,
        worker: WorkerId,
        progress: crate::model::Progress,
    },
    /// Records the packages that a running attempt has resolved for its job. The first list with each key stays.
    RecordPackages {
        attempt: AttemptId,
        list: crate::model::PackageList,
    },
    /// Records that a worker has deleted output files of a finished attempt that had filled its disk.
    RecordDeletion {
        attempt: AttemptId,
        worker: WorkerId,
    },
    /// Like `RecordDeletion`, for output files that were deleted because of their age. It is only an event.
    RecordExpiry {
        attempt: AttemptId,
        worker: WorkerId,
    },
    UpdateGpus {
        worker: WorkerId,
        epoch: Epoch,
        gpus: Vec<Gpu>,
    },

    // The leader's decisions.
    PlaceTask(Placement),
    SilenceWorker {
        worker: WorkerId,
        epoch: Epoch,
    },
    ReconnectWorker {
        worker: WorkerId,
        epoch: Epoch,
    },
    /// Sets the list of controllers that may renew a worker's [run lease](crate::model::RunLease). The list is versioned;
    /// `confirmed` is the newest version that the worker has reported saving to its disk.
    SetRenewers {
        worker: WorkerId,
        controllers: BTreeSet<u64>,
        confirmed: u64,
    },
    /// Frees the resources of a part whose processes have ended, while its uploads continue.
    ReleasePart {
        attempt: AttemptId,
        worker: WorkerId,
        epoch: Epoch,
    },
    /// Removes an attempt's run lease on a worker that cannot pause it. The attempt is then given up only after its `lost_after`.
    DropRunLease {
        attempt: AttemptId,
        worker: WorkerId,
    },
    /// Sets the job's [warning](crate::model::Job::warning), unless it has one.
    RecordWarning {
        attempt: AttemptId,
        worker: WorkerId,
        text: String,
    },
    /// Saves a leader's countdown for a worker without contact, so that the next leader continues it. Rejected if the worker has
    /// connected since: `connection` is the [number](crate::model::Connection::number) that the leader saw.
    RecordSilence {
        worker: WorkerId,
        connection: u64,
        silence: Silence,
    },
    /// Marks an attempt as lost because its worker is unreachable. A worker that cannot reach the controllers stops or pauses its
    /// attempts after a timeout (`lost_after` or its run lease). This command is proposed only after that timeout has passed.
    GiveUpAttempt {
        attempt: AttemptId,
        worker: WorkerId,
    },
    /// Undoes [`Command::GiveUpAttempt`], because the worker has returned with the attempt's result and the task has no later
    /// attempt. The attempt has no processes left; it stays active only until its uploads and its end are committed.
    ReinstateAttempt {
        attempt: AttemptId,
        worker: WorkerId,
        epoch: Epoch,
    },
    /// Withdraws an attempt that was sent to a busy worker to run next, and has not started. Its task can then run elsewhere.
    RecallAttempt {
        attempt: AttemptId,
    },
    /// Stops an attempt to free its resources, and requeues its task.
    PreemptAttempt {
        attempt: AttemptId,
    },
    /// Preempts all attempts on a worker that is about to shut down. Multi-node attempts are stopped on all their workers.
    VacateWorker {
        worker: WorkerId,
        epoch: Epoch,
    },
    /// Evicts finished jobs from memory. Their records stay on disk.
    RetireJobs {
        jobs: BTreeSet<JobId>,
    },

    // Cluster administration.
    DrainWorker {
        worker: WorkerId,
        reason: String,
    },
    ResumeWorker {
        worker: WorkerId,
    },
    /// Removes a worker after an operator has confirmed that the machine and its jobs are gone.
    ForgetWorker {
        worker: WorkerId,
    },
    PutQueue {
        name: QueueName,
        queue: Queue,
    },
    /// Deletes a queue that has no unfinished jobs.
    DeleteQueue {
        name: QueueName,
    },
    ChangeRules(RuleChange),
    ChangeTokens(TokenChange),
    ChangeBlobs(BlobChange),
    ChangeSecrets(SecretChange),
    ChangeNotifications(NotifyChange),
    ChangeDatasets(DatasetChange),
    ChangeLab(LabChange),
    /// Deletes everything that a user owns. The user's jobs must have finished.
    RemoveUser {
        user: UserName,
    },
    /// Adds `reader` to the [`Readers`](crate::model::Readers) of a job of `owner`, or removes it.
    SetReader {
        job: JobId,
        owner: UserName,
        reader: UserName,
        allow: bool,
    },
    /// Lets a job run on workers that lack its datasets; see [`Job::fallback`](crate::model::Job::fallback).
    EndDataWait {
        job: JobId,
    },
    /// Adds to the [directory workers](crate::model::Job::directory_workers) of a job that has some.
    AddDirectoryWorkers {
        job: JobId,
        workers: IndexSet,
    },
    /// Puts tasks of a service to [sleep](crate::model::Sleep), or wakes them.
    SetAsleep {
        job: JobId,
        tasks: IndexSet,
        asleep: bool,
    },
    /// Stops the attempt of a task that is asleep, and requeues the task without using a retry.
    StopAsleep {
        attempt: AttemptId,
    },
    /// Marks the point at which the cluster was recovered or restored from a backup. Log entries may have been lost, so existing
    /// jobs are not placed until all workers have confirmed what they run.
    BeginGeneration {
        /// When restoring a backup, the id of the original cluster, whose workers may then join the restored cluster automatically.
        /// `None` if they may not.
        adopted: Option<String>,
    },
    /// Records that a worker has confirmed, after a recovery or restore, that it runs only attempts that the cluster knows about.
    SettleWorker {
        worker: WorkerId,
        epoch: Epoch,
    },
    /// Sets cluster time back, together with the times that were recorded while it was ahead.
    SetTimeBack {
        to: Timestamp,
    },
    /// Raises the cluster's [feature level](crate::level), once every controller supports the new level.
    RaiseFeatureLevel {
        level: u32,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubmitJob {
    pub spec: JobSpec,
    pub user: UserName,
    pub key: IdempotencyKey,
    /// The job's [preferred workers](crate::model::Job::preferred), which the leader determines. Empty for no preference.
    #[serde(default, skip_serializing_if = "IndexSet::is_empty")]
    pub preferred: IndexSet,
    /// The job's [`fallback`](crate::model::Job::fallback), which only a job with datasets has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fallback: Option<IndexSet>,
}

/// A whole job, or one of its tasks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Target {
    Job(JobId),
    Task(TaskId),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegisterWorker {
    pub uuid: Uuid,
    pub name: WorkerName,
    pub epoch: Epoch,
    pub address: String,
    pub version: String,
    pub cpus: MilliCpus,
    pub memory: Bytes,
    pub gpus: Vec<Gpu>,
    pub labels: BTreeMap<String, String>,
    pub backends: BTreeSet<Backend>,
    pub ephemeral: bool,
    /// How long the worker can go without contact before it counts as unreachable. The leader fills this in if the cluster's
    /// [feature level](crate::level) is at least 3.
    pub lease: Option<Millis>,
    /// The links between the worker's GPUs. Cleared in clusters below feature level 3, which do not support this field.
    pub topology: Option<Topology>,
    pub leaves_at: Option<Timestamp>,
    /// The optional features that the worker's version supports.
    #[serde(default)]
    pub capabilities: Capabilities,
}

impl RegisterWorker {
    /// Returns the worker's registration without the fields that a cluster at feature level `level` cannot store yet: the GPU
    /// topology, the announced shutdown time and the capabilities.
    pub fn for_level(mut self, level: u32) -> Self {
        if level < REMOTE_LEVEL {
            self.capabilities = Capabilities::NONE;
        }
        match level >= RULES {
            true => self,
            false => RegisterWorker { topology: None, leaves_at: None, ..self },
        }
    }
}

impl Command {
    pub fn is_submission(&self) -> bool {
        matches!(self, Command::SubmitJob(_) | Command::SubmitJobWithFiles { .. })
    }

    /// Returns the minimum cluster [feature level](crate::level) at which the command can be proposed.
    pub fn level(&self) -> u32 {
        match self {
            Command::Once { command, .. } => command.level(),
            Command::Keyed { commands, .. } => {
                commands.iter().map(Command::level).fold(WRITE_KEYS, u32::max)
            }
            Command::SetTimeBack { .. } => CLOCK_RESET_LEVEL,
            Command::ChangeLab(
                LabChange::Supersede { .. } | LabChange::DistrustTimes | LabChange::Revoke(_),
            ) => REBUILDS_LEVEL,
            Command::ChangeLab(_) => LAB_LEVEL,
            Command::ChangeRules(RuleChange::Set(
                Setting::WithholdGpu { .. } | Setting::CudaCheck(_),
            )) => USABLE_GPUS_LEVEL,
            Command::RemoveUser { .. }
            | Command::ChangeRules(RuleChange::Set(
                Setting::Protection(_) | Setting::ReleaseModel(_),
            )) => PROTECTION_LEVEL,
            Command::RecordWarning { .. } => EXACT_RESULTS_LEVEL,
            Command::ChangeDatasets(_) | Command::EndDataWait { .. } => PROJECTS_LEVEL,
            Command::SetAsleep { .. } | Command::StopAsleep { .. } => SERVING_LEVEL,
            Command::SubmitJob(submission) | Command::SubmitJobWithFiles { submission, .. }
                if !submission.preferred.is_empty() =>
            {
                spec_level(&submission.spec).max(EXACT_RESULTS_LEVEL)
            }
            Command::SubmitJob(submission) => spec_level(&submission.spec),
            Command::ChangeNotifications(NotifyChange::Put { settings, .. })
                if settings.format.is_some() =>
            {
                WEBHOOK_FORMATS
            }
            Command::SetRenewers { .. }
            | Command::ChangeNotifications(_)
            | Command::ChangeRules(RuleChange::Set(Setting::Failover { .. })) => {
                SHARED_CLUSTER_LEVEL
            }
            Command::SubmitJobWithFiles { submission, .. } => {
                spec_level(&submission.spec).max(REMOTE_LEVEL)
            }
            Command::ChangeBlobs(change) if change.is_about_output_files() => {
                crate::level::OUTPUT_FILES_LEVEL
            }
            Command::ChangeBlobs(BlobChange::CommitPart(_) | BlobChange::CommitGang(_)) => {
                crate::level::COORDINATED_GANGS
            }
            Command::SetCapabilities { .. }
            | Command::ChangeBlobs(_)
            | Command::ChangeSecrets(_)
            | Command::ChangeRules(RuleChange::Set(_)) => REMOTE_LEVEL,
            Command::RegisterWorker(it) if it.capabilities != Capabilities::NONE => REMOTE_LEVEL,
            Command::ChangeRules(RuleChange::Policy(it)) if it.has_fair_share_settings() => {
                SHARED_CLUSTER_LEVEL
            }
            Command::DropRunLease { .. }
            | Command::ReinstateAttempt { .. }
            | Command::RecordSilence { .. } => WORKER_FAULTS_LEVEL,
            Command::ReleasePart { .. } => OVERLAP_LEVEL,
            Command::SetStage { .. } | Command::RecordDeletion { .. } => STAGES_LEVEL,
            Command::SetProgress { .. } => crate::level::COORDINATED_GANGS,
            Command::RecordPackages { .. } => crate::level::BUILDS_LEVEL,
            Command::AddDirectoryWorkers { .. } => crate::level::EXISTING_LABS,
            Command::SetReader { .. } => RESUME_AND_GRANTS,
            Command::RecordExpiry { .. } => EXPIRY_EVENTS,
            Command::CancelInStates { .. } => CANCEL_BY_STATE,
            Command::UpdateJob { update, .. } if !update.artifacts.is_empty() => {
                crate::level::OUTPUT_FILES_LEVEL
            }
            Command::UpdateJob { update, .. } if update.changes_description() => {
                EXACT_RESULTS_LEVEL
            }
            Command::RequeueInStates { .. }
            | Command::UpdateJob { .. }
            | Command::DeleteQueue { .. } => SHARED_CLUSTER_LEVEL,
            Command::PutQueue { queue, .. } if queue.limits.is_some() => SHARED_CLUSTER_LEVEL,
            Command::VacateWorker { .. } => CHECKPOINT_SIGNALS,
            Command::ChangeTokens(_) => TOKENS,
            Command::PutQueue { queue, .. } if queue.idle_gpus.warn_after().is_some() => {
                SHARED_CLUSTER_LEVEL
            }
            Command::PutQueue { queue, .. } if !queue.users.is_empty() => RESTRICTED_QUEUES,
            Command::PutQueue { queue, .. } if queue.guaranteed_gpus > 0 => RULES,
            Command::RegisterWorker(it) if it.topology.is_some() || it.leaves_at.is_some() => RULES,
            Command::PreemptAttempt { .. } | Command::ChangeRules(_) => RULES,
            _ => 1,
        }
    }
}

/// Returns the minimum cluster feature level that supports all of a job's settings. Every new job field must be listed here, or
/// older replicas would drop it and diverge.
pub fn spec_level(spec: &JobSpec) -> u32 {
    let oom_causes =
        [RetryCause::OutOfMemoryHost, RetryCause::OutOfMemoryGpu, RetryCause::VramLimit];
    let features = [
        (RULES, spec.preemptible),
        (GANGS, spec.launcher() != Launcher::Drigs),
        (crate::level::COORDINATED_GANGS, spec.launcher() == Launcher::Command),
        (GANGS, spec.distribution.as_ref().is_some_and(|it| it.stall_after.is_some())),
        (CHECKPOINT_SIGNALS, spec.files.is_some()),
        (CHECKPOINT_SIGNALS, spec.checkpoint.as_ref().is_some_and(|it| it.notice.is_some())),
        (OOM_CAUSES, spec.retry.vram_percent.is_some()),
        (OOM_CAUSES, oom_causes.iter().any(|cause| spec.retry.on.contains(cause))),
        (CONTAINER_OPTIONS, spec.container.as_ref().is_some_and(|it| it.is_tuned())),
        (REMOTE_LEVEL, spec.remote.is_some()),
        (EXACT_RESULTS_LEVEL, spec.remote().keeps_prefix()),
        (SERVING_LEVEL, spec.remote().needs_serving_level()),
        (SHARED_CLUSTER_LEVEL, spec.constraints.is_some() || spec.sweep.is_some()),
        (SHARED_CLUSTER_LEVEL, spec.notify.is_some()),
        (BATCH_LEVEL, spec.batch.is_some()),
        (PROJECTS_LEVEL, spec.project.is_some()),
        (RESUME_AND_GRANTS, spec.remote().resume.is_some() || spec.remote().optional_artifacts),
        (crate::level::OUTPUT_FILES_LEVEL, spec.remote().discard_output || spec.remote().resumable),
        (crate::level::OUTPUT_FILES_LEVEL, spec.remote().resume_output.is_some()),
        (crate::level::OUTPUT_FILES_LEVEL, !spec.project().added_files.is_empty()),
        (crate::level::BUILDS_LEVEL, spec.project().has_build_options()),
        (crate::level::BUILDS_LEVEL, spec.remote().file_times.is_some()),
        (crate::level::RESULT_LOGS, spec.remote().results.is_some()),
        (
            crate::level::BUILDS_LEVEL,
            spec.project().environment.iter().any(|it| it.rerun_of.is_some()),
        ),
        (SUBMODULES_LEVEL, spec.project().has_submodules()),
        (
            ENVIRONMENTS_LEVEL,
            spec.project().needs_environments_level() || spec.project().has_origin_details(),
        ),
    ];
    features.into_iter().filter_map(|(level, is_used)| is_used.then_some(level)).max().unwrap_or(1)
}

impl Target {
    pub fn job(self) -> JobId {
        match self {
            Target::Job(job) => job,
            Target::Task(task) => task.job,
        }
    }
}
