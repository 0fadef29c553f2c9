//! Controller process faults: kills, pauses, restarts and upgrades.

use std::time::{Duration, Instant};

use anyhow::ensure;
use drigs_client::api::TaskView;
use drigs_core::model::TaskState;
use rand::RngExt as _;
use rustix::process::Signal;

use super::{
    injection::{Injection, Role},
    probe::{self, ProbeJob},
};
use crate::harness::{
    cluster::EXIT_TIMEOUT,
    hosts::Host,
    process::{describe, state},
};

/// Milliseconds by which the probe job outlasts an outage.
const OUTAGE_MARGIN_MS: u64 = 10_000;
/// Time allowed for SIGSTOP to take effect.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

pub async fn kill(injection: &mut Injection<'_>, role: Role) -> anyhow::Result<()> {
    let victim = injection.find(role).await?;
    let cluster = &injection.world.cluster;
    injection.begin(&injection.describe_with_role(role, victim));
    cluster.expect_exit(victim);
    let evidence = cluster.kill(victim).await?;
    injection.observed(evidence);
    injection.wait().await;
    cluster.recover(victim)?;
    injection.healed();
    Ok(())
}

/// Kills all controllers at once, which loses the quorum.
pub async fn kill_all(injection: &mut Injection<'_>) -> anyhow::Result<()> {
    let cluster = &injection.world.cluster;
    injection.begin("all controllers");
    let all: Vec<Host> = cluster.controllers().collect();
    for host in &all {
        cluster.expect_exit(*host);
        cluster.signal(*host, Signal::KILL)?;
    }
    let mut gone = Vec::new();
    for host in &all {
        let pid = cluster.pid(*host);
        cluster.wait_for_exit(*host, EXIT_TIMEOUT).await?;
        gone.extend(pid.map(|pid| format!("pid {pid} is gone")));
    }
    injection.observed(gone.join(", "));
    injection.wait().await;
    for host in all {
        cluster.recover(host)?;
    }
    injection.healed();
    Ok(())
}

/// Keeps all controllers down for a long time. A probe job without `lost_after` must run through the outage as the same attempt,
/// so worker faults are suspended meanwhile.
pub async fn outage(injection: &mut Injection<'_>) -> anyhow::Result<()> {
    let workers = injection.world.worker_faults.lock().await;
    let millis = u64::try_from(injection.duration.as_millis())? + OUTAGE_MARGIN_MS;
    let tasks = 3;
    let job = probe::submit_probe(injection, ProbeJob { millis, tasks, gpus: 0, lost_after: None })
        .await?;
    let mut attempts = Vec::new();
    for index in 0..tasks {
        attempts.push(probe::wait_until_running(injection, job, index).await?);
    }
    kill_all(injection).await?;
    for (index, before) in (0..).zip(attempts) {
        let is_finished = |task: &TaskView| task.status.is_final() || task.attempt > before.attempt;
        let task = probe::wait_for_task(injection, job, index, "finished", is_finished).await?;
        ensure!(
            task.status == TaskState::Completed && task.attempt == before.attempt,
            "a running task did not survive the outage: {task:?}"
        );
    }
    drop(workers);
    Ok(())
}

/// Restarts a controller gracefully with SIGTERM.
pub async fn restart(injection: &mut Injection<'_>) -> anyhow::Result<()> {
    let role = if injection.rng.random_bool(0.6) { Role::Leader } else { Role::Follower };
    let victim = injection.find(role).await?;
    injection.begin(&injection.describe_with_role(role, victim));
    let description = restart_gracefully(injection, victim).await?;
    injection.observed(description);
    injection.healed();
    Ok(())
}

/// Restarts a controller gracefully with the other executable.
pub async fn upgrade(injection: &mut Injection<'_>) -> anyhow::Result<()> {
    let role = if injection.rng.random_bool(0.5) { Role::Leader } else { Role::Follower };
    let victim = injection.find(role).await?;
    swap_build(injection, victim).await
}

/// Sends SIGTERM, requires a clean exit, and restarts the process. Returns a description of the exit.
async fn restart_gracefully(injection: &Injection<'_>, victim: Host) -> anyhow::Result<String> {
    let cluster = &injection.world.cluster;
    cluster.expect_exit(victim);
    let signalled_at = Instant::now();
    cluster.signal(victim, Signal::TERM)?;
    let ended = cluster.wait_for_exit(victim, EXIT_TIMEOUT).await?;
    let took = signalled_at.elapsed().as_millis();
    let description =
        ended.map_or_else(String::new, |status| format!("{} after {took} ms", describe(status)));
    cluster.recover(victim)?;
    let is_clean = ended.is_some_and(|status| status.success());
    ensure!(is_clean, "{} did not shut down cleanly: {description}", injection.describe(victim));
    Ok(description)
}

pub async fn swap_build(injection: &Injection<'_>, victim: Host) -> anyhow::Result<()> {
    let cluster = &injection.world.cluster;
    let is_other = cluster.swap_build(victim);
    let build = if is_other { "the other build" } else { "the first build" };
    injection.begin(&format!("{} switches to {build}", injection.describe(victim)));
    let description = restart_gracefully(injection, victim).await?;
    let pid = cluster.pid(victim).unwrap_or_default();
    injection.observed(format!("{description}; pid {pid} is {}", program_of(pid)));
    injection.healed();
    Ok(())
}

/// Returns the path of a process's executable.
fn program_of(pid: u32) -> String {
    let link = std::fs::read_link(format!("/proc/{pid}/exe"));
    link.map_or_else(|error| error.to_string(), |path| path.display().to_string())
}

pub async fn stop(injection: &mut Injection<'_>, role: Role) -> anyhow::Result<()> {
    let victim = injection.find(role).await?;
    let cluster = &injection.world.cluster;
    injection.begin(&injection.describe_with_role(role, victim));
    cluster.signal(victim, Signal::STOP)?;
    let stopped = wait_until_stopped(cluster.pid(victim)).await;
    if stopped {
        injection.observed(format!("pid {} is stopped", cluster.pid(victim).unwrap_or_default()));
        injection.wait().await;
    }
    cluster.signal(victim, Signal::CONT)?;
    injection.healed();
    Ok(())
}

pub async fn wait_until_stopped(pid: Option<u32>) -> bool {
    let deadline = Instant::now() + STOP_TIMEOUT;
    while Instant::now() < deadline {
        if pid.and_then(state) == Some('T') {
            return true;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    false
}
