//! Tests of CUDA versions, package managers and the choice of workers that have a job's data.

use expect_test::expect;

use super::check;

#[test]
fn a_job_runs_only_where_the_driver_supports_its_cuda_version() {
    check(
        "worker old gpus 1xT4:16G label cuda-version=12.4
         worker unknown gpus 1xT4:16G
         worker new gpus 1xT4:16G label cuda-version=12.10
         job first gpus 1 cuda 12.8
         job second gpus 1 cuda 12.8
         job future gpus 1 cuda 13
         job cpu cuda 13
         follow
         explain 2
         explain 3",
        expect![[r#"
            1.0 -> new gpu 0
            4.0 -> new
            1 wait: PRIORITY
            1 wait: INFEASIBLE
            new reserved for 2 until some time
            2: QUEUED RESOURCES
              1 worker (new): insufficient GPUs (1 requested, 0 free)
              1 worker (unknown): no CUDA version reported, and the job needs 12.8
              1 worker (old): the driver supports CUDA 12.4, and the job needs 12.8
              1.0.1 is using 1 GPU, 1 CPU on new; no time limit
              the start time is unknown: it depends on jobs without a time limit (--time)
            3: QUEUED INFEASIBLE
              no worker can run this job: the job needs CUDA 13.0, but the newest driver supports 12.10; use packages for an older CUDA, or override that with --min-cuda
        "#]],
    );
}

#[test]
fn a_project_needs_a_worker_with_its_package_manager() {
    check(
        "worker a capable
         job j files x 1M project pixi.lock
         follow
         explain 1",
        expect![[r#"
            1 wait: INFEASIBLE
            1: QUEUED INFEASIBLE
              no worker can run this job: the matching workers need the program pixi (see `drigs doctor` there)
        "#]],
    );
}

#[test]
fn a_job_waits_for_the_worker_with_its_data_until_the_wait_ends() {
    check(
        "worker a cpus 1 capable
         worker b cpus 1 capable
         dataset create ann d k command true
         job first dataset d data-on 2
         job second dataset d data-on 2
         follow
         explain 2
         end-data-wait 2
         follow",
        expect![[r#"
            dataset create ann d k command true: nothing
            1.0 -> b
            1 wait: PRIORITY
            2: QUEUED RESOURCES, starts at 12:01:00
              1 worker (b): insufficient CPUs (1 requested, 0 free)
              1 worker (a): not known to have the job's datasets
              1.0.1 is using 1 CPU on b; no time limit
              the job waits up to 1m for the workers that had its datasets when it was submitted; to allow all workers, run `drigs release 2`
            end-data-wait 2: nothing
            2.0 -> a
        "#]],
    );
}

#[test]
fn an_early_start_is_only_on_the_worker_with_the_files() {
    check(
        "worker a cpus 1 capable
         worker b cpus 1 capable
         job old user ann files code 1M
         place 1.0 on b
         end 1.0.1 ok
         job first user ann resume 1 output
         job second user ann resume 1 output
         blob early 2 1.0.1 b
         blob early 3 1.0.1 b
         follow
         blob attach 1.0.1 ann all 3M
         blob provide 3 from 1.0.1
         follow",
        expect![[r#"
            1.0.1 placed
            1.0.1 ended: SUCCESS
            task 1.0 finished: SUCCESS
            job 1 finished: COMPLETED
            job 2 unblocked
            job 3 unblocked
            2.0 -> b
            1 wait: PRIORITY
            blob attach 1.0.1 ann all 3M: nothing
            job 3 unblocked
            3.0 -> a
        "#]],
    );
}
