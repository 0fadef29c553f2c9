//! `drigs update`, queue limits, sweeps and dependencies on tasks, with real processes.

use std::fs;

use drigs_client::api::Api as _;
use drigs_core::model::{JobId, Millis, Queue, TaskState};
use drigs_worker::system::clock::wall_clock;
use serde_json::Value;

use crate::lab::{Lab, lines, text, wait_until};

const SMALL_LAB: &[&str] = &["--workers", "1"];

/// Runs `drigs` with the words of `line`, which must succeed.
#[track_caller]
fn run(lab: &Lab, line: &str) -> String {
    lab.run_ok(&line.split(' ').collect::<Vec<_>>())
}

/// Runs `drigs` with the words of `line`, which must fail with one line that contains `cause`.
#[track_caller]
fn refuse(lab: &Lab, line: &str, cause: &str) {
    let output = lab.drigs(&line.split(' ').collect::<Vec<_>>());
    let message = text(&output);
    assert!(!output.status.success() && message.contains(cause), "{line}: {message}");
    assert_eq!(message.lines().count(), 1, "{line}: {message}");
}

/// Submits a job that runs in the lab's directory.
fn submit(lab: &Lab, flags: &str, command: &[&str]) -> JobId {
    let start = ["submit", "--parsable", "-C", lab.dir.path().to_str().unwrap()];
    let flags: Vec<&str> = flags.split_whitespace().collect();
    lab.run_ok(&[&start[..], &flags, &["--"], command].concat()).trim().parse().unwrap()
}

fn wait_for_timeout(lab: &Lab, job: JobId) {
    lab.wait_for_state(job, TaskState::Failed);
    assert_eq!(lab.job(job).job.ended.unwrap().reason, "TIMEOUT");
}

fn run_time(lab: &Lab, job: JobId) -> Millis {
    wall_clock().since(lab.task(job, 0).started_at.unwrap())
}

/// Records each checkpoint signal, and ends when the file `done` appears.
const TRAINING: &str = "
import os, signal, time
log = open('signals', 'a', buffering=1)
signal.signal(signal.SIGUSR1, lambda *_: log.write('checkpoint\\n'))
log.write('ready\\n')
while not os.path.exists('done'):
    time.sleep(0.05)
";

#[test]
fn an_extended_job_outlives_its_first_limit_and_an_agent_restart() {
    let mut lab = Lab::start(SMALL_LAB);
    let job = submit(&lab, "-t 10s", &["python3", "-c", TRAINING]);
    lab.wait_for_state(job, TaskState::Running);
    run(&lab, "update 1 --time 1h");
    let file = lab.lab_dir().join("worker-1/attempts/1.0.1/time_limit.json");
    wait_until("the worker has the new limit", || file.exists());
    lab.kill("worker-1");
    wait_until("the first limit has passed", || run_time(&lab, job) > Millis::from_secs(12));
    lab.restart("worker-1");
    refuse(&lab, "update 1 --time 5s", "task 1.0 has already run for");
    refuse(
        &lab,
        "update 1 --time 2h --gpus 1",
        "job 1 has started, so its resources cannot be changed",
    );
    assert_eq!(lab.job(job).spec.time_limit, Some(Millis::from_hours(1)));
    fs::write(lab.dir.path().join("done"), "").unwrap();
    lab.wait_for_state(job, TaskState::Completed);
    assert_eq!(lab.task(job, 0).attempt, 1);
}

#[test]
fn the_checkpoint_signal_moves_with_the_time_limit() {
    let mut lab = Lab::start(SMALL_LAB);
    let file = lab.dir.path().join("signals");
    let job = submit(&lab, "-t 5h --checkpoint-signal USR1@1h", &["python3", "-c", TRAINING]);
    wait_until("the handler is set", || lines(&file).len() == 1);
    lab.wait_for_state(job, TaskState::Running);
    // The time for the signal is now one millisecond after the start. The restarted agent must pass that on.
    lab.kill("worker-1");
    run(&lab, "update 1 --time 3600001ms");
    lab.restart("worker-1");
    wait_until("the job got the signal", || lines(&file).len() == 2);
    let limit = Millis::from_hours(1) + run_time(&lab, job) + Millis::from_secs(10);
    run(&lab, &format!("update 1 --time {}ms", limit.0));
    wait_until("the job got the signal again", || lines(&file).len() == 3);
    refuse(&lab, "update 1 --time 30m", "stop signal (1h) must be shorter than the time limit");
    run(&lab, "cancel 1");
    lab.wait_for_state(job, TaskState::Cancelled);
}

#[test]
fn queues_and_updates_shorten_time_limits() {
    let lab = Lab::start(SMALL_LAB);
    let unlimited = submit(&lab, "", &["sleep", "600"]);
    lab.wait_for_state(unlimited, TaskState::Running);
    run(&lab, &format!("update 1 --time {}ms", run_time(&lab, unlimited).0 + 8000));

    run(&lab, "queue set short --max-time 2s --max-priority 5");
    // Released clients send no limits.
    lab.wait(lab.client.put_queue("short".into(), Queue::default())).unwrap();
    refuse(&lab, "submit -p short -t 3s -- true", "allows time limits of at most 2s");
    refuse(&lab, "submit -p short --priority 6 -- true", "allows priorities of at most 5");
    refuse(&lab, "queue set short --default-time 1m", "exceeds the queue's maximum time limit");
    let bounded = submit(&lab, "-p short --hold", &["sleep", "600"]);
    refuse(&lab, "update 2 --time none", "allows time limits of at most 2s");
    refuse(&lab, "queue delete short", "has unfinished jobs, such as job 2");
    run(&lab, "release 2");
    wait_for_timeout(&lab, bounded);
    wait_for_timeout(&lab, unlimited);

    run(&lab, "queue delete short");
    assert!(!run(&lab, "queue list").contains("short"));
    refuse(&lab, "requeue 2", "queue `short` of job 2 was deleted");
}

#[test]
fn a_waiting_job_can_be_corrected() {
    let lab = Lab::start(&["--workers", "3"]);
    run(&lab, "queue set night --workers worker-[2-3]");
    submit(&lab, "--hold", &["true"]);
    lab.wait_for_state(submit(&lab, "", &["true"]), TaskState::Completed);
    let job = submit(&lab, "-G 2 -d afterok:1 -x worker-2", &["true"]);
    refuse(&lab, "update 1 -d afterok:3", "(1 -> 3 -> 1)");
    refuse(&lab, "update 3 --cpus 0", "cpus: the number of CPUs must be greater than 0");
    refuse(&lab, "update 3 --nodes 0", "--nodes: must be at least 1");
    refuse(&lab, "update 3 --max-running 2", "the job is not an array");
    refuse(&lab, "update 3 --queue nigth", "no queue `nigth`");
    assert!(run(&lab, "update 3 --gpus 64").contains("no worker can run this job"));
    for flag in ["--queue=night", "--gpus=1", "--dependency=afterok:2"] {
        run(&lab, &format!("update 3 {flag}"));
    }
    lab.wait_for_state(job, TaskState::Completed);
    let task = lab.task(job, 0);
    assert_eq!((task.worker_names, task.gpus.len()), (vec![String::from("worker-3")], 1));
}

#[test]
fn failed_tasks_and_their_dependents_run_again() {
    let lab = Lab::start(SMALL_LAB);
    let file = |name| lab.dir.path().join(name);
    let sorted = |name| {
        let mut lines = lines(&file(name));
        lines.sort();
        lines.join(" ")
    };
    let script = "echo $DRIGS_TASK_ID >>ran; test -e fixed || exit $((DRIGS_TASK_ID % 2))";
    let source = submit(&lab, "-a 0-5 --hold", &["sh", "-c", script]);
    let one = submit(&lab, "-d afterok:1.2,after:1_3", &["true"]);
    let each = submit(&lab, "-a 0-2 -d aftercorr:1", &["sh", "-c", "echo $DRIGS_TASK_ID >>next"]);
    refuse(&lab, "submit -d afterok:1.6 -- true", "job 1 has no task 6");
    run(&lab, "release 1");
    lab.wait_for_state(one, TaskState::Completed);
    lab.wait_for_state(source, TaskState::Failed);
    lab.wait_for_state(each, TaskState::Failed);
    assert_eq!(sorted("next"), "0 2");

    fs::write(file("fixed"), "").unwrap();
    fs::remove_file(file("ran")).unwrap();
    let before = drigs_client::api::json::rfc3339(wall_clock().0);
    run(&lab, "requeue 1 3 --state failed");
    lab.wait_for_state(source, TaskState::Completed);
    lab.wait_for_state(each, TaskState::Completed);
    assert_eq!([sorted("ran"), sorted("next")], ["1 3 5", "0 1 2"]);
    refuse(&lab, "requeue 1 --state failed", "job 1 has no tasks in state FAILED");

    let jobs: Vec<Value> =
        serde_json::from_str(&run(&lab, &format!("jobs --since {before} -o json"))).unwrap();
    assert_eq!(jobs.iter().map(|job| &job["job_id"]).collect::<Vec<_>>(), [3, 1]);
}

#[test]
fn sweep_values_reach_the_program_as_text() {
    let lab = Lab::start(SMALL_LAB);
    let program = "import os, sys; print(sys.argv[1], os.environ['text'], file=open('seen', 'a'))";
    let flags = r"--sweep lr=1e-3,0.10 --sweep text=$(id);*,a\,'b --max-running 1";
    let job = submit(&lab, flags, &["python3", "-c", program, "--lr={lr}"]);
    lab.wait_for_state(job, TaskState::Completed);
    let expected = ["--lr=1e-3 $(id);*", "--lr=1e-3 a,'b", "--lr=0.10 $(id);*", "--lr=0.10 a,'b"];
    assert_eq!(lines(&lab.dir.path().join("seen")), expected);
    assert!(run(&lab, "inspect 1").contains("lr=0.10 text=a,'b"));
}
