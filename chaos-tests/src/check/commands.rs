//! The commands in the committed log, as far as the [model](super::model) reads them.

use std::collections::BTreeSet;

use serde::Deserialize;
use serde_json::Value;

#[derive(Clone, Debug, Deserialize)]
pub struct Batch {
    pub at: u64,
    pub commands: Vec<Command>,
}

impl Batch {
    /// Parses a log entry. A submission with uploaded files becomes a `SubmitJob` with a `gc_epoch`.
    pub fn parse(mut payload: Value) -> serde_json::Result<Batch> {
        for command in
            payload.get_mut("commands").and_then(Value::as_array_mut).into_iter().flatten()
        {
            if let Some(with_files) = command.get("SubmitJobWithFiles") {
                let mut submission = with_files["submission"].clone();
                submission["gc_epoch"] = with_files["gc_epoch"].clone();
                *command = serde_json::json!({ "SubmitJob": submission });
            }
        }
        serde_json::from_value(payload)
    }
}

#[derive(Clone, Debug, Deserialize)]
pub enum Command {
    SubmitJob {
        spec: Value,
        user: String,
        key: String,
        /// The garbage collection epoch in which the leader verified the uploaded files, if the job has any.
        gc_epoch: Option<u64>,
    },
    CancelTasks {
        target: Target,
    },
    HoldJob {
        job: u64,
    },
    ReleaseJob {
        job: u64,
    },
    SetPriority {},
    Once {
        key: String,
        command: Box<Command>,
    },
    Keyed {
        key: WriteKey,
        commands: Vec<Command>,
    },
    RegisterWorker {
        uuid: String,
        name: String,
        epoch: u64,
        cpus: u64,
        memory: u64,
        gpus: Vec<Gpu>,
    },
    UpdateGpus {
        worker: u64,
        epoch: u64,
        gpus: Vec<Gpu>,
    },
    StartPart {
        attempt: AttemptId,
        worker: u64,
        epoch: u64,
    },
    ReleasePart {
        attempt: AttemptId,
        worker: u64,
        epoch: u64,
    },
    EndPart {
        attempt: AttemptId,
        worker: u64,
        epoch: u64,
        ending: Outcome,
    },
    PlaceTask {
        task: TaskId,
        slices: Vec<Slice>,
        prefetch: bool,
    },
    SilenceWorker {
        worker: u64,
        epoch: u64,
    },
    ReconnectWorker {
        worker: u64,
        epoch: u64,
    },
    GiveUpAttempt {
        attempt: AttemptId,
        worker: u64,
    },
    ReinstateAttempt {
        attempt: AttemptId,
        worker: u64,
        epoch: u64,
    },
    RecallAttempt {
        attempt: AttemptId,
    },
    RetireJobs {
        jobs: BTreeSet<u64>,
    },
    ForgetWorker {
        worker: u64,
    },
    /// The first command after a restore or a recovery.
    BeginGeneration {},
    SettleWorker {},
    DrainWorker {},
    ChangeTokens(serde::de::IgnoredAny),
    ChangeSecrets(serde::de::IgnoredAny),
    ChangeLab(serde::de::IgnoredAny),
    RaiseFeatureLevel {
        level: u32,
    },
    SetStage {},
    SetProgress {},
    RecordPackages {},
    RecordDeletion {},
    SetCapabilities {},
    SetRenewers {},
    DropRunLease {},
    RecordWarning {},
    ChangeRules(Value),
    RecordSilence {},
    ChangeBlobs(Value),
}

#[derive(Clone, Debug, Deserialize)]
pub struct WriteKey {
    pub id: String,
    pub client: String,
    pub number: u64,
}

impl Command {
    /// Returns the command without its write key. The recorded calls have one command each.
    pub fn unkeyed(&self) -> &Command {
        match self {
            Command::Keyed { commands, .. } if commands.len() == 1 => &commands[0],
            command => command,
        }
    }

    /// Returns the command without its idempotency wrappers.
    pub fn inner(&self) -> &Command {
        match self.unkeyed() {
            Command::Once { command, .. } => command.inner(),
            command => command,
        }
    }
}

#[derive(Clone, Copy, Debug, Deserialize)]
pub enum Target {
    Job(u64),
    Task(TaskId),
}

impl Target {
    pub fn job(self) -> u64 {
        match self {
            Target::Job(job) | Target::Task(TaskId { job, .. }) => job,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub struct TaskId {
    pub job: u64,
    pub index: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub struct AttemptId {
    pub task: TaskId,
    pub number: u64,
}

#[derive(Clone, Debug, Deserialize)]
pub struct Gpu {
    pub uuid: String,
    pub memory: u64,
}

#[derive(Clone, Debug, Deserialize)]
pub struct Slice {
    pub worker: u64,
    pub epoch: u64,
    pub cpus: u64,
    pub memory: u64,
    pub gpus: Vec<Grant>,
}

#[derive(Clone, Debug, Deserialize)]
pub struct Grant {
    pub gpu: String,
    pub share: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Outcome {
    pub reason: String,
    pub exit_code: Option<i64>,
}
