//! Simulated runs with fast failover. `DRIGS_SEEDS=1..5001` runs more seeds, and `DRIGS_SEED=17` traces one.

use std::collections::BTreeMap;

use super::planted::Plant;
use super::sweep::{self, Coverage};
use super::world::{HOUR, MINUTE, Partition, SECOND, SimEvent, World};

const REQUIRED_COVERAGE: &[&str] = &[
    "contact with one controller",
    "controller's machine down",
    "fence",
    "freeze",
    "frozen attempt given up",
    "frozen attempt killed",
    "membership change",
    "quorum lost",
    "renewal",
    "renewal refused",
    "thaw",
    "total outage",
];

/// Each planted fault, with a seed to try first. An outdated seed only costs time; the test prints the current ones.
const PLANTS: &[(Plant, u64)] = &[
    (Plant::FencedVoterRenews, 1),
    (Plant::FencesForgottenAtRestart, 24),
    (Plant::RestartTakenAsNoRenewal, 262),
    (Plant::LastRenewalIgnored, 1),
    (Plant::SilentVoterTakenAsFenced, 97),
    (Plant::RemovedVoterTakenAsFenced, 10),
    (Plant::RenewalCountedFromReceipt, 36),
    (Plant::RenewalExtendsLostAfter, 21),
    (Plant::ThawedBeforeTheKill, 1),
    (Plant::OldWorkerClaimsToFreeze, 25),
    (Plant::ShimsNeedTheAgent, 14),
];

#[test]
fn no_two_attempts_of_a_task_execute_at_once() {
    if let Some(seed) = sweep::env_number("DRIGS_SEED") {
        return println!("{:#?}", sweep::run(World::new(seed, None, true).with_failover()));
    }
    let default = if test_support::is_extended() { 1..5001 } else { 1..31 };
    let mut coverage: Coverage = BTreeMap::new();
    let mut failed = Vec::new();
    for seed in sweep::seeds().unwrap_or(default) {
        match outcome(seed, None) {
            Ok(once) => sweep::add(&mut coverage, once),
            Err(why) => failed.push(format!("DRIGS_SEED={seed}: {why}")),
        }
    }
    assert!(failed.is_empty(), "{}", failed.join("\n"));
    println!("{coverage:#?}");
    let missing: Vec<_> =
        REQUIRED_COVERAGE.iter().filter(|it| !coverage.contains_key(**it)).collect();
    assert!(missing.is_empty(), "not covered: {missing:?}");
}

#[test]
fn planted_faults_are_found() {
    let mut missed = Vec::new();
    for (plant, known) in PLANTS {
        let fails = |seed| outcome(seed, Some(*plant)).err().map(|why| (seed, why));
        match [*known].into_iter().chain(sweep::seeds().unwrap_or(1..1001)).find_map(fails) {
            Some((seed, why)) => println!("{plant:?}: found at seed {seed}: {why}"),
            None => missed.push(plant),
        }
    }
    assert!(missed.is_empty(), "not found: {missed:?}");
}

#[test]
fn attempts_leave_a_dead_machine_within_the_timeout() {
    check_busy_clusters(|world| {
        let timeout = world.failover.as_ref().expect("the run uses fast failover").timeout.0;
        let truth = &world.oracle.truth;
        let can_move = |(machine, attempt): &(usize, drigs::model::AttemptId)| {
            let spec = &truth.jobs.get(&attempt.task.job).expect("the job runs").spec;
            let slice = &world.machines[*machine].processes[attempt].slice;
            let mut others = truth.workers.iter().filter(|(id, _)| **id != slice.worker);
            others.any(|(_, it)| it.is_ready() && it.could_run(spec, slice))
        };
        let leased = world.machines.iter().flat_map(|machine| {
            let leased = machine.processes.iter().filter(|(_, it)| it.run_lease.is_some());
            leased.map(|(attempt, _)| (machine.number, *attempt))
        });
        // With a longer `--lease`, the leader would not even notice the loss in time.
        let is_noticed =
            world.log.leader.is_some_and(|it| world.lease_of(it).length.0 < 21 * SECOND);
        let found = leased.into_iter().find(can_move).filter(|_| is_noticed);
        let Some((machine, attempt)) = found else { return 0 };
        world.crash_machine(machine);
        world.run_until(world.now + timeout);
        assert!(world.oracle.truth.live_attempt(attempt).is_none(), "{attempt} has not moved");
        world.after(1, SimEvent::Boot(machine));
        1
    });
}

/// Two hours is longer than any default `lost_after`.
#[test]
fn a_total_outage_only_pauses_attempts() {
    check_busy_clusters(|world| {
        let attempts = world.prolong_leased_attempts(3 * HOUR);
        let controllers = 0..world.controllers.len();
        controllers.clone().for_each(|number| world.crash_controller(number));
        world.run_until(world.now + 2 * HOUR);
        controllers.for_each(|number| world.after(1, SimEvent::ControllerBack(number)));
        world.after(SECOND, SimEvent::Elect);
        assert_thawed_again(world, &attempts)
    });
}

#[test]
fn a_switch_reboot_only_pauses_attempts() {
    check_busy_clusters(|world| {
        // The `lost_after` of ephemeral workers is shorter than the outage.
        let mut attempts = world.prolong_leased_attempts(HOUR);
        attempts.retain(|(machine, _)| !world.machines[*machine].ephemeral);
        world.machines.iter_mut().for_each(|machine| machine.cut = Partition::All);
        world.run_until(world.now + 10 * MINUTE);
        world.machines.iter_mut().for_each(|machine| machine.cut = Partition::Nothing);
        assert_thawed_again(world, &attempts)
    });
}

/// Asserts that the attempts are frozen now, and execute a few minutes later. Lets them finish, and returns their number.
fn assert_thawed_again(world: &mut World, attempts: &[(usize, drigs::model::AttemptId)]) -> usize {
    for (machine, attempt) in attempts {
        assert!(world.machines[*machine].processes[attempt].frozen_since.is_some());
    }
    world.run_until(world.now + 5 * MINUTE);
    for (machine, attempt) in attempts {
        let process = world.machines[*machine].processes.get_mut(attempt);
        let process = process.unwrap_or_else(|| panic!("{attempt} was ended by the outage"));
        assert!(process.frozen_since.is_none() && process.stopping.is_none(), "{attempt}");
        process.ends_at = world.now;
        world.schedule_process_check(*machine);
    }
    attempts.len()
}

/// Runs `check` on healthy clusters with running jobs, until it has reported on enough attempts.
fn check_busy_clusters(check: impl Fn(&mut World) -> usize) {
    let wanted = if test_support::is_extended() { 50 } else { 5 };
    let mut checked = 0;
    for seed in 1..2000 {
        let mut world = World::new(seed, None, false).with_failover();
        world.keeps_submitting = true;
        world.stop_faults();
        world.run_until(3 * MINUTE);
        world.keeps_submitting = false;
        world.run_until(world.now + SECOND);
        println!("seed {seed}");
        checked += check(&mut world);
        sweep::run_to_completion(world);
        if checked >= wanted {
            return;
        }
    }
    panic!("only {checked} attempts had a run lease");
}

fn outcome(seed: u64, plant: Option<Plant>) -> Result<Coverage, String> {
    sweep::outcome(|| World::new(seed, plant, false).with_failover())
}
