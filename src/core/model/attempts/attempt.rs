//! Tasks that have been placed at least once, their attempts and their outcomes.

use std::{collections::BTreeSet, fmt, str::FromStr};

use serde::{Deserialize, Serialize};

use crate::model::{
    AttemptStage, Barrier, Bytes, CommonProgress, Deadline, JobId, JobSpec, Metrics, Millis,
    ParseIdError, Progress, Results, Room, Slice, Timestamp, WorkerId, is_default,
};

/// The status and retry counters of a task that has been assigned to a worker at least once. Before that, a task has no record of
/// its own, and its [`Job`](crate::model::Job) stores only its index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Task {
    /// The task's highest attempt number so far.
    pub attempts: u32,
    /// Number of failures that count against the job's retry limit.
    pub failures: u32,
    /// Number of failures caused by the cluster, such as a lost worker. They have their own limit and do not use up the job's
    /// retries.
    pub cluster_failures: u32,
    /// Workers whose faults ended an attempt of this task. The scheduler prefers other workers.
    pub avoid: BTreeSet<WorkerId>,
    /// Number of times the task was preempted.
    #[serde(default, skip_serializing_if = "is_default")]
    pub preemptions: u32,
    /// Total run time of the task's preempted attempts.
    #[serde(default, skip_serializing_if = "is_default")]
    pub served: Millis,
    pub status: TaskStatus,
    /// The latest attempt, if it was given up on an unreachable worker and the task still waits for the next one. That worker may
    /// yet return with the attempt's result.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub given_up: Option<Box<Attempt>>,
    /// The number of attempts in a row, up to the last one that has ended, that never started and so have no output.
    #[serde(default, skip_serializing_if = "is_default")]
    pub unstarted: u32,
    /// The [room](Ending::needed_room) for all further attempts, once one has caused a shortage.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub needed_room: Option<Box<Room>>,
    /// The worker that has the directory of the last attempt, if that ran on one node in a copy of an upload.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_worker: Option<WorkerId>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TaskStatus {
    /// The task is waiting for a retry, which starts no earlier than `not_before`.
    Queued {
        not_before: Timestamp,
        last: Option<Ending>,
    },
    Active(Attempt),
    /// The task has finished. Its record is removed from memory immediately and kept only on disk.
    Ended {
        attempt: Option<Attempt>,
        ending: Ending,
    },
}

/// One run of a task, with its allocation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    pub number: u32,
    pub placed_at: Timestamp,
    /// Time at which the attempt first started on any of its workers.
    pub started_at: Option<Timestamp>,
    /// The attempt's resources and progress on each of its workers. Only a multi-node job has more than one entry.
    pub parts: Vec<Part>,
    /// Set once the attempt must stop; its workers are then told to stop it.
    pub stop: Option<StopReason>,
    /// Whether the attempt was sent to a busy worker in advance, to start as soon as an earlier attempt ends. Such an attempt
    /// holds no resources yet.
    pub prefetched: bool,
    /// Whether the time limit can be changed while this attempt is running. True if its workers supported such changes when it was
    /// assigned. Upgrading a worker later makes no difference, because the old process that supervises the attempt keeps running.
    #[serde(default, skip_serializing_if = "is_default")]
    pub adjustable: bool,
    /// Whether the attempt was given up, and then [reinstated](crate::state::Command::ReinstateAttempt) to receive its result.
    #[serde(default, skip_serializing_if = "is_default")]
    pub reinstated: bool,
    /// Whether the attempt is being stopped because its service goes to sleep.
    #[serde(default, skip_serializing_if = "is_default")]
    pub sleeps: bool,
    /// The waiting job on whose reserved resources the attempt started, if it may have to give them back. The policy's limit of
    /// preemptions does not apply to such an attempt.
    #[serde(default, skip_serializing_if = "is_default")]
    pub lender: Option<JobId>,
    /// Whether the attempt's nodes share one start, one clock and one snapshot. True if it has several nodes, and all its workers
    /// supported that when it was assigned.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_coordinated: bool,
    /// When the last node of a coordinated attempt became ready, and so all began their commands.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub common_start: Option<Timestamp>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    pub slice: Slice,
    pub status: PartStatus,
    /// How long the attempt may execute without contact with any controller before the worker pauses it. Set only with fast
    /// failover. If `None`, the worker never pauses the attempt, and instead stops it after the job's own timeout for losing
    /// contact with the leader (`lost_after`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run_lease: Option<Millis>,
    /// When a part with GPUs gave up its resources, if it had uploads after its exit. It stays live until those have ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub released_at: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub stage: AttemptStage,
    /// When the part left [`AttemptStage::Setup`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub setup_ended_at: Option<Timestamp>,
    /// Set once the part of a coordinated attempt is ready to start. It stays in its setup until all are.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<Progress>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PartStatus {
    Assigned,
    Running,
    Ended(Ending),
}

/// The outcome of a task, of one attempt to run it, or of that attempt on one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ending {
    pub reason: EndReason,
    pub exit_code: Option<i32>,
    pub signal: Option<i32>,
    pub message: Option<String>,
    pub at: Timestamp,
    /// The job did not cause the failure, so the failure does not count against the job's retry limit.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub blameless: bool,
    /// The last lines of the attempt's output on one node. Users see them when the worker with the full log is unavailable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tail: Option<Box<Tail>>,
    /// How long the task's processes ran, as measured by the worker. The controller subtracts this from the end time to get the
    /// start time. The field is set only in a worker's report, and is cleared before the outcome is stored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ran_for: Option<Millis>,
    /// The CPU, memory and GPU usage that the worker measured. Set only in a worker's report; the state machine passes it to the
    /// database and clears it.
    #[serde(skip)]
    pub metrics: Option<Box<Metrics>>,
    /// The job's own files caused this start failure, so no other worker need try. For any other reason: the command has consumed
    /// input from `drigs run`, so the task is not retried. Only the latter is stored.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_final: bool,
    /// The attempt did not start, because the worker had no room for it. The task tries other workers, and then waits.
    /// If the attempt is also blameless, it ran and was [crowded out](Ending::is_crowded_out).
    #[serde(default, skip_serializing_if = "is_default")]
    pub lacks_room: bool,
    /// What a worker must have free for the next attempt. Set if the job caused a shortage but may fit in clearly more room, and
    /// if a worker then refuses it for lack of that room.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub needed_room: Option<Box<Room>>,
    /// The attempt did not succeed, and has left output files. Set only in a worker's report.
    #[serde(skip)]
    pub has_output: bool,
    /// This node's directory is whole, and no snapshot of its final state is known to be stored. False after a save that was cut short.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_newer_files: bool,
    /// The program's error on this node usually only follows a failure on another, as a closed connection does.
    #[serde(default, skip_serializing_if = "is_default")]
    pub blames_peer: bool,
    /// This node was stopped because of such an error on another, but its program had already printed the error in the message.
    #[serde(default, skip_serializing_if = "is_default")]
    pub failed_before_stop: bool,
    /// The worker refused the attempt, because the job's directory is not mounted or does not answer.
    #[serde(default, skip_serializing_if = "is_default")]
    pub lacks_directory: bool,
    /// The grace period at whose end a program with a handler for the stop signal was killed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grace_ended: Option<Millis>,
    /// The package that caused this start failure, because it cannot use the worker's driver or GPUs. The state machine moves it
    /// to the job.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cuda_code: Option<Box<crate::model::CudaCode>>,
    /// What the attempt wrote to its results file on one node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub results: Option<Box<Results>>,
}

/// The last lines of a task's output.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tail {
    pub text: String,
    /// Size of the task's complete output. This record holds only the last lines of that output.
    pub of: Bytes,
    /// The rank (process number in a distributed job) that wrote these output lines. Set only if each rank has its own output.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rank: Option<u32>,
}

named_enum! {
    /// The reason why a task ended. Also used for one attempt, and for the part of an attempt on one node. The exit code and signal
    /// are stored separately, in [`Ending`].
    pub enum EndReason {
        /// The process exited with code 0.
        Success = "SUCCESS",
        /// The process exited with a non-zero code. Without a code: it succeeded, but its artifacts could not all be stored.
        Exit = "EXIT",
        /// The process was killed by a signal that DRIGS did not send.
        Signal = "SIGNAL",
        /// The task reached its time limit.
        Timeout = "TIMEOUT",
        /// The kernel reported an out-of-memory kill.
        OutOfMemoryHost = "OUT_OF_MEMORY_HOST",
        OutOfMemoryGpu = "OUT_OF_MEMORY_GPU",
        VramLimit = "VRAM_LIMIT",
        GpuFault = "GPU_FAULT",
        /// The worker was unreachable for too long, rebooted, or was removed with `drigs worker delete`.
        NodeLost = "NODE_LOST",
        Preempted = "PREEMPTED",
        /// The command could not be started, for example because the program or directory does not exist.
        StartFailed = "START_FAILED",
        /// The attempt's supervisor process died.
        SupervisorLost = "SUPERVISOR_LOST",
        /// The rendezvous port of a distributed job, or the port that DRIGS chose for a service, was in use.
        Rendezvous = "RENDEZVOUS",
        /// The processes on this node were stopped because the same multi-node job failed on another node.
        GangFailed = "GANG_FAILED",
        /// A user cancelled the task.
        User = "USER",
        /// A dependency of the job can no longer be satisfied.
        DependencyFailed = "DEPENDENCY_FAILED",
        /// The job filled a disk. If it runs again without a retry, it may only have lacked disk space.
        DiskFull = "DISK_FULL",
    }
}

/// The reason why the controller is stopping an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum StopReason {
    User,
    Preempted,
    /// A user requeued the task, or its service goes to sleep.
    Requeue,
    /// The attempt is being stopped because it runs on several nodes and has failed on one of them.
    GangFailed,
}

named_enum! {
    /// The user-visible state of a task or job. The names match DRIGS 0.1.
    pub enum TaskState {
        /// The job is held, is waiting for a dependency or its begin time, or is a service that is asleep.
        Pending = "PENDING",
        Queued = "QUEUED",
        /// The task has an allocation but has not started.
        Scheduled = "SCHEDULED",
        Running = "RUNNING",
        /// The task is waiting for its unreachable worker to return, or for a retry of an attempt that was lost.
        Recovering = "RECOVERING",
        Completed = "COMPLETED",
        Failed = "FAILED",
        Cancelled = "CANCELLED",
    }
}

impl Task {
    pub fn attempt(&self) -> Option<&Attempt> {
        match &self.status {
            TaskStatus::Active(attempt) => Some(attempt),
            TaskStatus::Queued { .. } | TaskStatus::Ended { .. } => None,
        }
    }

    /// Whether the attempt `number` is known to have ended without starting.
    pub fn never_started(&self, number: u32) -> bool {
        let last_ended = self.attempts.saturating_sub(u32::from(self.attempt().is_some()));
        last_ended.checked_sub(number).is_some_and(|later| later < self.unstarted)
    }

    /// Returns the number of the last attempt that has ended and may have started, or 0.
    pub fn last_run(&self) -> u32 {
        let last_ended = self.attempts.saturating_sub(u32::from(self.attempt().is_some()));
        last_ended.saturating_sub(self.unstarted)
    }

    /// Whether the task waits again because its last attempt gave its resources to other jobs before it started.
    pub fn has_given_way(&self) -> bool {
        let TaskStatus::Queued { last: Some(last), .. } = &self.status else { return false };
        self.unstarted > 0 && last.reason == EndReason::Preempted
    }
}

impl Attempt {
    /// Returns the earliest stage of the parts that are running.
    pub fn stage(&self) -> Option<AttemptStage> {
        self.parts.iter().filter(|it| it.status == PartStatus::Running).map(|it| it.stage).min()
    }

    /// Whether no part is known to have begun its command.
    pub fn is_before_command(&self) -> bool {
        if self.is_coordinated {
            return self.common_start.is_none();
        }
        let is_before =
            |it: &Part| it.status == PartStatus::Assigned || it.stage == AttemptStage::Setup;
        self.started_at.is_none() || self.parts.iter().all(is_before)
    }

    /// Returns the time from which the time limit counts, unless a part is still in its setup.
    pub fn command_start(&self) -> Option<Timestamp> {
        if self.is_coordinated {
            return self.common_start;
        }
        let started_at = self.started_at.filter(|_| self.stage() != Some(AttemptStage::Setup))?;
        Some(self.parts.iter().filter_map(|it| it.setup_ended_at).fold(started_at, Ord::max))
    }

    /// Returns when the command reaches the time limit of `spec`, while that command runs.
    pub fn time_limit_at(&self, spec: &JobSpec) -> Option<Timestamp> {
        let start = self.command_start().filter(|_| self.stage() != Some(AttemptStage::Upload))?;
        Some(start + spec.time_limit?)
    }

    pub fn deadline(&self, spec: &JobSpec) -> Deadline {
        match (self.stop, spec.max_run_time(), self.command_start()) {
            (Some(StopReason::Preempted), _, _) => Deadline::In(spec.max_stop_time()),
            (Some(_), _, _) => Deadline::In(spec.stop.grace),
            (None, None, _) => Deadline::Unknown,
            (None, Some(length), None) => Deadline::In(length),
            (None, Some(length), Some(start)) => Deadline::At(start + length),
        }
    }

    /// Returns the progress of all nodes together, or `None` before the common start.
    pub fn common_progress(&self, now: Timestamp) -> Option<CommonProgress> {
        let elapsed = now.since(self.common_start?);
        let executing = self.parts.iter().filter(|it| it.is_live());
        let executing = executing.filter(|it| it.stage != AttemptStage::Upload);
        let barrier = executing.filter_map(|it| Some(it.progress?.barrier)).min();
        let paused_for = self.parts.iter().filter_map(|it| Some(it.progress?.paused_for)).max();
        let progress = Progress {
            barrier: barrier.unwrap_or(Barrier::Ready),
            paused_for: paused_for.unwrap_or_default(),
        };
        Some(CommonProgress { progress, elapsed })
    }

    /// Returns the parts for which the common start still waits.
    pub(crate) fn late_parts(&self) -> impl Iterator<Item = &Part> {
        let waits = self.is_coordinated && self.common_start.is_none();
        self.parts.iter().filter(move |it| waits && it.is_live() && it.progress.is_none())
    }

    /// Records the common start, if all nodes are ready for it and the attempt is not being stopped.
    pub(crate) fn start_if_ready(&mut self, now: Timestamp) {
        let is_due = self.is_coordinated && self.common_start.is_none() && self.stop.is_none();
        if is_due && self.late_parts().next().is_none() {
            self.common_start = Some(now);
            let waiting = self.parts.iter_mut().filter(|it| it.stage == AttemptStage::Setup);
            waiting.for_each(|it| it.stage = AttemptStage::Command);
        }
    }

    /// Returns the results of the first node that has values, or else of the first that has an error.
    pub fn results(&self) -> Option<&Results> {
        let all = self.parts.iter().filter_map(|part| part.ending()?.results.as_deref());
        all.min_by_key(|it| it.values.is_empty())
    }

    pub fn part_on(&self, worker: WorkerId) -> Option<&Part> {
        self.parts.iter().find(|part| part.slice.worker == worker)
    }
}

impl Part {
    pub fn is_live(&self) -> bool {
        self.ending().is_none()
    }

    /// Whether the part is live and has not [released](Self::released_at) its resources.
    pub fn is_allocated(&self) -> bool {
        self.is_live() && self.released_at.is_none()
    }

    pub fn ending(&self) -> Option<&Ending> {
        match &self.status {
            PartStatus::Assigned | PartStatus::Running => None,
            PartStatus::Ended(ending) => Some(ending),
        }
    }
}

impl Tail {
    /// Maximum size of the last output lines that are stored with an outcome, in bytes. Every replica enforces this limit, so
    /// changing it would make replicas of different versions diverge.
    pub const MAX_LEN: usize = 2048;

    /// Whether these last lines are the task's entire output, with nothing cut off.
    pub fn is_whole(&self) -> bool {
        self.text.len() as u64 == self.of.0
    }
}

/// Rewrites for the messages that say why a task ended, as pairs of (stored text, text shown to users). The stored text cannot be
/// improved directly: it is part of the replicated state, which must be identical on controllers of different versions.
const DISPLAY_TEXTS: [(&str, &str); 6] = [
    ("its machine started anew", "the worker's machine rebooted"),
    ("its worker was out of touch for too long", "the worker was unreachable for too long"),
    ("an operator forgot its worker", "an admin removed the worker"),
    ("its next try asks for ", "the next attempt requests "),
    ("no GPU has more VRAM than it had", "no GPU has more VRAM than the failed attempt had"),
    ("it depends on job ", "unmet dependency on job "),
];

impl Ending {
    /// How [`Ending::grace_ended`] is stored below [`ENDING_FIELDS`](crate::level::ENDING_FIELDS): as the start of a clause of the message.
    pub const GRACE_ENDED: &str = "the job was killed when its grace period";
    /// The start of the clause in which a worker says where it keeps the attempt's files.
    pub const FILES_REMAIN: &str = "the job's files remain on worker";
    /// Like [`Self::GRACE_ENDED`], for [`Ending::lacks_directory`].
    pub const LACKS_DIRECTORY: &str = "the job's directory is unavailable";

    pub fn new(reason: EndReason, at: Timestamp) -> Self {
        Ending {
            reason,
            exit_code: None,
            signal: None,
            message: None,
            at,
            blameless: false,
            tail: None,
            ran_for: None,
            metrics: None,
            is_final: false,
            lacks_room: false,
            needed_room: None,
            has_output: false,
            has_newer_files: false,
            blames_peer: false,
            lacks_directory: false,
            grace_ended: None,
            failed_before_stop: false,
            cuda_code: None,
            results: None,
        }
    }

    /// Whether the outcome is the job's own result, and not that of an interruption.
    pub fn is_own_result(&self) -> bool {
        !self.is_clusters_fault() && self.reason != EndReason::User
    }

    /// Whether the command succeeded, but its artifacts could not all be stored. Workers report that as [`EndReason::Exit`] without
    /// an exit code.
    pub fn lacks_results(&self) -> bool {
        self.reason == EndReason::Exit
            && self.exit_code.or(self.signal).is_none()
            && !self.blameless
    }

    /// Deletes the last lines of output, and the message, which can quote them.
    pub fn delete_output(&mut self) {
        self.tail = None;
        if self.message.is_some() && self.reason != EndReason::DependencyFailed {
            self.message =
                Some(String::from("the job's files were deleted, and so was its output"));
        }
    }

    /// Appends `text` to the outcome's message.
    pub fn append_message(&mut self, text: &str) {
        self.message = Some(match self.message.take() {
            Some(message) => format!("{message}; {text}"),
            None => text.to_owned(),
        });
    }

    /// Returns the outcome's message as users see it.
    pub fn display_message(&self) -> Option<String> {
        let display = |clause: &str| {
            let reword = |(stored, text)| Some(format!("{text}{}", clause.strip_prefix(stored)?));
            DISPLAY_TEXTS.into_iter().find_map(reword).unwrap_or_else(|| clause.to_owned())
        };
        Some(self.message.as_ref()?.split("; ").map(display).collect::<Vec<_>>().join("; "))
    }

    /// Whether the cluster caused the failure, which then does not count against the job's retry limit.
    pub fn is_clusters_fault(&self) -> bool {
        self.blameless || self.reason.is_clusters_fault()
    }

    /// Returns [`Ending::lacks_directory`] of an ending from before that field.
    pub fn says_it_lacks_directory(&self) -> bool {
        self.reason == EndReason::NodeLost
            && self.message.as_ref().is_some_and(|it| it.starts_with(Ending::LACKS_DIRECTORY))
    }

    /// Describes [`Ending::grace_ended`].
    pub fn describe_grace_end(length: Millis) -> String {
        format!("{} of {length} ended (if it was still saving, raise --grace)", Ending::GRACE_ENDED)
    }

    /// Whether the attempt ran out of disk or memory, much of which others held. It may fit elsewhere or later, or grow without limit.
    pub fn is_crowded_out(&self) -> bool {
        self.lacks_room && self.blameless
    }
}

impl EndReason {
    /// Whether this kind of failure, such as a lost node or a preemption, is always the cluster's fault and never the job's.
    pub fn is_clusters_fault(self) -> bool {
        match self {
            EndReason::NodeLost
            | EndReason::Preempted
            | EndReason::GpuFault
            | EndReason::SupervisorLost
            | EndReason::GangFailed => true,
            EndReason::Success
            | EndReason::Exit
            | EndReason::Signal
            | EndReason::Timeout
            | EndReason::OutOfMemoryHost
            | EndReason::OutOfMemoryGpu
            | EndReason::VramLimit
            | EndReason::DiskFull
            | EndReason::StartFailed
            | EndReason::Rendezvous
            | EndReason::User
            | EndReason::DependencyFailed => false,
        }
    }

    /// Returns the final state (completed, failed or cancelled) of a task that ended for this reason and will not be retried.
    pub fn final_state(self) -> TaskState {
        match self {
            EndReason::Success => TaskState::Completed,
            EndReason::User => TaskState::Cancelled,
            EndReason::Exit
            | EndReason::Signal
            | EndReason::Timeout
            | EndReason::OutOfMemoryHost
            | EndReason::OutOfMemoryGpu
            | EndReason::VramLimit
            | EndReason::DiskFull
            | EndReason::GpuFault
            | EndReason::NodeLost
            | EndReason::Preempted
            | EndReason::StartFailed
            | EndReason::SupervisorLost
            | EndReason::Rendezvous
            | EndReason::GangFailed
            | EndReason::DependencyFailed => TaskState::Failed,
        }
    }
}

impl TaskState {
    pub fn is_final(self) -> bool {
        match self {
            TaskState::Completed | TaskState::Failed | TaskState::Cancelled => true,
            TaskState::Pending
            | TaskState::Queued
            | TaskState::Scheduled
            | TaskState::Running
            | TaskState::Recovering => false,
        }
    }
}

/// Formats an outcome like `EXIT (exit code 3)` or `START_FAILED: no such command`.
impl fmt::Display for Ending {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.reason)?;
        match (self.exit_code, self.signal) {
            (_, Some(signal)) => write!(f, " (signal {signal})")?,
            (Some(code), None) => write!(f, " (exit code {code})")?,
            (None, None) => {}
        }
        self.display_message().map_or(Ok(()), |message| write!(f, ": {message}"))
    }
}

/// Parses a state's name or its Slurm abbreviation.
impl FromStr for TaskState {
    type Err = ParseIdError;

    fn from_str(text: &str) -> Result<TaskState, ParseIdError> {
        match text.to_ascii_uppercase().as_str() {
            "PENDING" | "PD" => Ok(TaskState::Pending),
            "QUEUED" | "Q" => Ok(TaskState::Queued),
            "SCHEDULED" | "S" | "CF" => Ok(TaskState::Scheduled),
            "RUNNING" | "R" => Ok(TaskState::Running),
            "RECOVERING" | "RC" => Ok(TaskState::Recovering),
            "COMPLETED" | "CD" => Ok(TaskState::Completed),
            "FAILED" | "F" => Ok(TaskState::Failed),
            "CANCELLED" | "CANCELED" | "CA" => Ok(TaskState::Cancelled),
            _ => Err(ParseIdError {
                text: text.to_owned(),
                expected: "one of the states pending, queued, scheduled, running, recovering, completed, failed or cancelled",
            }),
        }
    }
}
