//! Tests of start estimates. `replay::estimate_tests` compares them with real starts.

use expect_test::expect;

use super::{Fixture, check};
use crate::{
    model::{IdempotencyKey, JobId, JobSpec},
    scheduler::{Planner, Scenario, StartEstimates, explain_with, start_estimates::MAX_UNFINISHED},
    state::{Command, SubmitJob, testing::clock},
};

/// Every waiting job has its own estimate (flux-framework/flux-sched#1015), and loses it when it is overtaken or held
/// (flux-framework/flux-sched#1424, openpbs/openpbs#2695).
#[test]
fn the_jobs_ahead_count() {
    check(
        "worker a gpus 4xA100:80G
         job short gpus 2 limit 2h
         job long gpus 2 limit 3h
         job three gpus 2 limit 4h
         job four gpus 2 limit 1h
         job five gpus 1 limit 1h
         starts
         job urgent gpus 2 limit 30m prio 9
         hold 4
         starts",
        expect![[r#"
            1: -
            2: -
            3: starts at 14:00:00
            4: starts at 15:00:00
            5: starts at 16:00:00
            job 4 held
            1: -
            2: starts at 12:30:00
            3: starts at 14:00:00
            4: -
            5: starts at 15:30:00
            6: -
        "#]],
    );
}

/// A job that becomes eligible can overtake those that waited (flux-framework/flux-sched#1424).
#[test]
fn dependencies_and_begin_times() {
    check(
        "worker a cpus 1
         job first limit 1h
         job plain limit 1h
         job next after ok 1 limit 1h prio 5
         job later begin 20:00:00 limit 1h
         job cleanup after notok 1 limit 1h
         job held held
         job behind after ok 6 limit 1h
         starts",
        expect![[r#"
            1: -
            2: starts at 14:00:00
            3: starts at 13:00:00
            4: starts at 20:00:00
            5: -
            6: -
            7: -
        "#]],
    );
}

#[test]
fn quotas_and_reservations() {
    check(
        "user ann max-gpus 1
         worker a gpus 2xA100:80G
         job one gpus 1 limit 1h
         job two gpus 1 limit 1h
         book demo a for cat from 14:00:30 until 18:00:00
         job three user bob gpus 2 limit 3h
         starts",
        expect![[r#"
            1: -
            2: starts at 13:00:00
            3: starts at 18:00:00
        "#]],
    );
}

#[test]
fn a_preempted_job_stops_and_runs_again() {
    check(
        "worker a cpus 1
         job low limit 2h preemptible grace 30s
         follow
         job urgent limit 1h prio 5
         job last limit 1h
         starts",
        expect![[r#"
            1.0 -> a
            2: starts at 12:00:30
            3: starts at 15:00:30
        "#]],
    );
}

#[test]
fn without_time_limits_only_a_lower_bound_is_known() {
    check(
        "worker a cpus 2
         job forever
         job limited limit 1h
         job small limit 1h
         job big cpus 2 limit 1h
         starts
         cancel 2
         cancel 3
         starts",
        expect![[r#"
            1: -
            2: -
            3: starts at 13:00:00
            4: not before 13:00:00; the start time is unknown: it depends on jobs without a time limit (--time)
            job 2 finished: CANCELLED
            job 3 finished: CANCELLED
            1: -
            4: the start time is unknown: it depends on jobs without a time limit (--time)
        "#]],
    );
}

/// An estimate never lies in the past (openpbs/openpbs#2695).
#[test]
fn earlier_run_times_replace_a_missing_limit() {
    check(
        "worker a cpus 1
         job train
         follow
         start 1.0.1
         +20m
         end 1.0.1 ok
         job train
         follow
         start 2.0.1
         job train user bob
         job next
         starts
         +30m
         starts",
        expect![[r#"
            1.0 -> a
            1.0.1 started
            1.0.1 ended: SUCCESS
            task 1.0 finished: SUCCESS
            job 1 finished: COMPLETED
            2.0 -> a
            2.0.1 started
            3: starts at 12:40:00 by earlier run times
            4: the start time is unknown: it depends on jobs without a time limit (--time)
            3: the start time is unknown: it depends on jobs without a time limit (--time)
            4: the start time is unknown: it depends on jobs without a time limit (--time)
        "#]],
    );
}

#[test]
fn vram_is_free_when_its_job_ends() {
    check(
        "worker a gpus 1xA100:80G
         job hog gpus 1 vram 10G shared limit 1h
         place 1.0 on a gpu 0 share 10G
         jobs-use a 0 70G
         job next gpus 1 vram 40G shared limit 1h
         starts",
        expect![[r#"
            1.0.1 placed
            2: starts at 13:00:00
        "#]],
    );
}

fn fixture(script: &str) -> Fixture {
    let mut fixture = Fixture::default();
    for line in script.lines() {
        let output = fixture.run(line.trim());
        assert!(!output.contains("NO"), "{output}");
    }
    fixture
}

fn estimate(fixture: &Fixture, is_time_up: bool) -> StartEstimates {
    let scenario = Scenario::new(&Planner::default(), &fixture.world.state, &fixture.view());
    scenario.estimate(&|| is_time_up)
}

/// Returns the start, its basis and the last line of an explanation.
fn start(fixture: &Fixture, estimates: &StartEstimates, job: u64, index: Option<u32>) -> String {
    let (state, view, planner) = (&fixture.world.state, fixture.view(), &mut Planner::default());
    let result = explain_with(planner, state, &view, JobId(job), index, Some(estimates)).unwrap();
    let unknown = result.lines.iter().find_map(|it| it.strip_prefix("the start time is unknown"));
    super::show_start(&result).unwrap_or_default() + unknown.unwrap_or_default()
}

#[test]
fn each_task_of_an_array_has_an_estimate() {
    let fixture = fixture("worker a\n job sweep array 0-5%2 limit 1h\n follow");
    let estimates = estimate(&fixture, false);
    let tasks = estimates.of_job(&fixture.world.state, JobId(1));
    let tasks: Vec<String> = tasks.map(|(index, at, _)| format!("{index} {}", clock(at))).collect();
    assert_eq!(tasks, ["2 13:00:00", "3 13:00:00", "4 14:00:00", "5 14:00:00"]);
    assert_eq!(start(&fixture, &estimates, 1, None), "starts at 13:00:00");
    assert_eq!(start(&fixture, &estimates, 1, Some(5)), "starts at 14:00:00");
}

#[test]
fn old_estimates_are_not_shown_for_what_has_changed() {
    let mut fixture = fixture("worker a cpus 1\n job one limit 1h\n follow\n job two limit 1h");
    let estimates = estimate(&fixture, false);
    fixture.run("job three limit 1h");
    assert_eq!(start(&fixture, &estimates, 2, None), "starts at 13:00:00");
    assert!(start(&fixture, &estimates, 3, None).starts_with(": it is not estimated yet"));
    fixture.run("hold 2");
    assert_eq!(estimates.of_job(&fixture.world.state, JobId(2)).count(), 0);
    fixture.run("release 2");
    fixture.run("+2h");
    assert_eq!(start(&fixture, &estimates, 2, None), "");
}

#[test]
fn a_limit_leaves_a_lower_bound() {
    const LIMITS: &str =
        ": estimates cover only the next 20000 tasks, one year, and one second of computing";
    let long = fixture("worker a cpus 1\n job one limit 400d\n follow\n job two");
    let bound = start(&long, &estimate(&long, false), 2, None);
    assert_eq!(bound, format!("not before day 365 12:00:00{LIMITS}"));
    assert_eq!(start(&long, &estimate(&long, true), 2, None), LIMITS);

    let many = fixture("worker a cpus 100\n job sweep array 0-99999 limit 1m\n job last limit 1m");
    let bound = start(&many, &estimate(&many, false), 2, None);
    assert_eq!(bound, format!("not before 15:19:00{LIMITS}"));
}

#[test]
fn a_very_large_state_is_not_copied() {
    let mut fixture = fixture("worker a cpus 1\n job one limit 1h\n follow\n job two");
    for number in 0..MAX_UNFINISHED {
        let (spec, key) = (JobSpec::default(), IdempotencyKey::new(format!("large-{number}")));
        let submission = Box::new(SubmitJob {
            spec,
            user: "ann".into(),
            key,
            preferred: Default::default(),
            fallback: None,
        });
        fixture.world.state.apply(Command::SubmitJob(submission)).unwrap();
    }
    let line = start(&fixture, &estimate(&fixture, false), 2, None);
    assert_eq!(line, ": the cluster has more than 50000 unfinished jobs and running tasks");
}
