//! Checks that all jobs and calls finish in time once the faults are healed.

use super::{Facts, Fault, Least};
use crate::history::Micros;

const NAME: &str = "liveness";
/// Time allowed after healing. Jobs run for seconds, but may need retries after worker faults.
const DEADLINE: Micros = 150_000_000;
const OVER: [&str; 3] = ["COMPLETED", "FAILED", "CANCELLED"];

pub fn liveness(facts: &Facts, _: &Least) -> Vec<Fault> {
    let mut faults = Vec::new();
    for job in &facts.run.end.jobs {
        if job.tasks.keys().any(|phase| !OVER.contains(&phase.as_str())) || job.tasks.is_empty() {
            faults.push(
                Fault::new(NAME, format!("job {} never ended", job.job)).with(format!("{job:?}")),
            );
        }
    }
    for line in &facts.run.end.left_over {
        faults.push(Fault::new(NAME, "a process outlived its job").with(line.clone()));
    }
    let Some(healed) = facts.run.all_healed() else {
        faults.push(Fault::new(NAME, "the run was never healed"));
        return faults;
    };
    let last = facts.run.witnesses.iter().max_by_key(|word| word.at);
    if let Some(last) = last.filter(|last| last.at > healed + DEADLINE) {
        faults.push(
            Fault::new(NAME, "a job was still running long after healing")
                .with(format!("{last:?}")),
        );
    }
    let is_served = |call: &super::Call| {
        call.invoked > healed
            && !call.is_stale_read()
            && call.done().is_some_and(|(at, ..)| at < healed + DEADLINE)
    };
    // The clients may have finished before healing. If any called later, some call must succeed.
    let has_asked = facts.calls.iter().any(|call| call.invoked > healed);
    if has_asked && !facts.calls.iter().any(is_served) {
        faults.push(Fault::new(NAME, "no call succeeded after all faults were healed"));
    }
    for call in facts.calls.iter().filter(|call| call.returned.is_none()) {
        faults.push(Fault::new(NAME, "a call never returned").with(call.show()));
    }
    faults
}
