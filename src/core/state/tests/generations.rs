//! Tests of a cluster after a recovery or restore.

use expect_test::expect;

use crate::state::testing::{World, check};

#[test]
fn nothing_that_may_still_run_is_run_twice() {
    check(
        "worker a
         worker b
         job runs
         job waits
         place 1.0 on a
         start 1.0.1 on a
         anew
         show
         +10h
         giveup 1.0.1
         worker c
         place 2.0 on c
         job later
         place 1000001.0 on c
         worker a
         place 2.0 on c
         settle a
         place 2.0 on c
         forget b
         place 2.0 on c
         show
         end 1.0.1 on a ok
         show",
        expect![[r#"
            1.0.1 placed
            1.0.1 started
            a new generation
            job 1 runs: RECOVERING
            job 2 waits: QUEUED, queued 0
            task 1.0: RECOVERING as 1 on a running
            worker a w1 e1: 7/8 CPUs, 16G/16G memory estranged unreachable since 12:00:00
            worker b w2 e1: 8/8 CPUs, 16G/16G memory estranged unreachable since 12:00:00
            giveup 1.0.1: NO, worker w1 has not reconnected since the cluster was recovered or restored, so its attempts cannot time out
            place 2.0 on c: NO, job 2 may already be running on a worker that has not reconnected since the cluster was recovered or restored
            1000001.0.1002 placed
            place 2.0 on c: NO, job 2 may already be running on a worker that has not reconnected since the cluster was recovered or restored
            a settled
            place 2.0 on c: NO, job 2 may already be running on a worker that has not reconnected since the cluster was recovered or restored
            worker w2 forgotten
            2.0.1002 placed
            job 1 runs: RUNNING
            job 2 waits: SCHEDULED
            job 1000001 later: SCHEDULED
            task 1.0: RUNNING as 1 on a running
            task 2.0: SCHEDULED as 1002 on c
            task 1000001.0: SCHEDULED as 1002 on c
            worker a w1 e1: 7/8 CPUs, 16G/16G memory
            worker c w3 e1: 6/8 CPUs, 16G/16G memory
            1.0.1 ended: SUCCESS
            task 1.0 finished: SUCCESS
            job 1 finished: COMPLETED
            job 1 runs: COMPLETED, completed 0
            job 2 waits: SCHEDULED
            job 1000001 later: SCHEDULED
            task 2.0: SCHEDULED as 1002 on c
            task 1000001.0: SCHEDULED as 1002 on c
            worker a w1 e1: 8/8 CPUs, 16G/16G memory
            worker c w3 e1: 6/8 CPUs, 16G/16G memory
        "#]],
    );
}

#[test]
fn only_older_jobs_skip_attempt_numbers() {
    check(
        "level 7
         worker a
         job one
         anew
         worker a
         settle a
         job two
         place 1.0 on a
         place 1000001.0 on a
         anew
         worker a
         settle a
         job three
         place 2000001.0 on a",
        expect![[r#"
            feature level 7
            a new generation
            a settled
            1.0.1001 placed
            1000001.0.1 placed
            a new generation
            a settled
            2000001.0.1 placed
        "#]],
    );
}

#[test]
fn a_rebooted_worker_is_reconciled() {
    check(
        "worker a
         job one
         place 1.0 on a
         anew
         worker a epoch 2
         settle a
         show
         anew
         forget a
         anew
         show",
        expect![[r#"
            1.0.1 placed
            a new generation
            settle a: nothing
            job 1 one: RECOVERING
            task 1.0: RECOVERING, 0 own failures, 1 others, avoids a
            worker a w1 e2: 8/8 CPUs, 16G/16G memory
            a new generation
            worker w1 forgotten
            a new generation
            job 1 one: RECOVERING
            task 1.0: RECOVERING, 0 own failures, 1 others, avoids w1
        "#]],
    );
}

#[test]
fn no_job_depends_on_one_that_was_lost() {
    check(
        "level 3
         job one
         anew
         job two
         anew
         job three
         job a after ok 1
         job b after ok 2
         job c after any 1000000
         job d after notok 1000002
         job e after ok 1000001
         show",
        expect![[r#"
            feature level 3
            a new generation
            a new generation
            job b after ok 2: NO, cannot depend on job 2: no such job
            job c after any 1000000: NO, cannot depend on job 1000000: no such job
            job d after notok 1000002: NO, cannot depend on job 1000002: no such job
            job 1 one: QUEUED, queued 0
            job 1000001 two: QUEUED, queued 0
            job 2000001 three: QUEUED, queued 0
            job 2000002 a: PENDING, queued 0, waits afterok:1
            job 2000003 e: PENDING, queued 0, waits afterok:1000001
        "#]],
    );
}

/// The former worker may have got its GPU back in the lost log entries.
#[test]
fn a_worker_waits_until_the_former_worker_of_its_gpu_is_forgotten() {
    check(
        "worker a gpus 1xT4:16G
         silence a
         worker b gpus 1xT4:16G of a
         job one gpus 1
         place 1.0 on b gpu 0
         anew
         back a
         back b
         forget a
         back b",
        expect![[r#"
            worker a is unreachable
            1.0.1 placed
            a new generation
            back a: NO, GPU GPU-a-T4-0 is claimed by two workers; only one worker may manage a GPU
            back b: NO, GPU GPU-a-T4-0 is claimed by two workers; only one worker may manage a GPU
            worker w1 forgotten
            worker b is back
        "#]],
    );
}

#[test]
fn skipped_ids_are_not_counted_as_jobs() {
    let mut world = World::default();
    for line in ["level 3", "job one", "job two", "anew", "job three", "anew"] {
        world.run(line);
    }
    let counters = &world.state.counters;
    assert_eq!((counters.jobs_submitted, counters.jobs_taken()), (2_000_000, 3));
}
