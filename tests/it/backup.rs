//! Backup and restore, with real processes.

use std::{fs, path::Path, process::Command};

use drigs_client::api::Api;
use drigs_core::model::{JobSpec, TaskState};

use crate::lab::{Lab, alive, lines, shell, text, wait_until};

#[test]
fn any_running_controller_can_be_backed_up() {
    let mut lab = Lab::start(&["--controllers", "3", "--workers", "1"]);
    for number in 0..2 {
        lab.submit(JobSpec { held: true, ..shell(&format!("job-{number}"), "true") });
    }
    let cluster = lab.wait(lab.client.cluster()).unwrap().cluster_id;
    for id in 1..=3 {
        let file = lab.dir.path().join(format!("from-{id}.drigs")).display().to_string();
        let address = lab.address(&format!("controller-{id}"));
        // A follower learns of the last commit only with the leader's next message.
        lab.submit(JobSpec { held: true, ..shell(&format!("before-{id}"), "true") });
        let made = lab.run_ok(&["-H", &address, "-o", "json", "cluster", "backup", &file]);
        assert!(made.contains(&format!("\"jobs_submitted\": {}", 2 + id)), "{made}");
        let shown = lab.run_ok(&["cluster", "inspect-backup", &file]);
        assert!(shown.contains("verified") && shown.contains(&cluster), "{shown}");
        assert!(shown.contains(&format!("by controller {id}")), "{shown}");
        assert!(!fs::exists(format!("{file}.part")).unwrap());
    }
    let piped = lab.drigs(&["cluster", "backup", "-"]);
    assert!(piped.status.success(), "{}", String::from_utf8_lossy(&piped.stderr));
    let file = lab.dir.path().join("piped.drigs");
    fs::write(&file, &piped.stdout).unwrap();
    lab.run_ok(&["cluster", "verify", &file.display().to_string()]);

    let mut bytes = piped.stdout;
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&file, &bytes).unwrap();
    let damaged = lab.drigs(&["cluster", "verify", &file.display().to_string()]);
    assert_eq!(damaged.status.code(), Some(1));
    assert!(text(&damaged).contains("is not a valid backup"), "{}", text(&damaged));

    // An offline backup requires a stopped controller.
    let dir = lab.lab_dir().join("controller-2").display().to_string();
    let file = lab.dir.path().join("offline.drigs").display().to_string();
    let busy = lab.drigs(&["cluster", "backup", "--data-dir", &dir, &file]);
    assert!(!busy.status.success() && text(&busy).contains("in use"), "{}", text(&busy));
    lab.kill("controller-2");
    let made = lab.run_ok(&["cluster", "backup", "--data-dir", &dir, &file]);
    assert!(made.contains("verified"), "{made}");
    lab.restart("controller-2");
}

#[test]
fn a_backup_does_not_replace_a_device_pipe_or_link() {
    let lab = Lab::start(&["--workers", "0"]);
    let stopped = lab.lab_dir().join("controller-1").display().to_string();
    let kept = lab.dir.path().join("kept");
    fs::write(&kept, "mine").unwrap();
    let (pipe, link) = (lab.dir.path().join("pipe"), lab.dir.path().join("link"));
    assert!(Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    std::os::unix::fs::symlink(&kept, &link).unwrap();
    for target in [pipe.as_path(), link.as_path(), lab.dir.path(), Path::new("/dev/null")] {
        let kind = || fs::symlink_metadata(target).unwrap().file_type();
        let (before, name) = (kind(), target.display().to_string());
        for words in [vec!["--data-dir", &stopped, &name], vec![&name]] {
            let refused = lab.drigs(&[&["cluster", "backup"], words.as_slice()].concat());
            assert_eq!(refused.status.code(), Some(1), "{}", text(&refused));
            let expected = match words.len() {
                1 => "is not a regular file",
                _ => "in use",
            };
            assert!(text(&refused).contains(expected), "{name}: {}", text(&refused));
            assert_eq!(kind(), before, "{name} is unchanged");
        }
        let into = ["--data-dir", &name, "--id", "1", "--peers", "1=127.0.0.1:7070"];
        let refused = lab.drigs(&[&["cluster", "restore", "/does/not/exist"], &into[..]].concat());
        assert!(!refused.status.success(), "{}", text(&refused));
        assert_eq!(kind(), before, "{name} is unchanged");
    }
    assert_eq!(fs::read_to_string(&kept).unwrap(), "mine");
    let missing = lab.drigs(&["cluster", "inspect-backup", "/does/not/exist"]);
    assert_eq!(text(&missing).matches("os error").count(), 1, "{}", text(&missing));
}

#[test]
fn a_restored_cluster_does_not_duplicate_running_jobs() {
    let mut lab =
        Lab::start(&["--controllers", "3", "--workers", "1", "--cpus", "2", "--lease", "4s"]);
    let witness = |lab: &Lab, name: &str, then: &str| {
        let file = lab.dir.path().join(name);
        (shell(name, &format!("echo $DRIGS_ATTEMPT_ID $$ >> '{}'; {then}", file.display())), file)
    };
    let (runs, runs_file) = witness(&lab, "runs", "sleep 600");
    let runs = lab.submit(runs);
    lab.wait_for_state(runs, TaskState::Running);
    wait_until("the job has written its pid", || lines(&runs_file).len() == 1);
    let (waits, waits_file) = witness(&lab, "waits", "sleep 600");
    let waits = lab.submit(JobSpec { held: true, ..waits });
    let backup = lab.dir.path().join("b.drigs").display().to_string();
    let made = lab.run_ok(&["-o", "json", "cluster", "backup", &backup]);
    assert!(made.contains("\"jobs_submitted\": 2"), "{made}");

    // The restored cluster will not know that this job started.
    lab.run_ok(&["release", &waits.to_string()]);
    wait_until("the job runs", || lines(&waits_file).len() == 1);
    let pid = |file: &std::path::Path, line: usize| -> u32 {
        lines(file)[line].split(' ').nth(1).unwrap().parse().unwrap()
    };
    let unknown_pid = pid(&waits_file, 0);
    for name in ["controller-1", "controller-2", "controller-3"] {
        lab.kill(name);
    }

    let dir = lab.dir.path().join("restored").display().to_string();
    let peers = format!("1={}", lab.address("controller-1"));
    let arguments =
        ["cluster", "restore", &backup, "--data-dir", &dir, "--id", "1", "--peers", &peers];
    let message = lab.run_ok(&[&arguments[..], &["--adopt-workers"]].concat());
    assert!(
        message.contains("after the backup are lost") && message.contains("RECOVERING"),
        "{message}"
    );
    let again = lab.drigs(&arguments);
    assert!(text(&again).contains("is not empty"), "{}", text(&again));

    lab.change_command(
        "controller-1",
        "restored",
        &[("--data-dir", dir.as_str()), ("--peers", &peers)],
    );
    lab.restart("restored");
    // The worker is adopted. Attempts in the backup keep running; later ones are stopped.
    lab.wait_for_state(runs, TaskState::Running);
    assert!(alive(pid(&runs_file, 0)));
    assert_eq!((lines(&runs_file).len(), lab.task(runs, 0).attempt), (1, 1));
    wait_until("the unknown attempt is stopped", || !alive(unknown_pid));
    assert_eq!(lab.job(waits).job.status, TaskState::Pending, "the job is held, as in the backup");
    lab.run_ok(&["release", &waits.to_string()]);
    wait_until("the job runs again", || lines(&waits_file).len() == 2);
    assert!(lab.task(waits, 0).attempt > 1000, "attempt numbers that may be in use are skipped");
    assert!(!alive(unknown_pid));
}

#[test]
fn snapshots_are_kept_by_count() {
    let mut lab = Lab::start(&["--workers", "0"]);
    lab.kill("controller-1");
    let flags = [("--keep-snapshots", "2"), ("--snapshot-every", "1s")];
    lab.change_command("controller-1", "controller-1", &flags);
    lab.restart("controller-1");
    let dir = lab.lab_dir().join("controller-1/snapshots");
    let names = || {
        let entries = fs::read_dir(&dir).into_iter().flatten().flatten();
        let mut names: Vec<String> =
            entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
        names.retain(|name| name.ends_with(".drigs"));
        names.sort();
        names
    };
    let mut seen = std::collections::BTreeSet::new();
    wait_until("four snapshots were taken", || {
        lab.submit(JobSpec { held: true, ..shell("one", "true") });
        seen.extend(names());
        assert!(names().len() <= 3, "at most one extra snapshot exists during rotation");
        seen.len() >= 4
    });
    wait_until("two snapshots are left", || names().len() == 2);
    let newest = dir.join(names().pop().unwrap()).display().to_string();
    lab.run_ok(&["cluster", "verify", &newest]);
}
