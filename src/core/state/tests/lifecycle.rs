//! The rules of feature level 8: requeue with dependencies, run times, cancelling by state, and the GPU fault limit.

use crate::model::{Job, JobId, Millis, TaskState};
use crate::state::testing::{NOON, World};

/// Runs commands separated by semicolons. Every command must be accepted.
#[track_caller]
fn run(world: &mut World, script: &str) {
    for line in script.split(';').map(str::trim) {
        let result = world.run(line);
        assert!(!result.contains(": NO,"), "{result}");
    }
}

#[track_caller]
fn world(script: &str) -> World {
    let mut world = World::default();
    run(&mut world, &format!("level 8; worker a gpus 4xT4:16G; worker b; {script}"));
    world
}

fn job(world: &World, id: u64) -> &Job {
    world.state.jobs.get(&JobId(id)).unwrap()
}

fn status(world: &World, id: u64) -> TaskState {
    world.state.counts(JobId(id), job(world, id), world.now).summary()
}

const FAILED_CHAIN: &str = "job one; job two after ok 1; place 1.0 on a; end 1.0.1 exit 1";
const RUNNING_CHAIN: &str =
    "job one; job two after ok 1; place 1.0 on a; end 1.0.1 ok; place 2.0 on a; start 2.0.1";

#[test]
fn a_requeued_job_waits_for_its_dependencies_again() {
    for (chain, then, expected) in [
        (FAILED_CHAIN, "+1s", TaskState::Pending),
        (FAILED_CHAIN, "end 1.0.2 ok", TaskState::Queued),
        (FAILED_CHAIN, "end 1.0.2 exit 1", TaskState::Failed),
        (RUNNING_CHAIN, "end 2.0.1 PREEMPTED", TaskState::Pending),
        (RUNNING_CHAIN, "end 2.0.1 NODE_LOST; end 1.0.2 exit 1", TaskState::Failed),
        (RUNNING_CHAIN, "end 2.0.1 PREEMPTED; end 1.0.2 ok", TaskState::Queued),
        (RUNNING_CHAIN, "end 1.0.2 exit 1; end 2.0.1 PREEMPTED", TaskState::Failed),
    ] {
        let world = world(&format!("{chain}; requeue 1; requeue 2; place 1.0 on a; {then}"));
        assert_eq!(status(&world, 2), expected, "{chain}; {then}");
    }
}

#[test]
fn requeue_checks_finished_dependencies() {
    let refusal = world(FAILED_CHAIN).run("requeue 2");
    assert!(refusal.contains("afterok:1") && refusal.contains("add job 1 to"), "{refusal}");
    let world = world(&format!("{RUNNING_CHAIN}; end 2.0.1 exit 1; retire 1; requeue 2"));
    assert_eq!(status(&world, 2), TaskState::Queued);
}

#[test]
fn run_times_come_from_the_worker() {
    let single = "job j; place 1.0 on a";
    let array = "job j array 0-1; place 1.0 on a; place 1.1 on b";
    let gang = "job j nodes 2; place 1.0 on a on b";
    for (placed, reports, start, end) in [
        (single, "start 1.0.1; +1m; end 1.0.1 ok ran 3s until 12:00:03", 0, 3),
        // The start was reported late, or never.
        (single, "+30s; start 1.0.1; +30s; end 1.0.1 ok ran 50s until 12:01:00", 10, 60),
        (single, "+1m; end 1.0.1 ok ran 3s until 12:00:20", 17, 20),
        // A wrong clock cannot move the run before its placement or into the future.
        (single, "+1m; end 1.0.1 ok ran 3s until 09:00:00", 0, 3),
        (single, "+1m; end 1.0.1 ok ran 3s until 15:00:00", 57, 60),
        (single, "+1m; end 1.0.1 ok ran 9h until 12:00:30", 0, 60),
        // Older workers report no duration.
        (single, "start 1.0.1; +1m; end 1.0.1 ok", 0, 60),
        (
            array,
            "+1m; end 1.1.1 ok ran 5s until 12:00:09; end 1.0.1 ok ran 2s until 12:00:03",
            1,
            9,
        ),
        (gang, "+1m; end 1.0.1 ok ran 5s until 12:00:09; end 1.0.1 ok ran 2s until 12:00:03", 1, 9),
    ] {
        let world = world(&format!("{placed}; {reports}"));
        let at = |seconds| Some(NOON + Millis::from_secs(seconds));
        let job = job(&world, 1);
        assert_eq!((job.started_at, job.finished_at), (at(start), at(end)), "{reports}");
    }
}

#[test]
fn worker_times_are_ignored_before_level_8() {
    let mut world = World::default();
    run(&mut world, "level 7; worker a; job j; place 1.0 on a; +1m");
    run(&mut world, "end 1.0.1 exit 1 ran 3s until 12:00:03");
    let ending = &job(&world, 1).first_failure.as_ref().unwrap().ending;
    assert_eq!((ending.at, ending.ran_for), (world.now, None));
}

#[test]
fn cancelling_by_state_leaves_other_tasks_alone() {
    let sweep = "job j array 0-999999 retry 1; place 1.0 on a; start 1.0.1; place 1.1 on a; \
                 place 1.2 on a; end 1.2.1 exit 1";
    for (states, cancelled, stopping) in [
        ("waiting", "2-999999", "1.1.1"),
        ("queued", "2-999999", ""),
        ("running", "", "1.0.1"),
        ("pending", "", ""),
    ] {
        let world = world(&format!("{sweep}; cancel-in 1 {states}"));
        assert_eq!(job(&world, 1).cancelled.to_string(), cancelled, "{states}");
        assert_eq!(world.state.stopping().map(|it| it.to_string()).collect::<String>(), stopping);
    }
}

#[test]
fn a_job_fails_at_its_second_gpu_fault() {
    let mut world = world(
        "job j gpus 1 array 0-9 retry 5; job next after ok 1; place 1.0 on a gpu 0; place 1.5 on a gpu 3; \
         +1h; end 1.0.1 GPU_FAULT; place 1.1 on a gpu 1; +1h; end 1.1.1 GPU_FAULT",
    );
    assert_eq!(job(&world, 1).failed.to_string(), "0-4,6-9");
    let failure = job(&world, 1).first_failure.as_ref().unwrap();
    assert_eq!(failure.index, 1);
    assert!(failure.ending.to_string().contains("two GPUs"), "{}", failure.ending);
    // The task that was still running is not retried either.
    run(&mut world, "end 1.5.1 exit 1");
    assert_eq!((status(&world, 1), status(&world, 2)), (TaskState::Failed, TaskState::Failed));

    run(&mut world, "requeue 1; place 1.0 on a gpu 2; +1s; end 1.0.2 GPU_FAULT");
    assert!(job(&world, 1).failed.is_empty(), "requeue resets the count");
}

#[test]
fn one_hardware_failure_counts_as_one_gpu_fault() {
    for script in [
        "place 1.0 on a gpu 0; place 1.1 on a gpu 1; +1s; end 1.0.1 GPU_FAULT; end 1.1.1 GPU_FAULT",
        "place 1.0 on a gpu 0; +1s; end 1.0.1 GPU_FAULT; +1m; place 1.0 on a gpu 0; end 1.0.2 GPU_FAULT",
    ] {
        let world = world(&format!("job j gpus 1 array 0-1; {script}"));
        assert!(job(&world, 1).failed.is_empty(), "{script}");
    }
}

#[test]
fn a_gang_is_not_blamed_for_ranks_that_abort_because_a_machine_failed() {
    for fault in ["NODE_LOST", "GPU_FAULT", "SUPERVISOR_LOST"] {
        let aborted = "job j nodes 2; place 1.0 on a on b; end 1.0.1 on a signal 6";
        let world = world(&format!("{aborted}; +5s; end 1.0.1 on b {fault}"));
        assert_eq!(status(&world, 1), TaskState::Recovering, "{fault}");
    }
}
