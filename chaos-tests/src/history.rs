//! The format of a run's record, which is one directory:
//!
//! - `history.jsonl`: one [`Record`] per line, in the order in which the harness wrote them.
//! - `witness.jsonl`: one [`WitnessRecord`] per line. Jobs append these directly, so they survive any failure of DRIGS.
//! - `log-N.jsonl`: the log of replica N, one [`Committed`] per line, exported after shutdown.
//! - `end.json`: the cluster's final state, an [`End`].
//! - `run.json`: the run's options and statistics.
//!
//! `chaos lab` writes one such directory for each lab, and lists them in [`LABS_FILE`].
//!
//! Times are microseconds since the start of the run on `CLOCK_MONOTONIC`, which clock faults do not affect.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// A controller id.
pub type Node = u64;
pub type Micros = u64;

/// The `target` of a fault in a run with `--failover` names the kind of its worker with one of these.
pub const WITH_CGROUPS: &str = "with cgroups";
pub const WITHOUT_CGROUPS: &str = "without cgroups";

pub const LABS_FILE: &str = "labs.json";
/// In a lab, each time that a machine is off is a fault of its own. It has this name if it is a step of another fault.
pub const POWER_OFF: &str = "power-off";
/// The name of the power cut with which a trial tests a claim of `drigs status`.
pub const VOTER_LOSS: &str = "voter-loss";
/// Time for which `drigs status` may miss a new fault.
pub const STATUS_LAG: Micros = 20_000_000;
/// Time from the loss of a voter in which a job must run and its artifact be read.
pub const TRIAL_DEADLINE: Micros = 90_000_000;
/// The `kind` in the `run.json` of a lab from `chaos lab --machines`.
pub const SMALL_LAB: &str = "small-lab";
/// The seconds by which the cluster's time may differ from the right time after a fault.
pub const MAX_CLOCK_ERROR: i64 = 60;

/// The contents of [`LABS_FILE`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Labs {
    /// The directory names of all planned labs.
    pub records: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Record {
    pub at: Micros,
    #[serde(flatten)]
    pub what: HistoryEvent,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "what", rename_all = "snake_case")]
pub enum HistoryEvent {
    /// A client is about to call. `call` is unique in the run.
    Invoke { call: u64, client: u32, node: Node, op: Op },
    /// A call returned. A call without this event may have taken effect at any later time.
    Return { call: u64, outcome: Outcome },
    /// A nemesis starts to inject a fault.
    Fault { fault: u64, nemesis: String, target: String },
    /// The fault had an observed effect, such as "pid 12 is gone" or "31 packets".
    Met { fault: u64, evidence: String },
    /// The machine that this fault has suspended is about to resume.
    Resumed { fault: u64 },
    /// The fault was healed.
    Healed { fault: u64 },
    /// A replica reported its status.
    Health { node: Node, role: String, term: u64, applied: u64, hash: Option<String> },
    /// `drigs status`, started at `asked` during or after `fault`, printed this after the word `Redundancy`.
    Status { fault: u64, asked: Micros, line: String },
    /// The result of the job with an artifact that was submitted during the [`VOTER_LOSS`] `fault`.
    Trial { fault: u64, job: Option<u64>, read: BlobRead },
    /// What a small lab stored or returned.
    Data(DataEvent),
    /// All faults are healed. Liveness deadlines count from this event.
    AllHealed,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "data", rename_all = "snake_case")]
pub enum DataEvent {
    /// The lab has acknowledged that `item` has this value.
    Stored { item: String, value: String },
    /// The value of `item` after a fault, or the error of the last try to read it.
    Read { item: String, found: Result<String, String> },
    /// A late copy of the API call `write` was answered, and these objects came or went meanwhile.
    LateCopy { write: String, changes: Vec<String> },
    /// The seconds by which the cluster's time was ahead, once it was right or the time for that was up.
    Time { ahead: i64 },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
pub enum Op {
    /// Submit `tasks` tasks (an array if more than one) under an idempotency key.
    Submit {
        key: String,
        name: String,
        tasks: u64,
    },
    Cancel {
        job: u64,
    },
    Hold {
        job: u64,
    },
    Release {
        job: u64,
    },
    /// Read one job. A `stale` read may return any earlier state.
    Read {
        job: u64,
        stale: bool,
    },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "outcome", rename_all = "snake_case")]
pub enum Outcome {
    /// The call succeeded, and its response reflects the log up to `at`.
    Done { at: Position, answer: Answer },
    /// The call was rejected and had no effect. `code` is the API error code.
    Refused { code: String, message: String },
    /// The call may or may not have taken effect.
    Unknown { message: String },
}

/// A log position and the controller that reported it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    pub index: u64,
    pub term: u64,
    pub node: Node,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "answer", rename_all = "snake_case")]
pub enum Answer {
    /// The job id assigned to the submission.
    Submitted {
        job: u64,
    },
    /// The command took effect, now or, idempotently, earlier.
    Acted,
    Job(JobSeen),
    /// There is no such job.
    Missing,
}

/// A job as returned by a read.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct JobSeen {
    pub job: u64,
    pub name: String,
    pub held: bool,
    /// Number of tasks in each state, such as `QUEUED` or `RUNNING`.
    pub tasks: BTreeMap<String, u64>,
}

/// An event that a job process logged about itself. `attempt` counts from 1 within the task.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct WitnessRecord {
    pub at: Micros,
    pub job: u64,
    pub task: u64,
    pub attempt: u64,
    pub rank: u64,
    /// The worker's name.
    pub worker: String,
    pub pid: u32,
    pub gpus: Vec<String>,
    #[serde(flatten)]
    pub says: WitnessEvent,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "says", rename_all = "snake_case")]
pub enum WitnessEvent {
    Start,
    /// A heartbeat, logged several times a second.
    Beat,
    /// The process exits by itself with this code.
    Stop {
        code: i32,
    },
    /// The process received this signal and exits.
    Signalled {
        signal: i32,
    },
    /// Another attempt held the lock on one of this job's GPUs, which proves an overlap.
    GpuTaken {
        gpu: String,
        by: String,
    },
}

/// One entry of a replica's log.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Committed {
    pub index: u64,
    pub term: u64,
    /// The entry's payload as the product writes it to JSON; `null` for an entry without commands.
    pub payload: serde_json::Value,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct End {
    /// The state of each replica after all had caught up.
    pub replicas: BTreeMap<Node, Replica>,
    /// Every job of the cluster, as the leader listed them.
    pub jobs: Vec<JobSeen>,
    /// Processes of jobs that were still there after every job had ended: `pid command`.
    pub left_over: Vec<String>,
    /// `None` if the run used `--no-blobs`.
    #[serde(default)]
    pub blobs: Option<BlobRecord>,
}

/// The results of the client that uploads files and reads artifacts.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct BlobRecord {
    /// Every job whose submission was acknowledged.
    pub jobs: Vec<BlobJob>,
    /// The number of chunk files that garbage collection deleted from the controllers' disks.
    pub collected_chunks: u64,
}

/// A job that turns its uploaded files into an artifact.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct BlobJob {
    pub job: u64,
    pub completed: bool,
    /// Whether the client asked the cluster to delete the job's data.
    pub deleted: bool,
    /// The download of the artifact when the job completed, possibly during a fault.
    pub first_read: Option<BlobRead>,
    /// The download of the artifact after all faults were healed.
    pub final_read: Option<BlobRead>,
}

/// The result of downloading an artifact and comparing it with the expected contents.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BlobRead {
    Correct,
    Different,
    Failed { message: String },
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Replica {
    pub applied: u64,
    pub hash: String,
}

/// Returns whether the `line` of a [`HistoryEvent::Status`] promises that a voter may fail, or `None` if it is not understood.
pub fn survives_failure(line: &str) -> Option<bool> {
    match line.split(' ').collect::<Vec<_>>()[..] {
        ["survives", "no", ..] | ["no", "quorum", ..] => Some(false),
        ["survives", count, ..] => count.parse().ok().map(|count: u32| count > 0),
        _ => None,
    }
}
