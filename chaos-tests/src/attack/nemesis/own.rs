//! Probe jobs, which a nemesis submits so that it knows exactly what must happen to them.

use std::{
    fs,
    time::{Duration, Instant},
};

use anyhow::{Context as _, bail};
use drigs::{
    model::{
        Array, Bytes, GpuRequest, IdempotencyKey, IndexSet, JobId, JobSpec, LostAfter, MilliCpus,
        Millis, Request, TaskState, UserName,
    },
    rpc::api::{
        Api as _, ApiError, Consistency, JobAction, Position, SubmitRequest, TargetRef, TaskView,
    },
};
use serde::Deserialize;

use super::Strike;
use crate::{
    attack::{
        clients::record_call,
        hosts::Host,
        witness::{self, Life},
    },
    history::{Answer, Op, Outcome},
};

/// Parameters of a probe job.
#[derive(Clone, Copy, Debug)]
pub struct Wanted {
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
pub const PATIENCE: Duration = Duration::from_secs(90);
/// Overall limit on a wait whose timeout restarts at each leader change.
const ALL_PATIENCE: Duration = Duration::from_secs(600);
const CALL: Duration = Duration::from_secs(5);
const LOOK: Duration = Duration::from_millis(50);
/// High enough that probe jobs do not wait behind the clients' jobs.
const PRIORITY: u32 = 1000;
/// First client number for nemeses, above those of the regular clients.
const CLIENTS: u32 = 1_000_000;

impl Strike<'_> {
    /// Submits a probe job, retrying until it is acknowledged.
    pub async fn submit_own(&mut self, wanted: Wanted) -> anyhow::Result<JobId> {
        let name = format!("{}-{}", self.nemesis.name(), self.fault);
        let places = &self.world.cluster.places;
        let life = Life { millis: wanted.millis, ..Life::default() };
        let began = self.world.journal.began;
        let spec = JobSpec {
            name: name.clone(),
            command: witness::command(&places.chaos, &places.dir, began, life),
            request: Request {
                cpus: MilliCpus(250),
                memory: Bytes::from_mib(64),
                gpus: GpuRequest { count: wanted.gpus, ..GpuRequest::default() },
            },
            array: (wanted.tasks > 1).then(|| {
                let indices = IndexSet::from_range(0, wanted.tasks - 1);
                Box::new(Array { indices, max_running: None })
            }),
            priority: PRIORITY,
            lost_after: wanted.lost_after.map(LostAfter::After),
            ..JobSpec::default()
        };
        let key = format!("key-{name}");
        let op = Op::Submit { key: key.clone(), name, tasks: spec.tasks() };
        let request = SubmitRequest {
            spec,
            user: UserName::new(self.user()),
            key: IdempotencyKey::new(key),
            strict: false,
            dry_run: false,
            user_is_meant: false,
        };
        let deadline = Instant::now() + PATIENCE;
        loop {
            let host = self.one_of(self.world.cluster.controllers().collect());
            let client = self.world.cluster.client(&[host], CALL)?;
            let asked = async {
                let submitted = client.submit(request.clone()).await?;
                let job = submitted.job_id.map_or(0, |job| job.0);
                Ok((Answer::Submitted { job }, submitted.at))
            };
            let outcome = self.ask(host, op.clone(), asked).await;
            match outcome {
                Outcome::Done { answer: Answer::Submitted { job }, .. } => return Ok(JobId(job)),
                Outcome::Unknown { message } if Instant::now() > deadline => {
                    bail!("the probe job was not accepted: {message}")
                }
                Outcome::Unknown { .. } => tokio::time::sleep(LOOK).await,
                Outcome::Done { .. } | Outcome::Refused { .. } => {
                    bail!("the probe job was not accepted: {outcome:?}")
                }
            }
        }
    }

    /// Cancels a probe job, retrying until the outcome is known.
    pub async fn cancel_own(&mut self, job: JobId) -> anyhow::Result<()> {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let host = self.one_of(self.world.cluster.controllers().collect());
            let client = self.world.cluster.client(&[host], CALL)?;
            let by = UserName::new(self.user());
            let asked = async {
                let acted = client.act(TargetRef::Job(job), JobAction::Cancel, by).await?;
                Ok((Answer::Acted, acted.at))
            };
            match self.ask(host, Op::Cancel { job: job.0 }, asked).await {
                Outcome::Unknown { message } if !message.starts_with("CONFLICT") => {
                    if Instant::now() > deadline {
                        bail!("the probe job could not be cancelled: {message}");
                    }
                    tokio::time::sleep(LOOK).await;
                }
                Outcome::Done { .. } | Outcome::Refused { .. } | Outcome::Unknown { .. } => {
                    return Ok(());
                }
            }
        }
    }

    async fn ask(
        &self,
        host: Host,
        op: Op,
        asked: impl Future<Output = Result<(Answer, Option<Position>), ApiError>>,
    ) -> Outcome {
        let number = CLIENTS + u32::try_from(self.fault).unwrap_or_default();
        record_call(self.world, number, host, op, asked).await
    }

    fn user(&self) -> String {
        format!("nemesis-{}", self.fault)
    }

    /// Waits until a task meets a condition.
    pub async fn wait_for_task(
        &self,
        job: JobId,
        index: u32,
        what: &str,
        is_so: impl Fn(&TaskView) -> bool,
    ) -> anyhow::Result<TaskView> {
        let mut deadline = Instant::now() + PATIENCE;
        let at_the_latest = Instant::now() + ALL_PATIENCE;
        let mut term = self.world.term();
        loop {
            let last = match self.world.api.job(job, Consistency::Linearizable).await {
                Ok(detail) => {
                    let task = detail.task_list.into_iter().find(|task| task.index == index);
                    let task = task.with_context(|| format!("{job} has no task {index}"))?;
                    if is_so(&task) {
                        return Ok(task);
                    }
                    format!("{task:?}")
                }
                Err(error) => error.to_string(),
            };
            // A new leader gives every worker a full lease to reconnect, so restart the timeout.
            if self.world.term() > term {
                term = self.world.term();
                deadline = at_the_latest.min(Instant::now() + PATIENCE);
            }
            if Instant::now() > deadline {
                bail!("{job} task {index} was not {what} within {PATIENCE:?} of one term: {last}");
            }
            tokio::time::sleep(LOOK).await;
        }
    }

    /// Waits until a task is running, and finds its processes.
    pub async fn wait_until_runs(&self, job: JobId, index: u32) -> anyhow::Result<Running> {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let runs = |task: &TaskView| task.status == TaskState::Running;
            let task = self.wait_for_task(job, index, "running", runs).await?;
            if let Some(running) = self.find_processes(job, &task) {
                return Ok(running);
            }
            if Instant::now() > deadline {
                bail!("{job} is running, but its processes were not found: {task:?}");
            }
            tokio::time::sleep(LOOK).await;
        }
    }

    fn find_processes(&self, job: JobId, task: &TaskView) -> Option<Running> {
        let name = task.worker_names.first()?;
        let is_there =
            |host: &Host| matches!(host, Host::Worker(number) if format!("w{number}") == *name);
        let worker = self.world.cluster.workers().find(is_there)?;
        let attempt = format!("{}.{}.{}", job.0, task.index, task.attempt);
        let dir = self.world.cluster.data_dir(worker).join("attempts").join(attempt);
        let claimed = fs::read_to_string(dir.join("shim.json")).ok()?;
        let mut lines = claimed.lines();
        let claim: Claim = serde_json::from_str(lines.next()?).ok()?;
        let main: Process = serde_json::from_str(lines.next()?).ok()?;
        Some(Running { worker, attempt: task.attempt, shim: claim.shim?.pid, main: main.pid })
    }

    /// Waits until `worker` archives an attempt's directory, which it does once the attempt is no longer assigned to it.
    pub async fn wait_until_settled(&self, worker: Host, attempt: &str) -> anyhow::Result<()> {
        let dir = self.world.cluster.data_dir(worker).join("attempts").join(attempt);
        let began = Instant::now();
        while dir.exists() {
            if began.elapsed() > PATIENCE {
                bail!("{worker:?} still has attempt {attempt} {PATIENCE:?} after it came back");
            }
            tokio::time::sleep(LOOK).await;
        }
        Ok(())
    }

    /// Waits until a process has exited, reaped or not, and returns the time taken.
    pub async fn wait_until_gone(&self, pid: u32) -> anyhow::Result<Duration> {
        let began = Instant::now();
        loop {
            if !crate::attack::process::runs(pid) {
                return Ok(began.elapsed());
            }
            if began.elapsed() > PATIENCE {
                bail!("pid {pid} is still running after {PATIENCE:?}");
            }
            tokio::time::sleep(LOOK).await;
        }
    }
}
