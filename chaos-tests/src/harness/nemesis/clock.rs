//! Wall clock faults.

use std::ops::RangeInclusive;

use drigs_client::api::{Api as _, MemberAction};
use rand::RngExt as _;

use super::injection::{Injection, Role};
use crate::harness::process::log_since;

/// Clock offsets, in seconds. A controller reports none below a minute.
const JUMP_SECS: RangeInclusive<i64> = 120..=3600;
/// A controller's log message when a reading for the cluster's time differs from that time.
const CLOCK_IS_OFF: &str = "a controller's clock is off";

/// Moves the wall clocks of a follower and of a worker's agent forward or back, then restores them. Only displayed times may be
/// affected.
///
/// Controllers compare their clocks only in elections, so the follower is made the leader meanwhile.
pub async fn jump(injection: &mut Injection<'_>) -> anyhow::Result<()> {
    let cluster = &injection.world.cluster;
    let leader = injection.find(Role::Leader).await?;
    let victims @ [controller, _] = [injection.follower_of(leader), injection.worker()];
    let seconds = injection.rng.random_range(JUMP_SECS);
    let seconds = if injection.rng.random_bool(0.5) { seconds } else { -seconds };
    let log = cluster.log(controller);
    let before = std::fs::metadata(&log).map_or(0, |file| file.len());
    let names = victims.map(|it| injection.describe(it)).join(" and ");
    injection.begin(&format!("the clocks of {names}: {seconds:+} s"));
    let set_clocks =
        |seconds| victims.iter().try_for_each(|it| cluster.injector(*it)?.set_clock(seconds));
    set_clocks(seconds)?;
    let to = Some(cluster.id(controller));
    // The client may retry a transfer that has already succeeded. Without an election, the fault counts as not observed.
    let _ = injection.world.api.act_on_members(MemberAction::TransferLeader { to }).await;
    injection.wait().await;
    set_clocks(0)?;
    if let Some(line) = log_since(&log, before).lines().find(|it| it.contains(CLOCK_IS_OFF)) {
        injection.observed(line.to_owned());
    }
    injection.healed();
    Ok(())
}
