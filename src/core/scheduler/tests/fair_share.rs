//! The `fair-share` order.

use expect_test::expect;

use super::check;

#[test]
fn the_user_with_less_past_usage_goes_first() {
    check(
        "
        policy fair-share
        worker a gpus 1xT4:16G
        job past user ann gpus 1
        follow
        +1h
        job second user ann gpus 1 prio 9
        job first user bob gpus 1
        explain 2
        end 1.0.1 ok
        plan
        ",
        expect![[r#"
            1.0 -> a gpu 0
            2: QUEUED RESOURCES
              1 worker (a): insufficient GPUs (1 requested, 0 free)
              1.0.1 is using 1 GPU, 1 CPU on a; no time limit
              fair share: `ann` has rank 2 of 2 users in queue `default`, with 100% of the recent usage and a target of 50%; users or queues with waiting jobs and a better fair-share rank: bob
              past usage decays with a half-life of 7d; `drigs share` shows all fair-share ranks
              the start time is unknown: it depends on jobs without a time limit (--time)
            1.0.1 ended: SUCCESS
            task 1.0 finished: SUCCESS
            job 1 finished: COMPLETED
            3.0 -> a gpu 0
            1 wait: PRIORITY
        "#]],
    );
}

#[test]
fn running_attempts_count_and_old_usage_decays() {
    check(
        "
        policy fair-share half-life 1d
        worker a gpus 2xT4:16G
        job old user ann gpus 2
        follow
        +4h
        end 1.0.1 ok
        +2d
        job running user bob gpus 1
        follow
        job next user ann gpus 1
        job next user bob gpus 1
        +1h
        plan
        +2h
        plan
        ",
        expect![[r#"
            1.0 -> a gpu 0 gpu 1
            1.0.1 ended: SUCCESS
            task 1.0 finished: SUCCESS
            job 1 finished: COMPLETED
            2.0 -> a gpu 0
            4.0 -> a gpu 1
            1 wait: PRIORITY
            3.0 -> a gpu 1
            1 wait: PRIORITY
        "#]],
    );
}

#[test]
fn users_without_usage_take_turns_by_weight() {
    check(
        "
        policy fair-share
        worker a cpus 64 gpus 6xT4:16G
        user bob weight 2
        job many user ann gpus 1 array 0-9
        job many user bob gpus 1 array 0-9
        plan
        ",
        expect![[r#"
            1.0 -> a gpu 0
            2.0 -> a gpu 1
            2.1 -> a gpu 2
            1.1 -> a gpu 3
            2.2 -> a gpu 4
            2.3 -> a gpu 5
            2 wait: PRIORITY
        "#]],
    );
}

#[test]
fn queues_are_ranked_before_their_users() {
    check(
        "
        policy fair-share
        worker a gpus 1xT4:16G
        queue lab weight 3
        job past user ann gpus 1 queue lab
        follow
        +2h
        end 1.0.1 ok
        job past user bob gpus 1
        follow
        +1h
        job new user cy gpus 1
        job again user ann gpus 1 queue lab
        explain 3
        end 2.0.1 ok
        plan
        ",
        expect![[r#"
            1.0 -> a gpu 0
            1.0.1 ended: SUCCESS
            task 1.0 finished: SUCCESS
            job 1 finished: COMPLETED
            2.0 -> a gpu 0
            3: QUEUED RESOURCES
              1 worker (a): insufficient GPUs (1 requested, 0 free)
              2.0.1 is using 1 GPU, 1 CPU on a; no time limit
              fair share: `default` has rank 2 of 2 queues, with 33% of the recent usage and a target of 25%; users or queues with waiting jobs and a better fair-share rank: lab
              fair share: `cy` has rank 1 of 2 users in queue `default`, with 0% of the recent usage and a target of 50%
              past usage decays with a half-life of 7d; `drigs share` shows all fair-share ranks
              the start time is unknown: it depends on jobs without a time limit (--time)
            2.0.1 ended: SUCCESS
            task 2.0 finished: SUCCESS
            job 2 finished: COMPLETED
            4.0 -> a gpu 0
            1 wait: PRIORITY
        "#]],
    );
}

#[test]
fn the_dominant_resource_decides() {
    check(
        "
        policy fair-share
        worker a cpus 8 gpus 4xT4:16G
        job cpus user ann cpus 6
        job gpus user bob gpus 2
        follow
        start 1.0.1
        +1h
        end 1.0.1 ok
        end 2.0.1 ok
        job next user ann gpus 4
        job next user bob gpus 4
        plan
        ",
        expect![[r#"
            1.0 -> a
            2.0 -> a gpu 0 gpu 1
            1.0.1 started
            1.0.1 ended: SUCCESS
            task 1.0 finished: SUCCESS
            job 1 finished: COMPLETED
            2.0.1 ended: SUCCESS
            task 2.0 finished: SUCCESS
            job 2 finished: COMPLETED
            4.0 -> a gpu 0 gpu 1 gpu 2 gpu 3
            1 wait: PRIORITY
        "#]],
    );
}

#[test]
fn a_large_job_reserves_the_gpus_of_other_users_instead_of_its_own() {
    check(
        "
        policy fair-share
        worker a gpus 2xT4:16G
        worker b gpus 2xT4:16G
        user ann weight 9
        job large user ann gpus 2 array 0-9
        place 1.0 on a gpu 0,1
        job small user bob gpus 1 array 0-9
        place 2.0 on b gpu 0
        +1h
        plan
        ",
        expect![[r#"
            1.0.1 placed
            2.0.1 placed
            1 wait: RESOURCES
            1 wait: RESERVED
            b reserved for 1 until some time
        "#]],
    );
}
