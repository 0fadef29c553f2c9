//! Every command has help, a man page and shell completions.

use std::process::{Command, Output};

use crate::lab::{DRIGS, text};

fn run(line: &str) -> Output {
    Command::new(DRIGS).args(line.split_whitespace()).output().expect("drigs starts")
}

#[track_caller]
fn run_ok(line: &str) -> String {
    let output = run(line);
    assert!(output.status.success(), "drigs {line}: {}", text(&output));
    text(&output)
}

/// Returns the commands below `path` that the help lists, at every depth.
fn commands_below(path: &str) -> Vec<String> {
    let help = run_ok(&format!("help {path}"));
    let sections = help.split("\n\n").take_while(|it| !it.starts_with("Client options:"));
    let lists = sections.filter(|it| path.is_empty() || it.starts_with("Commands:"));
    let names =
        lists.flat_map(str::lines).filter_map(|row| row.strip_prefix("  ")?.split(' ').next());
    let mut commands = Vec::new();
    for name in names.filter(|name| !name.is_empty() && *name != "help") {
        let command = format!("{path} {name}").trim().to_owned();
        commands.extend(commands_below(&command));
        commands.push(command);
    }
    commands
}

#[test]
fn every_command_has_help_a_man_page_and_completions() {
    let commands = commands_below("");
    for expected in ["controller", "server", "lab stop", "worker drain", "worker sweep"] {
        assert!(commands.iter().any(|it| it == expected), "no {expected} in {commands:?}");
    }
    let pages = tempfile::tempdir().unwrap();
    assert!(Command::new(DRIGS).arg("man").arg(pages.path()).status().unwrap().success());
    assert!(!pages.path().join("drigs-man.1").exists(), "hidden commands have no page");
    let scripts = ["bash", "zsh", "fish"].map(|it| (it, run_ok(&format!("completions {it}"))));
    for command in commands {
        let help = run_ok(&format!("help {command}"));
        assert!(help.contains(&format!("Usage: drigs {command}")), "{command}:\n{help}");
        let page = format!("drigs-{}.1", command.replace(' ', "-"));
        assert!(pages.path().join(&page).exists(), "{page} is missing");
        for (shell, script) in &scripts {
            assert!(command.split(' ').all(|name| script.contains(name)), "{shell}: no {command}");
        }
    }
}

#[test]
fn services_show_their_own_flags() {
    let controller = run_ok("help controller");
    assert!(controller.contains("--peers") && !controller.contains("--stale"), "{controller}");
    let worker = run_ok("help worker");
    assert!(worker.contains("--join") && worker.contains("drain"), "{worker}");
}

#[test]
fn help_for_an_unknown_command_is_a_usage_error() {
    assert_eq!(run("help nope").status.code(), Some(2));
}
