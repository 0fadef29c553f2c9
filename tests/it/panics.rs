//! The runbook "Every controller panics", with a planted panic. Only debug builds can plant one.
#![cfg(debug_assertions)]

use std::fs;

use drigs_core::model::{JobId, JobSpec, TaskState};

use crate::lab::{Lab, alive, lines, shell, text, wait_until};

const CONTROLLERS: [&str; 3] = ["controller-1", "controller-2", "controller-3"];

/// Starts a lab with a running job and a held one, and submits the job on which `stage` panics. Returns the lab, a controller that
/// logged the panic, and the entry's index. All controllers are stopped.
fn poisoned(stage: &str) -> (Lab, &'static str, String) {
    let flags = ["--controllers", "3", "--workers", "1", "--cpus", "2"];
    let mut lab = Lab::start_with(&flags, &[("DRIGS_PLANTED_PANIC", stage)]);
    let script = format!("echo $$ >> '{}'; sleep 600", lab.dir.path().join("starts").display());
    lab.wait_for_state(lab.submit(shell("runs", &script)), TaskState::Running);
    lab.submit(JobSpec { held: true, ..shell("held", "true") });
    let words = ["submit", "-J", "poison", "-e", "KEY=hunter2", "--", "echo", "hunter2"];
    let mut submission = lab.spawn_cli(&words);
    let report = |name: &'static str| {
        let log = lab.log(name);
        let line = log.lines().find(|line| line.contains(r#""name":"poison""#))?;
        assert!(log.contains("panic while") && !log.contains("hunter2"), "{log}");
        Some((name, line.split_once("index=")?.1.split(' ').next()?.to_owned()))
    };
    wait_until("a controller logs the entry", || {
        CONTROLLERS.into_iter().any(|it| report(it).is_some())
    });
    let (name, index) = CONTROLLERS.into_iter().find_map(report).unwrap();
    submission.kill().unwrap();
    submission.wait().unwrap();
    CONTROLLERS.into_iter().for_each(|name| lab.kill(name));
    (lab, name, index)
}

fn assert_works_and_kept_its_jobs(lab: &Lab) {
    lab.wait_for_state(JobId(1), TaskState::Running);
    lab.run_ok(&["release", "2"]);
    lab.wait_for_state(JobId(2), TaskState::Completed);
    let starts = lines(&lab.dir.path().join("starts"));
    assert!(starts.len() == 1 && alive(starts[0].parse().unwrap()), "{starts:?}");
}

#[test]
fn a_cluster_is_restored_to_just_before_an_entry_that_apply_panics_on() {
    let (mut lab, name, index) = poisoned("Apply");
    let path = |name: &str| lab.lab_dir().join(name).display().to_string();
    let (old, new, file) = (path(name), path("restored"), path("before.drigs"));
    let backup = |index| ["cluster", "backup", "--data-dir", &old, "--before-entry", index, &file];
    lab.run_ok(&backup(&index));
    for (wrong, error) in [("2", "not just before entry 2"), ("9999", "ends before entry 9999")] {
        assert!(text(&lab.drigs(&backup(wrong))).contains(error), "{wrong}");
    }
    let peers = format!("1={}", lab.address("controller-1"));
    let into = ["--data-dir", &new, "--id", "1", "--peers", &peers, "--adopt-workers"];
    lab.run_ok(&[&["cluster", "restore", &file], &into[..]].concat());
    lab.change_command(
        "controller-1",
        "restored",
        &[("--data-dir", new.as_str()), ("--peers", &peers)],
    );
    lab.restart("restored");
    assert_works_and_kept_its_jobs(&lab);
    assert!(!lab.run_ok(&["jobs", "-a"]).contains("poison"));
}

#[test]
fn a_job_that_the_planner_panics_on_is_cancelled_while_scheduling_is_paused() {
    let (mut lab, ..) = poisoned("Plan");
    let files = CONTROLLERS.map(|name| lab.lab_dir().join(name).join("pause-scheduling"));
    files.iter().for_each(|file| fs::write(file, "").unwrap());
    CONTROLLERS.into_iter().for_each(|name| lab.restart(name));
    // One call, because a second one would be refused if the first had timed out after taking effect.
    lab.run_ok(&["cancel", "3", "--deadline", "3m"]);
    lab.wait_for_state(JobId(3), TaskState::Cancelled);
    assert!(CONTROLLERS.iter().any(|name| lab.log(name).contains("scheduling is paused")));
    for (name, file) in CONTROLLERS.into_iter().zip(files) {
        fs::remove_file(file).unwrap();
        lab.kill(name);
        lab.restart(name);
    }
    assert_works_and_kept_its_jobs(&lab);
}
