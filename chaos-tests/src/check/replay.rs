//! Replays the committed log through the reference model, and compares every response and the final state with it.

use std::collections::BTreeMap;

use super::{
    facts::{Facts, Minimums, Violation},
    model::{Command, Model},
    record::Call,
};
use crate::history::{Answer, JobSeen, Op, Outcome, Position};

const NAME: &str = "replay";

pub fn check(facts: &Facts, _: &Minimums) -> Vec<Violation> {
    let mut violations = facts.parse_errors.clone();
    violations.extend(positions(facts));
    violations.extend(reads(facts));
    violations.extend(commands(facts));
    violations.extend(refused(facts));
    violations.extend(end(facts));
    violations
}

/// Checks that each response's log position exists and has the right term.
fn positions(facts: &Facts) -> Vec<Violation> {
    let mut violations = Vec::new();
    for call in &facts.calls {
        let Some((_, at, _)) = call.done() else { continue };
        let entry = facts.log.get(&at.index);
        if entry.is_none_or(|entry| entry.term != at.term) {
            let term = entry.map(|entry| entry.term);
            let message = format!(
                "a response cites entry {} with term {}, but the log has term {term:?}",
                at.index, at.term
            );
            violations.push(Violation::new(NAME, message).with(call.show()));
        }
    }
    violations
}

fn reads(facts: &Facts) -> Vec<Violation> {
    let mut by_index: BTreeMap<u64, Vec<(&Call, &Answer)>> = BTreeMap::new();
    for call in facts.calls.iter().filter(|call| call.is_read()) {
        if let Some((_, at, answer)) = call.done() {
            by_index.entry(at.index).or_default().push((call, answer));
        }
    }
    let mut violations = Vec::new();
    let mut model = Model::default();
    let mut batches = facts.batches.iter().peekable();
    for (index, calls) in by_index {
        while let Some((entry_index, batch)) =
            batches.next_if(|(entry_index, _)| **entry_index <= index)
        {
            model.apply(*entry_index, batch);
        }
        for (call, answer) in calls {
            let Op::Read { job, .. } = call.op else { continue };
            let expected = seen(&model, job);
            let got = match answer {
                Answer::Job(seen) => Some(seen.clone()),
                Answer::Missing => None,
                Answer::Submitted { .. } | Answer::Acted => {
                    violations.push(
                        Violation::new(NAME, "a read got the response to a write")
                            .with(call.show()),
                    );
                    continue;
                }
            };
            if got != expected {
                let message = format!(
                    "a read at entry {index} differs from the model, which has {expected:?}"
                );
                violations.push(Violation::new(NAME, message).with(call.show()));
            }
        }
    }
    violations
}

fn seen(model: &Model, id: u64) -> Option<JobSeen> {
    let job = model.jobs.get(&id)?;
    Some(JobSeen { job: id, name: job.name.clone(), held: job.held, tasks: model.phases(id) })
}

/// Checks that the entry cited by a write's response contains its command, and that the command succeeded.
fn commands(facts: &Facts) -> Vec<Violation> {
    let mut violations = Vec::new();
    for call in facts.calls.iter().filter(|call| !call.is_read()) {
        let Some((_, at, answer)) = call.done() else { continue };
        if let Err(reason) = took_effect(facts, call, at, answer) {
            let entry = facts.log.get(&at.index).map(|entry| entry.payload.to_string());
            let violation = Violation::new(
                NAME,
                format!("entry {} does not match the response: {reason}", at.index),
            );
            violations.push(violation.with(call.show()).with(entry.unwrap_or_default()));
        }
    }
    violations
}

fn took_effect(facts: &Facts, call: &Call, at: Position, answer: &Answer) -> Result<(), String> {
    let batch = facts.batches.get(&at.index).ok_or("the entry has no commands")?;
    let outcomes = &facts.outcomes[&at.index];
    let mut found =
        batch.commands.iter().zip(outcomes).filter(|(command, _)| matches(call, command));
    let has_right_answer = |job: &Option<u64>| match (answer, job) {
        (Answer::Submitted { job }, Some(own)) => job == own,
        (Answer::Acted, None) => !matches!(call.op, Op::Submit { .. }),
        (_, _) => false,
    };
    match found.clone().next() {
        None => Err(String::from("the entry lacks the command")),
        Some((_, first)) => {
            match found.any(|(_, done)| done.as_ref().is_ok_and(has_right_answer)) {
                true => Ok(()),
                false => Err(format!("the model's result is {first:?}")),
            }
        }
    }
}

fn matches(call: &Call, command: &Command) -> bool {
    match (&call.op, command.inner()) {
        (Op::Submit { key, .. }, Command::SubmitJob { key: own, .. }) => key == own,
        (Op::Cancel { job }, Command::CancelTasks { target }) => *job == target.job(),
        (Op::Hold { job }, Command::HoldJob { job: own })
        | (Op::Release { job }, Command::ReleaseJob { job: own }) => job == own,
        (_, _) => false,
    }
}

/// Checks that no job exists for a key whose submissions were all rejected.
fn refused(facts: &Facts) -> Vec<Violation> {
    let mut by_key: BTreeMap<&str, Vec<&Call>> = BTreeMap::new();
    for call in &facts.calls {
        if let Op::Submit { key, .. } = &call.op {
            by_key.entry(key).or_default().push(call);
        }
    }
    let is_refused = |call: &&Call| matches!(call.returned, Some((_, Outcome::Refused { .. })));
    let mut violations = Vec::new();
    for (key, calls) in by_key {
        if calls.iter().all(is_refused) && facts.model.jobs.values().any(|job| job.key == key) {
            let violation = Violation::new(NAME, format!("{key} was rejected, but its job exists"));
            violations.push(violation.with(calls[0].show()));
        }
    }
    violations
}

/// Compares the cluster's final job list with the model.
fn end(facts: &Facts) -> Vec<Violation> {
    let mut violations = Vec::new();
    let listed: BTreeMap<u64, &JobSeen> =
        facts.run.end.jobs.iter().map(|job| (job.job, job)).collect();
    if listed.len() != facts.run.end.jobs.len() {
        violations.push(Violation::new(NAME, "a job is listed twice at the end"));
    }
    let all = facts.model.jobs.keys().chain(listed.keys());
    for id in all.collect::<std::collections::BTreeSet<_>>() {
        let expected = seen(&facts.model, *id);
        let got = listed.get(id).map(|job| (*job).clone());
        // A list does not say whether a job is held.
        let ignore_held = |job: Option<JobSeen>| job.map(|job| JobSeen { held: false, ..job });
        if ignore_held(expected.clone()) != ignore_held(got.clone()) {
            let violation =
                Violation::new(NAME, format!("the final state of job {id} differs from the log"));
            violations.push(
                violation
                    .with(format!("the log: {expected:?}"))
                    .with(format!("the cluster: {got:?}")),
            );
        }
    }
    violations
}
