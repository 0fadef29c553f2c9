//! `drigs doctor --self-test`: tries with real jobs what DRIGS' own tests can only simulate.

use std::{os::unix::process::ExitStatusExt as _, process::Stdio};

use anyhow::{Context as _, ensure};
use tokio::{process::Command, time::timeout};

use super::test_jobs::{REPORT, TestJobs, ending};
use super::{Check, isolation_test};
use crate::system::env::NONCE;
use crate::system::gpu::cuda::exercise::{
    ARGUMENT, HOLD, LARGE, MAX_TIME, OBSERVE, Observed, PAUSE, PROGRAM, REFUSED, SMALL,
};
use crate::system::machine;
use drigs_client::api::{Api, Consistency::Linearizable, GpuView};
use drigs_core::model::{CudaVersion, EndReason, Gpu, JobId, TaskState, UserName, counted};

struct SelfTest<'a> {
    jobs: TestJobs<'a>,
    /// The worker's GPUs before the test.
    gpus: Vec<GpuView>,
    checks: Vec<Check>,
}

/// A finished attempt, with what marks its processes.
struct Finished {
    attempt: String,
    nonce: String,
}

/// `is_local` says that this machine has GPUs, and so may be the worker's.
pub async fn run(
    api: &dyn Api,
    user: UserName,
    worker: String,
    is_local: bool,
    image: &str,
) -> Vec<Check> {
    let jobs = TestJobs { api, user, worker, submitted: Vec::new() };
    let mut test = SelfTest { jobs, gpus: Vec::new(), checks: Vec::new() };
    if let Err(error) = test.run(is_local, image).await {
        let fix = "log in on a worker's machine, run `drigs doctor`, and repeat the test when the worker is READY and a GPU is idle";
        test.checks.push(Check::error("self-test", format!("{error:#}"), fix));
    }
    test.jobs.cancel_all().await;
    test.checks
}

impl SelfTest<'_> {
    async fn run(&mut self, is_local: bool, image: &str) -> anyhow::Result<()> {
        let idle = self.survey().await?;
        let (mut jobs, mut passed) = (Vec::new(), None);
        for gpu in &idle {
            jobs.push(
                self.jobs.submit(&[PROGRAM, ARGUMENT, OBSERVE], &gpu.model_name, None).await?,
            );
        }
        for (job, gpu) in jobs.into_iter().zip(&idle) {
            passed = self.observe(job).await?.map(|it| (it, gpu)).or(passed);
        }
        let (finished, gpu) =
            passed.context("no job could use CUDA, so the other tests did not run")?;
        self.checks.push(isolation_test::video(&mut self.jobs, &gpu.model_name).await?);
        self.checks
            .extend(isolation_test::container(&mut self.jobs, &gpu.model_name, image).await?);
        if gpu.vram_guard.as_deref() != Some("ENFORCED") {
            let reason = gpu.reason.clone().unwrap_or_default();
            self.checks.extend(["vram-limit", "sweeper"].map(|it| Check::skipped(it, &reason)));
            return Ok(());
        }
        self.limit(&gpu.model_name).await?;
        match is_local {
            true => self.sweeper(&gpu.model_name, finished).await?,
            false => self
                .checks
                .push(Check::skipped("sweeper", "this test runs only on the worker's own machine")),
        }
        Ok(())
    }

    /// Describes the worker, and returns its idle GPUs.
    async fn survey(&mut self) -> anyhow::Result<Vec<GpuView>> {
        let (api, name) = (self.jobs.api, &self.jobs.worker);
        let worker = api.workers(Linearizable).await?.into_iter().find(|it| it.name == *name);
        let worker = worker
            .context("the cluster has no worker with this machine's name; --name gives another")?;
        let host = worker.host.clone().unwrap_or_else(machine::host_status);
        let cuda = worker.labels.get(CudaVersion::LABEL).map_or("unknown", String::as_str);
        let tracking = worker.confinement.as_ref().map_or("", |it| &it.how);
        self.checks.push(Check::ok(
            "worker",
            format!("DRIGS {}, CUDA {cuda}, {} {}, {tracking}", worker.version, host.os, host.arch),
        ));
        ensure!(worker.status == "READY", "the worker is {}", worker.status);
        self.gpus =
            api.gpus(Linearizable).await?.into_iter().filter(|it| it.worker == *name).collect();
        let (idle, others): (Vec<_>, Vec<_>) = self.gpus.iter().cloned().partition(|it| {
            // A desktop session is foreign too, and may take a quarter.
            let foreign = it.foreign_memory_bytes.unwrap_or_default();
            it.state == "HEALTHY"
                && it.held_by.is_empty()
                && foreign.0 <= it.total_memory_bytes.0 / 4
        });
        for GpuView { device_id, state, reason, .. } in others {
            self.checks.push(match reason.filter(|_| state != "HEALTHY") {
                None => Check::skipped("card", format!("{device_id} is in use")),
                Some(reason) if reason.starts_with(Gpu::WITHHELD) => {
                    Check::skipped("card", format!("{device_id} is withheld"))
                }
                Some(reason) if reason.starts_with(Gpu::WAITING) => {
                    Check::skipped("card", format!("{device_id} is {reason}"))
                }
                Some(reason) => Check::error(
                    "card",
                    format!("{device_id}: {reason}"),
                    format!("if CUDA works there, {REPORT}"),
                ),
            });
        }
        ensure!(!idle.is_empty(), "the worker has no idle GPU");
        Ok(idle)
    }

    /// Judges a job in the mode [`OBSERVE`]. Returns `None` if it failed.
    async fn observe(&mut self, job: JobId) -> anyhow::Result<Option<Finished>> {
        let task = self.jobs.wait(job, |_| false).await?;
        let gpu = self
            .gpus
            .iter()
            .find(|it| task.gpus.contains(&it.uuid))
            .cloned()
            .context("a job got no known GPU")?;
        let (id, line) = (&gpu.device_id, self.jobs.last_line(job).await.unwrap_or_default());
        let Ok(Observed { visible, uuid, accessible, was_paused, nonce }) =
            serde_json::from_str(&line)
        else {
            self.judge("card", false, format!("{id}: {}; {line}", ending(&task)));
            return Ok(None);
        };
        let is_own = gpu.uuid.to_lowercase().ends_with(&uuid.to_string());
        let (which, devices) =
            (if is_own { "the allocated one" } else { "another one" }, counted(visible, "device"));
        self.judge(
            "card",
            is_own && visible == 1,
            format!("{id} ({}): the job saw {devices}, and used {which}", gpu.model_name),
        );
        self.checks.push(match accessible {
            _ if self.gpus.len() == 1 => Check::skipped("isolation", "there is no other GPU"),
            Some(1) => Check::ok(
                "isolation",
                format!("{id}: without CUDA_VISIBLE_DEVICES, the job still saw 1 device"),
            ),
            Some(count) => Check::warning(
                "isolation",
                format!("{id}: without CUDA_VISIBLE_DEVICES, the job saw {count} devices"),
                format!("if the `devices` check of `sudo drigs doctor` is ok, {REPORT}"),
            ),
            None => Check::error(
                "isolation",
                format!("{id}: without CUDA_VISIBLE_DEVICES, CUDA did not start"),
                REPORT,
            ),
        });
        let peak = self.jobs.peak_vram(job).await?;
        self.judge(
            "vram",
            peak >= SMALL,
            format!(
                "{id}: the job allocated {SMALL} beside its context, and was measured with {peak}"
            ),
        );
        let pause = if was_paused {
            format!("CUDA and its memory survived a pause of {PAUSE:?}")
        } else {
            "the job was never paused".into()
        };
        self.judge("pause", was_paused, format!("{id}: {pause}"));
        Ok(Some(Finished { attempt: format!("{job}.0.{}", task.attempt), nonce }))
    }

    async fn limit(&mut self, model: &str) -> anyhow::Result<()> {
        // The scheduler would put the share beside another job's, which the test must not disturb.
        let gpus = self.jobs.api.gpus(Linearizable).await?;
        let is_shared = |it: &GpuView| !it.held_by.is_empty() && it.available_memory_bytes >= SMALL;
        if gpus.iter().any(|it| it.worker == self.jobs.worker && is_shared(it)) {
            self.checks.push(Check::skipped("vram-limit", "other jobs share a GPU of this worker"));
            return Ok(());
        }
        let job = self.jobs.submit(&[PROGRAM, ARGUMENT, HOLD], model, Some(SMALL)).await?;
        let task = self.jobs.wait(job, |_| false).await?;
        let is_stopped =
            task.ended.as_ref().is_some_and(|it| it.reason == EndReason::VramLimit.as_str());
        let line = if is_stopped { "was stopped".into() } else { self.jobs.last_line(job).await? };
        let is_limited = is_stopped || line == REFUSED;
        let result =
            if is_limited { line } else { format!("ended with {}; {line}", ending(&task)) };
        self.judge(
            "vram-limit",
            is_limited,
            format!("a job that took {LARGE} with a share of {SMALL} {result}"),
        );
        Ok(())
    }

    /// Starts a process that looks as if it had escaped from a finished job. Another job keeps the GPU free for it.
    async fn sweeper(&mut self, model: &str, finished: Finished) -> anyhow::Result<()> {
        let holder = self.jobs.submit(&["sleep", "60"], model, None).await?;
        let gpus =
            self.jobs.wait(holder, |it| it.status == TaskState::Running).await?.gpus.join(",");
        let mut leftover = Command::new(PROGRAM);
        leftover.args([ARGUMENT, HOLD]).stdin(Stdio::null()).process_group(0).kill_on_drop(true);
        leftover.envs([
            ("CUDA_VISIBLE_DEVICES", gpus),
            ("DRIGS_ATTEMPT_ID", finished.attempt),
            (NONCE, finished.nonce),
        ]);
        let output = timeout(2 * MAX_TIME, leftover.output())
            .await
            .context("a leftover process hangs")??;
        let (text, status) = (String::from_utf8_lossy(&output.stdout), output.status);
        match (status.signal(), status.code()) {
            (Some(libc::SIGKILL | libc::SIGTERM), _) => self.judge(
                "sweeper",
                true,
                "a leftover process of a finished job was killed".into(),
            ),
            (_, Some(1)) => self.checks.push(Check::skipped(
                "sweeper",
                format!("this user cannot use the GPU outside a job: {}", text.trim()),
            )),
            _ => self.judge(
                "sweeper",
                false,
                format!(
                    "a leftover process of a finished job ended with {status}: {}",
                    text.trim()
                ),
            ),
        }
        Ok(())
    }

    fn judge(&mut self, name: &'static str, has_passed: bool, message: String) {
        self.checks.push(if has_passed {
            Check::ok(name, message)
        } else {
            Check::error(name, message, REPORT)
        });
    }
}
