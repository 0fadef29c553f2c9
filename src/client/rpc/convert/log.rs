//! Encodes Raft log entries. Entries from every past version must stay decodable, which the files in `golden/` check.

use prost::Message;

use super::wire::{Malformed, Wire, invalid};
use crate::rpc::proto;
use drigs_core::model::{Millis, Silence, Timestamp, topology::Topology};
use drigs_core::state::{Batch, Command, RegisterWorker, SubmitJob, WriteKey};

/// Encodes the commands of one proposal. [`join_commands`] combines several encoded proposals into one Raft log entry.
pub fn encode_commands(commands: &[Command]) -> Vec<u8> {
    let commands = commands.iter().map(Wire::to_proto).collect();
    proto::Batch { at_ms: 0, commands }.encode_to_vec()
}

/// Joins encoded proposals into one Raft log entry. No re-encoding is needed, because concatenating protobuf messages merges
/// them.
pub fn join_commands<'a>(at: Timestamp, parts: impl IntoIterator<Item = &'a [u8]>) -> bytes::Bytes {
    let mut bytes = proto::Batch { at_ms: at.0, commands: Vec::new() }.encode_to_vec();
    for part in parts {
        bytes.extend_from_slice(part);
    }
    bytes.into()
}

/// Decodes a Raft log entry into its batch of commands.
///
/// # Errors
/// `bytes` is not a batch, or contains a command or value from a newer version.
pub fn decode_batch(bytes: &[u8]) -> Result<Batch, Malformed> {
    Batch::from_proto(proto::Batch::decode(bytes)?, "batch")
}

message!(Batch <=> Batch { at: at_ms, commands });
convert!(
    Command,
    proto::Command,
    |command| proto::Command { kind: command.to_proto() },
    |command, field| Command::from_proto(command.kind.ok_or(Malformed::UnknownCommand)?, field)
);
convert!(Command, Box<proto::Command>, |command| Box::new(command.to_proto()), |command, field| {
    Command::from_proto(*command, field)
});
oneof!(Command <=> command::Kind {
    SubmitJob(submission),
    CancelTasks { target, by },
    CancelInStates { target, states, by },
    HoldJob { job, by },
    ReleaseJob { job },
    RequeueTasks { target },
    SetPriority { job, priority },
    UpdateJob { job, update, by },
    RequeueInStates { target, states },
    DeleteQueue { name },
    Once { key, job, command },
    Keyed { key, commands },
    SetTimeBack { to: to_ms },
    RegisterWorker(registration),
    StartPart { attempt, worker, epoch },
    EndPart { attempt, worker, epoch, ending },
    UpdateGpus { worker, epoch, gpus },
    PlaceTask(placement),
    SilenceWorker { worker, epoch },
    ReconnectWorker { worker, epoch },
    SetRenewers { worker, controllers, confirmed },
    RecordSilence { worker, connection, silence },
    GiveUpAttempt { attempt, worker },
    ReleasePart { attempt, worker, epoch },
    SetStage { attempt, worker, stage },
    SetProgress { attempt, worker, progress },
    RecordPackages { attempt, list },
    RecordExpiry { attempt, worker },
    RecordDeletion { attempt, worker },
    DropRunLease { attempt, worker },
    RecordWarning { attempt, worker, text },
    ReinstateAttempt { attempt, worker, epoch },
    RecallAttempt { attempt },
    PreemptAttempt { attempt },
    VacateWorker { worker, epoch },
    ChangeRules(change),
    ChangeTokens(change),
    RetireJobs { jobs },
    DrainWorker { worker, reason },
    ResumeWorker { worker },
    ForgetWorker { worker },
    PutQueue { name, queue },
    BeginGeneration { adopted },
    SettleWorker { worker, epoch },
    RaiseFeatureLevel { level },
    SubmitJobWithFiles { submission, gc_epoch },
    SetCapabilities { worker, epoch, capabilities },
    ChangeBlobs(change),
    ChangeSecrets(change),
    ChangeNotifications(change),
    ChangeDatasets(change),
    ChangeLab(change),
    RemoveUser { user },
    SetReader { job, owner, reader, allow },
    EndDataWait { job },
    AddDirectoryWorkers { job, workers },
    SetAsleep { job, tasks, asleep },
    StopAsleep { attempt },
});
convert!(
    SubmitJob,
    proto::command::SubmitJob,
    |SubmitJob { spec, user, key, preferred, fallback }| proto::command::SubmitJob {
        spec: spec.to_proto(),
        user: user.to_proto(),
        key: key.to_proto(),
        // Earlier entries lack the field.
        preferred: (!preferred.is_empty()).then(|| preferred.to_proto()),
        fallback: fallback.to_proto(),
    },
    |message, _| Ok(SubmitJob {
        spec: Wire::from_proto(message.spec, "submit_job.spec")?,
        user: Wire::from_proto(message.user, "submit_job.user")?,
        key: Wire::from_proto(message.key, "submit_job.key")?,
        preferred: Wire::from_proto(message.preferred.unwrap_or_default(), "submit_job.preferred")?,
        fallback: Wire::from_proto(message.fallback, "submit_job.fallback")?,
    })
);
message!(Silence <=> Silence { length: length_ms, version, fenced });
message!((u64, Millis) <=> FencedController { controller, age_ms });
message!(RegisterWorker <=> command::RegisterWorker in "register_worker." {
    uuid, name, epoch, address, version, gpus, labels, backends, ephemeral, topology, capabilities,
    cpus: milli_cpus,
    memory: memory_bytes,
    lease: lease_ms,
    leaves_at: leaves_at_ms,
    tenancy: owner,
});
convert!(Topology, String, |topology| topology.to_string(), |text, field| {
    text.parse().or(invalid(field, "not a valid GPU topology"))
});
convert!(WriteKey, String, |key| key.to_string(), |text, field| {
    text.parse().or_else(|problem| invalid(field, problem))
});
