//! Protobuf conversions for the messages between a worker and the leader (`worker.proto`), except the list of attempts to run.

use uuid::Uuid;

use super::checks::{Checked, is_set, printable, valid_name, within};
use super::wire::{Malformed, Wire};
use crate::api::{ApiError, LogChunk, LogRequest};
use crate::rpc::{
    proto::{self, log_upload},
    session::{Hello, PathQuery, PathReport, Report, Welcome, WorkerMessage},
};
use drigs_core::model::{
    AttemptId, AttemptReport, Bytes, DirectoryMatch, Ending, ForeignProgram, Gpu, GpuHealth,
    GpuUsage, HostPaths, HostStatus, MilliCpus, Millis, MissingPaths, Phase, Problem, Progress,
    Removal, Results, TokenHash, UserName, VramGuard,
};
use drigs_core::state::RegisterWorker;

// These limits are far above any real machine. A larger value is a bug, and would distort cluster totals.
const MAX_CPUS: MilliCpus = MilliCpus::from_cores(1_000_000);
const MAX_MEMORY: Bytes = Bytes(1 << 60);
const MAX_GPUS: usize = 4096;
const MAX_LABELS: usize = 1000;
const MAX_PROBLEMS: usize = 8;
/// Maximum length in bytes of an error or status text from a worker. Such texts are shown to users and may be stored.
const MAX_REASON_BYTES: usize = 8192;

wrapper!(WorkerMessage => WorkerMessage.kind);
oneof!(WorkerMessage <=> worker_message::Kind { Hello(hello), Report(report), Paths(report) });
message!(PathQuery <=> PathQuery in "check_paths." { id, user, paths, directory_id });
message!(HostPaths <=> HostPaths { directory, environments, dataset_paths, cached_datasets });
message!(PathReport <=> PathReport { id, missing, directory, has_account });
enumeration!(DirectoryMatch { Same, SameMachine, ReadOnly, Copy, Missing });
message!(MissingPaths <=> MissingPaths { directory, environments, dataset_paths, cached_datasets });
message!((AttemptId, String) <=> AttemptWarning { attempt, text });
message!((UserName, String) <=> FullFor { user, reason });
message!((AttemptId, Millis) <=> Releasable { attempt, since_exit_ms });
message!((AttemptId, Progress) <=> AttemptProgress { attempt, progress });
message!((AttemptId, Bytes) <=> ExcessMemory { attempt, size_bytes });
message!((AttemptId, Results) <=> AttemptResults { attempt, results });
message!(Hello <=> Hello in "hello." {
    registration where plausible_worker,
    incarnation, cluster_id, is_pinned, owed,
    clock: clock_ms,
    reserved_memory: reserved_memory_bytes,
});
message!(Report <=> Report {
    number, attempts, settled, leaving, confinement, renewal, metrics, unpausable, warnings, without_room,
    releasable, slow_datasets, complete_datasets, in_setup, deleted, expired, excess_memory, progress,
    outside_memory: outside_memory_bytes,
    activities where bounded_activities,
    problems where bounded_problems,
    full_for where bounded_reasons,
    results where bounded_results,
    host where printable_host,
    gpus where plausible_update,
    usage where bounded_usage,
    unwell where truncated,
    gpu_trouble where truncated,
});
message!(HostStatus <=> HostStatus {
    arch, os, load_percent,
    booted_at: booted_at_ms,
    started_at: started_at_ms,
    busy_at: busy_at_ms,
});
wrapper!(Vec<Gpu> => GpuSet.gpus);
message!(ForeignProgram <=> ForeignProgram { account, program, since: since_ms });
message!(GpuUsage <=> GpuUsage {
    gpu, guard, foreign_programs,
    used: used_bytes,
    foreign: foreign_bytes,
    desktop: desktop_bytes,
    reserved: reserved_bytes,
    utilization: utilization_percent,
    temperature: temperature_celsius,
    power: power_watts,
});
convert!(
    VramGuard,
    proto::VramGuard,
    |guard| match guard {
        VramGuard::Enforced => proto::VramGuard { unenforced: None },
        VramGuard::Unenforced { why } => proto::VramGuard { unenforced: Some(why.clone()) },
    },
    |guard, _| Ok(guard.unenforced.map_or(Self::Enforced, |why| Self::Unenforced { why }))
);
convert!(
    AttemptReport,
    proto::AttemptReport,
    |AttemptReport { attempt, epoch, phase }| {
        let (uploading, ended) = match phase {
            Phase::Running => (None, None),
            Phase::Uploading(outcome) => (outcome.to_proto(), None),
            Phase::Ended(outcome) => (None, outcome.to_proto()),
        };
        proto::AttemptReport {
            attempt: attempt.to_proto(),
            epoch: epoch.to_proto(),
            ended,
            uploading,
        }
    },
    |report, _| Ok(AttemptReport {
        attempt: Wire::from_proto(report.attempt, "report.attempt")?,
        epoch: Wire::from_proto(report.epoch, "report.epoch")?,
        phase: match (report.ended, report.uploading) {
            (Some(outcome), _) => Phase::Ended(reported(outcome, "report.ended")?),
            (None, Some(outcome)) => Phase::Uploading(reported(outcome, "report.uploading")?),
            (None, None) => Phase::Running,
        },
    })
);

message!(Welcome <=> Welcome in "welcome." {
    worker, epoch, cluster_id, term, controllers, lost_after, protection, removed_users, gpus, maintenance,
    retention: retention_ms,
    tenancy: owner,
    // A lease of zero would stop every job at once.
    lease: lease_ms where is_set,
});
message!(Removal + UserName <=> RemovedUser { at: at_ms, last_worker, retires_uid } + user);
message!((u64, LogRequest) <=> OpenLog { stream, request });
message!((Uuid, TokenHash) <=> EnrolRequest { worker, hash });

fn reported(outcome: proto::Ending, field: &'static str) -> Checked<Ending> {
    let outcome = Ending::from_proto(outcome, field)?;
    let results = outcome.results.filter(|it| it.size() <= Results::MAX_SIZE);
    let needed_room = outcome.needed_room.filter(|it| it.path.len() <= MAX_REASON_BYTES);
    Ok(Ending { message: truncated(outcome.message, field)?, results, needed_room, ..outcome })
}

fn plausible_worker(worker: RegisterWorker, _: &'static str) -> Checked<RegisterWorker> {
    valid_name(&worker.name, "registration.name")?;
    within(..=MAX_CPUS, "above a million cores")(worker.cpus, "registration.milli_cpus")?;
    within(..=MAX_MEMORY, "above an exbibyte")(worker.memory, "registration.memory_bytes")?;
    within(..=MAX_LABELS, "longer than 1000 entries")(worker.labels.len(), "registration.labels")?;
    printable(&worker.address, "registration.address")?;
    printable(&worker.version, "registration.version")?;
    for text in worker.labels.iter().flat_map(|(key, value)| [key, value]) {
        printable(text, "registration.labels")?;
    }
    check_gpus(&worker.gpus).map(|()| worker)
}

fn plausible_update(gpus: Option<Vec<Gpu>>, _: &'static str) -> Checked<Option<Vec<Gpu>>> {
    check_gpus(gpus.as_deref().unwrap_or_default()).map(|()| gpus)
}

fn bounded_usage(mut usage: Vec<GpuUsage>, field: &'static str) -> Checked<Vec<GpuUsage>> {
    for GpuUsage { foreign_programs: all, .. } in &mut usage {
        *all =
            all.drain(..).take(ForeignProgram::MAX_LISTED).map(ForeignProgram::printable).collect();
    }
    within(..=MAX_GPUS, "longer than 4096 entries")(usage.len(), field).map(|_| usage)
}

fn check_gpus(gpus: &[Gpu]) -> Checked<()> {
    within(..=MAX_GPUS, "longer than 4096 entries")(gpus.len(), "gpus")?;
    for gpu in gpus {
        within(..=MAX_MEMORY, "above an exbibyte")(gpu.memory, "gpus.memory_bytes")?;
        printable(gpu.uuid.as_str(), "gpus.uuid")?;
        printable(&gpu.model, "gpus.model")?;
        if let GpuHealth::Quarantined { reason } = &gpu.health {
            within(..=MAX_REASON_BYTES, "longer than 8K")(reason.len(), "gpus.quarantined")?;
        }
    }
    Ok(())
}

/// Drops a description that cannot be shown. It is no reason to reject a heartbeat.
fn printable_host(host: Option<HostStatus>, field: &'static str) -> Checked<Option<HostStatus>> {
    Ok(host.filter(|it| printable(&it.arch, field).and(printable(&it.os, field)).is_ok()))
}

fn bounded_activities(
    all: Vec<(AttemptId, String)>,
    field: &'static str,
) -> Checked<Vec<(AttemptId, String)>> {
    Ok(all.into_iter().filter(|(_, text)| printable(text, field).is_ok()).take(MAX_GPUS).collect())
}

fn bounded_reasons(
    all: Vec<(UserName, String)>,
    field: &'static str,
) -> Checked<Vec<(UserName, String)>> {
    let cut = |(user, text)| Ok((user, truncated(Some(text), field)?.unwrap_or_default()));
    all.into_iter().take(MAX_LABELS).map(cut).collect()
}

fn bounded_results(
    all: Vec<(AttemptId, Results)>,
    _: &'static str,
) -> Checked<Vec<(AttemptId, Results)>> {
    Ok(all.into_iter().filter(|(_, it)| it.size() <= Results::MAX_SIZE).collect())
}

fn bounded_problems(problems: Vec<Problem>, field: &'static str) -> Checked<Vec<Problem>> {
    let cut = |text| truncated(Some(text), field).map(Option::unwrap_or_default);
    let bounded = |Problem { kind, cause, remedy, .. }| {
        Ok(Problem {
            kind: cut(kind)?,
            cause: cut(cause)?,
            remedy: cut(remedy)?,
            ..Problem::default()
        })
    };
    problems.into_iter().take(MAX_PROBLEMS).map(bounded).collect()
}

fn truncated(mut reason: Option<String>, _: &'static str) -> Checked<Option<String>> {
    if let Some(text) = &mut reason {
        let end = (0..=MAX_REASON_BYTES).rev().find(|end| text.is_char_boundary(*end));
        text.truncate(end.unwrap_or_default());
    }
    Ok(reason)
}

/// Encodes a chunk of job output, or an error, for a worker to upload to a controller. The upload's first message, which has the
/// stream id, is built separately.
pub(crate) fn encode_upload(chunk: Result<LogChunk, ApiError>) -> proto::LogUpload {
    let kind = match chunk {
        Ok(chunk) => log_upload::Kind::Chunk(chunk.to_proto()),
        Err(error) => log_upload::Kind::Failure(error.to_proto()),
    };
    proto::LogUpload { kind: Some(kind) }
}

/// Decodes one chunk of job output that a worker uploaded.
///
/// # Errors
/// The worker sent an error instead of a chunk, or the message is malformed.
pub(crate) fn decode_upload(message: proto::LogUpload) -> Result<LogChunk, ApiError> {
    match message.kind.ok_or(Malformed::Missing("log_upload.kind"))? {
        log_upload::Kind::Chunk(chunk) => Ok(Wire::from_proto(chunk, "chunk")?),
        log_upload::Kind::Failure(failure) => Err(Wire::from_proto(failure, "failure")?),
        log_upload::Kind::Stream(_) => {
            Err(Malformed::Invalid { field: "log_upload.stream", problem: "repeated" }.into())
        }
    }
}
