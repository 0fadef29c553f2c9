//! The commands in the Raft log.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::level::{FLOOR, PRIVACY_LEVEL, SHELL_LEVEL, SNAPSHOTS_LEVEL};
use crate::model::{
    AttemptId, AttemptStage, Backend, BlobChange, Bytes, Capabilities, DatasetChange, Ending,
    Epoch, Gpu, IdempotencyKey, IndexSet, JobId, JobSpec, JobUpdate, LabChange, MilliCpus, Millis,
    NotifyChange, Placement, Queue, QueueName, RuleChange, SecretChange, Silence, StateSet, TaskId,
    Tenancy, Timestamp, TokenChange, UserName, WorkerId, WorkerName, topology::Topology,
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
    /// The links between the worker's GPUs.
    pub topology: Option<Topology>,
    pub leaves_at: Option<Timestamp>,
    /// The optional features that the worker's version supports.
    #[serde(default)]
    pub capabilities: Capabilities,
    /// Whose jobs the worker agrees to take. Its token can restrict that further.
    #[serde(default, skip_serializing_if = "crate::model::is_default")]
    pub tenancy: Tenancy,
}

impl Command {
    pub fn is_submission(&self) -> bool {
        matches!(self, Command::SubmitJob(_) | Command::SubmitJobWithFiles { .. })
    }

    /// Returns the lowest [feature level](crate::level) at which the command can be proposed. Every command or field that a level
    /// above the floor adds must be listed here, or older replicas would drop it and diverge.
    pub fn level(&self) -> u32 {
        match self {
            Command::Once { command, .. } => command.level(),
            Command::Keyed { commands, .. } => {
                commands.iter().map(Command::level).fold(FLOOR, u32::max)
            }
            Command::SubmitJob(submission) | Command::SubmitJobWithFiles { submission, .. }
                if submission.spec.remote().no_device_filter =>
            {
                crate::level::DRIVERS_LEVEL
            }
            Command::ChangeBlobs(BlobChange::StartEarly { .. }) => crate::level::EARLY_START_LEVEL,
            Command::SubmitJob(submission) | Command::SubmitJobWithFiles { submission, .. }
                if !submission.spec.remote().results_patterns.is_empty() =>
            {
                crate::level::NAMED_RESULTS_LEVEL
            }
            Command::UpdateJob { update, .. } if update.results.is_some() => {
                crate::level::NAMED_RESULTS_LEVEL
            }
            Command::ChangeBlobs(BlobChange::Attach(it)) if it.key.is_named_results() => {
                crate::level::NAMED_RESULTS_LEVEL
            }
            Command::ChangeDatasets(DatasetChange::RecordContents { .. }) => SHELL_LEVEL,
            Command::ChangeDatasets(DatasetChange::Create { dataset, .. })
                if !dataset.contents.is_empty() =>
            {
                SHELL_LEVEL
            }
            Command::UpdateJob { update, .. } if update.resumable => SNAPSHOTS_LEVEL,
            Command::ChangeBlobs(BlobChange::NoRoom { .. }) => SNAPSHOTS_LEVEL,
            Command::ChangeBlobs(BlobChange::Provide { output_inputs, .. })
                if !output_inputs.is_empty() =>
            {
                SNAPSHOTS_LEVEL
            }
            Command::SubmitJob(submission) | Command::SubmitJobWithFiles { submission, .. }
                if submission.spec.remote().resume_output.is_some_and(|it| it.from_snapshot) =>
            {
                SNAPSHOTS_LEVEL
            }
            Command::RegisterWorker(it) if it.tenancy != Tenancy::Shared => PRIVACY_LEVEL,
            Command::ChangeTokens(TokenChange::Create { grant, .. })
                if grant.worker_owner().is_some() =>
            {
                PRIVACY_LEVEL
            }
            Command::ChangeRules(RuleChange::Role { .. }) => PRIVACY_LEVEL,
            Command::SubmitJob(submission) | Command::SubmitJobWithFiles { submission, .. }
                if submission.spec.remote().service.as_ref().is_some_and(|it| it.open_port) =>
            {
                PRIVACY_LEVEL
            }
            _ => FLOOR,
        }
    }
}

impl Target {
    pub fn job(self) -> JobId {
        match self {
            Target::Job(job) => job,
            Target::Task(task) => task.job,
        }
    }
}
