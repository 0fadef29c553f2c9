//! Checks that a lab survives the loss of a voter whenever `drigs status` says that it does.

use super::{
    facts::{Facts, Minimums, Violation},
    record::{Injection, Run},
};
use crate::history::{
    BlobRead, HistoryEvent, Micros, STATUS_LAG, TRIAL_DEADLINE, VOTER_LOSS, WitnessEvent,
    survives_failure,
};

const NAME: &str = "redundancy";

/// One answer of `drigs status`.
#[derive(Debug)]
struct Claim<'a> {
    fault: u64,
    asked: Micros,
    answered: Micros,
    line: &'a str,
}

pub fn check(facts: &Facts, _: &Minimums) -> Vec<Violation> {
    let claims = claims(facts.run);
    let (mut violations, mut trials) = (Vec::new(), 0);
    for claim in &claims {
        let result = match survives_failure(claim.line) {
            None => Err(String::from("the line of `drigs status` is not understood")),
            Some(true) if !may_lag(facts, claim) => {
                trials += 1;
                check_trial(facts, claim)
            }
            Some(_) => Ok(()),
        };
        if let Err(message) = result {
            let fault = facts.injections.iter().find(|it| it.fault == claim.fault);
            let fault = fault.map_or("no fault", |it| &it.nemesis);
            let violation = Violation::new(NAME, format!("{fault}: {message}"));
            violations.push(violation.with(format!("{claim:?}")));
        }
    }
    if trials == 0 && (facts.run.about["kind"] == "lab" || !claims.is_empty()) {
        violations.push(Violation::new(NAME, "`drigs status` made no claim that could be tried"));
    }
    violations
}

fn claims(run: &Run) -> Vec<Claim<'_>> {
    let claims = run.history.iter().filter_map(|record| match &record.what {
        HistoryEvent::Status { fault, asked, line } => {
            Some(Claim { fault: *fault, asked: *asked, answered: record.at, line })
        }
        _ => None,
    });
    claims.collect()
}

/// Returns whether a fault began too shortly before the claim for `drigs status` to know it.
fn may_lag(facts: &Facts, claim: &Claim) -> bool {
    facts.injections.iter().any(|it| it.at <= claim.answered && claim.asked < it.at + STATUS_LAG)
}

/// Checks that a voter was lost after the claim, and that a job then ran and was stored while nothing else changed.
fn check_trial(facts: &Facts, claim: &Claim) -> Result<(), String> {
    let next = facts.injections.iter().find(|it| it.at > claim.answered);
    let loss = next.filter(|it| it.nemesis == VOTER_LOSS && it.is_observed());
    let loss = loss.ok_or("the claim was not tried")?;
    let trial = facts.run.history.iter().find_map(|record| match &record.what {
        HistoryEvent::Trial { fault, job, read } if *fault == loss.fault => {
            Some((record.at, *job, read))
        }
        _ => None,
    });
    let (ended, job, read) = trial.ok_or("the trial has no result")?;
    let is_healed = |it: &Injection| it.healed.is_some_and(|at| (claim.asked..ended).contains(&at));
    if let Some(healed) = facts.injections.iter().find(|it| is_healed(it)) {
        return Err(format!("the trial proves nothing, because {} was healed", healed.nemesis));
    }
    let has_run = facts.run.witnesses.iter().any(|it| {
        Some(it.job) == job
            && it.says == WitnessEvent::Stop { code: 0 }
            && (loss.at..ended).contains(&it.at)
    });
    let problem = match read {
        BlobRead::Failed { message } => format!("no artifact was stored: {message}"),
        BlobRead::Different => String::from("the artifact had the wrong contents"),
        BlobRead::Correct if !has_run => String::from("no job ran"),
        BlobRead::Correct if ended > loss.at + TRIAL_DEADLINE => {
            format!("the job took {} s", (ended - loss.at) / 1_000_000)
        }
        BlobRead::Correct => return Ok(()),
    };
    Err(format!("`drigs status` promised redundancy, but without {} {problem}", loss.target))
}
