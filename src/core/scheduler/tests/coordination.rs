//! Tests of jobs whose nodes must be coordinated: the wait for their common start.

use expect_test::expect;

use super::check;

#[test]
fn the_late_node_is_named_and_the_time_limit_counts_from_the_common_start() {
    check(
        "worker a gangs cpus 1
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
