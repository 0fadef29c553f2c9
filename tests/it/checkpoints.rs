//! Jobs that are interrupted and resume from a checkpoint.

use std::path::{Path, PathBuf};

use drigs_core::model::{Checkpoint, JobId, JobSpec, Layout, Millis, Notice, TaskState};

use crate::lab::{Lab, lines, shell, signal, wait_until};

fn submit_example(lab: &Lab, steps: &str, flags: &[&str]) -> (JobId, PathBuf) {
    let dir = lab.dir.path().join("saved");
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("examples/resume.py");
    let (path, script) = (dir.to_string_lossy(), script.to_string_lossy());
    let mut words = vec!["submit", "--parsable", "--checkpoint-dir", &*path];
    words.extend(flags);
    words.extend(["--", "python3", &*script, steps]);
    let id = lab.run_ok(&words);
    (id.trim().parse().expect("an id"), dir)
}

/// Counts the complete checkpoints. One that is being written ends in `.tmp`.
fn checkpoint_count(dir: &Path) -> usize {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter(|entry| entry.path().extension().is_none()).count()
}

/// Returns the output of the job's current attempt.
fn printed(lab: &Lab, job: JobId) -> String {
    lab.run_ok(&["logs", &job.to_string()])
}

#[test]
fn a_killed_job_resumes_from_its_newest_checkpoint() {
    let lab = Lab::start(&["--workers", "1"]);
    let (job, dir) = submit_example(&lab, "200", &["--retry", "1"]);
    wait_until("there is a checkpoint", || checkpoint_count(&dir) > 0);
    let pid = crate::cluster::processes().map(|(pid, ..)| pid).find(|pid| {
        let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let environment = std::fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
        let variable = format!("DRIGS_CHECKPOINT_DIR={}", dir.display());
        String::from_utf8_lossy(&line).contains("resume.py")
            && String::from_utf8_lossy(&environment).contains(&variable)
    });
    signal(pid.expect("the process runs"), "KILL");
    lab.wait_for_state(job, TaskState::Completed);
    assert_eq!(lab.task(job, 0).attempt, 2);
    let printed = printed(&lab, job);
    assert!(printed.starts_with("begins with step 100\n"), "{printed}");
}

/// The job has no retries, so this also shows that moving off a terminating worker uses none.
#[test]
fn a_terminating_worker_checkpoints_and_requeues_its_jobs() {
    let lab = Lab::start(&["--workers", "2"]);
    let flags = ["--checkpoint-signal", "USR1@1m"];
    let (job, dir) = submit_example(&lab, "300", &flags);
    wait_until("there is a checkpoint", || checkpoint_count(&dir) > 0);
    let first = lab.task(job, 0).worker_names[0].clone();
    signal(lab.pid(&first), "USR1");
    wait_until("the worker is unhealthy", || lab.worker(&first).status == "UNHEALTHY");
    assert_eq!(
        lab.worker(&first).reason.as_deref(),
        Some("the machine is about to terminate (it received a termination notice)")
    );
    wait_until("the job runs on another worker", || {
        lab.task(job, 0).worker_names.first().is_some_and(|name| *name != first)
    });
    lab.wait_for_state(job, TaskState::Completed);
    let printed = printed(&lab, job);
    let began =
        printed.lines().next().and_then(|line| line.rsplit(' ').next()?.parse::<u32>().ok());
    assert!(began.is_some_and(|step| step > 100), "no checkpoint before the stop: {printed}");
}

/// The job has an hour for its checkpoint, but a cancelled job needs no checkpoint.
#[test]
fn cancel_does_not_wait_for_a_pending_checkpoint() {
    let lab = Lab::start_with(&["--workers", "1"], &[("DRIGS_NOTICE", "2h")]);
    let file = lab.dir.path().join("asked");
    let script = format!(
        "trap 'echo asked >> {0}' USR1; echo ready >> {0}; while :; do sleep 0.05; done",
        file.display()
    );
    let mut spec = with_checkpoints(shell("deaf", &script));
    spec.checkpoint.as_mut().unwrap().notice =
        Some(Notice { signal: 10, before: Millis::from_hours(1) });
    let job = lab.submit(spec);
    wait_until("the trap is set", || lines(&file).len() == 1);
    signal(lab.pid("worker-1"), "USR1");
    wait_until("the job got the checkpoint signal", || lines(&file).len() == 2);
    lab.run_ok(&["cancel", &job.to_string()]);
    lab.wait_for_state(job, TaskState::Cancelled);
}

fn with_checkpoints(spec: JobSpec) -> JobSpec {
    let notice = Some(Notice { signal: 10, before: Millis::from_secs(60) });
    let checkpoint =
        Checkpoint { interval: Millis::from_secs(300), dir: None, notice, ..Checkpoint::default() };
    JobSpec { checkpoint: Some(Box::new(checkpoint)), ..spec }
}

#[test]
fn a_gang_gets_the_checkpoint_signal_on_every_node() {
    let lab = Lab::start(&["--workers", "3"]);
    let file = lab.dir.path().join("asked");
    let script = format!(
        "[ $DRIGS_ATTEMPT = 1 ] || exit 0
         trap 'echo $DRIGS_NODE >> {0}; exit 75' USR1; echo ready >> {0}
         while :; do sleep 0.05; done",
        file.display()
    );
    let spec = JobSpec { layout: Layout::Nodes(2), ..shell("gang", &script) };
    let job = lab.submit(with_checkpoints(spec));
    wait_until("both traps are set", || lines(&file).len() == 2);
    signal(lab.pid(&lab.task(job, 0).worker_names[0]), "USR1");
    lab.wait_for_state(job, TaskState::Completed);
    let mut signalled = lines(&file).split_off(2);
    signalled.sort();
    assert_eq!(signalled, ["0", "1"]);
    assert_eq!(lab.task(job, 0).attempt, 2);
}
