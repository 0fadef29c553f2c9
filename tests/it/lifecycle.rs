//! Requeue, state filters and run times.

use std::{fs, time::Duration};

use drigs_core::model::{JobId, Millis, TaskState, Timestamp};
use drigs_worker::system::clock::wall_clock;
use serde_json::Value;

use crate::lab::{Lab, lines, text, wait_until};

const SMALL_LAB: &[&str] = &["--workers", "1"];

fn submit(lab: &Lab, flags: &[&str], script: &str) {
    let dir = lab.dir.path().to_str().unwrap();
    lab.run_ok(&[&["submit", "-C", dir], flags, &["--", "sh", "-c", script]].concat());
}

fn listed(lab: &Lab, states: &str) -> Vec<u64> {
    let jobs: Vec<Value> =
        serde_json::from_str(&lab.run_ok(&["jobs", "-s", states, "-o", "json"])).unwrap();
    jobs.iter().map(|job| job["job_id"].as_u64().unwrap()).collect()
}

#[test]
fn a_requeued_chain_runs_in_order() {
    let lab = Lab::start(SMALL_LAB);
    let file = |name| lab.dir.path().join(name);
    submit(
        &lab,
        &[],
        "[ -e fixed ] || exit 1; until [ -e go ]; do sleep 0.1; done; echo prepare >>order",
    );
    submit(&lab, &["-d", "afterok:1"], "echo train >>order");
    lab.wait_for_state(JobId(2), TaskState::Failed);
    let alone = lab.drigs(&["requeue", "2"]);
    assert!(!alone.status.success() && text(&alone).contains("add job 1 to"));

    fs::write(file("fixed"), "").unwrap();
    lab.run_ok(&["requeue", "2", "1"]);
    assert_eq!(lab.job(JobId(2)).waits_for, [JobId(1)]);
    fs::write(file("go"), "").unwrap();
    lab.wait_for_state(JobId(2), TaskState::Completed);
    assert_eq!(lines(&file("order")), ["prepare", "train"]);
}

#[test]
fn state_filters_select_tasks() {
    let lab = Lab::start(SMALL_LAB);
    submit(&lab, &["--hold"], "true");
    submit(&lab, &["-d", "afterok:1"], "true");
    submit(&lab, &["--begin", "now+1h"], "true");
    submit(&lab, &["-a", "0-9%1"], "[ $DRIGS_TASK_ID = 2 ] && sleep 600; exit $DRIGS_TASK_ID");
    wait_until("task 4.2 runs", || lab.task(JobId(4), 2).status == TaskState::Running);
    assert_eq!(listed(&lab, "waiting"), [4, 3, 2, 1]);
    assert_eq!(listed(&lab, "queued"), [4]);
    assert_eq!(listed(&lab, "failed"), [4]);
    assert!(listed(&lab, "completed").is_empty());

    lab.run_ok(&["cancel", "-s", "waiting", "--yes"]);
    assert_eq!(listed(&lab, "cancelled"), [4, 3, 2, 1]);
    let tasks = lab.job(JobId(4)).job.tasks;
    assert_eq!((tasks.running, tasks.cancelled), (1, 7));
    assert!(!lab.task(JobId(4), 2).stopping);
    assert_eq!(lab.task(JobId(4), 9).status, TaskState::Cancelled);
}

#[test]
fn a_controller_outage_does_not_count_as_run_time() {
    let mut lab = Lab::start(SMALL_LAB);
    let submitted = wall_clock();
    submit(&lab, &["-G", "1"], "until [ -e go ]; do sleep 0.1; done; sleep 1");
    lab.wait_for_state(JobId(1), TaskState::Running);
    lab.kill("controller-1");
    fs::write(lab.dir.path().join("go"), "").unwrap();
    let exit = lab.lab_dir().join("worker-1/attempts/1.0.1/exit.json");
    wait_until("the job has exited", || exit.exists());
    let longest = wall_clock().since(submitted);
    // The outage continues after the job's exit.
    std::thread::sleep(Duration::from_secs(3));
    lab.restart("controller-1");
    lab.wait_for_state(JobId(1), TaskState::Completed);

    let length = |from: Option<Timestamp>, to: Option<Timestamp>| to.unwrap().since(from.unwrap());
    let (job, task) = (lab.job(JobId(1)).job, lab.task(JobId(1), 0));
    let recorded = length(job.started_at, job.completed_at);
    assert!((Millis(1000)..=longest).contains(&recorded), "{recorded} is not 1s to {longest}");
    assert_eq!(length(task.started_at, task.ended_at), recorded);
}
