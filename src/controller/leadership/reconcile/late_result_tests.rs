//! Workers that return with the results of attempts that were given up.

use super::{commands_for, orders};
use crate::workers::lease::Lease;
use drigs_core::model::{
    AttemptReport, EndReason, Ending, Epoch, JobId, Millis, Phase, TaskState, Timestamp, WorkerId,
};
use drigs_core::state::testing::World;

const GIVE_UP: [&str; 4] = ["place 1.0 on a", "start 1.0.1", "silence a", "giveup 1.0.1"];

fn cluster(job: &str, script: &[&str]) -> World {
    let mut world = World::default();
    let job = format!("job j cpus 1 {job}");
    run(&mut world, &["level 13", "worker a cpus 1 capable", "worker b cpus 1 capable", &job]);
    run(&mut world, script);
    world
}

fn run(world: &mut World, lines: &[&str]) {
    for line in lines {
        let output = world.run(line);
        assert!(!output.contains(": NO,"), "{output}");
    }
}

fn ended(reason: EndReason) -> Phase {
    Phase::Ended(Ending::new(reason, Timestamp(0)))
}

/// Applies the report of worker number `worker`, and returns the state of job 1.
fn report(world: &mut World, worker: u64, attempts: &[&str], phase: &Phase) -> TaskState {
    let report = |it: &&str| AttemptReport {
        attempt: it.parse().unwrap(),
        epoch: Epoch(1),
        phase: phase.clone(),
    };
    let reports = Vec::from_iter(attempts.iter().map(report));
    for command in commands_for(&world.state, WorkerId(worker), &reports) {
        let _ = world.apply(command);
    }
    state_of(world, 1)
}

fn state_of(world: &World, job: u64) -> TaskState {
    let row = world.state.jobs.get(&JobId(job)).unwrap();
    world.state.counts(JobId(job), row, world.now).summary()
}

/// A batch job that has completed must not run again (hashicorp/nomad#4299).
#[test]
fn only_the_jobs_own_result_is_accepted() {
    for (job, phase, expected) in [
        ("", ended(EndReason::Success), TaskState::Completed),
        ("", ended(EndReason::Exit), TaskState::Failed),
        ("retry 1", ended(EndReason::Exit), TaskState::Queued),
        ("", ended(EndReason::NodeLost), TaskState::Recovering),
        ("", Phase::Running, TaskState::Recovering),
    ] {
        let mut world = cluster(job, &GIVE_UP);
        for _ in 0..2 {
            assert_eq!(report(&mut world, 1, &["1.0.1"], &phase), expected, "{phase:?}");
        }
    }
}

#[test]
fn a_successor_or_a_users_request_takes_precedence() {
    for (then, expected) in [
        (&["place 1.0 on b"][..], TaskState::Scheduled),
        (&["place 1.0 on b", "silence b", "giveup 1.0.2"], TaskState::Recovering),
        (&["cancel 1"], TaskState::Cancelled),
        (&["cancel 1", "requeue 1"], TaskState::Queued),
        (&["anew"], TaskState::Recovering),
    ] {
        let mut world = cluster("", &GIVE_UP);
        run(&mut world, then);
        assert_eq!(
            report(&mut world, 1, &["1.0.1"], &ended(EndReason::Success)),
            expected,
            "{then:?}"
        );
    }
    let mut world = cluster("", &["place 1.0 on a", "silence a", "requeue 1", "giveup 1.0.1"]);
    assert_eq!(
        report(&mut world, 1, &["1.0.1"], &ended(EndReason::Success)),
        TaskState::Recovering
    );

    let mut world = cluster("array 0-1", &GIVE_UP);
    run(&mut world, &["cancel 1.1", "requeue 1"]);
    report(&mut world, 1, &["1.0.1"], &ended(EndReason::Success));
    assert!(world.state.jobs.get(&JobId(1)).unwrap().completed.is_empty());
}

#[test]
fn artifacts_are_uploaded_before_a_dependent_job_can_start() {
    let mut world = cluster("artifacts", &GIVE_UP);
    run(&mut world, &["job next after ok 1"]);
    let uploading = Phase::Uploading(Ending::new(EndReason::Success, Timestamp(0)));
    assert_eq!(report(&mut world, 1, &["1.0.1"], &uploading), TaskState::Running);
    let assigned = orders(&world.state, WorkerId(1), Lease { length: Millis(4000) }).unwrap();
    assert!(assigned[0].begun, "the worker must not start the attempt again");
    run(&mut world, &["blob artifacts 1.0.1 x 1M"]);
    assert_eq!(state_of(&world, 2), TaskState::Pending);
    assert_eq!(report(&mut world, 1, &["1.0.1"], &ended(EndReason::Success)), TaskState::Completed);
    assert_eq!(state_of(&world, 2), TaskState::Queued);
}

#[test]
fn tasks_that_ran_one_after_another_are_all_accepted() {
    let script =
        ["place 1.0 on a", "place 1.1 prefetch on a", "silence a", "giveup 1.1.1", "giveup 1.0.1"];
    let mut world = cluster("array 0-1", &script);
    let state = report(&mut world, 1, &["1.0.1", "1.1.1"], &ended(EndReason::Success));
    assert_eq!(state, TaskState::Completed);
}

#[test]
fn a_gang_takes_only_the_success_of_all_nodes() {
    let gang = |options: &str, other: &[&str]| {
        let script = ["place 1.0 on a on b", "start 1.0.1 on a", "silence a", "giveup 1.0.1 on a"];
        let mut world = cluster(&format!("nodes 2 {options}"), &script);
        run(&mut world, other);
        world
    };
    for (options, other, reason, expected) in [
        ("", "end 1.0.1 on b ok", EndReason::Success, TaskState::Completed),
        ("", "end 1.0.1 on b ok", EndReason::Exit, TaskState::Recovering),
        ("", "end 1.0.1 on b exit 1", EndReason::Success, TaskState::Recovering),
        ("steps", "end 1.0.1 on b GANG_FAILED", EndReason::Success, TaskState::Completed),
    ] {
        let state = report(&mut gang(options, &[other]), 1, &["1.0.1"], &ended(reason));
        assert_eq!(state, expected, "{options} {other} {reason}");
    }
    let mut world = gang("", &["silence b", "giveup 1.0.1 on b"]);
    let success = ended(EndReason::Success);
    assert_eq!(report(&mut world, 2, &["1.0.1"], &success), TaskState::Recovering);
    assert_eq!(report(&mut world, 1, &["1.0.1"], &success), TaskState::Completed);
}

#[test]
fn usage_is_charged_once() {
    let mut world =
        cluster("", &["place 1.0 on a", "start 1.0.1", "+1h", "silence a", "giveup 1.0.1"]);
    let charged = world.run("usage");
    assert_eq!(report(&mut world, 1, &["1.0.1"], &ended(EndReason::Success)), TaskState::Completed);
    assert_eq!(world.run("usage"), charged);
}
