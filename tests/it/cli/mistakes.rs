//! Invalid input gives a one-line error with the cause and its location, and a specific exit code.

use std::process::{Command, Stdio};

use super::{User, wait_for_exit};
use crate::lab::{DRIGS, text};

/// Asserts that the command exits with `code` and prints one line on stderr that contains all of `words`.
#[track_caller]
pub fn assert_rejected(user: &User, arguments: &[&str], code: i32, words: &[&str]) {
    let output = user.run(arguments);
    let message = text(&output);
    let shown: Vec<String> = arguments.iter().map(|word| word.chars().take(60).collect()).collect();
    assert_eq!(output.status.code(), Some(code), "{shown:?}: {message}");
    assert!(output.stdout.is_empty(), "{shown:?} writes to stdout: {message}");
    assert_eq!(
        message.trim_end().lines().count(),
        1,
        "{shown:?} says more than a line:\n{message}"
    );
    assert!(message.starts_with("drigs: ") && message.len() < 500, "{shown:?}: {message}");
    for word in words {
        assert!(message.contains(word), "{shown:?}: `{word}` is missing in: {message}");
    }
}

#[test]
fn invalid_flags_are_rejected() {
    let user = User::new();
    let cases: &[(&[&str], &[&str])] = &[
        (&["--cpus", "-1", "--", "true"], &["--cpus-per-task: `-1`"]),
        (&["-c", "0", "--", "true"], &["--cpus-per-task", "greater than 0"]),
        (&["-c", "1e8", "--", "true"], &["--cpus-per-task", "the limit of 100000"]),
        (&["--mem", "lots", "--", "true"], &["--mem: `lots`", "16GB"]),
        (&["--mem", "16XB", "--", "true"], &["--mem: `16XB`", "16GB"]),
        (&["-G", "-2", "--", "true"], &["--gpus: `-2`", "a100:2"]),
        (&["-G", "5000", "--", "true"], &["--gpus", "the limit of 1024"]),
        (&["-G", "1.5", "--", "true"], &["--gpus", "`1.5`", "whole"]),
        (&["-G", "99999999999", "--", "true"], &["--gpus", "up to 1024"]),
        (&["--deadline", "0", "--", "true"], &["--deadline", "longer than 0"]),
        (&["-t", "soon", "--", "true"], &["--time: `soon`", "30m"]),
        (&["-t", "0", "--", "true"], &["--time", "longer than 0"]),
        (&["--priority", "1000001", "--", "true"], &["--priority", "0 to 1000000"]),
        (&["--retry", "-1", "--", "true"], &["--retry: `-1`"]),
        (&["-J", "", "--", "true"], &["--job-name", "empty"]),
        (&["--", ""], &["program's name is empty"]),
        (&["-e", "A=1\n2", "--", "true"], &["--env", "`A`", "line break"]),
        (&["-a", "5-1", "--", "true"], &["--array: `5-1`", "0-99"]),
        (&["-a", "", "--", "true"], &["--array", "0-99"]),
        (&["-a", "0-1000000", "--", "true"], &["--array", "1000001", "the limit of 1000000"]),
        (&["-a", "0-999999:2", "--", "true"], &["--array", "500000", "the limit is 1000 "]),
        (&["-a", "0-9%0", "--", "true"], &["--array", "at least 1"]),
        (&["-d", "afterok:7,afterany:7", "--", "true"], &["--dependency", "job 7 is listed twice"]),
        (&["-d", "afterwards:7", "--", "true"], &["--dependency", "afterok:12"]),
        (&["--no-such-flag", "--", "true"], &["--no-such-flag"]),
        (&["true"], &["no such file", "drigs submit -- true"]),
    ];
    for (arguments, words) in cases {
        assert_rejected(&user, &[&["submit"], *arguments].concat(), 2, words);
    }
}

#[test]
fn invalid_job_files_are_rejected() {
    let user = User::new();
    let entry = "execution: {entrypoint: 'true'}\n";
    let cases = [
        ("key.yaml", format!("{entry}prioritty: 3\n"), &["key.yaml:2", "`priority`?"][..]),
        ("type.yaml", format!("{entry}priority: high\n"), &["type.yaml:2", "`high`"]),
        ("unit.yaml", format!("{entry}resources: {{memory: 16XB}}\n"), &["unit.yaml:2", "16XB"]),
        ("minus.yaml", format!("{entry}resources: {{gpus: -1}}\n"), &["minus.yaml:2", "`-1`"]),
        ("empty.yaml", String::new(), &["empty.yaml", "entrypoint"]),
        ("torn.yaml", String::from("name: [\n"), &["torn.yaml:1"]),
        ("nul.yaml", String::from("execution: {entrypoint: \"a\\0b\"}\n"), &["NUL"]),
        ("flag.sh", String::from("#!/bin/sh\n#DRIGS --gpuss 1\n"), &["flag.sh:2", "--gpuss"]),
        (
            "steps.yaml",
            format!("{entry}array: 0-999999:2\n"),
            &["steps.yaml:2", "the limit is 1000 "],
        ),
    ];
    for (name, content, words) in cases {
        user.write(name, &content);
        assert_rejected(&user, &["submit", name], 2, words);
    }
    let large = format!("{entry}# {}\n", "x".repeat(10 << 20));
    user.write("large.yaml", &large);
    assert_rejected(&user, &["submit", "large.yaml"], 2, &["large.yaml", "1 MiB"]);
    assert_rejected(&user, &["submit", "none.yaml"], 2, &["none.yaml", "no such file"]);
}

#[test]
fn cluster_errors_have_one_line_and_an_exit_code() {
    let user = User::new();
    let (wrong, empty) = (user.write("wrong-token", "wrong"), user.write("empty-token", "\n"));
    let cases: &[(&[&str], i32, &[&str])] = &[
        (&["submit", "-p", "no-such", "--", "true"], 2, &["no-such", "queue"]),
        (&["submit", "-d", "999999", "--", "true"], 2, &["999999"]),
        (&["submit", "--strict", "-c", "64", "--", "true"], 2, &["not submitted", "64"]),
        (&["inspect", "999999"], 3, &["999999"]),
        (&["logs", "999999"], 3, &["999999"]),
        (&["wait", "999999"], 3, &["999999"]),
        (&["cancel", "999999"], 3, &["999999"]),
        (&["inspect", "seven"], 3, &["job", "worker", "seven"]),
        (&["worker", "drain", "no-such"], 3, &["no-such", "worker-1"]),
        (&["--deadline", "1s", "-H", "127.0.0.1:1", "jobs"], 4, &["127.0.0.1:1", "reachable"]),
        (&["-H", "nowhere", "jobs"], 2, &["nowhere", "7070"]),
        (&["--token", "wrong", "jobs"], 5, &["token"]),
        // The flag overrides DRIGS_TOKEN, which holds the valid token.
        (&["jobs", "--token-file", &wrong], 5, &["token"]),
        (&["--token", "a", "--token-file", &wrong, "jobs"], 2, &["--token and --token-file"]),
        (&["--token", "", "jobs"], 2, &["--token is empty"]),
        (&["--token-file", &empty, "jobs"], 2, &["token file", "is empty"]),
        (&["cluster", "remove", "9"], 1, &["9"]),
    ];
    for (arguments, code, words) in cases {
        assert_rejected(&user, arguments, *code, words);
    }
}

#[test]
fn worker_without_arguments_names_the_missing_flag() {
    let bare = |variables: &[(&str, &str)]| {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut command = Command::new(DRIGS);
        command.arg("worker").env("DRIGS_DATA_DIR", dir.path().join("worker"));
        command.envs(variables.iter().copied());
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        wait_for_exit(command.spawn().expect("drigs starts"))
    };
    let output = bare(&[]);
    let message = text(&output);
    assert_eq!(output.status.code(), Some(2), "{message}");
    assert_eq!(message.lines().count(), 1, "{message}");
    for word in ["--join", "DRIGS_JOIN", "drigs workers", "drigs worker drain|resume|delete"] {
        assert!(message.contains(word), "`{word}` is missing in: {message}");
    }
    // DRIGS_JOIN alone starts the agent, which then validates its other settings.
    let output = bare(&[("DRIGS_JOIN", "127.0.0.1:1"), ("DRIGS_GPUS", "two")]);
    let message = text(&output);
    assert_eq!(output.status.code(), Some(2), "{message}");
    assert!(message.contains("--gpus") && message.contains("simulated:2xT4"), "{message}");
}
