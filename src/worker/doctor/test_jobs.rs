//! Runs the jobs of the [self-test](super::self_test).

use std::time::Duration;

use anyhow::{Context as _, bail};
use futures::TryStreamExt as _;
use tokio::time::{Instant, sleep};

use crate::system::gpu::{cuda::exercise::LARGE, delay::MAX_DELAY};
use drigs_client::api::{
    Api, Consistency::Linearizable, JobAction, LogRequest, SubmitRequest, TargetRef, TaskFilter,
    TaskView, metrics::MetricsFilter, new_key,
};
use drigs_core::model::{Bytes, JobId, JobSpec, MilliCpus, Millis, TaskId, UserName};

pub struct TestJobs<'a> {
    pub api: &'a dyn Api,
    pub user: UserName,
    pub worker: String,
    pub submitted: Vec<JobId>,
}

pub const REPORT: &str = "please attach this report to an issue of DRIGS";
/// Also the jobs' time limit, so that they end if the test is interrupted.
const TIMEOUT: Millis = Millis::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

impl TestJobs<'_> {
    /// Submits a job for one GPU of a `model`, or for a share of one.
    pub async fn submit(
        &mut self,
        command: &[&str],
        model: &str,
        share: Option<Bytes>,
    ) -> anyhow::Result<JobId> {
        self.submit_spec(self.spec(command, model, share)).await
    }

    /// Runs a job to its end. Returns its task and its last line.
    pub async fn run(&mut self, spec: JobSpec) -> anyhow::Result<(TaskView, String)> {
        let job = self.submit_spec(spec).await?;
        self.finish(job).await
    }

    pub async fn finish(&self, job: JobId) -> anyhow::Result<(TaskView, String)> {
        let task = self.wait(job, |_| false).await?;
        Ok((task, self.last_line(job).await.unwrap_or_default()))
    }

    pub fn spec(&self, command: &[&str], model: &str, share: Option<Bytes>) -> JobSpec {
        let mut spec = JobSpec {
            name: "self-test".into(),
            command: command.iter().map(ToString::to_string).collect(),
            labels: [(String::from("worker"), self.worker.clone())].into(),
            working_dir: Some("/".into()),
            time_limit: Some(TIMEOUT),
            ..JobSpec::default()
        };
        spec.request.cpus = MilliCpus(100);
        let gpus = &mut spec.request.gpus;
        (gpus.count, gpus.model, gpus.memory, gpus.sharing) =
            (1, Some(model.into()), share.or(Some(LARGE)), share.is_some());
        spec
    }

    pub async fn submit_spec(&mut self, spec: JobSpec) -> anyhow::Result<JobId> {
        let request = SubmitRequest {
            spec,
            user: self.user.clone(),
            key: new_key(),
            strict: true,
            dry_run: false,
            user_is_meant: false,
        };
        let job = self.api.submit(request).await?.job_id.context("the job got no id")?;
        self.submitted.push(job);
        Ok(job)
    }

    /// Waits until the job has finished, or meets `condition`.
    pub async fn wait(
        &self,
        job: JobId,
        condition: impl Fn(&TaskView) -> bool,
    ) -> anyhow::Result<TaskView> {
        let deadline = Instant::now() + (TIMEOUT + MAX_DELAY).to_duration();
        loop {
            let task = self
                .api
                .tasks(TaskFilter::for_task(TaskId { job, index: 0 }), Linearizable)
                .await?
                .tasks
                .pop();
            match task.context("the job has no task")? {
                task if task.status.is_final() || condition(&task) => return Ok(task),
                task if Instant::now() > deadline => {
                    bail!("job {job} was still {} after {}", task.status, TIMEOUT + MAX_DELAY)
                }
                _ => sleep(POLL_INTERVAL).await,
            }
        }
    }

    pub async fn last_line(&self, job: JobId) -> anyhow::Result<String> {
        let chunks = self.api.logs(LogRequest::new(TaskId { job, index: 0 })).await?;
        let bytes = chunks.map_ok(|it| it.bytes).try_concat().await?;
        Ok(String::from_utf8_lossy(&bytes).lines().last().unwrap_or_default().to_owned())
    }

    pub async fn peak_vram(&self, job: JobId) -> anyhow::Result<Bytes> {
        let filter = MetricsFilter { job, index: None, attempt: None, series: false, limit: 10 };
        let report = self.api.metrics(filter, Linearizable).await?;
        Ok(report.attempts.iter().filter_map(|it| it.summary.peak_vram).max().unwrap_or_default())
    }

    pub async fn cancel_all(&self) {
        for job in &self.submitted {
            // Most have finished, and the others have a time limit.
            let _ = self.api.act(TargetRef::Job(*job), JobAction::Cancel, self.user.clone()).await;
        }
    }
}

pub fn ending(task: &TaskView) -> String {
    let parts = task.ended.iter().flat_map(|it| [Some(&*it.reason), it.message.as_deref()]);
    Vec::from_iter(parts.flatten()).join(": ")
}
