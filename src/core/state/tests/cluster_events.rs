//! Tests of the cluster events that commands produce.

use expect_test::expect;

use crate::state::testing::check;

#[test]
fn job_events() {
    check(
        "worker a gpus 1xA100:80G
         job train gpus 1 retry 1
         hold 1
         release 1
         place 1.0 on a gpu 0
         start 1.0.1
         end 1.0.1 exit 3
         place 1.0 on a gpu 0
         cancel 1
         end 1.0.2 signal 15
         cancel 1
         told",
        expect![[r#"
            job 1 held
            job 1 released
            1.0.1 placed
            1.0.1 started
            1.0.1 ended: EXIT 3
            task 1.0 waits again
            1.0.2 placed
            1.0.2 must stop
            1.0.2 ended: SIGNAL 15
            task 1.0 finished: USER 15
            job 1 finished: CANCELLED
            cancel 1: NO, job 1 is already finished
            12:00:00 WORKER_JOINED: a: 8 CPUs, 1 GPU
            12:00:00 SUBMITTED of ann: job 1 (train) by ann
            12:00:00 HOLD of ann: job 1 by ann
            12:00:00 RELEASE of ann: job 1
            12:00:00 STARTED of ann: 1.0.1 on a
            12:00:00 ENDED of ann: 1.0.1 on a: EXIT (exit code 3); will be retried
            12:00:00 CANCEL of ann: job 1 by ann
            12:00:00 ENDED of ann: 1.0.2 on a: USER (signal 15)
            12:00:00 CANCELLED of ann: job 1
        "#]],
    );
}

#[test]
fn worker_and_gpu_events() {
    check(
        "worker a gpus 2xA100:80G
         worker a gpus 2xA100:80G
         gpus a waiting 0
         gpus a waiting 1
         gpus a quarantined 1
         gpus a quarantined 1
         gpus a 2xA100:80G
         silence a
         back a
         drain a new fans
         resume a
         silence a
         worker a epoch 2 gpus 2xA100:80G
         silence a
         forget a
         told",
        expect![[r#"
            GPUs of a updated
            GPUs of a updated
            GPUs of a updated
            GPUs of a updated
            GPUs of a updated
            worker a is unreachable
            worker a is back
            worker a drains
            worker a resumed
            worker a is unreachable
            worker a is unreachable
            worker w1 forgotten
            12:00:00 WORKER_JOINED: a: 8 CPUs, 2 GPUs
            12:00:00 GPU_QUARANTINED: gpu-1 of a: Xid 79
            12:00:00 GPU_RELEASED: gpu-1 of a
            12:00:00 WORKER_SILENT: a: unreachable
            12:00:00 WORKER_BACK: a: reconnected
            12:00:00 WORKER_DRAINING: a: new fans
            12:00:00 WORKER_RESUMED: a
            12:00:00 WORKER_SILENT: a: unreachable
            12:00:00 WORKER_BACK: a: the machine rebooted
            12:00:00 WORKER_SILENT: a: unreachable
            12:00:00 WORKER_FORGOTTEN: a
        "#]],
    );
}
