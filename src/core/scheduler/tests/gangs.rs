//! Deadlocks and starvation of gangs that users of other schedulers have reported.

use expect_test::expect;

use super::check;

/// Volcano #5805: a gang that lost a member stayed incomplete forever while holding its other resources.
#[test]
fn a_gang_that_loses_a_member_releases_all_nodes_and_restarts() {
    check(
        "policy drf
         worker a cpus 4
         worker b cpus 4
         worker c cpus 4
         job gang user ann nodes 3 cpus 4 lost 1m
         follow
         start 1.0.1 on a
         start 1.0.1 on b
         start 1.0.1 on c
         job small user bob array 0-5 cpus 2
         silence c
         +2m
         giveup 1.0.1 on c
         follow
         end 1.0.1 on a NODE_LOST
         end 1.0.1 on b NODE_LOST
         follow
         back c
         follow
         end 2.0.1 ok
         end 2.1.1 ok
         end 2.2.1 ok
         end 2.3.1 ok
         follow",
        expect![[r#"
            1.0 -> a + b ranks 1..2 + c ranks 2..3
            1.0.1 started
            start 1.0.1 on b: nothing
            start 1.0.1 on c: nothing
            worker c is unreachable
            1.0.1 must stop
            1 wait: RESOURCES
            a reserved for 2 until 12:02:30
            end 1.0.1 on a NODE_LOST: nothing
            1.0.1 ended: NODE_LOST
            task 1.0 waits again
            2.0 -> a
            2.1 -> a
            2.2 -> b
            2.3 -> b
            1 wait: PRIORITY
            1 wait: NO_WORKERS
            worker c is back
            1 wait: RESOURCES
            1 wait: RESERVED
            a b c reserved for 1 until some time
            2.0.1 ended: SUCCESS
            task 2.0 finished: SUCCESS
            2.1.1 ended: SUCCESS
            task 2.1 finished: SUCCESS
            2.2.1 ended: SUCCESS
            task 2.2 finished: SUCCESS
            2.3.1 ended: SUCCESS
            task 2.3 finished: SUCCESS
            1.0 -> a + b ranks 1..2 + c ranks 2..3
            1 wait: PRIORITY
        "#]],
    );
}

/// Ray #65147: two gangs each took one of the two remaining workers and waited for a second.
#[test]
fn two_gangs_that_could_each_hold_half_run_one_after_the_other() {
    check(
        "worker a cpus 4
         worker b cpus 4
         job red nodes 2 cpus 4
         job blue nodes 2 cpus 4
         disconnect b
         follow
         reconnect b
         follow
         end 1.0.1 on a ok
         follow
         end 1.0.1 on b ok
         follow",
        expect![[r#"
            2 wait: NO_WORKERS
            1.0 -> a + b ranks 1..2
            1 wait: PRIORITY
            end 1.0.1 on a ok: nothing
            1 wait: RESOURCES
            1.0.1 ended: SUCCESS
            task 1.0 finished: SUCCESS
            job 1 finished: COMPLETED
            2.0 -> a + b ranks 1..2
        "#]],
    );
}

/// Nomad #4746: a stream of small low-priority jobs starved a large high-priority job.
#[test]
fn small_jobs_of_low_priority_do_not_pass_a_large_one_of_high_priority() {
    check(
        "worker a cpus 4
         job small array 0-99 cpus 1
         follow
         job large prio 5 cpus 4
         end 1.0.1 ok
         follow
         end 1.1.1 ok
         end 1.2.1 ok
         follow
         end 1.3.1 ok
         follow",
        expect![[r#"
            1.0 -> a
            1.1 -> a
            1.2 -> a
            1.3 -> a
            1 wait: PRIORITY
            1.0.1 ended: SUCCESS
            task 1.0 finished: SUCCESS
            1 wait: RESOURCES
            1 wait: RESERVED
            a reserved for 2 until some time
            1.1.1 ended: SUCCESS
            task 1.1 finished: SUCCESS
            1.2.1 ended: SUCCESS
            task 1.2 finished: SUCCESS
            1 wait: RESOURCES
            1 wait: RESERVED
            a reserved for 2 until some time
            1.3.1 ended: SUCCESS
            task 1.3 finished: SUCCESS
            2.0 -> a
            1 wait: PRIORITY
        "#]],
    );
}
