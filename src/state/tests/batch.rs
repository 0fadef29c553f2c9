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
        expect![[r#""#]],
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
        expect![[r#""#]],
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
        expect![[r#""#]],
    );
}
