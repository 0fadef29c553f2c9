//! The reasons for rejecting job updates, queue changes and dependencies on tasks.

use crate::model::{
    Condition, JobId, Millis, QueueName, Readers, Resume, SpecError, TaskId, UserName, WorkerName,
};

/// The reason for rejecting a request that contains an invalid value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidValue {
    #[error(transparent)]
    Spec(SpecError),
    #[error(
        "queue `{queue}` allows time limits of at most {max}; choose a shorter --time, or another queue"
    )]
    TimeAboveMax { queue: QueueName, max: Millis },
    #[error(
        "queue `{queue}` allows priorities of at most {max}; choose a lower --priority, or another queue"
    )]
    PriorityAboveMax { queue: QueueName, max: u32 },
    #[error(
        "the checkpoint signal would be due before the job starts, because queue `{queue}` gives jobs a time limit of {limit}; set a longer --time, or a shorter time after `@` in --checkpoint-signal"
    )]
    LeadTimeAboveDefault { queue: QueueName, limit: Millis },
    #[error("cannot depend on {condition}: job {} has no task {}", task.job, task.index)]
    NoSuchTask { condition: Condition, task: TaskId },
    #[error(
        "cannot depend on {0}: that job is archived, and the outcomes of its individual tasks are no longer kept; submit the job without this dependency"
    )]
    OutcomeArchived(Condition),
    #[error(
        "a job cannot depend on itself, directly or through other jobs ({0}); remove one of these dependencies"
    )]
    DependencyCycle(String),
    #[error(
        "no dataset `{0}`, or its owner has not shared it; `drigs dataset list` lists those that you can use"
    )]
    NoDataset(String),
}

/// The reason for rejecting a request that conflicts with the current state of a job or queue.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Conflict {
    #[error(
        "this copy of the request arrived after a later one, and was not applied; to apply it, send it again with a new client in its write key"
    )]
    Superseded,
    #[error("the model `{name}` belongs to job {job} of another user; choose another name")]
    ModelTaken { name: String, job: JobId },
    #[error(
        "the model `{name}` was served by {owner}, and clients may still send their requests to it; choose another name, or tell them and have an admin run `drigs settings set --release-model {name}`"
    )]
    ModelKept { name: String, owner: UserName },
    #[error(
        "{user} has reached the limit of {max} unfinished jobs, in which each 10 KiB of a job's command and environment count as one more; submit an --array instead, or cancel jobs with `drigs cancel -u {user}`"
    )]
    TooManyJobs { user: UserName, max: u64 },
    #[error("{0} has unfinished jobs; cancel them with `drigs cancel -u {0}`")]
    UserHasJobs(UserName),
    #[error(
        "job {job} has started, so its {setting} cannot be changed; to restart it with other settings, run `drigs hold {job}` and `drigs requeue {job}`, then update and release it"
    )]
    JobStarted { job: JobId, setting: &'static str },
    #[error(
        "task {task} has already run for {elapsed}; choose a longer time limit, or cancel the task"
    )]
    TimeElapsed { task: TaskId, elapsed: Millis },
    #[error(
        "job {0} has reached its time limit and is being stopped; `drigs requeue {0}` restarts it"
    )]
    TimedOut(JobId),
    #[error(
        "task {task} was started on {worker} by a DRIGS version that cannot change its time limit; upgrade the worker if necessary, and requeue the task"
    )]
    FixedTimeLimit { task: TaskId, worker: WorkerName },
    #[error(
        "with that time limit, task {task} could still be running when worker {worker} is reserved for other users; choose a time limit of at most {max}"
    )]
    ReservationAhead { task: TaskId, worker: WorkerName, max: Millis },
    #[error(
        "job {job} depends on {condition}, which can no longer be satisfied; first requeue the tasks that the dependency names, or submit the job again without the dependency"
    )]
    ConditionFailed { job: JobId, condition: Condition },
    #[error(
        "the dependency {0} can no longer be satisfied; first requeue the tasks that the dependency names, or leave the dependency out"
    )]
    DependencyFailed(String),
    #[error(
        "job {0} was updated after the scheduler chose workers for it, so that choice is discarded"
    )]
    StalePlacement(JobId),
    #[error("job {job} has no tasks in state {states} to requeue")]
    NoTasksInState { job: JobId, states: String },
    #[error(
        "queue `{queue}` has unfinished jobs, such as job {job}; wait for them, cancel them, or move them with `drigs update --queue`"
    )]
    QueueInUse { queue: QueueName, job: JobId },
    #[error(
        "queue `{queue}` of job {job} was deleted; submit the job to another queue, or create the queue again with `drigs queue set {queue}`"
    )]
    QueueDeleted { job: JobId, queue: QueueName },
    #[error(
        "queue `default` cannot be deleted, because jobs that name no queue use it; close it with `drigs queue set default --close`"
    )]
    DefaultQueue,
    #[error(
        "--resume: you have no stored checkpoint of {0}; a job stores them with --checkpoint-sync, and they expire with its other data"
    )]
    NoCheckpoint(Resume),
    #[error("the data of job {0} was deleted")]
    DataDeleted(JobId),
    #[error(
        "task {0} runs on several nodes, or on a worker that needs an upgrade, so its artifacts cannot change now; repeat the command when it has ended"
    )]
    FixedArtifacts(TaskId),
    #[error(
        "job {0} already syncs a checkpoint directory, and a snapshot of its whole directory cannot continue that; leave it as it is, or submit it again with --resumable"
    )]
    AlreadySynced(JobId),
    #[error(
        "task {task} runs on {worker}, whose DRIGS version cannot make a running job resumable; upgrade that worker, and repeat the command"
    )]
    FixedResumable { task: TaskId, worker: WorkerName },
    #[error(
        "--resume would copy the checkpoints of more than {} tasks and nodes; select fewer tasks with --array",
        Resume::MAX_CHECKPOINTS
    )]
    TooManyCheckpoints,
    #[error(
        "{owner} has reached the limit of {} grants; end some, such as the oldest with `drigs revoke {oldest}`",
        Readers::MAX_PER_OWNER
    )]
    TooManyReaders { owner: UserName, oldest: JobId },
    #[error("dataset {dataset} is used by job {job}; wait for the job or cancel it")]
    DatasetInUse { dataset: String, job: JobId },
    #[error(
        "a user can have {per_user} dataset versions, and a cluster {names} versions and former names; remove some with `drigs dataset delete`"
    )]
    TooManyDatasets { per_user: usize, names: usize },
    #[error(
        "this worker's token is only for the jobs of {owner}, but its --owner (DRIGS_OWNER) is {named}; correct that, or join with an empty data directory and a token from `drigs token create --role worker --user {named}`"
    )]
    OtherOwner { owner: UserName, named: UserName },
    #[error(
        "the join token is only for workers of {user}, and the cluster knows this worker as {worker}, which is not one; join with an empty data directory"
    )]
    NotOwnWorker { worker: WorkerName, user: UserName },
    #[error("another node of the job has committed its files meanwhile")]
    StaleSnapshot,
}
