//! What a worker and the leader say to each other; orders have a file of their own.

use uuid::Uuid;

use crate::model::{
    AttemptReport, Bytes, Ending, Epoch, Gpu, GpuHealth, GpuUsage, GpuUuid, MilliCpus, Millis,
    Phase, VramGuard, WorkerId,
};
use crate::rpc::{
    api::{ApiError, LogChunk, LogRequest},
    convert::{Malformed, all, check_name, required},
    proto::{self, log_upload, worker_message::Kind},
    session::{Hello, Report, Welcome, WorkerMessage},
};
use crate::state::RegisterWorker;

// Far above any machine: what exceeds them is a mistake, and would upset every sum it enters.
const MAX_CPUS: MilliCpus = MilliCpus::from_cores(1_000_000);
const MAX_MEMORY: Bytes = Bytes(1 << 60);
const MAX_GPUS: usize = 4096;
const MAX_LABELS: usize = 1000;
/// Reasons and messages are shown to people, and some are kept.
const LONGEST_REASON: usize = 8192;

impl From<WorkerMessage> for proto::WorkerMessage {
    fn from(message: WorkerMessage) -> Self {
        let kind = match message {
            WorkerMessage::Hello(hello) => Kind::Hello((*hello).into()),
            WorkerMessage::Report(report) => Kind::Report(report.into()),
        };
        proto::WorkerMessage { kind: Some(kind) }
    }
}

impl TryFrom<proto::WorkerMessage> for WorkerMessage {
    type Error = Malformed;

    fn try_from(message: proto::WorkerMessage) -> Result<Self, Malformed> {
        Ok(match message.kind.ok_or(Malformed::Missing("worker_message.kind"))? {
            Kind::Hello(hello) => WorkerMessage::Hello(Box::new(hello.try_into()?)),
            Kind::Report(report) => WorkerMessage::Report(report.try_into()?),
        })
    }
}

impl From<Hello> for proto::Hello {
    fn from(hello: Hello) -> Self {
        proto::Hello {
            registration: Some((&hello.registration).into()),
            incarnation: bytes::Bytes::copy_from_slice(hello.incarnation.as_bytes()),
            cluster_id: hello.cluster_id,
            owed: hello.owed.into_iter().map(Into::into).collect(),
            clock_ms: hello.clock,
        }
    }
}

impl TryFrom<proto::Hello> for Hello {
    type Error = Malformed;

    fn try_from(hello: proto::Hello) -> Result<Self, Malformed> {
        let error = Malformed::Invalid { field: "hello.incarnation", problem: "not 16 bytes" };
        let registration = required(hello.registration, "hello.registration")?;
        Ok(Hello {
            registration: plausible(registration)?,
            incarnation: Uuid::from_slice(&hello.incarnation).map_err(|_| error)?,
            cluster_id: hello.cluster_id,
            owed: all(hello.owed)?,
            clock: hello.clock_ms,
        })
    }
}

fn plausible(worker: RegisterWorker) -> Result<RegisterWorker, Malformed> {
    let error = |field, problem| Err(Malformed::Invalid { field, problem });
    if worker.name.as_str().is_empty() {
        return Err(Malformed::Missing("registration.name"));
    }
    if worker.cpus > MAX_CPUS {
        return error("registration.milli_cpus", "above a million cores");
    }
    if worker.memory > MAX_MEMORY {
        return error("registration.memory_bytes", "above an exbibyte");
    }
    if worker.labels.len() > MAX_LABELS {
        return error("registration.labels", "longer than 1000");
    }
    check_name("registration.name", worker.name.as_str())?;
    check_name("registration.address", &worker.address)?;
    check_name("registration.version", &worker.version)?;
    for text in worker.labels.iter().flat_map(|(key, value)| [key, value]) {
        check_name("registration.labels", text)?;
    }
    plausible_gpus(&worker.gpus)?;
    Ok(worker)
}

fn cut(mut reason: String) -> String {
    let end = (0..=LONGEST_REASON).rev().find(|end| reason.is_char_boundary(*end));
    reason.truncate(end.unwrap_or_default());
    reason
}

fn plausible_gpus(gpus: &[Gpu]) -> Result<(), Malformed> {
    if gpus.len() > MAX_GPUS {
        return Err(Malformed::Invalid { field: "gpus", problem: "longer than 4096" });
    }
    if gpus.iter().any(|gpu| gpu.memory > MAX_MEMORY) {
        let problem = "above an exbibyte";
        return Err(Malformed::Invalid { field: "gpus.memory_bytes", problem });
    }
    for gpu in gpus {
        check_name("gpus.uuid", gpu.uuid.as_str())?;
        check_name("gpus.model", &gpu.model)?;
        if let GpuHealth::Quarantined { reason } = &gpu.health
            && reason.len() > LONGEST_REASON
        {
            return Err(Malformed::Invalid {
                field: "gpus.quarantined",
                problem: "longer than 8K",
            });
        }
    }
    Ok(())
}

impl From<Report> for proto::Report {
    fn from(report: Report) -> Self {
        let gpu_set =
            |gpus: Vec<Gpu>| proto::GpuSet { gpus: gpus.iter().map(Into::into).collect() };
        proto::Report {
            number: report.number,
            attempts: report.attempts.into_iter().map(Into::into).collect(),
            gpus: report.gpus.map(gpu_set),
            settled: report.settled,
            unwell: report.unwell,
            leaving: report.leaving,
            usage: report.usage.into_iter().map(Into::into).collect(),
            gpu_trouble: report.gpu_trouble,
            confinement: report.confinement.map(Into::into),
        }
    }
}

impl TryFrom<proto::Report> for Report {
    type Error = Malformed;

    fn try_from(report: proto::Report) -> Result<Self, Malformed> {
        let gpus: Option<Vec<Gpu>> = report.gpus.map(|set| all(set.gpus)).transpose()?;
        plausible_gpus(gpus.as_deref().unwrap_or_default())?;
        if report.usage.len() > MAX_GPUS {
            return Err(Malformed::Invalid { field: "usage", problem: "longer than 4096" });
        }
        Ok(Report {
            number: report.number,
            attempts: all(report.attempts)?,
            gpus,
            settled: report.settled,
            unwell: report.unwell.map(cut),
            leaving: report.leaving,
            usage: report.usage.into_iter().map(Into::into).collect(),
            gpu_trouble: report.gpu_trouble.map(cut),
            confinement: report.confinement.map(Into::into),
        })
    }
}

impl From<GpuUsage> for proto::GpuUsage {
    fn from(usage: GpuUsage) -> Self {
        proto::GpuUsage {
            gpu: usage.gpu.to_string(),
            used_bytes: usage.used.0,
            foreign_bytes: usage.foreign.0,
            desktop_bytes: usage.desktop.0,
            reserved_bytes: usage.reserved.0,
            utilization_percent: usage.utilization,
            temperature_celsius: usage.temperature,
            power_watts: usage.power,
            guard: usage.guard.map(Into::into),
        }
    }
}

impl From<proto::GpuUsage> for GpuUsage {
    fn from(usage: proto::GpuUsage) -> Self {
        GpuUsage {
            gpu: GpuUuid::new(usage.gpu),
            used: Bytes(usage.used_bytes),
            foreign: Bytes(usage.foreign_bytes),
            desktop: Bytes(usage.desktop_bytes),
            reserved: Bytes(usage.reserved_bytes),
            utilization: usage.utilization_percent,
            temperature: usage.temperature_celsius,
            power: usage.power_watts,
            guard: usage.guard.map(Into::into),
        }
    }
}

impl From<VramGuard> for proto::VramGuard {
    fn from(guard: VramGuard) -> Self {
        let unenforced = match guard {
            VramGuard::Enforced => None,
            VramGuard::Unenforced { why } => Some(why),
        };
        proto::VramGuard { unenforced }
    }
}

impl From<proto::VramGuard> for VramGuard {
    fn from(proto::VramGuard { unenforced }: proto::VramGuard) -> Self {
        unenforced.map_or(VramGuard::Enforced, |why| VramGuard::Unenforced { why })
    }
}

impl From<AttemptReport> for proto::AttemptReport {
    fn from(report: AttemptReport) -> Self {
        let ended = match &report.phase {
            Phase::Running => None,
            Phase::Ended(ending) => Some(ending.into()),
        };
        proto::AttemptReport { attempt: Some(report.attempt.into()), epoch: report.epoch.0, ended }
    }
}

impl TryFrom<proto::AttemptReport> for AttemptReport {
    type Error = Malformed;

    fn try_from(report: proto::AttemptReport) -> Result<Self, Malformed> {
        let phase = match report.ended {
            None => Phase::Running,
            Some(ending) => {
                let ending: Ending = ending.try_into()?;
                Phase::Ended(Ending { message: ending.message.map(cut), ..ending })
            }
        };
        Ok(AttemptReport {
            attempt: required(report.attempt, "report.attempt")?,
            epoch: Epoch(report.epoch),
            phase,
        })
    }
}

impl From<Welcome> for proto::Welcome {
    fn from(welcome: Welcome) -> Self {
        proto::Welcome {
            worker: welcome.worker.0,
            epoch: welcome.epoch.0,
            cluster_id: welcome.cluster_id,
            term: welcome.term,
            controllers: welcome.controllers,
            lease_ms: welcome.lease.0,
            lost_after: Some(welcome.lost_after.into()),
        }
    }
}

impl TryFrom<proto::Welcome> for Welcome {
    type Error = Malformed;

    fn try_from(welcome: proto::Welcome) -> Result<Self, Malformed> {
        Ok(Welcome {
            worker: WorkerId(welcome.worker),
            epoch: Epoch(welcome.epoch),
            cluster_id: welcome.cluster_id,
            term: welcome.term,
            controllers: welcome.controllers,
            lease: lease(welcome.lease_ms)?,
            lost_after: required(welcome.lost_after, "welcome.lost_after")?,
        })
    }
}

/// A lease of no length would end every job at once.
pub(super) fn lease(millis: u64) -> Result<Millis, Malformed> {
    if millis == 0 { Err(Malformed::Missing("lease_ms")) } else { Ok(Millis(millis)) }
}

impl From<(u64, LogRequest)> for proto::OpenLog {
    fn from((stream, request): (u64, LogRequest)) -> Self {
        proto::OpenLog { stream, request: Some(request.into()) }
    }
}

impl TryFrom<proto::OpenLog> for (u64, LogRequest) {
    type Error = Malformed;

    fn try_from(open: proto::OpenLog) -> Result<Self, Malformed> {
        Ok((open.stream, required(open.request, "open_log.request")?))
    }
}

/// One message of a log stream, after the first.
pub(crate) fn upload_out(chunk: Result<LogChunk, ApiError>) -> proto::LogUpload {
    let kind = match chunk {
        Ok(chunk) => log_upload::Kind::Chunk(chunk.into()),
        Err(error) => log_upload::Kind::Failure(error.into()),
    };
    proto::LogUpload { kind: Some(kind) }
}

/// # Errors
/// What the worker said instead of a chunk, or that it makes no sense.
pub(crate) fn upload_in(message: proto::LogUpload) -> Result<LogChunk, ApiError> {
    match message.kind.ok_or(Malformed::Missing("log_upload.kind"))? {
        log_upload::Kind::Chunk(chunk) => Ok(chunk.try_into()?),
        log_upload::Kind::Failure(failure) => Err(failure.try_into()?),
        log_upload::Kind::Stream(_) => {
            let problem = "named a second time";
            Err(Malformed::Invalid { field: "log_upload.stream", problem }.into())
        }
    }
}
