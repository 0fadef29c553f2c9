//! Worker settings (`--run-as`, `--prolog`, `--limits`) as clients see them.

use std::{fs, os::unix::fs::PermissionsExt, path::PathBuf};

use drigs_core::model::{JobSpec, TaskState};

use crate::lab::{Lab, shell, wait_until};

/// A lab with an extra worker that has custom flags. Jobs select it by label.
struct CustomWorker {
    lab: Lab,
    dir: PathBuf,
}

impl CustomWorker {
    fn start(flags: &[(&str, &str)]) -> CustomWorker {
        let mut lab = Lab::start(&["--workers", "1", "--lease", "4s"]);
        let dir = lab.lab_dir().join("owned");
        let path = dir.display().to_string();
        let own = [("--name", "owned"), ("--data-dir", &path), ("--label", "at=owned")];
        lab.change_command("worker-1", "owned", &[&own, flags].concat());
        lab.restart("owned");
        wait_until("the worker has joined", || lab.drigs(&["inspect", "owned"]).status.success());
        CustomWorker { lab, dir }
    }

    fn job(name: &str, script: &str) -> JobSpec {
        let labels = [(String::from("at"), String::from("owned"))].into();
        JobSpec { labels, ..shell(name, script) }
    }
}

impl Drop for CustomWorker {
    fn drop(&mut self) {
        self.lab.kill("owned");
        self.lab.drigs(&["worker", "stop-all", "--data-dir", &self.dir.display().to_string()]);
    }
}

#[test]
fn jobs_run_as_their_submitter_but_not_as_root() {
    if !rustix::process::geteuid().is_root() {
        return test_support::skip("needs root");
    }
    let custom = CustomWorker::start(&[("--run-as", "same-name")]);
    let lab = &custom.lab;
    // The job gets an empty directory, although its account cannot enter the lab's.
    let whoami = || JobSpec {
        env: [(String::from("DRIGS_SUBMIT_DIR"), String::from("/no/where"))].into(),
        ..CustomWorker::job("whoami", "id -un; echo ~; touch a; echo $USER $DRIGS_JOB_USER")
    };
    let job = lab.submit_as("daemon", whoami());
    lab.wait_for_state(job, TaskState::Completed);
    let log = lab.run_ok(&["logs", &job.to_string()]);
    assert!(log.ends_with("daemon\n/usr/sbin\ndaemon daemon\n"), "{log}");

    for (user, why) in [
        ("root", "owned does not run jobs as `root`"),
        ("no-such-user", "owned has no user `no-such-user`"),
    ] {
        let job = lab.submit_as(user, whoami());
        lab.wait_for_state(job, TaskState::Failed);
        let ended = lab.task(job, 0).ended.unwrap();
        assert_eq!(ended.reason, "START_FAILED");
        assert!(ended.message.as_ref().is_some_and(|it| it.contains(why)), "{ended:?}");
    }
}

#[test]
fn a_failing_prolog_marks_the_worker_unhealthy_and_requeues_the_job() {
    let dir = tempfile::tempdir().unwrap();
    let (marker, prolog) = (dir.path().join("sick"), dir.path().join("prolog"));
    fs::write(&marker, "").unwrap();
    let script =
        format!("#!/bin/sh\nif [ -e {} ]; then echo GPU 3 is gone; exit 1; fi\n", marker.display());
    fs::write(&prolog, script).unwrap();
    fs::set_permissions(&prolog, fs::Permissions::from_mode(0o755)).unwrap();
    let custom = CustomWorker::start(&[("--prolog", &prolog.display().to_string())]);
    let lab = &custom.lab;
    let job = lab.submit(CustomWorker::job("patient", "exit 0"));
    wait_until("the worker reports the prolog failure", || {
        let worker = lab.worker("owned");
        worker.status == "UNHEALTHY" && worker.reason.is_some_and(|it| it.contains("GPU 3 is gone"))
    });
    assert!(!lab.job(job).job.status.is_final());
    fs::remove_file(&marker).unwrap();
    // The job has no retries, so the prolog failures must not have counted against it.
    lab.wait_for_state(job, TaskState::Completed);
    assert!(lab.task(job, 0).attempt > 1);
}

#[test]
fn inspect_shows_a_workers_isolation() {
    let custom = CustomWorker::start(&[("--limits", "true")]);
    let lab = &custom.lab;
    wait_until("the worker has reported its isolation", || {
        lab.worker("owned").confinement.is_some()
    });
    let shown = lab.run_ok(&["inspect", "owned"]);
    assert!(shown.contains("Enforces") && shown.contains("Job tracking"), "{shown}");
}
