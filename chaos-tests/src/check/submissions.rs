//! Checks that every acknowledged submission exists exactly once.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    facts::{Facts, Minimums, Violation},
    model::Command,
};
use crate::history::{Answer, Op};

pub fn durable(facts: &Facts, _: &Minimums) -> Vec<Violation> {
    let mut violations = Vec::new();
    let at_end: BTreeMap<u64, &str> =
        facts.run.end.jobs.iter().map(|job| (job.job, job.name.as_str())).collect();
    for call in &facts.calls {
        let Op::Submit { key, name, tasks } = &call.op else { continue };
        let Some((_, _, Answer::Submitted { job })) = call.done() else { continue };
        let in_log = facts.model.jobs.get(job);
        let right = in_log.is_some_and(|it| {
            it.key == *key && it.name == *name && it.tasks.len() as u64 == *tasks
        });
        if !right {
            let violation = Violation::new(
                "durable",
                format!("job {job} was acknowledged, but is missing or different in the log"),
            );
            violations.push(violation.with(call.show()).with(format!("{in_log:?}")));
        }
        if at_end.get(job) != Some(&name.as_str()) {
            let violation = Violation::new(
                "durable",
                format!("job {job} was acknowledged, but is missing from the final state"),
            );
            violations.push(violation.with(call.show()));
        }
    }
    violations
}

pub fn idempotent(facts: &Facts, _: &Minimums) -> Vec<Violation> {
    const NAME: &str = "idempotent";
    let mut violations = Vec::new();
    let mut answers: BTreeMap<&str, (u64, String)> = BTreeMap::new();
    let mut keys: BTreeMap<u64, &str> = BTreeMap::new();
    let mut submitted: BTreeSet<&str> = BTreeSet::new();
    for call in &facts.calls {
        let Op::Submit { key, .. } = &call.op else { continue };
        submitted.insert(key);
        let Some((_, _, Answer::Submitted { job })) = call.done() else { continue };
        let (first, by) = answers.entry(key).or_insert_with(|| (*job, call.show()));
        if first != job {
            let violation =
                Violation::new(NAME, format!("{key} created both job {first} and job {job}"));
            violations.push(violation.with(by.clone()).with(call.show()));
        }
        if *keys.entry(*job).or_insert(key) != key {
            let violation =
                Violation::new(NAME, format!("job {job} has two keys: {key} and {}", keys[job]));
            violations.push(violation.with(call.show()));
        }
    }
    let mut names: BTreeMap<&str, u64> = BTreeMap::new();
    for job in &facts.run.end.jobs {
        if let Some(first) = names.insert(&job.name, job.job) {
            let message =
                format!("jobs {first} and {} come from one submission, {}", job.job, job.name);
            violations.push(Violation::new(NAME, message));
        }
    }
    for (index, batch) in &facts.batches {
        for command in &batch.commands {
            if let Command::SubmitJob { key, .. } = command
                && !submitted.contains(key.as_str())
            {
                let message = format!("entry {index} has {key}, which no client submitted");
                violations.push(Violation::new(NAME, message));
            }
        }
    }
    violations
}
