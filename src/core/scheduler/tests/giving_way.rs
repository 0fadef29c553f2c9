//! An attempt delays a waiting job or a reservation by no more than its placement promised, however long its setup takes. No attempt
//! that keeps that promise, or has begun its command, is stopped for it.

use proptest::{prelude::*, sample::select};

use super::{
    Fixture,
    lending::{fixture, run},
};
use crate::{
    model::{JobId, Millis, TaskId},
    state::{Command, testing::property_config},
};

/// Job 2 waits for job 1, and job 3 has borrowed the other GPU and is in its setup.
fn borrowed(first: &str, borrower: &str) -> Fixture {
    fixture(&format!(
        "worker a cpus 8 gpus 2xT4:16G capable
         dataset create ann d k1 stored tree 1M
         job first gpus 1 {first}
         follow
         start 1.0.1
         job wide gpus 2
         job borrower gpus 1 dataset d {borrower}
         follow
         start 3.0.1
         stage setup 3.0.1"
    ))
}

fn preempted(lab: &mut Fixture, script: &str) -> Vec<String> {
    run(lab, script);
    lab.plan(100).preemptions.iter().map(ToString::to_string).collect()
}

#[test]
fn a_short_job_in_its_setup_gives_way_once_the_lender_can_start() {
    for order in ["fifo", "priority", "drf", "fair-share"] {
        let mut lab = borrowed("", "limit 5s");
        assert_eq!(preempted(&mut lab, &format!("policy {order}\n+1h")), [""; 0]);
        assert_eq!(preempted(&mut lab, "end 1.0.1 ok"), ["3.0.1"]);
        run(&mut lab, "follow\nend 3.0.1 exit 1\nfollow");
        let state = &lab.world.state;
        let task = state.tasks.get(&TaskId { job: JobId(3), index: 0 }).unwrap();
        assert_eq!((task.failures, task.cluster_failures, task.preemptions), (0, 0, 0));
        assert_eq!(state.active_of(JobId(2)), 1);
    }
}

#[test]
fn an_attempt_that_gave_way_says_to_whom() {
    for (cause, other) in [
        ("end 1.0.1 ok", "job 2"),
        ("book demo a for bob from 12:00:10 until 14:00:00", "reservation demo"),
    ] {
        let mut lab = borrowed("", "limit 5s");
        assert!(lab.run("explain 2").contains("ends at most 35s after its downloads and setup"));
        run(&mut lab, &format!("{cause}\nfollow\nend 3.0.1 PREEMPTED"));
        let task = lab.world.state.tasks.get(&TaskId { job: JobId(3), index: 0 }).unwrap();
        assert!(format!("{task:?}").contains(&format!("gave way to {other} before")), "{task:?}");
    }
}

#[test]
fn a_task_without_room_tries_every_worker_and_never_fails() {
    let mut lab = fixture("worker a cpus 1\nworker b cpus 2\nworker c cpus 4\njob large");
    let (task, mut tried) = (TaskId { job: JobId(1), index: 0 }, Vec::new());
    for number in 1..=40 {
        run(&mut lab, "+10m\nfollow");
        tried.push(
            lab.world.state.tasks.get(&task).unwrap().attempt().unwrap().parts[0].slice.worker.0,
        );
        run(&mut lab, &format!("end 1.0.{number} NODE_LOST no-room"));
        let has_tried_all = number > 1 && number % 3 == 1;
        assert_eq!(
            lab.run("explain 1").contains("waits for disk space"),
            has_tried_all,
            "{tried:?}"
        );
    }
    assert!(tried.chunks_exact(3).all(|round| (1..=3).all(|it| round.contains(&it))), "{tried:?}");
}

#[test]
fn a_command_that_has_begun_is_not_stopped() {
    let mut lab = borrowed("", "limit 5m");
    assert_eq!(preempted(&mut lab, "stage command 3.0.1\nend 1.0.1 ok"), [""; 0]);
    let attempt = "3.0.1".parse().unwrap();
    assert!(lab.world.apply(Command::PreemptAttempt { attempt }).is_err());
}

#[test]
fn a_job_that_overtook_no_other_keeps_its_gpu_during_its_setup() {
    let mut lab = fixture(
        "worker a cpus 8 gpus 2xT4:16G capable
         dataset create ann d k1 stored tree 1M
         job first gpus 1 dataset d limit 5s
         follow
         start 1.0.1
         stage setup 1.0.1",
    );
    assert_eq!(preempted(&mut lab, "job urgent gpus 2 prio 9\n+1h"), [""; 0]);
}

#[test]
fn the_time_limit_counts_from_the_end_of_the_setup() {
    let mut lab = borrowed("", "limit 5m");
    run(&mut lab, "+1h");
    assert!(lab.run("explain 3").contains("its time limit of 5m begins after its setup"));
    run(&mut lab, "stage command 3.0.1\n+1m");
    assert!(lab.run("explain 3").contains("reaches its time limit in 4m"));
    run(&mut lab, "stage upload 3.0.1");
    assert!(!lab.run("explain 3").contains("time limit"));
}

#[test]
fn a_reservation_stops_only_what_is_in_its_way_and_may_be_stopped() {
    let cases = [
        ("preemptible", "", [false, true]),
        ("preemptible limit 30m", "", [false, false]),
        ("preemptible", "stage upload 1.0.1", [false, false]),
        ("preemptible user ann", "", [false, false]),
        ("", "", [false, false]),
        ("dataset bob/d limit 30m", "stage setup 1.0.1", [false, true]),
        ("dataset bob/d limit 2h", "stage setup 1.0.1", [true, true]),
    ];
    for (flags, stage, expected) in cases {
        let mut lab = fixture(&format!(
            "worker a cpus 8 gpus 2xT4:16G capable
             dataset create bob d k1 stored tree 1M
             job other user bob gpus 1 {flags}
             follow
             start 1.0.1
             {stage}
             book demo a for ann from 13:00:00 until 14:00:00"
        ));
        let stopped = ["+1m", "+3510s"].map(|step| !preempted(&mut lab, step).is_empty());
        assert_eq!(stopped, expected, "{flags} {stage}");
    }
}

proptest! {
    #![proptest_config(property_config("giving_way", 64))]

    #[test]
    fn a_backfilled_job_gives_way_exactly_when_it_would_delay_the_lender(
        limit in 1..60_u64,
        setup in 1..60_u64,
        order in select(vec!["fifo", "priority", "drf", "fair-share"]),
    ) {
        let mut lab = borrowed("limit 1h", &format!("limit {limit}m"));
        let stopped = preempted(&mut lab, &format!("policy {order}\n+{}", Millis::from_secs(60 * setup)));
        prop_assert_eq!(!stopped.is_empty(), setup + limit > 60);
    }
}
