//! Runs command lines against a fake cluster and checks their output.

mod fake;
mod fleet;
mod help;
mod history;
mod results;
mod top;

use std::sync::{Arc, Mutex};

use clap::Parser as _;
use expect_test::{Expect, expect};

use self::fake::{Fake, task, with_session};
use super::{Arguments, Document, Format, dispatch};
use drigs_client::api::{ClusterView, EndingView, ErrorKind, TaskView};
use drigs_core::model::TaskState;

/// Runs a command line. Returns its stdout, its stderr (prefixed with `!`) and its exit code if it failed.
fn run_on(fake: &Fake, line: &str) -> String {
    let words = shlex::split(&format!("drigs {line}")).unwrap();
    let arguments = match Arguments::try_parse_from(words) {
        Ok(arguments) => arguments,
        Err(error) => return format!("usage: {}\n", drigs_client::spec::one_line_error(&error)),
    };
    let (mut out, mut err) = (Vec::new(), Vec::new());
    let (document, format) = (Document::default(), arguments.global.output.unwrap_or_default());
    let result = with_session(fake, &mut out, &mut err, async |mut session| {
        (session.screen.document, session.screen.format) = (document.clone(), format);
        session.screen.header = !arguments.global.no_header;
        dispatch(arguments.command, session).await
    });
    let code = document.finish(result, format == Format::Json, &mut out, &mut err);
    let mut text = String::from_utf8(out).unwrap();
    for line in String::from_utf8(err).unwrap().lines() {
        text += &format!("! {line}\n");
    }
    if code != 0 {
        text += &format!("exit {code}\n");
    }
    text
}

fn check(line: &str, expected: Expect) {
    expected.assert_eq(&run_on(&Fake::default(), line));
}

/// Checks a command's output and the API calls that it makes (prefixed with `?`).
fn check_calls(line: &str, expected: Expect) {
    let fake = Fake::default();
    let mut text = run_on(&fake, line);
    for call in fake.calls.lock().unwrap().iter() {
        text += &format!("? {call}\n");
    }
    expected.assert_eq(&text);
}

#[test]
fn job_listings() {
    check(
        "jobs",
        expect![[r#"
            ID  NAME              USER  QUEUE    STATE    TASKS  GPUS  TIME  REASON/WORKER
            16  held              ada   default  PENDING      -     0     -  HELD
            15  a-very-long-nam…  ada   default  QUEUED       -    16     -  RESOURCES
            ! (showing the newest 2 jobs; use -n to show more)
        "#]],
    );
    check(
        "jobs -a --no-header",
        expect![[r#"
            16  held                       ada   default  PENDING  -   0  -  HELD
            15  a-very-long-name-of-a-jo…  ada   default  QUEUED   -  16  -  RESOURCES
            ! (showing the newest 2 jobs; use -n to show more)
        "#]],
    );
    check(
        "ps -o wide",
        expect![[r#"
            ID  NAME                                           USER  QUEUE    STATE    TASKS  GPUS  TIME  REASON/WORKER  PRIORITY  NODES  CPUS  MEMORY  LIMIT  SUBMITTED
            16  held                                           ada   default  PENDING      -     0     -  HELD                  0      1     1       -      -  10:00:00
            15  a-very-long-name-of-a-job-that-somebody-chose  ada   default  QUEUED       -    16     -  RESOURCES             5      2   1.5     64G     4h  10:00:00
            ! (showing the newest 2 jobs; use -n to show more)
        "#]],
    );
    check(
        "jobs -o json -n 1",
        expect![[r#"
            [
              {
                "completed_at": null,
                "cpus": 1,
                "ended": null,
                "gpus": 0,
                "gpus_per_node": 0,
                "is_array": false,
                "job_id": 16,
                "memory": 0,
                "name": "held",
                "nodes": 1,
                "priority": 0,
                "queue": "default",
                "reason": "HELD",
                "started_at": null,
                "status": "PENDING",
                "submitted_at": "2026-01-31T10:00:00.000Z",
                "tasks": {
                  "cancelled": 0,
                  "completed": 0,
                  "failed": 0,
                  "pending": 0,
                  "queued": 0,
                  "recovering": 0,
                  "running": 0,
                  "scheduled": 0
                },
                "time_limit_ms": null,
                "user": "ada",
                "workers": []
              },
              {
                "completed_at": null,
                "cpus": 1.5,
                "ended": null,
                "gpus": 16,
                "gpus_per_node": 8,
                "is_array": false,
                "job_id": 15,
                "memory": 68719476736,
                "name": "a-very-long-name-of-a-job-that-somebody-chose",
                "nodes": 2,
                "priority": 5,
                "queue": "default",
                "reason": "RESOURCES",
                "started_at": null,
                "status": "QUEUED",
                "submitted_at": "2026-01-31T10:00:00.000Z",
                "tasks": {
                  "cancelled": 0,
                  "completed": 0,
                  "failed": 0,
                  "pending": 0,
                  "queued": 0,
                  "recovering": 0,
                  "running": 0,
                  "scheduled": 0
                },
                "time_limit_ms": 14400000,
                "user": "ada",
                "workers": []
              }
            ]
            ! (showing the newest 2 jobs; use -n to show more)
        "#]],
    );
    check_calls(
        "jobs 3 4 -s R,pd -u eve -p night --name x -n 5 --no-header",
        expect![[r#"
            16  held                       ada   default  PENDING  -   0  -  HELD
            15  a-very-long-name-of-a-jo…  ada   default  QUEUED   -  16  -  RESOURCES
            ! (showing the newest 2 jobs; use -n to show more)
            ? jobs JobFilter { ids: [JobId(3), JobId(4)], states: [Running, Pending], user: Some("eve"), queue: Some("night"), name: Some("x"), finished: false, limit: 5, before: None, since: None } Linearizable
        "#]],
    );
    check(
        "jobs -s gone",
        expect![[r#"
        usage: --state: `gone` is invalid: expected one of the states pending, queued, scheduled, running, recovering, completed, failed or cancelled; or waiting, which selects the first three
    "#]],
    );
    check(
        "jobs -n 0",
        expect![[r#"
        usage: --limit: 0 is not in 1..=10000
    "#]],
    );
    check(
        "jobs 1.2",
        expect![[r#"
            usage: ID: `1.2` is invalid: expected a job id (a number such as 12)
        "#]],
    );
}

#[test]
fn inspect_and_explain() {
    check(
        "inspect 15",
        expect![[r#"
            Job          15 (a-very-long-name-of-a-job-that-somebody-chose)
            State        QUEUED (RESOURCES; see `drigs explain 15`)
            User         ada
            Queue        default, priority 5
            Command      python train.py --name 'a b'
            Resources    1 CPU, 8 GPUs
            Limits       time limit 4h
            Waits for    3
            Submitted    10:00:00 (2h ago)
            Environment  HF_HOME
        "#]],
    );
    check(
        "inspect 14",
        expect![[r#"
            Job          14 (sweep)
            State        RUNNING
            User         ada
            Queue        default, priority 0
            Command      python train.py --name 'a b'
            Resources    1 CPU, 1 GPU
            Array        0-99, 4 at a time: 4 running, 93 queued, 2 completed, 1 failed
            Waits for    3
            Submitted    10:00:00 (2h ago)
            Started      10:58:59 (1h1m ago)
            Environment  HF_HOME

            TASK  STATE    ATTEMPT  WORKER     STARTED   TIME  GPUS                END
            14.3  RUNNING        1  gpu-box-1  11:58:59  1m1s  gpu-0,GPU-9b1f2c3d  -
        "#]],
    );
    check(
        "inspect 12",
        expect![[r#"
            Job          12 (exits)
            State        FAILED (EXIT 3)
            User         ada
            Queue        default, priority 0
            Command      python train.py --name 'a b'
            Resources    1 CPU
            Waits for    3
            Submitted    10:00:00 (2h ago)
            Started      11:58:20 (1m40s ago)
            Ended        11:59:20 (40s ago)
            Environment  HF_HOME
        "#]],
    );
    check(
        "inspect 14.3",
        expect![[r#"
        TASK  STATE    ATTEMPT  WORKER     STARTED   TIME  GPUS                END
        14.3  RUNNING        1  gpu-box-1  11:58:59  1m1s  gpu-0,GPU-9b1f2c3d  -
    "#]],
    );
    check(
        "inspect 14.3 -o wide",
        expect![[r#"
        TASK  STATE    ATTEMPT  WORKER     STARTED   TIME  GPUS                          END
        14.3  RUNNING        1  gpu-box-1  11:58:59  1m1s  GPU-0000-0,GPU-9b1f2c3d-77aa  -
    "#]],
    );
    check(
        "inspect 14.50",
        expect![[r#"
             TASK  STATE    ATTEMPT  WORKER               STARTED   TIME  GPUS                                   END
            14.50  RUNNING        1  gpu-box-1,gpu-box-2  11:58:59  1m1s  gpu-box-1:gpu-0,gpu-1 gpu-box-2:gpu-0  -
        "#]],
    );
    check(
        "inspect 14_100",
        expect![[r#"
        ! drigs: job 14 has no task 100
        exit 3
    "#]],
    );
    check(
        "inspect 99",
        expect![[r#"
        ! drigs: no job 99; `drigs jobs -a` lists them
        exit 3
    "#]],
    );
    check(
        "inspect 14 -o yaml",
        expect![[r#"
            completed_at: null
            cpus: 1
            ended: null
            gpus: 1
            gpus_per_node: 1
            held_by: null
            is_array: true
            job_id: 14
            memory: 0
            metrics:
              attempts: []
              more: 0
              total:
                attempts: 0
                cpu_hours: 0.0
                cpu_seconds: null
                gpu_hours_asked: 0.0
                gpu_hours_measured: 0.0
                gpu_hours_used: 0.0
                gpu_utilization_percent: null
                peak_memory_bytes: null
                peak_vram_bytes: null
            name: sweep
            nodes: 1
            priority: 0
            queue: default
            reason: null
            spec:
              array:
                indices: 0-99
                max_running: 4
              backend: native
              begin: null
              checkpoint: null
              command:
              - python
              - train.py
              - --name
              - a b
              container: null
              dependencies: []
              distribution: null
              env:
                HF_HOME: /data
              held: false
              labels: {}
              layout: single
              lost_after: null
              name: job
              priority: 0
              queue: default
              request:
                cpus: 1
                gpus:
                  count: 1
                  memory: null
                  min_compute_capability: null
                  model: null
                  sharing: false
                  topology_aware: false
                memory: 0
              retry:
                max: 0
                "on": []
              stop:
                grace: 30s
                signal: 15
              time_limit: null
              working_dir: null
            started_at: "2026-01-31T10:58:59.000Z"
            status: RUNNING
            submitted_at: "2026-01-31T10:00:00.000Z"
            task_list:
            - attempt: 1
              ended: null
              ended_at: null
              failures: 0
              gpus:
              - GPU-0000-0
              - GPU-9b1f2c3d-77aa
              index: 3
              placed_at: "2026-01-31T11:58:58.000Z"
              started_at: "2026-01-31T11:58:59.000Z"
              status: RUNNING
              stopping: false
              task_id: "14.3"
              worker_names:
              - gpu-box-1
            tasks:
              cancelled: 0
              completed: 2
              failed: 1
              pending: 0
              queued: 93
              recovering: 0
              running: 4
              scheduled: 0
            time_limit_ms: null
            user: ada
            waits_for:
            - 3
            workers:
            - gpu-box-1
            - gpu-box-2
            - gpu-box-3
            - gpu-box-4
            - gpu-box-5
        "#]],
    );
    check(
        "explain 15",
        expect![[r#"
            job 15 is QUEUED (RESOURCES)
              It needs 8 GPUs on each of 2 workers.
              3 of 3 workers have too few free GPUs: job 14 holds 4 of gpu-box-1.
              2 jobs are ahead of this job in the queue.
              Estimated start, based on time limits: 12:10:00 (in 10m).
        "#]],
    );
    check(
        "explain 2",
        expect![[r#"
            job 2 is RECOVERING
              2.0.1 may still run on gpu-box-1.
        "#]],
    );
    check(
        "diagnose 15 -o json",
        expect![[r#"
            {
              "ahead": 2,
              "earliest_start": "2026-01-31T12:10:00.000Z",
              "ended": null,
              "lines": [
                "It needs 8 GPUs on each of 2 workers.",
                "3 of 3 workers have too few free GPUs: job 14 holds 4 of gpu-box-1."
              ],
              "reason": "RESOURCES",
              "start_basis": "TIME_LIMITS",
              "state": "QUEUED",
              "target": "15"
            }
        "#]],
    );
}

#[test]
fn submissions() {
    check_calls(
        "submit -- true",
        expect![[r#"
        submitted job 12
        ? submit ["true"] as ada
    "#]],
    );
    check_calls(
        "submit --parsable -u eve --strict --key k1 -- true",
        expect![[r#"
        12
        ? submit ["true"] as eve strict key k1
    "#]],
    );
    check_calls(
        "submit -a 0-9 -o json -- true",
        expect![[r#"
        {
          "job_id": 12,
          "tasks": 10,
          "warnings": []
        }
        ? submit ["true"] as ada
    "#]],
    );
    check_calls(
        "submit --dry-run --export NONE -C /data -a 0-9 -G 101 -- true",
        expect![[r#"
            dry run: would submit 10 tasks to queue default
            Name         true
            Command      true
            Resources    1 CPU, 101 GPUs
            Directory    /data
            Variables    none
            Options      array: "0-9"
            ! drigs: warning: no worker has 101 GPUs
            ? submit ["true"] as ada dry
        "#]],
    );
    check_calls(
        "submit --wait -- sh -c 'exit 3'",
        expect![[r#"
        submitted job 12
        ! job 12 FAILED: EXIT 3
        exit 3
        ? submit ["sh", "-c", "exit 3"] as ada
        ? wait [JobId(12)]
        ? job 12
    "#]],
    );
    check(
        "submit",
        expect![[r#"
        ! drigs: submit: nothing to run: give the command after `--`, a script, or a file with `execution.entrypoint`
        exit 2
    "#]],
    );
    check(
        "submit --key '' -- true",
        expect![[r#"
            usage: --key: the idempotency key must be 1 to 200 characters, without line breaks
        "#]],
    );
    check(
        "submit no-such-program",
        expect![[r#"
        ! drigs: no-such-program: no such file; a command goes after `--`: drigs submit -- no-such-program …
        exit 2
    "#]],
    );
    check(
        "submit no-such.yaml",
        expect![[r#"
        ! drigs: no-such.yaml: no such file
        exit 2
    "#]],
    );
    expect![[r#"
        ! drigs: the cluster says Unavailable; to retry without submitting twice, add --key k1
        exit 4
    "#]]
    .assert_eq(&run_on(&Fake::failing([ErrorKind::Unavailable]), "submit --key k1 -- true"));
    expect![[r#"
        ! drigs: the cluster says Invalid
        exit 2
    "#]]
    .assert_eq(&run_on(&Fake::failing([ErrorKind::Invalid]), "submit -- true"));
    expect![[r#"
        ! drigs: the cluster says Denied
        exit 5
    "#]]
    .assert_eq(&run_on(&Fake::failing([ErrorKind::Denied]), "submit -- true"));
}

#[test]
fn wait_exits_with_the_job_exit_code() {
    check(
        "wait 13",
        expect![[r#"
        ID  NAME  USER  QUEUE    STATE      TASKS  GPUS  TIME  REASON/WORKER
        13  true  ada   default  COMPLETED      -     0    2s  -
    "#]],
    );
    check(
        "wait 13 12 11",
        expect![[r#"
        ID  NAME   USER  QUEUE    STATE      TASKS  GPUS  TIME  REASON/WORKER
        13  true   ada   default  COMPLETED      -     0    2s  -
        12  exits  ada   default  FAILED         -     0    1m  EXIT 3
        11  dies   ada   default  FAILED         -     0    1m  SIGNAL 9
        exit 3
    "#]],
    );
    check(
        "wait 11 --no-header",
        expect![[r#"
            11  dies  ada   default  FAILED  -  0  1m  SIGNAL 9
            exit 137
        "#]],
    );
    check(
        "wait 10 -o json --no-header",
        expect![[r#"
        [
          {
            "completed_at": "2026-01-31T11:59:20.000Z",
            "cpus": 1,
            "ended": {
              "exit_code": null,
              "message": null,
              "reason": "USER",
              "signal": null
            },
            "gpus": 0,
            "gpus_per_node": 0,
            "is_array": false,
            "job_id": 10,
            "memory": 0,
            "name": "unwanted",
            "nodes": 1,
            "priority": 0,
            "queue": "default",
            "reason": null,
            "started_at": null,
            "status": "CANCELLED",
            "submitted_at": "2026-01-31T10:00:00.000Z",
            "tasks": {
              "cancelled": 0,
              "completed": 0,
              "failed": 0,
              "pending": 0,
              "queued": 0,
              "recovering": 0,
              "running": 0,
              "scheduled": 0
            },
            "time_limit_ms": null,
            "user": "ada",
            "workers": []
          }
        ]
        exit 1
    "#]],
    );
    check(
        "wait 14 --timeout 0",
        expect![[r#"
            ! drigs: timed out: job 14 is RUNNING
            exit 1
        "#]],
    );
}

#[test]
fn logs_resume_and_follow_retries() {
    check_calls(
        "logs 14",
        expect![[r#"
            epoch 1
            epoch 2
            ! (14.0 is the first of 100 tasks; `drigs logs 14.N` shows task N, `drigs logs --all 14` all of them)
            ! (log size limit: 2K of earlier output was dropped)
            ? job 14
            ? logs LogRequest { task: TaskId { job: JobId(14), index: 0 }, attempt: None, node: 0, rank: None, follow: false, tail: None, from: 0, times: false }
            ? tasks 14 Some(0)
            ? logs LogRequest { task: TaskId { job: JobId(14), index: 0 }, attempt: Some(2), node: 0, rank: None, follow: false, tail: None, from: 8, times: false }
        "#]],
    );
    check_calls(
        "logs -f 14.3 --tail 5 --node 1",
        expect![[r#"
            epoch 1
            epoch 2
            ! (the stream broke; reconnecting)
            ? tasks 14 Some(3)
            ? logs LogRequest { task: TaskId { job: JobId(14), index: 3 }, attempt: None, node: 1, rank: None, follow: true, tail: Some(5), from: 0, times: false }
            ? tasks 14 Some(3)
            ? logs LogRequest { task: TaskId { job: JobId(14), index: 3 }, attempt: Some(2), node: 1, rank: None, follow: true, tail: None, from: 8, times: false }
            ? tasks 14 Some(3)
        "#]],
    );
    let failed = EndingView {
        reason: String::from("EXIT"),
        exit_code: Some(1),
        signal: None,
        message: None,
    };
    let running = |attempt| TaskView { attempt, ..task(3, TaskState::Running) };
    let waiting = TaskView {
        attempt: 2,
        placed_at: None,
        started_at: None,
        ended: Some(failed),
        ..task(3, TaskState::Queued)
    };
    let finished = TaskView { attempt: 3, ..task(3, TaskState::Completed) };
    // Each stream fails once, which causes an extra query of the task.
    let states = [running(2), running(2), running(2), waiting, running(3), running(3), finished];
    let fake = Fake { task_states: Arc::new(Mutex::new(states.into())), ..Fake::default() };
    expect![[r#"
        epoch 1
        epoch 2
        epoch 1
        epoch 2
        ! (log size limit: 2K of earlier output was dropped)
        ! (the stream broke; reconnecting)
        ! 14.3 failed with exit code 1; waiting for attempt 3
        ! (log size limit: 2K of earlier output was dropped)
        ! (the stream broke; reconnecting)
    "#]]
    .assert_eq(&run_on(&fake, "logs -f 14.3"));
    check(
        "logs 99",
        expect![[r#"
        ! drigs: no job 99; `drigs jobs -a` lists them
        exit 3
    "#]],
    );
}

#[test]
fn job_actions() {
    check_calls(
        "cancel 3 14.3",
        expect![[r#"
        ! cancelled 3
        ! cancelled 14.3
        ? act Job(JobId(3)) Cancel by ada
        ? act Task(TaskId { job: JobId(14), index: 3 }) Cancel by ada
    "#]],
    );
    check(
        "cancel 3 14.3 -o json",
        expect![[r#"
        [
          {
            "done": "cancelled",
            "id": "3"
          },
          {
            "done": "cancelled",
            "id": "14.3"
          }
        ]
        ! cancelled 3
        ! cancelled 14.3
    "#]],
    );
    check(
        "submit -W -o json -- true",
        expect![[r#"
            {
              "job_id": 12,
              "ended": {
                "exit_code": 3,
                "message": null,
                "reason": "EXIT",
                "signal": null
              },
              "error": {
                "detail": "job 12 FAILED: EXIT 3",
                "exit_code": 3,
                "reason": "JOB_FAILED"
              },
              "status": "FAILED",
              "tasks": 1,
              "warnings": []
            }
            ! submitted job 12
            ! job 12 FAILED: EXIT 3
            exit 3
        "#]],
    );
    check_calls(
        "cancel -u eve --yes",
        expect![[r#"
            ! cancelled 16
            ! cancelled 15
            ! cancelled 14
            ? jobs JobFilter { ids: [], states: [], user: Some("eve"), queue: None, name: None, finished: false, limit: 1000, before: None, since: None } Linearizable
            ? jobs JobFilter { ids: [], states: [], user: Some("eve"), queue: None, name: None, finished: false, limit: 1000, before: Some(JobId(15)), since: None } Linearizable
            ? act Job(JobId(16)) Cancel by ada
            ? act Job(JobId(15)) Cancel by ada
            ? act Job(JobId(14)) Cancel by ada
        "#]],
    );
    check(
        "cancel",
        expect![[r#"
        usage: the following required arguments were not provided: <ID>...
    "#]],
    );
    check(
        "cancel 3 -u eve",
        expect![[r#"
            ! drigs: cancel: specify job IDs or filters, not both
            exit 2
        "#]],
    );
    check(
        "cancel -s failed",
        expect![[r#"
        ! drigs: --state: jobs that are FAILED cannot be cancelled
        exit 2
    "#]],
    );
    check_calls(
        "hold 3",
        expect![[r#"
        ! held 3
        ? act Job(JobId(3)) Hold by ada
    "#]],
    );
    check_calls(
        "release 3",
        expect![[r#"
        ! released 3
        ? act Job(JobId(3)) Release by ada
    "#]],
    );
    check_calls(
        "requeue 14_3",
        expect![[r#"
        ! requeued 14.3
        ? act Task(TaskId { job: JobId(14), index: 3 }) Requeue by ada
    "#]],
    );
    check_calls(
        "update 3 --priority 9",
        expect![[r#"
        ! updated 3
        ? act Job(JobId(3)) SetPriority(9) by ada
    "#]],
    );
    check(
        "update 3 --priority -1",
        expect![[r#"
        usage: --priority: `-1` is not a priority (0 to 1000000)
    "#]],
    );
    expect![[r#"
        ! drigs: the cluster says Conflict
        ! cancelled 5
        ! drigs: the cluster says NotFound
        exit 3
    "#]]
    .assert_eq(&run_on(&Fake::failing([ErrorKind::Conflict, ErrorKind::NotFound]), "cancel 3 4 5"));
    expect![[r#"
        ! drigs: the cluster says Unavailable
        exit 4
    "#]]
    .assert_eq(&run_on(&Fake::failing([ErrorKind::Unavailable]), "cancel 3 4 5"));
}
