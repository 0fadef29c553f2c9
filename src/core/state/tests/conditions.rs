//! Dependencies on starts, single tasks, corresponding tasks and job names.

use expect_test::expect;

use crate::state::testing::check;

#[test]
fn after_waits_for_a_start_or_an_end() {
    check(
        "level 10
        worker a
        job source array 0-2
        job any when after:1
        job second when after:1.1
        job third when after:1.2
        place 1.0 on a
        place 2.0 on a
        start 1.0.1
        place 1.1 on a
        start 1.1.1
        cancel 1.2
        job late when after:1
        place 5.0 on a",
        expect![[r#"
            feature level 10
            1.0.1 placed
            place 2.0 on a: NO, task 2.0 cannot be assigned to a worker, because it is not waiting to be scheduled
            1.0.1 started
            job 2 unblocked
            1.1.1 placed
            1.1.1 started
            job 3 unblocked
            job 4 unblocked
            5.0.1 placed
        "#]],
    );
}

#[test]
fn a_job_can_wait_for_one_task() {
    check(
        "level 10
        worker a
        job source array 0-2
        job missing when afterok:1.3
        job ok when afterok:1.1
        job not-ok when afternotok:1.1
        job any when afterany:1.0
        job chained when afterok:3.0
        place 1.1 on a
        end 1.1.1 ok
        cancel 1.0
        job late when afterok:1.0
        show",
        expect![[r#"
            feature level 10
            job missing when afterok:1.3: NO, cannot depend on afterok:1.3: job 1 has no task 3
            1.1.1 placed
            1.1.1 ended: SUCCESS
            task 1.1 finished: SUCCESS
            job 2 unblocked
            job 3 finished: FAILED
            job 5 finished: FAILED
            job 4 unblocked
            job 1 source: QUEUED, queued 2, completed 1, cancelled 0
            job 2 ok: QUEUED, queued 0
            job 3 not-ok: FAILED, failed 0, first failure 0 DEPENDENCY_FAILED (unmet dependency afternotok:1.1)
            job 4 any: QUEUED, queued 0
            job 5 chained: FAILED, failed 0, first failure 0 DEPENDENCY_FAILED (unmet dependency afterok:3.0)
            job 6 late: FAILED, failed 0, first failure 0 DEPENDENCY_FAILED (unmet dependency afterok:1.0)
            worker a w1 e1: 8/8 CPUs, 16G/16G memory
        "#]],
    );
}

#[test]
fn aftercorr_releases_and_fails_single_tasks() {
    check(
        "level 10
        worker a
        job source array 0-2
        job wide array 0-3 when aftercorr:1
        job next array 0-2 when aftercorr:1
        place 1.0 on a
        place 1.1 on a
        end 1.0.1 ok
        end 1.1.1 exit 1
        place 2.2 on a
        place 2.0 on a
        requeue-in 2 failed
        requeue-in 1 failed
        requeue-in 2 failed
        cancel-in 2 queued
        show
        cancel-in 2 pending
        end 2.0.1 ok",
        expect![[r#"
            feature level 10
            job wide array 0-3 when aftercorr:1: NO, cannot depend on aftercorr:1: job 1 has no task 3
            1.0.1 placed
            1.1.1 placed
            1.0.1 ended: SUCCESS
            task 1.0 finished: SUCCESS
            1.1.1 ended: EXIT 1
            task 1.1 finished: EXIT 1
            place 2.2 on a: NO, task 2.2 cannot be assigned to a worker, because it is not waiting to be scheduled
            2.0.1 placed
            requeue-in 2 failed: NO, job 2 depends on aftercorr:1, which can no longer be satisfied; first requeue the tasks that the dependency names, or submit the job again without the dependency
            tasks 1.1 are queued again
            tasks 2.1 are queued again
            cancel-in 2 queued: nothing
            job 1 source: QUEUED, queued 1-2, completed 0
            job 2 next: SCHEDULED, queued 1-2, waits aftercorr:1 with 1-2
            task 2.0: SCHEDULED as 1 on a
            worker a w1 e1: 7/8 CPUs, 16G/16G memory
            job 2 unblocked
            2.0.1 ended: SUCCESS
            task 2.0 finished: SUCCESS
            job 2 finished: CANCELLED
        "#]],
    );
}

#[test]
fn singletons_of_one_user_and_name_run_in_turn() {
    check(
        "level 10
        job a when singleton
        job a when singleton
        job a when singleton
        job a user bob when singleton
        job b when singleton
        cancel 2
        show
        cancel 1
        requeue 1
        cancel 3",
        expect![[r#"
            feature level 10
            job 2 finished: CANCELLED
            job 1 a: QUEUED, queued 0
            job 2 a: CANCELLED, cancelled 0
            job 3 a: PENDING, queued 0, waits singleton
            job 4 a: QUEUED, queued 0
            job 5 b: QUEUED, queued 0
            job 1 finished: CANCELLED
            job 3 unblocked
            tasks 1.0 are queued again
            job 3 finished: CANCELLED
            job 1 unblocked
        "#]],
    );
}

#[test]
fn the_tasks_of_an_archived_job_count_only_if_all_succeeded() {
    check(
        "level 10
        worker a
        job good
        job bad
        place 1.0 on a
        end 1.0.1 ok
        cancel 2
        retire 1 2
        job a when afterok:1.0 when aftercorr:1 when after:2 when afterany:2.0
        job b when afterok:2.0
        show",
        expect![[r#"
            feature level 10
            1.0.1 placed
            1.0.1 ended: SUCCESS
            task 1.0 finished: SUCCESS
            job 1 finished: COMPLETED
            job 2 finished: CANCELLED
            job 1 retired
            job 2 retired
            job b when afterok:2.0: NO, cannot depend on afterok:2.0: that job is archived, and the outcomes of its individual tasks are no longer kept; submit the job without this dependency
            job 3 a: QUEUED, queued 0
            worker a w1 e1: 8/8 CPUs, 16G/16G memory
        "#]],
    );
}
