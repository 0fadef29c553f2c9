//! The results of commands: events and rejections.

use crate::model::{
    AttemptId, Bytes, DependencyKind, Ending, IdempotencyKey, IndexSet, JobId, QueueName, TaskId,
    TaskState, TokenName, UserName, WorkerId, WorkerName,
};
use crate::state::{Conflict, InvalidValue};

/// The result of applying one command.
pub type Outcome = Result<Vec<Event>, Rejection>;

/// An effect of applying a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// A job was submitted. A repeated submission produces this event with the existing job's id.
    JobSubmitted(JobId),
    JobHeld(JobId),
    JobReleased(JobId),
    /// All dependencies of the job are satisfied.
    JobUnblocked(JobId),
    JobFinished(JobId, TaskState),
    JobRetired(JobId),
    PriorityChanged(JobId),
    JobUpdated(JobId),
    TaskRequeued(TaskId),
    /// A user has put these finished tasks of the job back in the queue to run again.
    TasksQueuedAgain(JobId, IndexSet),
    TaskEnded(TaskId, Ending),
    AttemptPlaced(AttemptId),
    /// An attempt that was waiting on its worker has received its resources and can start. Attempts can be sent to a busy worker
    /// early, to shorten the gap between tasks.
    AttemptPromoted(AttemptId),
    AttemptStarted(AttemptId),
    AttemptEnded(AttemptId, Ending),
    /// The controller requested a stop of the attempt.
    AttemptStopping(AttemptId),
    WorkerRegistered(WorkerId),
    WorkerSilent(WorkerId),
    WorkerBack(WorkerId),
    WorkerDraining(WorkerId),
    WorkerResumed(WorkerId),
    WorkerForgotten(WorkerId),
    GpusUpdated(WorkerId),
    QueueChanged(QueueName),
    RulesChanged,
    TokensChanged,
    FeatureLevelRaised(u32),
    GenerationBegun,
    WorkerSettled(WorkerId),
}

/// The reason why a command was rejected. A rejected command changes nothing, on any replica.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    #[error(transparent)]
    InvalidValue(#[from] InvalidValue),
    #[error(transparent)]
    Conflict(#[from] Conflict),
    #[error("no job {0}; `drigs jobs -a` lists them")]
    UnknownJob(JobId),
    #[error("job {0} has no task {1}")]
    UnknownTask(JobId, u32),
    #[error("no worker {0}; `drigs workers` lists them")]
    UnknownWorker(WorkerId),
    #[error("no queue `{0}`; `drigs queue list` lists them")]
    UnknownQueue(QueueName),
    #[error("queue `{0}` is closed to new jobs")]
    QueueClosed(QueueName),
    #[error("user {user} cannot submit to queue `{queue}`; see `drigs queue list -o wide`")]
    QueueOfOthers { queue: QueueName, user: UserName },
    #[error("cannot depend on job {0}: no such job")]
    UnknownDependency(JobId),
    #[error("the idempotency key `{key}` was already used for a different request (job {job})")]
    KeyReused { key: IdempotencyKey, job: JobId },
    #[error("job {0} is already finished")]
    JobFinished(JobId),
    #[error("job {0} has no finished or running tasks to requeue")]
    NothingToRequeue(JobId),
    #[error(
        "job {job} depends on {}:{on}, which is not satisfied; add job {on} to the `drigs requeue` command, or submit job {job} again without the dependency",
        kind.as_str()
    )]
    DependencyNotSatisfied { job: JobId, on: JobId, kind: DependencyKind },
    #[error("task {0} is being cancelled; requeue it after it has stopped")]
    BeingCancelled(TaskId),
    #[error(
        "the request is out of date: it names a stale epoch of worker {0}, which has since rebooted or lost its jobs"
    )]
    StaleEpoch(WorkerId),
    #[error("attempt {0} has ended or was replaced")]
    StaleAttempt(AttemptId),
    #[error("attempt {0} is not active on worker {1}")]
    NoSuchPart(AttemptId, WorkerId),
    #[error("task {0} cannot be assigned to a worker, because it is not waiting to be scheduled")]
    TaskNotQueued(TaskId),
    #[error("worker {worker} does not have enough free resources for task {task}")]
    NoRoom { task: TaskId, worker: WorkerId },
    #[error("worker {0} is not accepting new tasks")]
    WorkerNotReady(WorkerId),
    #[error("job array {0} is at its concurrency limit")]
    AtMaxRunning(JobId),
    #[error(
        "the worker name `{0}` is already in use; choose another --name, or run `drigs worker delete {0}` if that machine and its jobs are gone"
    )]
    NameTaken(WorkerName),
    #[error("worker {0} is connected; only an unreachable worker can be forgotten")]
    WorkerConnected(WorkerId),
    #[error("worker {0} is connected, so its attempts cannot be marked as lost")]
    WorkerNotSilent(WorkerId),
    #[error(
        "worker {0} has not reconnected since the cluster was recovered or restored, so its attempts cannot time out"
    )]
    WorkerEstranged(WorkerId),
    #[error(
        "job {0} may already be running on a worker that has not reconnected since the cluster was recovered or restored"
    )]
    InDoubt(JobId),
    #[error("GPU {0} is claimed by two workers; only one worker may manage a GPU")]
    GpuClaimed(String),
    #[error("attempt {0} cannot be preempted")]
    NotPreemptible(AttemptId),
    #[error("no reservation `{0}`; `drigs reservation list` lists them")]
    UnknownBooking(String),
    #[error("the reservation must end in the future and after its start; choose a later end")]
    BookingInThePast,
    #[error(
        "upload storage is full: the uploaded files of unfinished jobs take up {kept}; wait for jobs to finish, or upload less"
    )]
    NoRoomForFiles { kept: Bytes },
    #[error("the uploaded files of job {0} were deleted when it finished; submit the job again")]
    FilesGone(JobId),
    #[error("no token `{0}`; `drigs token list` lists them")]
    UnknownToken(TokenName),
    #[error("token `{0}` already exists; choose another --name, or run `drigs token delete {0}`")]
    TokenNameTaken(TokenName),
    #[error("join token `{0}` is invalid, expired or used up; ask an admin for a new one")]
    TokenSpent(TokenName),
    #[error("the limit of {0} tokens is reached; revoke unused tokens")]
    TooManyTokens(usize),
    #[error("cannot raise the cluster to feature level {0}: it is already at that level or higher")]
    StaleFeatureLevel(u32),
    #[error("garbage collection started while the upload was being verified; retry")]
    StaleGcEpoch,
    #[error("a worker cannot replace the files that were submitted with a job")]
    FilesFromWorker,
    #[error(
        "--files is {size}; the limit is {limit}. Leave out data files, or ask an admin to raise the limit"
    )]
    FilesTooLarge { size: Bytes, limit: Bytes },
    #[error(
        "storage quota exceeded: {user} uses {used} of {quota}, and this upload is {size}; free space with `drigs storage delete JOB`, or ask an admin for a larger quota"
    )]
    OverQuota { user: UserName, size: Bytes, used: Bytes, quota: Bytes },
    #[error(
        "storage is full: the cluster keeps at most {0} uploads; free some with `drigs storage delete JOB`"
    )]
    TooManyBlobs(usize),
    #[error("job {0} has not finished; wait for it or cancel it before deleting its data")]
    JobUnfinished(JobId),
    #[error("the artifacts of job {job} are an input of job {by}; wait for job {by} or cancel it")]
    ArtifactsInUse { job: JobId, by: JobId },
    #[error("the uploaded files of job {0} have expired or were deleted; submit the job again")]
    FilesExpired(JobId),
    #[error(
        "--input: job {0} has no stored artifacts; they have expired, were deleted or were never uploaded. Run that job again"
    )]
    ArtifactsGone(JobId),
    #[error("--input: job {0} was submitted without --artifacts, so it stores no results")]
    NoArtifacts(JobId),
    #[error(
        "--input: job {0} belongs to another user, and is private; its owner can let you read it with `drigs grant {0} USER`"
    )]
    InputOfOthers(JobId),
    #[error(
        "--input selects the artifacts of more than {0} tasks and nodes; use smaller arrays, or select tasks with JOB.TASK"
    )]
    TooManyInputs(usize),
    #[error(
        "the service name `{name}` is in use by job {job} of another user; choose another name"
    )]
    ServiceNameTaken { name: String, job: JobId },
    #[error("{user} has no secret `{name}`; `drigs secret list` lists them")]
    UnknownSecret { user: UserName, name: String },
    #[error("{user} has no secret `{name}`; create it with `drigs secret set {name}`")]
    SecretNotSet { user: UserName, name: String },
    #[error(
        "a cluster can have at most {0} notification destinations; remove one with `drigs notify delete NAME`"
    )]
    TooManyDestinations(usize),
    #[error(
        "the type of a notification destination (webhook or mail) cannot be changed; run `drigs notify delete {0}` first"
    )]
    DestinationKindChanged(String),
    #[error("the encryption key for secrets has just changed; retry")]
    StaleSecretKey,
    #[error("a user can have at most {0} secrets; remove one with `drigs secret delete NAME`")]
    TooManySecrets(usize),
    #[error(
        "the cluster stores at most {count} secrets, of {size} in total; remove some with `drigs secret delete NAME`"
    )]
    SecretsFull { count: usize, size: Bytes },
}
