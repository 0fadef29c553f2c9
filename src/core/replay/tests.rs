//! Tests of trace parsing, replay and reports.

use std::fmt::Write as _;

use expect_test::{Expect, expect};
use test_support::skip;

use super::{
    Filled, Rng, Trace, driver::Driver, fill, plot, read, replay, replay_with_progress, report,
};
use crate::{
    model::{AttemptId, Millis, Policy, Timestamp},
    state::Command,
};

/// Parses a trace in any format, and compares its DRIGS-format lines or the parse error with `expected`.
#[track_caller]
fn check_read(text: &str, expected: Expect) {
    let shown = match read(text) {
        Err(error) => format!("{error}\n"),
        Ok(mut trace) => {
            trace.prepare(None);
            lines(&trace)
        }
    };
    expected.assert_eq(&shown);
}

fn lines(trace: &Trace) -> String {
    let machines = trace.machines.iter().map(super::Machine::line);
    machines.chain(trace.jobs.iter().map(super::Job::line)).map(|line| line + "\n").collect()
}

/// Builds a trace on a cluster such as `2x8xV100`. Each job is a line `SUBMITTED RUN_TIME GPUS [USER]`, in seconds.
fn trace(cluster: &str, jobs: &str) -> Trace {
    let mut text = String::new();
    for (number, job) in jobs.lines().map(str::trim).filter(|line| !line.is_empty()).enumerate() {
        let words: Vec<&str> = job.split_whitespace().collect();
        let user = words.get(3).unwrap_or(&"ada");
        let _ = writeln!(
            text,
            r#"{{"submitted_at":"1970-01-01T00:{:02}:{:02}Z","run_time":"{}s","gpus":{},"user":"{user}","name":"{number}","cpus":0}}"#,
            words[0].parse::<u64>().unwrap() / 60,
            words[0].parse::<u64>().unwrap() % 60,
            words[1],
            words[2],
        );
    }
    let mut trace = read(&text).unwrap();
    trace.machines = Trace::cluster(cluster).unwrap();
    trace.jobs.iter_mut().for_each(|job| job.divides = true);
    trace.prepare(None);
    trace
}

#[track_caller]
fn check_replay(cluster: &str, jobs: &str, policy: &str, expected: Expect) {
    let trace = trace(cluster, jobs);
    let replayed = replay(&trace, Policy::default().with(policy).unwrap(), Millis(0));
    expected.assert_eq(&shown(&trace, &replayed));
}

fn shown(trace: &Trace, replay: &super::Replay) -> String {
    let mut text = String::new();
    for run in &replay.runs {
        let name = &trace.jobs[run.job].spec.name;
        let seconds = |at: Timestamp| at.0 as f64 / 1000.0;
        let (from, to) = (seconds(run.started_at), seconds(run.ended_at));
        let _ = writeln!(text, "{name}: {from} to {to}");
    }
    if replay.left > 0 {
        let _ = writeln!(text, "{} never ran", replay.left);
    }
    text
}

#[test]
fn jobs_start_when_capacity_is_free() {
    check_replay(
        "1x4xV100",
        "0 100 4
         10 50 4
         20 10 2
         20 10 2",
        "fifo",
        expect![[r#"
            0: 0 to 100
            1: 100 to 150
            2: 150 to 160
            3: 150 to 160
        "#]],
    );
    // A job larger than one machine uses several, and a job larger than the cluster never runs.
    check_replay(
        "2x4xV100",
        "0 100 8\n 0 10 12\n 5 10 4",
        "fifo",
        expect![[r#"
        0: 0 to 100
        2: 100 to 110
        1 never ran
    "#]],
    );
}

#[test]
fn progress_counts_the_finished_tasks() {
    let trace = trace("1x4xV100", "0 100 4\n 10 50 2\n 20 50 2");
    let mut counts = Vec::new();
    replay_with_progress(&trace, Policy::default(), Millis(0), &mut |count| counts.push(count));
    assert_eq!(counts, [0, 0, 0, 1, 3]);
}

#[test]
fn a_preempted_task_resumes_after_the_restart_cost() {
    let mut trace = trace("2x4xV100", "0 100 8\n 30 20 1");
    trace.jobs[0].spec.preemptible = true;
    let mut driver = Driver::new(&trace, Policy::default(), Millis::from_secs(10));
    driver.step();
    driver.step();
    let running = driver.state.active_tasks().next();
    let (task, _, attempt) = running.expect("the first job runs");
    let attempt = AttemptId { task, number: attempt.number };
    driver.stop(Command::PreemptAttempt { attempt }, attempt);
    driver.schedule();
    while driver.step() {}
    let replayed = driver.into_result();
    assert_eq!(replayed.preemptions, 1);
    // The first job ran for 30 s, spends 10 s restarting, and then runs for the remaining 70 s.
    expect![[r#"
        0: 0 to 110
        1: 110 to 130
    "#]]
    .assert_eq(&shown(&trace, &replayed));
}

#[test]
fn report_summarizes_a_replay() {
    let trace = trace(
        "1x2xV100",
        "0 100 2 ada
         0 100 1 bob
         50 10 1 bob",
    );
    let mut report = report(&trace, &replay(&trace, Policy::default(), Millis(0)));
    let waited = report.timeline.iter().filter(|point| point.waiting > 0.0).count();
    assert_eq!(waited, 100, "tasks must be waiting during half of the timeline");
    report.timeline.truncate(1);
    // The slowdown is 1 for ada's task, and 2 and 6 for bob's tasks.
    expect![[r#"
        {
          "tasks": 3,
          "left": 0,
          "jct_ms": {
            "mean": 120000,
            "p50": 100000,
            "p95": 200000,
            "p99": 200000
          },
          "wait_ms": {
            "mean": 50000,
            "p50": 50000,
            "p95": 100000,
            "p99": 100000
          },
          "waits": [
            {
              "at_most": 1,
              "tasks": 2,
              "mean_ms": 75000
            },
            {
              "at_most": 8,
              "tasks": 1,
              "mean_ms": 0
            }
          ],
          "makespan_ms": 200000,
          "used": 77.5,
          "used_while_waiting": 100.0,
          "fairness": 0.7352941176470589,
          "preemptions": 0,
          "longest_queue": 2,
          "timeline": [
            {
              "after_ms": 0,
              "used": 100.0,
              "waiting": 1.0
            }
          ]
        }"#]]
    .assert_eq(&serde_json::to_string_pretty(&report).unwrap());
}

#[test]
fn a_plot_needs_no_scripts() {
    let trace = trace("1x2xV100", "0 100 2\n 0 100 1");
    let report = report(&trace, &replay(&trace, Policy::default(), Millis(0)));
    let svg =
        plot("a < b", "GPUs", &[(String::from("fifo"), &report), (String::from("drf"), &report)]);
    assert!(svg.contains("a &lt; b") && svg.contains("prefers-color-scheme:dark"));
    assert!(!svg.contains("<script"));
    assert_eq!(
        svg.matches("class=\"curve").count(),
        6,
        "each replay needs two curves and a legend entry"
    );
}

#[test]
fn json_lines() {
    let text = r#"
{"machine":"gpu-1","cpus":64,"memory":"256G","gpus":[{"model":"A100","memory":"80G","count":2},{"model":"T4","memory":"16G"}],"labels":{"rack":"r1"}}
{"submitted_at":"2026-01-31T12:00:00Z","run_time":"90m","user":"ada","gpus":16,"nodes":2,"cpus":0.5,"memory":1000}
{"submitted_at":"2026-01-30T12:00:00Z","run_time":["1m","30s"],"array":"0-9%2","gpu_sharing":true,"gpus":1,"gpu_memory":"8G","time_limit":"4h"}
"#;
    check_read(
        text,
        expect![[r#"
        {"machine":"gpu-1","cpus":64,"memory":"256G","gpus":[{"model":"A100","memory":"80G","count":2},{"model":"T4","memory":"16G"}],"labels":{"rack":"r1"}}
        {"submitted_at":"2026-01-30T12:00:00Z","run_time":["60s","30s"],"name":"job","user":"somebody","cpus":1,"gpus":1,"gpu_memory":"8G","gpu_sharing":true,"time_limit":"14400s","array":"0-9%2"}
        {"submitted_at":"2026-01-31T12:00:00Z","run_time":"5400s","name":"job","user":"ada","cpus":0.5,"memory":"1000B","gpus":16,"nodes":2}
    "#]],
    );
    let once = read(text).unwrap();
    assert_eq!(read(&lines(&once)).unwrap(), once, "a written trace must parse back unchanged");

    check_read(
        "{\"submitted_at\":\"2026-01-31T12:00:00Z\",\"run_time\":\"1h\"}\n{\"machines\":\"a\"}",
        expect![[r#"
            line 2: unknown field `machines`, expected one of `submitted_at`, `run_time`, `name`, `user`, `queue`, `priority`, `cpus`, `memory`, `gpus`, `gpu_memory`, `gpu_model`, `gpu_sharing`, `min_compute_capability`, `topology_aware`, `nodes`, `time_limit`, `array`, `preemptible`, `labels`
        "#]],
    );
    check_read(
        r#"{"submitted_at":"yesterday","run_time":"1h"}"#,
        expect![[r#"
        line 1: `yesterday` is not a time (such as "2026-01-31T12:00:00Z")
    "#]],
    );
    check_read(
        r#"{"submitted_at":"2026-01-31T12:00:00Z","run_time":90}"#,
        expect![[r#"
            line 1: invalid type: integer `90`, expected a duration (such as "90m") or a list of durations
        "#]],
    );
    check_read(
        r#"{"submitted_at":"2026-01-31T12:00:00Z","run_time":"90"}"#,
        expect![[r#"
            line 1: the duration `90` needs a unit, such as "90s"
        "#]],
    );
    check_read(
        r#"{"submitted_at":"2026-01-31T12:00:00Z"}"#,
        expect![[r#"
            line 1: `run_time` is missing; expected a duration such as "90m"
        "#]],
    );
    check_read(
        r#"{"submitted_at":"2026-01-31T12:00:00Z","run_time":"1h","gpus":3,"nodes":2}"#,
        expect![[r#"
            line 1: 3 GPUs cannot be split evenly over 2 nodes; `gpus` is the total for the job
        "#]],
    );
    check_read(
        r#"{"machine":"a","cpus":"many","memory":0}"#,
        expect![[r#"
        line 1: `many` is not a number of CPUs (such as 4 or 0.5)
    "#]],
    );
}

#[test]
fn openb() {
    check_read(
        "sn,cpu_milli,memory_mib,gpu,model\nnode-0,64000,262144,2,P100\nnode-1,96000,1024,0,",
        expect![[r#"
            {"machine":"node-0","cpus":64,"memory":"256G","gpus":[{"model":"P100","memory":"1000B","count":2}]}
            {"machine":"node-1","cpus":96,"memory":"1G"}
        "#]],
    );
    let pods = "name,cpu_milli,memory_mib,num_gpu,gpu_milli,gpu_spec,qos,pod_phase,creation_time,deletion_time,scheduled_time\n";
    let rows = "a,12000,16384,1,460,V100M16|V100M32,LS,Running,10,30,15\nb,500,0,2,1000,,BE,Running,20,20,\n";
    check_read(
        &format!("{pods}{rows}"),
        expect![[r#"
        {"submitted_at":"1970-01-01T00:00:10Z","run_time":"15s","name":"a","user":"LS","cpus":12,"memory":"16G","gpus":1,"gpu_memory":"460B","gpu_sharing":true,"labels":{"gpu_spec:V100M16|V100M32":""}}
        {"submitted_at":"1970-01-01T00:00:20Z","run_time":"0s","name":"b","user":"BE","cpus":0.5,"gpus":2}
    "#]],
    );
    check_read(
        &format!("{pods}{rows}c,1,1,1,1460,,LS,Running,0,1,0"),
        expect![[r#"
            line 4: gpu_milli `1460` must be from 1 to 1000; use num_gpu for several GPUs
        "#]],
    );
    check_read(
        &format!("{pods}c,1,1,one,1000,,LS,Running,0,1,0"),
        expect![[r#"
        line 2: num_gpu `one` is not a number of GPUs
    "#]],
    );
    check_read(
        &format!("{pods}c,1,1"),
        expect![[r#"
        line 2: the row has 3 fields, but the header has 11 columns
    "#]],
    );
    check_read(
        &format!("{pods}c,1,1,1,1000,,LS,Running,5,4,"),
        expect![[r#"
            line 2: deletion_time 4 is before the start time 5
        "#]],
    );
    check_read(
        "name,num_gpu,gpu_milli\na,1,1000",
        expect![[r#"
        line 1: there is no column `cpu_milli` (a number of thousandths of a CPU)
    "#]],
    );
}

#[test]
fn allowed_models_are_kept() {
    let pods = "name,cpu_milli,memory_mib,num_gpu,gpu_milli,gpu_spec\na,1,1,1,500,T4|G2\nb,1,1,1,500,T4\nc,1,1,1,1000,";
    let mut trace = read(pods).unwrap();
    let nodes = "sn,cpu_milli,memory_mib,gpu,model\nn0,1000,10,1,G2\nn1,1000,10,1,A10";
    trace.machines = read(nodes).unwrap().machines;
    trace.prepare(None);
    assert!(!trace.has_times());
    let filled = fill(&trace, Policy::default(), 100, &[1]);
    // Pod `b` matches neither GPU. The others use half of the G2 and all of the A10.
    expect!["[Filled { seed: 1, gpus: 2000, gpus_used: 1500, jobs: 3, dropped: 1 }]"]
        .assert_eq(&format!("{filled:?}"));
}

#[test]
fn muri() {
    let names = "job_id,num_gpu,submit_time,iterations,model_name,duration\n";
    check_read(
        &format!("{names}0,8,201694000,5,vgg16,4472936000\n1,1,0,5,dqn,1500"),
        expect![[r#"
        {"submitted_at":"1970-01-01T00:00:00Z","run_time":"1500ms","name":"dqn","user":"philly","cpus":0,"gpus":1,"time_limit":"1500ms"}
        {"submitted_at":"1970-01-03T08:01:34Z","run_time":"4472936s","name":"vgg16","user":"philly","cpus":0,"gpus":8,"time_limit":"4472936s"}
    "#]],
    );
    check_read(
        &format!("{names}0,8,soon,5,vgg16,4472936000"),
        expect![[r#"
        line 2: submit_time `soon` is not a number of milliseconds
    "#]],
    );
}

#[test]
fn standard_workload_format() {
    let header = "; UnixStartTime: 1000000000\n; MaxProcs: 128\n";
    let job = "1 60 5 3600 16 -1 -1 16 7200 -1 1 3 1 -1 2 -1 -1 -1\n";
    let cancelled = "2 60 -1 -1 -1 -1 -1 16 7200 -1 5 3 1 -1 2 -1 -1 -1\n";
    check_read(
        &format!("{header}{job}{cancelled}"),
        expect![[r#"
        {"machine":"all","cpus":128,"memory":"1048576T"}
        {"submitted_at":"2001-09-09T01:47:40Z","run_time":"3600s","name":"1","user":"u3","queue":"q2","cpus":16,"time_limit":"7200s"}
    "#]],
    );
    check_read(
        &format!("{header}{job}3 60 5"),
        expect![[r#"
            line 4: found 3 fields; expected 18 on each SWF line, with -1 for unknown values
        "#]],
    );
    check_read(
        &job.replace("3600", "1h"),
        expect![[r#"
        line 1: field 4 (run time) `1h` is not a number
    "#]],
    );
}

#[test]
fn unknown_formats_are_rejected() {
    check_read(
        "",
        expect![[r#"
        line 1: the file is empty
    "#]],
    );
    check_read(
        "a,b\n1,2",
        expect![[r#"
        line 1: unknown CSV columns: a, b. Expected num_gpu, submit_time and duration (Muri), num_gpu and gpu_milli (openb pods), sn and gpu (openb nodes), or a header with JobID (sacct)
    "#]],
    );
    let cluster =
        |text| Trace::cluster(text).map(|machines| machines.len()).map_err(|it| it.to_string());
    assert_eq!(cluster("8x4xRTX 3090"), Ok(8));
    expect!["invalid cluster `8xV100`; expected MACHINESxGPUSxMODEL, such as 8x8xV100, with at most 100000 machines of 128 GPUs"]
        .assert_eq(&cluster("8xV100").unwrap_err());
}

#[test]
fn rng_sequence_is_stable() {
    let mut rng = Rng::new(1);
    let values: Vec<usize> = (0..10).map(|_| rng.below(100)).collect();
    expect!["[56, 74, 97, 44, 44, 76, 87, 52, 28, 79]"].assert_eq(&format!("{values:?}"));
}

#[test]
fn a_muri_trace_is_backfilled() {
    // The second job needs both machines. Only the fourth ends before that job can start, so only the fourth is backfilled.
    let text = "num_gpu,submit_time,duration\n4,0,100\n8,1,50\n4,2,200\n4,3,90";
    let mut trace = read(text).unwrap();
    trace.machines = Trace::cluster("2x4xV100").unwrap();
    trace.prepare(None);
    let replayed = replay(&trace, Policy::default().with("fifo").unwrap(), Millis(0));
    let starts: Vec<_> = replayed.runs.iter().map(|run| (run.job, run.started_at.0)).collect();
    assert_eq!(starts, [(3, 3), (0, 0), (1, 100), (2, 150)]);
    assert_eq!(report(&trace, &replayed).jct_ms.mean, Millis((90 + 100 + 149 + 348) / 4));
}

#[test]
fn openb_pods_strand_gpu_capacity() {
    let mut trace = read("cpu_milli,memory_mib,num_gpu,gpu_milli\n1000,1,1,400").unwrap();
    let nodes = "sn,cpu_milli,memory_mib,gpu,model\na,8000,10,2,T4\nb,1000,10,2,T4";
    trace.machines = read(nodes).unwrap().machines;
    // 13 pods request 130% of the GPUs. Two fit on each GPU of `a`, but `b` has CPUs for only one.
    let filled = fill(&trace, Policy::default().with("best-fit").unwrap(), 130, &[1])[0];
    assert_eq!((filled.jobs, filled.dropped, filled.allocation()), (13, 8, 50.0));
}

/// Reads a public trace from the data directory next to the repository, if present.
fn shared(name: &str) -> Option<String> {
    std::fs::read_to_string(test_support::root().join("../shared/data").join(name)).ok()
}

#[test]
fn muri_trace_matches_an_independent_replay() {
    let Some(text) = shared("muri/trace3.csv") else { return skip("needs the public traces") };
    let mut trace = read(&text).unwrap();
    trace.machines = Trace::cluster("8x8xV100").unwrap();
    trace.prepare(None);
    let fifo = Policy::default().with("fifo").unwrap();
    let report = report(&trace, &replay(&trace, fifo, Millis::from_secs(10)));
    // An independent replay gave a mean JCT of 411,823 s with EASY backfilling, and 991,215 s without.
    let mean = report.jct_ms.mean.0 / 1000;
    assert!(report.tasks == 992 && (350_000..450_000).contains(&mean), "{mean} s");
}

#[test]
fn openb_allocation_matches_published_results() {
    let Some(pods) = shared("openb/openb_pod_list_default.csv") else {
        return skip("needs the public traces");
    };
    let Some(nodes) = shared("openb/openb_node_list_gpu_node.csv") else {
        return skip("needs the public traces");
    };
    let mut trace = read(&pods).unwrap();
    trace.machines = read(&nodes).unwrap().machines;
    trace.prepare(None);
    let best_fit = Policy::default().with("best-fit").unwrap();
    let allocation = fill(&trace, best_fit, 130, &[1]).first().map_or(0.0, Filled::allocation);
    // The published allocation for another implementation of best fit is 93.08%.
    assert!((92.0..96.0).contains(&allocation), "{allocation}");
}
