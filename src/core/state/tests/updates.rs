//! Job updates, queue limits and the deletion of queues.

use expect_test::expect;

use crate::model::{JobId, JobSpec, JobUpdate, Layout, Millis, ResourceUpdate};
use crate::state::testing::{World, check};

fn world(script: &str) -> World {
    let mut world = World::default();
    for line in script.split(';') {
        let printed = world.run(line.trim());
        assert!(!printed.contains("NO,"), "{printed}");
    }
    world
}

fn time_limit(world: &World, job: u64) -> Option<Millis> {
    world.state.jobs.get(&JobId(job)).unwrap().spec.time_limit
}

#[test]
fn a_running_job_gets_any_time_limit_that_is_ahead_and_allowed() {
    check(
        "level 10
        worker a capable
        queue short max-time 2h
        job j queue short limit 1h
        place 1.0 on a
        start 1.0.1
        +30m
        update 1 limit 30m
        update 1 limit 3h
        update 1 limit 0
        update 1 limit 2h cpus 2
        update 1 queue default
        update 1 free
        update 1 limit 2h
        update 1 limit 31m
        +1m
        update 1 limit 2h
        end 1.0.1 TIMEOUT
        update 1 limit 2h",
        expect![[r#"
            feature level 10
            1.0.1 placed
            1.0.1 started
            update 1 limit 30m: NO, task 1.0 has already run for 30m; choose a longer time limit, or cancel the task
            update 1 limit 3h: NO, queue `short` allows time limits of at most 2h; choose a shorter --time, or another queue
            update 1 limit 0: NO, queue `short` allows time limits of at most 2h; choose a shorter --time, or another queue
            update 1 limit 2h cpus 2: NO, job 1 has started, so its resources cannot be changed; to restart it with other settings, run `drigs hold 1` and `drigs requeue 1`, then update and release it
            update 1 queue default: NO, job 1 has started, so its queue cannot be changed; to restart it with other settings, run `drigs hold 1` and `drigs requeue 1`, then update and release it
            update 1 free: NO, job 1 has started, so its dependencies cannot be changed; to restart it with other settings, run `drigs hold 1` and `drigs requeue 1`, then update and release it
            job 1 updated
            job 1 updated
            update 1 limit 2h: NO, job 1 has reached its time limit and is being stopped; `drigs requeue 1` restarts it
            1.0.1 ended: TIMEOUT
            task 1.0 finished: TIMEOUT
            job 1 finished: FAILED
            update 1 limit 2h: NO, job 1 is already finished
        "#]],
    );
}

#[test]
fn a_new_time_limit_is_sent_to_all_workers_of_the_job() {
    let mut world =
        world("level 10; worker a capable; worker b capable; job j nodes 2; place 1.0 on a on b");
    let versions = |world: &World| -> Vec<u64> {
        world.state.workers.keys().map(|id| world.state.assignment_version(*id)).collect()
    };
    let before = versions(&world);
    world.run("update 1 limit 1h");
    assert!(versions(&world).iter().zip(before).all(|(new, old)| *new > old));
}

#[test]
fn an_attempt_from_an_old_worker_keeps_its_time_limit() {
    check(
        "level 10
        worker a
        job j limit 1h
        place 1.0 on a
        update 1 limit 2h
        upgrade a
        update 1 limit 2h
        requeue 1
        end 1.0.1 PREEMPTED
        place 1.0 on a
        update 1 limit 2h",
        expect![[r#"
            feature level 10
            1.0.1 placed
            update 1 limit 2h: NO, task 1.0 was started on a by a DRIGS version that cannot change its time limit; upgrade the worker if necessary, and requeue the task
            upgrade a: nothing
            update 1 limit 2h: NO, task 1.0 was started on a by a DRIGS version that cannot change its time limit; upgrade the worker if necessary, and requeue the task
            1.0.1 must stop
            1.0.1 ended: PREEMPTED
            task 1.0 waits again
            1.0.2 placed
            job 1 updated
        "#]],
    );
}

#[test]
fn an_extension_cannot_run_into_a_reservation() {
    check(
        "level 10
        worker a capable
        book demo a for bob from 14:00:00 until 15:00:00
        job j limit 1h
        place 1.0 on a
        start 1.0.1
        update 1 limit 3h
        update 1 limit 0
        update 1 limit 2h",
        expect![[r#"
            feature level 10
            1.0.1 placed
            1.0.1 started
            update 1 limit 3h: NO, with that time limit, task 1.0 could still be running when worker a is reserved for other users; choose a time limit of at most 2h
            update 1 limit 0: NO, with that time limit, task 1.0 could still be running when worker a is reserved for other users; choose a time limit of at most 2h
            job 1 updated
        "#]],
    );
}

#[test]
fn either_the_update_or_the_start_wins() {
    check(
        "level 10
        worker a
        job j array 0-1
        update 1 cpus 2
        place 1.0 on a cpus 1 revision 0
        place 1.0 on a
        update 1 cpus 3
        update 1 max-running 1
        place 1.1 on a
        update 1 max-running 0
        place 1.1 on a",
        expect![[r#"
            feature level 10
            job 1 updated
            place 1.0 on a cpus 1 revision 0: NO, job 1 was updated after the scheduler chose workers for it, so that choice is discarded
            1.0.1 placed
            update 1 cpus 3: NO, job 1 has started, so its resources cannot be changed; to restart it with other settings, run `drigs hold 1` and `drigs requeue 1`, then update and release it
            job 1 updated
            place 1.1 on a: NO, job array 1 is at its concurrency limit
            job 1 updated
            1.1.1 placed
        "#]],
    );
}

#[test]
fn updates_cannot_create_dependency_cycles() {
    check(
        "level 10
        job first
        job second after ok 1
        job third when after:2
        job first when singleton
        job other
        update 1 after any 1
        update 1 when afterok:3.0
        update 1 after ok 4
        update 1 after ok 9
        update 1 after ok 5
        cancel 5
        update 4 after ok 5
        update 3 after ok 5",
        expect![[r#"
            feature level 10
            update 1 after any 1: NO, a job cannot depend on itself, directly or through other jobs (1 -> 1); remove one of these dependencies
            update 1 when afterok:3.0: NO, a job cannot depend on itself, directly or through other jobs (1 -> 3 -> 2 -> 1); remove one of these dependencies
            update 1 after ok 4: NO, a job cannot depend on itself, directly or through other jobs (1 -> 4 -> 1); remove one of these dependencies
            update 1 after ok 9: NO, cannot depend on job 9: no such job
            job 1 updated
            job 5 finished: CANCELLED
            job 1 finished: FAILED
            job 2 finished: FAILED
            job 3 unblocked
            job 4 unblocked
            update 4 after ok 5: NO, the dependency afterok:5 can no longer be satisfied; first requeue the tasks that the dependency names, or leave the dependency out
            update 3 after ok 5: NO, the dependency afterok:5 can no longer be satisfied; first requeue the tasks that the dependency names, or leave the dependency out
        "#]],
    );
}

#[test]
fn a_requeue_cannot_restore_a_dependency_cycle() {
    check(
        "level 10
        job a
        job b array 0-1 after any 1
        cancel 1
        cancel 2.0
        requeue 1
        update 1 after any 2
        requeue 2",
        expect![[r#"
            feature level 10
            job 1 finished: CANCELLED
            job 2 unblocked
            cancel 2.0: nothing
            tasks 1.0 are queued again
            job 1 updated
            requeue 2: NO, a job cannot depend on itself, directly or through other jobs (2 -> 1 -> 2); remove one of these dependencies
        "#]],
    );
}

#[test]
fn queues_bound_time_limits_and_priorities() {
    let mut world = world(
        "level 10; queue q default-time 1h max-time 2h max-prio 5; queue capped max-time 3h;
        job a queue q; job b queue capped; job c queue q limit 2h prio 5; job d; job e prio 6",
    );
    world.run("update 4 queue q");
    let limits = [1, 2, 3, 4].map(|job| time_limit(&world, job));
    assert_eq!(limits, [1, 3, 2, 1].map(|hours| Some(Millis::from_hours(hours))));
    let lines = [
        "job f queue q limit 121m",
        "job f queue q prio 6",
        "prio 1 6",
        "update 5 queue q",
        "update 2 queue q",
        "update 2 queue q limit 1h",
    ];
    expect![[r#"
        job f queue q limit 121m: NO, queue `q` allows time limits of at most 2h; choose a shorter --time, or another queue
        job f queue q prio 6: NO, queue `q` allows priorities of at most 5; choose a lower --priority, or another queue
        prio 1 6: NO, queue `q` allows priorities of at most 5; choose a lower --priority, or another queue
        update 5 queue q: NO, queue `q` allows priorities of at most 5; choose a lower --priority, or another queue
        update 2 queue q: NO, queue `q` allows time limits of at most 2h; choose a shorter --time, or another queue
        job 2 updated
    "#]].assert_eq(&lines.map(|line| world.run(line)).concat());
}

#[test]
fn a_queue_change_without_limits_keeps_them() {
    let mut world = world("level 10; queue q max-time 1h; queue q prio 3; job a queue q");
    assert_eq!(time_limit(&world, 1), Some(Millis::from_hours(1)));
    world.run("queue q unlimited");
    assert_eq!(world.state.queues.get(&"q".into()).unwrap().limits, None);
}

#[test]
fn a_retried_submission_survives_a_change_of_the_default_time_limit() {
    let world = world(
        "level 10; queue q default-time 1h; job a queue q key k; queue q max-time 1m; job a queue q key k",
    );
    assert_eq!(world.state.jobs.len(), 1);
}

#[test]
fn only_an_unused_queue_can_be_deleted() {
    check(
        "level 10
        queue q
        job j queue q
        delete-queue q
        delete-queue default
        cancel 1
        delete-queue q
        delete-queue q
        job k queue q
        requeue 1
        queue q
        requeue 1",
        expect![[r#"
            feature level 10
            delete-queue q: NO, queue `q` has unfinished jobs, such as job 1; wait for them, cancel them, or move them with `drigs update --queue`
            delete-queue default: NO, queue `default` cannot be deleted, because jobs that name no queue use it; close it with `drigs queue set default --close`
            job 1 finished: CANCELLED
            queue q changed
            delete-queue q: NO, no queue `q`; `drigs queue list` lists them
            job k queue q: NO, no queue `q`; `drigs queue list` lists them
            requeue 1: NO, queue `q` of job 1 was deleted; submit the job to another queue, or create the queue again with `drigs queue set q`
            tasks 1.0 are queued again
        "#]],
    );
}

#[test]
fn tasks_are_requeued_by_state() {
    check(
        "level 10
        worker a
        job j array 0-3
        requeue-in 1 failed
        place 1.0 on a
        place 1.1 on a
        place 1.2 on a
        end 1.0.1 ok
        end 1.1.1 exit 1
        start 1.2.1
        cancel 1.3
        requeue-in 1 failed
        requeue-in 1 running
        show",
        expect![[r#"
            feature level 10
            requeue-in 1 failed: NO, job 1 has no tasks in state FAILED to requeue
            1.0.1 placed
            1.1.1 placed
            1.2.1 placed
            1.0.1 ended: SUCCESS
            task 1.0 finished: SUCCESS
            1.1.1 ended: EXIT 1
            task 1.1 finished: EXIT 1
            1.2.1 started
            cancel 1.3: nothing
            tasks 1.1 are queued again
            1.2.1 must stop
            job 1 j: RUNNING, queued 1, completed 0, cancelled 3
            task 1.2: RUNNING as 1 on a running, stopping (Requeue)
            worker a w1 e1: 7/8 CPUs, 16G/16G memory
        "#]],
    );
}

#[test]
fn ranks_and_slurm_variables_follow_new_resources() {
    let mut spec = JobSpec { distribution: Some(Box::default()), ..JobSpec::default() };
    spec.env
        .extend(spec.slurm_variables().into_iter().map(|(name, value)| (name.to_owned(), value)));
    spec.env.insert("SLURM_NNODES".into(), "mine".into());
    let update = |gpus| JobUpdate {
        resources: ResourceUpdate {
            gpus: Some(gpus),
            layout: Some(Layout::Nodes(2)),
            ..Default::default()
        },
        ..JobUpdate::default()
    };
    let new = update(8).apply_to(&spec).unwrap();
    assert_eq!((new.request.gpus.count, new.world_size()), (4, 8));
    let variables =
        ["SLURM_GPUS", "SLURM_JOB_NUM_NODES", "SLURM_NNODES"].map(|name| &new.env[name]);
    assert_eq!(variables, ["8", "2", "mine"]);
    let error = update(3).apply_to(&spec).unwrap_err();
    assert_eq!(error.message, "3 GPUs cannot be split evenly over 2 nodes; set the GPUs per node");
}

#[test]
fn singleton_dependencies_follow_a_new_name() {
    for renamed in [1, 2] {
        let mut world = world("level 14; job j; job j; update 2 when singleton");
        let is_blocked =
            |world: &World| world.state.jobs.get(&JobId(2)).unwrap().blockers.is_some();
        assert!(is_blocked(&world));
        world.run(&format!("update {renamed} name other"));
        assert!(!is_blocked(&world), "{renamed}");
    }
}

#[test]
fn a_name_and_a_comment_can_be_changed() {
    let mut spec = JobSpec { name: "old".into(), ..JobSpec::default() };
    spec.env.insert("SLURM_JOB_NAME".into(), "old".into());
    let update = |name: &str, comment: &str| JobUpdate {
        name: Some(name.into()),
        comment: Some(comment.into()),
        ..JobUpdate::default()
    };
    let new = update("new", "text").apply_to(&spec).unwrap();
    let comment = &new.batch().annotations["comment"];
    assert_eq!([&new.name, &new.env["SLURM_JOB_NAME"], comment], ["new", "new", "text"]);
    assert_eq!(update("old", "").apply_to(&new).unwrap(), spec);
}
