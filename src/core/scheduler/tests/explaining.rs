//! Tests of the text that `drigs explain` prints.

use expect_test::expect;

use super::check;

#[test]
fn holds_dependencies_and_begin_times() {
    check(
        "explain 1
         job one held
         job two after ok 1 after any 1
         job three begin 14:30:00
         +5m
         explain 1
         explain 2
         explain 3
         explain 3.0
         explain 3.1
         hold 3
         explain 3",
        expect![[r#"
            NO, no job 1; `drigs jobs -a` lists them
            1: PENDING HELD
              held by ann 5m ago; run `drigs release 1` to release the job
            2: PENDING DEPENDENCY
              waiting for job 1 (afterany), which is PENDING
            3: PENDING BEGIN_TIME, not before 14:30:00
              waiting for the begin time (--begin), in 2h25m
            3.0: PENDING BEGIN_TIME, not before 14:30:00
              waiting for the begin time (--begin), in 2h25m
            NO, job 3 has no task 1
            job 3 held
            3: PENDING HELD
              held by ann 0s ago; run `drigs release 3` to release the job
        "#]],
    );
}

#[test]
fn insufficient_resources() {
    check(
        "worker a cpus 4 mem 8G gpus 2xA100:80G
         worker b cpus 4 mem 8G gpus 2xA100:80G
         worker c cpus 4 mem 8G gpus 2xT4:16G
         worker d cpus 4 mem 8G
         worker e gpus 4xA100:80G label rack=1
         worker f gpus 4xA100:80G
         drain e new disk
         silence f
         gpus c quarantined 0
         job one gpus 1 vram 40G limit 1h
         job two gpus 1 vram 40G
         follow
         start 1.0.1
         +10m
         job three gpus 2 vram 10G
         job four gpus 2 vram 10G limit 30m
         job five cpus 3 mem 9G prio 3
         explain 3
         explain 4
         explain 5
         place 4.0 on b gpu 0,1
         explain 3",
        expect![[r#"
            worker e drains
            worker f is unreachable
            GPUs of c updated
            1.0 -> a gpu 0
            2.0 -> a gpu 1
            1.0.1 started
            3: QUEUED STARTING, 1 ahead
              the job will be placed in the next scheduling round
            4: QUEUED PRIORITY, 2 ahead
              the job is waiting because the free resources go to jobs ahead in the queue
              1 worker (a): insufficient GPUs (2 requested, 0 free)
              1 worker (c): insufficient GPUs (2 requested, 1 free, 1 quarantined)
              1 worker (e): drained (new disk)
              1 worker (f): unreachable for 10m
              1 worker (d): no GPUs with 10G of VRAM
              1 worker (b): resources available
              gpu-0 on c is quarantined: Xid 79
              the start time is unknown: it depends on jobs without a time limit (--time)
            5: QUEUED NO_WORKERS
              1 worker (e): drained (new disk)
              1 worker (f): unreachable for 10m
              4 workers (a, b, c, d): only 8G of memory installed, 9G requested
            4.0.1 placed
            3: QUEUED RESOURCES, 1 ahead, starts at 12:40:00
              2 workers (a, b): insufficient GPUs (2 requested, 0 free)
              1 worker (c): insufficient GPUs (2 requested, 1 free, 1 quarantined)
              1 worker (e): drained (new disk)
              1 worker (f): unreachable for 10m
              1 worker (d): no GPUs with 10G of VRAM
              gpu-0 on c is quarantined: Xid 79
              4.0.1 is using 2 GPUs, 1 CPU on b; ends in 30m30s at the latest
              1.0.1 is using 1 GPU, 1 CPU on a; ends in 50m30s at the latest
              2.0.1 is using 1 GPU, 1 CPU on a; no time limit
        "#]],
    );
}

#[test]
fn the_requested_gpu_model_is_named() {
    check(
        "worker a gpus 2xT4:16G
         job train gpus 8 model H100
         infeasible 1
         worker b gpus 4xH100:80G
         worker c gpus 8xH100:80G
         disconnect c
         explain 1",
        expect![[r#"
            no worker can run this job: the eligible workers have no H100 GPUs
            1: QUEUED NO_WORKERS
              1 worker (c): not connected to the leader
              1 worker (a): no H100 GPUs
              1 worker (b): only 4 H100 GPUs, 8 requested
        "#]],
    );
}

#[test]
fn jobs_ahead_in_the_queue() {
    check(
        "worker a cpus 8
         job running cpus 4 limit 1h
         follow
         start 1.0.1
         job big cpus 8 prio 5
         job small cpus 4
         explain 3
         explain 2
         cancel 2
         job first prio 9 cpus 4
         explain 3
         explain 4",
        expect![[r#"
            1.0 -> a
            1.0.1 started
            3: QUEUED RESERVED, 1 ahead, not before 13:00:00
              resources on a are reserved for job 2, which is ahead in the queue and starts in 1h at the latest
              with a time limit (-t) of at most 59m, this job would end before then
              1 worker (a): resources available
              the start time is unknown: it depends on jobs without a time limit (--time)
            2: QUEUED RESOURCES, starts at 13:00:00
              1 worker (a): insufficient CPUs (8 requested, 4 free)
              1.0.1 is using 4 CPUs on a; ends in 1h at the latest
            job 2 finished: CANCELLED
            3: QUEUED PRIORITY, 1 ahead, starts at 13:00:00
              the job is waiting because the free resources go to jobs ahead in the queue
              1 worker (a): resources available
            4: QUEUED STARTING
              the job will be placed in the next scheduling round
        "#]],
    );
}

#[test]
fn overdue_time_limits() {
    check(
        "worker a cpus 8
         job running cpus 4 limit 1h
         follow
         start 1.0.1
         job big cpus 8 prio 5
         job small cpus 4
         +60m
         explain 1
         explain 2
         explain 3",
        expect![[r#"
            1.0 -> a
            1.0.1 started
            1: RUNNING
              1.0.1 is running on a, started 1h ago, reaches its time limit any moment now
            2: QUEUED RESOURCES
              1 worker (a): insufficient CPUs (8 requested, 4 free)
              1.0.1 is using 4 CPUs on a; ends in 30s at the latest
            3: QUEUED RESERVED, 1 ahead
              resources on a are reserved for job 2, which is ahead in the queue and starts in 30s at the latest
              1 worker (a): resources available
              the start time is unknown: it depends on jobs without a time limit (--time)
        "#]],
    );
}

#[test]
fn infeasible_requests() {
    check(
        "job one
         explain 1
         infeasible 1
         worker a cpus 4 mem 8G gpus 2xT4:16G
         worker b cpus 16 mem 4G docker
         job cpus cpus 64
         job gpus gpus 3 vram 8G
         job vram gpus 1 vram 40G model t4
         job both cpus 8 mem 8G
         job label label rack=1
         job nodes nodes 3
         job gpunodes nodes 2 gpus 1
         job fine docker
         drain b x
         reasons
         explain 2
         infeasible 3
         infeasible 4
         infeasible 5
         infeasible 6
         infeasible 7
         infeasible 8
         infeasible 9
         explain 9
         drain a y
         silence a
         explain 1",
        expect![[r#"
            1: QUEUED NO_WORKERS
              no worker has joined the cluster
            feasible
            worker b drains
            1 one: STARTING
            2 cpus: INFEASIBLE
            3 gpus: INFEASIBLE
            4 vram: INFEASIBLE
            5 both: INFEASIBLE
            6 label: INFEASIBLE
            7 nodes: INFEASIBLE
            8 gpunodes: INFEASIBLE
            9 fine: NO_WORKERS
            2: QUEUED INFEASIBLE
              no worker can run this job: 64 CPUs requested, but the largest worker has 16
            no worker can run this job: 3 GPUs with 8G of VRAM requested, but the largest worker has 2
            no worker can run this job: 40G of VRAM requested, but the largest t4 GPU has 16G
            no worker can run this job: no single worker has all of the requested CPUs, memory and GPUs
            no worker can run this job: no eligible worker is labelled rack=1, as the job requires
            3 nodes requested, but the cluster has only 2 suitable workers
            2 nodes requested, but the cluster has only 1 suitable worker
            feasible
            9: QUEUED NO_WORKERS, 8 ahead
              1 worker (b): drained (x)
              1 worker (a): neither Docker nor Apptainer is usable
            worker a drains
            worker a is unreachable
            1: QUEUED NO_WORKERS
              1 worker (b): drained (x)
              1 worker (a): drained (y)
        "#]],
    );
    check(
        "worker a
         job docker docker
         infeasible 1
         job empty label rack=1
         explain 2
         disconnect a
         job here
         explain 3",
        expect![[r#"
            no worker can run this job: no worker has a usable Docker or Apptainer
            2: QUEUED INFEASIBLE
              no worker can run this job: no eligible worker is labelled rack=1, as the job requires
            3: QUEUED NO_WORKERS, 2 ahead
              1 worker (a): not connected to the leader
        "#]],
    );
}

#[test]
fn limits_of_queues_and_arrays() {
    check(
        "worker a cpus 32 gpus 8xA100:80G
         queue night max-gpus 3
         job one queue night gpus 2
         job two queue night gpus 2
         job sweep array 0-9%2
         follow
         explain 2
         explain 3",
        expect![[r#"
            1.0 -> a gpu 0 gpu 1
            3.0 -> a
            3.1 -> a
            1 wait: QUOTA
            1 wait: MAX_RUNNING
            2: QUEUED QUOTA
              queue `night` is using 2 of its quota of 3 GPUs; this job needs 2 more
              the start time is unknown: it depends on jobs without a time limit (--time)
            3: SCHEDULED MAX_RUNNING
              10 tasks: 2 starting, 8 queued
              the job array is at its concurrency limit of 2 running tasks
              the start time is unknown: it depends on jobs without a time limit (--time)
              3.0.1 is starting on a, scheduled 0s ago
              3.1.1 is starting on a, scheduled 0s ago
        "#]],
    );
}

#[test]
fn retries_and_lost_attempts() {
    check(
        "worker a cpus 2
         worker b ephemeral cpus 2
         job flaky retry 5
         job sweep array 0-3 lost 10m
         job keep lost keep
         place 1.0 on a
         end 1.0.1 exit 3
         explain 1
         explain 1.0
         place 2.0 on a
         start 2.0.1
         place 2.1 on b
         start 2.1.1
         place 3.0 on b
         start 3.0.1
         silence b
         +5m
         explain 2
         explain 2.1
         explain 2.2
         explain 3
         reasons
         +6m
         giveup 2.1.1
         explain 2
         end 2.0.1 NODE_LOST
         explain 2",
        expect![[r#"
            1.0.1 placed
            1.0.1 ended: EXIT 3
            task 1.0 waits again
            1: QUEUED BACKOFF, not before 12:00:00.500
              1.0 failed (EXIT) and will be retried in 500ms
              the start time is unknown: it depends on jobs without a time limit (--time)
            1.0: QUEUED BACKOFF, not before 12:00:00.500
              1.0 failed (EXIT) and will be retried in 500ms
              the start time is unknown: it depends on jobs without a time limit (--time)
            2.0.1 placed
            2.0.1 started
            2.1.1 placed
            2.1.1 started
            3.0.1 placed
            3.0.1 started
            worker b is unreachable
            2: RUNNING PRIORITY, 1 ahead
              4 tasks: 1 running, 1 recovering, 2 queued
              the job is waiting because the free resources go to jobs ahead in the queue
              1 worker (b): unreachable for 5m
              1 worker (a): resources available
              the start time is unknown: it depends on jobs without a time limit (--time)
              2.0.1 is running on a, started 5m ago
              2.1.1 may still be running on b (unreachable for 5m20s). The attempt continues if the worker reconnects. Otherwise the attempt will be marked lost in 5m20s (lost_after 10m). To mark it lost now, run `drigs worker delete b`
            2.1: RECOVERING RECOVERING
              2.1.1 may still be running on b (unreachable for 5m20s). The attempt continues if the worker reconnects. Otherwise the attempt will be marked lost in 5m20s (lost_after 10m). To mark it lost now, run `drigs worker delete b`
            2.2: QUEUED PRIORITY, 1 ahead
              the job is waiting because the free resources go to jobs ahead in the queue
              1 worker (b): unreachable for 5m
              1 worker (a): resources available
              the start time is unknown: it depends on jobs without a time limit (--time)
            3: RECOVERING RECOVERING
              3.0.1 may still be running on b (unreachable for 5m20s). The attempt continues if the worker reconnects. Otherwise the attempt is never marked lost automatically, because lost_after is `keep`. To mark it lost now, run `drigs worker delete b`
            1 flaky: STARTING
            2 sweep: PRIORITY
            3 keep: RECOVERING
            2.1.1 ended: NODE_LOST (its worker was out of touch for too long)
            task 2.1 waits again
            2: RUNNING PRIORITY, 1 ahead
              4 tasks: 1 running, 1 recovering, 2 queued
              the job is waiting because the free resources go to jobs ahead in the queue
              1 worker (b): unreachable for 11m
              1 worker (a): resources available
              the start time is unknown: it depends on jobs without a time limit (--time)
              1 task requeued after a cluster failure
              2.0.1 is running on a, started 11m ago
            2.0.1 ended: NODE_LOST
            task 2.0 waits again
            2: RECOVERING PRIORITY, 1 ahead
              4 tasks: 2 recovering, 2 queued
              the job is waiting because the free resources go to jobs ahead in the queue
              1 worker (b): unreachable for 11m
              1 worker (a): resources available
              2 tasks requeued after a cluster failure
        "#]],
    );
}

#[test]
fn running_starting_and_finished_tasks() {
    check(
        "worker a cpus 2
         worker b cpus 2
         job gang nodes 2 cpus 1 limit 1h
         job sweep array 0-9
         place 1.0 on a on b
         start 1.0.1 on a
         place 2.0 on a
         place 2.1 on b
         place 2.2 on a prefetch
         +1m
         explain 1
         explain 2
         explain 2.2
         cancel 1
         explain 1
         end 1.0.1 on a USER
         end 1.0.1 on b USER
         explain 1
         explain 1.0
         end 2.0.1 ok
         end 2.1.1 exit 3
         explain 2.0
         explain 2.1
         reasons",
        expect![[r#"
            1.0.1 placed
            1.0.1 started
            2.0.1 placed
            2.1.1 placed
            2.2.1 placed
            1: RUNNING
              1.0.1 is running on a, b, started 1m ago, reaches its time limit in 59m
            2: SCHEDULED RESOURCES, starts at 13:00:00
              10 tasks: 3 starting, 7 queued
              2 workers (a, b): insufficient CPUs (1 requested, 0 free)
              1.0.1 is using 1 CPU on a; ends in 59m30s at the latest
              1.0.1 is using 1 CPU on b; ends in 59m30s at the latest
              2.0.1 is using 1 CPU on a; no time limit
              2.1.1 is using 1 CPU on b; no time limit
              2.0.1 is starting on a, scheduled 1m ago
              2.1.1 is starting on b, scheduled 1m ago
              2.2.1 is queued on a until an earlier task finishes
            2.2: SCHEDULED STARTING
              2.2.1 is queued on a until an earlier task finishes
            1.0.1 must stop
            1: RUNNING
              1.0.1 is running on a, b, started 1m ago, reaches its time limit in 59m; stopping (cancelled)
            2.2.1 has its turn
            1.0.1 ended: USER
            task 1.0 finished: USER
            job 1 finished: CANCELLED
            1: CANCELLED USER
              finished; run `drigs inspect` for details
            1.0: CANCELLED USER
              finished; run `drigs inspect` for details
            2.0.1 ended: SUCCESS
            task 2.0 finished: SUCCESS
            2.1.1 ended: EXIT 3
            task 2.1 finished: EXIT 3
            2.0: COMPLETED SUCCESS
              finished; run `drigs inspect` for details
            2.1: FAILED EXIT
              finished: EXIT (exit code 3)
            1 gang: -
            2 sweep: PRIORITY
        "#]],
    );
}

#[test]
fn job_waits_for_a_worker_that_supports_its_features() {
    check(
        "worker old
         job filler cpus 8 preemptible
         follow
         job train artifacts service chat prio 9
         plan
         explain 2
         worker idle
         worker new capable
         drain new repair
         explain 2
         upgrade idle
         plan",
        expect![[r#"
            1.0 -> old
            1 wait: INFEASIBLE
            2: QUEUED INFEASIBLE
              no worker can run this job: the matching workers need a DRIGS upgrade
            worker new drains
            2: QUEUED NO_WORKERS
              1 worker (new): drained (repair)
              2 workers (old, idle): needs a DRIGS upgrade
            upgrade idle: nothing
            2.0 -> idle
        "#]],
    );
}
