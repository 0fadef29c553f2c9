//! The rules of feature level 21: stages, cancellations after the command, attempts without output, and deleted files.

use crate::model::{JobId, Millis, TaskId, TaskState};
use crate::state::testing::World;

fn accept(world: &mut World, script: &str) {
    for line in script.split(';').map(str::trim) {
        let output = world.run(line);
        assert!(!output.contains("NO"), "{line}: {output}");
    }
}

fn world(level: u32, script: &str) -> World {
    let mut world = World::default();
    accept(&mut world, &format!("level {level}; worker a capable; {script}"));
    world
}

#[test]
fn a_cancelled_job_starts_no_dependent_although_its_command_has_succeeded() {
    for (level, states) in [
        (21, [TaskState::Cancelled, TaskState::Failed]),
        (20, [TaskState::Completed, TaskState::Queued]),
    ] {
        let script = "job j; job k after ok 1; place 1.0 on a; start 1.0.1; cancel 1; end 1.0.1 ok";
        let World { state, now, .. } = &world(level, script);
        let state_of =
            |id| state.counts(JobId(id), state.jobs.get(&JobId(id)).unwrap(), *now).summary();
        assert_eq!([1, 2].map(state_of), states, "level {level}");
    }
}

#[test]
fn the_time_limit_and_the_deadline_count_from_the_end_of_the_setup() {
    let script = "job j limit 100s; place 1.0 on a; start 1.0.1; stage setup 1.0.1; +1h";
    let mut world = world(21, script);
    let mut job = world.state.jobs.get(&JobId(1)).unwrap().clone();
    let attempt =
        |world: &World| world.state.live_attempt("1.0.1".parse().unwrap()).unwrap().clone();
    std::sync::Arc::make_mut(&mut job.spec).stop.grace = Millis::from_secs(7);
    let ends = |world: &World| {
        let ends = [
            attempt(world).time_limit_at(&job.spec),
            attempt(world).deadline(&job.spec).until(world.now),
        ];
        ends.map(|end| end.map(|it| it.since(world.now).0 / 1000))
    };
    assert_eq!(ends(&world), [None, Some(107)]);
    accept(&mut world, "stage command 1.0.1; +30s");
    assert_eq!(ends(&world), [Some(70), Some(77)]);
    accept(&mut world, "stage upload 1.0.1");
    assert_eq!(ends(&world), [None, Some(77)]);
}

#[test]
fn attempts_that_never_started_are_known() {
    let script = "job j retry 1; place 1.0 on a; start 1.0.1; end 1.0.1 exit 1; +1m; place 1.0 on a; preempt 1.0.2; end 1.0.2 PREEMPTED";
    let mut world = world(21, script);
    let known = |world: &World| {
        let task = world.state.tasks.get(&TaskId { job: JobId(1), index: 0 }).unwrap();
        ([1, 2, 3].map(|it| task.never_started(it)), task.has_given_way())
    };
    assert_eq!(known(&world), ([false, true, false], true));
    accept(&mut world, "place 1.0 on a");
    assert_eq!(known(&world), ([false, true, false], false));
}

#[test]
fn a_deletion_is_an_event_and_a_warning_of_the_finished_job() {
    let mut world =
        world(21, "job j; place 1.0 on a; end 1.0.1 exit 1; deleted 1.0.1; deleted 9.0.1");
    let warning = world.state.jobs.get(&JobId(1)).unwrap().warning.clone().unwrap();
    assert!(warning.starts_with("attempt 1.0.1 on a: its files were deleted"), "{warning}");
    assert_eq!(world.run("told").matches("FILES_DELETED").count(), 2);
}

#[test]
fn a_job_waits_for_its_data_no_longer_than_a_download_would_take() {
    for (size, seconds) in [("1K", 0), ("1200M", 10), ("9G", 60)] {
        let script =
            format!("dataset create ann d k stored tree {size}; job j dataset d data-on 2");
        let world = world(21, &script);
        let ends = world.state.data_waits().map(|(end, _)| end.since(world.now).0 / 1000);
        assert_eq!(Vec::from_iter(ends), [seconds]);
    }
}
