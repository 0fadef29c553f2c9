//! Tests the checkers: each invalid history must fail the intended checker, and unusual but valid ones must pass.

mod bad;
mod odd;
mod sample;

use super::{Fault, Least, Run, judge};

const LEAST: Least = Least { submissions: 6, reads: 2, acts: 1 };

/// A mutation of the valid sample record.
type Change = fn(&mut Run);

fn faults(change: Change) -> Vec<Fault> {
    let mut run = sample::good();
    change(&mut run);
    judge(&run, &LEAST)
}

#[test]
fn the_good_record_is_good() {
    assert_eq!(faults(|_| ()), []);
}

#[test]
fn every_bad_history_is_found_by_the_checker_that_it_is_for() {
    let mut missed = Vec::new();
    for (checker, name, change) in bad::ALL {
        let found = faults(*change);
        if !found.iter().any(|fault| fault.checker == *checker) {
            missed.push(format!("{checker}: {name}, found: {found:#?}"));
        }
    }
    assert!(bad::ALL.len() >= 60, "{}", bad::ALL.len());
    assert!(missed.is_empty(), "{}", missed.join("\n"));
}

#[test]
fn odd_histories_that_are_legal_pass() {
    let mut wrong = Vec::new();
    for (name, change) in odd::ALL {
        let mut run = sample::good();
        let before = format!("{run:?}");
        change(&mut run);
        assert_ne!(format!("{run:?}"), before, "{name} changes nothing");
        let found = judge(&run, &LEAST);
        if !found.is_empty() {
            wrong.push(format!("{name}: {found:#?}"));
        }
    }
    assert!(odd::ALL.len() >= 15, "{}", odd::ALL.len());
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn a_report_says_what_reproduces_the_run() {
    let mut run = sample::good();
    run.about = serde_json::json!({"seed": 7, "again": "chaos run --seed 7"});
    run.end.left_over.push(String::from("12 sleep"));
    let found = judge(&run, &LEAST);
    let report = super::report(&run, std::path::Path::new("/runs/7"), &found);
    assert!(report.contains("liveness      FAILED: 1 violations"), "{report}");
    assert!(report.contains("12 sleep"), "{report}");
    assert!(report.contains(
        "Seed 7; repeat the run: chaos run --seed 7; repeat the check: chaos check /runs/7"
    ));
}
