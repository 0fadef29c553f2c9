//! The commands in the Raft log.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::model::{
    AttemptId, Backend, Bytes, Ending, Epoch, Gpu, IdempotencyKey, JobId, JobSpec, Launcher,
    MilliCpus, Millis, Placement, Queue, QueueName, RetryCause, RuleChange, StateSet, TaskId,
    Timestamp, TokenChange, UserName, WorkerId, WorkerName, topology::Topology,
};

/// One Raft log entry: commands that were proposed together. One leadership check covers the whole batch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Batch {
    /// The proposer's time. The state's clock ignores times in its past.
    pub at: Timestamp,
    pub commands: Vec<Command>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    // Requests from users.
    SubmitJob(Box<SubmitJob>),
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

    /// Applies a job command once per idempotency key, so that clients can retry safely.
    Once {
        key: IdempotencyKey,
        job: JobId,
        command: Box<Command>,
    },

    // Reports from workers.
    RegisterWorker(RegisterWorker),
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
    /// Marks an attempt's part as lost, because its worker has been unreachable for longer than `lost_after`.
    GiveUpAttempt {
        attempt: AttemptId,
        worker: WorkerId,
    },
    /// Takes back a prefetched attempt that has not started, so that its task can be placed elsewhere.
    RecallAttempt {
        attempt: AttemptId,
    },
    /// Stops an attempt to free its resources, and requeues its task.
    PreemptAttempt {
        attempt: AttemptId,
    },
    /// Preempts all attempts on a worker that is about to shut down, including their parts on other workers.
    VacateWorker {
        worker: WorkerId,
        epoch: Epoch,
    },
    /// Evicts finished jobs from memory. Their rows stay in the store.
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
    ChangeRules(RuleChange),
    ChangeTokens(TokenChange),
    /// The first command after a recovery or restore, when later log entries may have been lost.
    BeginGeneration {
        /// The id of the previous cluster, if its workers are adopted automatically.
        adopted: Option<String>,
    },
    /// Marks a worker as reconciled after a recovery or restore: it runs only known attempts.
    SettleWorker {
        worker: WorkerId,
        epoch: Epoch,
    },
    /// Raises the feature level, once every controller supports the new level.
    RaiseFeatureLevel {
        level: u32,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubmitJob {
    pub spec: JobSpec,
    pub user: UserName,
    pub key: IdempotencyKey,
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
    /// The lease that the leader grants the worker. Set by the leader, from feature level 3.
    pub lease: Option<Millis>,
    /// The GPU topology. Like `leaves_at`, it requires feature level 3.
    pub topology: Option<Topology>,
    pub leaves_at: Option<Timestamp>,
}

impl RegisterWorker {
    /// Clears the registration fields that feature level `level` does not support.
    pub fn for_level(self, level: u32) -> Self {
        match level >= RULES {
            true => self,
            false => RegisterWorker { topology: None, leaves_at: None, ..self },
        }
    }
}

impl Command {
    /// Returns the minimum feature level at which the command can be proposed.
    pub fn level(&self) -> u32 {
        if let Command::Once { command, .. } = self {
            return command.level();
        }
        if matches!(self, Command::CancelInStates { .. }) {
            return CANCEL_BY_STATE;
        }
        if let Command::SubmitJob(submission) = self {
            let JobSpec { retry, checkpoint, files, container, .. } = &submission.spec;
            if container.as_ref().is_some_and(|it| it.is_tuned()) {
                return CONTAINER_OPTIONS;
            }
            let is_new = |cause: &RetryCause| match cause {
                RetryCause::OutOfMemoryHost
                | RetryCause::OutOfMemoryGpu
                | RetryCause::VramLimit => true,
                RetryCause::Failure
                | RetryCause::ExitCode(_)
                | RetryCause::Signal
                | RetryCause::OutOfMemory
                | RetryCause::Timeout
                | RetryCause::StartFailed => false,
            };
            if retry.vram_percent.is_some() || retry.on.iter().any(is_new) {
                return OOM_CAUSES;
            }
            if files.is_some() || checkpoint.as_ref().is_some_and(|it| it.notice.is_some()) {
                return CHECKPOINT_SIGNALS;
            }
        }
        if let Command::SubmitJob(submission) = self
            && let Some(it) = &submission.spec.distribution
            && (it.launcher != Launcher::Drigs || it.stall_after.is_some())
        {
            return GANGS;
        }
        if matches!(self, Command::VacateWorker { .. }) {
            return CHECKPOINT_SIGNALS;
        }
        if matches!(self, Command::ChangeTokens(_)) {
            return TOKENS;
        }
        if matches!(self, Command::PutQueue { queue, .. } if !queue.users.is_empty()) {
            return RESTRICTED_QUEUES;
        }
        let is_new = match self {
            Command::PreemptAttempt { .. } | Command::ChangeRules(_) => true,
            Command::SubmitJob(submission) => submission.spec.preemptible,
            Command::PutQueue { queue, .. } => queue.guaranteed_gpus > 0,
            Command::RegisterWorker(it) => it.topology.is_some() || it.leaves_at.is_some(),
            _ => false,
        };
        if is_new { RULES } else { 1 }
    }
}

/// First feature level with policies, quotas, reservations and preemption.
pub(super) const RULES: u32 = 3;
/// First feature level with distributed jobs.
pub(super) const GANGS: u32 = 4;
/// First feature level that attributes out-of-memory failures to the job or to other processes.
pub(super) const OOM_CAUSES: u32 = 5;
/// First feature level with checkpoint signals, file uploads and [`Command::VacateWorker`].
pub(super) const CHECKPOINT_SIGNALS: u32 = 5;
/// First feature level with user and worker tokens.
pub(super) const TOKENS: u32 = 6;
/// First feature level at which a queue can be restricted to certain users.
pub(super) const RESTRICTED_QUEUES: u32 = 7;
/// First feature level that stores log tails.
pub(super) const LOG_TAILS: u32 = 7;
/// First feature level with container limits and pull policies.
pub(super) const CONTAINER_OPTIONS: u32 = 7;
/// First feature level at which idempotency keys are scoped to a user.
pub(super) const PER_USER_KEYS: u32 = 7;
/// First feature level at which jobs submitted after a restore or recovery number their attempts from 1.
pub(super) const ATTEMPTS_FROM_ONE: u32 = 7;
/// First feature level at which a long run resets a task's count of cluster failures.
pub(super) const FAILURE_RESET: u32 = 7;
/// First feature level with [`Command::CancelInStates`].
const CANCEL_BY_STATE: u32 = 8;
/// First feature level at which a requeued job waits for its dependencies again.
pub(super) const REQUEUE_DEPENDENCIES: u32 = 8;
/// First feature level at which start and end times come from the worker's report instead of the log entry.
pub(super) const WORKER_TIMES: u32 = 8;
/// First feature level at which a job fails at its second GPU fault.
pub(super) const GPU_FAULT_LIMIT: u32 = 8;
/// First feature level at which a fault of one machine decides how a gang ends, whatever its other parts report.
pub(super) const MACHINE_FAULT_FIRST: u32 = 8;

impl Target {
    pub fn job(self) -> JobId {
        match self {
            Target::Job(job) => job,
            Target::Task(task) => task.job,
        }
    }
}
