//! Checks the records of `chaos lab`, one for each lab, and reports them together.

use std::{collections::BTreeMap, fs, path::Path};

use anyhow::Context as _;

use super::{Minimums, Run, Violation, check_all, checkers, coverage, report};
use crate::history::{HistoryEvent, LABS_FILE, Labs};

/// The minimums apply to the sum of all labs.
const NO_MINIMUMS: Minimums = Minimums { submissions: 0, reads: 0, acts: 0 };

/// Prints the violations of each lab and a summary. Returns whether no checker found a violation.
///
/// # Errors
/// Fails if the list of labs cannot be read.
pub fn check(dir: &Path, minimums: &Minimums) -> anyhow::Result<bool> {
    let Labs { records } =
        serde_json::from_slice(&fs::read(dir.join(LABS_FILE))?).context(LABS_FILE)?;
    let mut violations: Vec<Violation> = Vec::new();
    let (mut calls, mut faults) = (BTreeMap::new(), BTreeMap::<String, u64>::new());
    let (mut unfinished, mut trials, mut are_small) = (0, 0, false);
    for name in &records {
        let dir = dir.join(name);
        let run = match Run::load(&dir) {
            Ok(run) => run,
            Err(error) => {
                println!("Lab {name} FAILED: {error:#}");
                unfinished += 1;
                continue;
            }
        };
        are_small = run.is_small_lab();
        let found = check_all(&run, &NO_MINIMUMS);
        if !found.is_empty() {
            let text = report(&run, &dir, &found);
            println!("Lab {name} FAILED:");
            text.lines().filter(|line| !line.ends_with(" holds")).for_each(|it| println!("  {it}"));
        }
        violations.extend(found);
        for (kind, count) in coverage::counts(&run) {
            *calls.entry(kind).or_default() += count;
        }
        for fault in run.injections().into_iter().filter(|it| it.is_observed() && !it.is_step()) {
            *faults.entry(fault.nemesis).or_default() += 1;
        }
        trials +=
            run.history.iter().filter(|it| matches!(it.what, HistoryEvent::Trial { .. })).count();
    }
    for violation in coverage::ops(&calls, if are_small { &NO_MINIMUMS } else { minimums }) {
        println!("All labs together: {}", violation.message);
        violations.push(violation);
    }
    println!(
        "{} of {} labs finished. Successful calls: {}",
        records.len() - unfinished,
        records.len(),
        list(&calls)
    );
    println!("{} faults observed: {}", faults.values().sum::<u64>(), list(&faults));
    if !are_small {
        println!("{trials} claims of `drigs status` tried");
    }
    for (name, _) in checkers(are_small).iter().copied() {
        match violations.iter().filter(|it| it.checker == name).count() {
            0 => println!("{name:13} holds"),
            count => println!("{name:13} FAILED: {count} violations"),
        }
    }
    if unfinished > 0 {
        println!("FAILED: {unfinished} labs did not finish, and no checker has seen them");
    }
    Ok(violations.is_empty() && unfinished == 0)
}

fn list(counts: &BTreeMap<impl std::fmt::Display, u64>) -> String {
    counts.iter().map(|(name, count)| format!("{count} {name}")).collect::<Vec<_>>().join(", ")
}
