//! Tests of jobs with steps, numbered array tasks, and jobs that must not be requeued.

use expect_test::expect;

use crate::state::testing::check;

#[test]
fn a_job_with_steps_has_the_result_of_its_first_node() {
    check(
        "level 11
         worker a capable
         worker b capable
         job ok steps nodes 2
         place 1.0 on a on b
         end 1.0.1 on a ok
         end 1.0.1 on b GANG_FAILED
         job bad steps nodes 2
         place 2.0 on a on b
         end 2.0.1 on a exit 1
         end 2.0.1 on b GANG_FAILED
         job lost steps nodes 2
         place 3.0 on a on b
         end 3.0.1 on b NODE_LOST
         end 3.0.1 on a GANG_FAILED",
        expect![[r#"
            feature level 11
            1.0.1 placed
            1.0.1 must stop
            1.0.1 ended: SUCCESS
            task 1.0 finished: SUCCESS
            job 1 finished: COMPLETED
            2.0.1 placed
            2.0.1 must stop
            2.0.1 ended: EXIT 1
            task 2.0 finished: EXIT 1
            job 2 finished: FAILED
            3.0.1 placed
            3.0.1 must stop
            3.0.1 ended: NODE_LOST
            task 3.0 waits again
        "#]],
    );
}

#[test]
fn numbered_tasks_reserve_job_ids() {
    check(
        "level 11
         job sweep numbered array 5,7,9
         job next after any 1
         job wrong after any 3
         show",
        expect![[r#"
            feature level 11
            job wrong after any 3: NO, cannot depend on job 3: no such job
            job 1 sweep: QUEUED, queued 5,7,9
            job 4 next: PENDING, queued 0, waits afterany:1
        "#]],
    );
}

#[test]
fn no_requeue_fails_a_started_task_unless_its_user_requeues_it() {
    check(
        "level 11
         worker a
         job once no-requeue
         place 1.0 on a
         end 1.0.1 NODE_LOST
         place 1.0 on a
         start 1.0.2
         requeue 1
         end 1.0.2 PREEMPTED
         place 1.0 on a
         start 1.0.3
         end 1.0.3 NODE_LOST",
        expect![[r#"
            feature level 11
            1.0.1 placed
            1.0.1 ended: NODE_LOST
            task 1.0 waits again
            1.0.2 placed
            1.0.2 started
            1.0.2 must stop
            1.0.2 ended: PREEMPTED
            task 1.0 waits again
            1.0.3 placed
            1.0.3 started
            1.0.3 ended: NODE_LOST
            task 1.0 finished: NODE_LOST
            job 1 finished: FAILED
        "#]],
    );
}
