//! Runs simulated worlds to their end, and reads the seeds to run from the environment.

use std::{
    collections::BTreeMap,
    env,
    ops::Range,
    panic::{UnwindSafe, catch_unwind},
};

use super::world::{HOUR, MINUTE, SECOND, World};

/// How often the runs covered each situation.
pub type Coverage = BTreeMap<&'static str, u64>;

pub fn add(total: &mut Coverage, once: Coverage) {
    once.into_iter().for_each(|(what, count)| *total.entry(what).or_default() += count);
}

/// Runs one seed. Returns its coverage counts, or the first line of its panic.
pub fn outcome(world: impl FnOnce() -> World + UnwindSafe) -> Result<Coverage, String> {
    catch(|| run(world()))
}

/// Returns the result of `work`, or the first line of its panic.
pub fn catch<T>(work: impl FnOnce() -> T + UnwindSafe) -> Result<T, String> {
    catch_unwind(work).map_err(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        text.unwrap_or_default().lines().next().unwrap_or_default().to_owned()
    })
}

/// Runs one seed from the first boot until the last job finishes, and returns its coverage counts.
pub fn run(mut world: World) -> Coverage {
    let fault_period = world.rng.between(3, 15) * MINUTE;
    world.run_until(fault_period);
    world.stop_faults();
    run_to_completion(world)
}

/// Runs without faults until all jobs finish, then checks the final state.
pub fn run_to_completion(mut world: World) -> Coverage {
    finish_jobs(&mut world);
    // Time for the last reports to be acknowledged.
    world.run_until(world.now + 10 * MINUTE);
    world.check_final_state();
    world.coverage
}

/// Runs until all jobs have finished, for at most some hours.
pub fn finish_jobs(world: &mut World) {
    let faults_ended = world.now;
    let latest = world.now + 4 * HOUR;
    let mut next_cleanup = world.now + 10 * MINUTE;
    while !world.is_all_finished() && world.now < latest {
        world.run_until(world.now + 10 * SECOND);
        if world.now > next_cleanup {
            next_cleanup += 10 * MINUTE;
            world.unblock_jobs();
        }
        if world.now > faults_ended + 75 * MINUTE {
            world.forget_lost_machines();
        }
    }
}

pub fn env_number(name: &str) -> Option<u64> {
    env::var(name).ok().map(|text| text.parse().expect("a number of a seed"))
}

pub fn seeds() -> Option<Range<u64>> {
    let text = env::var("DRIGS_SEEDS").ok()?;
    let (first, end) = text.split_once("..").expect("seeds as in 1..1000");
    Some(first.parse().expect("a number")..end.parse().expect("a number"))
}
