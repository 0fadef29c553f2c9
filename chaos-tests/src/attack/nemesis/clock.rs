//! Wall clock faults.

use rand::RngExt as _;

use super::Strike;

/// The longest jump, in seconds.
const FAR: i64 = 3600;

/// Moves the wall clock of one process forward or back, then restores it. Only displayed times may be affected.
pub async fn jump(strike: &mut Strike<'_>) -> anyhow::Result<()> {
    let cluster = &strike.world.cluster;
    let victim = strike.one_of(cluster.shape.members().collect());
    let seconds = strike.dice.random_range(5..=FAR);
    let seconds = if strike.dice.random_bool(0.5) { seconds } else { -seconds };
    let inject = cluster.inject(victim)?;
    let before = inject.counted()?.shifted;
    strike.begin(&format!("the clock of {}: {seconds:+} s", strike.describe(victim)));
    inject.set_clock(seconds)?;
    strike.wait().await;
    inject.set_clock(0)?;
    let readings = inject.counted()?.shifted - before;
    if readings > 0 {
        strike.met(format!("the shifted clock was read {readings} times"));
    }
    strike.healed();
    Ok(())
}
