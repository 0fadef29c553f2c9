//! Tests of prefetching: short tasks are queued on workers in advance, and long tasks are not.

use expect_test::expect;

use super::{Fixture, check};

fn stream(ended: u32, milliseconds: u64) -> Fixture {
    stream_of(100_000, ended, milliseconds)
}

/// Sets up an array on a two-CPU worker, with `ended` tasks finished within `milliseconds`.
fn stream_of(tasks: u32, ended: u32, milliseconds: u64) -> Fixture {
    let mut fixture = Fixture::default();
    fixture.run("worker a cpus 2");
    fixture.run(&format!("job sweep array 0-{}", tasks - 1));
    for index in 0..2 {
        fixture.run(&format!("place 1.{index} on a"));
        fixture.run(&format!("start 1.{index}.1"));
    }
    fixture.run(&format!("+{milliseconds}ms"));
    for index in 0..ended {
        fixture.run(&format!("end 1.{index}.1 ok"));
        fixture.run(&format!("place 1.{} on a", index + 2));
        fixture.run(&format!("start 1.{}.1", index + 2));
    }
    fixture
}

fn prefetched(fixture: &Fixture) -> usize {
    fixture.plan(1000).placements.iter().filter(|it| it.prefetch).count()
}

#[test]
fn prefetch_depth_covers_400_milliseconds() {
    let depth = |ended, milliseconds| prefetched(&stream(ended, milliseconds));
    let cases = [
        (0, 10),
        (7, 70),
        (8, 8),
        (100, 100),
        (100, 1000),
        (100, 5000),
        (100, 9900),
        (100, 11_000),
    ];
    let shown: String = cases
        .iter()
        .map(|(ended, ms)| format!("{ended} ended in {ms} ms: {}\n", depth(*ended, *ms)))
        .collect();
    expect![[r#"
        0 ended in 10 ms: 0
        7 ended in 70 ms: 0
        8 ended in 8 ms: 128
        100 ended in 100 ms: 128
        100 ended in 1000 ms: 40
        100 ended in 5000 ms: 8
        100 ended in 9900 ms: 4
        100 ended in 11000 ms: 0
    "#]]
    .assert_eq(&shown);
}

#[test]
fn already_prefetched_tasks_are_counted() {
    let mut fixture = stream(100, 1000);
    fixture.apply_plan();
    assert_eq!(fixture.run("plan"), "1 wait: RESOURCES\n");
    fixture.run("end 1.100.1 ok");
    expect![[r#"
        1.142 -> a (prefetch)
        1.143 -> a (prefetch)
        1.144 -> a (prefetch)
        1 wait: RESOURCES
    "#]]
    .assert_eq(&fixture.run("plan"));
}

#[test]
fn nothing_is_prefetched_behind_a_long_task() {
    let mut fixture = stream(100, 1000);
    fixture.run("+3s");
    assert_eq!(prefetched(&fixture), 0);
}

#[test]
fn free_capacity_is_used_before_prefetching() {
    let mut fixture = stream(100, 1000);
    fixture.run("worker b cpus 3");
    let plan = fixture.plan(1000);
    let shown: Vec<String> =
        plan.placements.iter().take(5).map(|it| fixture.show_placement(it)).collect();
    expect![[r#"
        1.102 -> b
        1.103 -> b
        1.104 -> b
        1.105 -> a (prefetch)
        1.106 -> a (prefetch)"#]]
    .assert_eq(&shown.join("\n"));
    let mut fixture = stream(100, 1000);
    fixture.run("worker b cpus 3");
    assert_eq!(fixture.plan(2).placements.iter().filter(|it| it.prefetch).count(), 0);
}

#[test]
fn no_prefetch_on_a_worker_that_an_earlier_job_needs() {
    let mut fixture = stream(100, 1000);
    fixture.run("job lesser cpus 2");
    assert!(prefetched(&fixture) > 0);
    fixture.run("job bigger cpus 2 prio 9");
    assert_eq!(prefetched(&fixture), 0);
    fixture.run("cancel 3");
    fixture.run("job same prio 9");
    assert_eq!(prefetched(&fixture), 0);
    fixture.run("cancel 4");
    fixture.run("job gpu prio 9 gpus 1");
    assert!(
        prefetched(&fixture) > 0,
        "a job that cannot use this worker must not stop prefetching"
    );
}

#[test]
fn prefetch_depth_shrinks_at_the_end_of_an_array() {
    let left = |queued: u32| {
        let fixture = stream_of(102 + queued, 100, 1000);
        format!("{queued} left: {} prefetched\n", prefetched(&fixture))
    };
    expect![[r#"
        30 left: 30 prefetched
        20 left: 20 prefetched
        9 left: 8 prefetched
        3 left: 2 prefetched
        2 left: 2 prefetched
        1 left: 0 prefetched
        0 left: 0 prefetched
    "#]]
    .assert_eq(&[30, 20, 9, 3, 2, 1, 0].map(left).concat());
}

#[test]
fn prefetching_respects_the_running_limit() {
    check(
        "worker a cpus 1
         job sweep array 0-99%3
         follow
         start 1.0.1
         +10ms
         end 1.0.1 ok
         follow
         end 1.1.1 ok
         follow
         end 1.2.1 ok
         follow
         end 1.3.1 ok
         follow
         end 1.4.1 ok
         follow
         end 1.5.1 ok
         follow
         end 1.6.1 ok
         follow
         end 1.7.1 ok
         follow
         end 1.8.1 ok
         follow",
        expect![[r#"
            1.0 -> a
            1 wait: PRIORITY
            1.0.1 started
            1.0.1 ended: SUCCESS
            task 1.0 finished: SUCCESS
            1.1 -> a
            1 wait: PRIORITY
            1.1.1 ended: SUCCESS
            task 1.1 finished: SUCCESS
            1.2 -> a
            1 wait: PRIORITY
            1.2.1 ended: SUCCESS
            task 1.2 finished: SUCCESS
            1.3 -> a
            1 wait: PRIORITY
            1.3.1 ended: SUCCESS
            task 1.3 finished: SUCCESS
            1.4 -> a
            1 wait: PRIORITY
            1.4.1 ended: SUCCESS
            task 1.4 finished: SUCCESS
            1.5 -> a
            1 wait: PRIORITY
            1.5.1 ended: SUCCESS
            task 1.5 finished: SUCCESS
            1.6 -> a
            1 wait: PRIORITY
            1.6.1 ended: SUCCESS
            task 1.6 finished: SUCCESS
            1.7 -> a
            1 wait: PRIORITY
            1.7.1 ended: SUCCESS
            task 1.7 finished: SUCCESS
            1.8 -> a
            1.9 -> a (prefetch)
            1.10 -> a (prefetch)
            1 wait: PRIORITY
            1.8.1 ended: SUCCESS
            task 1.8 finished: SUCCESS
            1.9.1 has its turn
            1.11 -> a (prefetch)
            1 wait: RESOURCES
        "#]],
    );
}

#[test]
fn stalled_tasks_are_recalled_if_another_worker_is_free() {
    check(
        "worker a cpus 1
         job sweep array 0-9
         place 1.0 on a
         start 1.0.1
         place 1.1 on a prefetch
         +1s
         place 1.2 on a prefetch
         worker b cpus 1
         +1s
         follow
         end 1.1.1 PREEMPTED
         plan
         drain b no
         plan
         place 1.4 on a prefetch
         drain a no
         plan",
        expect![[r#"
            1.0.1 placed
            1.0.1 started
            1.1.1 placed
            1.2.1 placed
            recall 1.1.1
            1.3 -> b
            1 wait: PRIORITY
            1.1.1 ended: PREEMPTED
            task 1.1 waits again
            1 wait: RESOURCES
            worker b drains
            1 wait: RESOURCES
            1.4.1 placed
            worker a drains
            recall 1.2.1
            recall 1.4.1
            1 wait: NO_WORKERS
        "#]],
    );
}

#[test]
fn tasks_prefetched_on_an_unhealthy_worker_are_recalled() {
    check(
        "worker a cpus 1
         job sweep array 0-9
         place 1.0 on a
         start 1.0.1
         place 1.1 on a prefetch
         plan
         unhealthy a its disk is full
         plan
         explain 1.2",
        expect![[r#"
            1.0.1 placed
            1.0.1 started
            1.1.1 placed
            1 wait: RESOURCES
            recall 1.1.1
            1 wait: NO_WORKERS
            1.2: QUEUED NO_WORKERS
              1 worker (a): not accepting jobs: its disk is full
        "#]],
    );
}
