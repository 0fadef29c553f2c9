//! Tests of submitting and managing jobs.

use expect_test::expect;

use crate::state::testing::check;

#[test]
fn submission_is_idempotent() {
    check(
        "job one key k
         job one key k
         job other key k
         job one key k user bob
         job two key l
         +24h
         job one key k
         +1ms
         job one key k
         show",
        expect![[r#"
            job other key k: NO, the idempotency key `k` was already used for a different request (job 1)
            job one key k user bob: NO, the idempotency key `k` was already used for a different request (job 1)
            job 1 one: QUEUED, queued 0
            job 2 two: QUEUED, queued 0
            job 3 one: QUEUED, queued 0
        "#]],
    );
}

#[test]
fn keys_are_per_user_and_ignore_the_begin_time() {
    check(
        "job early key k
         job early key k begin 1h
         level 7
         job early key k
         job early key k user bob
         job one key own begin 1h
         job one key own begin 2h
         job one key own user bob
         job two key own user bob
         show",
        expect![[r#"
            job early key k begin 1h: NO, the idempotency key `k` was already used for a different request (job 1)
            feature level 7
            job early key k user bob: NO, the idempotency key `k` was already used for a different request (job 1)
            job two key own user bob: NO, the idempotency key `own` was already used for a different request (job 3)
            job 1 early: QUEUED, queued 0
            job 2 one: QUEUED, queued 0
            job 3 one: QUEUED, queued 0
        "#]],
    );
}

#[test]
fn submission_checks_queue_and_dependencies() {
    check(
        "level 7
         queue night closed
         queue lab for ann,bob
         job one queue night
         job one queue lab user eve
         job one queue day
         job one after ok 1
         job one after any 0
         job one",
        expect![[r#"
            feature level 7
            job one queue night: NO, queue `night` is closed to new jobs
            job one queue lab user eve: NO, user eve cannot submit to queue `lab`; see `drigs queue list -o wide`
            job one queue day: NO, no queue `day`; `drigs queue list` lists them
            job one after ok 1: NO, cannot depend on job 1: no such job
            job one after any 0: NO, cannot depend on job 0: no such job
        "#]],
    );
}

#[test]
fn a_held_job_waits_for_its_release() {
    check(
        "worker a
         job one held
         job two
         place 1.0 on a
         release 1
         place 1.0 on a
         hold 2
         place 2.0 on a
         hold 9
         release 9
         end 1.0.1 ok
         hold 1
         release 1
         prio 1 5
         prio 9 5
         prio 2 5
         show",
        expect![[r#"
            place 1.0 on a: NO, task 1.0 cannot be assigned to a worker, because it is not waiting to be scheduled
            job 1 released
            1.0.1 placed
            job 2 held
            place 2.0 on a: NO, task 2.0 cannot be assigned to a worker, because it is not waiting to be scheduled
            hold 9: NO, no job 9; `drigs jobs -a` lists them
            release 9: NO, no job 9; `drigs jobs -a` lists them
            1.0.1 ended: SUCCESS
            task 1.0 finished: SUCCESS
            job 1 finished: COMPLETED
            hold 1: NO, job 1 is already finished
            release 1: NO, job 1 is already finished
            prio 1 5: NO, job 1 is already finished
            prio 9 5: NO, no job 9; `drigs jobs -a` lists them
            job 2 has another priority
            job 1 one: COMPLETED, completed 0
            job 2 two: PENDING, queued 0, held by ann
            worker a w1 e1: 8/8 CPUs, 16G/16G memory
        "#]],
    );
}

#[test]
fn cancelling_ends_what_waits_and_stops_what_runs() {
    check(
        "worker a
         job sweep array 0-9 retry 3
         place 1.0 on a
         place 1.1 on a
         place 1.2 on a
         start 1.0.1
         end 1.2.1 exit 1
         cancel 1.9
         cancel 1.9
         cancel 1.77
         cancel 9
         cancel 1
         show
         cancel 1
         end 1.0.1 signal 15
         end 1.1.1 ok
         show
         cancel 1",
        expect![[r#"
            1.0.1 placed
            1.1.1 placed
            1.2.1 placed
            1.0.1 started
            1.2.1 ended: EXIT 1
            task 1.2 waits again
            cancel 1.9: nothing
            cancel 1.9: nothing
            cancel 1.77: NO, job 1 has no task 77
            cancel 9: NO, no job 9; `drigs jobs -a` lists them
            1.0.1 must stop
            1.1.1 must stop
            task 1.2 finished: USER
            job 1 sweep: RUNNING, cancelled 2-9
            task 1.0: RUNNING as 1 on a running, stopping (User)
            task 1.1: SCHEDULED as 1 on a, stopping (User)
            worker a w1 e1: 6/8 CPUs, 16G/16G memory
            cancel 1: nothing
            1.0.1 ended: SIGNAL 15
            task 1.0 finished: USER 15
            1.1.1 ended: SUCCESS
            task 1.1 finished: SUCCESS
            job 1 finished: CANCELLED
            job 1 sweep: CANCELLED, completed 1, cancelled 0,2-9
            worker a w1 e1: 8/8 CPUs, 16G/16G memory
            cancel 1: NO, job 1 is already finished
        "#]],
    );
}

#[test]
fn a_cancelled_attempt_is_not_retried_after_node_loss() {
    check(
        "worker a
         job one
         place 1.0 on a
         start 1.0.1
         cancel 1
         requeue 1
         silence a
         +1h
         giveup 1.0.1
         show",
        expect![[r#"
            1.0.1 placed
            1.0.1 started
            1.0.1 must stop
            requeue 1: nothing
            worker a is unreachable
            1.0.1 ended: NODE_LOST (its worker was out of touch for too long)
            task 1.0 finished: USER (its worker was out of touch for too long)
            job 1 finished: CANCELLED
            job 1 one: CANCELLED, cancelled 0
            worker a w1 e1: 8/8 CPUs, 16G/16G memory unreachable since 12:00:00
        "#]],
    );
}

#[test]
fn job_actions_are_idempotent() {
    check(
        "worker a
         job one
         place 1.0 on a
         end 1.0.1 ok
         requeue 1 key r
         place 1.0 on a
         end 1.0.2 ok
         requeue 1 key r
         cancel 1 key r
         requeue 1 key s
         cancel 1 key c
         cancel 1 key c
         cancel 1 key d
         +25h
         requeue 1 key r",
        expect![[r#"
            1.0.1 placed
            1.0.1 ended: SUCCESS
            task 1.0 finished: SUCCESS
            job 1 finished: COMPLETED
            tasks 1.0 are queued again
            1.0.2 placed
            1.0.2 ended: SUCCESS
            task 1.0 finished: SUCCESS
            job 1 finished: COMPLETED
            requeue 1 key r: nothing
            cancel 1 key r: NO, the idempotency key `r` was already used for a different request (job 1)
            tasks 1.0 are queued again
            job 1 finished: CANCELLED
            cancel 1 key c: nothing
            cancel 1 key d: NO, job 1 is already finished
            tasks 1.0 are queued again
        "#]],
    );
}

#[test]
fn requeue_is_rejected_during_cancellation() {
    check(
        "level 3
         worker a
         job sweep array 0-1
         place 1.0 on a
         place 1.1 on a
         cancel 1.0
         requeue 1
         requeue 1.0
         requeue 1.1
         end 1.0.1 exit 1
         requeue 1.0",
        expect![[r#"
            feature level 3
            1.0.1 placed
            1.1.1 placed
            1.0.1 must stop
            requeue 1: NO, task 1.0 is being cancelled; requeue it after it has stopped
            requeue 1.0: NO, task 1.0 is being cancelled; requeue it after it has stopped
            1.1.1 must stop
            1.0.1 ended: EXIT 1
            task 1.0 finished: USER 1
            tasks 1.0 are queued again
        "#]],
    );
}

#[test]
fn requeue_never_reuses_attempt_numbers() {
    check(
        "worker a
         job sweep array 0-3 retry 1
         requeue 1
         requeue 9
         requeue 1.9
         place 1.0 on a
         end 1.0.1 exit 1
         place 1.0 on a
         end 1.0.2 exit 1
         place 1.1 on a
         end 1.1.1 ok
         cancel 1.2
         show
         requeue 1
         place 1.0 on a
         place 1.1 on a
         place 1.3 on a
         show
         start 1.0.3
         requeue 1.0
         end 1.0.3 ok
         place 1.0 on a
         show",
        expect![[r#"
            requeue 1: NO, job 1 has no finished or running tasks to requeue
            requeue 9: NO, no job 9; `drigs jobs -a` lists them
            requeue 1.9: NO, job 1 has no task 9
            1.0.1 placed
            1.0.1 ended: EXIT 1
            task 1.0 waits again
            1.0.2 placed
            1.0.2 ended: EXIT 1
            task 1.0 finished: EXIT 1
            1.1.1 placed
            1.1.1 ended: SUCCESS
            task 1.1 finished: SUCCESS
            cancel 1.2: nothing
            job 1 sweep: QUEUED, queued 3, completed 1, failed 0, cancelled 2, first failure 0 EXIT 1
            worker a w1 e1: 8/8 CPUs, 16G/16G memory
            tasks 1.0-2 are queued again
            1.0.3 placed
            1.1.3 placed
            1.3.3 placed
            job 1 sweep: SCHEDULED, queued 2
            task 1.0: SCHEDULED as 3 on a
            task 1.1: SCHEDULED as 3 on a
            task 1.3: SCHEDULED as 3 on a
            worker a w1 e1: 5/8 CPUs, 16G/16G memory
            1.0.3 started
            1.0.3 must stop
            1.0.3 ended: SUCCESS
            task 1.0 waits again
            1.0.4 placed
            job 1 sweep: SCHEDULED, queued 2
            task 1.0: SCHEDULED as 4 on a
            task 1.1: SCHEDULED as 3 on a
            task 1.3: SCHEDULED as 3 on a
            worker a w1 e1: 5/8 CPUs, 16G/16G memory
        "#]],
    );
}

#[test]
fn a_finished_job_can_be_requeued_and_retired() {
    check(
        "worker a
         job one
         retire 1 7
         place 1.0 on a
         end 1.0.1 exit 3
         requeue 1
         show
         place 1.0 on a
         end 1.0.2 ok
         retire 1
         retire 1
         requeue 1
         cancel 1
         show",
        expect![[r#"
            retire 1 7: nothing
            1.0.1 placed
            1.0.1 ended: EXIT 3
            task 1.0 finished: EXIT 3
            job 1 finished: FAILED
            tasks 1.0 are queued again
            job 1 one: QUEUED, queued 0
            worker a w1 e1: 8/8 CPUs, 16G/16G memory
            1.0.2 placed
            1.0.2 ended: SUCCESS
            task 1.0 finished: SUCCESS
            job 1 finished: COMPLETED
            job 1 retired
            retire 1: nothing
            requeue 1: NO, no job 1; `drigs jobs -a` lists them
            cancel 1: NO, no job 1; `drigs jobs -a` lists them
            worker a w1 e1: 8/8 CPUs, 16G/16G memory
        "#]],
    );
}

#[test]
fn queues_are_served_by_their_priority() {
    check(
        "queue fast prio 9 max-gpus 4
         job one
         job two queue fast
         job three queue fast prio 3
         queue fast prio 0
         show",
        expect![[r#"
            job 1 one: QUEUED, queued 0
            job 2 two: QUEUED, queued 0
            job 3 three: QUEUED, queued 0
        "#]],
    );
}

#[test]
fn the_feature_level_only_rises() {
    check(
        "level 1
         level 2
         level 2",
        expect![[r#"
            level 1: NO, cannot raise the cluster to feature level 1: it is already at that level or higher
            feature level 2
            level 2: NO, cannot raise the cluster to feature level 2: it is already at that level or higher
        "#]],
    );
}

#[test]
fn an_empty_array_finishes_immediately() {
    use crate::{
        model::{Array, IndexSet, JobSpec},
        state::{Command, SubmitJob, testing::World},
    };
    let array = Some(Box::new(Array { indices: IndexSet::new(), max_running: None }));
    let spec = JobSpec { array, ..JobSpec::default() };
    let submission = SubmitJob {
        spec,
        user: "ann".into(),
        key: "key".into(),
        preferred: Default::default(),
        fallback: None,
    };
    let events = World::default().apply(Command::SubmitJob(Box::new(submission))).unwrap();
    expect!["[JobSubmitted(JobId(1)), JobFinished(JobId(1), Completed)]"]
        .assert_eq(&format!("{events:?}"));
}
