//! Controller process faults: kills, pauses, restarts and upgrades.

use std::time::{Duration, Instant};

use anyhow::ensure;
use drigs::{model::TaskState, rpc::api::TaskView};
use rand::RngExt as _;
use rustix::process::Signal;

use super::{Role, Strike, own::Wanted};
use crate::attack::{
    cluster::END,
    hosts::Host,
    process::{describe, state},
};

/// Milliseconds by which the probe job outlasts an outage.
const OUTAGE_MORE: u64 = 10_000;
/// Time allowed for SIGSTOP to take effect.
const STOP: Duration = Duration::from_secs(20);

pub async fn kill(strike: &mut Strike<'_>, role: Role) -> anyhow::Result<()> {
    let victim = strike.find(role).await?;
    let cluster = &strike.world.cluster;
    strike.begin(&strike.named(role, victim));
    cluster.attack(victim);
    let evidence = cluster.kill(victim).await?;
    strike.met(evidence);
    strike.wait().await;
    cluster.mend(victim)?;
    strike.healed();
    Ok(())
}

/// Kills all controllers at once, which loses the quorum.
pub async fn kill_all(strike: &mut Strike<'_>) -> anyhow::Result<()> {
    let cluster = &strike.world.cluster;
    strike.begin("all controllers");
    let all: Vec<Host> = cluster.controllers().collect();
    for host in &all {
        cluster.attack(*host);
        cluster.signal(*host, Signal::KILL)?;
    }
    let mut gone = Vec::new();
    for host in &all {
        let pid = cluster.pid(*host);
        cluster.wait_for_end(*host, END).await?;
        gone.extend(pid.map(|pid| format!("pid {pid} is gone")));
    }
    strike.met(gone.join(", "));
    strike.wait().await;
    for host in all {
        cluster.mend(host)?;
    }
    strike.healed();
    Ok(())
}

/// Keeps all controllers down for a long time. A probe job without `lost_after` must run through the outage as the same attempt,
/// so worker faults are suspended meanwhile.
pub async fn outage(strike: &mut Strike<'_>) -> anyhow::Result<()> {
    let workers = strike.world.fleet.lock().await;
    let millis = u64::try_from(strike.hold.as_millis())? + OUTAGE_MORE;
    let tasks = 3;
    let job = strike.submit_own(Wanted { millis, tasks, gpus: 0, lost_after: None }).await?;
    let mut mains = Vec::new();
    for index in 0..tasks {
        mains.push(strike.wait_until_runs(job, index).await?);
    }
    kill_all(strike).await?;
    for (index, before) in (0..).zip(mains) {
        let is_over = |task: &TaskView| task.status.is_final() || task.attempt > before.attempt;
        let task = strike.wait_for_task(job, index, "finished", is_over).await?;
        ensure!(
            task.status == TaskState::Completed && task.attempt == before.attempt,
            "a running task did not survive the outage: {task:?}"
        );
    }
    drop(workers);
    Ok(())
}

/// Restarts a controller gracefully with SIGTERM.
pub async fn restart(strike: &mut Strike<'_>) -> anyhow::Result<()> {
    let role = if strike.dice.random_bool(0.6) { Role::Leader } else { Role::Follower };
    let victim = strike.find(role).await?;
    strike.begin(&strike.named(role, victim));
    let told = strike.restart(victim).await?;
    strike.met(told);
    strike.healed();
    Ok(())
}

/// Restarts a controller gracefully with the other executable.
pub async fn upgrade(strike: &mut Strike<'_>) -> anyhow::Result<()> {
    let role = if strike.dice.random_bool(0.5) { Role::Leader } else { Role::Follower };
    let victim = strike.find(role).await?;
    strike.swap_build(victim).await
}

impl Strike<'_> {
    /// Sends SIGTERM, requires a clean exit, and restarts the process. Returns a description of the exit.
    async fn restart(&self, victim: Host) -> anyhow::Result<String> {
        let cluster = &self.world.cluster;
        cluster.attack(victim);
        let asked = Instant::now();
        cluster.signal(victim, Signal::TERM)?;
        let ended = cluster.wait_for_end(victim, END).await?;
        let took = asked.elapsed().as_millis();
        let told = ended
            .map_or_else(String::new, |status| format!("{} after {took} ms", describe(status)));
        cluster.mend(victim)?;
        let in_order = ended.is_some_and(|status| status.success());
        ensure!(in_order, "{} did not shut down cleanly: {told}", self.describe(victim));
        Ok(told)
    }

    pub async fn swap_build(&self, victim: Host) -> anyhow::Result<()> {
        let cluster = &self.world.cluster;
        let is_other = cluster.swap_build(victim);
        let build = if is_other { "the other build" } else { "the first build" };
        self.begin(&format!("{} switches to {build}", self.describe(victim)));
        let told = self.restart(victim).await?;
        let pid = cluster.pid(victim).unwrap_or_default();
        self.met(format!("{told}; pid {pid} is {}", program_of(pid)));
        self.healed();
        Ok(())
    }
}

/// Returns the path of a process's executable.
fn program_of(pid: u32) -> String {
    let link = std::fs::read_link(format!("/proc/{pid}/exe"));
    link.map_or_else(|error| error.to_string(), |path| path.display().to_string())
}

pub async fn stop(strike: &mut Strike<'_>, role: Role) -> anyhow::Result<()> {
    let victim = strike.find(role).await?;
    let cluster = &strike.world.cluster;
    strike.begin(&strike.named(role, victim));
    cluster.signal(victim, Signal::STOP)?;
    let stopped = wait_until_stopped(cluster.pid(victim)).await;
    if stopped {
        strike.met(format!("pid {} is stopped", cluster.pid(victim).unwrap_or_default()));
        strike.wait().await;
    }
    cluster.signal(victim, Signal::CONT)?;
    strike.healed();
    Ok(())
}

pub async fn wait_until_stopped(pid: Option<u32>) -> bool {
    let deadline = Instant::now() + STOP;
    while Instant::now() < deadline {
        if pid.and_then(state) == Some('T') {
            return true;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    false
}
