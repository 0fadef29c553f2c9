//! Checks that a round skips the subqueues that cannot start, and only those.

use expect_test::expect;
use proptest::{
    prelude::*,
    sample::select,
    test_runner::{Config, RngAlgorithm, TestRng, TestRunner},
};

use super::{Fixture, check, decisions};
use crate::{
    model::{AttemptId, JobId, WaitReason},
    scheduler::Planner,
    state::Command,
};

/// Runs `setup` and submits 40 jobs with `options` and distinct time limits, all of which must wait for `reason`. Returns the number
/// of subqueues in which the round tried a job in vain.
fn failed_tries(setup: &str, options: &str, reason: WaitReason) -> usize {
    let mut fixture = Fixture::default();
    setup.lines().for_each(|line| drop(fixture.run(line.trim())));
    let first = fixture.world.state.counters.jobs_submitted + 1;
    for hours in 10..50 {
        fixture.run(&format!("job waiting {options} limit {hours}h"));
    }
    let (state, view) = (&fixture.world.state, fixture.view());
    assert_eq!(fixture.plan(1000), Planner::default().plan_without_skipping(state, &view, 1000));
    let mut planner = Planner::default();
    let reasons = planner.reasons(state, &view);
    for id in first..first + 40 {
        assert_eq!(reasons.of(JobId(id)), Some(reason), "job {id}");
    }
    reasons.waits.subqueues.len()
}

#[test]
fn one_failure_blocks_all_time_limits_on_a_full_cluster() {
    for order in ["fifo", "priority", "drf", "fair-share", "srsf", "las"] {
        let setup = format!("policy {order}\nworker a cpus 1\njob running preemptible\nfollow");
        assert_eq!(failed_tries(&setup, "", WaitReason::Resources), 1, "{order}");
        assert_eq!(failed_tries(&setup, "cpus 2", WaitReason::Infeasible), 1, "{order}");
    }
}

#[test]
fn a_job_too_long_to_backfill_blocks_longer_ones() {
    let setup = "worker a cpus 2\njob running limit 1h\nfollow\nstart 1.0.1\njob large cpus 2";
    // The round tries the large job and the first of the others.
    assert_eq!(failed_tries(setup, "", WaitReason::Reserved), 2);
}

#[test]
fn a_shorter_job_is_backfilled_behind_skipped_ones() {
    check(
        "worker a cpus 2
         job running limit 1h
         follow
         start 1.0.1
         job large cpus 2
         job long limit 2h
         job longer limit 3h
         job short limit 10m
         reasons",
        expect![[r#"
            1.0 -> a
            1.0.1 started
            1 running: -
            2 large: RESOURCES
            3 long: RESERVED
            4 longer: RESERVED
            5 short: STARTING
        "#]],
    );
}

#[test]
fn a_raised_priority_lets_a_skipped_job_preempt() {
    check(
        "policy fifo
         worker a cpus 1
         job first limit 1h
         job second limit 2h
         job running preemptible
         place 3.0 on a
         plan
         prio 2 5
         plan",
        expect![[r#"
            3.0.1 placed
            2 wait: RESOURCES
            job 2 has another priority
            preempt 3.0.1
            2 wait: RESOURCES
            a reserved for 2 until 12:00:30
        "#]],
    );
}

#[test]
fn a_preemptible_job_is_not_skipped_for_a_reservation_that_it_may_ignore() {
    check(
        "policy srsf
         worker a cpus 2
         job running limit 1h
         follow
         start 1.0.1
         job large cpus 2 limit 10m
         job fixed limit 2h
         job flexible limit 3h preemptible
         plan",
        expect![[r#"
            1.0 -> a
            1.0.1 started
            4.0 -> a
            1 wait: RESOURCES
            1 wait: RESERVED
            a reserved for 2 until 13:00:30
        "#]],
    );
}

#[test]
fn a_job_without_a_limit_is_not_skipped_on_a_worker_that_shuts_down() {
    check(
        "worker a cpus 1 leaves 13h
         job limited limit 2h
         job unlimited
         plan",
        expect![[r#"
            2.0 -> a
            1 wait: RESERVED
        "#]],
    );
}

/// Returns the options of a random job, and the minutes that pass before the next job arrives.
fn arrival() -> impl Strategy<Value = (String, u32)> {
    let size = select(vec!["gpus 1", "gpus 1", "gpus 2", "gpus 4", "gpus 4 nodes 2"]);
    let kind = select(vec!["", "preemptible", "preemptible user bob", "prio 1"]);
    (size, kind, 0u32..30, 0u32..8).prop_map(|(size, kind, limit, pause)| {
        let limit = if limit == 0 { String::new() } else { format!("limit {}m", 10 * limit) };
        (format!("{size} {kind} {limit}"), pause)
    })
}

/// Submits the jobs to a small cluster, on which the oldest attempt ends after every third arrival. Compares every plan with that of
/// a planner that skips nothing.
fn compare_planners(order: &str, arrivals: &[(String, u32)]) {
    let mut fixture = Fixture::default();
    fixture.run(&format!("policy {order}"));
    for name in ["a", "b"] {
        fixture.run(&format!("worker {name} cpus 8 gpus 4xT4:16G"));
    }
    let (mut planner, mut plain) = (Planner::default(), Planner::default());
    let mut running: Vec<AttemptId> = Vec::new();
    for (turn, (options, pause)) in arrivals.iter().enumerate() {
        fixture.run(&format!("job any {options}"));
        let (state, view) = (&fixture.world.state, fixture.view());
        let plan = planner.plan(state, &view, 1000);
        let expected = plain.plan_without_skipping(state, &view, 1000);
        assert_eq!(decisions(&plan), decisions(&expected), "{order}, turn {turn}");
        assert_eq!(plan.next_change, expected.next_change, "{order}, turn {turn}");
        for placement in plan.placements {
            let task = placement.task;
            fixture.world.apply(Command::PlaceTask(placement)).unwrap();
            let number = fixture.world.state.tasks.get(&task).unwrap().attempt().unwrap().number;
            let attempt = AttemptId { task, number };
            on_all_workers(&mut fixture, attempt, "start", "");
            running.push(attempt);
        }
        for attempt in plan.preemptions {
            fixture.world.apply(Command::PreemptAttempt { attempt }).unwrap();
            on_all_workers(&mut fixture, attempt, "end", "PREEMPTED");
            running.retain(|other| *other != attempt);
        }
        fixture.run(&format!("+{pause}m"));
        if turn % 3 == 2 && !running.is_empty() {
            on_all_workers(&mut fixture, running.remove(0), "end", "ok");
        }
    }
}

/// Runs a script command for each part of an attempt.
fn on_all_workers(fixture: &mut Fixture, attempt: AttemptId, verb: &str, result: &str) {
    for part in fixture.world.state.live_attempt(attempt).unwrap().parts.clone() {
        let name = fixture.world.state.workers.get(&part.slice.worker).unwrap().name.clone();
        let printed = fixture.run(&format!("{verb} {attempt} on {name} {result}"));
        assert!(!printed.contains("NO,"), "{printed}");
    }
}

#[test]
fn skipping_changes_no_decision_on_random_workloads() {
    for order in ["fifo", "priority", "ageing 1h", "drf", "fair-share", "srsf", "las"] {
        let config = Config { cases: 4, failure_persistence: None, ..Config::default() };
        let rng = TestRng::deterministic_rng(RngAlgorithm::ChaCha);
        let result = TestRunner::new_with_rng(config, rng).run(
            &prop::collection::vec(arrival(), 20..50),
            |arrivals| {
                compare_planners(order, &arrivals);
                Ok(())
            },
        );
        result.unwrap();
    }
}
