//! Simulated runs in which cluster time jumps ahead and is set back. The oracle's checks of leases, fences and keys apply unchanged.
//! `DRIGS_SEEDS=1..1001` runs more seeds, and `DRIGS_SEED=17` traces one.

use super::planted::Plant;
use super::sweep::{self, Coverage};
use super::time::{TimeEvent, WallClocks};
use super::world::{HOUR, MINUTE, Partition, SECOND, World};

const REQUIRED_COVERAGE: &[&str] = &[
    "long shutdown",
    "repeated submission",
    "repeated write",
    "superseded write",
    "time set back",
    "time set back during a silence",
    "wrong clock",
];

/// Each planted fault, the check that must find it, and a seed to try first. An outdated seed only costs time.
const PLANTS: &[(Plant, &str, u64)] = &[
    (Plant::TimeStaysAhead, "cluster time stays", 1),
    (Plant::LeasesKeepTheWrongTime, "which last reported", 6),
    (Plant::KeysExpireInAJump, "made two jobs", 1),
    (Plant::CopiesGetNewKeys, "takes effect twice", 1),
    (Plant::WritesAreNotOrdered, "after a later write", 1),
];

#[test]
fn leases_fences_and_keys_hold_when_time_goes_back() {
    if let Some(seed) = sweep::env_number("DRIGS_SEED") {
        return println!("{:#?}", sweep::run(world(seed, None, true)));
    }
    let seeds = sweep::seeds().unwrap_or(if test_support::is_extended() { 1..1001 } else { 1..10 });
    let (mut coverage, mut failed) = (Coverage::new(), Vec::new());
    for seed in seeds.chain(test_support::added_seeds(3)) {
        match sweep::outcome(|| world(seed, None, false)) {
            Ok(once) => sweep::add(&mut coverage, once),
            Err(why) => failed.push(format!("DRIGS_SEED={seed}: {why}")),
        }
    }
    println!("{coverage:#?}");
    assert!(failed.is_empty(), "{}", failed.join("\n"));
    let missing: Vec<_> =
        REQUIRED_COVERAGE.iter().filter(|it| !coverage.contains_key(**it)).collect();
    assert!(missing.is_empty(), "not covered: {missing:?}");
}

#[test]
fn planted_faults_are_found() {
    let mut missed = Vec::new();
    for (plant, check, known) in PLANTS {
        let fails = |seed: &u64| {
            sweep::outcome(|| world(*seed, Some(*plant), false))
                .is_err_and(|why| why.contains(check))
        };
        match [*known].into_iter().chain(sweep::seeds().unwrap_or(1..301)).find(fails) {
            Some(seed) => println!("{plant:?}: found at seed {seed}"),
            None => missed.push(plant),
        }
    }
    assert!(missed.is_empty(), "not found: {missed:?}");
}

#[test]
fn a_fence_outlasts_the_wrong_time() {
    let run = |seed: u64, plant: Option<Plant>| {
        sweep::catch(move || set_back_during_a_failover(seed, plant))
    };
    let finds_plant = |seed: u64| {
        assert_eq!(run(seed, None), Ok(()), "seed {seed}");
        run(seed, Some(Plant::FencesGoWithTheWrongTime)).is_err_and(|why| why.contains("given up"))
    };
    assert!((1..30).any(finds_plant), "no seed finds the planted fault");
}

/// Sets the time back just after a worker that reaches only a follower was fenced there. Random runs rarely do that.
fn set_back_during_a_failover(seed: u64, plant: Option<Plant>) {
    let mut world = World::new(seed, plant, false).with_time_faults(3);
    world.keeps_submitting = true;
    world.stop_faults();
    world.run_until(2 * MINUTE);
    world.keeps_submitting = false;
    let Some((machine, _)) = world.prolong_leased_attempts(HOUR).pop() else { return };
    world.reboot_controllers(WallClocks { shutdowns: 0, error: 1000 * HOUR }, SECOND);
    world.run_until(3 * MINUTE);
    let follower = (world.log.leader.expect("there are no faults") + 1) % 3;
    world.machines[machine].cut = Partition::AllBut(follower);
    world.coverage.clear();
    while !world.coverage.contains_key("fence recorded") && world.now < 8 * MINUTE {
        world.run_until(world.now + SECOND);
    }
    world.on_time_event(TimeEvent::ClocksCorrected);
    world.run_until(world.now + 3 * MINUTE);
    assert!(world.coverage.contains_key("time set back"), "the time was not set back");
}

fn world(seed: u64, plant: Option<Plant>, trace: bool) -> World {
    World::new(seed, plant, trace).with_time_faults(seed as usize % 3 + 1)
}
