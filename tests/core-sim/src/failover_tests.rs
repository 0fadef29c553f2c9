//! Simulated runs with fast failover. `DRIGS_SEEDS=1..5001` runs more seeds, and `DRIGS_SEED=17` traces one.
//! `DRIGS_PLANT=NAME` searches for one planted fault.

use std::collections::BTreeMap;

use drigs_core::model::AttemptId;

use super::planted::Plant;
use super::sweep::{self, Coverage};
use super::world::{HOUR, MINUTE, Partition, SECOND, SimEvent, Time, World};

const REQUIRED_COVERAGE: &[&str] = &[
    "contact with one controller",
    "controller's machine down",
    "fence",
    "fence recorded",
    "follower cut off",
    "freeze",
    "frequent leader changes",
    "frozen attempt given up",
    "frozen attempt killed",
    "membership change",
    "quorum lost",
    "renewal",
    "renewal refused",
    "stopped voter dropped",
    "thaw",
    "total outage",
];

/// Each planted fault, with a seed to try first. An outdated seed only costs time; the test prints the current ones.
const PLANTS: &[(Plant, u64)] = &[
    (Plant::FencedVoterRenews, 1),
    (Plant::FencesForgottenAtRestart, 2),
    (Plant::RestartTakenAsNoRenewal, 12),
    (Plant::LastRenewalIgnored, 1),
    (Plant::SilentVoterTakenAsFenced, 3),
    (Plant::RemovedVoterTakenAsFenced, 1),
    (Plant::RenewalCountedFromReceipt, 4),
    (Plant::RenewalExtendsLostAfter, 2),
    (Plant::ThawedBeforeTheKill, 1),
    (Plant::OldWorkerClaimsToFreeze, 25),
    (Plant::ShimsNeedTheAgent, 1),
    (Plant::DropTakenAsConfirmed, 1),
    (Plant::DroppedVoterStillAsked, 2),
    (Plant::SilenceSurvivesTheConnection, 2),
    (Plant::RenewalsNotRecorded, 2),
    (Plant::UnfencedVoterRecorded, 1),
];

#[test]
fn no_two_attempts_of_a_task_execute_at_once() {
    if let Some(seed) = sweep::env_number("DRIGS_SEED") {
        return println!("{:#?}", sweep::run(World::new(seed, None, true).with_failover()));
    }
    let default = if test_support::is_extended() { 1..5001 } else { 1..31 };
    let mut coverage: Coverage = BTreeMap::new();
    let mut failed = Vec::new();
    for seed in
        sweep::seeds().unwrap_or(default).chain(test_support::added_seeds(super::ADDED_SEEDS))
    {
        match outcome(seed, None) {
            Ok(once) => sweep::add(&mut coverage, once),
            Err(why) => failed.push(format!("DRIGS_SEED={seed}: {why}")),
        }
        // A targeted run takes several times as long.
        let targeted = (seed % 10 == 1).then(|| targeted_outcome(seed, None).err()).flatten();
        failed.extend(targeted.map(|why| format!("targeted seed {seed}: {why}")));
    }
    assert!(failed.is_empty(), "{}", failed.join("\n"));
    println!("{coverage:#?}");
    let missing: Vec<_> =
        REQUIRED_COVERAGE.iter().filter(|it| !coverage.contains_key(**it)).collect();
    assert!(missing.is_empty(), "not covered: {missing:?}");
}

#[test]
fn an_attempt_can_start_after_its_worker_was_forgotten() {
    assert_eq!(outcome(605_023_436, None).err(), None);
}

#[test]
fn planted_faults_are_found() {
    let mut missed = Vec::new();
    let only = std::env::var("DRIGS_PLANT").unwrap_or_default();
    for (plant, known) in PLANTS.iter().filter(|it| format!("{:?}", it.0).contains(&only)) {
        let fails = |seed| {
            let result = targeted_outcome(seed, Some(*plant));
            result.and_then(|()| outcome(seed, Some(*plant))).err().map(|why| (seed, why))
        };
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
        assert_attempt_moves(world, |world, timeout| world.run_until(world.now + timeout))
    });
}

#[test]
fn attempts_leave_a_dead_machine_while_a_controller_is_down() {
    check_busy_clusters(|world| {
        let down = world.log.leader.expect("the cluster is healthy");
        world.transfer_leadership();
        world.run_until(world.now + 5 * SECOND);
        world.crash_controller(down);
        world.run_until(world.now + 20 * SECOND);
        world.transfer_leadership();
        world.run_until(world.now + 20 * SECOND);
        let moved =
            assert_attempt_moves(world, |world, timeout| world.run_until(world.now + timeout));
        world.restart_controller(down);
        world.run_until(world.now + 2 * MINUTE);
        let renewers = world.oracle.truth.workers.values().map(|it| &it.renewers);
        let without =
            renewers.filter(|it| it.version > 0 && !it.controllers.contains(&(down as u64)));
        assert!(without.count() <= 1, "only the worker on its machine does without the controller");
        moved
    });
}

/// Every 8 s, the leader hands over and restarts. Those restarts that precede the fence restart the run lease too.
#[test]
fn attempts_leave_a_dead_machine_during_rolling_restarts() {
    check_busy_clusters(|world| {
        if (0..world.controllers.len()).any(|it| world.lease_of(it) != world.lease) {
            return 0;
        }
        assert_attempt_moves(world, |world, timeout| {
            let end = world.now + timeout + world.lease.length.0 + 45 * SECOND;
            while world.now < end {
                let old = world.log.leader.expect("the cluster has a quorum");
                world.transfer_leadership();
                world.crash_controller(old);
                world.after(SECOND, SimEvent::ControllerBack(old));
                world.run_until(world.now + 8 * SECOND);
            }
        })
    });
}

/// Cuts the power of a machine with an attempt that another worker could run, calls `wait` with the failover timeout, and asserts
/// that the attempt has been given up. Returns the number of attempts checked.
fn assert_attempt_moves(world: &mut World, wait: impl Fn(&mut World, Time)) -> usize {
    let timeout = world.failover.as_ref().expect("the run uses fast failover").timeout.0;
    let can_move = |(_, attempt): &(usize, AttemptId)| has_destination(world, *attempt);
    let leased = world.machines.iter().flat_map(|machine| {
        let leased = machine.processes.iter().filter(|(_, it)| it.run_lease.is_some());
        leased.map(|(attempt, _)| (machine.number, *attempt))
    });
    // With a longer `--lease`, the leader would not even notice the loss in time.
    let is_noticed = world.log.leader.is_some_and(|it| world.lease_of(it).length.0 < 21 * SECOND);
    // The leader also waits for a longer lease that an earlier leader gave the worker.
    let has_short_lease = |(machine, attempt): &(usize, AttemptId)| {
        let worker = world.machines[*machine].processes[attempt].slice.worker;
        world.oracle.truth.workers.get(&worker).is_some_and(|it| it.lease.0 < 21 * SECOND)
    };
    let found = leased.filter(has_short_lease).find(can_move).filter(|_| is_noticed);
    let Some((machine, attempt)) = found else { return 0 };
    world.crash_machine(machine);
    wait(world, timeout);
    // Another task of the job may have failed to start on the last suitable worker meanwhile.
    assert!(!has_destination(world, attempt), "{attempt} has not moved");
    world.after(1, SimEvent::Boot(machine));
    usize::from(world.oracle.truth.live_attempt(attempt).is_none())
}

/// Whether the attempt is live, has one node, and fits on another worker that its job does not avoid after a failed start.
fn has_destination(world: &World, attempt: AttemptId) -> bool {
    let truth = &world.oracle.truth;
    let Some([part]) = truth.live_attempt(attempt).map(|it| &it.parts[..]) else { return false };
    let job = truth.jobs.get(&attempt.task.job).expect("the job runs");
    let refusals = serde_json::to_value(&job.refusals).expect("the keys are worker names");
    truth.workers.iter().any(|(id, worker)| {
        let is_avoided = refusals.get(worker.name.as_str()).is_some();
        *id != part.slice.worker
            && worker.is_ready()
            && !is_avoided
            && worker.could_run(&job.spec, &part.slice)
    })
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
fn assert_thawed_again(world: &mut World, attempts: &[(usize, AttemptId)]) -> usize {
    // A client cancels a big array once enough of its tasks have run.
    let jobs = &world.oracle.truth.jobs;
    let mut attempts = attempts.to_vec();
    attempts.retain(|(_, it)| jobs.get(&it.task.job).expect("the job runs").spec.tasks() <= 1000);
    for (machine, attempt) in &attempts {
        assert!(world.machines[*machine].processes[attempt].frozen_since.is_some());
    }
    world.run_until(world.now + 5 * MINUTE);
    for (machine, attempt) in &attempts {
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
        let mut world = busy_cluster(seed, None);
        println!("seed {seed}");
        checked += check(&mut world);
        sweep::run_to_completion(world);
        if checked >= wanted {
            return;
        }
    }
    panic!("only {checked} attempts had a run lease");
}

/// Returns a healthy cluster with running jobs.
fn busy_cluster(seed: u64, plant: Option<Plant>) -> World {
    let mut world = World::new(seed, plant, false).with_failover();
    world.keeps_submitting = true;
    world.stop_faults();
    world.run_until(3 * MINUTE);
    world.keeps_submitting = false;
    world.run_until(world.now + SECOND);
    world
}

/// Aims failover faults at machines whose attempts have run leases and outlast the faults. Random runs rarely do that.
fn targeted_outcome(seed: u64, plant: Option<Plant>) -> Result<(), String> {
    sweep::catch(|| {
        let mut world = busy_cluster(seed, plant);
        world.faults_stopped = false;
        for _ in 0..20 {
            let leased = world.prolong_leased_attempts(HOUR);
            if leased.is_empty() {
                return;
            }
            let (machine, _) = world.rng.pick(&leased);
            world.inject_failover_fault(machine);
            let pause = world.rng.between(MINUTE, 4 * MINUTE);
            world.run_until(world.now + pause);
        }
    })
}

fn outcome(seed: u64, plant: Option<Plant>) -> Result<Coverage, String> {
    sweep::outcome(|| World::new(seed, plant, false).with_failover())
}
