//! Worker faults: killed agents and shims, pauses, partitions, upgrades and cloned data directories.

use std::{fs, path::Path, time::Duration};

use anyhow::{Context as _, ensure};
use drigs_client::api::TaskView;
use drigs_core::model::{JobId, Millis, TaskState};
use rand::RngExt as _;
use rustix::process::Signal;

use super::{
    injection::Injection,
    network::{self, both_ways},
    probe::{self, ProbeJob, Running},
    process::{self, wait_until_stopped},
};
use crate::harness::{
    cluster::launcher_args,
    hosts::NetworkMode,
    network::Effect,
    process::{describe, find_by_args, is_running, log_since, send},
};

/// The `lost_after` of the job that `zombie-worker` moves to another worker.
const ZOMBIE_LOST_AFTER: Millis = Millis(4_000);

/// Time allowed for a cloned worker to be rejected.
const CLONE_TIMEOUT: Duration = Duration::from_secs(60);
/// Part of the error that a cloned worker prints.
const CLONE_ERROR: &str = "was copied from another";

/// Kills only the agent. Its jobs keep running, and the restarted agent adopts them.
pub async fn kill_agent(injection: &mut Injection<'_>) -> anyhow::Result<()> {
    let victim = injection.worker();
    let cluster = &injection.world.cluster;
    injection.begin(&format!("the agent of {}", injection.describe(victim)));
    cluster.expect_exit(victim);
    let evidence = cluster.kill(victim).await?;
    injection.observed(evidence);
    injection.wait().await;
    cluster.recover(victim)?;
    injection.healed();
    Ok(())
}

/// Kills the agent and all shims, which leaves the jobs unsupervised.
pub async fn kill_all(injection: &mut Injection<'_>) -> anyhow::Result<()> {
    let victim = injection.worker();
    let cluster = &injection.world.cluster;
    injection.begin(&format!("the agent and the shims of {}", injection.describe(victim)));
    cluster.expect_exit(victim);
    let words = launcher_args(&cluster.data_dir(victim));
    let agent = cluster.kill(victim).await?;
    let shims = find_by_args(&[&words[0], &words[1]]);
    for (pid, _) in &shims {
        // The shim may have exited already.
        let _ = send(*pid, Signal::KILL);
    }
    injection.observed(format!("{agent}, and {} of its launcher and shims", shims.len()));
    injection.wait().await;
    cluster.recover(victim)?;
    injection.healed();
    Ok(())
}

/// Suspends the agent for longer than its lease, then resumes it.
pub async fn stop(injection: &mut Injection<'_>) -> anyhow::Result<()> {
    let victim = injection.worker();
    let cluster = &injection.world.cluster;
    injection.begin(&injection.describe(victim));
    cluster.signal(victim, Signal::STOP)?;
    if wait_until_stopped(cluster.pid(victim)).await {
        injection.observed(format!("pid {} is stopped", cluster.pid(victim).unwrap_or_default()));
        injection.wait().await;
    }
    cluster.signal(victim, Signal::CONT)?;
    injection.healed();
    Ok(())
}

/// Partitions a worker for long enough that some of its jobs must stop.
pub async fn partition(injection: &mut Injection<'_>) -> anyhow::Result<()> {
    let victim = injection.worker();
    let others = network::all_but(injection, &[victim]);
    let target = format!("{} | all others", injection.describe(victim));
    network::inject_network_fault(
        injection,
        &target,
        both_ways(&[victim], &others, None),
        Effect::Drop,
    )
    .await
}

/// Kills one shim. Its attempt must end exactly once, and the job's processes must exit.
pub async fn kill_shim(injection: &mut Injection<'_>) -> anyhow::Result<()> {
    let probe = ProbeJob { millis: 300_000, tasks: 1, gpus: 0, lost_after: None };
    let job = probe::submit_probe(injection, probe).await?;
    let running = probe::wait_until_running(injection, job, 0).await?;
    let Running { worker, attempt, shim, main } = running;
    injection
        .begin(&format!("the shim of {job}'s attempt {attempt} on {}", injection.describe(worker)));
    send(shim, Signal::KILL)?;
    probe::wait_until_gone(shim).await?;
    let took = probe::wait_until_gone(main).await?.as_millis();
    let is_finished = |task: &TaskView| task.attempt > attempt || task.status == TaskState::Failed;
    let task = probe::wait_for_task(injection, job, 0, "finished", is_finished).await?;
    let next = if task.attempt > attempt { "a new attempt" } else { "no new attempt" };
    injection.observed(format!(
        "shim {shim} is gone, and pid {main} of its job {took} ms later; {next} follows"
    ));
    injection.healed();
    probe::cancel_probe(injection, job).await
}

/// Disconnects a worker until its task is rescheduled elsewhere. The worker must have stopped the old attempt by then, and must
/// not restart it after reconnecting.
pub async fn zombie(injection: &mut Injection<'_>) -> anyhow::Result<()> {
    let lost_after = Some(ZOMBIE_LOST_AFTER);
    let probe = ProbeJob { millis: 300_000, tasks: 2, gpus: 1, lost_after };
    let job = probe::submit_probe(injection, probe).await?;
    let before = probe::wait_until_running(injection, job, 0).await?;
    let victim = before.worker;
    let world = injection.world;
    let cluster = &world.cluster;
    let by_network = world.hosts.mode == NetworkMode::Namespaces && injection.rng.random_bool(0.5);
    let how = if by_network { "cut off" } else { "stopped" };
    injection.begin(&format!("{} is {how} until {job} runs elsewhere", injection.describe(victim)));
    let rules = if by_network {
        let others = network::all_but(injection, &[victim]);
        Some(network::add_rules(injection, &both_ways(&[victim], &others, None), &Effect::Drop))
    } else {
        cluster.signal(victim, Signal::STOP)?;
        None
    };
    let rescheduled = wait_for_reschedule(injection, job, &before).await;
    // Reconnect the worker even if the check failed.
    drop(rules);
    cluster.signal(victim, Signal::CONT)?;
    if rescheduled.is_err() {
        probe::cancel_probe(injection, job).await?;
    }
    let after = rescheduled?;
    injection.observed(format!(
        "attempt {} on {} was gone when attempt {} ran on {}",
        before.attempt,
        injection.describe(victim),
        after.attempt,
        injection.describe(after.worker)
    ));
    injection.wait().await;
    injection.healed();
    let attempt = format!("{}.0.{}", job.0, before.attempt);
    probe::wait_until_archived(injection, victim, &attempt).await?;
    probe::cancel_probe(injection, job).await
}

/// Waits until the first task of `job` runs elsewhere; by then its earlier attempt must be gone.
async fn wait_for_reschedule(
    injection: &Injection<'_>,
    job: JobId,
    before: &Running,
) -> anyhow::Result<Running> {
    let is_next = |task: &TaskView| {
        task.attempt > before.attempt
            && matches!(task.status, TaskState::Scheduled | TaskState::Running)
    };
    let task = probe::wait_for_task(injection, job, 0, "rescheduled", is_next).await?;
    ensure!(
        !is_running(before.main),
        "{job} was placed again ({task:?}) while pid {} of its attempt {} was still alive",
        before.main,
        before.attempt
    );
    let after = probe::wait_until_running(injection, job, 0).await?;
    ensure!(
        after.worker != before.worker,
        "the new attempt runs on the disconnected worker: {after:?}"
    );
    Ok(after)
}

/// Restarts a worker with the other executable while its jobs keep running.
pub async fn upgrade(injection: &mut Injection<'_>) -> anyhow::Result<()> {
    let victim = injection.worker();
    process::swap_build(injection, victim).await
}

/// Starts a second worker from a copy of a running worker's data directory. The copy must be rejected.
pub async fn clone(injection: &mut Injection<'_>) -> anyhow::Result<()> {
    let original = injection.worker();
    let elsewhere = injection.worker();
    let world = injection.world;
    injection.begin(&format!("a copy of {}", injection.describe(original)));
    let copy = world.cluster.paths.dir.join("workers").join(format!("copy-{}", injection.fault));
    copy_files(&world.cluster.data_dir(original), &copy)?;
    let mut program = world.cluster.program(original);
    let original_dir = world.cluster.data_dir(original).display().to_string();
    for argument in program.arguments.iter_mut().filter(|argument| **argument == original_dir) {
        *argument = copy.display().to_string();
    }
    program.name = format!("copy-{}", injection.fault);
    program.log = world.cluster.paths.dir.join("logs").join(format!("{}.log", program.name));
    let mut process = world.hosts.on(elsewhere, || program.start())?;
    let ended = process.wait(CLONE_TIMEOUT).await;
    let printed = log_since(&program.log, 0);
    if let (Ok(status), Some(line)) =
        (&ended, printed.lines().find(|line| line.contains(CLONE_ERROR)))
    {
        injection.observed(format!("{}: {line}", describe(*status)));
    }
    drop(process);
    fs::remove_dir_all(&copy).with_context(|| format!("cannot remove {}", copy.display()))?;
    injection.healed();
    ensure!(printed.contains(CLONE_ERROR), "a copy of a worker was not refused: {printed}");
    ended.map(drop)
}

/// Copies regular files and directories, skipping sockets and files that vanish during the copy.
fn copy_files(from: &Path, to: &Path) -> anyhow::Result<()> {
    fs::create_dir_all(to).with_context(|| format!("cannot create {}", to.display()))?;
    let Ok(entries) = fs::read_dir(from) else { return Ok(()) };
    for entry in entries {
        let entry = entry?;
        let target = to.join(entry.file_name());
        match entry.file_type() {
            Ok(kind) if kind.is_dir() => copy_files(&entry.path(), &target)?,
            Ok(kind) if kind.is_file() => {
                // The file may have been deleted.
                let _ = fs::copy(entry.path(), target);
            }
            Ok(_) | Err(_) => {}
        }
    }
    Ok(())
}
