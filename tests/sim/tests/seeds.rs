//! Runs the `simulation` program: passing seeds, determinism, planted bugs and the storage sweep.

use std::{env, process::Command};

fn simulation(args: &[&str]) -> (bool, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_simulation"))
        .args(args)
        .output()
        .expect("the program starts");
    let printed =
        [output.stdout, output.stderr].map(|it| String::from_utf8_lossy(&it).into_owned());
    (output.status.success(), printed.concat())
}

/// Set `DRIGS_SEEDS=1000` to run more seeds.
#[test]
fn invariants_hold_for_every_seed() {
    let seeds = env::var("DRIGS_SEEDS").unwrap_or_default();
    let last: u64 = seeds.rsplit('.').next().and_then(|it| it.parse().ok()).unwrap_or(20);
    for seeds in [1..last + 1, test_support::added_seeds(10)].iter().filter(|it| !it.is_empty()) {
        let (passed, printed) =
            simulation(&["many", &seeds.start.to_string(), &(seeds.end - 1).to_string()]);
        assert!(
            passed && printed.contains(&format!("{} seeds, 0 failed", seeds.end - seeds.start)),
            "{printed}"
        );
    }
}

/// Regression: a rollback journal outlived its database in a power cut, and was rolled back into the next received snapshot.
#[test]
fn regression_seeds_pass() {
    for seed in ["604", "1159", "1357"] {
        let (passed, printed) = simulation(&["run", seed]);
        assert!(passed, "{printed}");
    }
}

/// In seed 611, a controller is paused before its first step, and its clock later decides a new leader's timestamps.
#[test]
fn clock_runs_during_a_pause_at_the_start() {
    let (passed, printed) = simulation(&["run", "611"]);
    assert!(passed, "{printed}");
}

/// Seed 99 is a regression: the only voter left a growing cluster, which then kept four voters.
#[test]
fn automatic_roles_converge() {
    for args in
        [&["roles", "1", "1", "--twice"][..], &["roles", "99", "99"], &["roles", "21", "21"]]
    {
        let (passed, printed) = simulation(args);
        assert!(passed, "{printed}");
    }
}

/// Seeds 1 to 3 have two, three and one controller.
#[test]
fn wrong_clocks_shutdowns_and_late_copies_destroy_nothing() {
    let (passed, printed) = simulation(&["clocks", "1", "3"]);
    assert!(passed, "{printed}");
}

/// Each seed has one controller, which is fastest.
#[test]
fn each_check_of_clock_faults_finds_its_planted_bug() {
    for (plant, seed, check) in [
        ("write-keys-ignored", "3", "took effect"),
        ("wrong-time-kept", "3", "cluster time does not return"),
        ("data-expires-by-date", "3", "went before its time"),
        ("expired-logins-deleted", "3", "a login does not work"),
        ("lease-clock-jumps", "3", "may still run it"),
    ] {
        let (passed, printed) =
            simulation(&["run", seed, "--scenario", "clocks", "--plant", plant]);
        assert!(!passed && printed.contains(check), "{plant}: {printed}");
    }
}

#[test]
fn runs_are_deterministic() {
    let seeds = if test_support::is_extended() { "12" } else { "4" };
    let (passed, printed) = simulation(&["replay", "--seeds", seeds]);
    assert!(passed && printed.contains(&format!("{seeds} seeds, 0 failed")), "{printed}");
}

/// Covers bugs that early seeds find. `simulation plants` checks all of them.
#[test]
fn planted_bugs_are_found() {
    let plants = [
        "log-not-synced",
        "state-not-synced",
        "identity-not-synced",
        "names-not-synced",
        "writes-misdirected",
        "vote-forgotten",
        "log-tail-lost",
        "entry-blanked",
        "clock-slow",
        "lease-clock-stands",
    ];
    let only = plants.iter().flat_map(|plant| ["--only", plant]);
    let args: Vec<&str> = ["plants", "--seeds", "10"].into_iter().chain(only).collect();
    let (passed, printed) = simulation(&args);
    assert!(passed && printed.contains("10 of 10 planted bugs found"), "{printed}");
}

/// Fails every 25th of the first 500 storage calls on a single controller. `simulation sweep` fails all of them.
#[test]
fn invariants_hold_when_storage_calls_fail() {
    let (passed, printed) = simulation(&["sweep", "--calls", "500", "--every", "25"]);
    assert!(passed && printed.contains(", 0 violations"), "{printed}");
}

/// Checks the sweep itself: it must detect a store that ignores failed syncs or writes.
#[test]
fn the_sweep_finds_a_store_that_ignores_errors() {
    for (plant, harm) in [("sync-errors-ignored", "sync-fails"), ("write-errors-ignored", "error")]
    {
        let args = ["sweep", "--calls", "200", "--harm", harm, "--plant", plant];
        let args = [&args[..], &["--until-failure"]].concat();
        let (passed, printed) = simulation(&args);
        assert!(!passed && printed.contains(": FAILED "), "{plant}: {printed}");
    }
}
