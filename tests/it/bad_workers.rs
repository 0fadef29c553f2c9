//! Workers that lack a job's program, run out of disk space, or return after their attempts were given up.

use std::{fs, os::unix::fs::symlink};

use drigs_core::model::{JobId, TaskState};

use crate::lab::{Lab, signal, text, wait_until};
use crate::startup_errors::move_worker_onto_tmpfs;

/// Runs `drigs submit` with the space-separated `flags`, and `script` in a shell. Returns whether it succeeded.
fn submit(lab: &Lab, flags: &str, script: &str) -> bool {
    let words = ["submit"].into_iter().chain(flags.split(' ')).chain(["--", "sh", "-c", script]);
    lab.drigs(&Vec::from_iter(words)).status.success()
}

#[test]
fn a_worker_without_the_directory_fails_no_task() {
    let mut lab = Lab::start(&["--workers", "2", "--cpus", "2"]);
    lab.wait_for_feature_level();
    // Each worker opens an output file in a directory of its own name, and only one of these exists.
    fs::create_dir(lab.dir.path().join("worker-2")).unwrap();
    let sbatch = lab.dir.path().join("sbatch");
    symlink(crate::lab::DRIGS, &sbatch).unwrap();
    let submitted = std::process::Command::new(&sbatch)
        .args(["--wait", "-a", "0-11", "-o", "%N/%a.out", "--wrap", "true"])
        .current_dir(lab.dir.path())
        .envs([("DRIGS_CONTROLLERS", &lab.controllers), ("DRIGS_TOKEN", &lab.token)])
        .output()
        .unwrap();
    assert!(submitted.status.success(), "{}", text(&submitted));
    assert_eq!(lab.job(JobId(1)).job.tasks.completed, 12);
    assert!(lab.run_ok(&["events", "--job", "1"]).contains("START_FAILED"));

    let mistyped = lab.drigs(&["run", "--", "no-such-program"]);
    let refusal =
        "refused by 2 workers: worker-1, worker-2: command `no-such-program` was not found";
    assert_eq!(mistyped.status.code(), Some(1));
    assert!(text(&mistyped).contains(refusal), "{}", text(&mistyped));

    let array = lab.drigs(&["submit", "--wait", "-a", "0-9999", "--", "no-such-program"]);
    assert!(text(&array).contains(refusal), "{}", text(&array));
    assert!(lab.run_ok(&["jobs", "-a"]).contains("10000/10000 (10000 failed)"));

    lab.kill("worker-2");
    lab.run_ok(&["worker", "drain", "worker-2"]);
    let alone = text(&lab.drigs(&["run", "--", "no-such-program"]));
    assert!(alone.contains("START_FAILED (command `no-such-program` was not found"), "{alone}");
}

#[test]
fn old_working_directories_make_room() {
    if !rustix::process::geteuid().is_root() {
        return test_support::skip("needs root");
    }
    let mut lab = Lab::start(&["--workers", "1"]);
    let Some(mount) = move_worker_onto_tmpfs(&mut lab, "worker-1") else { return };
    let project = lab.dir.path().join("project");
    fs::create_dir(&project).unwrap();
    fs::write(project.join("weights"), vec![1; 1 << 20]).unwrap();
    // The disk has 4 MiB. The second array misses its artifact, and its unchanged uploads still make room.
    let flags = format!("--wait -a 0-5%1 --files {}", project.display());
    assert!(submit(&lab, &flags, "true"));
    assert!(!submit(&lab, &format!("{flags} --artifacts missing"), "true"));
    for task in 0..6 {
        assert_eq!(lab.task(JobId(2), task).ended.unwrap().reason, "EXIT");
    }
    let finished = mount.path().join("finished");
    assert!(!finished.join("2.0.1/files/weights").exists());

    // A job without files gets room too.
    wait_until("the last directory is archived", || {
        fs::read_dir(mount.path().join("attempts")).unwrap().next().is_none()
    });
    mount.fill();
    let job = lab.submit(crate::lab::shell("plain", "true"));
    lab.wait_for_state(job, TaskState::Completed);
    // Stop the worker before its disk is unmounted.
    lab.kill("worker-1");
}

#[test]
fn storage_delete_frees_the_worker_also_after_its_return() {
    let mut lab = Lab::start(&["--workers", "1"]);
    lab.wait_for_feature_level();
    let input = lab.dir.path().join("input");
    fs::write(&input, "x").unwrap();
    let finished = lab.lab_dir().join("worker-1/finished");
    let is_kept = |job| finished.join(format!("{job}.0.1/files/model.pt")).exists();
    for job in 1..=3 {
        let flags = format!("--wait --files {} --artifacts otu", input.display());
        assert!(!submit(&lab, &flags, "echo w >model.pt"));
        wait_until("the directory is kept", || is_kept(job));
    }
    lab.run_ok(&["storage", "delete", "1"]);
    wait_until("the directory is deleted", || !is_kept(1));
    lab.kill("worker-1");
    lab.run_ok(&["storage", "delete", "2"]);
    lab.restart("worker-1");
    wait_until("the directory is deleted", || !is_kept(2));
    assert!(is_kept(3));
}

#[test]
fn a_returning_worker_delivers_its_results() {
    let mut lab = Lab::start_with(
        &["--workers", "1", "--cpus", "2", "--lease", "2s"],
        &[
            ("DRIGS_HEARTBEAT", "60ms"),
            ("DRIGS_ELECTION_MIN", "200ms"),
            ("DRIGS_ELECTION_MAX", "400ms"),
        ],
    );
    lab.wait_for_feature_level();
    let [input, go] = ["input", "go"].map(|name| lab.dir.path().join(name));
    fs::write(&input, "x").unwrap();
    let wait = format!("until [ -e '{}' ]; do sleep 0.01; done", go.display());
    let flags = format!("--lost-after 8s --files {}", input.display());
    let script = format!("{wait}; seq 10000; echo $DRIGS_ATTEMPT >out");
    assert!(submit(&lab, &format!("{flags} --artifacts out"), &script));
    assert!(submit(&lab, &flags, &format!("{wait}; exit 3")));
    let jobs = [JobId(1), JobId(2)];
    jobs.into_iter().for_each(|job| lab.wait_for_state(job, TaskState::Running));

    signal(lab.pid("worker-1"), "STOP");
    fs::write(&go, "").unwrap();
    for job in jobs {
        wait_until("the attempt is given up", || lab.task(job, 0).ended.is_some());
    }
    lab.kill("worker-1");
    lab.restart("worker-1");
    lab.wait_for_state(jobs[0], TaskState::Completed);
    lab.wait_for_state(jobs[1], TaskState::Failed);
    assert_eq!(jobs.map(|job| lab.task(job, 0).attempt), [1, 1]);
    assert_eq!(lab.task(jobs[1], 0).ended.unwrap().exit_code, Some(3));

    lab.kill("worker-1");
    assert_eq!(lab.run_ok(&["logs", "1"]).lines().count(), 10_000);
    let copy = lab.dir.path().join("copy");
    lab.run_ok(&["cp", "1:out", &copy.display().to_string()]);
    assert_eq!(fs::read_to_string(copy).unwrap(), "1\n");
}
