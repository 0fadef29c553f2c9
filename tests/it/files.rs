//! Jobs submitted with `--files`.

use std::fs;

use drigs_core::model::TaskState;

use crate::lab::Lab;

/// Between submission and start, the files exist only on the controllers' disks.
#[test]
fn a_job_runs_in_a_copy_of_its_uploaded_files() {
    let mut lab = Lab::start(&["--controllers", "3", "--workers", "1"]);
    let project = lab.dir.path().join("project");
    fs::create_dir(&project).expect("a directory");
    fs::write(project.join("word"), "as it was\n").expect("a file");
    let path = project.display().to_string();
    let script = "cat project/word; echo new > project/word; pwd";
    let words = ["submit", "--parsable", "--hold", "--files", &path, "--", "sh", "-c", script];
    let id = lab.run_ok(&words).trim().to_owned();
    fs::write(project.join("word"), "edited\n").expect("a file");

    let controllers = ["controller-1", "controller-2", "controller-3"];
    controllers.iter().for_each(|name| lab.kill(name));
    controllers.iter().for_each(|name| lab.restart(name));
    lab.leader();
    lab.run_ok(&["release", &id]);
    lab.wait_for_state(id.parse().expect("an id"), TaskState::Completed);
    let printed = lab.run_ok(&["logs", &id]);
    assert!(printed.starts_with("as it was\n/"), "{printed}");
    assert!(!printed.contains(&project.display().to_string()), "{printed}");
    assert_eq!(fs::read_to_string(project.join("word")).expect("the entry exists"), "edited\n");

    lab.run_ok(&["requeue", &id]);
    lab.run_ok(&["wait", &id]);
    assert_eq!(lab.task(id.parse().expect("an id"), 0).attempt, 2);
    let printed = lab.run_ok(&["logs", &id]);
    assert!(printed.starts_with("as it was\n/"), "{printed}");
}
