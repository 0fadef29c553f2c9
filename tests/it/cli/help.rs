//! Every command has help, a man page and shell completions.

use std::process::{Command, Output};

use crate::lab::{DRIGS, text};

fn run(line: &str) -> Output {
    Command::new(DRIGS)
        .args(line.split_whitespace())
        .env("COLUMNS", "100")
        .output()
        .expect("drigs starts")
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
fn every_short_help_fits_one_screen() {
    let hidden = ["", "worker --join=host:7070"];
    let commands = commands_below("").into_iter().chain(hidden.map(String::from));
    let daemons = [env!("CARGO_BIN_EXE_drigs-controller"), env!("CARGO_BIN_EXE_drigs-worker")]
        .map(|it| text(&Command::new(it).arg("-h").env("COLUMNS", "100").output().unwrap()));
    for help in commands.map(|it| run_ok(&format!("{it} -h"))).chain(daemons) {
        let rows: usize = help.lines().map(|it| it.chars().count().div_ceil(100).max(1)).sum();
        assert!(rows <= 40 && help.contains("--help"), "{rows} rows:\n{help}");
    }
}

#[test]
fn the_first_screen_starts_with_a_project() {
    for line in ["-h", "run -h"] {
        assert!(run_ok(line).contains("Examples:\n  drigs run --project"), "{line}");
    }
    for variable in [None, Some(("DRIGS_TOKEN", "secret"))] {
        let alone = Command::new(DRIGS).envs(variable).env("COLUMNS", "100").output().unwrap();
        assert_eq!((alone.status.code(), text(&alone)), (Some(2), run_ok("-h")));
    }
}

/// Hiding items in one help changed the layout of the other (clap-rs/clap#5915), or hid them in both (clap-rs/clap#6294).
#[test]
fn the_long_help_has_what_the_short_help_omits() {
    for (command, rare) in
        [("", "reservation"), ("run", "--ulimit"), ("jobs", "<FILE>   File"), ("init", "--recover")]
    {
        let has = |flag| run_ok(&format!("{command} {flag}")).contains(rare);
        assert_eq!([has("-h"), has("--help")], [false, true], "{command}");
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
