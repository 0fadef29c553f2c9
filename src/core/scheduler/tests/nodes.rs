//! Tests of exclusive nodes, required workers and node features.

use expect_test::expect;

use super::check;

#[test]
fn an_exclusive_job_waits_for_an_idle_worker_and_takes_all_of_it() {
    check(
        "worker a cpus 4 gpus 2xT4:16G
         job small
         follow
         job whole exclusive all-memory
         job later
         follow
         explain 2
         end 1.0.1 ok
         follow
         explain 3",
        expect![[r#"
            1.0 -> a
            1 wait: RESOURCES
            1 wait: RESERVED
            a reserved for 2 until some time
            2: QUEUED RESOURCES
              1 worker (a): the worker runs other jobs, but this job needs exclusive nodes
              1.0.1 is using 1 CPU on a; no time limit
              the start time is unknown: it depends on jobs without a time limit (--time)
            1.0.1 ended: SUCCESS
            task 1.0 finished: SUCCESS
            job 1 finished: COMPLETED
            2.0 -> a gpu 0 gpu 1
            1 wait: PRIORITY
            3: QUEUED RESOURCES
              1 worker (a): insufficient CPUs (1 requested, 0 free)
              2.0.1 is using 2 GPUs, 4 CPUs on a; no time limit
              the start time is unknown: it depends on jobs without a time limit (--time)
        "#]],
    );
}

#[test]
fn an_exclusive_job_stays_within_its_gpu_quota() {
    check(
        "worker a cpus 4 gpus 2xT4:16G
         user ann max-gpus 1
         job whole exclusive gpus 1
         follow",
        expect![[r#"
            1.0 -> a gpu 0
        "#]],
    );
}

#[test]
fn all_memory_waits_for_jobs_that_hold_memory() {
    check(
        "worker a
         job small mem 1G
         job whole all-memory
         follow
         explain 2
         end 1.0.1 ok
         follow",
        expect![[r#"
            1.0 -> a
            1 wait: PRIORITY
            2: QUEUED RESOURCES
              1 worker (a): insufficient memory (the job requests all of the node's memory, 15G free)
              1.0.1 is using 1 CPU on a; no time limit
              the start time is unknown: it depends on jobs without a time limit (--time)
            1.0.1 ended: SUCCESS
            task 1.0 finished: SUCCESS
            job 1 finished: COMPLETED
            2.0 -> a
        "#]],
    );
}

#[test]
fn a_required_worker_is_awaited_while_others_are_free() {
    check(
        "worker a
         worker b
         worker c
         job busy cpus 8 require c
         follow
         job pair nodes 2 require c
         follow
         end 1.0.1 ok
         follow
         job lost nodes 2 require d
         infeasible 3",
        expect![[r#"
            1.0 -> c
            1 wait: RESOURCES
            1.0.1 ended: SUCCESS
            task 1.0 finished: SUCCESS
            job 1 finished: COMPLETED
            2.0 -> c + a ranks 1..2
            the required worker `d` cannot run this job: the cluster has no such worker
        "#]],
    );
}

#[test]
fn preemption_frees_the_required_worker() {
    check(
        "worker a
         worker b
         worker c
         job low array 0-2 cpus 8 preemptible
         follow
         job high prio 5 nodes 2 cpus 8 require c
         follow",
        expect![[r#"
            1.0 -> a
            1.1 -> b
            1.2 -> c
            preempt 1.0.1
            preempt 1.2.1
            1 wait: RESOURCES
            a c reserved for 2 until 12:00:30
        "#]],
    );
}

#[test]
fn features_match_label_keys_and_values() {
    check(
        "worker a label gpu=a100
         worker b label gpu=h100 label nvlink=yes
         job both features h100&nvlink
         job either features v100 features gpu=a100
         job neither features a100&nvlink
         follow
         explain 3",
        expect![[r#"
            1.0 -> b
            2.0 -> a
            1 wait: INFEASIBLE
            3: QUEUED INFEASIBLE
              no worker can run this job: no worker has the features a100&nvlink; a feature is the key or value of a worker's `--label`
        "#]],
    );
}

#[test]
fn the_nodes_of_a_job_with_steps_are_ordered_by_name() {
    check(
        "worker g10 capable
         worker g9 capable
         job pair steps nodes 2 require g10
         follow",
        expect![[r#"
            1.0 -> g9 + g10 ranks 1..2
        "#]],
    );
}
