//! Tests of queue orders, placement rules, quotas, reservations and preemption.

use expect_test::expect;

use super::{Fixture, check};

/// The example in Ghodsi et al., "Dominant Resource Fairness", NSDI 2011, section 4.1: on 9 CPUs and 18 GB, one user gets 3 tasks
/// of (1 CPU, 4 GB) and the other gets 2 tasks of (3 CPUs, 1 GB).
#[test]
fn drf_reproduces_the_example_from_the_paper() {
    check(
        "policy drf
         worker a cpus 9 mem 18G
         job a user ann array 0-9 cpus 1 mem 4G
         job b user bob array 0-9 cpus 3 mem 1G
         plan",
        expect![[r#"
            1.0 -> a
            2.0 -> a
            1.1 -> a
            2.1 -> a
            1.2 -> a
            2 wait: PRIORITY
        "#]],
    );
}

#[test]
fn drf_shares_between_queues_then_between_users() {
    check(
        "policy drf
         worker a cpus 12
         queue big weight 2
         queue small
         user cid weight 3
         job one user ann queue big array 0-99
         job two user bob queue small array 0-99
         job three user cid queue small array 0-99
         plan",
        expect![[r#"
            1.0 -> a
            2.0 -> a
            1.1 -> a
            3.0 -> a
            1.2 -> a
            1.3 -> a
            3.1 -> a
            1.4 -> a
            1.5 -> a
            3.2 -> a
            1.6 -> a
            1.7 -> a
            3 wait: PRIORITY
        "#]],
    );
}

#[test]
fn ageing_raises_priority() {
    check(
        "policy ageing 1h
         worker a cpus 1
         job old
         +90m
         job urgent prio 1
         job more-urgent prio 2
         plan
         policy fifo
         plan",
        expect![[r#"
            3.0 -> a
            2 wait: PRIORITY
            1.0 -> a
            2 wait: PRIORITY
        "#]],
    );
}

#[test]
fn placement_rules_select_different_workers() {
    let setup = "worker a cpus 8 mem 16G gpus 4xT4:16G
         worker b cpus 8 mem 16G gpus 4xT4:16G
         worker c cpus 8 mem 16G gpus 2xT4:16G
         job first gpus 1
         place 1.0 on b gpu 0
         job next gpus 1";
    for (rule, expected) in [
        (
            "first-fit",
            expect![[r#"
            1.0.1 placed
            2.0 -> a gpu 0
        "#]],
        ),
        (
            "best-fit",
            expect![[r#"
            1.0.1 placed
            2.0 -> c gpu 0
        "#]],
        ),
        (
            "bin-pack",
            expect![[r#"
            1.0.1 placed
            2.0 -> b gpu 1
        "#]],
        ),
        (
            "spread",
            expect![[r#"
            1.0.1 placed
            2.0 -> a gpu 0
        "#]],
        ),
    ] {
        check(&format!("{setup}\npolicy {rule}\nplan"), expected);
    }
}

#[test]
fn user_gpu_quota_is_enforced() {
    check(
        "worker a cpus 32 gpus 8xA100:80G
         user ann max-gpus 2
         job one gpus 1
         job two gpus 2
         job three gpus 1
         job four user bob gpus 2
         follow
         explain 2",
        expect![[r#"
            1.0 -> a gpu 0
            3.0 -> a gpu 1
            4.0 -> a gpu 2 gpu 3
            1 wait: QUOTA
            2: QUEUED QUOTA
              user `ann` is using 2 of its quota of 2 GPUs; this job needs 2 more
              the start time is unknown: it depends on jobs without a time limit (--time)
        "#]],
    );
}

#[test]
fn reserved_workers_are_idle_when_the_reservation_starts() {
    check(
        "worker a cpus 2
         worker b cpus 2
         book demo a for ann from 14:00:00 until 15:00:00
         job long user bob cpus 2 limit 3h
         job brief user bob cpus 2 limit 1h
         job unlimited user bob cpus 2
         job ours user ann cpus 2
         plan
         +2h
         plan
         +1h
         plan",
        expect![[r#"
            1.0 -> b
            2.0 -> a
            2 wait: PRIORITY
            1.0 -> b
            4.0 -> a
            2 wait: RESERVED
            b reserved for 2 until 17:00:30
            1.0 -> a
            2.0 -> b
            2 wait: PRIORITY
        "#]],
    );
}

#[test]
fn report_49_gangs_only_form_where_workers_reach_each_other() {
    check(
        "worker a label network=lab
         worker b label network=cloud
         worker c label network=cloud
         worker d ephemeral
         job pair nodes 2
         job three nodes 3
         plan
         explain 2",
        expect![[r#"
            1.0 -> b + c ranks 1..2
            1 wait: INFEASIBLE
            2: QUEUED INFEASIBLE
              3 nodes requested, but no 3 suitable workers share a network (have the same value of the label `network`)
        "#]],
    );
}

#[test]
fn gangs_stay_in_one_rack_if_they_can() {
    check(
        "worker a cpus 1 label rack=1
         worker b cpus 1 label rack=2
         worker c cpus 1 label rack=2
         worker d cpus 1 label rack=3
         worker e cpus 1 label rack=3
         worker f cpus 1 label rack=3
         job pair nodes 2
         job three nodes 3
         plan",
        expect![[r#"
            1.0 -> b + c ranks 1..2
            2.0 -> d + e ranks 1..2 + f ranks 2..3
        "#]],
    );
}

#[test]
fn nodes_any_spreads_gpus_over_workers() {
    check(
        "worker a cpus 8 gpus 2xA100:80G
         worker b cpus 8 gpus 4xA100:80G
         job small gpus 1
         follow
         job scattered anywhere gpus 5 cpus 5
         job greedy anywhere gpus 7
         follow
         explain 3
         job waits anywhere gpus 6
         job later gpus 1
         end 1.0.1 ok
         end 2.0.1 on b ok
         plan",
        expect![[r#"
            1.0 -> a gpu 0
            2.0 -> b gpu 0 gpu 1 gpu 2 gpu 3 ranks 0..4 + a gpu 1 ranks 4..5
            1 wait: INFEASIBLE
            3: QUEUED INFEASIBLE
              no worker can run this job: 7 GPUs requested, but the largest group of workers that share a network has 6
            1.0.1 ended: SUCCESS
            task 1.0 finished: SUCCESS
            job 1 finished: COMPLETED
            end 2.0.1 on b ok: nothing
            1 wait: RESOURCES
            1 wait: RESERVED
            1 wait: INFEASIBLE
            a b reserved for 4 until some time
        "#]],
    );
}

#[test]
fn well_connected_gpus_are_chosen_and_left_together() {
    check(
        "policy topology-aware
         worker slow cpus 32 gpus 4xA100:80G topology SYS/SYS,SYS/SYS,SYS,SYS
         worker pairs cpus 32 gpus 4xA100:80G topology NV4/SYS,SYS/SYS,SYS,NV4
         worker unknown cpus 32 gpus 4xA100:80G
         job one gpus 1
         job two gpus 2
         job three gpus 2
         plan
         policy best-fit
         job asks gpus 2
         plan",
        expect![[r#"
            1.0 -> slow gpu 0
            2.0 -> pairs gpu 0 gpu 1
            3.0 -> pairs gpu 2 gpu 3
            1.0 -> slow gpu 0
            2.0 -> slow gpu 1 gpu 2
            3.0 -> pairs gpu 0 gpu 1
            4.0 -> pairs gpu 2 gpu 3
        "#]],
    );
}

#[test]
fn a_job_must_end_before_its_worker_shuts_down() {
    check(
        "worker notebook ephemeral cpus 4 leaves 14:00:00
         job long limit 3h
         job short limit 1h
         job unknown
         plan
         at 14:00:00
         plan",
        expect![[r#"
            2.0 -> notebook
            3.0 -> notebook
            1 wait: RESERVED
            3 wait: RESERVED
        "#]],
    );
}

/// With `fifo`, the newer job is scheduled last regardless of priority, so its victims would retake the freed capacity.
#[test]
fn no_preemption_if_the_victim_would_be_scheduled_first() {
    check(
        "policy fifo
         worker a cpus 8 gpus 2xA100:80G
         job early gpus 1 preemptible
         job early gpus 1 preemptible
         follow
         start 1.0.1
         start 2.0.1
         +1m
         job urgent prio 9 gpus 2
         follow
         explain 3
         policy priority
         follow",
        expect![[r#"
            1.0 -> a gpu 0
            2.0 -> a gpu 1
            1.0.1 started
            2.0.1 started
            1 wait: RESOURCES
            3: QUEUED RESOURCES
              1 worker (a): insufficient GPUs (2 requested, 0 free)
              1.0.1 is using 1 GPU, 1 CPU on a; no time limit
              2.0.1 is using 1 GPU, 1 CPU on a; no time limit
              the start time is unknown: it depends on jobs without a time limit (--time)
            preempt 1.0.1
            preempt 2.0.1
            1 wait: RESOURCES
            a reserved for 3 until 12:01:30
        "#]],
    );
}

/// A job over its quota must not inherit the reason of an equivalent job ahead of it.
#[test]
fn quota_is_reported_behind_an_equivalent_job() {
    check(
        "user bob max-gpus 1
         worker a cpus 8 gpus 2xA100:80G
         job first gpus 2 limit 1h
         follow
         start 1.0.1
         job second gpus 2 limit 1h
         job third user bob gpus 2 limit 1h
         explain 2
         explain 3",
        expect![[r#"
            1.0 -> a gpu 0 gpu 1
            1.0.1 started
            2: QUEUED RESOURCES, starts at 13:00:00
              1 worker (a): insufficient GPUs (2 requested, 0 free)
              1.0.1 is using 2 GPUs, 1 CPU on a; ends in 1h at the latest
            3: QUEUED QUOTA, 1 ahead
              user `bob` is using 0 of its quota of 1 GPU; this job needs 2 more
        "#]],
    );
}

#[test]
fn higher_priority_preempts_lower_priority() {
    check(
        "worker a cpus 8 gpus 4xA100:80G
         job firm gpus 1
         job first gpus 1 preemptible grace 30s
         +1m
         job second gpus 1 preemptible grace 30s
         job third gpus 1 preemptible grace 30s
         follow
         start 2.0.1
         start 3.0.1
         start 4.0.1
         +1m
         job urgent prio 5 gpus 2
         job same prio 0 gpus 1
         follow
         follow
         explain 5
         end 3.0.1 signal 15
         follow
         end 4.0.1 signal 15
         follow
         show",
        expect![[r#"
            1.0 -> a gpu 0
            2.0 -> a gpu 1
            3.0 -> a gpu 2
            4.0 -> a gpu 3
            2.0.1 started
            3.0.1 started
            4.0.1 started
            preempt 2.0.1
            preempt 3.0.1
            2 wait: RESOURCES
            a reserved for 5 until 12:02:30
            2 wait: RESOURCES
            a reserved for 5 until 12:02:30
            5: QUEUED RESOURCES, starts at 12:02:30
              1 worker (a): insufficient GPUs (2 requested, 0 free)
              2.0.1 is using 1 GPU, 1 CPU on a; ends in 30s at the latest
              3.0.1 is using 1 GPU, 1 CPU on a; ends in 30s at the latest
              1.0.1 is using 1 GPU, 1 CPU on a; no time limit
              4.0.1 is using 1 GPU, 1 CPU on a; no time limit
            3.0.1 ended: SIGNAL 15
            task 3.0 waits again
            1 wait: RESOURCES
            2 wait: RESERVED
            a reserved for 5 until 12:02:30
            4.0.1 ended: SIGNAL 15
            task 4.0 finished: SIGNAL 15
            job 4 finished: FAILED
            5.0 -> a gpu 2 gpu 3
            2 wait: PRIORITY
            job 1 firm: SCHEDULED
            job 2 first: RUNNING
            job 3 second: QUEUED
            job 4 third: FAILED, failed 0, first failure 0 SIGNAL 15
            job 5 urgent: SCHEDULED
            job 6 same: QUEUED, queued 0
            task 1.0: SCHEDULED as 1 on a gpu 0
            task 2.0: RUNNING as 1 on a gpu 1 running, stopping (Preempted)
            task 3.0: QUEUED
            task 5.0: SCHEDULED as 1 on a gpu 2 gpu 3
            worker a w1 e1: 5/8 CPUs, 16G/16G memory, gpu 0 0B/80G, gpu 1 0B/80G, gpu 2 0B/80G, gpu 3 0B/80G
        "#]],
    );
}

#[test]
fn a_queue_gets_its_guaranteed_gpus_back() {
    check(
        "worker a cpus 8 gpus 4xA100:80G
         queue ours guaranteed 2
         job borrower array 0-9 gpus 1 preemptible
         follow
         job owner queue ours array 0-9 gpus 1
         follow
         end 1.0.1 signal 15
         end 1.1.1 signal 15
         follow",
        expect![[r#"
            1.0 -> a gpu 0
            1.1 -> a gpu 1
            1.2 -> a gpu 2
            1.3 -> a gpu 3
            1 wait: PRIORITY
            preempt 1.0.1
            2 wait: RESOURCES
            a reserved for 2 until 12:00:30
            1.0.1 ended: SIGNAL 15
            task 1.0 waits again
            1.1.1 ended: SIGNAL 15
            task 1.1 finished: SIGNAL 15
            2.0 -> a gpu 0
            2.1 -> a gpu 1
            2 wait: PRIORITY
        "#]],
    );
}

#[test]
fn a_gang_is_preempted_on_all_nodes_up_to_the_limit() {
    check(
        "policy preemptions 1
         worker a cpus 1
         worker b cpus 1
         job gang nodes 2 preemptible
         follow
         start 1.0.1 on a
         start 1.0.1 on b
         job urgent prio 1
         follow
         end 1.0.1 on a signal 15
         follow
         end 1.0.1 on b signal 15
         follow
         end 2.0.1 ok
         follow
         job again prio 1
         follow",
        expect![[r#"
            1.0 -> a + b ranks 1..2
            1.0.1 started
            start 1.0.1 on b: nothing
            preempt 1.0.1
            1 wait: RESOURCES
            a reserved for 2 until 12:00:30
            end 1.0.1 on a signal 15: nothing
            2.0 -> a
            1.0.1 ended: SIGNAL 15
            task 1.0 waits again
            1 wait: RESOURCES
            2.0.1 ended: SUCCESS
            task 2.0 finished: SUCCESS
            job 2 finished: COMPLETED
            1.0 -> a + b ranks 1..2
            1 wait: RESOURCES
        "#]],
    );
}

#[test]
fn the_shortest_remaining_service_goes_first() {
    check(
        "policy srsf
         worker a cpus 8 gpus 2xA100:80G
         job long gpus 2 limit 10h preemptible
         follow
         start 1.0.1
         +6m
         job wide gpus 2 limit 1h
         job brief gpus 1 limit 1h
         follow
         end 1.0.1 signal 15
         follow",
        expect![[r#"
            1.0 -> a gpu 0 gpu 1
            1.0.1 started
            preempt 1.0.1
            2 wait: RESOURCES
            a reserved for 3 until 12:06:30
            1.0.1 ended: SIGNAL 15
            task 1.0 waits again
            3.0 -> a gpu 0
            2 wait: PRIORITY
        "#]],
    );
}

#[test]
fn preemptible_jobs_may_use_reserved_capacity_under_srsf() {
    check(
        "policy srsf
         worker a cpus 8 gpus 4xA100:80G
         job runs gpus 2 limit 10h
         follow
         start 1.0.1
         job first gpus 4 limit 1h
         job firm gpus 1 limit 20h
         job yielding gpus 1 limit 21h preemptible
         follow",
        expect![[r#"
            1.0 -> a gpu 0 gpu 1
            1.0.1 started
            4.0 -> a gpu 2
            1 wait: RESOURCES
            1 wait: RESERVED
            a reserved for 2 until 22:00:30
        "#]],
    );
}

#[test]
fn no_preemption_on_workers_that_the_job_cannot_use() {
    check(
        "worker a cpus 2 leaves 12:30:00
         worker b cpus 2
         book demo b for ann from 12:00:00 until 14:00:00
         job brief user bob cpus 2 limit 10m preemptible
         job theirs user ann cpus 2 preemptible
         follow
         job urgent user bob prio 9 cpus 2 limit 1h
         job short user bob cpus 1 limit 1m
         follow
         explain 3",
        expect![[r#"
            1.0 -> a
            2.0 -> b
            2 wait: RESOURCES
            3: QUEUED RESOURCES, starts at 14:00:30
              b: reserved for other users (reservation demo: ends in 2h)
              a shuts down in 30m, but the job's time limit is 1h, so the job might not finish there in time
              2 workers (a, b): insufficient CPUs (2 requested, 0 free)
              1.0.1 is using 2 CPUs on a; ends in 10m30s at the latest
              2.0.1 is using 2 CPUs on b; no time limit
        "#]],
    );
}

#[test]
fn no_backfill_reservation_on_a_worker_that_shuts_down() {
    check(
        "worker notebook ephemeral cpus 8 gpus 8xH100:80G leaves 12:05:00
         job long gpus 8 limit 1h
         job short gpus 1 limit 10s
         follow
         explain 1",
        expect![[r#"
            2.0 -> notebook gpu 0
            1 wait: RESERVED
            1: QUEUED RESOURCES
              notebook shuts down in 5m, but the job's time limit is 1h, so the job might not finish there in time
              1 worker (notebook): insufficient GPUs (8 requested, 7 free)
              2.0.1 is using 1 GPU, 1 CPU on notebook; ends in 40s at the latest
        "#]],
    );
}

#[test]
fn priority_does_not_preempt_guaranteed_gpus() {
    check(
        "policy preemptions 1000
         worker a cpus 8 gpus 4xA100:80G
         queue ours guaranteed 4
         job urgent gpus 4 prio 9 preemptible
         follow
         start 1.0.1
         job owner queue ours gpus 4 preemptible
         follow
         end 1.0.1 signal 15
         follow
         start 2.0.1
         follow",
        expect![[r#"
            1.0 -> a gpu 0 gpu 1 gpu 2 gpu 3
            1.0.1 started
            preempt 1.0.1
            1 wait: RESOURCES
            a reserved for 2 until 12:00:30
            1.0.1 ended: SIGNAL 15
            task 1.0 waits again
            2.0 -> a gpu 0 gpu 1 gpu 2 gpu 3
            1 wait: PRIORITY
            2.0.1 started
            1 wait: RESOURCES
        "#]],
    );
}

#[test]
fn a_preempted_job_keeps_its_queue_position() {
    check(
        "worker a cpus 8 gpus 4xA100:80G
         worker b cpus 8 gpus 4xA100:80G
         job gang nodes 2 gpus 4 preemptible
         follow
         start 1.0.1 on a
         start 1.0.1 on b
         job younger gpus 2 limit 10m
         follow
         job urgent gpus 1 limit 1m prio 7
         follow
         end 1.0.1 on a signal 15
         follow
         end 1.0.1 on b signal 15
         follow
         +1m
         end 3.0.1 ok
         follow",
        expect![[r#"
            1.0 -> a gpu 0 gpu 1 gpu 2 gpu 3 + b gpu 0 gpu 1 gpu 2 gpu 3 ranks 1..2
            1.0.1 started
            start 1.0.1 on b: nothing
            1 wait: RESOURCES
            preempt 1.0.1
            2 wait: RESOURCES
            a reserved for 3 until 12:00:30
            end 1.0.1 on a signal 15: nothing
            3.0 -> a gpu 0
            1 wait: RESERVED
            1.0.1 ended: SIGNAL 15
            task 1.0 waits again
            1 wait: RESOURCES
            1 wait: RESERVED
            a b reserved for 1 until 12:01:30
            3.0.1 ended: SUCCESS
            task 3.0 finished: SUCCESS
            job 3 finished: COMPLETED
            1.0 -> a gpu 0 gpu 1 gpu 2 gpu 3 + b gpu 0 gpu 1 gpu 2 gpu 3 ranks 1..2
            1 wait: PRIORITY
        "#]],
    );
}

#[test]
fn nodes_any_preempts_on_several_workers() {
    check(
        "worker a cpus 8 gpus 4xA100:80G
         worker b cpus 8 gpus 4xA100:80G
         worker c cpus 8 gpus 4xA100:80G
         job one gpus 4 preemptible
         job two gpus 4 preemptible
         job three gpus 2 preemptible
         job four gpus 2 preemptible
         follow
         job scattered anywhere gpus 6 cpus 6 prio 9
         explain 5
         follow
         follow
         end 3.0.1 signal 15
         follow
         end 4.0.1 signal 15
         follow",
        expect![[r#"
            1.0 -> a gpu 0 gpu 1 gpu 2 gpu 3
            2.0 -> b gpu 0 gpu 1 gpu 2 gpu 3
            3.0 -> c gpu 0 gpu 1
            4.0 -> c gpu 2 gpu 3
            5: QUEUED RESOURCES, starts at 12:00:30
              the job needs 6 free GPUs on workers in the same network
              3 workers (a, b, c): 0 GPUs free
              1.0.1 is using 4 GPUs, 1 CPU on a; no time limit
              2.0.1 is using 4 GPUs, 1 CPU on b; no time limit
              3.0.1 is using 2 GPUs, 1 CPU on c; no time limit
              4.0.1 is using 2 GPUs, 1 CPU on c; no time limit
            preempt 1.0.1
            preempt 3.0.1
            1 wait: RESOURCES
            a c reserved for 5 until 12:00:30
            1 wait: RESOURCES
            a c reserved for 5 until 12:00:30
            3.0.1 ended: SIGNAL 15
            task 3.0 waits again
            1 wait: RESOURCES
            1 wait: RESERVED
            a c reserved for 5 until 12:00:30
            4.0.1 ended: SIGNAL 15
            task 4.0 finished: SIGNAL 15
            job 4 finished: FAILED
            3.0 -> c gpu 0 gpu 1
            1 wait: RESOURCES
            a c reserved for 5 until 12:00:30
        "#]],
    );
}

/// The first job of one sweep took ten hours, and that of another one minute. Each sweep's second job is expected to do the same.
#[test]
fn las_estimates_run_times_from_the_same_sweep() {
    let mut fixture = Fixture::default();
    let history = "worker a cpus 1
        job long-1
        job long-2
        +20m
        job short-1
        job short-2
        place 1.0 on a
        start 1.0.1
        +10h
        end 1.0.1 ok
        place 3.0 on a
        start 3.0.1
        +1m
        end 3.0.1 ok";
    history.lines().for_each(|line| drop(fixture.run(line)));
    let mut first_under = |order: &str| {
        fixture.run(&format!("policy {order}"));
        fixture.run("plan").lines().next().map(str::to_owned)
    };
    assert_eq!(first_under("las").as_deref(), Some("4.0 -> a"));
    assert_eq!(first_under("fifo").as_deref(), Some("2.0 -> a"));
}
