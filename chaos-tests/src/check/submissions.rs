//! Checks that every acknowledged submission exists exactly once.

use std::collections::{BTreeMap, BTreeSet};

use super::{Facts, Fault, Least, model::Command};
use crate::history::{Answer, Op};

pub fn durable(facts: &Facts, _: &Least) -> Vec<Fault> {
    let mut faults = Vec::new();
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
            let fault = Fault::new(
                "durable",
                format!("job {job} was acknowledged, but is missing or different in the log"),
            );
            faults.push(fault.with(call.show()).with(format!("{in_log:?}")));
        }
        if at_end.get(job) != Some(&name.as_str()) {
            let fault = Fault::new(
                "durable",
                format!("job {job} was acknowledged, but is missing from the final state"),
            );
            faults.push(fault.with(call.show()));
        }
    }
    faults
}

pub fn idempotent(facts: &Facts, _: &Least) -> Vec<Fault> {
    const NAME: &str = "idempotent";
    let mut faults = Vec::new();
    let mut answers: BTreeMap<&str, (u64, String)> = BTreeMap::new();
    let mut keys: BTreeMap<u64, &str> = BTreeMap::new();
    let mut asked: BTreeSet<&str> = BTreeSet::new();
    for call in &facts.calls {
        let Op::Submit { key, .. } = &call.op else { continue };
        asked.insert(key);
        let Some((_, _, Answer::Submitted { job })) = call.done() else { continue };
        let (first, by) = answers.entry(key).or_insert_with(|| (*job, call.show()));
        if first != job {
            let fault = Fault::new(NAME, format!("{key} created both job {first} and job {job}"));
            faults.push(fault.with(by.clone()).with(call.show()));
        }
        if *keys.entry(*job).or_insert(key) != key {
            let fault =
                Fault::new(NAME, format!("job {job} has two keys: {key} and {}", keys[job]));
            faults.push(fault.with(call.show()));
        }
    }
    let mut names: BTreeMap<&str, u64> = BTreeMap::new();
    for job in &facts.run.end.jobs {
        if let Some(first) = names.insert(&job.name, job.job) {
            let what =
                format!("jobs {first} and {} come from one submission, {}", job.job, job.name);
            faults.push(Fault::new(NAME, what));
        }
    }
    for (index, batch) in &facts.batches {
        for command in &batch.commands {
            if let Command::SubmitJob { key, .. } = command
                && !asked.contains(key.as_str())
            {
                let what = format!("entry {index} has {key}, which no client submitted");
                faults.push(Fault::new(NAME, what));
            }
        }
    }
    faults
}
