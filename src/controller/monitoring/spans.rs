//! Records one OpenTelemetry trace per job. The root span, `submit`, covers the API call. Its children are `commit` (the Raft
//! write), `wait` (time in the queue) and `start` (the launch). The trace ID derives from the job ID, so the trace continues
//! after a leader change.

use std::time::{Duration, SystemTime};

use crate::raft::Raft;
use drigs_client::telemetry::traces::{Span, Traces, traces};
use drigs_core::model::{AttemptId, JobId, Timestamp};
use drigs_core::state::{Event, Outcome, State};

/// The trace ID and root span ID of one job.
struct JobTrace {
    trace: [u8; 16],
    root: [u8; 8],
}

impl JobTrace {
    fn new(raft: &Raft, job: JobId) -> JobTrace {
        let hash = blake3::hash(format!("{} {job}", raft.cluster_id()).as_bytes());
        let (trace, rest) = hash.as_bytes().split_at(16);
        let root = rest[..8].try_into().expect("the slice has 8 bytes");
        JobTrace { trace: trace.try_into().expect("the slice has 16 bytes"), root }
    }

    fn span(
        &self,
        name: &'static str,
        from: SystemTime,
        to: SystemTime,
        fields: Vec<(&'static str, String)>,
    ) -> Span {
        let (trace, parent) = (self.trace, Some(self.root));
        Span { name, trace, id: rand::random(), parent, from, to, fields }
    }
}

/// Records the root span of `job`, for a submit call that began at `from` and has just returned.
pub fn submitted(traces: &Traces, raft: &Raft, job: JobId, from: SystemTime) {
    let trace = JobTrace::new(raft, job);
    let fields = vec![("job", job.to_string()), ("controller", raft.id().to_string())];
    let span = trace.span("submit", from, SystemTime::now(), fields);
    traces.record(Span { id: trace.root, parent: None, ..span });
}

/// Records the `commit` span of `job`, which was proposed at `from` and committed as log entry `index`.
pub fn committed(raft: &Raft, job: JobId, index: u64, from: SystemTime) {
    let Some(traces) = traces() else { return };
    let fields = vec![("job", job.to_string()), ("index", index.to_string())];
    traces.record(JobTrace::new(raft, job).span("commit", from, SystemTime::now(), fields));
}

/// Records trace spans for newly applied commands: `wait` when an attempt was placed on workers, and `start` when it started.
pub fn record_attempts(raft: &Raft, outcomes: &[Outcome]) {
    let Some(traces) = traces() else { return };
    for event in outcomes.iter().flatten().flatten() {
        let phase = match event {
            Event::AttemptPlaced(attempt) => Some((*attempt, "wait")),
            Event::AttemptStarted(attempt) => Some((*attempt, "start")),
            _ => None,
        };
        let Some((attempt, name)) = phase else { continue };
        // The attempt may have finished already.
        let Some((from, to, workers)) = raft.read(|state| times(state, attempt, name)) else {
            continue;
        };
        let job = attempt.task.job;
        let fields =
            vec![("job", job.to_string()), ("attempt", attempt.to_string()), ("workers", workers)];
        traces.record(JobTrace::new(raft, job).span(
            name,
            system_time(from),
            system_time(to),
            fields,
        ));
    }
}

fn times(state: &State, id: AttemptId, name: &str) -> Option<(Timestamp, Timestamp, String)> {
    let attempt = state.tasks.get(&id.task)?.attempt().filter(|it| it.number == id.number)?;
    let workers = attempt.parts.iter().map(|part| part.slice.worker.to_string());
    let workers = workers.collect::<Vec<_>>().join(",");
    let placed = attempt.placed_at;
    match name {
        "start" => Some((placed, attempt.started_at?, workers)),
        // Only the first attempt has been waiting since submission.
        _ if id.number == 1 => Some((state.jobs.get(&id.task.job)?.submitted_at, placed, workers)),
        _ => Some((placed, placed, workers)),
    }
}

fn system_time(at: Timestamp) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_millis(at.0)
}
