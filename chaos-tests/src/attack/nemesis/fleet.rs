//! Worker faults: killed agents and shims, pauses, partitions, upgrades and cloned data directories.

use std::{fs, path::Path, time::Duration};

use anyhow::{Context as _, ensure};
use drigs::{
    model::{JobId, Millis, TaskState},
    rpc::api::TaskView,
};
use rand::RngExt as _;
use rustix::process::Signal;

use super::{
    Strike,
    network::both_ways,
    own::{Running, Wanted},
    process::wait_until_stopped,
};
use crate::attack::{
    cluster::launcher_words,
    hosts::Form,
    network::Effect,
    process::{describe, log_since, runs, send, with_words},
};

/// The `lost_after` of the job that `zombie-worker` moves to another worker.
const ZOMBIE_LOST_AFTER: Millis = Millis(4_000);

/// Time allowed for a cloned worker to be rejected.
const REFUSAL: Duration = Duration::from_secs(60);
/// Part of the error that a cloned worker prints.
const REFUSED: &str = "was copied from another";

/// Kills only the agent. Its jobs keep running, and the restarted agent adopts them.
pub async fn kill_agent(strike: &mut Strike<'_>) -> anyhow::Result<()> {
    let victim = strike.worker();
    let cluster = &strike.world.cluster;
    strike.begin(&format!("the agent of {}", strike.describe(victim)));
    cluster.attack(victim);
    let evidence = cluster.kill(victim).await?;
    strike.met(evidence);
    strike.wait().await;
    cluster.mend(victim)?;
    strike.healed();
    Ok(())
}

/// Kills the agent and all shims, which leaves the jobs unsupervised.
pub async fn kill_all(strike: &mut Strike<'_>) -> anyhow::Result<()> {
    let victim = strike.worker();
    let cluster = &strike.world.cluster;
    strike.begin(&format!("the agent and the shims of {}", strike.describe(victim)));
    cluster.attack(victim);
    let words = launcher_words(&cluster.data_dir(victim));
    let agent = cluster.kill(victim).await?;
    let shims = with_words(&[&words[0], &words[1]]);
    for (pid, _) in &shims {
        // The shim may have exited already.
        let _ = send(*pid, Signal::KILL);
    }
    strike.met(format!("{agent}, and {} of its launcher and shims", shims.len()));
    strike.wait().await;
    cluster.mend(victim)?;
    strike.healed();
    Ok(())
}

/// Suspends the agent for longer than its lease, then resumes it.
pub async fn stop(strike: &mut Strike<'_>) -> anyhow::Result<()> {
    let victim = strike.worker();
    let cluster = &strike.world.cluster;
    strike.begin(&strike.describe(victim));
    cluster.signal(victim, Signal::STOP)?;
    if wait_until_stopped(cluster.pid(victim)).await {
        strike.met(format!("pid {} is stopped", cluster.pid(victim).unwrap_or_default()));
        strike.wait().await;
    }
    cluster.signal(victim, Signal::CONT)?;
    strike.healed();
    Ok(())
}

/// Partitions a worker for long enough that some of its jobs must stop.
pub async fn partition(strike: &mut Strike<'_>) -> anyhow::Result<()> {
    let victim = strike.worker();
    let others = strike.all_but(&[victim]);
    let target = format!("{} | all others", strike.describe(victim));
    strike.disturb(&target, both_ways(&[victim], &others, None), Effect::Drop).await
}

/// Kills one shim. Its attempt must end exactly once, and the job's processes must exit.
pub async fn kill_shim(strike: &mut Strike<'_>) -> anyhow::Result<()> {
    let wanted = Wanted { millis: 300_000, tasks: 1, gpus: 0, lost_after: None };
    let job = strike.submit_own(wanted).await?;
    let running = strike.wait_until_runs(job, 0).await?;
    let Running { worker, attempt, shim, main } = running;
    strike.begin(&format!("the shim of {job}'s attempt {attempt} on {}", strike.describe(worker)));
    send(shim, Signal::KILL)?;
    strike.wait_until_gone(shim).await?;
    let took = strike.wait_until_gone(main).await?.as_millis();
    let is_over = |task: &TaskView| task.attempt > attempt || task.status == TaskState::Failed;
    let task = strike.wait_for_task(job, 0, "finished", is_over).await?;
    let next = if task.attempt > attempt { "a new attempt" } else { "no new attempt" };
    strike.met(format!(
        "shim {shim} is gone, and pid {main} of its job {took} ms later; {next} follows"
    ));
    strike.healed();
    strike.cancel_own(job).await
}

/// Disconnects a worker until its task is rescheduled elsewhere. The worker must have stopped the old attempt by then, and must
/// not restart it after reconnecting.
pub async fn zombie(strike: &mut Strike<'_>) -> anyhow::Result<()> {
    let lost_after = Some(ZOMBIE_LOST_AFTER);
    let wanted = Wanted { millis: 300_000, tasks: 2, gpus: 1, lost_after };
    let job = strike.submit_own(wanted).await?;
    let before = strike.wait_until_runs(job, 0).await?;
    let victim = before.worker;
    let world = strike.world;
    let cluster = &world.cluster;
    let by_network = world.hosts.form == Form::Namespaces && strike.dice.random_bool(0.5);
    let how = if by_network { "cut off" } else { "stopped" };
    strike.begin(&format!("{} is {how} until {job} runs elsewhere", strike.describe(victim)));
    let disturbance = if by_network {
        let others = strike.all_but(&[victim]);
        Some(strike.lay(&both_ways(&[victim], &others, None), &Effect::Drop))
    } else {
        cluster.signal(victim, Signal::STOP)?;
        None
    };
    let given = given_to_another(strike, job, &before).await;
    // Reconnect the worker even if the check failed.
    drop(disturbance);
    cluster.signal(victim, Signal::CONT)?;
    if given.is_err() {
        strike.cancel_own(job).await?;
    }
    let after = given?;
    strike.met(format!(
        "attempt {} on {} was gone when attempt {} ran on {}",
        before.attempt,
        strike.describe(victim),
        after.attempt,
        strike.describe(after.worker)
    ));
    strike.wait().await;
    strike.healed();
    let own = format!("{}.0.{}", job.0, before.attempt);
    strike.wait_until_settled(victim, &own).await?;
    strike.cancel_own(job).await
}

/// Waits until the first task of `job` runs elsewhere; by then its earlier attempt must be gone.
async fn given_to_another(
    strike: &Strike<'_>,
    job: JobId,
    before: &Running,
) -> anyhow::Result<Running> {
    let is_next = |task: &TaskView| {
        task.attempt > before.attempt
            && matches!(task.status, TaskState::Scheduled | TaskState::Running)
    };
    let task = strike.wait_for_task(job, 0, "rescheduled", is_next).await?;
    ensure!(
        !runs(before.main),
        "{job} was placed again ({task:?}) while pid {} of its attempt {} was still alive",
        before.main,
        before.attempt
    );
    let after = strike.wait_until_runs(job, 0).await?;
    ensure!(
        after.worker != before.worker,
        "the new attempt runs on the disconnected worker: {after:?}"
    );
    Ok(after)
}

/// Restarts a worker with the other executable while its jobs keep running.
pub async fn upgrade(strike: &mut Strike<'_>) -> anyhow::Result<()> {
    let victim = strike.worker();
    strike.swap_build(victim).await
}

/// Starts a second worker from a copy of a running worker's data directory. The copy must be rejected.
pub async fn clone(strike: &mut Strike<'_>) -> anyhow::Result<()> {
    let original = strike.worker();
    let elsewhere = strike.worker();
    let world = strike.world;
    strike.begin(&format!("a copy of {}", strike.describe(original)));
    let copy = world.cluster.places.dir.join("workers").join(format!("copy-{}", strike.fault));
    copy_files(&world.cluster.data_dir(original), &copy)?;
    let mut program = world.cluster.program(original);
    let original_dir = world.cluster.data_dir(original).display().to_string();
    for argument in program.arguments.iter_mut().filter(|argument| **argument == original_dir) {
        *argument = copy.display().to_string();
    }
    program.name = format!("copy-{}", strike.fault);
    program.log = world.cluster.places.dir.join("logs").join(format!("{}.log", program.name));
    let mut process = world.hosts.on(elsewhere, || program.start())?;
    let ended = process.wait(REFUSAL).await;
    let said = log_since(&program.log, 0);
    if let (Ok(status), Some(line)) = (&ended, said.lines().find(|line| line.contains(REFUSED))) {
        strike.met(format!("{}: {line}", describe(*status)));
    }
    drop(process);
    fs::remove_dir_all(&copy).with_context(|| format!("cannot remove {}", copy.display()))?;
    strike.healed();
    ensure!(said.contains(REFUSED), "a copy of a worker was not refused: {said}");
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
