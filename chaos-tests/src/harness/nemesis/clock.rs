//! Wall clock faults.

use rand::RngExt as _;

use super::injection::Injection;

/// Maximum clock offset, in seconds.
const MAX_JUMP_SECS: i64 = 3600;

/// Moves the wall clock of one process forward or back, then restores it. Only displayed times may be affected.
pub async fn jump(injection: &mut Injection<'_>) -> anyhow::Result<()> {
    let cluster = &injection.world.cluster;
    let victim = injection.one_of(cluster.config.members().collect());
    let seconds = injection.rng.random_range(5..=MAX_JUMP_SECS);
    let seconds = if injection.rng.random_bool(0.5) { seconds } else { -seconds };
    let injector = cluster.injector(victim)?;
    let before = injector.counters()?.shifted;
    injection.begin(&format!("the clock of {}: {seconds:+} s", injection.describe(victim)));
    injector.set_clock(seconds)?;
    injection.wait().await;
    injector.set_clock(0)?;
    let readings = injector.counters()?.shifted - before;
    if readings > 0 {
        injection.observed(format!("the shifted clock was read {readings} times"));
    }
    injection.healed();
    Ok(())
}
