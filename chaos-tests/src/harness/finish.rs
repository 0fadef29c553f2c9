//! Finishes a run: heals all faults, waits for the jobs, and saves the final state.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{BufWriter, Write as _},
    path::Path,
    sync::atomic::Ordering,
    time::{Duration, Instant},
};

use anyhow::{Context as _, bail, ensure};
use drigs_client::{
    api::{Api as _, Consistency, JobFilter, TaskCountsView},
    rpc::client::Client,
};
use drigs_controller::raft::offline;
use rustix::process::Signal;

use super::{
    clients,
    cluster::{Cluster, EXIT_TIMEOUT},
    hosts::Host,
    process::{describe, find_by_args},
    world::World,
};
use crate::history::{BlobRecord, Committed, End, HistoryEvent, JobSeen, Replica};

/// Time allowed for the processes of finished jobs to exit.
const JOB_EXIT_TIMEOUT: Duration = Duration::from_secs(15);
const CONVERGE_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const PAGE: u32 = 10_000;

/// # Errors
/// Fails if the cluster does not recover in time.
pub async fn heal(world: &World) -> anyhow::Result<()> {
    let cluster = &world.cluster;
    world.recover(cluster.controllers().chain(cluster.workers()))?;
    world.wait_until_healthy().await?;
    world.journal.record(HistoryEvent::AllHealed);
    Ok(())
}

/// Waits until every job has finished, without cancelling any.
///
/// # Errors
/// Fails if a job is unfinished after `timeout`.
pub async fn wait_for_jobs(api: &Client, timeout: Duration) -> anyhow::Result<()> {
    let deadline = Instant::now() + timeout;
    loop {
        let unfinished = JobFilter { limit: 5, ..JobFilter::default() };
        let page = api.jobs(unfinished, Consistency::Linearizable).await;
        let left = match page {
            Ok(page) if page.jobs.is_empty() => return Ok(()),
            Ok(page) => {
                let shown = page.jobs.iter().map(|job| format!("{} {:?}", job.job_id, job.status));
                shown.collect::<Vec<_>>().join(", ")
            }
            Err(error) => error.to_string(),
        };
        ensure!(Instant::now() < deadline, "jobs are still unfinished after {timeout:?}: {left}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Reads the cluster's final state.
///
/// # Errors
/// Fails if the replicas are unreachable or do not converge.
pub async fn collect(world: &World, blobs: Option<BlobRecord>) -> anyhow::Result<End> {
    let jobs = all_jobs(&world.api).await?;
    let left_over = left_over(&world.cluster.paths.dir).await;
    let replicas = wait_for_convergence(world).await?;
    Ok(End { replicas, jobs, left_over, blobs })
}

/// # Errors
/// Fails if the cluster does not answer.
pub async fn all_jobs(api: &Client) -> anyhow::Result<Vec<JobSeen>> {
    let mut filter = JobFilter { finished: true, limit: PAGE, ..JobFilter::default() };
    let mut jobs = Vec::new();
    loop {
        let page = api.jobs(filter.clone(), Consistency::Linearizable).await?;
        jobs.extend(page.jobs.iter().map(|job| JobSeen {
            job: job.job_id.0,
            name: job.name.clone(),
            held: job.reason == Some(drigs_core::model::WaitReason::Held),
            tasks: clients::tasks(&TaskCountsView { ..job.tasks }),
        }));
        match page.next {
            Some(next) => filter.before = Some(next),
            None => return Ok(jobs),
        }
    }
}

/// Returns the job processes that are still alive after all jobs have finished. `dir` is the directory in which they record.
pub async fn left_over(dir: &Path) -> Vec<String> {
    let dir = dir.display().to_string();
    let deadline = Instant::now() + JOB_EXIT_TIMEOUT;
    loop {
        let alive = find_by_args(&["witness", &dir]);
        if alive.is_empty() || Instant::now() > deadline {
            return alive.into_iter().map(|(pid, line)| format!("{pid} {line}")).collect();
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until all replicas have the same applied index. The checkers compare their hashes.
async fn wait_for_convergence(world: &World) -> anyhow::Result<BTreeMap<u64, Replica>> {
    let deadline = Instant::now() + CONVERGE_TIMEOUT;
    loop {
        let mut replicas = BTreeMap::new();
        for host in world.cluster.controllers() {
            let Some(view) = world.view(host).await else { continue };
            world.record_health(&view);
            let own = view.members.iter().find(|member| member.id == view.answered_by);
            let Some(own) = own else { continue };
            let applied = own.applied.unwrap_or_default();
            let hash = own.state_hash.clone().unwrap_or_default();
            replicas.insert(view.answered_by, Replica { applied, hash });
        }
        let mut indexes = replicas.values().map(|replica| replica.applied);
        let first = indexes.next();
        let all_replied = replicas.len() == usize::from(world.cluster.config.controllers);
        if all_replied && indexes.all(|index| Some(index) == first) {
            return Ok(replicas);
        }
        if Instant::now() > deadline {
            bail!("the replicas did not reach the same applied index: {replicas:?}");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Shuts down all processes, workers first so that they can notify the controllers.
///
/// # Errors
/// Fails if a process does not exit cleanly in time.
pub async fn stop(world: &World) -> anyhow::Result<()> {
    let cluster = &world.cluster;
    world.progress.closing.store(true, Ordering::Relaxed);
    for host in cluster.workers().chain(cluster.controllers()) {
        cluster.expect_exit(host);
    }
    for host in cluster.workers().chain(cluster.controllers()) {
        cluster.signal(host, Signal::TERM)?;
        let ended = cluster.wait_for_exit(host, EXIT_TIMEOUT).await?;
        if let Some(status) = ended.filter(|status| !status.success()) {
            bail!("{host:?} did not shut down cleanly: {}", describe(status));
        }
    }
    cluster.stop_jobs()?;
    cluster.stopped.store(true, Ordering::Relaxed);
    Ok(())
}

/// Exports the Raft log of every controller.
///
/// # Errors
/// Fails if a log cannot be read.
pub fn write_logs(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.controllers().try_for_each(|host| write_log(cluster, host))
}

/// Exports the committed entries of a stopped controller to `log-N.jsonl`.
///
/// # Errors
/// Fails if the log cannot be read.
pub fn write_log(cluster: &Cluster, host: Host) -> anyhow::Result<()> {
    export_log(&cluster.data_dir(host), &cluster.paths.dir, cluster.id(host), u64::MAX)
}

/// Exports the committed entries in `data_dir`, up to the index `last`, to `log-ID.jsonl` in `dir`.
///
/// # Errors
/// Fails if the log cannot be read.
pub fn export_log(data_dir: &Path, dir: &Path, id: u64, last: u64) -> anyhow::Result<()> {
    let path = dir.join(format!("log-{id}.jsonl"));
    let file = File::create(&path).with_context(|| format!("cannot write {}", path.display()))?;
    let mut file = BufWriter::new(file);
    let read = offline::read_log(data_dir, |entry| {
        if entry.index > last {
            return Ok(());
        }
        let payload = serde_json::to_value(&entry.batch)?;
        let committed = Committed { index: entry.index, term: entry.term, payload };
        serde_json::to_writer(&mut file, &committed)?;
        Ok(file.write_all(b"\n")?)
    });
    read.with_context(|| format!("cannot read the log of controller {id}"))?;
    file.flush().with_context(|| format!("cannot write {}", path.display()))
}

/// # Errors
/// Fails if `end.json` cannot be written.
pub fn write_end(dir: &Path, end: &End) -> anyhow::Result<()> {
    let path = dir.join("end.json");
    std::fs::write(&path, serde_json::to_vec_pretty(end)?)
        .with_context(|| format!("cannot write {}", path.display()))
}
