//! Tests of usage accounting.

use std::collections::BTreeMap;

use expect_test::expect;

use crate::model::{Bytes, GpuUsage, Millis, Timestamp, Usage, WorkerId};
use crate::state::testing::{NOON, World, check};

#[test]
fn usage_is_split_into_buckets() {
    check(
        "worker a gpus 2xA100:80G
         job train gpus 2
         +10m
         place 1.0 on a gpu 0,1
         +1m
         start 1.0.1
         +29m
         end 1.0.1 ok
         usage",
        expect![[r#"
            1.0.1 placed
            1.0.1 started
            1.0.1 ended: SUCCESS
            task 1.0 finished: SUCCESS
            job 1 finished: COMPLETED
            12:00:00 ann default train: 0 ended, GPUs 10, waited 20, CPUs 5
            12:15:00 ann default train: 0 ended, GPUs 30, CPUs 15
            12:30:00 ann default train: 1 ended, GPUs 20, CPUs 10
        "#]],
    );
}

#[test]
fn retried_attempts_count_as_wasted() {
    check(
        "worker a gpus 1xA100:80G
         job train gpus 1 retry 1
         place 1.0 on a gpu 0
         start 1.0.1
         +3m
         end 1.0.1 exit 1
         +2m
         place 1.0 on a gpu 0
         start 1.0.2
         +4m
         end 1.0.2 exit 1
         usage",
        expect![[r#"
            1.0.1 placed
            1.0.1 started
            1.0.1 ended: EXIT 1
            task 1.0 waits again
            1.0.2 placed
            1.0.2 started
            1.0.2 ended: EXIT 1
            task 1.0 finished: EXIT 1
            job 1 finished: FAILED
            12:00:00 ann default train: 2 ended, GPUs 7, wasted 3, waited 2, CPUs 7
        "#]],
    );
}

#[test]
fn gpu_shares_count_proportionally() {
    check(
        "worker a gpus 1xA100:80G
         job notebook gpus 1 vram 20G shared
         place 1.0 on a gpu 0 share 20G
         +12m
         end 1.0.1 ok
         usage",
        expect![[r#"
            1.0.1 placed
            1.0.1 ended: SUCCESS
            task 1.0 finished: SUCCESS
            job 1 finished: COMPLETED
            12:00:00 ann default notebook: 1 ended, GPUs 3, CPUs 12
        "#]],
    );
}

/// Running and waiting tasks are counted up to the current time.
#[test]
fn unfinished_tasks_are_counted() {
    let mut world = World::default();
    let script = [
        "worker a gpus 1xA100:80G",
        "job train array 0-2 gpus 1",
        "job later after ok 1 gpus 1",
        "job idle user bob",
        "+6m",
        "place 1.0 on a gpu 0",
        "start 1.0.1",
        "+6m",
    ];
    for line in script {
        world.run(line);
    }
    let open = |since: Timestamp, until: Timestamp| {
        world.state.usage_of_unfinished(since, until, |job| Some(job.user.as_str()))
    };
    let minutes = |length: u64| Millis::from_secs(length * 60);
    let all = Usage {
        attempts: 1,
        gpu_hours_asked: minutes(6),
        gpu_hours_waited: minutes(24),
        cpu_hours: minutes(6),
        ..Usage::default()
    };
    assert_eq!(open(NOON, world.now), BTreeMap::from([(String::from("ann"), all)]));
    let lately = open(NOON + minutes(10), world.now);
    assert_eq!(lately["ann"].gpu_hours_asked, minutes(2));
    assert_eq!(open(NOON, NOON + minutes(1)).get("ann").map(|usage| usage.attempts), Some(0));

    let gpu = GpuUsage {
        gpu: world.state.workers.get(&WorkerId(1)).unwrap().gpus[0].uuid.clone(),
        used: Bytes(0),
        foreign: Bytes(0),
        foreign_programs: Vec::new(),
        desktop: Bytes(0),
        reserved: Bytes(0),
        utilization: Some(25),
        temperature: None,
        power: None,
        guard: None,
    };
    let measured = world.state.measured(WorkerId(1), &gpu, NOON, world.now);
    let [(account, usage)] = measured.as_slice() else { panic!("{measured:?}") };
    assert_eq!((account.user.as_str(), account.name.as_str()), ("ann", "train"));
    // Time before the placement is not counted.
    assert_eq!(usage.gpu_hours_measured, minutes(6));
    assert_eq!(usage.gpu_hours_used, Millis::from_secs(90));
}
