//! `drigs lab --demo`: kills the leader under load and verifies that no job is lost or runs twice.

use std::{
    collections::BTreeMap,
    fs,
    path::PathBuf,
    time::{Duration, Instant},
};

use anyhow::{Context as _, bail, ensure};
use tokio::sync::watch;

use crate::lab::{layout::Layout, processes::Processes};
use drigs_client::api::{Api, Consistency, LogRequest, SubmitRequest, TaskFilter, TaskView};
use drigs_client::rpc::client::Client;
use drigs_core::model::{
    Array, Collect as _, GpuRequest, IdempotencyKey, IndexSet, JobId, JobSpec, Request, TaskId,
    TaskState, UserName,
};
use futures::StreamExt;

const ARRAY_TASKS: u32 = 40;
/// Number of lines that the demo's long-running job prints, at five per second.
const TICKS: u32 = 40;
/// Number of clients that submit continuously during the failover.
const SUBMITTERS: usize = 4;
/// Timeout of each step of the demo.
const DEADLINE: Duration = Duration::from_secs(60);

/// Runs the failover demo on a local test cluster that is already running.
pub async fn run(
    layout: &Layout,
    client: &Client,
    processes: &mut Processes,
) -> anyhow::Result<()> {
    let demo = Demo { client: client.clone(), witness: layout.dir.join("witness") };
    fs::create_dir_all(&demo.witness)
        .context("cannot create the directory in which demo jobs record their starts")?;

    step("Submitting an array of 40 tasks and a long-running job.");
    let array = demo.submit("array", demo.array()).await?;
    let long = demo.submit("long", demo.long_job()).await?;
    demo.wait_for_ticks(long, 3).await?;
    let before = demo.only_task(long).await?;
    step(&format!(
        "Job {long} is running on {} and has printed 3 of its {TICKS} progress lines.",
        before.worker_names.join(", ")
    ));

    let (stop, stopped) = watch::channel(false);
    let submitters: Vec<_> = (0..SUBMITTERS)
        .map(|number| drigs_client::spawn(submit_until(demo.clone(), number, stopped.clone())))
        .collect();
    tokio::time::sleep(Duration::from_millis(500)).await;
    let leader = demo.leader().await?;
    let pid = processes
        .controller_pid(leader)
        .context("cannot kill the leader: this `drigs lab` did not start its process")?;
    step(&format!(
        "Killing the leader, controller {leader} (pid {pid}), with SIGKILL while {SUBMITTERS} clients keep submitting."
    ));
    let killed = Instant::now();
    processes.kill_controller(leader)?;
    tokio::time::sleep(Duration::from_millis(2500)).await;
    stop.send_replace(true);
    let mut acknowledged = Vec::new();
    for submitter in submitters {
        acknowledged.extend(submitter.await.context("a submitting client panicked")??);
    }
    let gap =
        longest_gap(killed, Instant::now(), acknowledged.iter().map(|submission| submission.at))
            .context("no submission was acknowledged after the leader was killed")?;
    let new_leader = demo.leader().await?;
    step(&format!(
        "Controller {new_leader} is the new leader. The longest time without an acknowledged submission was {} ms.",
        gap.as_millis()
    ));

    let ticks = demo.ticks(long).await?;
    demo.wait_for_ticks(long, (ticks + 2).min(TICKS as usize)).await?;
    step(&format!(
        "The long job was not interrupted: its output continued past progress line {ticks}."
    ));
    let ports = layout.controllers.iter().find(|it| it.id == leader).context(
        "cannot restart the killed leader: it is not one of this test cluster's controllers",
    )?;
    processes.start_controller(ports)?;
    step(&format!("Restarted controller {leader}, which is catching up."));

    let jobs: Vec<JobId> =
        [array, long].into_iter().chain(acknowledged.iter().map(|it| it.job)).collect();
    demo.wait_for_jobs(&jobs).await?;
    let after = demo.only_task(long).await?;
    ensure!(
        after.attempt == before.attempt,
        "demo failed: the long-running job was restarted during the failover"
    );
    ensure!(
        demo.ticks(long).await? == TICKS as usize,
        "demo failed: the long-running job lost output during the failover"
    );
    let tasks = demo.check_witnesses(array, &acknowledged)?;
    demo.wait_for_member(leader).await?;
    step(&format!(
        "Checked: {} acknowledged submissions, {tasks} tasks: none lost, none run twice; longest acknowledgement gap {} ms.",
        jobs.len(),
        gap.as_millis()
    ));
    say!("\nDEMO PASSED");
    Ok(())
}

fn step(line: &str) {
    say!("• {line}");
}

#[derive(Clone)]
struct Demo {
    client: Client,
    /// Directory in which each demo task records every start. It shows what really ran, without relying on the controllers.
    witness: PathBuf,
}

/// A job submission that a controller acknowledged, with the time of the acknowledgement.
struct Acknowledged {
    job: JobId,
    name: String,
    at: Instant,
}

impl Demo {
    /// Builds a demo job's shell command, which first appends its attempt ID to a file so that the demo can count starts. Tasks
    /// can share the file, because such a short append is atomic.
    fn witness_script(&self, name: &str, then: &str) -> Vec<String> {
        let file = self.witness.join(name);
        let script = format!("echo $DRIGS_ATTEMPT_ID >> '{}'; {then}", file.display());
        vec![String::from("/bin/sh"), String::from("-c"), script]
    }

    fn array(&self) -> JobSpec {
        JobSpec {
            name: String::from("array"),
            command: self.witness_script("array", "sleep 0.2"),
            array: Some(Box::new(Array {
                indices: IndexSet::from_range(0, ARRAY_TASKS - 1),
                max_running: None,
            })),
            ..JobSpec::default()
        }
    }

    fn long_job(&self) -> JobSpec {
        let ticks = format!("for i in $(seq 1 {TICKS}); do echo tick $i; sleep 0.2; done");
        JobSpec {
            name: String::from("long"),
            command: self.witness_script("long", &ticks),
            request: Request {
                gpus: GpuRequest { count: 1, ..GpuRequest::default() },
                ..Request::default()
            },
            priority: 10,
            ..JobSpec::default()
        }
    }

    async fn submit(&self, key: &str, spec: JobSpec) -> anyhow::Result<JobId> {
        let request = SubmitRequest {
            spec,
            user: UserName::from("demo"),
            key: IdempotencyKey::new(format!("demo-{key}")),
            strict: false,
            dry_run: false,
            user_is_meant: false,
        };
        let submitted = self.client.submit(request).await?;
        submitted.job_id.context("a submission was acknowledged without a job ID")
    }

    async fn leader(&self) -> anyhow::Result<u64> {
        let deadline = Instant::now() + DEADLINE;
        loop {
            if let Ok(cluster) = self.client.cluster().await
                && let Some(leader) = cluster.leader
            {
                return Ok(leader);
            }
            ensure!(Instant::now() < deadline, "timed out waiting for a leader");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    async fn only_task(&self, job: JobId) -> anyhow::Result<TaskView> {
        let filter = TaskFilter::for_task(TaskId { job, index: 0 });
        let page = self.client.tasks(filter, Consistency::Linearizable).await?;
        page.tasks
            .into_iter()
            .next()
            .context("the controller listed no task for a job that the demo submitted")
    }

    /// Returns the number of lines that the demo's long-running job has printed so far.
    async fn ticks(&self, job: JobId) -> anyhow::Result<usize> {
        let request = LogRequest::new(TaskId { job, index: 0 });
        let mut stream = self.client.logs(request).await?;
        let mut text = Vec::new();
        while let Some(chunk) = stream.next().await {
            text.extend_from_slice(&chunk?.bytes);
        }
        Ok(String::from_utf8_lossy(&text).matches("tick ").count())
    }

    async fn wait_for_ticks(&self, job: JobId, wanted: usize) -> anyhow::Result<()> {
        let deadline = Instant::now() + DEADLINE;
        loop {
            match self.ticks(job).await {
                Ok(ticks) if ticks >= wanted => return Ok(()),
                Ok(_) | Err(_) if Instant::now() < deadline => {}
                Ok(ticks) => bail!(
                    "timed out waiting for more output from job {job}, which printed only {ticks} lines"
                ),
                Err(error) => return Err(error.context("cannot read the job's output")),
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    async fn wait_for_jobs(&self, jobs: &[JobId]) -> anyhow::Result<()> {
        let deadline = Instant::now() + DEADLINE;
        for job in jobs {
            loop {
                let reply = self.client.wait(vec![*job], Duration::from_secs(2)).await?;
                if reply.done {
                    let status = reply.jobs.first().map(|job| job.status);
                    ensure!(status == Some(TaskState::Completed), "job {job} ended as {status:?}");
                    break;
                }
                ensure!(Instant::now() < deadline, "timed out waiting for job {job}");
            }
        }
        Ok(())
    }

    async fn wait_for_member(&self, id: u64) -> anyhow::Result<()> {
        let deadline = Instant::now() + DEADLINE;
        loop {
            let cluster = self.client.cluster().await?;
            let member = cluster.members.iter().find(|member| member.id == id);
            if member.is_some_and(|member| member.has_caught_up(100)) {
                return Ok(());
            }
            ensure!(Instant::now() < deadline, "controller {id} did not catch up in time");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Verifies that every acknowledged task ran exactly once. Returns the number of tasks.
    fn check_witnesses(&self, array: JobId, acknowledged: &[Acknowledged]) -> anyhow::Result<u64> {
        let mut starts: BTreeMap<String, u32> = BTreeMap::new();
        let mut files: BTreeMap<String, u32> = BTreeMap::new();
        for entry in fs::read_dir(&self.witness)? {
            let entry = entry?;
            let text = fs::read_to_string(entry.path())?;
            files.insert(
                entry.file_name().to_string_lossy().into_owned(),
                text.lines().count() as u32,
            );
            for attempt in text.lines() {
                let task = attempt.rsplit_once('.').map_or(attempt, |(task, _)| task);
                *starts.entry(task.to_owned()).or_default() += 1;
            }
        }
        for (task, times) in &starts {
            ensure!(*times == 1, "task {task} was started {times} times");
        }
        let prefix = format!("{array}.");
        let array_tasks = starts.keys().filter(|task| task.starts_with(&prefix)).count();
        ensure!(
            array_tasks == ARRAY_TASKS as usize,
            "{array_tasks} tasks of the array ran, but the demo submitted {ARRAY_TASKS}"
        );
        for submission in acknowledged {
            let times = files.get(&submission.name).copied().unwrap_or(0);
            ensure!(times == 1, "job {} ran {times} times instead of once", submission.job);
        }
        let jobs = acknowledged.iter().map(|it| it.job).into_set();
        ensure!(
            jobs.len() == acknowledged.len(),
            "demo failed: two different submissions got the same job ID"
        );
        Ok(starts.len() as u64)
    }
}

/// Submits short jobs one after another until `stopped` is set.
async fn submit_until(
    demo: Demo,
    number: usize,
    stopped: watch::Receiver<bool>,
) -> anyhow::Result<Vec<Acknowledged>> {
    let mut acknowledged = Vec::new();
    while !*stopped.borrow() {
        let name = format!("client-{number}-{}", acknowledged.len());
        let spec = JobSpec {
            name: name.clone(),
            command: demo.witness_script(&name, "true"),
            ..JobSpec::default()
        };
        let job = demo.submit(&name, spec).await?;
        acknowledged.push(Acknowledged { job, name, at: Instant::now() });
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok(acknowledged)
}

/// Measures the failover outage: the longest time between `start` and `end` in which no submission was acknowledged, including
/// the time after the last one. Returns `None` if none was acknowledged after `start`.
fn longest_gap(
    start: Instant,
    end: Instant,
    acknowledged: impl Iterator<Item = Instant>,
) -> Option<Duration> {
    let mut times: Vec<Instant> = acknowledged.filter(|at| *at > start).collect();
    if times.is_empty() {
        return None;
    }
    times.extend([start, end]);
    times.sort();
    times.windows(2).map(|pair| pair[1] - pair[0]).max()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stall_counts_at_the_start_in_the_middle_and_at_the_end() {
        let origin = Instant::now();
        let at = |seconds: u64| origin + Duration::from_secs(seconds);
        let gap = |times: &[u64]| longest_gap(at(20), at(32), times.iter().copied().map(at));
        for times in [[1, 30, 31], [1, 31, 21], [1, 21, 22]] {
            assert_eq!(gap(&times), Some(Duration::from_secs(10)), "{times:?}");
        }
        assert_eq!(gap(&[1]), None);
    }
}
