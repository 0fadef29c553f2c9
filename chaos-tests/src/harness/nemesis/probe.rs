//! Probe jobs, which a nemesis submits so that it knows exactly what must happen to them.

use std::{
    fs,
    time::{Duration, Instant},
};

use anyhow::{Context as _, bail};
use drigs_client::api::{
    Api as _, ApiError, Consistency, JobAction, Position, SubmitRequest, TargetRef, TaskView,
};
use drigs_core::model::{
    Array, Bytes, GpuRequest, IdempotencyKey, IndexSet, JobId, JobSpec, LostAfter, MilliCpus,
    Millis, Request, Stop, TaskState, UserName,
};
use serde::Deserialize;

use super::injection::Injection;
use crate::{
    harness::{
        clients::record_call,
        cluster::pool_label,
        hosts::Host,
        witness::{self, Behavior},
    },
    history::{Answer, Op, Outcome},
};

/// Parameters of a probe job.
#[derive(Clone, Copy, Debug)]
pub struct ProbeJob {
    pub millis: u64,
    pub tasks: u32,
    pub gpus: u32,
    pub lost_after: Option<Millis>,
}

/// A running attempt and its processes.
#[derive(Clone, Debug)]
pub struct Running {
    pub worker: Host,
    pub attempt: u32,
    /// Pid of the shim.
    pub shim: u32,
    /// Pid of the job's main process.
    pub main: u32,
}

/// The first line of `shim.json`, which names the shim. The second line names the main process.
#[derive(Deserialize)]
struct Claim {
    shim: Option<Process>,
}

#[derive(Deserialize)]
struct Process {
    pid: u32,
}

/// Time allowed for each step of a probe job on a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(90);
/// Overall limit on a wait whose timeout restarts at each leader change.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(600);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const SLOW_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// High enough that probe jobs do not wait behind the clients' jobs.
const PRIORITY: u32 = 1000;
/// First client number for nemeses, above those of the regular clients.
const FIRST_CLIENT: u32 = 1_000_000;

/// Submits a probe job, retrying until it is acknowledged.
pub async fn submit_probe(injection: &mut Injection<'_>, probe: ProbeJob) -> anyhow::Result<JobId> {
    let behavior = Behavior { millis: probe.millis, ..Behavior::default() };
    let spec = probe_spec(injection, probe, behavior);
    submit(injection, spec).await
}

/// Submits a probe job that only `worker` and the spare can run. It prints, ignores SIGHUP and SIGTERM, and executes in a child of
/// its main process. `number` tells the probes of one fault apart.
pub async fn submit_movable_probe(
    injection: &mut Injection<'_>,
    worker: Host,
    number: u32,
) -> anyhow::Result<JobId> {
    let probe = ProbeJob { millis: 600_000, tasks: 1, gpus: 0, lost_after: None };
    let behavior = Behavior { millis: probe.millis, is_movable_probe: true, ..Behavior::default() };
    let mut spec = probe_spec(injection, probe, behavior);
    let shell = ["sh", "-c", r#"trap '' HUP TERM; "$@"; exit"#, "sh"];
    spec.command.splice(0..0, shell.map(str::to_owned));
    spec.name = format!("{}-{number}", spec.name);
    spec.labels.extend([pool_label(worker)]);
    spec.stop = Stop { grace: Millis(500), ..Stop::default() };
    submit(injection, spec).await
}

fn probe_spec(injection: &Injection<'_>, probe: ProbeJob, behavior: Behavior) -> JobSpec {
    let paths = &injection.world.cluster.paths;
    let began = injection.world.journal.began;
    JobSpec {
        name: format!("{}-{}", injection.nemesis.name(), injection.fault),
        command: witness::command(&paths.chaos, &paths.dir, began, behavior),
        request: Request {
            cpus: MilliCpus(250),
            memory: Bytes::from_mib(64),
            gpus: GpuRequest { count: probe.gpus, ..GpuRequest::default() },
            ..Request::default()
        },
        array: (probe.tasks > 1).then(|| {
            let indices = IndexSet::from_range(0, probe.tasks - 1);
            Box::new(Array { indices, max_running: None })
        }),
        priority: PRIORITY,
        lost_after: probe.lost_after.map(LostAfter::After),
        ..JobSpec::default()
    }
}

async fn submit(injection: &mut Injection<'_>, spec: JobSpec) -> anyhow::Result<JobId> {
    let name = spec.name.clone();
    let key = format!("key-{name}");
    let op = Op::Submit { key: key.clone(), name, tasks: spec.tasks() };
    let request = SubmitRequest {
        spec,
        user: UserName::new(user(injection)),
        key: IdempotencyKey::new(key),
        strict: false,
        dry_run: false,
        user_is_meant: false,
    };
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let host = injection.one_of(injection.world.cluster.controllers().collect());
        let client = injection.world.cluster.client(&[host], CALL_TIMEOUT)?;
        let response = async {
            let submitted = client.submit(request.clone()).await?;
            let job = submitted.job_id.map_or(0, |job| job.0);
            Ok((Answer::Submitted { job }, submitted.at))
        };
        let outcome = record(injection, host, op.clone(), response).await;
        match outcome {
            Outcome::Done { answer: Answer::Submitted { job }, .. } => return Ok(JobId(job)),
            Outcome::Unknown { message } if Instant::now() > deadline => {
                bail!("the probe job was not accepted: {message}")
            }
            Outcome::Unknown { .. } => tokio::time::sleep(POLL_INTERVAL).await,
            Outcome::Done { .. } | Outcome::Refused { .. } => {
                bail!("the probe job was not accepted: {outcome:?}")
            }
        }
    }
}

/// Cancels a probe job, retrying until the outcome is known.
pub async fn cancel_probe(injection: &mut Injection<'_>, job: JobId) -> anyhow::Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let host = injection.one_of(injection.world.cluster.controllers().collect());
        let client = injection.world.cluster.client(&[host], CALL_TIMEOUT)?;
        let by = UserName::new(user(injection));
        let response = async {
            let acted = client.act(TargetRef::Job(job), JobAction::Cancel, by).await?;
            Ok((Answer::Acted, acted.at))
        };
        match record(injection, host, Op::Cancel { job: job.0 }, response).await {
            Outcome::Unknown { message } if !message.starts_with("CONFLICT") => {
                if Instant::now() > deadline {
                    bail!("the probe job could not be cancelled: {message}");
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Outcome::Done { .. } | Outcome::Refused { .. } | Outcome::Unknown { .. } => {
                return Ok(());
            }
        }
    }
}

async fn record(
    injection: &Injection<'_>,
    host: Host,
    op: Op,
    response: impl Future<Output = Result<(Answer, Option<Position>), ApiError>>,
) -> Outcome {
    let number = FIRST_CLIENT + u32::try_from(injection.fault).unwrap_or_default();
    let world = injection.world;
    record_call(&world.journal, number, world.cluster.id(host), op, response).await
}

fn user(injection: &Injection<'_>) -> String {
    format!("nemesis-{}", injection.fault)
}

/// Waits until a task meets a condition.
pub async fn wait_for_task(
    injection: &Injection<'_>,
    job: JobId,
    index: u32,
    what: &str,
    condition: impl Fn(&TaskView) -> bool,
) -> anyhow::Result<TaskView> {
    let mut deadline = Instant::now() + TIMEOUT;
    let hard_deadline = Instant::now() + TOTAL_TIMEOUT;
    let mut term = injection.world.term();
    loop {
        let last = match injection.world.api.job(job, Consistency::Linearizable).await {
            Ok(detail) => {
                let task = detail.task_list.into_iter().find(|task| task.index == index);
                let task = task.with_context(|| format!("{job} has no task {index}"))?;
                if condition(&task) {
                    return Ok(task);
                }
                format!("{task:?}")
            }
            Err(error) => error.to_string(),
        };
        // A new leader gives every worker a full lease to reconnect, so restart the timeout.
        if injection.world.term() > term {
            term = injection.world.term();
            deadline = hard_deadline.min(Instant::now() + TIMEOUT);
        }
        if Instant::now() > deadline {
            bail!("{job} task {index} was not {what} within {TIMEOUT:?} of one term: {last}");
        }
        let has_many_lanes = injection.own_worker.is_some();
        tokio::time::sleep(if has_many_lanes { SLOW_POLL_INTERVAL } else { POLL_INTERVAL }).await;
    }
}

/// Waits until a task is running, and finds its processes.
pub async fn wait_until_running(
    injection: &Injection<'_>,
    job: JobId,
    index: u32,
) -> anyhow::Result<Running> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let runs = |task: &TaskView| task.status == TaskState::Running;
        let task = wait_for_task(injection, job, index, "running", runs).await?;
        if let Some(running) = find_processes(injection, job, &task) {
            return Ok(running);
        }
        if Instant::now() > deadline {
            bail!("{job} is running, but its processes were not found: {task:?}");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn find_processes(injection: &Injection<'_>, job: JobId, task: &TaskView) -> Option<Running> {
    let name = task.worker_names.first()?;
    let is_there =
        |host: &Host| matches!(host, Host::Worker(number) if format!("w{number}") == *name);
    let worker = injection.world.cluster.workers().find(is_there)?;
    let attempt = format!("{}.{}.{}", job.0, task.index, task.attempt);
    let dir = injection.world.cluster.data_dir(worker).join("attempts").join(attempt);
    let claimed = fs::read_to_string(dir.join("shim.json")).ok()?;
    let mut lines = claimed.lines();
    let claim: Claim = serde_json::from_str(lines.next()?).ok()?;
    let main: Process = serde_json::from_str(lines.next()?).ok()?;
    Some(Running { worker, attempt: task.attempt, shim: claim.shim?.pid, main: main.pid })
}

/// Waits until `worker` archives an attempt's directory, which it does once the attempt is no longer assigned to it.
pub async fn wait_until_archived(
    injection: &Injection<'_>,
    worker: Host,
    attempt: &str,
) -> anyhow::Result<()> {
    let dir = injection.world.cluster.data_dir(worker).join("attempts").join(attempt);
    let began = Instant::now();
    while dir.exists() {
        if began.elapsed() > TIMEOUT {
            bail!("{worker:?} still has attempt {attempt} {TIMEOUT:?} after it came back");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Waits until a process has exited, reaped or not, and returns the time taken.
pub async fn wait_until_gone(pid: u32) -> anyhow::Result<Duration> {
    let began = Instant::now();
    loop {
        if !crate::harness::process::is_running(pid) {
            return Ok(began.elapsed());
        }
        if began.elapsed() > TIMEOUT {
            bail!("pid {pid} is still running after {TIMEOUT:?}");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
