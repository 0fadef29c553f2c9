//! Runs the `simulation` program: passing seeds, determinism, planted bugs and the storage sweep.

use std::{env, process::Command};

fn simulation(words: &[&str]) -> (bool, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_simulation"))
        .args(words)
        .output()
        .expect("the program starts");
    let said = [output.stdout, output.stderr].map(|it| String::from_utf8_lossy(&it).into_owned());
    (output.status.success(), said.concat())
}

/// Set `DRIGS_SEEDS=1000` to run more seeds.
#[test]
fn nothing_that_is_promised_breaks_at_any_seed() {
    let seeds = env::var("DRIGS_SEEDS").unwrap_or_else(|_| String::from("60"));
    let last: u64 = seeds.rsplit('.').next().and_then(|it| it.parse().ok()).unwrap_or(60);
    let (passed, said) = simulation(&["many", "1", &last.to_string()]);
    assert!(passed && said.contains(&format!("{last} seeds, 0 failed")), "{said}");
}

/// Regression: a rollback journal outlived its database in a power cut, and was rolled back into the next received snapshot.
#[test]
fn seeds_that_once_found_something_find_nothing_any_more() {
    for seed in ["604", "1159", "1357"] {
        let (passed, said) = simulation(&["run", seed]);
        assert!(passed, "{said}");
    }
}

#[test]
fn a_seed_is_the_same_run_each_time() {
    let (passed, said) = simulation(&["replay", "--seeds", "12"]);
    assert!(passed && said.contains("12 seeds, 0 failed"), "{said}");
}

/// Covers bugs that early seeds find. `simulation plants` checks all of them.
#[test]
fn planted_faults_are_found() {
    let plants = [
        "log-not-synced",
        "state-not-synced",
        "identity-not-synced",
        "names-not-synced",
        "writes-misdirected",
        "vote-forgotten",
        "log-tail-lost",
        "entry-blanked",
    ];
    let only = plants.iter().flat_map(|plant| ["--only", plant]);
    let words: Vec<&str> = ["plants", "--seeds", "10"].into_iter().chain(only).collect();
    let (passed, said) = simulation(&words);
    assert!(passed && said.contains("8 of 8 planted bugs found"), "{said}");
}

/// Fails every 25th of the first 500 storage calls on a single controller. `simulation sweep` fails all of them.
#[test]
fn storage_calls_that_fail_break_no_promise() {
    let (passed, said) = simulation(&["sweep", "--calls", "500", "--every", "25"]);
    assert!(passed && said.contains(", 0 violations"), "{said}");
}

/// Checks the sweep itself: it must detect a store that ignores failed syncs or writes.
#[test]
fn the_sweep_finds_a_store_that_ignores_errors() {
    for (plant, harm) in [("sync-errors-ignored", "sync-fails"), ("write-errors-ignored", "error")]
    {
        let words = ["sweep", "--calls", "200", "--harm", harm, "--plant", plant];
        let words = [&words[..], &["--until-failure"]].concat();
        let (passed, said) = simulation(&words);
        assert!(!passed && said.contains(": FAILED "), "{plant}: {said}");
    }
}
