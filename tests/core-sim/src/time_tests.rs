//! Simulated runs in which cluster time jumps ahead and is set back. The oracle's checks of leases, fences and keys apply unchanged.
//! `DRIGS_SEEDS=1..1001` runs more seeds, and `DRIGS_SEED=17` traces one.

use super::planted::Plant;
use super::sweep::{self, Coverage};
use super::world::World;

const REQUIRED_COVERAGE: &[&str] = &[
    "long shutdown",
    "repeated submission",
    "repeated write",
    "superseded write",
    "time set back",
    "time set back after a fence",
    "time set back during a silence",
    "wrong clock",
];

/// With this seed, a delayed duplicate of a requeue request arrives after all jobs have finished.
const LATE_REQUEUE_SEED: u64 = 171;

/// Each planted fault, the check that must find it, and a seed to try first. An outdated seed only costs time.
const PLANTS: &[(Plant, &str, u64)] = &[
    (Plant::TimeStaysAhead, "cluster time stays", 1),
    (Plant::LeasesKeepTheWrongTime, "which last reported", 6),
    (Plant::FencesGoWithTheWrongTime, "given up", 26),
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
    for seed in seeds.chain([LATE_REQUEUE_SEED]).chain(test_support::added_seeds(3)) {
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

fn world(seed: u64, plant: Option<Plant>, trace: bool) -> World {
    World::new(seed, plant, trace).with_time_faults(seed as usize % 3 + 1)
}
