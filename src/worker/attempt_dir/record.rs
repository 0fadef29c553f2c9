//! The records in an attempt's directory. Files outlive upgrades of the programs that read them: fields are only added.

use std::{
    collections::BTreeMap,
    fmt::{self, Write as _},
    path::Path,
};

use serde::{Deserialize, Serialize};

use super::{FILES, files::Brought};
use crate::{
    model::{
        AttemptId, Bytes, EndReason, Ending, Epoch, GpuUuid, MilliCpus, Millis, Tail, Timestamp,
    },
    worker::{
        account::Account,
        cgroup::Group,
        clock::BootTime,
        driver::{checkpoints::Checkpoints, docker::Contained},
        process::Process,
        symptom::{Finding, Symptom},
    },
};

/// Ranks whose ends one message tells.
const MOST_RANKS_TOLD: usize = 16;
const OOM_KILLED: &str = "the kernel killed a process of it for want of memory";

/// All that a shim must know to run one attempt.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Launch {
    #[serde(with = "as_text")]
    pub attempt: AttemptId,
    /// Random, and in the environment of all that the job starts: the proof that a process is the attempt's.
    pub nonce: String,
    pub argv: Vec<String>,
    /// One process for each; none for any job but a distributed one, which is one process.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ranks: Vec<Rank>,
    /// Of a job that may span workers, which part of it runs here.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub portion: Option<Portion>,
    /// The whole environment. The shim resolves the submit context entries in it, and adds `PWD` and the checkpoint to restore.
    pub env: BTreeMap<String, String>,
    pub working_dir: String,
    /// Entered instead where it exists on this machine: there need not be a shared filesystem.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preferred_dir: Option<String>,
    pub umask: u32,
    pub time_limit: Option<Millis>,
    /// How long it may run on without word from a leader; `None` for ever.
    pub lost_after: Option<Millis>,
    pub stop_signal: i32,
    /// From the stop signal to SIGKILL.
    pub grace: Millis,
    /// The same when it is stopped because no leader was heard of: it must be gone before it may start elsewhere.
    pub lost_grace: Millis,
    /// How much of the output is kept, in bytes.
    pub log_limit: u64,
    /// How long nothing may be printed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stall_after: Option<Millis>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkpoints: Option<Checkpoints>,
    /// Outlives the main process, which is Docker's client, and is removed after it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container: Option<Contained>,
    /// The control groups that it runs in.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<Group>,
    /// Whom it runs as; `None` for the agent's own user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<Account>,
    #[serde(default, skip_serializing_if = "Hooks::is_empty")]
    pub hooks: Hooks,
    pub held: Held,
    /// To be unpacked where it runs, and not written down again.
    #[serde(skip)]
    pub files: Option<Brought>,
}

/// One process of a distributed job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rank {
    /// Its number in the whole job.
    pub rank: u32,
    /// What it is told beside what all are told.
    pub env: BTreeMap<String, String>,
}

/// One worker's part of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Portion {
    pub node: u32,
    pub first_rank: u32,
    pub ranks: u32,
}

/// What the worker's owner has run around each job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hooks {
    pub prolog: Option<String>,
    pub epilog: Option<String>,
    /// How long each may take.
    pub patience: Millis,
}

/// What the attempt holds of this machine, for the agent that finds it again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Held {
    /// The life of the worker in which it was ordered.
    pub epoch: Epoch,
    pub cpus: MilliCpus,
    pub memory: Bytes,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gpus: Vec<GpuUuid>,
}

/// `launch.json`
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Prepared {
    pub boot_id: String,
    pub prepared_at: BootTime,
    pub launch: Launch,
}

/// The first line of `shim.json`; the second is the job's main [`Process`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Claim {
    pub boot_id: String,
    /// `None` when the agent has made sure that the attempt will never start.
    pub shim: Option<Process>,
}

/// `intent.json`: why and how soon to stop.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Intent {
    pub reason: EndReason,
    /// Who asked, for people to read.
    pub by: String,
    /// From the signal that asks for a checkpoint to the stop signal; none comes where that is no time.
    #[serde(default, skip_serializing_if = "is_none")]
    pub notice: Millis,
    /// From the stop signal to SIGKILL.
    pub grace: Millis,
}

/// `exit.json`: how an attempt ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exit {
    pub ended: Ended,
    /// Set when it was being stopped at that time.
    pub stopped: Option<Stopped>,
    pub started_at: Timestamp,
    pub ended_at: Timestamp,
    pub ran_for: Millis,
    /// Of the main process and all descendants that were waited for.
    pub cpu_time: Millis,
    /// Of the largest single process.
    pub max_rss_bytes: u64,
    pub tree: Tree,
    /// Of a distributed job, in the order in which they ended.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ranks: Vec<RankEnd>,
    /// Somebody else had the port at which its ranks were to meet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub port_taken: bool,
    /// The kernel killed one of its processes for want of memory.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub oom_killed: bool,
    /// What its output says of why it failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub finding: Option<Finding>,
    /// What went wrong with the epilog, which is not the job's fault.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epilog: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tail: Option<Box<Tail>>,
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
    },
    /// It could not be started for want of something that the worker should have, such as room on its disk.
    WorkerFailed {
        message: String,
    },
    /// It was called off before it was started.
    NeverStarted,
    /// Its main process did not end even when killed again and again: it hangs in the kernel.
    Stuck,
    /// Its shim died. What it had started was ended, but how its main process fared is not known.
    SupervisorLost,
    /// The machine was started anew meanwhile.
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
    /// It reached its time limit.
    Timeout,
    /// No leader was heard of for longer than the attempt's `lost_after`.
    LostContact,
    /// None of its processes had printed anything for too long.
    Stall,
    /// Its shim was told to end by someone other than the agent, as when the machine shuts down.
    Shutdown,
    /// The agent asked for it.
    Intent(EndReason),
}

/// What is left of all that the attempt has started. It is over, and what it held is free, only when that is nothing
/// or cannot be helped.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Tree {
    Empty,
    /// The main process has ended and the rest is being ended.
    Draining(Vec<i32>),
    /// These survived every SIGKILL for a minute.
    Unkillable(Vec<i32>),
}

impl Intent {
    /// Until nothing is left.
    pub fn patience(&self) -> Millis {
        self.notice + self.grace
    }
}

fn is_none(length: &Millis) -> bool {
    *length == Millis(0)
}

impl Portion {
    /// Whether what is asked for is part of it: a rank, or where none is named, a node.
    pub fn has(&self, node: u32, rank: Option<u32>) -> bool {
        match rank {
            Some(rank) => (self.first_rank..self.first_rank + self.ranks).contains(&rank),
            None => node == self.node,
        }
    }
}

impl Launch {
    /// Whether it runs in what it has brought with it, wherever the worker's directory lies.
    pub fn runs_in_its_files(&self) -> bool {
        Path::new(&self.working_dir).ends_with(format!("{}/{FILES}", self.attempt))
    }
}

impl Hooks {
    pub fn is_empty(&self) -> bool {
        self.prolog.is_none() && self.epilog.is_none()
    }
}

impl Exit {
    /// One that ends where it began.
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
            port_taken: false,
            oom_killed: false,
            finding: None,
            epilog: None,
            tail: None,
        }
    }

    /// Records that the machine's shutdown ended the job, whatever its exit status.
    pub fn blame_shutdown(&mut self) {
        self.stopped =
            Some(Stopped { cause: StopCause::Shutdown, by: "the machine's shutdown".to_owned() });
        self.finding = None;
    }

    pub fn is_final(&self) -> bool {
        match self.tree {
            Tree::Empty | Tree::Unkillable(_) => true,
            Tree::Draining(_) => false,
        }
    }

    /// The same in the words that the controllers use.
    pub fn to_ending(&self) -> Ending {
        let mut ending = Ending::new(self.reason(), self.ended_at);
        ending.ran_for = Some(self.ran_for).filter(|it| it.0 > 0);
        ending.tail = self.tail.clone();
        match &self.ended {
            Ended::Exit(code) => {
                ending.exit_code = Some(*code);
                ending.message = self.explanation();
            }
            Ended::Signal(signal) => {
                ending.signal = Some(*signal);
                ending.message = self.explanation();
            }
            Ended::StartFailed { message, .. } | Ended::WorkerFailed { message } => {
                ending.message = Some(message.clone())
            }
            Ended::NeverStarted => ending.message = Some("stopped before it started".to_owned()),
            Ended::Stuck => {
                ending.message =
                    Some("the job hangs in the kernel and cannot be killed".to_owned());
            }
            Ended::SupervisorLost => {
                ending.message = Some("the process that supervised the job was killed".to_owned());
            }
            Ended::Rebooted => ending.message = Some("the machine was restarted".to_owned()),
        }
        if let Some(why) = &self.epilog {
            let before = ending.message.map(|message| format!("{message}; ")).unwrap_or_default();
            ending.message = Some(format!("{before}{why}"));
        }
        ending
    }

    fn explanation(&self) -> Option<String> {
        if let Some(Stopped { cause, by }) = &self.stopped
            && matches!(cause, StopCause::Stall | StopCause::Intent(EndReason::VramLimit))
        {
            return Some(by.clone());
        }
        if self.stopped.as_ref().is_some_and(|stopped| stopped.cause == StopCause::Shutdown) {
            return Some("the machine was shut down".to_owned());
        }
        let killed = self.oom_killed.then(|| OOM_KILLED.to_owned());
        let finding = self.finding.as_ref().filter(|_| killed.is_none()).map(Finding::explain);
        let parts = [self.about_ranks(), killed, finding];
        let parts: Vec<String> = parts.into_iter().flatten().collect();
        (!parts.is_empty()).then(|| parts.join("; "))
    }

    /// Who is to blame first, then how the others ended.
    fn about_ranks(&self) -> Option<String> {
        let is_guilty = |end: &&RankEnd| end.ended == self.ended;
        let guilty = self.ranks.iter().find(is_guilty).filter(|_| self.stopped.is_none())?;
        if guilty.ended == Ended::Exit(0) {
            return None;
        }
        let mut text = format!("rank {} failed", guilty.rank);
        if self.port_taken {
            text.push_str(": the port at which the ranks meet was taken");
        }
        let others = self.ranks.iter().filter(|end| end.rank != guilty.rank);
        for (place, end) in others.take(MOST_RANKS_TOLD).enumerate() {
            let before = if place == 0 { "; of the others here," } else { "," };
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

/// `exit code 3`
impl fmt::Display for Ended {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Ended::Exit(code) => write!(f, "exit code {code}"),
            Ended::Signal(signal) => write!(f, "signal {signal}"),
            Ended::StartFailed { message, .. } | Ended::WorkerFailed { message } => {
                f.write_str(message)
            }
            Ended::NeverStarted => f.write_str("no start"),
            Ended::Stuck => f.write_str("no end"),
            Ended::SupervisorLost | Ended::Rebooted => f.write_str("an unknown end"),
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

impl fmt::Debug for Launch {
    /// Without the environment, which may hold secrets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Launch").field("attempt", &self.attempt).finish_non_exhaustive()
    }
}

/// Ids as people write them (`12.0.1`), not as structs.
mod as_text {
    use std::{fmt::Display, str::FromStr};

    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub fn serialize<S: Serializer>(
        value: &impl Display,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.collect_str(value)
    }

    pub fn deserialize<'de, D, T>(deserializer: D) -> Result<T, D::Error>
    where
        D: Deserializer<'de>,
        T: FromStr<Err: Display>,
    {
        String::deserialize(deserializer)?.parse().map_err(D::Error::custom)
    }
}
