//! Full, slow and failing disks.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use rand::RngExt as _;
use rustix::io::Errno;

use super::injection::{Injection, Role};
use crate::harness::{
    hosts::Host,
    inject::{Call, Failure},
    process::{describe, log_since},
    tmpfs,
};

/// Time allowed for a controller to hit a disk fault. It writes continuously under load.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(45);
const FILL_EVERY: Duration = Duration::from_millis(250);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The controller's log messages for the disk errors that it may survive: a failed snapshot, and a failed write of a blob chunk.
const SURVIVABLE: [&str; 2] = ["no snapshot was taken", "chunk storage I/O failed"];

/// Its log message when it repeats a write that found the disk full.
const RESERVE_USED: &str = "using the controller's reserve";

/// Fills the tmpfs of one controller. The controller must use its reserve. If that runs out, it must exit, and recover once there is
/// space again.
pub async fn full(injection: &mut Injection<'_>) -> anyhow::Result<()> {
    let victim = tmpfs::HOST;
    let cluster = &injection.world.cluster;
    let leads = injection.world.leader().await? == victim;
    let role = if leads { Role::Leader } else { Role::Follower };
    injection.begin(&format!("the disk of {}", injection.describe_with_role(role, victim)));
    cluster.expect_exit(victim);
    let log = cluster.log(victim);
    let before = std::fs::metadata(&log).map_or(0, |file| file.len());
    let disk = cluster.data_dir(victim);
    let deadline = Instant::now() + DETECTION_TIMEOUT;
    // Keep filling: the controller frees space when it deletes an old snapshot.
    let ended = loop {
        tmpfs::fill(&disk, 0)?;
        match cluster.wait_for_exit(victim, FILL_EVERY).await {
            Err(_) if Instant::now() < deadline => {}
            ended => break ended,
        }
    };
    if let Ok(Some(status)) = &ended {
        let printed = log_since(&log, before);
        let last = printed.lines().last().unwrap_or_default();
        injection.observed(format!("{}: {last}", describe(*status)));
        injection.wait().await;
    }
    let survived = ended.is_err() && log_since(&log, before).contains(RESERVE_USED);
    if survived {
        injection.observed(String::from("the controller used its reserve"));
    }
    tmpfs::free(&disk)?;
    cluster.recover(victim)?;
    injection.healed();
    if survived { Ok(()) } else { ended.map(drop) }
}

/// Delays a controller's writes and syncs through the preload library.
pub async fn slow(injection: &mut Injection<'_>) -> anyhow::Result<()> {
    let millis = injection.rng.random_range(20..=200);
    let victim = pick_controller(injection, &format!("{millis} ms delay")).await?;
    let injector = injection.world.cluster.injector(victim)?;
    let before = injector.counters()?.slowed;
    injector.slow(millis * 1000)?;
    injection.wait().await;
    injector.heal_disk()?;
    let slowed = injector.counters()?.slowed - before;
    if slowed > 0 {
        injection.observed(format!("{slowed} writes and syncs were slowed"));
    }
    injection.healed();
    Ok(())
}

/// Fails one or all of a controller's writes or syncs. The controller must exit, because its data may not be durable. It may
/// continue only if the single failed call belonged to a snapshot or an unacknowledged blob chunk, on which nothing depends, or was a
/// write that it repeated with space from its reserve.
pub async fn failing(injection: &mut Injection<'_>) -> anyhow::Result<()> {
    let call = injection.one_of(vec![Call::Write, Call::Sync]);
    let errno = injection.one_of(vec![Errno::IO, Errno::NOSPC]);
    let failure = Failure { call, errno, once: injection.rng.random_bool(0.5) };
    let which = if failure.once { "the next" } else { "every" };
    let victim = pick_controller(injection, &format!("{which} {call:?} fails: {errno}")).await?;
    let cluster = &injection.world.cluster;
    let injector = cluster.injector(victim)?;
    let before = injector.counters()?.failed;
    let log = cluster.log(victim);
    let log_offset = std::fs::metadata(&log).map_or(0, |file| file.len());
    let is_repeated = matches!(call, Call::Write) && errno == Errno::NOSPC;
    let may_survive = || {
        let mut excuses = SURVIVABLE.into_iter().chain(is_repeated.then_some(RESERVE_USED));
        failure.once && excuses.any(|text| log_since(&log, log_offset).contains(text))
    };
    cluster.expect_exit(victim);
    injector.fail(failure)?;
    let deadline = Instant::now() + DETECTION_TIMEOUT;
    let ended = loop {
        match cluster.wait_for_exit(victim, POLL_INTERVAL).await {
            Err(_) if Instant::now() < deadline && !may_survive() => {}
            ended => break ended,
        }
    };
    let failed = injector.counters()?.failed - before;
    let survived = ended.is_err() && may_survive();
    match &ended {
        Ok(Some(status)) => {
            injection.observed(format!("{failed} calls failed; {}", describe(*status)))
        }
        Err(_) if survived => {
            injection.observed(String::from("the write was abandoned or repeated"))
        }
        Ok(None) | Err(_) => {}
    }
    if ended.is_ok() {
        injection.wait().await;
    }
    injector.heal_disk()?;
    cluster.recover(victim)?;
    injection.healed();
    if survived {
        return Ok(());
    }
    let context = || format!("a controller kept running after {failed} failed disk calls");
    let ended = ended.with_context(context)?;
    ensure!(
        ended.is_none_or(|status| !status.success()),
        "the controller exited with status 0 after a disk error"
    );
    Ok(())
}

/// Picks the leader or a follower, and records the start of its disk fault.
async fn pick_controller(injection: &mut Injection<'_>, how: &str) -> anyhow::Result<Host> {
    let role = if injection.rng.random_bool(0.5) { Role::Leader } else { Role::Follower };
    let victim = injection.find(role).await?;
    injection.begin(&format!("the disk of {}: {how}", injection.describe_with_role(role, victim)));
    Ok(victim)
}
