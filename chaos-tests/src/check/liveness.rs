//! Checks that all jobs and calls finish in time once the faults are healed.

use super::facts::{Facts, Minimums, Violation};
use crate::history::Micros;

const NAME: &str = "liveness";
/// Time allowed after healing. Jobs run for seconds, but may need retries after worker faults.
const DEADLINE: Micros = 150_000_000;
const FINAL_STATES: [&str; 3] = ["COMPLETED", "FAILED", "CANCELLED"];

/// Returns the longest delay that DRIGS puts before the attempt with this number, if all earlier ones were lost.
fn backoff(attempt: u64) -> Micros {
    attempt.checked_sub(3).map_or(0, |doublings| (10_000_000 << doublings.min(6)).min(600_000_000))
}

pub fn check(facts: &Facts, _: &Minimums) -> Vec<Violation> {
    let mut violations = Vec::new();
    for job in &facts.run.end.jobs {
        if job.tasks.keys().any(|phase| !FINAL_STATES.contains(&phase.as_str()))
            || job.tasks.is_empty()
        {
            violations.push(
                Violation::new(NAME, format!("job {} never ended", job.job))
                    .with(format!("{job:?}")),
            );
        }
    }
    for line in &facts.run.end.left_over {
        violations.push(Violation::new(NAME, "a process outlived its job").with(line.clone()));
    }
    let Some(healed) = facts.run.all_healed() else {
        violations.push(Violation::new(NAME, "the run was never healed"));
        return violations;
    };
    let late =
        facts.run.witnesses.iter().filter(|it| it.at > healed + DEADLINE + backoff(it.attempt));
    if let Some(last) = late.max_by_key(|record| record.at) {
        violations.push(
            Violation::new(NAME, "a job was still running long after healing")
                .with(format!("{last:?}")),
        );
    }
    let is_served = |call: &super::record::Call| {
        call.invoked > healed
            && !call.is_stale_read()
            && call.done().is_some_and(|(at, ..)| at < healed + DEADLINE)
    };
    // The clients may have finished before healing. If any called later, some call must succeed.
    let has_calls = facts.calls.iter().any(|call| call.invoked > healed);
    if has_calls && !facts.calls.iter().any(is_served) {
        violations.push(Violation::new(NAME, "no call succeeded after all faults were healed"));
    }
    for call in facts.calls.iter().filter(|call| call.returned.is_none()) {
        violations.push(Violation::new(NAME, "a call never returned").with(call.show()));
    }
    violations
}
