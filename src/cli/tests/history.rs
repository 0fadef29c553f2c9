//! Tests of `drigs usage` and `drigs events`.

use expect_test::expect;

use super::{check, check_calls};

#[test]
fn usage_reports() {
    check(
        "usage",
        expect![[r#"
            USER   GPU HOURS  USED  MEASURED  WASTED  WAITED  CPU HOURS  ATTEMPTS
            ada        123.4  68.6       83%    12.3   246.8      493.6      1234
            bob         2.10  1.17       83%    0.21    4.20       8.40        21
            eve         0.00     -         -    0.00    0.00       0.00         0
            (all)      125.5  69.7       83%    12.6   251.0      502.0      1255
            ! (since Jan 30 11:00, when accounting began, until 12:00:00)
        "#]],
    );
    check_calls(
        "usage --by name --since 7d --until 2026-01-31 -u ada -n 3",
        expect![[r#"
            NAME   GPU HOURS  USED  MEASURED  WASTED  WAITED  CPU HOURS  ATTEMPTS
            ada        123.4  68.6       83%    12.3   246.8      493.6      1234
            bob         2.10  1.17       83%    0.21    4.20       8.40        21
            eve         0.00     -         -    0.00    0.00       0.00         0
            (all)      125.5  69.7       83%    12.6   251.0      502.0      1255
            ! (since Jan 30 11:00, when accounting began, until 00:00:00)
            ! (number of rows not shown: 1; use -n to show more)
            ! (the USED column has no measurements from unreachable controller 1, so it may be too low)
            ? UsageFilter { since: Timestamp(1769256000000), until: Some(Timestamp(1769817600000)), by: Name, user: Some("ada"), limit: 3 }
        "#]],
    );
    check(
        "usage -o csv",
        expect![[r#"
            name,attempts,cpu_hours,gpu_hours_asked,gpu_hours_measured,gpu_hours_used,gpu_hours_waited,gpu_hours_wasted
            ada,1234,493.6,123.4,102.8333,68.5556,246.8,12.34
            bob,21,8.4,2.1,1.75,1.1667,4.2,0.21
            eve,0,0.0,0.0,0.0,0.0,0.0,0.0
            ! (since Jan 30 11:00, when accounting began, until 12:00:00)
        "#]],
    );
    check(
        "usage --by queue -o json",
        expect![[r#"
            {
              "answered_by": 2,
              "by": "queue",
              "known_since_at": "2026-01-30T11:00:00.000Z",
              "more": 0,
              "rows": [
                {
                  "attempts": 1234,
                  "cpu_hours": 493.6,
                  "gpu_hours_asked": 123.4,
                  "gpu_hours_measured": 102.8333,
                  "gpu_hours_used": 68.5556,
                  "gpu_hours_waited": 246.8,
                  "gpu_hours_wasted": 12.34,
                  "name": "ada"
                },
                {
                  "attempts": 21,
                  "cpu_hours": 8.4,
                  "gpu_hours_asked": 2.1,
                  "gpu_hours_measured": 1.75,
                  "gpu_hours_used": 1.1667,
                  "gpu_hours_waited": 4.2,
                  "gpu_hours_wasted": 0.21,
                  "name": "bob"
                },
                {
                  "attempts": 0,
                  "cpu_hours": 0.0,
                  "gpu_hours_asked": 0.0,
                  "gpu_hours_measured": 0.0,
                  "gpu_hours_used": 0.0,
                  "gpu_hours_waited": 0.0,
                  "gpu_hours_wasted": 0.0,
                  "name": "eve"
                }
              ],
              "since_at": "2026-01-01T12:00:00.000Z",
              "total": {
                "attempts": 1255,
                "cpu_hours": 502.0,
                "gpu_hours_asked": 125.5,
                "gpu_hours_measured": 104.5833,
                "gpu_hours_used": 69.7222,
                "gpu_hours_waited": 251.0,
                "gpu_hours_wasted": 12.55
              },
              "unreachable": [],
              "until_at": "2026-01-31T12:00:00.000Z"
            }
        "#]],
    );
    check(
        "usage --until 2d",
        expect![[r#"
            USER  GPU HOURS  USED  MEASURED  WASTED  WAITED  CPU HOURS  ATTEMPTS
            ! (no data for this period: accounting began Jan 30 11:00)
        "#]],
    );
    check(
        "usage --until soon",
        expect![[r#"
            ! drigs: --until: `soon` is not a duration (30d), time of day (09:00) or date (2026-01-31)
            exit 2
        "#]],
    );
    check(
        "usage --until 40d",
        expect![[r#"
            ! drigs: --until must be later than --since
            exit 2
        "#]],
    );
    check(
        "usage --by team",
        expect![[r#"
            usage: --by: `team` is not one of user, queue, name, job
        "#]],
    );
    check(
        "usage --by",
        expect![[r#"
            usage: --by: expected one of user, queue, name, job
        "#]],
    );
    check(
        "usage --export - --by user",
        expect![[r#"
        usage: the argument '--export <FILE>' cannot be used with '--by <BY>'
    "#]],
    );
}

#[test]
fn event_listings() {
    check(
        "events",
        expect![[r#"
            TIME          EVENT             WHAT
            Jan 30 11:00  WORKER_SILENT     gpu-box-1
            11:58:59      ENDED             14.3.1 on gpu-box-1: EXIT (exit code 3); it runs again
            ! (events before Jan 30 08:13 may no longer be available)
        "#]],
    );
    check_calls(
        "events --since 1d --job 14 --worker gpu-box-1 -u ada -n 5 -o json",
        expect![[r#"
        [
          {
            "by": null,
            "event": "WORKER_SILENT",
            "happened_at": "2026-01-30T11:00:00.000Z",
            "job_id": null,
            "text": "gpu-box-1",
            "user": null,
            "workers": []
          },
          {
            "by": null,
            "event": "ENDED",
            "happened_at": "2026-01-31T11:58:59.000Z",
            "job_id": 14,
            "text": "14.3.1 on gpu-box-1: EXIT (exit code 3); it runs again",
            "user": "ada",
            "workers": [
              "gpu-box-1"
            ]
          }
        ]
        ? EventFilter { since: Some(Timestamp(1769774400000)), job: Some(JobId(14)), worker: Some("gpu-box-1"), user: Some("ada"), no_jobs: false, after: None, limit: 5, patience: 0ns, own: false }
    "#]],
    );
    check(
        "events -o csv",
        expect![[r#"
            job_id,by,event,happened_at,text,user,workers
            ,,WORKER_SILENT,2026-01-30T11:00:00.000Z,gpu-box-1,,[]
            14,,ENDED,2026-01-31T11:58:59.000Z,14.3.1 on gpu-box-1: EXIT (exit code 3); it runs again,ada,"[""gpu-box-1""]"
            ! (events before Jan 30 08:13 may no longer be available)
        "#]],
    );
    check(
        "events --since later",
        expect![[r#"
            ! drigs: --since: `later` is not a duration (30d), time of day (09:00) or date (2026-01-31)
            exit 2
        "#]],
    );
}

#[test]
fn usage_export_writes_a_trace() {
    check(
        "usage --export -",
        expect![[r#"
            {"machine":"gpu-box-1","cpus":64,"memory":"512G","gpus":[{"model":"NVIDIA A100-SXM4-80GB","memory":"80G","compute_capability":"8.0","count":2}],"labels":{"zone":"a"}}
            {"machine":"gpu-box-2","cpus":64,"memory":"512G","gpus":[{"model":"NVIDIA A100-SXM4-80GB","memory":"80G","compute_capability":"8.0"}],"labels":{"zone":"a"}}
            {"submitted_at":"2026-01-31T10:00:00Z","run_time":"60s","name":"job","user":"ada","cpus":1}
            {"submitted_at":"2026-01-31T10:00:00Z","run_time":"60s","name":"job","user":"ada","cpus":1}
            {"submitted_at":"2026-01-31T10:00:00Z","run_time":"2s","name":"job","user":"ada","cpus":1}
            {"submitted_at":"2026-01-31T10:00:00Z","run_time":"3661s","name":"job","user":"ada","cpus":1,"gpus":1,"array":"0-6%4"}
        "#]],
    );
    check(
        "usage --export - --since yesterdayish",
        expect![[r#"
            ! drigs: --since: `yesterdayish` is not a duration (30d), time of day (09:00) or date (2026-01-31)
            exit 2
        "#]],
    );
}
