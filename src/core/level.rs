//! The feature levels that a rule depends on, by name. Code compares a level only with these constants.

/// The highest feature level that this build supports. A feature level is a version of the state machine's rules, which a cluster
/// adopts once all its controllers support it. Each level adds:
///
/// - 2: stored jobs omit default values.
/// - 3: scheduling policies, quotas, reservations, preemption, guaranteed GPUs, GPU topology, per-worker leases and job actions
///   that are safe to retry. Skipped job ids are recorded, an attempt that exited counts as started, and dependency failures name
///   the dependency.
/// - 4: `torchrun` and detection of stalled jobs. A multi-node job reports the most informative failure among its nodes. A busy
///   rendezvous port costs no retry.
/// - 5: retries with more VRAM, checkpoint signals and file uploads. A worker shutdown costs no retry, nor does a failure that
///   the worker reports as not the job's fault.
/// - 6: user and worker tokens.
/// - 7: queues restricted to certain users, stored last lines of output, container limits and per-user idempotency keys. New jobs
///   number their attempts from 1 after a restore or recovery. A long run resets a task's count of cluster-caused failures.
/// - 8: a requeued job waits for its dependencies again, workers measure run times, and tasks can be cancelled by state. A job
///   fails at its second GPU fault. A multi-node job reports a failed machine in preference to errors on its other nodes.
/// - 9: the blob store, artifacts, inputs, synced checkpoints, secrets, services, worker capabilities, and storage and privacy
///   settings. A finished job with uploaded files can be requeued. A failed deletion of a reservation changes nothing.
/// - 10: fast failover, fair share, job updates, queue limits, more kinds of dependency, resource usage and notifications.
/// - 11: job steps, output files, exclusive and required nodes, node features, numbered array tasks and annotations.
/// - 12: only the newest idempotency keys stay in memory.
/// - 13: a job avoids the workers that could not start it, and an attempt that was given up can be reinstated to receive its result.
///   The scheduler decides which attempts get a run lease, and a worker that cannot pause one has it removed. The countdown for a
///   lost worker survives a change of leader. Workers delete the directories of jobs whose data was deleted.
/// - 14: a command that succeeded is not repeated when its results cannot be stored. Jobs have preferred workers and a warning, and
///   their name and comment can change. Unified memory is counted once. Services can keep their prefix, and webhooks have formats.
/// - 15: datasets, environments, setup commands, a minimum CUDA version, a job's Git commit, and the results of tasks.
/// - 16: services that sleep, model names, and pack files in the blob store.
/// - 17: a lab's machines, program and lineage, and alerts about its problems.
/// - 18: the [protection](crate::model::Settings::protection) setting, the removal of users, and service names for each user.
/// - 19: more lock files, an environment's Python version, extras and packages, a commit's tags, and the paths that an upload left out.
/// - 20: a job avoids the GPUs that its packages cannot use, and the workers on which its tasks fail quickly. GPUs can be withheld.
///   Reserved GPUs are lent to other jobs. An attempt releases its GPUs before its upload, and workers prepare the next jobs.
/// - 21: the stage of a running attempt. An attempt can give way before its command, a cancelled task never completes, and a worker's
///   early deletion of files is an event.
/// - 22: a task that finds no disk space tries each worker, and then waits. An attempt that gives way says to whom. A shutdown or a
///   jump of the clock does not count towards the retention period, and an expiry is an event.
/// - 23: every write has an idempotency key, and cluster time can be set back. A lab records its users' writes and revoked logins.
/// - 24: jobs avoid a worker only if the work that fails quickly on it runs elsewhere, and separate jobs do so as arrays do.
///   A task that finds too little memory or disk while it runs is run again a limited number of times.
///   A job records the commits of its Git submodules.
/// - 25: a job can resume from another job's checkpoints, its artifacts can be optional, and its owner can let other users read it.
/// - 26: deleting a job's data also deletes its last lines of output. Only people's requests count against a confirmed rebuild.
/// - 27: the nodes of an attempt start together and share one snapshot. A job can ask for a launcher's variables.
/// - 28: a job that causes a shortage runs again once, with more room. An attempt that finds no room ends with the reason of that
///   shortage. A job can give up its output files, and records the paths that were added to its upload. Output files can be stored
///   after the fact, for a job that resumes from them or reads them.
/// - 29: a job records the packages that it has resolved, and the times of its uploaded files. It can build once for a sweep, or afresh.
///   Its time for packages has milliseconds.
/// - 30: a job can need its submitter's directory. It gains the workers that turn out to have it, and waits while that is unavailable.
/// - 31: a job can name the log that has its results.
/// - 32: fields of an attempt's ending, and no longer its message, say that its directory was unavailable or its grace period ended.
/// - 33: jobs are private by default, a personal worker takes only its owner's jobs, and rights follow a user's present role.
/// - 34: a job can become resumable. A resume waits for the original's end, and a snapshot says whether it is final. A job records
///   that a snapshot did not fit, and which of its inputs are output files. A resumable task returns to its last worker.
/// - 35: jobs with the same encrypted variables store them once. A task that has consumed input is not retried. A dataset records
///   its contents.
/// - 36: a job can run without the device filter. A GPU that waits for its driver causes no alert. A job can have patterns for
///   its results, and can name their source later.
/// - 37: a resumed job can start on the original's worker before the output files are stored.
pub const FEATURE_LEVEL: u32 = 37;

/// The lowest feature level at which a cluster serves: that of the previous release. A leader raises an older cluster to it first.
/// Only the code that replays stored log entries or reads stored rows looks at lower levels.
pub const FLOOR: u32 = 31;
/// The release whose highest feature level is the [`FLOOR`].
pub const FLOOR_RELEASE: &str = "0.7.0";

/// The feature level at which every new cluster starts. It must be the same in all DRIGS versions, so that replaying the Raft log
/// applies each entry under the same rules.
pub const FIRST_LEVEL: u32 = 1;
/// First feature level at which a job's stored JSON omits fields that have default values.
pub const COMPACT_JOBS: u32 = 2;
/// First feature level with scheduling policies, quotas, reservations and preemption.
pub const RULES: u32 = 3;
/// First feature level that records the job ids which a restore or recovery skipped.
pub const SKIPPED_JOB_IDS: u32 = 3;
/// First feature level at which a job that fails because of a dependency names it.
pub const NAMED_DEPENDENCIES: u32 = 3;
/// First feature level at which an attempt that exited counts as started.
pub const EXIT_IMPLIES_START: u32 = 3;
/// First feature level with distributed jobs.
pub const GANGS: u32 = 4;
/// First feature level that records whether a job or other processes caused an out-of-memory failure. A job
/// that caused it can be retried with more VRAM. If other processes caused it, the failure does not count against the job's retry
/// limit.
pub const OOM_CAUSES: u32 = 5;
/// First feature level with user and worker tokens.
pub const TOKENS: u32 = 6;
/// First feature level at which the last lines of an attempt's output are stored in the replicated state.
pub const LOG_TAILS: u32 = 7;
/// First feature level at which idempotency keys are scoped to a user.
pub const PER_USER_KEYS: u32 = 7;
/// First feature level at which jobs submitted after a restore or disaster recovery number their attempts
/// from 1. At earlier levels, all jobs skip a range of attempt numbers, although only older jobs can have lost attempts whose
/// numbers must not be reused.
pub const ATTEMPTS_FROM_ONE: u32 = 7;
/// First feature level at which a task's count of cluster-caused failures is reset once an attempt has run for ten minutes.
/// Otherwise a long job that outlives many machines would run out of retries.
pub const FAILURE_RESET: u32 = 7;
/// First feature level at which a requeued job waits for its dependencies again.
pub const REQUEUE_DEPENDENCIES: u32 = 8;
/// First feature level at which start and end times come from the worker's report instead of the log entry.
pub const WORKER_TIMES: u32 = 8;
/// First feature level at which a job is no longer retried once GPUs have failed twice while running it.
pub const GPU_FAULT_LIMIT: u32 = 8;
/// First feature level at which a multi-node job's failure is blamed on a broken machine (a lost node, GPU fault or dead
/// supervisor process), instead of on the resulting errors on its other nodes.
pub const MACHINE_FAULT_FIRST: u32 = 8;
/// First feature level with the blob store, secrets, services and worker capabilities.
pub const REMOTE_LEVEL: u32 = 9;
/// First feature level at which a finished job keeps the uploaded files in its record, so that it can be requeued.
pub const REQUEUE_FILES: u32 = 9;
/// First feature level at which a rejected request to delete a reservation changes nothing. At earlier levels, it still removes
/// expired reservations.
pub const ATOMIC_UNBOOK: u32 = 9;
/// First feature level with fast failover, fair share, job updates, queue limits, resource usage and notifications.
pub const SHARED_CLUSTER_LEVEL: u32 = 10;
/// First feature level at which old idempotency keys leave memory before they expire.
pub const ARCHIVED_KEYS: u32 = 12;
/// First feature level with the rules for failing workers that [`FEATURE_LEVEL`] lists.
pub const WORKER_FAULTS_LEVEL: u32 = 13;
/// First feature level with the rules for results and settings that [`FEATURE_LEVEL`] lists.
pub const EXACT_RESULTS_LEVEL: u32 = 14;
/// First feature level at which the scheduler compares a job's `--tmp` with its workers.
pub const TMP_DISK: u32 = 14;
/// First feature level with the settings of a [`Project`](crate::model::Project), datasets and results.
pub const PROJECTS_LEVEL: u32 = 15;
/// First feature level with the records of a [`Lab`](crate::model::Lab).
pub const LAB_LEVEL: u32 = 17;
/// First feature level with the rules for users who share a cluster that [`FEATURE_LEVEL`] lists.
pub const PROTECTION_LEVEL: u32 = 18;
/// First feature level with the rules for GPUs and failing workers that [`FEATURE_LEVEL`] lists.
pub const USABLE_GPUS_LEVEL: u32 = 20;
/// First feature level at which other jobs may use the GPUs that are reserved for a waiting job.
pub const LENDING_LEVEL: u32 = 20;
/// First feature level at which a job's transfers overlap with the commands of other jobs on its GPUs.
pub const OVERLAP_LEVEL: u32 = 20;
/// First feature level with the [stages](crate::model::AttemptStage) of attempts, and the other rules that [`FEATURE_LEVEL`] lists.
pub const STAGES_LEVEL: u32 = 21;
/// First feature level with the rules for tasks that wait again that [`FEATURE_LEVEL`] lists.
pub const WAITING_LEVEL: u32 = 22;
/// First feature level at which uploads age only while the cluster works.
pub const RETENTION_LEVEL: u32 = 22;
/// First feature level at which every write of a client has an idempotency key.
pub const WRITE_KEYS: u32 = 23;
/// First feature level at which cluster time can be set back.
pub const CLOCK_RESET_LEVEL: u32 = 23;
/// First feature level with the records that protect a lab's work and removals from a rebuild.
pub const REBUILDS_LEVEL: u32 = 23;
/// First feature level with the rules for finding the cause of a failure that [`FEATURE_LEVEL`] lists.
pub const BLAME_LEVEL: u32 = 24;
/// First feature level at which the deletion of a job's data also deletes every copy of its output.
pub const OUTPUT_DELETION: u32 = 26;
/// First feature level at which only people's requests count against a confirmed rebuild.
pub const REQUESTS_LEVEL: u32 = 26;
/// First feature level at which an attempt can be [coordinated](crate::model::Attempt::is_coordinated).
pub const COORDINATED_GANGS: u32 = 27;
/// First feature level with the rules for shortages and output files that [`FEATURE_LEVEL`] lists.
pub const OUTPUT_FILES_LEVEL: u32 = 28;
/// First feature level with [`PackageList`](crate::model::PackageList)s, and the other rules that [`FEATURE_LEVEL`] lists.
pub const BUILDS_LEVEL: u32 = 29;
/// First feature level with [directory workers](crate::model::Job::directory_workers).
pub const EXISTING_LABS: u32 = 30;
/// First feature level at which no rule reads the message of an [`Ending`](crate::model::Ending).
pub const ENDING_FIELDS: u32 = 32;
/// First feature level with the rules for privacy that [`FEATURE_LEVEL`] lists.
pub const PRIVACY_LEVEL: u32 = 33;
/// First feature level with the rules for snapshots and inputs that [`FEATURE_LEVEL`] lists.
pub const SNAPSHOTS_LEVEL: u32 = 34;
/// First feature level with the rules for variables, input and datasets that [`FEATURE_LEVEL`] lists.
pub const SHELL_LEVEL: u32 = 35;
/// First feature level with the rules for GPU drivers that [`FEATURE_LEVEL`] lists.
pub const DRIVERS_LEVEL: u32 = 36;
/// First feature level with patterns for results, and at which their source can change.
pub const NAMED_RESULTS_LEVEL: u32 = 36;
/// First feature level at which a job can [start early](crate::model::BlobChange::StartEarly).
pub const EARLY_START_LEVEL: u32 = 37;
