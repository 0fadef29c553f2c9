//! Clients that put load on the cluster and record every request and response.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use drigs_client::{
    api::{
        Api, ApiError, Consistency, ErrorKind, JobAction, JobDetail, SubmitRequest, TargetRef,
        TaskCountsView,
    },
    rpc::client::Client,
};
use drigs_core::model::{
    Array, Bytes, GpuRequest, IdempotencyKey, IndexSet, JobId, JobSpec, Layout, LostAfter,
    MilliCpus, Millis, Request, Retry, UserName,
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::{journal::Journal, target::Target, witness::Behavior};
use crate::history::{Answer, HistoryEvent, JobSeen, Node, Op, Outcome, Position};

/// Rate and mix of the clients' requests.
#[derive(Clone, Copy, Debug)]
pub struct Workload {
    /// Mean pause between two calls of one client.
    pub pause: Duration,
    /// Stop submitting after this many acknowledged submissions. `None` in a timed run.
    pub submissions: Option<u64>,
    /// Fraction of jobs that may be long, use GPUs, or have several tasks.
    pub heavy_fraction: f64,
    /// Fraction of those jobs that are made long, besides the few that are anyway.
    pub long_fraction: f64,
    /// Percentage of calls that are submissions, unless the cluster is backlogged.
    pub submit_percent: u32,
}

pub struct ClientTask {
    target: Arc<dyn Target>,
    number: u32,
    workload: Workload,
    rng: StdRng,
    /// One connection per address, so that the client chooses the target of each call.
    connections: BTreeMap<String, Client>,
    submitted: u64,
    /// Jobs that this client holds and has to release.
    held: Vec<JobId>,
}

/// Timeout of one call.
const DEADLINE: Duration = Duration::from_secs(5);
/// Delay before retrying a submission whose outcome is unknown.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Maximum number of jobs that one client keeps on hold.
const MAX_HELD: usize = 5;
/// The `lost_after` of some jobs. It is longer than most injected controller outages.
const LOST_AFTER: Millis = Millis(8_000);
/// Run time range of the longest jobs, in milliseconds. Some exceed [`LOST_AFTER`].
const LONG_JOB_MS: (u64, u64) = (3000, 14_000);

impl ClientTask {
    pub fn new(target: Arc<dyn Target>, number: u32, seed: u64, workload: Workload) -> Self {
        ClientTask {
            connections: BTreeMap::new(),
            rng: StdRng::seed_from_u64(seed.wrapping_mul(1000).wrapping_add(u64::from(number))),
            target,
            number,
            workload,
            submitted: 0,
            held: Vec::new(),
        }
    }

    /// Sends requests until fault injection ends, then releases the jobs that it holds.
    pub async fn run(mut self) {
        while !self.target.progress().is_finished() {
            let (drawn, step) = (self.rng.random_range(0..100), self.rng.random_range(0..45));
            let wants_more = self.workload.submissions.is_none_or(|max| {
                self.target.progress().acknowledged.load(Ordering::Relaxed) < max
            });
            let submits = drawn < self.workload.submit_percent
                && wants_more
                && !self.target.progress().is_backlogged();
            match step {
                _ if submits => self.submit().await,
                0..15 => self.read(false).await,
                15..30 => self.read(true).await,
                30..35 => self.cancel().await,
                35..40 => self.hold().await,
                _ => self.release().await,
            }
            let pause = self.rng.random_range(Duration::ZERO..=2 * self.workload.pause);
            tokio::time::sleep(pause).await;
        }
        while !self.held.is_empty() {
            self.release().await;
        }
        // A client that lived through all faults must still be served.
        self.submit().await;
        self.read(false).await;
    }

    /// Submits a job, retrying on random controllers with the same key until the outcome is known.
    async fn submit(&mut self) {
        self.submitted += 1;
        let name = format!("client-{}-{}", self.number, self.submitted);
        let spec = random_spec(&mut self.rng, self.workload, &name, &*self.target);
        let key = format!("key-{name}");
        let op = Op::Submit { key: key.clone(), name, tasks: spec.tasks() };
        loop {
            let request = SubmitRequest {
                spec: spec.clone(),
                user: UserName::new(format!("client-{}", self.number)),
                key: IdempotencyKey::new(key.clone()),
                strict: false,
                dry_run: false,
                user_is_meant: false,
            };
            let outcome = self
                .call(op.clone(), |client| async move {
                    let submitted = client.submit(request).await?;
                    let job = submitted.job_id.map_or(0, |job| job.0);
                    Ok((Answer::Submitted { job }, submitted.at))
                })
                .await;
            match outcome {
                Outcome::Done { answer: Answer::Submitted { job }, .. } => {
                    self.target.progress().add_job(JobId(job));
                    self.target.progress().acknowledged.fetch_add(1, Ordering::Relaxed);
                    return;
                }
                Outcome::Done { .. } | Outcome::Refused { .. } => return,
                Outcome::Unknown { .. } if self.target.progress().is_closing() => return,
                Outcome::Unknown { .. } => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
    }

    async fn read(&mut self, stale: bool) {
        let Some(job) = self.random_job() else { return };
        let consistency = if stale { Consistency::Stale } else { Consistency::Linearizable };
        let op = Op::Read { job: job.0, stale };
        self.call(op, |client| async move {
            let detail = client.job(job, consistency).await?;
            let at = detail.at;
            Ok((Answer::Job(seen(&detail)), at))
        })
        .await;
    }

    async fn cancel(&mut self) {
        let Some(job) = self.random_job() else { return };
        self.act(job, JobAction::Cancel, Op::Cancel { job: job.0 }).await;
    }

    async fn hold(&mut self) {
        let Some(job) = self.random_job() else { return };
        if self.held.len() < MAX_HELD {
            self.held.push(job);
            self.act(job, JobAction::Hold, Op::Hold { job: job.0 }).await;
        }
    }

    /// Releases one held job. If the outcome is unknown, the job is kept for a retry, so that none stays on hold.
    async fn release(&mut self) {
        let Some(job) = self.held.pop() else { return };
        let outcome = self.act(job, JobAction::Release, Op::Release { job: job.0 }).await;
        let again = match outcome {
            Outcome::Unknown { message } => !message.starts_with("CONFLICT"),
            Outcome::Done { .. } | Outcome::Refused { .. } => false,
        };
        if again && !self.target.progress().is_closing() {
            self.held.push(job);
        }
    }

    async fn act(&mut self, job: JobId, action: JobAction, op: Op) -> Outcome {
        let by = UserName::new(format!("client-{}", self.number));
        self.call(op, |client| async move {
            let acted = client.act(TargetRef::Job(job), action, by).await?;
            Ok((Answer::Acted, acted.at))
        })
        .await
    }

    fn random_job(&mut self) -> Option<JobId> {
        let drawn = self.rng.random::<u32>() as usize;
        self.target.progress().random_job(drawn)
    }

    /// Calls a random controller and records the request and response.
    async fn call<F>(&mut self, op: Op, send: impl FnOnce(Client) -> F) -> Outcome
    where
        F: Future<Output = Result<(Answer, Option<drigs_client::api::Position>), ApiError>>,
    {
        let mut controllers = self.target.controllers();
        let (node, address) = controllers.swap_remove(self.rng.random_range(0..controllers.len()));
        let client = self.connections.entry(address).or_insert_with_key(|address| {
            self.target.connect(vec![address.clone()], DEADLINE).expect("the address is valid")
        });
        record_call(self.target.journal(), self.number, node, op, send(client.clone())).await
    }
}

/// Records a call to controller `node`, and its outcome.
pub async fn record_call(
    journal: &Journal,
    client: u32,
    node: Node,
    op: Op,
    response: impl Future<Output = Result<(Answer, Option<drigs_client::api::Position>), ApiError>>,
) -> Outcome {
    let call = journal.next_call();
    journal.record(HistoryEvent::Invoke { call, client, node, op: op.clone() });
    let outcome = match response.await {
        Ok((answer, Some(at))) => Outcome::Done { at: position(at), answer },
        Ok((_, None)) => {
            Outcome::Unknown { message: String::from("the response has no log position") }
        }
        Err(error) => classify_error(&op, &error),
    };
    journal.record(HistoryEvent::Return { call, outcome: outcome.clone() });
    outcome
}

fn position(at: drigs_client::api::Position) -> Position {
    Position { index: at.index, term: at.term, node: at.node }
}

/// Classifies a failed call. The client library retries when a response is lost, so a rejected retry may follow a successful
/// first try. Only errors that an earlier success cannot explain count as having no effect.
fn classify_error(op: &Op, error: &ApiError) -> Outcome {
    let code = match error.kind {
        ErrorKind::Invalid => "INVALID",
        ErrorKind::NotFound => "NOT_FOUND",
        ErrorKind::Conflict => "CONFLICT",
        ErrorKind::Denied => "DENIED",
        ErrorKind::Unavailable => "UNAVAILABLE",
        ErrorKind::Overloaded => "OVERLOADED",
        ErrorKind::Internal => "INTERNAL",
    };
    let message = error.message.clone();
    if let (ErrorKind::NotFound, Op::Read { .. }, Some(at)) = (error.kind, op, error.at) {
        return Outcome::Done { at: position(at), answer: Answer::Missing };
    }
    match (error.kind, op) {
        (ErrorKind::Invalid | ErrorKind::Denied | ErrorKind::NotFound, _)
        | (ErrorKind::Conflict, Op::Submit { .. }) => {
            Outcome::Refused { code: code.to_owned(), message }
        }
        (
            ErrorKind::Conflict
            | ErrorKind::Unavailable
            | ErrorKind::Overloaded
            | ErrorKind::Internal,
            _,
        ) => Outcome::Unknown { message: format!("{code}: {message}") },
    }
}

/// Generates a job. Light jobs are short and small. Heavy jobs may use GPUs, be arrays or gangs, run long, or fail.
fn random_spec(rng: &mut StdRng, workload: Workload, name: &str, target: &dyn Target) -> JobSpec {
    if !rng.random_bool(workload.heavy_fraction) {
        let behavior = Behavior { millis: rng.random_range(0..100), ..Behavior::default() };
        return JobSpec {
            name: name.to_owned(),
            command: target.witness(behavior),
            request: Request {
                cpus: MilliCpus(250),
                memory: Bytes::from_mib(64),
                gpus: GpuRequest::default(),
                ..Request::default()
            },
            ..JobSpec::default()
        };
    }
    let (min, max) = match rng.random_range(0..100) {
        _ if rng.random_bool(workload.long_fraction) => LONG_JOB_MS,
        0..70 => (30, 300),
        70..88 => (300, 2000),
        _ => LONG_JOB_MS,
    };
    let millis = rng.random_range(min..=max);
    let code = i32::from(rng.random_bool(0.05));
    // Keep long jobs small, or draining them would dominate the end of the run.
    let is_long = millis >= LONG_JOB_MS.0;
    let gpus = match rng.random_range(0..100) {
        0..60 => 0,
        60..88 => 1,
        88..97 => 2,
        _ if is_long => 2,
        _ => 4,
    };
    let shape = rng.random_range(0..100);
    let array = (shape < 8 && !is_long).then(|| {
        let last = rng.random_range(1..=5);
        Box::new(Array { indices: IndexSet::from_range(0, last), max_running: None })
    });
    let gang = array.is_none() && shape < 12;
    JobSpec {
        name: name.to_owned(),
        command: target.witness(Behavior { millis, code, gang, is_movable_probe: false }),
        request: Request {
            cpus: MilliCpus(250),
            memory: Bytes::from_mib(64),
            gpus: GpuRequest { count: gpus, ..GpuRequest::default() },
            ..Request::default()
        },
        layout: if gang { Layout::Nodes(2) } else { Layout::Single },
        array,
        retry: Retry { max: u32::from(rng.random_bool(0.5)), ..Retry::default() },
        priority: rng.random_range(0..10),
        lost_after: rng.random_bool(0.4).then_some(LostAfter::After(LOST_AFTER)),
        ..JobSpec::default()
    }
}

fn seen(detail: &JobDetail) -> JobSeen {
    JobSeen {
        job: detail.job.job_id.0,
        name: detail.job.name.clone(),
        held: detail.held_by.is_some(),
        tasks: tasks(&detail.job.tasks),
    }
}

/// Returns the nonzero task counts by state.
pub fn tasks(counts: &TaskCountsView) -> BTreeMap<String, u64> {
    let TaskCountsView {
        pending,
        queued,
        scheduled,
        running,
        recovering,
        completed,
        failed,
        cancelled,
    } = *counts;
    [
        ("PENDING", pending),
        ("QUEUED", queued),
        ("SCHEDULED", scheduled),
        ("RUNNING", running),
        ("RECOVERING", recovering),
        ("COMPLETED", completed),
        ("FAILED", failed),
        ("CANCELLED", cancelled),
    ]
    .into_iter()
    .filter(|(_, count)| *count > 0)
    .map(|(phase, count)| (phase.to_owned(), count))
    .collect()
}
