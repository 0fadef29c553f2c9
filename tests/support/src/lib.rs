//! Shared code for all tests and benchmarks in the workspace.

pub mod ports;
pub mod process;
pub mod wait;

use std::{env, fs::File, io::Write as _, ops::Range, path::Path};

/// Returns the top directory of the repository.
pub fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .ancestors()
        .nth(2)
        .expect("this crate is in tests/support")
}

/// Reports that the current test, or a part of it, cannot run on this machine. Call it on the test's own thread.
///
/// Prints the reason, and appends `test<TAB>reason` to the file named by `DRIGS_SKIP_LOG`, if that is set. `.ci/skips` fails on
/// a reason that is not in `.ci/expected-skips`.
pub fn skip(reason: &str) {
    let thread = std::thread::current();
    let test = thread.name().unwrap_or("unnamed thread");
    let reason = reason.split_whitespace().collect::<Vec<_>>().join(" ");
    // The test harness captures `eprintln!`, but not direct writes. One write per line keeps parallel tests from interleaving.
    let line = format!("SKIPPED {test}: {reason}\n");
    std::io::stderr().write_all(line.as_bytes()).expect("stderr is writable");
    if let Some(path) = env::var_os("DRIGS_SKIP_LOG") {
        let log = File::options().create(true).append(true).open(path);
        log.and_then(|mut log| log.write_all(format!("{test}\t{reason}\n").as_bytes()))
            .expect("DRIGS_SKIP_LOG names a writable file");
    }
}

/// Returns `count` seeds that a sweep runs after its fixed ones: none, unless `DRIGS_TEST_SEED` names the first. CI derives that
/// variable from the Rust code, so that each change of it tries new cases.
pub fn added_seeds(count: u64) -> Range<u64> {
    let Ok(first) = env::var("DRIGS_TEST_SEED") else { return 0..0 };
    let first: u64 = first.parse().expect("DRIGS_TEST_SEED is a whole number");
    first..first + count
}

/// Returns whether long sweeps run at their full size. `.ci/extended` requests this with `DRIGS_TEST_EXTENDED=1`.
pub fn is_extended() -> bool {
    env::var_os("DRIGS_TEST_EXTENDED").is_some_and(|value| value == "1")
}
