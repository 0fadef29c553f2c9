//! All that may enter the log.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::model::{
    AttemptId, Backend, Bytes, Ending, Epoch, Gpu, IdempotencyKey, JobId, JobSpec, Launcher,
    MilliCpus, Millis, Placement, Queue, QueueName, RetryCause, RuleChange, StateSet, TaskId,
    Timestamp, TokenChange, UserName, WorkerId, WorkerName, topology::Topology,
};

/// One log entry: commands that were proposed together, and when. A leader's fence covers all of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Batch {
    /// Stamped by the proposer. `State` never lets its own time go backwards.
    pub at: Timestamp,
    pub commands: Vec<Command>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    // People.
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

    /// One of these things, asked for under a key: whoever asks again, because the answer was lost, changes nothing more.
    Once {
        key: IdempotencyKey,
        job: JobId,
        command: Box<Command>,
    },

    // Workers, in their own words.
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
    /// This worker was silent for longer than the attempt would run on there: its part on it is over.
    GiveUpAttempt {
        attempt: AttemptId,
        worker: WorkerId,
    },
    /// This attempt waits on its worker for a turn that does not come: its task is to be placed elsewhere.
    RecallAttempt {
        attempt: AttemptId,
    },
    /// This attempt has to make room for others; its task goes on later.
    PreemptAttempt {
        attempt: AttemptId,
    },
    /// The worker's machine ends soon: what runs there goes on elsewhere, also what has other parts on others.
    VacateWorker {
        worker: WorkerId,
        epoch: Epoch,
    },
    /// Finished jobs leave memory; their rows stay in the store.
    RetireJobs {
        jobs: BTreeSet<JobId>,
    },

    // Operators.
    DrainWorker {
        worker: WorkerId,
        reason: String,
    },
    ResumeWorker {
        worker: WorkerId,
    },
    /// An operator's word that the worker and all that ran on it are gone.
    ForgetWorker {
        worker: WorkerId,
    },
    PutQueue {
        name: QueueName,
        queue: Queue,
    },
    ChangeRules(RuleChange),
    ChangeTokens(TokenChange),
    /// The first entry after a recovery or a restoration: what followed elsewhere is not known.
    BeginGeneration {
        /// The cluster whose workers may come over by themselves.
        adopted: Option<String>,
    },
    /// This worker was estranged, and runs nothing now that the state does not know of.
    SettleWorker {
        worker: WorkerId,
        epoch: Epoch,
    },
    /// Every member has announced that it understands commands up to this level.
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
    /// The leader's word, not the worker's: by which lease it will give it orders. Said from feature level 3 on.
    pub lease: Option<Millis>,
    /// From feature level 3 on, as is the next.
    pub topology: Option<Topology>,
    pub leaves_at: Option<Timestamp>,
}

impl RegisterWorker {
    /// As a cluster at this feature level takes it.
    pub fn for_level(self, level: u32) -> Self {
        match level >= RULES {
            true => self,
            false => RegisterWorker { topology: None, leaves_at: None, ..self },
        }
    }
}

impl Command {
    /// The feature level from which on this may be said.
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
                return TUNED_CONTAINERS;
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
                return CAUSES;
            }
            if files.is_some() || checkpoint.as_ref().is_some_and(|it| it.notice.is_some()) {
                return NOTICES;
            }
        }
        if let Command::SubmitJob(submission) = self
            && let Some(it) = &submission.spec.distribution
            && (it.launcher != Launcher::Drigs || it.stall_after.is_some())
        {
            return GANGS;
        }
        if matches!(self, Command::VacateWorker { .. }) {
            return NOTICES;
        }
        if matches!(self, Command::ChangeTokens(_)) {
            return TOKENS;
        }
        if matches!(self, Command::PutQueue { queue, .. } if !queue.users.is_empty()) {
            return QUEUES_FOR_SOME;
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

/// The feature level that brought rules and preemption.
pub(super) const RULES: u32 = 3;
/// The one that brought distributed jobs.
pub(super) const GANGS: u32 = 4;
/// The one that tells whose fault it was that memory ran out.
pub(super) const CAUSES: u32 = 5;
/// The one from which on jobs are told before they have to end, and bring files.
pub(super) const NOTICES: u32 = 5;
/// The one that brought tokens of people and of workers.
pub(super) const TOKENS: u32 = 6;
/// The one from which on a queue may be for some users only.
pub(super) const QUEUES_FOR_SOME: u32 = 7;
/// The one from which on what was printed last is kept.
pub(super) const TAILS: u32 = 7;
/// The one that brought limits of containers, and when their images are fetched.
pub(super) const TUNED_CONTAINERS: u32 = 7;
/// The one from which on two users may use the same idempotency key.
pub(super) const KEYS_OF_USERS: u32 = 7;
/// The one from which on only jobs of before a restore or a recovery skip numbers of attempts.
pub(super) const ATTEMPTS_FROM_ONE: u32 = 7;
/// The one from which on attempts that were lost count only if they are lost in a row.
pub(super) const GOOD_RUNS: u32 = 7;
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
