//! Reserved GPUs run other jobs, which delay the waiting job by no more than their time to stop or their short time limit.
//!
//! Similar reports: ROCm/spur#871, #872 and #881, kubernetes-retired/kube-batch#821, kubernetes-sigs/kueue#14468.

use expect_test::expect;
use proptest::{prelude::*, sample::select};

use super::{Fixture, check};
use crate::{
    model::{Attempt, AttemptId, JobId},
    state::testing::property_config,
};

/// Job 2 waits for job 1, which has no time limit.
const WAITING: &str = "worker a cpus 8 gpus 4xT4:16G
    job long gpus 1
    follow
    job wide gpus 4";

pub(super) fn fixture(script: &str) -> Fixture {
    let mut fixture = Fixture::default();
    run(&mut fixture, script);
    fixture
}

pub(super) fn run(fixture: &mut Fixture, script: &str) {
    for line in script.lines().map(str::trim).filter(|line| !line.is_empty()) {
        let output = fixture.run(line);
        assert!(!output.contains("NO,"), "{line}: {output}");
    }
}

/// Returns the chosen attempts with the name of each worker that they still run on.
fn parts(fixture: &Fixture, chosen: impl Fn(AttemptId, &Attempt) -> bool) -> Vec<String> {
    let state = &fixture.world.state;
    let mut parts = Vec::new();
    for (worker, row) in state.workers.iter() {
        for id in state.attempts_on(*worker) {
            let attempt = state.live_attempt(id).unwrap();
            if attempt.part_on(*worker).unwrap().is_live() && chosen(id, attempt) {
                parts.push(format!("{id} on {}", row.name));
            }
        }
    }
    parts
}

/// Schedules, and ends the preempted attempts one part at a time, until nothing changes.
fn settle(fixture: &mut Fixture) {
    for _ in 0..200 {
        let plan = fixture.plan(1000);
        fixture.apply_plan();
        match parts(fixture, |_, attempt| attempt.stop.is_some()).first() {
            Some(part) => run(fixture, &format!("end {part} exit 1")),
            None if plan.placements.is_empty() => return,
            None => {}
        }
    }
    panic!("the jobs keep preempting each other");
}

fn runs(fixture: &Fixture, job: u64) -> bool {
    fixture.world.state.active_of(JobId(job)) > 0
}

#[test]
fn a_loan_is_preempted_only_once_the_lender_can_start() {
    check(
        &format!(
            "{WAITING}
             job plain gpus 1
             explain 3
             job sweep gpus 1 array 0-3 preemptible
             follow
             plan
             end 1.0.1 ok
             follow
             end 4.0.1 exit 1
             follow
             end 4.1.1 exit 1
             end 4.2.1 exit 1
             follow"
        ),
        expect![[r#"
            1.0 -> a gpu 0
            3: QUEUED RESERVED, 1 ahead
              resources on a are reserved for job 2, which is ahead in the queue
              with --preemptible or a time limit (-t) of at most 10m, this job could use them now
              1 worker (a): resources available
              the start time is unknown: it depends on jobs without a time limit (--time)
            4.0 -> a gpu 1 (lent by 2)
            4.1 -> a gpu 2 (lent by 2)
            4.2 -> a gpu 3 (lent by 2)
            1 wait: RESOURCES
            1 wait: PRIORITY
            1 wait: RESERVED
            a reserved for 2 until some time
            3 wait: RESOURCES
            a reserved for 2 until some time
            1.0.1 ended: SUCCESS
            task 1.0 finished: SUCCESS
            job 1 finished: COMPLETED
            preempt 4.0.1
            preempt 4.1.1
            preempt 4.2.1
            1 wait: RESOURCES
            2 wait: RESERVED
            a reserved for 2 until 12:00:30
            4.0.1 ended: EXIT 1
            task 4.0 waits again
            1 wait: RESOURCES
            2 wait: RESERVED
            a reserved for 2 until 12:00:30
            4.1.1 ended: EXIT 1
            task 4.1 waits again
            4.2.1 ended: EXIT 1
            task 4.2 waits again
            2.0 -> a gpu 0 gpu 1 gpu 2 gpu 3
            2 wait: PRIORITY
        "#]],
    );
}

#[test]
fn short_jobs_start_only_while_the_start_is_unknown() {
    for order in ["fifo", "priority", "drf", "fair-share"] {
        let mut lab = fixture(&format!(
            "policy {order}
             {WAITING}
             job longer gpus 1 limit 11m
             job short gpus 1 limit 10m array 0-9
             follow"
        ));
        assert!(!runs(&lab, 3));
        assert_eq!(lab.world.state.active_of(JobId(4)), 3, "{order}");
        run(&mut lab, "start 4.0.1\nstart 4.1.1\nstart 4.2.1\n+1m\nend 1.0.1 ok");
        for task in 0..3 {
            assert_eq!(lab.plan(1000).placements, [], "{order}");
            run(&mut lab, &format!("end 4.{task}.1 ok"));
        }
        run(&mut lab, "follow");
        assert!(runs(&lab, 2), "{order}");
    }
}

#[test]
fn nothing_is_lent_that_the_lender_could_not_get_back_in_time() {
    for (rule, options, is_lent) in [
        ("", "preemptible", true),
        ("", "preemptible grace 11m", false),
        ("", "limit 1m grace 11m", false),
        ("policy preemptions 0", "preemptible", false),
        ("user ann max-gpus 5", "preemptible", false),
        ("user ann max-gpus 5", "limit 1m", false),
        ("user ann max-gpus 5", "preemptible user bob", true),
    ] {
        let lab = fixture(&format!("{WAITING}\n{rule}\njob small gpus 1 {options}\nfollow"));
        assert_eq!(runs(&lab, 3), is_lent, "{rule}; {options}");
    }
}

#[test]
fn a_job_that_may_not_borrow_does_not_hide_one_that_may() {
    let lab = fixture(&format!(
        "{WAITING}
         user ann max-gpus 5
         job own gpus 1 preemptible
         job plain gpus 1 user bob
         job slow gpus 1 user bob preemptible grace 1h
         job other gpus 1 user bob preemptible
         follow"
    ));
    assert_eq!([3, 4, 5, 6].map(|job| runs(&lab, job)), [false, false, false, true]);
}

#[test]
fn reclaiming_does_not_count_toward_the_limit_of_preemptions() {
    let mut lab = fixture("policy preemptions 1\nworker a cpus 8 gpus 4xT4:16G");
    run(&mut lab, "job small gpus 1 preemptible");
    for turn in 1..4 {
        let (long, wide) = (2 * turn, 2 * turn + 1);
        run(&mut lab, "job long gpus 1 prio 1\njob wide gpus 4 prio 1");
        settle(&mut lab);
        run(&mut lab, &format!("start 1.0.{turn}\nend {long}.0.1 ok"));
        settle(&mut lab);
        run(&mut lab, &format!("end {wide}.0.1 ok"));
    }
    assert!(lab.world.state.tasks.values().all(|task| task.preemptions == 0));
}

#[test]
fn a_loan_outlives_its_lender_and_gives_way_only_to_jobs_ahead_of_it() {
    for (before, after, is_reclaimed) in
        [("job next gpus 4", "", true), ("", "job next gpus 4", false)]
    {
        let mut lab = fixture(&format!(
            "{WAITING}\n{before}\njob small gpus 1 preemptible\n{after}\nfollow\ncancel 2\nend 1.0.1 ok"
        ));
        assert_eq!(!lab.plan(1000).preemptions.is_empty(), is_reclaimed);
        settle(&mut lab);
        assert!(runs(&lab, 3) && !runs(&lab, 4));
    }
}

#[test]
fn no_loan_is_preempted_for_workers_in_different_networks() {
    let mut lab = fixture(
        "worker a gpus 2xT4:16G
         worker b gpus 2xT4:16G
         job long gpus 1
         follow
         worker c gpus 2xT4:16G label network=cloud
         job wide nodes 2 gpus 2
         job small gpus 2 preemptible label worker=b
         follow",
    );
    assert!(runs(&lab, 3));
    assert_eq!(lab.plan(1000).preemptions, []);
    run(&mut lab, "end 1.0.1 ok");
    settle(&mut lab);
    assert!(runs(&lab, 2));
}

fn later_job() -> impl Strategy<Value = String> {
    let shapes = [
        "gpus 1",
        "gpus 2",
        "gpus 1 array 0-5",
        "gpus 1 nodes 2",
        "gpus 5 anywhere",
        "gpus 1 vram 6G shared",
    ];
    let kinds = ["", "preemptible", "preemptible", "preemptible limit 1h", "limit 1h"];
    (select(shapes.to_vec()), select(kinds.to_vec()))
        .prop_map(|(shape, kind)| format!("{shape} {kind}"))
}

proptest! {
    #![proptest_config(property_config("lending", 48))]

    #[test]
    fn no_gpu_idles_and_the_lender_starts_when_the_jobs_ahead_have_ended(
        order in select(vec!["fifo", "priority", "drf", "fair-share"]),
        wide in select(vec!["nodes 3 gpus 4", "nodes 3 gpus 3", "gpus 11 anywhere"]),
        later in prop::collection::vec(later_job(), 0..8),
    ) {
        let mut lab = fixture(&format!("policy {order}"));
        for name in ["a", "b", "c"] {
            run(&mut lab, &format!("worker {name} cpus 64 gpus 4xT4:16G"));
        }
        run(&mut lab, &format!("job long gpus 2\nfollow\njob wide {wide}"));
        for job in &later {
            run(&mut lab, &format!("job later {job}"));
            settle(&mut lab);
        }
        run(&mut lab, "job filler gpus 1 array 0-19 preemptible");
        settle(&mut lab);
        let state = &lab.world.state;
        for (id, worker) in state.workers.iter() {
            let free = state.free(*id).unwrap();
            prop_assert!(worker.gpus.iter().all(|gpu| free.gpus.get(&gpu.uuid) != Some(&gpu.memory)));
        }
        prop_assert!(!runs(&lab, 2));
        run(&mut lab, "end 1.0.1 ok");
        settle(&mut lab);
        prop_assert!(runs(&lab, 2));
    }
}
