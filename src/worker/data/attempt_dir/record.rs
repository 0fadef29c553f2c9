//! The types of the JSON files in an attempt's directory. The files outlive upgrades, so fields may be added but never changed.

use std::{
    collections::BTreeMap,
    fmt::{self, Write as _},
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};

use super::files::{FILES, JobFiles};
use crate::data::relay::Relayed;
use crate::data::settings::apptainer;
use crate::data::settings::checkpoints::Checkpoints;
use crate::data::settings::port_guard::PortGuard;
use crate::data::settings::setup::{JobDirs, Setup};
use crate::data::settings::steps::StepSettings;
use crate::data::symptom::{Finding, Symptom};
use crate::system::account::Account;
use crate::system::cgroup::Group;
use crate::system::clock::{BootTime, wall_clock};
use crate::system::docker::Contained;
use crate::system::process::Process;
use drigs_core::model::{
    AttemptId, Bytes, EndReason, Ending, Epoch, GpuUuid, MilliCpus, Millis, Results, StdioFiles,
    Tail, Timestamp,
};

/// Maximum number of ranks whose exit status a distributed job's failure message lists, besides the rank that failed.
const MAX_RANKS_LISTED: usize = 16;
const OOM_KILLED: &str = "the kernel's OOM killer killed a process of the job";
pub(crate) const OOM_BY_OTHERS: &str =
    "the machine's memory ran out before the job reached a limit of its own; this uses no retry";
/// The link from an attempt's directory to its [`Scratch::tmp`].
pub(crate) const TMP_LINK: &str = "tmp";

/// The command, environment and limits of one attempt: everything that its shim needs to run it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
// Other fields may hold secrets.
#[debug("Launch {{ attempt: {attempt:?}, .. }}")]
pub struct Launch {
    #[serde(with = "as_text")]
    pub attempt: AttemptId,
    /// Random marker in the job's environment, which proves that a process belongs to the attempt.
    pub nonce: String,
    pub argv: Vec<String>,
    /// The ranks to start, one process each. Empty if the job is a single process.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ranks: Vec<Rank>,
    /// This worker's position in a multi-node job: its node index and its range of rank numbers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub portion: Option<Portion>,
    /// The job's environment variables. When the job starts, its supervising process activates any venv or conda environment that
    /// they name, and adds `PWD` and the path of the checkpoint to restore.
    pub env: BTreeMap<String, String>,
    pub working_dir: String,
    /// The directory from which the job was submitted, if release 0.7.0 has started it. The job ran there if the directory existed,
    /// and otherwise in `working_dir`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preferred_dir: Option<String>,
    pub umask: u32,
    pub time_limit: Option<Millis>,
    /// How long the job may keep running after the worker loses contact with the leader; `None` for no limit.
    pub lost_after: Option<Millis>,
    /// How long the job may run while the worker cannot reach any controller; it is then paused. If this is set, reaching
    /// `lost_after` (the time allowed without contact with the leader) also pauses the job instead of stopping it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run_lease: Option<Millis>,
    pub stop_signal: i32,
    /// Time between the stop signal and SIGKILL.
    pub grace: Millis,
    /// Time between the stop signal and SIGKILL when the job is stopped because the worker has lost contact with the leader. It
    /// is separate from the usual grace period because the attempt must be gone before its task restarts elsewhere.
    pub lost_grace: Millis,
    /// Maximum size of the job's stored stdout and stderr, in bytes.
    pub log_limit: u64,
    /// The job is stopped if it prints nothing for this long.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stall_after: Option<Millis>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkpoints: Option<Checkpoints>,
    /// The job's Docker container. It can outlive the main process (the Docker client), so it is removed separately.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container: Option<Contained>,
    /// Present if the job runs in Apptainer, or its steps may.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub apptainer: Option<Box<apptainer::Settings>>,
    /// The cgroups that the job runs in.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<Group>,
    /// The Unix account that the job runs as; `None` for the worker's own user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<Account>,
    #[serde(default, skip_serializing_if = "Hooks::is_empty")]
    pub hooks: Hooks,
    pub held: Held,
    /// The settings for running [steps](drigs_core::model::Steps). Present on every node of a job that uses them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub steps: Option<StepSettings>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stdio: Option<Box<JobStdio>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dirs: Option<Box<JobDirs>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub setup: Option<Box<Setup>>,
    #[serde(default, skip_serializing_if = "drigs_core::model::is_default")]
    pub scratch: Scratch,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port_guard: Option<PortGuard>,
    /// Whether the job has GPUs, and cannot open the machine's others.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub hides_gpus: bool,
    /// Submitted files to unpack into the working directory. Not stored in `launch.json`.
    #[serde(skip)]
    pub files: Option<JobFiles>,
}

/// The directories, streams and variables that an attempt has only while it runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scratch {
    /// The path for `TMPDIR`. If it exists, the shim adds a suffix.
    pub tmp: Option<PathBuf>,
    /// The directory on another disk in which to create it. `tmp` is then a link of the same name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tmp_disk: Option<PathBuf>,
    pub shared_memory: bool,
    /// Whether the attempt gets a `/proc` without the processes of other users.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub private_proc: bool,
    /// The host path of the job's own directory, if the job sees that at another path or runs in a subdirectory of it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub working_dir: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<ProjectDir>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subdirectory: Option<String>,
    #[serde(default, skip_serializing_if = "drigs_core::model::is_default")]
    pub relayed: Relayed,
    /// The names of the exported variables. They leave the record when the attempt is archived.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub exported: Vec<String>,
}

/// The files on the worker for a job's standard streams.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobStdio {
    /// The files that the user chose for the job's stdin, stdout and stderr, with the placeholders in their paths expanded.
    pub files: StdioFiles,
    /// Candidate base directories for relative stdin, stdout and stderr paths. The first that the job's user can enter is used.
    pub dirs: Vec<String>,
    /// The Unix account that opens the files; `None` for the worker's own user.
    pub account: Option<Account>,
    /// Whether an output file may already have the output of another node or rank of the job, and so must not be truncated.
    pub is_shared: bool,
    /// The directories of the output files to create, outermost first. Their paths have the job's id, so the submitter can create
    /// them only after the submission, when the job may already be starting.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub new_dirs: Vec<String>,
}

/// One process of a distributed job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rank {
    /// The global rank of the process.
    pub rank: u32,
    /// Environment variables for this rank, in addition to the job's.
    pub env: BTreeMap<String, String>,
}

/// The node index and the range of ranks that one worker runs in a distributed job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Portion {
    pub node: u32,
    pub first_rank: u32,
    pub ranks: u32,
}

/// The programs that the worker runs before and after each job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hooks {
    pub prolog: Option<String>,
    pub epilog: Option<String>,
    /// Timeout for the prolog and for the epilog, each.
    pub patience: Millis,
}

/// The resources allocated to an attempt, recorded so that the worker can account for them after a restart.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Held {
    /// The machine's reboot count at the time when the attempt was assigned to this worker.
    pub epoch: Epoch,
    pub cpus: MilliCpus,
    pub memory: Bytes,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gpus: Vec<GpuUuid>,
}

/// The contents of `launch.json`: the settings for starting an attempt, plus the kernel's boot id and the time when they were
/// saved.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Prepared {
    pub boot_id: String,
    pub prepared_at: BootTime,
    pub launch: Launch,
}

/// Records which shim has the right to start an attempt, so that the attempt starts at most once. Stored as the first line of
/// `shim.json`; the second line is the job's main [`Process`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Claim {
    pub boot_id: String,
    /// The shim process that supervises the attempt, or `None` if the agent cancelled the attempt before it could start.
    pub shim: Option<Process>,
}

/// A request to stop an attempt, stored in `intent.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Intent {
    pub reason: EndReason,
    /// Who or what requested the stop, as text for users.
    pub by: String,
    /// Time between the signal that asks the job to save a checkpoint and the stop signal. If zero, no checkpoint signal is sent.
    #[serde(default, skip_serializing_if = "drigs_core::model::is_default")]
    pub notice: Millis,
    /// Time between the stop signal and SIGKILL.
    pub grace: Millis,
}

/// The result of an attempt, stored in `exit.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exit {
    pub ended: Ended,
    /// Why the attempt was being stopped when it exited, or `None` if it ended by itself.
    pub stopped: Option<Stopped>,
    pub started_at: Timestamp,
    pub ended_at: Timestamp,
    pub ran_for: Millis,
    /// CPU time of the main process and all reaped descendants.
    pub cpu_time: Millis,
    /// Peak resident memory of the largest single process.
    pub max_rss_bytes: u64,
    pub tree: Tree,
    /// The results of a distributed job's ranks, in order of exit.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ranks: Vec<RankEnd>,
    /// Whether the command has read input from `drigs run`, or has waited for it in vain.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub used_input: bool,
    /// Whether the port on which a distributed job's ranks rendezvous was in use by another process.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub port_taken: bool,
    /// The kernel's OOM killer killed one of the job's processes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub oom_killed: bool,
    /// The job has a memory request, but no limit of its own caused that kill.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub oom_by_others: bool,
    /// The limit on processes and threads, if the job failed after it was refused one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub process_limit: Option<u64>,
    /// The job's grace period, if that ended while a program was handling the stop signal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grace_ended: Option<Millis>,
    /// The likely cause of the failure, if a known error message was found in the job's output.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub finding: Option<Finding>,
    /// The epilog's error message. An epilog failure does not fail the job.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epilog: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tail: Option<Box<Tail>>,
    /// How the job's setup differed from the submission, such as a missing venv.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub results: Option<Box<Results>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RankEnd {
    pub rank: u32,
    pub ended: Ended,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Ended {
    Exit(i32),
    Signal(i32),
    StartFailed {
        message: String,
        errno: Option<i32>,
        /// The job's files are the cause, so no other worker need try.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_final: bool,
        /// The package that cannot use the worker's driver or GPUs.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        cuda_code: Option<Box<drigs_core::model::CudaCode>>,
    },
    /// The attempt failed because of a problem on the worker, such as a full disk.
    WorkerFailed {
        message: String,
    },
    /// The attempt was stopped before it started.
    NeverStarted,
    /// The main process survived repeated SIGKILLs, because it is blocked in the kernel.
    Stuck,
    /// The attempt's shim died. The job's processes were killed, and their exit status is unknown.
    SupervisorLost,
    /// The machine rebooted during the attempt.
    Rebooted,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stopped {
    pub cause: StopCause,
    pub by: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum StopCause {
    /// The attempt reached its time limit.
    Timeout,
    /// The worker had no contact with a leader for longer than the job is allowed to run disconnected.
    LostContact,
    /// The job printed nothing for longer than its stall timeout.
    Stall,
    /// The job's supervising process received a termination signal that the worker had not requested, as in a system shutdown.
    Shutdown,
    /// The worker's main process requested the stop, for the given reason.
    Intent(EndReason),
}

/// Whether any of an attempt's processes remain. The attempt keeps its resources until all have exited or have proved unkillable.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Tree {
    Empty,
    /// The main process has exited, and the listed processes are being stopped.
    Draining(Vec<i32>),
    /// The listed processes survived repeated SIGKILLs for a minute.
    Unkillable(Vec<i32>),
}

/// Builds the outcome to report for an attempt whose result was not recorded in `exit.json`. Its end time is the current time.
pub(crate) fn outcome_now(reason: EndReason, message: &str) -> Ending {
    Ending { message: Some(message.to_owned()), ..Ending::new(reason, wall_clock()) }
}

impl Intent {
    /// The value of `by` that distinguishes a user's requeue from a preemption, which has the same reason.
    pub(crate) const BY_REQUEUE: &str = "a request to requeue";

    /// Returns the time from the stop request to SIGKILL: the time allowed for a checkpoint plus the grace period.
    pub fn timeout(&self) -> Millis {
        self.notice + self.grace
    }
}

impl Portion {
    /// Whether a requested part of a distributed job runs on this worker. The part is given as a rank or, if `rank` is `None`, as a
    /// node index.
    pub fn has(&self, node: u32, rank: Option<u32>) -> bool {
        match rank {
            Some(rank) => (self.first_rank..self.first_rank + self.ranks).contains(&rank),
            None => node == self.node,
        }
    }
}

impl Launch {
    /// Whether this node only stands by to run the job's [steps](drigs_core::model::Steps), while the job's command runs on another
    /// node.
    pub fn is_standby(&self) -> bool {
        self.steps.as_ref().is_some_and(|steps| steps.is_standby)
    }

    /// Whether the attempt's nodes share one start and one clock.
    pub(crate) fn is_coordinated(&self) -> bool {
        self.setup.as_ref().is_some_and(|it| it.is_coordinated)
    }

    /// Returns the Apptainer container in which the command runs.
    pub(crate) fn instance(&self) -> Option<(&apptainer::Settings, &apptainer::Instance)> {
        self.apptainer.as_deref().and_then(|it| Some((it, it.instance.as_ref()?)))
    }

    /// Whether the command runs in Docker or Apptainer.
    pub(crate) fn is_contained(&self) -> bool {
        self.container.is_some() || self.instance().is_some()
    }

    /// Whether the job's working directory is the one that holds its unpacked `--files`.
    pub fn runs_in_its_files(&self) -> bool {
        Path::new(self.host_working_dir()).ends_with(format!("{}/{FILES}", self.attempt))
    }

    /// Whether that is the case, and the command runs at their top.
    pub(crate) fn runs_at_top(&self) -> bool {
        self.runs_in_its_files() && self.scratch.subdirectory.is_none()
    }

    /// Returns a name for a project's job that no other job has, also in a cluster that was rebuilt.
    pub(crate) fn project_job(&self) -> Option<String> {
        let resolve_at = self.setup.as_ref()?.environment.as_ref()?.resolve_at;
        Some(format!("{}-{}", self.attempt.task.job, resolve_at.map_or(0, |it| it.0)))
    }

    /// Returns that name if the job must not use the work of earlier jobs.
    pub(crate) fn fresh_for(&self) -> Option<String> {
        self.project_job()
            .filter(|_| self.setup.iter().flat_map(|it| &it.environment).any(|it| it.rebuild))
    }

    /// Returns the path that the working directory has outside the job.
    pub(crate) fn host_working_dir(&self) -> &String {
        self.scratch.working_dir.as_ref().unwrap_or(&self.working_dir)
    }
}

impl Hooks {
    pub fn is_empty(&self) -> bool {
        self.prolog.is_none() && self.epilog.is_none()
    }
}

impl Exit {
    /// Builds the result of an attempt with no run time or resource usage. `at` is both its start time and its end time.
    pub fn at_once(ended: Ended, at: Timestamp) -> Exit {
        Exit {
            ended,
            stopped: None,
            started_at: at,
            ended_at: at,
            ran_for: Millis(0),
            cpu_time: Millis(0),
            max_rss_bytes: 0,
            tree: Tree::Empty,
            ranks: Vec::new(),
            used_input: false,
            port_taken: false,
            oom_killed: false,
            oom_by_others: false,
            process_limit: None,
            grace_ended: None,
            finding: None,
            epilog: None,
            tail: None,
            warning: None,
            results: None,
        }
    }

    /// Marks the job as stopped by a shutdown of the worker machine. This cause takes precedence over the exit code and over any
    /// error found in the job's output.
    pub fn blame_shutdown(&mut self) {
        self.stopped =
            Some(Stopped { cause: StopCause::Shutdown, by: "the machine's shutdown".to_owned() });
        self.finding = None;
    }

    /// Whether the job's command may have been executed, in which case there may be results to upload.
    pub(crate) fn has_run(&self) -> bool {
        match self.ended {
            Ended::StartFailed { .. } | Ended::NeverStarted => false,
            Ended::WorkerFailed { .. } => self.ran_for > Millis(0),
            Ended::Exit(_)
            | Ended::Signal(_)
            | Ended::Stuck
            | Ended::SupervisorLost
            | Ended::Rebooted => true,
        }
    }

    pub fn is_final(&self) -> bool {
        match self.tree {
            Tree::Empty | Tree::Unkillable(_) => true,
            Tree::Draining(_) => false,
        }
    }

    /// Converts this on-disk result of an attempt to the form that is reported to the controllers.
    pub fn to_ending(&self) -> Ending {
        let mut outcome = Ending::new(self.reason(), self.ended_at);
        outcome.ran_for = Some(self.ran_for).filter(|it| it.0 > 0);
        outcome.tail = self.tail.clone();
        outcome.blameless = self.oom_by_others && outcome.reason == EndReason::OutOfMemoryHost;
        outcome.results = self.results.clone();
        outcome.is_final = self.used_input && outcome.reason != EndReason::Success;
        if let Ended::StartFailed { is_final, cuda_code, .. } = &self.ended {
            (outcome.is_final, outcome.cuda_code) = (*is_final, cuda_code.clone());
        }
        outcome.message = match &self.ended {
            Ended::Exit(code) => {
                outcome.exit_code = Some(*code);
                self.explanation()
            }
            Ended::Signal(signal) => {
                outcome.signal = Some(*signal);
                self.explanation()
            }
            Ended::StartFailed { .. } | Ended::WorkerFailed { .. } => Some(self.ended.to_string()),
            Ended::NeverStarted => Some("stopped before it started".into()),
            Ended::Stuck => Some("the job is blocked in the kernel and cannot be killed".into()),
            Ended::SupervisorLost => Some("the process that supervised the job was killed".into()),
            Ended::Rebooted => Some("the machine was restarted".into()),
        };
        outcome.grace_ended = self.grace_ended;
        if let Some(length) = self.grace_ended {
            outcome.append_message(&Ending::describe_grace_end(length));
        }
        if let Some(error) = &self.epilog {
            let before = outcome.message.map(|message| format!("{message}; ")).unwrap_or_default();
            outcome.message = Some(format!("{before}{error}"));
        }
        outcome
    }

    fn explanation(&self) -> Option<String> {
        if let Some(Stopped { cause, by }) = &self.stopped
            && matches!(
                cause,
                StopCause::Stall
                    | StopCause::Intent(
                        EndReason::VramLimit
                            | EndReason::Timeout
                            | EndReason::DiskFull
                            | EndReason::OutOfMemoryHost
                    )
            )
        {
            return Some(by.clone());
        }
        if self.stopped.as_ref().is_some_and(|stopped| stopped.cause == StopCause::Shutdown) {
            return Some("the machine was shut down".to_owned());
        }
        let killed = self.oom_killed.then(|| OOM_KILLED.to_owned());
        let finding = self.finding.as_ref().filter(|_| killed.is_none()).map(Finding::explain);
        let by_others = self.oom_by_others.then(|| OOM_BY_OTHERS.to_owned());
        let processes = self.process_limit.map(|limit| format!("the job was refused a process or thread, and can have {limit}; start fewer, or request more CPUs"));
        let parts = [self.describe_ranks(), killed, by_others, processes, finding];
        let parts: Vec<String> = parts.into_iter().flatten().collect();
        (!parts.is_empty()).then(|| parts.join("; "))
    }

    /// Describes which rank made a distributed job fail, and how the other ranks on this worker exited.
    fn describe_ranks(&self) -> Option<String> {
        let is_cause = |end: &&RankEnd| end.ended == self.ended;
        let failed = self.ranks.iter().find(is_cause).filter(|_| self.stopped.is_none())?;
        if failed.ended == Ended::Exit(0) {
            return None;
        }
        let mut text = format!("rank {} failed", failed.rank);
        if self.port_taken {
            text.push_str(": the rendezvous port was already in use");
        }
        let others = self.ranks.iter().filter(|end| end.rank != failed.rank);
        for (index, end) in others.take(MAX_RANKS_LISTED).enumerate() {
            let before = if index == 0 { "; on the same worker," } else { "," };
            let _ = write!(text, "{before} rank {} ended with {}", end.rank, end.ended);
        }
        Some(text)
    }

    pub fn shows(&self, symptom: Symptom) -> bool {
        self.finding.as_ref().is_some_and(|finding| finding.symptom == symptom)
    }

    fn reason(&self) -> EndReason {
        match (&self.ended, &self.stopped) {
            (Ended::Rebooted, _) | (Ended::WorkerFailed { .. }, None) => EndReason::NodeLost,
            (_, Some(stopped)) => stopped.cause.reason(),
            (Ended::StartFailed { .. } | Ended::NeverStarted, None) => EndReason::StartFailed,
            (Ended::Exit(0), None) => EndReason::Success,
            (Ended::Exit(_) | Ended::Signal(_), None) if self.port_taken => EndReason::Rendezvous,
            (Ended::Exit(_) | Ended::Signal(_), None) if self.oom_killed => {
                EndReason::OutOfMemoryHost
            }
            (Ended::Exit(_) | Ended::Signal(_), None) if self.shows(Symptom::Vram) => {
                EndReason::OutOfMemoryGpu
            }
            (Ended::Exit(_) | Ended::Signal(_), None) if self.shows(Symptom::ContainerGpu) => {
                EndReason::GpuFault
            }
            (Ended::Exit(_), None) => EndReason::Exit,
            (Ended::Signal(_) | Ended::Stuck, None) => EndReason::Signal,
            (Ended::SupervisorLost, None) => EndReason::SupervisorLost,
        }
    }
}

impl Ended {
    /// Whether SIGTERM or SIGHUP ended the job, directly or as a shell reports it (128 + signal).
    pub fn is_termination(&self) -> bool {
        [libc::SIGTERM, libc::SIGHUP]
            .into_iter()
            .any(|signal| [Ended::Signal(signal), Ended::Exit(128 + signal)].contains(self))
    }
}

/// Formats how a process ended, such as `exit code 3`, for use after the words "ended with".
impl fmt::Display for Ended {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Ended::Exit(code) => write!(f, "exit code {code}"),
            Ended::Signal(signal) => write!(f, "signal {signal}"),
            Ended::StartFailed { message, .. } | Ended::WorkerFailed { message } => {
                f.write_str(message)
            }
            Ended::NeverStarted => f.write_str("a cancelled start"),
            Ended::Stuck => f.write_str("an unkillable process"),
            Ended::SupervisorLost | Ended::Rebooted => f.write_str("an unknown status"),
        }
    }
}

impl StopCause {
    fn reason(self) -> EndReason {
        match self {
            StopCause::Timeout | StopCause::Stall => EndReason::Timeout,
            StopCause::LostContact | StopCause::Shutdown => EndReason::NodeLost,
            StopCause::Intent(reason) => reason,
        }
    }
}

/// Serializes attempt ids as strings (`12.0.1`) instead of structs.
mod as_text {
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    use drigs_core::model::AttemptId;

    pub fn serialize<S: Serializer>(id: &AttemptId, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(id)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<AttemptId, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(D::Error::custom)
    }
}

/// How a job sees its own directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectDir {
    pub path: PathBuf,
    pub method: Method,
    /// Whether the job can write to the parent. Snapshots would lack those files, so a resumable job cannot.
    pub has_parent: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Method {
    /// Mounts in the shim's namespace, in which a tmpfs covers the projects' paths.
    Mount,
    /// Volumes of the job's container.
    Volume,
    /// The directory is moved into its private parent, and leaves a link. That is safe only for a job with the worker's own rights.
    Move,
}
