//! Tests of jobs whose nodes must be coordinated: the workers that they may use, and the wait for their common start.

use expect_test::expect;

use super::check;

#[test]
fn a_job_that_needs_coordination_spans_only_new_workers() {
    check(
        "level 26
         worker old capable gpus 2xT4:16G
         worker new gangs gpus 2xT4:16G
         job fixed nodes 2 synced
         job spread anywhere gpus 4 synced
         job small anywhere gpus 2 synced label worker=old
         job plain nodes 2
         plan
         level 27
         plan
         infeasible 1
         explain 1
         explain 2
         worker newer gangs gpus 2xT4:16G
         plan",
        expect![[r#"
            feature level 26
            1.0 -> old + new ranks 1..2
            2.0 -> old gpu 0 gpu 1 ranks 0..2 + new gpu 0 gpu 1 ranks 2..4
            4.0 -> old + new ranks 1..2
            1 wait: PRIORITY
            old reserved for 3 until some time
            feature level 27
            3.0 -> old gpu 0 gpu 1
            4.0 -> old + new ranks 1..2
            2 wait: INFEASIBLE
            feasible
            1: QUEUED INFEASIBLE
              the job waits for a DRIGS upgrade on old, to support `--launcher command` and coordinated nodes
            2: QUEUED INFEASIBLE
              the job waits for a DRIGS upgrade on old, to support `--launcher command` and coordinated nodes
            1.0 -> new + newer ranks 1..2
            2.0 -> new gpu 0 gpu 1 ranks 0..2 + newer gpu 0 gpu 1 ranks 2..4
            3.0 -> old gpu 0 gpu 1
            4.0 -> new + newer ranks 1..2
        "#]],
    );
}

#[test]
fn only_new_workers_restore_a_checkpoint_of_several_nodes() {
    check(
        "level 27
         worker a gangs
         worker b gangs
         job j nodes 2 synced
         place 1.0 on a on b
         blob checkpoint 1.0.1 x 1M on a seq 1
         blob checkpoint 1.0.1 y 1M on b seq 1
         end 1.0.1 on a exit 1
         end 1.0.1 on b exit 1
         worker old capable
         job resumed synced resume 1 label worker=old
         job fresh synced label worker=old
         plan
         explain 2",
        expect![[r#"
            feature level 27
            1.0.1 placed
            blob checkpoint 1.0.1 x 1M on a seq 1: nothing
            blob checkpoint 1.0.1 y 1M on b seq 1: nothing
            1.0.1 must stop
            1.0.1 ended: EXIT 1
            task 1.0 finished: EXIT 1
            job 1 finished: FAILED
            3.0 -> old
            1 wait: INFEASIBLE
            2: QUEUED INFEASIBLE
              the job waits for a DRIGS upgrade on old, to support `--launcher command` and coordinated nodes
        "#]],
    );
}

#[test]
fn the_late_node_is_named_and_the_time_limit_counts_from_the_common_start() {
    check(
        "level 27
         worker a gangs cpus 1
         worker b gangs cpus 1
         job j nodes 2 limit 10m
         follow
         job next
         start 1.0.1 on a
         reach ready 0s 1.0.1 on a
         +1h
         explain 1
         starts
         start 1.0.1 on b
         reach ready 0s 1.0.1 on b
         +1m
         explain 1
         starts",
        expect![[r#"
            feature level 27
            1.0 -> a + b ranks 1..2
            1.0.1 started
            reach ready 0s 1.0.1 on a: nothing
            1: RUNNING
              1.0.1 is running on a, b, started 1h ago; its time limit of 10m begins after its setup
              1.0.1 waits for b; its command starts when all its nodes are ready
            2: starts at 13:10:00
            start 1.0.1 on b: nothing
            reach ready 0s 1.0.1 on b: nothing
            1: RUNNING
              1.0.1 is running on a, b, started 1h1m ago, reaches its time limit in 9m
            2: starts at 13:10:00
        "#]],
    );
}
