//! Tests of prefetching short tasks to workers.

use expect_test::expect;

use crate::state::testing::check;

#[test]
fn a_prefetched_task_is_promoted_when_another_ends() {
    check(
        "worker a cpus 2
         job sweep array 0-9
         place 1.0 on a
         place 1.1 on a
         place 1.3 on a prefetch
         +1s
         place 1.2 on a prefetch
         show
         start 1.3.1
         end 1.1.1 ok
         start 1.3.1
         end 1.3.1 ok
         show",
        expect![[r#"
            1.0.1 placed
            1.1.1 placed
            1.3.1 placed
            1.2.1 placed
            job 1 sweep: SCHEDULED, queued 4-9
            task 1.0: SCHEDULED as 1 on a
            task 1.1: SCHEDULED as 1 on a
            task 1.2: SCHEDULED as 1 on a in its turn
            task 1.3: SCHEDULED as 1 on a in its turn
            worker a w1 e1: 0/2 CPUs, 16G/16G memory
            start 1.3.1: NO, worker w1 does not have enough free resources for task 1.3
            1.1.1 ended: SUCCESS
            task 1.1 finished: SUCCESS
            1.3.1 has its turn
            1.3.1 started
            1.3.1 ended: SUCCESS
            task 1.3 finished: SUCCESS
            1.2.1 has its turn
            job 1 sweep: SCHEDULED, queued 4-9, completed 1,3
            task 1.0: SCHEDULED as 1 on a
            task 1.2: SCHEDULED as 1 on a
            worker a w1 e1: 0/2 CPUs, 16G/16G memory
        "#]],
    );
}

#[test]
fn prefetch_requires_a_guaranteed_start() {
    check(
        "worker a cpus 2 mem 8G gpus 1xT4:16G
         worker b cpus 2
         job sweep array 0-9
         job other array 0-9
         job gpu array 0-9 gpus 1
         job big cpus 2
         place 1.0 on a
         place 1.1 on b
         place 4.0 on b prefetch
         place 1.2 on a prefetch
         show
         place 2.0 on a prefetch
         place 1.3 on a cpus 2 prefetch
         place 1.3 on a mem 1G prefetch
         place 1.3 on a prefetch
         place 2.1 on b
         place 2.2 on a prefetch
         place 2.2 on b prefetch
         place 1.4 on b prefetch
         place 1.4 on a on b prefetch
         end 1.0.1 ok
         end 1.2.1 ok
         place 3.0 on a gpu 0
         place 3.1 on a gpu 0 prefetch
         show",
        expect![[r#"
            1.0.1 placed
            1.1.1 placed
            place 4.0 on b prefetch: NO, worker w2 does not have enough free resources for task 4.0
            1.2.1 placed
            job 1 sweep: SCHEDULED, queued 3-9
            job 2 other: QUEUED, queued 0-9
            job 3 gpu: QUEUED, queued 0-9
            job 4 big: QUEUED, queued 0
            task 1.0: SCHEDULED as 1 on a
            task 1.1: SCHEDULED as 1 on b
            task 1.2: SCHEDULED as 1 on a
            worker a w1 e1: 0/2 CPUs, 8G/8G memory, gpu 0 16G/16G
            worker b w2 e1: 1/2 CPUs, 16G/16G memory
            place 2.0 on a prefetch: NO, worker w1 does not have enough free resources for task 2.0
            place 1.3 on a cpus 2 prefetch: NO, worker w1 does not have enough free resources for task 1.3
            place 1.3 on a mem 1G prefetch: NO, worker w1 does not have enough free resources for task 1.3
            1.3.1 placed
            2.1.1 placed
            place 2.2 on a prefetch: NO, worker w1 does not have enough free resources for task 2.2
            2.2.1 placed
            place 1.4 on b prefetch: NO, worker w2 does not have enough free resources for task 1.4
            place 1.4 on a on b prefetch: NO, worker w1 does not have enough free resources for task 1.4
            1.0.1 ended: SUCCESS
            task 1.0 finished: SUCCESS
            1.3.1 has its turn
            1.2.1 ended: SUCCESS
            task 1.2 finished: SUCCESS
            3.0.1 placed
            place 3.1 on a gpu 0 prefetch: NO, worker w1 does not have enough free resources for task 3.1
            job 1 sweep: SCHEDULED, queued 4-9, completed 0,2
            job 2 other: SCHEDULED, queued 0,3-9
            job 3 gpu: SCHEDULED, queued 1-9
            job 4 big: QUEUED, queued 0
            task 1.1: SCHEDULED as 1 on b
            task 1.3: SCHEDULED as 1 on a
            task 2.1: SCHEDULED as 1 on b
            task 2.2: SCHEDULED as 1 on b in its turn
            task 3.0: SCHEDULED as 1 on a gpu 0
            worker a w1 e1: 0/2 CPUs, 8G/8G memory, gpu 0 0B/16G
            worker b w2 e1: 0/2 CPUs, 16G/16G memory
        "#]],
    );
}

#[test]
fn a_prefetch_that_fits_is_placed_normally() {
    check(
        "worker a cpus 1
         job sweep array 0-9
         place 1.0 on a
         end 1.0.1 ok
         place 1.1 on a prefetch
         show",
        expect![[r#"
            1.0.1 placed
            1.0.1 ended: SUCCESS
            task 1.0 finished: SUCCESS
            1.1.1 placed
            job 1 sweep: SCHEDULED, queued 2-9, completed 0
            task 1.1: SCHEDULED as 1 on a
            worker a w1 e1: 0/1 CPUs, 16G/16G memory
        "#]],
    );
}

#[test]
fn a_prefetched_task_can_be_recalled() {
    check(
        "worker a cpus 1
         job sweep array 0-9
         place 1.0 on a
         place 1.1 on a prefetch
         place 1.2 on a prefetch
         recall 1.0.1
         recall 1.1.2
         recall 1.1.1
         recall 1.1.1
         show
         end 1.1.1 PREEMPTED
         recall 1.2.1
         end 1.0.1 ok
         end 1.2.1 ok
         show",
        expect![[r#"
            1.0.1 placed
            1.1.1 placed
            1.2.1 placed
            recall 1.0.1: NO, attempt 1.0.1 has ended or was replaced
            recall 1.1.2: NO, attempt 1.1.2 has ended or was replaced
            1.1.1 must stop
            recall 1.1.1: nothing
            job 1 sweep: SCHEDULED, queued 3-9
            task 1.0: SCHEDULED as 1 on a
            task 1.1: SCHEDULED as 1 on a in its turn, stopping (Preempted)
            task 1.2: SCHEDULED as 1 on a in its turn
            worker a w1 e1: 0/1 CPUs, 16G/16G memory
            1.1.1 ended: PREEMPTED
            task 1.1 waits again
            1.2.1 must stop
            1.0.1 ended: SUCCESS
            task 1.0 finished: SUCCESS
            1.2.1 has its turn
            1.2.1 ended: SUCCESS
            task 1.2 finished: SUCCESS
            job 1 sweep: QUEUED, queued 3-9, completed 0,2
            task 1.1: QUEUED
            worker a w1 e1: 1/1 CPUs, 16G/16G memory
        "#]],
    );
}

#[test]
fn a_waiting_task_is_lost_like_any_other() {
    check(
        "worker a cpus 1
         job sweep array 0-9
         place 1.0 on a
         place 1.1 on a prefetch
         place 1.2 on a prefetch
         cancel 1.2
         silence a
         giveup 1.0.1
         show
         back a
         start 1.1.1
         worker a epoch 2 cpus 1
         show",
        expect![[r#"
            1.0.1 placed
            1.1.1 placed
            1.2.1 placed
            1.2.1 must stop
            worker a is unreachable
            1.0.1 ended: NODE_LOST (its worker was out of touch for too long)
            task 1.0 waits again
            1.1.1 has its turn
            job 1 sweep: RECOVERING, queued 3-9
            task 1.0: RECOVERING, 0 own failures, 1 others, avoids a
            task 1.1: RECOVERING as 1 on a
            task 1.2: RECOVERING as 1 on a in its turn, stopping (User)
            worker a w1 e1: 0/1 CPUs, 16G/16G memory unreachable since 12:00:00
            worker a is back
            1.1.1 started
            job 1 sweep: RECOVERING, queued 3-9, cancelled 2
            task 1.0: RECOVERING, 0 own failures, 1 others, avoids a
            task 1.1: RECOVERING, 0 own failures, 1 others, avoids a
            worker a w1 e2: 1/1 CPUs, 16G/16G memory
        "#]],
    );
}

#[test]
fn a_worker_prefetches_at_most_256_tasks() {
    use crate::state::testing::World;
    let mut world = World::default();
    world.run("worker a cpus 1");
    world.run("job sweep array 0-999");
    world.run("place 1.0 on a");
    for index in 1..=256 {
        world.run(&format!("place 1.{index} on a prefetch"));
    }
    let printed = world.run("place 1.257 on a prefetch");
    expect![[r#"
        place 1.257 on a prefetch: NO, worker w1 does not have enough free resources for task 1.257
    "#]]
    .assert_eq(&printed);
}

#[test]
fn added_capacity_promotes_prefetched_tasks() {
    check(
        "worker a cpus 1
         job sweep array 0-9
         place 1.0 on a
         place 1.1 on a prefetch
         place 1.2 on a prefetch
         worker a cpus 2
         show",
        expect![[r#"
            1.0.1 placed
            1.1.1 placed
            1.2.1 placed
            job 1 sweep: SCHEDULED, queued 3-9
            task 1.0: SCHEDULED as 1 on a
            task 1.1: SCHEDULED as 1 on a
            task 1.2: SCHEDULED as 1 on a in its turn
            worker a w1 e1: 0/2 CPUs, 16G/16G memory
        "#]],
    );
}
