//! Deterministic single-threaded simulation of a cluster: the real state machine, scheduler and both reconcilers, with simulated
//! networks, clocks, disks and processes.
//!
//! `DRIGS_SEEDS=1..1000` runs more seeds. `DRIGS_SEED=17` runs one and prints its trace (with `--nocapture`).

#![cfg(test)]

mod agent;
mod clients;
mod clock;
mod cluster;
mod data;
mod data_tests;
mod failover;
mod failover_tests;
mod faults;
mod hub;
mod machine;
mod messages;
mod oracle;
mod planted;
mod preparer;
mod rng;
mod storage;
mod store;
mod sweep;
mod time;
mod time_tests;
mod world;

use std::ops::Range;

use self::planted::Plant;
use self::sweep::{Coverage, env_number, run_to_completion, seeds};
use self::world::{HOUR, MINUTE, SECOND, World};

/// Situations that a sweep of 100 or more seeds must cover.
const REQUIRED_COVERAGE: &[&str] = &[
    "agent crash",
    "retry",
    "answer lost",
    "big array",
    "cancel",
    "committed without a reply",
    "decline",
    "deposed orders",
    "duplicated orders",
    "duplicated report",
    "end without an agent",
    "ended for loss of contact",
    "failed start",
    "forget",
    "gang",
    "gang start",
    "give-up",
    "leader change",
    "lost to a reboot",
    "machine lost",
    "owed end",
    "partition",
    "prefetch",
    "prefetched start",
    "promotion",
    "proposal lost",
    "proposal of a deposed leader",
    "proposals lost with their leader",
    "re-adoption",
    "reboot",
    "rejection",
    "repeated submission",
    "report to a leader without a quorum",
    "requeue",
    "retire",
    "return",
    "worker unreachable",
    "snapshot reload",
    "stale orders refused",
    "start refused as too late",
    "stop",
    "stopped as not ours",
    "time limit",
];

const SEEDS: Range<u64> = 1..101;
/// Unless the run is extended, the sweep stops after this seed as soon as `REQUIRED_COVERAGE` is reached.
const MIN_SEEDS: u64 = 25;
/// The number of [`test_support::added_seeds`] in each sweep.
const ADDED_SEEDS: u64 = 5;
/// Each planted fault must be detected within these seeds.
const SEEDS_PER_FAULT: Range<u64> = 1..201;
/// Seeds to try first, for faults that few seeds expose. An outdated entry only costs time; the test prints the current seeds.
const KNOWN_SEEDS: &[(Plant, u64)] = &[
    (Plant::ContactCountedFromReceipt, 9),
    (Plant::ContactRenewedWithoutAnswer, 15),
    (Plant::ContactForgottenByShims, 13),
    (Plant::WorkerClockStandsStill, 25),
    (Plant::LateStartCountsFromItsStart, 35),
    (Plant::StopsAreNotPassedOn, 9),
    (Plant::DeposedLeaderActsOn, 66),
    (Plant::LeasesAreNotRecorded, 8),
    (Plant::NoOrdersTakenForEmptyOnes, 14),
    (Plant::OwedEndsAreDropped, 13),
    (Plant::ReportsUnderThePresentEpoch, 3),
    (Plant::EndsOfOtherAttemptsTaken, 3),
];

#[test]
fn nothing_is_lost_or_run_twice_and_every_job_finishes() {
    if let Some(seed) = env_number("DRIGS_SEED") {
        let coverage = sweep::run(World::new(seed, None, true));
        return println!("{coverage:#?}");
    }
    let stops_early = seeds().is_none() && !test_support::is_extended();
    let seeds = seeds().unwrap_or(SEEDS);
    let mut coverage = Coverage::new();
    let mut failed = Vec::new();
    for seed in seeds.clone() {
        match outcome(seed, None) {
            Ok(once) => sweep::add(&mut coverage, once),
            Err(why) => failed.push(format!("{}\n    {why}", replay_command(seed))),
        }
        let is_covered = REQUIRED_COVERAGE.iter().all(|what| coverage.contains_key(what));
        if stops_early && seed >= MIN_SEEDS && is_covered {
            break;
        }
    }
    for seed in test_support::added_seeds(ADDED_SEEDS) {
        failed.extend(
            outcome(seed, None).err().map(|why| format!("{}\n    {why}", replay_command(seed))),
        );
    }
    assert!(failed.is_empty(), "{} of {seeds:?} fail\n{}", failed.len(), failed.join("\n"));
    println!("{coverage:#?}");
    let missing: Vec<_> =
        REQUIRED_COVERAGE.iter().filter(|what| !coverage.contains_key(**what)).collect();
    assert!(seeds.end - seeds.start < 100 || missing.is_empty(), "not covered: {missing:?}");
}

/// By default, jobs on permanent workers keep running through a one-hour controller outage, and all results are recorded
/// afterwards.
#[test]
fn an_hour_without_controllers_ends_no_attempt() {
    let mut survivors = 0;
    let (seeds, min_survivors) = if test_support::is_extended() { (60, 25) } else { (12, 5) };
    for seed in 1..=seeds {
        let mut world = World::new(seed, None, false);
        let busy = world.rng.between(1, 10) * MINUTE;
        world.run_until(busy);
        world.stop_faults();
        world.run_until(world.now + 10 * SECOND);
        survivors += world.outage(HOUR);
        run_to_completion(world);
    }
    assert!(survivors >= min_survivors, "only {survivors} attempts ran");
    println!("{survivors} attempts ran on for an hour without controllers");
}

#[test]
fn planted_faults_are_found() {
    let mut missed = Vec::new();
    let more = seeds();
    let rare = if more.is_some() { Plant::RARE } else { &[] };
    for plant in Plant::ALL.iter().chain(rare) {
        let fails = |seed| outcome(seed, Some(*plant)).err().map(|reason| (seed, reason));
        let known = KNOWN_SEEDS.iter().filter(|it| more.is_none() && it.0 == *plant).map(|it| it.1);
        match known.chain(more.clone().unwrap_or(SEEDS_PER_FAULT)).find_map(fails) {
            Some((seed, why)) => println!("{plant:?}: found at seed {seed}: {why}"),
            None => missed.push(plant),
        }
    }
    assert!(missed.is_empty(), "not found: {missed:?}");
}

fn outcome(seed: u64, plant: Option<Plant>) -> Result<Coverage, String> {
    sweep::outcome(|| World::new(seed, plant, false))
}

fn replay_command(seed: u64) -> String {
    format!("DRIGS_SEED={seed} cargo test -p core-sim nothing -- --nocapture")
}
