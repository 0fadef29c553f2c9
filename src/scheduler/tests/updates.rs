//! Scheduling with job updates, queue workers, excluded workers and conditions. Each plan also checks the planner's caches.

use expect_test::expect;

use super::check;

#[test]
fn updates_reach_waiting_jobs_and_deadlines() {
    check(
        "level 10
        worker a capable gpus 2xA100:80G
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
        expect![""],
    );
}

#[test]
fn jobs_run_only_on_their_queues_workers_that_they_do_not_exclude() {
    check(
        "level 10
        worker a cpus 1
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
        expect![""],
    );
}

#[test]
fn explain_names_each_condition() {
    check(
        "level 10
        worker a cpus 1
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
        expect![""],
    );
}
