//! What jobs used, and the queue rule for idle GPUs.

use std::fs;

use drigs_client::api::{Api as _, Consistency, metrics::MetricsFilter};
use drigs_core::model::{AttemptUsage, Bytes, JobId, JobSpec, Layout, Retry, Sample, TaskState};
use serde_json::{Value, json};

use super::{Driver, lab_with_gpus, state, with_gpu};
use crate::lab::{Lab, shell, text, wait_until};

/// Multiplies matrices in PyTorch while two forked processes share its 400 MiB tensor. Prints its own CPU time and peak memory
/// when the file in its first argument exists.
const TRAINING: &str = "
import os, resource, sys, time, torch
torch.set_num_threads(1)
data = torch.ones(100 << 20)
for _ in range(2):
    if os.fork() == 0:
        while not os.path.exists(sys.argv[1]):
            time.sleep(0.1)
        os._exit(0)
print('forked', flush=True)
while not os.path.exists(sys.argv[1]):
    torch.rand(200, 200) @ torch.rand(200, 200)
os.wait(), os.wait()
print(sum(os.times()[:4]), resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024, flush=True)
os._exit(0)
";

fn attempts(lab: &Lab, job: JobId) -> Vec<AttemptUsage> {
    let filter = MetricsFilter { job, index: None, attempt: None, series: true, limit: 100 };
    lab.wait(lab.client.metrics(filter, Consistency::Linearizable)).unwrap().attempts
}

fn samples(lab: &Lab, job: JobId) -> Vec<Sample> {
    let series = attempts(lab, job).pop().and_then(|attempt| attempt.series);
    series.unwrap_or_default().samples
}

fn json_of(lab: &Lab, arguments: &[&str]) -> Value {
    serde_json::from_str(&lab.run_ok(&[arguments, &["-o", "json"]].concat())).unwrap()
}

/// Sets the utilization of every GPU: `percent` for those in `uuids`, and 0 for the others.
fn set_utilization(driver: &Driver, uuids: &[String], percent: u32) {
    driver.change(|state| {
        for gpu in state["gpus"].as_array_mut().unwrap() {
            let is_busy = uuids.iter().any(|uuid| gpu["uuid"] == uuid.as_str());
            gpu["utilization"] = json!(if is_busy { percent } else { 0 });
        }
    });
}

#[test]
fn gpu_metrics_survive_the_loss_of_the_leader_and_a_restart_of_the_agent() {
    let flags = ["--controllers", "3", "--workers", "1", "--fake-nvml", "--gpus", "simulated:1xT4"];
    let mut lab = Lab::start(&flags);
    lab.wait_for_feature_level();
    let driver = Driver::for_worker(&lab, "worker-1");
    set_utilization(&driver, &[super::gpus(&lab).remove(0).uuid], 80);
    wait_until("the GPU is busy", || super::gpus(&lab)[0].utilization_percent == Some(80));
    let (shrink, stop) = (lab.dir.path().join("shrink"), lab.dir.path().join("stop"));
    let script = format!(
        "{}; until [ -e '{}' ]; do sleep 0.1; done; {}; until [ -e '{}' ]; do sleep 0.1; done",
        driver.allocate(Bytes::from_gib(3)),
        shrink.display(),
        driver.allocate(Bytes::from_gib(1)),
        stop.display(),
    );
    let job = lab.submit(with_gpu("measured", &script));
    let has_vram = |lab: &Lab, mib| samples(lab, job).iter().any(|it| it.vram_mib == Some(mib));
    wait_until("the running job has samples", || has_vram(&lab, 3072));
    let running = &json_of(&lab, &["inspect", "1"])["metrics"]["attempts"][0];
    assert_eq!((&running["attempt_id"], &running["ended_at"]), (&json!("1.0.1"), &Value::Null));
    assert_eq!(json_of(&lab, &["usage", "--by", "job"])["rows"][0]["gpu_utilization_percent"], 80);

    fs::write(shrink, "").unwrap();
    lab.kill(&format!("controller-{}", lab.leader()));
    wait_until("the new leader has all samples", || has_vram(&lab, 3072) && has_vram(&lab, 1024));
    let saved = lab.lab_dir().join("worker-1/attempts/1.0.1/metrics.json");
    wait_until("the agent saves a sample of the smaller allocation", || {
        let Ok(file) = fs::read(&saved) else { return false };
        let recording: Value = serde_json::from_slice(&file).unwrap();
        let intervals = recording["intervals"].as_array().unwrap();
        intervals.iter().any(|it| it["vram"] == json!(Bytes::from_gib(1)))
    });
    lab.kill("worker-1");
    lab.restart("worker-1");
    fs::write(stop, "").unwrap();
    lab.wait_for_state(job, TaskState::Completed);

    assert!(has_vram(&lab, 3072) && has_vram(&lab, 1024));
    let by_job = json_of(&lab, &["usage", "--by", "job"]);
    for found in [&json_of(&lab, &["inspect", "1.0"])["metrics"]["total"], &by_job["rows"][0]] {
        assert_eq!(found["peak_vram_bytes"], 3u64 << 30, "{found}");
        assert_eq!(
            (&found["gpu_utilization_percent"], &found["attempts"]),
            (&json!(80), &json!(1))
        );
    }
    for command in [&["inspect", "1"][..], &["usage", "--by", "job"]] {
        let table = lab.run_ok(command);
        assert!(table.contains("PEAK VRAM  GPU UTIL") && table.contains("3G       80%"), "{table}");
    }
}

#[test]
fn memory_and_cpu_time_match_what_pytorch_measures_itself() {
    let Some(python) = crate::gangs::training::python() else {
        return test_support::skip("needs PyTorch: apt-get install python3-torch");
    };
    let lab = lab_with_gpus("simulated:1xT4");
    let stop = lab.dir.path().join("stop");
    let command = [python, "-c", TRAINING, stop.to_str().unwrap()].map(str::to_owned).into();
    let job = lab.submit(JobSpec { command, ..JobSpec::default() });
    wait_until("the job has forked", || text(&lab.drigs(&["logs", "1"])).contains("forked"));
    let before = samples(&lab, job).len();
    wait_until("the job has more samples", || samples(&lab, job).len() >= before + 4);
    let running = attempts(&lab, job).remove(0).summary;
    fs::write(stop, "").unwrap();
    lab.wait_for_state(job, TaskState::Completed);

    let output = lab.run_ok(&["logs", "1"]);
    let own: Vec<f64> =
        output.lines().last().unwrap().split(' ').map(|it| it.parse().unwrap()).collect();
    let summary = attempts(&lab, job).remove(0).summary;
    let cpu = summary.cpu_time.unwrap().0 as f64 / 1000.0;
    let memory = summary.peak_memory.unwrap().0 as f64;
    println!("CPU time {cpu} s and peak memory {memory} B; the job measured {own:?}");
    assert!((own[0] - 0.1..own[0] + 1.0).contains(&cpu));
    // The three processes share most pages, so the sum of their resident sizes would be far larger.
    assert!((0.98..1.15).contains(&(memory / own[1])));
    assert!(running.cpu_time.is_some_and(|it| it.0 > 500) && running.cpu_time <= summary.cpu_time);
    assert!(running.peak_memory >= Some(Bytes::from_mib(400)));
    assert_eq!((summary.peak_vram, summary.gpu_utilization), (None, None));
}

#[test]
fn every_attempt_and_node_of_a_short_job_has_totals() {
    let lab = Lab::start(&["--workers", "2"]);
    lab.wait_for_feature_level();
    let retry = Retry { max: 1, ..Retry::default() };
    let retried = lab.submit(JobSpec { retry, ..shell("retried", "exit 1") });
    let gang = lab.submit_as("ann", JobSpec { layout: Layout::Nodes(2), ..shell("gang", "true") });
    lab.wait_for_state(retried, TaskState::Failed);
    lab.wait_for_state(gang, TaskState::Completed);
    let parts = [attempts(&lab, retried), attempts(&lab, gang)].concat();
    let names: Vec<String> = parts.iter().map(|it| format!("{}/{}", it.attempt, it.node)).collect();
    assert_eq!(names, ["1.0.1/0", "1.0.2/0", "2.0.1/0", "2.0.1/1"]);
    assert!(
        parts.iter().all(|it| it.summary.peak_memory.is_some() && it.summary.cpu_time.is_some())
    );

    let of_ann = json_of(&lab, &["usage", "--by", "job", "-u", "ann"]);
    assert_eq!(
        (&of_ann["rows"][0]["name"], &of_ann["total"]["attempts"]),
        (&json!("gang"), &json!(1))
    );
    let first = json_of(&lab, &["usage", "--by", "job", "-n", "1"]);
    assert_eq!((&first["more"], &first["total"]["attempts"]), (&json!(1), &json!(3)));
}

#[test]
fn a_job_with_idle_gpus_is_warned_and_stopped_and_others_keep_running() {
    let lab = lab_with_gpus("simulated:3xT4");
    lab.run_ok(&["queue", "set", "other"]);
    let sleeper = |name| with_gpu(name, "exec sleep 600");
    let [idle, busy] = ["idle", "busy"].map(|name| lab.submit(sleeper(name)));
    let exempt = lab.submit(JobSpec { queue: "other".into(), ..sleeper("exempt") });
    let without_gpu = lab.submit(shell("cpu", "exec sleep 600"));
    for job in [idle, busy, exempt, without_gpu] {
        lab.wait_for_state(job, TaskState::Running);
    }
    set_utilization(&Driver::for_worker(&lab, "worker-1"), &lab.task(busy, 0).gpus, 30);
    wait_until("a GPU is busy", || {
        super::gpus(&lab).iter().any(|it| it.utilization_percent == Some(30))
    });

    let rule = |warning| {
        lab.drigs(&[
            "queue",
            "set",
            "default",
            "--idle-gpu-timeout",
            "4s",
            "--idle-gpu-warning",
            warning,
        ])
    };
    assert!(
        text(&rule("5s"))
            .contains("the idle GPU warning after 5s must come before the timeout of 4s")
    );
    assert_eq!(json_of(&lab, &["queue", "list"])[0]["idle_gpus"], Value::Null);
    assert!(rule("1s").status.success());
    lab.wait_for_state(idle, TaskState::Failed);

    let reason =
        "the job's GPUs were idle for 4s, which is the idle GPU timeout of the job's queue";
    let ended = lab.task(idle, 0).ended.unwrap();
    assert_eq!((ended.reason.as_str(), ended.message.as_deref()), ("TIMEOUT", Some(reason)));
    let warning = "this job's GPUs have been idle for 1s; the job will be stopped if the GPUs stay idle for another 3s";
    assert_eq!(
        lab.run_ok(&["logs", "1"]),
        format!("drigs: {warning}\ndrigs: stopping this job: {reason}\n")
    );
    for job in [busy, exempt, without_gpu] {
        let output = lab.run_ok(&["logs", &job.to_string()]);
        assert_eq!((state(&lab, job), output.as_str()), (TaskState::Running, ""));
    }
}
