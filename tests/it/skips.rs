//! Skips of Rust and Python tests reach the log, and `.ci/skips` fails on unexpected ones.

use std::{fs, path::Path, process::Command};

use crate::lab::text;

/// Runs `command` with `log` as its skip log. Returns whether it succeeded, and its output.
fn run(command: &mut Command, log: &Path) -> (bool, String) {
    let output = command.env("DRIGS_SKIP_LOG", log).output().unwrap();
    (output.status.success(), text(&output))
}

#[test]
fn a_rust_skip_is_printed_and_logged() {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("skips");
    let test = "third_party::the_published_client_works_while_the_leader_dies";
    let mut without_tools = Command::new(std::env::current_exe().unwrap());
    without_tools.args(["--exact", test]).env("DRIGS_TEST_TOOLS", dir.path());
    let (passed, output) = run(&mut without_tools, &log);
    assert!(passed && output.contains(&format!("SKIPPED {test}: needs ")), "{output}");
    assert!(fs::read_to_string(&log).unwrap().starts_with(&format!("{test}\tneeds ")));
}

#[test]
fn the_python_runner_logs_skips_and_reports_failures() {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("skips");
    let run_suite = || run(Command::new(".ci/unittests").arg(dir.path()), &log);
    let add = |name: &str, body: &str| {
        let source =
            format!("import unittest\nclass Case(unittest.TestCase):\n def test(self): {body}\n");
        fs::write(dir.path().join(name), source).unwrap();
    };
    assert!(!run_suite().0, "an empty suite must fail");

    add("test_skips.py", r"self.skipTest('needs\na GPU')");
    let (passed, output) = run_suite();
    assert!(passed && output.contains("SKIPPED"), "{output}");
    assert_eq!(fs::read_to_string(&log).unwrap(), "test_skips.Case.test\tneeds a GPU\n");

    add("test_fails.py", "self.fail()");
    assert!(!run_suite().0, "a failed test must fail the suite");
}

#[test]
fn only_expected_reasons_pass() {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("skips");
    let check = || run(&mut Command::new(".ci/skips"), &log);
    assert!(!check().0, "a missing log must fail");
    for (entries, is_expected) in [
        ("", true),
        ("a\tneeds the public traces\nb\tneeds the public traces: details\n", true),
        ("a\tneeds PyTorch\nb\tneeds the public traces\n", false),
        ("a\tneeds root\n", !rustix::process::geteuid().is_root()),
    ] {
        fs::write(&log, entries).unwrap();
        let (passed, output) = check();
        assert_eq!(passed, is_expected, "{output}");
        assert!(
            entries.lines().all(|entry| output.contains(&entry.replace('\t', ": "))),
            "{output}"
        );
    }
}
