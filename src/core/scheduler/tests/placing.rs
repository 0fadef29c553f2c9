//! Tests of job order and worker selection under the default policy.

use expect_test::expect;

use super::check;

#[test]
fn queues_then_priorities_then_the_order_of_submission() {
    check(
        "worker a cpus 4
         queue fast prio 5
         job first
         job second prio 9
         job third queue fast
         job fourth prio 9
         job fifth
         plan
         plan 2",
        expect![[r#"
            3.0 -> a
            2.0 -> a
            4.0 -> a
            1.0 -> a
            1 wait: PRIORITY
            3.0 -> a
            2.0 -> a
        "#]],
    );
}

#[test]
fn the_worker_that_fits_best_is_chosen() {
    check(
        "worker big cpus 64 mem 256G
         worker small cpus 4 mem 8G
         worker gpus cpus 4 mem 8G gpus 2xT4:16G
         job one cpus 2 mem 4G
         job two cpus 2 mem 4G
         job three cpus 2 mem 4G
         job four cpus 2 mem 4G gpus 1
         plan",
        expect![[r#"
            1.0 -> small
            2.0 -> small
            3.0 -> big
            4.0 -> gpus gpu 0
        "#]],
    );
}

#[test]
fn gpus_match_the_requested_vram_model_and_capability() {
    check(
        "worker a cpus 32 gpus 2xA100:80G
         worker b cpus 32 gpus 2xT4:16G
         worker c cpus 32 gpus 1xH100:80G
         job any gpus 1
         job vram gpus 1 vram 40G
         job model gpus 1 model h100
         job capability gpus 1 cc 8.0
         job too-new gpus 1 cc 9.1
         job two gpus 2
         plan",
        expect![[r#"
            1.0 -> b gpu 0
            2.0 -> c gpu 0
            4.0 -> a gpu 0
            2 wait: PRIORITY
            1 wait: INFEASIBLE
            c reserved for 3 until some time
        "#]],
    );
}

#[test]
fn shared_gpus_are_filled_before_fresh_ones() {
    check(
        "worker a cpus 32 gpus 2xA100:80G
         job notebook array 0-3 gpus 1 vram 30G shared
         job whole gpus 1
         job little gpus 1 vram 20G shared
         job unsaid gpus 1 shared
         plan",
        expect![[r#"
            1.0 -> a gpu 0 (30G)
            1.1 -> a gpu 0 (30G)
            1.2 -> a gpu 1 (30G)
            1.3 -> a gpu 1 (30G)
            2 wait: PRIORITY
            1 wait: RESERVED
            a reserved for 2 until some time
        "#]],
    );
}

/// ray-project/ray#28064: listing one GPU twice hid all GPUs from the job.
#[test]
fn report_34_shares_of_one_job_are_of_different_gpus() {
    check(
        "worker a cpus 8 gpus 1xA100:80G
         worker b cpus 8 gpus 2xA100:80G
         job pair gpus 2 vram 30G shared
         plan",
        expect![[r#"
            1.0 -> b gpu 0 (30G) gpu 1 (30G)
        "#]],
    );
}

#[test]
fn unavailable_gpus_and_workers_get_no_tasks() {
    check(
        "worker a gpus 2xT4:16G
         worker b gpus 2xT4:16G
         worker c gpus 2xT4:16G
         worker d gpus 2xT4:16G
         worker e gpus 2xT4:16G
         gpus a quarantined 0
         drain b new disk
         silence c
         disconnect d
         unhealthy e its disk is full
         job one gpus 1
         job two gpus 2
         plan",
        expect![[r#"
            GPUs of a updated
            worker b drains
            worker c is unreachable
            1.0 -> a gpu 1
            1 wait: NO_WORKERS
        "#]],
    );
}

#[test]
fn a_worker_that_becomes_unhealthy_gets_no_next_task() {
    check(
        "worker a gpus 1xT4:16G
         job one gpus 1
         follow
         start 1.0.1
         unhealthy a its machine ends soon
         end 1.0.1 ok
         job two gpus 1
         plan",
        expect![[r#"
            1.0 -> a gpu 0
            1.0.1 started
            1.0.1 ended: SUCCESS
            task 1.0 finished: SUCCESS
            job 1 finished: COMPLETED
            1 wait: NO_WORKERS
        "#]],
    );
}

#[test]
fn labels_and_backends_must_match() {
    check(
        "worker a label rack=1 label disk=fast
         worker b docker label rack=2
         job one label rack=2
         job two label rack=1 label disk=fast
         job three label rack=3
         job four docker
         job five docker label rack=1
         plan",
        expect![[r#"
            1.0 -> b
            2.0 -> a
            4.0 -> b
            2 wait: INFEASIBLE
        "#]],
    );
}

#[test]
fn a_job_can_ask_for_one_worker_by_name() {
    check(
        "worker a
         worker b
         worker c label worker=special
         job one label worker=b
         job two label worker=special
         job three label worker=c
         plan",
        expect![[r#"
            1.0 -> b
            2.0 -> c
            1 wait: INFEASIBLE
        "#]],
    );
}

#[test]
fn a_tainted_worker_accepts_only_jobs_with_the_label() {
    check(
        "worker a cpus 1 label taint=interactive
         worker b cpus 1
         job other
         job session label taint=interactive
         job wide cpus 2 label taint=interactive
         job one
         plan
         explain 4
         drain b x
         explain 4",
        expect![[r#"
            1.0 -> b
            2.0 -> a
            1 wait: PRIORITY
            1 wait: INFEASIBLE
            4: QUEUED PRIORITY, 3 ahead
              the job is waiting because the free resources go to jobs ahead in the queue
              1 worker (a): tainted, so usable only by jobs with the label taint=interactive
              1 worker (b): resources available
              the start time is unknown: it depends on jobs without a time limit (--time)
            worker b drains
            4: QUEUED NO_WORKERS, 3 ahead
              1 worker (b): drained (x)
              1 worker (a): tainted, so usable only by jobs with the label taint=interactive
        "#]],
    );
    check(
        "worker a label taint=interactive
         job other
         infeasible 1",
        expect![[r#"
            no worker can run this job: all matching workers are tainted (reserved for jobs with a matching label); add a job label such as taint=interactive
        "#]],
    );
}

#[test]
fn an_array_is_placed_up_to_its_running_limit() {
    check(
        "worker a cpus 4
         worker b cpus 4
         job limited array 0-99%3
         job sweep array 0-9 cpus 2
         follow
         end 1.0.1 ok
         follow",
        expect![[r#"
            1.0 -> a
            1.1 -> a
            1.2 -> a
            2.0 -> b
            2.1 -> b
            1 wait: MAX_RUNNING
            1 wait: PRIORITY
            1.0.1 ended: SUCCESS
            task 1.0 finished: SUCCESS
            1.3 -> a
            1 wait: MAX_RUNNING
            1 wait: PRIORITY
        "#]],
    );
}

#[test]
fn queue_gpu_quota_is_enforced() {
    check(
        "worker a cpus 32 gpus 8xA100:80G
         queue night max-gpus 3
         job one queue night gpus 2
         job two queue night gpus 2
         job three queue night gpus 1
         job four queue night gpus 1
         job five queue night
         job six gpus 2
         follow
         reasons
         end 1.0.1 ok
         plan",
        expect![[r#"
            1.0 -> a gpu 0 gpu 1
            3.0 -> a gpu 2
            5.0 -> a
            6.0 -> a gpu 3 gpu 4
            2 wait: QUOTA
            1 one: STARTING
            2 two: QUOTA
            3 three: STARTING
            4 four: QUOTA
            5 five: STARTING
            6 six: STARTING
            1.0.1 ended: SUCCESS
            task 1.0 finished: SUCCESS
            job 1 finished: COMPLETED
            2.0 -> a gpu 0 gpu 1
            1 wait: QUOTA
        "#]],
    );
}

#[test]
fn retries_go_first_after_their_backoff() {
    check(
        "worker a cpus 1
         job sweep array 0-3 retry 3
         place 1.2 on a
         end 1.2.1 exit 1
         plan
         +500ms
         plan",
        expect![[r#"
            1.2.1 placed
            1.2.1 ended: EXIT 1
            task 1.2 waits again
            1.0 -> a
            1 wait: PRIORITY
            again at 12:00:00.500
            1.2 -> a
            1 wait: PRIORITY
        "#]],
    );
}

#[test]
fn a_retry_avoids_the_failed_worker_if_possible() {
    check(
        "worker a cpus 2
         worker b cpus 2
         job one
         place 1.0 on a
         end 1.0.1 GPU_FAULT
         job filler cpus 2
         place 2.0 on b
         plan
         reasons
         silence b
         plan",
        expect![[r#"
            1.0.1 placed
            1.0.1 ended: GPU_FAULT
            task 1.0 waits again
            2.0.1 placed
            1 wait: RESOURCES
            1 one: RESOURCES
            2 filler: STARTING
            worker b is unreachable
            1.0 -> a
        "#]],
    );
}

#[test]
fn gang_placement_is_all_or_nothing() {
    check(
        "worker a cpus 4 gpus 2xA100:80G
         worker b cpus 4 gpus 2xA100:80G
         worker c cpus 4 gpus 2xA100:80G
         job three nodes 3 gpus 2 world 6
         job two nodes 2 gpus 2 world 5
         job four nodes 4 gpus 1
         job anywhere anywhere gpus 3
         follow
         reasons
         cancel 1
         end 1.0.1 on a ok
         end 1.0.1 on c ok
         plan
         end 1.0.1 on b ok
         plan",
        expect![[r#"
            1.0 -> a gpu 0 gpu 1 ranks 0..2 + b gpu 0 gpu 1 ranks 2..4 + c gpu 0 gpu 1 ranks 4..6
            1 wait: RESOURCES
            1 wait: PRIORITY
            1 wait: INFEASIBLE
            a b reserved for 2 until some time
            1 three: STARTING
            2 two: RESOURCES
            3 four: INFEASIBLE
            4 anywhere: RESOURCES
            1.0.1 must stop
            end 1.0.1 on a ok: nothing
            end 1.0.1 on c ok: nothing
            2.0 -> a gpu 0 gpu 1 ranks 0..3 + c gpu 0 gpu 1 ranks 3..5
            1 wait: RESOURCES
            1 wait: INFEASIBLE
            1.0.1 ended: SUCCESS
            task 1.0 finished: USER (the command had already succeeded)
            job 1 finished: CANCELLED
            2.0 -> a gpu 0 gpu 1 ranks 0..3 + b gpu 0 gpu 1 ranks 3..5
            1 wait: RESOURCES
            1 wait: INFEASIBLE
        "#]],
    );
}

#[test]
fn the_plan_reports_the_next_begin_time() {
    check(
        "worker a
         job later begin 13:00:00
         job sooner begin 12:30:00
         job held held
         job after after any 3
         plan
         reasons
         at 12:30:00
         plan",
        expect![[r#"
            1 wait: HELD
            1 wait: DEPENDENCY
            2 wait: BEGIN_TIME
            again at 12:30:00
            1 later: BEGIN_TIME
            2 sooner: BEGIN_TIME
            3 held: HELD
            4 after: DEPENDENCY
            2.0 -> a
            1 wait: HELD
            1 wait: DEPENDENCY
            1 wait: BEGIN_TIME
            again at 13:00:00
        "#]],
    );
}
