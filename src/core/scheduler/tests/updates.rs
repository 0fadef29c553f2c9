//! Scheduling with job updates, queue workers, excluded workers and conditions. Each plan also checks the planner's caches.

use expect_test::expect;

use super::{
    Fixture, check,
    lending::{fixture, run},
};

#[test]
fn updates_reach_waiting_jobs_and_deadlines() {
    check(
        "worker a capable gpus 2xA100:80G
        job running gpus 1 limit 1h
        follow
        start 1.0.1
        job big gpus 2
        job small gpus 1 limit 90m
        plan
        update 1 limit 2h
        plan
        update 2 gpus 1
        plan",
        expect![[r#"
            1.0 -> a gpu 0
            1.0.1 started
            1 wait: RESOURCES
            1 wait: RESERVED
            a reserved for 2 until 13:00:30
            job 1 updated
            3.0 -> a gpu 1
            1 wait: RESOURCES
            a reserved for 2 until 14:00:30
            job 2 updated
            2.0 -> a gpu 1
            1 wait: PRIORITY
        "#]],
    );
}

#[test]
fn jobs_run_only_on_their_queues_workers_that_they_do_not_exclude() {
    check(
        "worker a cpus 1
        worker b cpus 1
        worker c cpus 2
        queue q on a,b
        job j queue q array 0-1 exclude a
        follow
        explain 1.1
        job none queue q exclude a,b
        job wide queue q cpus 2
        explain 2
        explain 3
        queue q on b,c
        plan
        update 1 exclude c
        plan",
        expect![[r#"
            1.0 -> b
            1 wait: PRIORITY
            1.1: QUEUED RESOURCES
              1 worker (b): insufficient CPUs (1 requested, 0 free)
              1 worker (a): excluded by the job (--exclude)
              1 worker (c): excluded by the worker list of the job's queue
              1.0.1 is using 1 CPU on b; no time limit
              the start time is unknown: it depends on jobs without a time limit (--time)
            2: QUEUED INFEASIBLE
              no worker can run this job: every worker is excluded by the job (--exclude) or excluded by the worker list of the job's queue
            3: QUEUED INFEASIBLE
              no worker can run this job: 2 CPUs requested, but the largest worker has 1 (the job's queue and --exclude allow 2 of 3 workers)
            1.1 -> c
            2.0 -> c
            1 wait: PRIORITY
            job 1 updated
            2.0 -> c
            1 wait: RESOURCES
            1 wait: PRIORITY
            b reserved for 1 until some time
        "#]],
    );
}

#[test]
fn explain_names_each_condition() {
    check(
        "worker a cpus 1
        job j array 0-2
        job j when after:1 when after:1.2 when afterany:1.1 when singleton
        job next array 0-2 when aftercorr:1 prio 5
        explain 2
        explain 3
        follow
        end 1.0.1 ok
        explain 3.1
        follow
        explain 3",
        expect![[r#"
            2: PENDING DEPENDENCY
              waiting for job 1 to start (dependency type `after`)
              waiting for task 1.2 to start (dependency type `after`)
              waiting for task 1.1 to finish (afterany)
              waiting for job 1, which has the same name and user, to finish (singleton)
              the start time is unknown: it depends on jobs without a time limit (--time)
            3: PENDING DEPENDENCY
              3 tasks: 3 pending
              waiting for 3 tasks of job 1 to succeed (aftercorr); each task of this job can start when the task with the same index has succeeded
              the start time is unknown: it depends on jobs without a time limit (--time)
            1.0 -> a
            2 wait: DEPENDENCY
            1 wait: PRIORITY
            1.0.1 ended: SUCCESS
            task 1.0 finished: SUCCESS
            3.1: PENDING DEPENDENCY
              waiting for 2 tasks of job 1 to succeed (aftercorr); each task of this job can start when the task with the same index has succeeded
              the start time is unknown: it depends on jobs without a time limit (--time)
            3.0 -> a
            1 wait: DEPENDENCY
            1 wait: PRIORITY
            3: SCHEDULED DEPENDENCY
              3 tasks: 1 starting, 2 pending
              waiting for 2 tasks of job 1 to succeed (aftercorr); each task of this job can start when the task with the same index has succeeded
              the start time is unknown: it depends on jobs without a time limit (--time)
              3.0.1 is starting on a, scheduled 0s ago
        "#]],
    );
}

#[test]
fn a_worker_with_layers_rules_out_older_ones_for_a_job_with_snapshots() {
    let mut it = fixture(
        "worker old cpus 4 gangs
         job saves cpus 2 files code 1M resumable
         job plain cpus 2 files code 1M",
    );
    let placed =
        |it: &Fixture| Vec::from_iter(it.plan(9).placements.iter().map(|it| it.task.job.0));
    assert_eq!(placed(&it), [1, 2]);
    run(&mut it, "worker new cpus 1 layers");
    assert_eq!(placed(&it), [2]);
    let text = it.explain("1");
    assert!(text.contains("in a newer format"), "{text}");
}
