//! Checks that uploaded files and artifacts survive all faults and garbage collection.

use super::facts::{Facts, Minimums, Violation};
use crate::history::BlobRead;

const NAME: &str = "blobs";

pub fn check(facts: &Facts, _: &Minimums) -> Vec<Violation> {
    let Some(record) = &facts.run.end.blobs else { return Vec::new() };
    let mut violations = Vec::new();
    for job in &record.jobs {
        // A read may fail during a fault, but may never return other bytes.
        let problem = if !job.completed {
            "did not complete, although its upload was acknowledged"
        } else if [&job.first_read, &job.final_read].contains(&&Some(BlobRead::Different)) {
            "returned an artifact with the wrong contents"
        } else if !job.deleted && job.final_read != Some(BlobRead::Correct) {
            "lost its artifact"
        } else {
            continue;
        };
        let message = format!("job {} {problem}", job.job);
        violations.push(Violation::new(NAME, message).with(format!("{job:?}")));
    }
    if record.jobs.iter().all(|job| job.final_read.is_none()) {
        violations.push(Violation::new(NAME, "no artifact was read at the end of the run"));
    }
    if record.collected_chunks == 0 {
        violations.push(Violation::new(NAME, "garbage collection deleted no chunk"));
    }
    violations
}
