//! Tests of CUDA versions, package managers and the preference for workers that have a job's datasets.

use expect_test::expect;

use super::check;

#[test]
fn a_job_runs_only_where_the_driver_supports_its_cuda_version() {
    check(
        "level 15
         worker old gpus 1xT4:16G label cuda-version=12.4
         worker unknown gpus 1xT4:16G
         worker new gpus 1xT4:16G label cuda-version=12.10
         job first gpus 1 cuda 12.8
         job second gpus 1 cuda 12.8
         job future gpus 1 cuda 13
         job cpu cuda 13
         follow
         explain 2
         explain 3",
        expect![[]],
    );
}

#[test]
fn a_project_needs_a_worker_with_its_package_manager() {
    check(
        "level 15
         worker a capable
         job j files x 1M project pixi.lock
         follow
         explain 1",
        expect![[]],
    );
}

#[test]
fn a_job_waits_for_the_worker_with_its_data_until_the_wait_ends() {
    check(
        "level 15
         worker a cpus 1 capable
         worker b cpus 1 capable
         dataset create ann d k command true
         job first dataset d data-on 2
         job second dataset d data-on 2
         follow
         explain 2
         end-data-wait 2
         follow",
        expect![[]],
    );
}
