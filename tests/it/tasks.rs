//! Runs every command in docs/guide/common-tasks.md verbatim.

use std::{
    fs,
    io::{Read as _, Write as _},
    path::Path,
    process::{Child, Command, Stdio},
    sync::mpsc,
};

use tempfile::TempDir;
use test_support::wait::try_wait_until;

use crate::lab::{DRIGS, Lab, TIMEOUT, signal, text, wait_for_exit, wait_until};

/// Returns the number and command of each table row.
fn tasks() -> Vec<(String, String)> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/guide/common-tasks.md");
    let page = fs::read_to_string(path).expect("the page can be read");
    let table = page.split("\n## ").next().expect("there is a first part");
    let rows = table.lines().filter(|line| line.starts_with("| ") && line.ends_with("` |"));
    let task = |row: &str| {
        let command = row.rsplit_once(" | `").expect("three columns").1;
        let number = row.split('|').nth(1).expect("three columns").trim();
        (number.to_owned(), command.trim_end_matches("` |").to_owned())
    };
    rows.map(task).collect()
}

/// A newcomer's shell.
struct Shell<'a> {
    lab: &'a Lab,
    dir: TempDir,
}

impl Shell<'_> {
    fn start(&self, command: &str) -> Child {
        let programs = Path::new(DRIGS).parent().expect("a parent directory");
        let path = std::env::var("PATH").expect("PATH is set");
        let user = Command::new("id").arg("-un").output().expect("id").stdout;
        Command::new("sh")
            .args(["-c", command])
            .current_dir(self.dir.path())
            .env("PATH", format!("{}:{path}", programs.display()))
            .env("USER", String::from_utf8(user).expect("a name").trim())
            .env("TERM", "xterm")
            .env("DRIGS_CONTROLLERS", &self.lab.controllers)
            .env("DRIGS_TOKEN", &self.lab.token)
            .env("DRIGS_CONFIG", "/dev/null")
            .env("DRIGS_RUN_AS", "agent")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("a shell starts")
    }

    /// Runs a non-interactive command and returns its output.
    fn run(&self, command: &str) -> String {
        let output = wait_for_exit(self.start(command));
        assert!(output.status.success(), "`{command}`:\n{}", text(&output));
        text(&output)
    }

    /// Runs `command` in a pseudo-terminal, types `typed` once any of `expected` appears, and returns the output.
    fn run_in_terminal(&self, command: &str, expected: &[&str], typed: &str) -> String {
        let mut child =
            self.start(&format!("exec script -qec 'stty cols 120 rows 40; {command}' /dev/null"));
        let mut output = child.stdout.take().expect("piped");
        let (sender, shown) = mpsc::channel();
        std::thread::spawn(move || {
            let mut bytes = [0; 4096];
            while let Ok(count @ 1..) = output.read(&mut bytes) {
                let _ = sender.send(bytes[..count].to_vec());
            }
        });
        let mut seen = Vec::new();
        let is_there = |seen: &[u8]| {
            let text = String::from_utf8_lossy(seen);
            expected.iter().any(|expected| text.contains(expected))
        };
        let appeared = try_wait_until("the expected text appears", TIMEOUT, || {
            seen.extend(shown.try_iter().flatten());
            is_there(&seen)
        });
        assert!(appeared.is_ok(), "`{command}` shows {:?}", String::from_utf8_lossy(&seen));
        let mut keys = child.stdin.take().expect("piped");
        keys.write_all(typed.as_bytes()).expect("stdin is open");
        assert!(child.wait().expect("a child process").success(), "`{command}`");
        seen.extend(shown.iter().flatten());
        String::from_utf8_lossy(&seen).into_owned()
    }
}

#[test]
fn a_newcomers_tasks_are_one_command_each() {
    let lab = Lab::start(&["--controllers", "3"]);
    let shell = Shell { lab: &lab, dir: tempfile::tempdir().expect("a temporary directory") };
    let write =
        |name, text| fs::write(shell.dir.path().join(name), text).expect("the file is writable");
    write("train.py", "import sys\nprint('trained', *sys.argv[1:])\n");
    write("job.sh", "#!/bin/sh\n#SBATCH -J by-script -c 2\necho done\n");
    let tasks = tasks();
    let numbers: Vec<u32> = tasks.iter().filter_map(|(number, _)| number.parse().ok()).collect();
    assert_eq!(numbers, (1..=17).collect::<Vec<_>>());
    for (_, command) in &tasks {
        if command == "drigs top" {
            let seen = shell.run_in_terminal(command, &["worker-3"], "q");
            assert!(seen.contains("\u{1b}[?1049l"), "the terminal is restored");
        } else if command.starts_with("drigs shell") {
            let typed = "echo $((6 * 7)) $DRIGS_TASK_ID.; exit\n";
            let seen = shell.run_in_terminal(command, &["# ", "$ "], typed);
            assert!(seen.contains("42 0."), "{seen}");
        } else if command.starts_with("drigs worker --join") {
            let mut agent = shell.start(&format!("exec {command}"));
            let joined = || shell.run("drigs workers").contains("newcomer");
            wait_until("the worker has joined", joined);
            signal(agent.id(), "TERM");
            agent.wait().expect("a child process");
        } else {
            let output = shell.run(command);
            assert!(!output.trim().is_empty(), "`{command}` prints nothing");
        }
    }
    assert!(shell.run("drigs logs 1").contains("trained"));
    let events = shell.run("drigs events -n 1000");
    for event in ["SUBMITTED", "STARTED", "WORKER_JOINED", "WORKER_DRAINING", "LEADER", "CANCEL"] {
        assert!(events.contains(event), "{event} is missing in:\n{events}");
    }
    assert!(events.contains("drain workers: worker-1"), "the audit event is missing in:\n{events}");
    assert!(shell.dir.path().join("cluster.drigs").exists());
}
