//! Differential test: a program gives the same output, files and exit code as a job as it does in the user's shell.
//!
//! The programs are in `differential/*.txt`. Each starts with a line `=== PATH EXIT_CODE`. The exit code guards against a program
//! that is broken in the same way on both sides. A line `# As a script, exits with N and prints: TEXT` (or `command`) records
//! a known difference, which `docs/guide/environment.md` must list.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
    thread,
};

use crate::lab::{Lab, text};

const PROGRAMS: [&str; 2] = ["tests/it/differential/shell.txt", "tests/it/differential/python.txt"];
/// Files in the directory of every program.
const NEIGHBOURS: [(&str, &str); 4] = [
    ("lib.sh", "greet() { echo \"hello $1\"; }\n"),
    ("helper.py", "ANSWER = 42\n"),
    ("package/__init__.py", "NAME = 'package'\n"),
    ("data.csv", "name,loss\nb,0.5\na,0.25\n"),
];
const ARGUMENTS: [&str; 7] = ["two words", "", "--lr=0.1", "$HOME", "*", "it's \"é\"", "a\nb"];
const THREADS: usize = 3;

struct Program<'a> {
    path: &'a str,
    exit_code: i32,
    source: &'a str,
}

#[derive(PartialEq)]
struct Outcome {
    exit_code: Option<i32>,
    /// stdout and stderr, interleaved.
    output: Vec<u8>,
    /// Mode and content hash by path.
    files: BTreeMap<PathBuf, String>,
}

/// A user's shell, with an active virtual environment and a umask that differs from the worker's.
struct UserShell<'a> {
    lab: &'a Lab,
    directory: PathBuf,
}

#[test]
fn programs_behave_the_same_by_hand_and_as_jobs() {
    let texts = PROGRAMS.map(|path| fs::read_to_string(path).unwrap());
    let programs: Vec<_> =
        texts.iter().flat_map(|text| text.split("=== ").skip(1)).map(Program::parse).collect();
    assert!(programs.len() >= 40);
    let lab = &Lab::start(&["--workers", "1"]);
    let venv = Command::new("python3")
        .args(["-m", "venv", "--without-pip"])
        .arg(lab.dir.path().join("venv"))
        .status();
    if !venv.is_ok_and(|status| status.success()) {
        return test_support::skip("needs python3 with the venv module");
    }
    let differences: Vec<String> = thread::scope(|scope| {
        let start = |number| {
            let shell =
                UserShell { lab, directory: lab.dir.path().join(format!("my projé {number}")) };
            let share = programs.iter().skip(number).step_by(THREADS);
            scope.spawn(move || {
                share.flat_map(|program| shell.differences(program)).collect::<Vec<_>>()
            })
        };
        let threads: Vec<_> = (0..THREADS).map(start).collect();
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });
    assert!(differences.is_empty(), "\n{}", differences.join("\n"));
}

impl<'a> Program<'a> {
    fn parse(section: &'a str) -> Self {
        let (header, source) = section.split_once('\n').unwrap();
        let (path, exit_code) = header.rsplit_once(' ').unwrap();
        Program { path, exit_code: exit_code.parse().unwrap(), source }
    }
}

impl UserShell<'_> {
    fn differences(&self, program: &Program<'_>) -> Vec<String> {
        // On a terminal, Python writes each line at once. `exit` makes the shell report a signal as 128 + N.
        let run = self.run(program, r#"PYTHONUNBUFFERED=1 "$@" 2>&1; exit"#);
        if run.status.code() != Some(program.exit_code) {
            return vec![format!(
                "{} is broken by hand: {}\n{}",
                program.path,
                run.status,
                text(&run)
            )];
        }
        let by_hand = self.outcome(run.status.code(), run.stdout);
        let compare = |(form, words): (&str, &str)| {
            let submit = self.run(
                program,
                &format!(r#"exec "$DRIGS" submit --wait --parsable --time 1m {words}"#),
            );
            let id = String::from_utf8_lossy(&submit.stdout);
            let as_job =
                self.outcome(submit.status.code(), self.lab.drigs(&["logs", id.trim()]).stdout);
            let marker = format!(
                "# As a {form}, exits with {} and prints: ",
                as_job.exit_code.unwrap_or(-1)
            );
            let differs = match program.source.lines().find_map(|line| line.strip_prefix(&marker)) {
                Some(text) => !String::from_utf8_lossy(&as_job.output).contains(text),
                None => as_job != by_hand,
            };
            differs.then(|| {
                let (expected, found) = (by_hand.describe(&as_job), as_job.describe(&by_hand));
                format!(
                    "{} as a {form}:\n  hand: {expected}\n  job:  {found}\n  submit: {:?}",
                    program.path,
                    text(&submit)
                )
            })
        };
        [("script", r#""$@""#), ("command", r#"-- "$@""#)].into_iter().filter_map(compare).collect()
    }

    /// Runs `line` in a fresh directory, with the program and its arguments in `$@`.
    fn run(&self, program: &Program<'_>, line: &str) -> Output {
        if self.directory.exists() {
            fs::remove_dir_all(&self.directory).unwrap();
        }
        let path = self.directory.join(program.path);
        for (name, content) in NEIGHBOURS {
            let neighbour = path.with_file_name(name);
            fs::create_dir_all(neighbour.parent().unwrap()).unwrap();
            fs::write(neighbour, content).unwrap();
        }
        // The shell writes the program: a file that this process wrote could be open in another thread's child (ETXTBSY).
        let setup =
            r#"printf %s "$1" >"$2"; shift; chmod 755 "$1"; umask 027; . ../venv/bin/activate"#;
        Command::new("bash")
            .args([
                "-c",
                &format!("{setup}; {line}"),
                "bash",
                program.source,
                &format!("./{}", program.path),
            ])
            .args(ARGUMENTS)
            .current_dir(&self.directory)
            .env_clear()
            .envs(std::env::vars_os().filter(|(name, _)| {
                ["PATH", "HOME", "LANG", "LC_ALL", "TZ", "LD_LIBRARY_PATH"]
                    .iter()
                    .any(|kept| name == kept)
            }))
            .env("DRIGS", env!("CARGO_BIN_EXE_drigs"))
            .env("DRIGS_CONTROLLERS", &self.lab.controllers)
            .env("DRIGS_TOKEN", &self.lab.token)
            .stdin(Stdio::null())
            .output()
            .unwrap()
    }

    fn outcome(&self, exit_code: Option<i32>, output: Vec<u8>) -> Outcome {
        let mut files = BTreeMap::new();
        list_files(&self.directory, &mut files);
        Outcome { exit_code, output, files }
    }
}

fn list_files(directory: &Path, files: &mut BTreeMap<PathBuf, String>) {
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        let metadata = path.symlink_metadata().unwrap();
        // Compiled Python contains the time at which its source was written.
        if metadata.is_dir() && !path.ends_with("__pycache__") {
            list_files(&path, files);
        }
        let content = if path.is_file() { fs::read(&path).unwrap() } else { Vec::new() };
        files.insert(
            path,
            format!(
                "{:o} {}",
                metadata.permissions().mode(),
                &blake3::hash(&content).to_hex()[..16]
            ),
        );
    }
}

impl Outcome {
    /// The exit code, the output around its first difference from `other`, and the files that differ.
    fn describe(&self, other: &Outcome) -> String {
        let common = self.output.iter().zip(&other.output).take_while(|(a, b)| a == b).count();
        let excerpt = &self.output[common.saturating_sub(60)..self.output.len().min(common + 240)];
        let files: Vec<_> =
            self.files.iter().filter(|(path, file)| other.files.get(*path) != Some(file)).collect();
        format!("exit {:?}, output \"{}\", files {files:?}", self.exit_code, excerpt.escape_ascii())
    }
}
