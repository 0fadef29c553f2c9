//! Checks of the source code: the use of libraries, purity, unfinished work and the names of commands.

use std::{
    fs,
    path::{Path, PathBuf},
};

/// Paths that only some modules may use. Raft peers exchange generated messages, so `raft` may use `proto`.
const ONLY_IN: &[(&str, &[&str])] =
    &[("openraft::", &["raft"]), ("rusqlite::", &["store"]), ("proto::", &["rpc", "raft"])];

/// Modules and files that must not contain async code.
const PURE: &[&str] = &[
    "core/",
    "controller/leadership/reconcile",
    "controller/workers/lease.rs",
    "controller/workers/readings.rs",
    "controller/workers/failover.rs",
    "worker/agent/attempts",
];

#[test]
fn library_types_stay_in_their_modules() {
    let mut violations = Vec::new();
    for source in sources("src") {
        for (word, modules) in ONLY_IN {
            for (line, text) in (1..).zip(source.code().lines()) {
                if has_word(text, word) && !modules.contains(&source.module()) {
                    violations
                        .push(format!("{}:{line}: only {modules:?} may use {word}", source.path));
                }
            }
        }
    }
    report(&violations);
}

#[test]
fn pure_modules_have_no_async_code() {
    let mut violations = Vec::new();
    let sources = sources("src");
    for pure in PURE {
        assert!(sources.iter().any(|it| it.below_src().starts_with(pure)), "{pure} has moved");
    }
    let pure = |source: &&Source| PURE.iter().any(|pure| source.below_src().starts_with(pure));
    for source in sources.iter().filter(pure) {
        for (line, text) in (1..).zip(source.code().lines()) {
            let awaits = text
                .split(".await")
                .skip(1)
                .any(|it| !it.starts_with(|c: char| c.is_alphabetic() || c == '_'));
            if has_word(text, "async ") || awaits || has_word(text, "tokio::") {
                violations.push(format!("{}:{line}: {}", source.path, text.trim()));
            }
        }
    }
    report(&violations);
}

#[test]
fn no_file_is_unfinished() {
    let never = [
        concat!("to", "do!("),
        concat!("unimpl", "emented!("),
        concat!("FIX", "ME"),
        concat!("TO", "DO"),
        concat!("#[ign", "ore"),
        // The test harness hides these; use `test_support::skip`.
        concat!("println!(\"", "skipped"),
        concat!("println!(\"", "SKIPPED"),
    ];
    let mut violations = Vec::new();
    for source in ["src", "tests", "benches", "chaos-tests"].iter().flat_map(|dir| sources(dir)) {
        for (line, text) in (1..).zip(source.text.lines()) {
            if let Some(word) = never.iter().find(|word| text.contains(**word)) {
                violations.push(format!("{}:{line}: {word}", source.path));
            }
        }
    }
    report(&violations);
}

fn report(violations: &[String]) {
    assert!(violations.is_empty(), "\n{}", violations.join("\n"));
}

struct Source {
    path: String,
    text: String,
}

impl Source {
    fn below_src(&self) -> &str {
        self.path.strip_prefix("src/").unwrap_or(&self.path)
    }

    /// Returns the top-level module within the crate.
    fn module(&self) -> &str {
        let first = self.below_src().split('/').nth(1).unwrap_or_default();
        first.strip_suffix(".rs").unwrap_or(first)
    }

    /// Returns the source without the test module at its end.
    fn without_tests(&self) -> &str {
        &self.text[..self.text.find("#[cfg(test)]\nmod tests {").unwrap_or(self.text.len())]
    }

    /// Returns the source without comments and without the test module at its end.
    fn code(&self) -> String {
        let lines = self.without_tests().lines();
        lines.map(|line| line.split("//").next().unwrap_or_default()).collect::<Vec<_>>().join("\n")
    }
}

fn name_at(text: &str) -> String {
    text.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect()
}

/// Returns whether `word` occurs in `text`, other than as the suffix of an identifier.
fn has_word(text: &str, word: &str) -> bool {
    text.match_indices(word)
        .any(|(at, _)| !text[..at].ends_with(|c: char| c.is_alphanumeric() || c == '_'))
}

/// Cargo cannot build a workspace with a missing member.
#[test]
fn the_docker_image_is_built_from_every_member() {
    let read = |name| fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(name)).unwrap();
    let (manifest, ignored) = (read("Cargo.toml"), read(".dockerignore"));
    let members = manifest.split_once("members = [").unwrap().1.split_once(']').unwrap().0;
    let members = members.split('"').skip(1).step_by(2);
    for member in members {
        let folder = member.split('/').next().unwrap();
        let is_there = ignored.lines().any(|line| line.strip_prefix('!') == Some(folder));
        assert!(is_there, ".dockerignore leaves `{folder}` out");
    }
}

/// Every test named in `tests/reports/gpus.md` must exist, and every `report_N` test must be named in row N.
#[test]
fn gpu_reports_name_their_tests() {
    let table = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/reports/gpus.md");
    let table = fs::read_to_string(table).expect("the table can be read");
    let rows = table.lines().filter(|line| line.starts_with('|'));
    let rows: Vec<&str> = rows.skip(2).collect();
    let sources = ["src", "tests"].iter().flat_map(|dir| sources(dir));
    let tests: Vec<String> = sources.flat_map(|source| tests_of_reports(&source.text)).collect();
    let is_about = |test: &str, number: usize| {
        let mut numbers = test.split('_').skip(1).map_while(|word| word.parse::<usize>().ok());
        numbers.any(|it| it == number)
    };
    let mut violations = Vec::new();
    for (number, row) in (1..).zip(&rows) {
        assert!(row.starts_with(&format!("| {number} |")), "number {number} is missing: {row}");
        let named: Vec<&str> = row.split('`').filter(|word| word.starts_with("report_")).collect();
        let there: Vec<&String> = tests.iter().filter(|test| is_about(test, number)).collect();
        let wrong = named.iter().filter(|name| !there.iter().any(|test| test == *name));
        violations.extend(wrong.map(|name| format!("{number}: there is no test {name}")));
        let left_out = there.iter().filter(|test| !named.contains(&test.as_str()));
        violations.extend(left_out.map(|test| format!("{number}: {test} is not named")));
        if named.is_empty() {
            violations.push(format!("{number}: no test"));
        }
    }
    report(&violations);
}

fn tests_of_reports(text: &str) -> Vec<String> {
    let names = text.match_indices("fn report_").map(|(at, _)| name_at(&text[at + 3..]));
    names.filter(|name| name.contains(|c: char| c.is_ascii_digit())).collect()
}

/// Every Rust source below `dir`, with its path from the package's root.
fn sources(dir: &str) -> Vec<Source> {
    files(dir, &["rs"])
}

/// Every file at or below `dir` whose name has one of `endings`.
fn files(dir: &str, endings: &[&str]) -> Vec<Source> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut pending = vec![root.join(dir)];
    let mut found = Vec::new();
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            pending.extend(entries(&path));
        } else if path.extension().is_some_and(|end| endings.iter().any(|it| end == *it)) {
            let text = fs::read_to_string(&path).expect("a source can be read");
            let path =
                path.strip_prefix(root).expect("a path in the package").display().to_string();
            found.push(Source { path, text });
        }
    }
    found.sort_by(|one, other| one.path.cmp(&other.path));
    found
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).expect("a directory can be listed");
    entries
        .map(|entry| entry.expect("a directory entry").path())
        .filter(|path| path.file_name().is_none_or(|name| name != "target"))
        .collect()
}
