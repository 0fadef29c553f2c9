//! Tests of scheduling when the measured VRAM usage differs from the allocations.

use expect_test::expect;

use super::{Fixture, check};

#[test]
fn foreign_vram_is_not_allocated() {
    check(
        "worker a cpus 32 gpus 2xA100:80G
         foreign-use a 0 20G
         foreign-use a 1 1G
         job whole gpus 1
         job most gpus 1 vram 70G
         job half gpus 1 vram 40G
         plan",
        expect![[r#"
            1.0 -> a gpu 1
            3.0 -> a gpu 0
            1 wait: PRIORITY
            a reserved for 2 until some time
        "#]],
    );
}

#[test]
fn no_preemption_if_foreign_vram_blocks_the_job() {
    check(
        "worker a cpus 8 gpus 1xA100:80G
         job early gpus 1 preemptible
         follow
         start 1.0.1
         foreign-use a 0 20G
         job urgent prio 9 gpus 1
         plan
         foreign-use a 0 0
         plan",
        expect![[r#"
            1.0 -> a gpu 0
            1.0.1 started
            1 wait: RESOURCES
            preempt 1.0.1
            1 wait: RESOURCES
            a reserved for 2 until 12:00:30
        "#]],
    );
}

#[test]
fn no_second_job_is_preempted_while_the_driver_frees_a_gpu() {
    check(
        "worker a cpus 8 gpus 2xA100:80G
         job early gpus 1 preemptible
         follow
         start 1.0.1
         jobs-use a 1 70G
         job urgent prio 9 gpus 1
         plan
         jobs-use a 1 0
         gpus a waiting 1
         plan
         explain 2
         gpus a quarantined 1
         plan",
        expect![[r#"
            1.0 -> a gpu 0
            1.0.1 started
            1 wait: RESOURCES
            a reserved for 2 until some time
            GPUs of a updated
            1 wait: RESOURCES
            a reserved for 2 until some time
            2: QUEUED RESOURCES
              1 worker (a): insufficient GPUs (1 requested, 0 free)
              gpu-1 on a is waiting: the driver is slow
              1.0.1 is using 1 GPU, 1 CPU on a; no time limit
              the start time is unknown: it depends on jobs without a time limit (--time)
            GPUs of a updated
            preempt 1.0.1
            1 wait: RESOURCES
            a reserved for 2 until 12:00:30
        "#]],
    );
}

/// Nearly every job exceeds its VRAM share slightly, because the CUDA context comes on top.
#[test]
fn preempting_a_job_above_its_share_frees_the_whole_gpu() {
    check(
        "worker a cpus 8 gpus 1xA100:80G
         job early gpus 1 vram 30G shared preemptible
         follow
         start 1.0.1
         jobs-use a 0 31G
         job urgent prio 9 gpus 1
         plan",
        expect![[r#"
            1.0 -> a gpu 0 (30G)
            1.0.1 started
            preempt 1.0.1
            1 wait: RESOURCES
            a reserved for 2 until 12:00:30
        "#]],
    );
}

#[test]
fn explain_lists_unavailable_gpus_with_the_cause() {
    check(
        "worker a cpus 8 gpus 2xT4:16G
         worker b cpus 8 gpus 2xT4:16G
         worker c cpus 8 gpus 2xT4:16G
         foreign-use a 1 15G
         gpus b quarantined 0,1
         job pair gpus 2
         job nodes nodes 2 gpus 2
         job anywhere anywhere gpus 5
         explain 2
         explain 3
         place 1.0 on c gpu 0,1
         job share gpus 2 vram 4G shared
         job whole gpus 2
         explain 4
         explain 5",
        expect![[r#"
            GPUs of b updated
            2: QUEUED RESOURCES, 1 ahead
              the job needs free resources on 2 workers at the same time
              1 worker (b): insufficient GPUs (2 requested, 0 free, 2 quarantined)
              1 worker (a): insufficient GPUs (2 requested, 1 free)
              1 worker (c): resources available
              processes outside DRIGS use 15G of VRAM on gpu-1 on a; --gpu-mem 1G would fit
              2 GPUs on b are quarantined: Xid 79
            3: QUEUED NO_WORKERS, 2 ahead
              1 worker (b): 0 GPUs free, 2 quarantined
              1 worker (a): 1 GPU free
              1 worker (c): 2 GPUs free
              processes outside DRIGS use 15G of VRAM on gpu-1 on a; --gpu-mem 1G would fit
              2 GPUs on b are quarantined: Xid 79
            1.0.1 placed
            4: QUEUED RESOURCES, 2 ahead
              1 worker (c): insufficient GPUs (2 requested, 0 free)
              1 worker (b): insufficient GPUs (2 requested, 0 free, 2 quarantined)
              1 worker (a): insufficient GPUs (2 requested, 1 free)
              processes outside DRIGS use 15G of VRAM on gpu-1 on a; --gpu-mem 1G would fit
              2 GPUs on b are quarantined: Xid 79
              1.0.1 is using 2 GPUs, 1 CPU on c; no time limit
              the start time is unknown: it depends on jobs without a time limit (--time)
            5: QUEUED RESOURCES, 3 ahead
              1 worker (c): insufficient GPUs (2 requested, 0 free)
              1 worker (b): insufficient GPUs (2 requested, 0 free, 2 quarantined)
              1 worker (a): insufficient GPUs (2 requested, 1 free)
              processes outside DRIGS use 15G of VRAM on gpu-1 on a; --gpu-mem 1G would fit
              2 GPUs on b are quarantined: Xid 79
              1.0.1 is using 2 GPUs, 1 CPU on c; no time limit
              the start time is unknown: it depends on jobs without a time limit (--time)
        "#]],
    );
    check(
        "worker a cpus 8 gpus 1xT4:16G
         jobs-use a 0 12G
         job next gpus 1
         explain 1",
        expect![[r#"
            1: QUEUED RESOURCES
              1 worker (a): insufficient GPUs (1 requested, 0 free)
              12G of VRAM on gpu-0 on a is still in use, although the GPU is not allocated
        "#]],
    );
    check(
        "worker a cpus 8 gpus 1xT4:16G
         job sharer gpus 1 vram 8G shared
         follow
         jobs-use a 0 9G
         job another gpus 1 vram 8G shared
         explain 2",
        expect![[r#"
            1.0 -> a gpu 0 (8G)
            2: QUEUED RESOURCES
              1 worker (a): insufficient GPUs (1 requested, 0 free)
              the jobs that share gpu-0 on a exceed their VRAM requests by 1G
              1.0.1 is using 1 GPU, 1 CPU on a; no time limit
              the start time is unknown: it depends on jobs without a time limit (--time)
        "#]],
    );
    let quarantined: String = (0..8)
        .map(|name| format!("worker w{name} gpus 2xT4:16G\ngpus w{name} quarantined 0\n"))
        .collect();
    check(
        &(quarantined + "job pair gpus 2\nexplain 1"),
        expect![[r#"
            GPUs of w0 updated
            GPUs of w1 updated
            GPUs of w2 updated
            GPUs of w3 updated
            GPUs of w4 updated
            GPUs of w5 updated
            GPUs of w6 updated
            GPUs of w7 updated
            1: QUEUED NO_WORKERS
              8 workers (w0, w1, w2, w3, …): insufficient GPUs (2 requested, 1 free, 1 quarantined)
              gpu-0 on w0 is quarantined: Xid 79
              gpu-0 on w1 is quarantined: Xid 79
              gpu-0 on w2 is quarantined: Xid 79
              gpu-0 on w3 is quarantined: Xid 79
              gpu-0 on w4 is quarantined: Xid 79
              and 3 more GPUs unavailable because of quarantine, the driver or VRAM in use
        "#]],
    );
}

#[test]
fn no_reservation_for_a_job_blocked_by_foreign_vram() {
    check(
        "worker a cpus 8 gpus 2xT4:16G
         worker b cpus 8 gpus 2xT4:16G
         foreign-use a 1 15G
         job wide anywhere gpus 4
         job pair gpus 2
         plan",
        expect![[r#"
            2.0 -> b gpu 0 gpu 1
            1 wait: RESOURCES
        "#]],
    );
}

#[test]
fn a_card_fits_its_advertised_size_and_a_desktop_does_not_block_it() {
    for (total, desktop, request, is_placed) in [
        ("15360M", "0", "vram 16G", true),
        ("15109M", "0", "vram 16G", true),
        ("15360M", "0", "vram 17G", false),
        ("16384M", "0", "vram 17G", false),
        ("11264M", "0", "vram 12G", false),
        ("23028M", "0", "vram 24G", true),
        ("24564M", "0", "vram 24G", true),
        ("46068M", "0", "vram 48G", true),
        ("81559M", "0", "vram 80G", true),
        ("81559M", "0", "vram 81G", false),
        ("143771M", "0", "vram 141G", true),
        ("4864M", "0", "vram 5G", true),
        ("15360M", "0", "vram 15G shared", true),
        ("15360M", "0", "vram 16G shared", false),
        ("8192M", "1300M", "", true),
        ("24564M", "1300M", "vram 24G", true),
        ("24564M", "5G", "vram 22G", false),
        ("24564M", "1300M", "vram 23G shared", false),
    ] {
        let mut fixture = Fixture::default();
        fixture.run(&format!("worker a cpus 8 gpus 1xCard:{total}"));
        fixture.run(&format!("overhead a driver 450M desktop {desktop}"));
        fixture.run(format!("job train gpus 1 {request}").trim());
        let outcome = fixture.run("follow");
        assert_eq!(outcome.contains("1.0 -> a"), is_placed, "{request} on {total}: {outcome}");
    }
}

#[test]
fn unified_memory_is_counted_once() {
    check(
        "worker a cpus 32 mem 120G gpus 1xGB10:120G
         job host mem 80G
         job share gpus 1 vram 80G shared
         job whole gpus 1 vram 80G
         plan
         follow
         plan",
        expect![[r#"
            1.0 -> a
            2 wait: PRIORITY
            1.0 -> a
            2 wait: PRIORITY
            2 wait: RESOURCES
        "#]],
    );
    check(
        "worker a cpus 32 mem 120G gpus 1xGB10:120G
         job both mem 80G gpus 1 vram 80G
         job whole gpus 1 vram 80G
         follow
         job large mem 41G
         plan",
        expect![[r#"
            2.0 -> a gpu 0
            1 wait: INFEASIBLE
            1 wait: RESOURCES
            1 wait: INFEASIBLE
        "#]],
    );
}
