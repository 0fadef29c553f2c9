//! Full, slow and failing disks.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use rand::RngExt as _;
use rustix::io::Errno;

use super::{Role, Strike};
use crate::attack::{
    disks,
    hosts::Host,
    inject::{Call, Failure},
    process::{describe, log_since},
};

/// Time allowed for a controller to hit a disk fault. It writes continuously under load.
const NOTICE: Duration = Duration::from_secs(45);
const FILL_EVERY: Duration = Duration::from_millis(250);
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// The controller's log message for a failed snapshot.
const SNAPSHOT_GIVEN_UP: &str = "no snapshot was taken";

/// Fills the tmpfs of one controller. The controller must exit, and recover once there is space again.
pub async fn full(strike: &mut Strike<'_>) -> anyhow::Result<()> {
    let victim = disks::SMALL;
    let cluster = &strike.world.cluster;
    let leads = strike.world.leader().await? == victim;
    let role = if leads { Role::Leader } else { Role::Follower };
    strike.begin(&format!("the disk of {}", strike.named(role, victim)));
    cluster.attack(victim);
    let log = cluster.log(victim);
    let before = std::fs::metadata(&log).map_or(0, |file| file.len());
    let disk = cluster.data_dir(victim);
    let deadline = Instant::now() + NOTICE;
    // Keep filling: the controller frees space when it deletes an old snapshot.
    let ended = loop {
        disks::fill(&disk)?;
        match cluster.wait_for_end(victim, FILL_EVERY).await {
            Err(_) if Instant::now() < deadline => {}
            ended => break ended,
        }
    };
    if let Ok(Some(status)) = &ended {
        let said = log_since(&log, before);
        let last = said.lines().last().unwrap_or_default();
        strike.met(format!("{}: {last}", describe(*status)));
        strike.wait().await;
    }
    disks::free(&disk)?;
    cluster.mend(victim)?;
    strike.healed();
    ended.map(drop)
}

/// Delays a controller's writes and syncs through the preload library.
pub async fn slow(strike: &mut Strike<'_>) -> anyhow::Result<()> {
    let millis = strike.dice.random_range(20..=200);
    let victim = either(strike, &format!("{millis} ms delay")).await?;
    let inject = strike.world.cluster.inject(victim)?;
    let before = inject.counted()?.slowed;
    inject.slow(millis * 1000)?;
    strike.wait().await;
    inject.heal_disk()?;
    let slowed = inject.counted()?.slowed - before;
    if slowed > 0 {
        strike.met(format!("{slowed} writes and syncs were slowed"));
    }
    strike.healed();
    Ok(())
}

/// Fails one or all of a controller's writes or syncs. The controller must exit, because its data may not be durable. It may
/// continue only if the single failed call belonged to a snapshot, on which nothing depends.
pub async fn failing(strike: &mut Strike<'_>) -> anyhow::Result<()> {
    let call = strike.one_of(vec![Call::Write, Call::Sync]);
    let errno = strike.one_of(vec![Errno::IO, Errno::NOSPC]);
    let failure = Failure { call, errno, once: strike.dice.random_bool(0.5) };
    let which = if failure.once { "the next" } else { "every" };
    let victim = either(strike, &format!("{which} {call:?} fails: {errno}")).await?;
    let cluster = &strike.world.cluster;
    let inject = cluster.inject(victim)?;
    let before = inject.counted()?.failed;
    let log = cluster.log(victim);
    let said_before = std::fs::metadata(&log).map_or(0, |file| file.len());
    let snapshot_given_up =
        || failure.once && log_since(&log, said_before).contains(SNAPSHOT_GIVEN_UP);
    cluster.attack(victim);
    inject.fail(failure)?;
    let deadline = Instant::now() + NOTICE;
    let ended = loop {
        match cluster.wait_for_end(victim, LOOK_EVERY).await {
            Err(_) if Instant::now() < deadline && !snapshot_given_up() => {}
            ended => break ended,
        }
    };
    let failed = inject.counted()?.failed - before;
    let lives_on = ended.is_err() && snapshot_given_up();
    match &ended {
        Ok(Some(status)) => strike.met(format!("{failed} calls failed; {}", describe(*status))),
        Err(_) if lives_on => strike.met(String::from("a snapshot was abandoned")),
        Ok(None) | Err(_) => {}
    }
    if ended.is_ok() {
        strike.wait().await;
    }
    inject.heal_disk()?;
    cluster.mend(victim)?;
    strike.healed();
    if lives_on {
        return Ok(());
    }
    let lived = || format!("a controller kept running after {failed} failed disk calls");
    let ended = ended.with_context(lived)?;
    ensure!(
        ended.is_none_or(|status| !status.success()),
        "the controller exited with status 0 after a disk error"
    );
    Ok(())
}

/// Picks the leader or a follower, and records the start of its disk fault.
async fn either(strike: &mut Strike<'_>, how: &str) -> anyhow::Result<Host> {
    let role = if strike.dice.random_bool(0.5) { Role::Leader } else { Role::Follower };
    let victim = strike.find(role).await?;
    strike.begin(&format!("the disk of {}: {how}", strike.named(role, victim)));
    Ok(victim)
}
