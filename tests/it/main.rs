//! Integration tests: those that span several modules or run the real programs.

mod access;
mod attacks;
mod backup;
mod checkpoints;
mod cli;
mod cluster;
mod differential;
mod dns;
mod docker;
mod doctor;
mod files;
mod gangs;
mod gpus;
mod inputs;
mod lab;
mod lifecycle;
mod listeners;
mod membership;
mod mount;
mod notebook;
mod output;
mod policies;
mod programs;
mod release;
mod rest;
mod restarts;
mod simulation;
mod startup_errors;
mod supervision;
mod tasks;
mod third_party;
mod tidy;
mod tls;
mod traces;
mod worker_settings;

/// Reports that the current test cannot run on this machine. Fails the test if `DRIGS_TEST_NO_SKIP` is set, as in CI.
fn skip(reason: &str) {
    use std::io::Write as _;

    let thread = std::thread::current();
    let message = format!("SKIPPED {}: {reason}", thread.name().unwrap_or("a test"));
    assert!(std::env::var_os("DRIGS_TEST_NO_SKIP").is_none(), "{message}");
    // The test harness captures `eprintln!`, but not direct writes.
    writeln!(std::io::stderr(), "{message}").expect("stderr is writable");
}
