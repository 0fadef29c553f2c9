//! Tests the checkers: each invalid history must fail the intended checker, and unusual but valid ones must pass.

mod invalid;
mod lab;
mod sample;
mod small_lab;
mod unusual;

use super::{Minimums, Run, Violation, check_all};

const MINIMUMS: Minimums = Minimums { submissions: 6, reads: 2, acts: 1 };

/// A mutation of the valid sample record.
type Change = fn(&mut Run);

fn violations(change: Change) -> Vec<Violation> {
    let mut run = sample::valid();
    change(&mut run);
    check_all(&run, &MINIMUMS)
}

#[test]
fn valid_sample_passes() {
    assert_eq!(violations(|_| ()), []);
}

#[test]
fn each_invalid_history_fails_its_checker() {
    let mut missed = Vec::new();
    for (checker, name, change) in invalid::ALL {
        let found = violations(*change);
        if !found.iter().any(|violation| violation.checker == *checker) {
            missed.push(format!("{checker}: {name}, found: {found:#?}"));
        }
    }
    assert!(invalid::ALL.len() >= 60, "{}", invalid::ALL.len());
    assert!(missed.is_empty(), "{}", missed.join("\n"));
}

#[test]
fn unusual_valid_histories_pass() {
    let mut wrong = Vec::new();
    for (name, change) in unusual::ALL {
        let mut run = sample::valid();
        let before = format!("{run:?}");
        change(&mut run);
        assert_ne!(format!("{run:?}"), before, "{name} changes nothing");
        let found = check_all(&run, &MINIMUMS);
        if !found.is_empty() {
            wrong.push(format!("{name}: {found:#?}"));
        }
    }
    assert!(unusual::ALL.len() >= 15, "{}", unusual::ALL.len());
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn report_shows_how_to_repeat_the_run() {
    let mut run = sample::valid();
    run.about = serde_json::json!({"seed": 7, "again": "chaos run --seed 7"});
    run.end.left_over.push(String::from("12 sleep"));
    let found = check_all(&run, &MINIMUMS);
    let report = super::report(&run, std::path::Path::new("/runs/7"), &found);
    assert!(report.contains("liveness      FAILED: 1 violations"), "{report}");
    assert!(report.contains("12 sleep"), "{report}");
    assert!(report.contains(
        "Seed 7; repeat the run: chaos run --seed 7; repeat the check: chaos check /runs/7"
    ));
}
