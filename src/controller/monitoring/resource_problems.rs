//! Lists the [problems](Problem) of the resources that users share: those of the workers, the store and the queue.

use crate::{blobs::Storage, calls::replica::Replica};
use drigs_core::model::{JobId, Problem, ProblemKind};
use drigs_core::scheduler::failing_workers;
use drigs_core::state::MAX_UNFINISHED_JOBS;

pub fn list(replica: &Replica, storage: &Storage) -> Vec<Problem> {
    let (mut problems, leases) = (storage.problems(), replica.term().map(|term| term.leases()));
    let now = replica.term().map(|term| term.now());
    replica.raft.read(|state| {
        for (worker, problem) in leases.iter().flat_map(|it| it.readings.problems()) {
            let worker = state.workers.get(&worker).filter(|it| it.is_connected());
            problems.extend(worker.map(|it| problem.clone().on(it.name.as_str())));
        }
        for (worker, job) in failing_workers(state, now.unwrap_or(state.counters.now)) {
            problems.push(failures(job).on(worker.as_str()));
        }
        problems.extend(state.users_at_job_limit().map(|user| {
            let cause =
                format!("{user} has reached the limit of {MAX_UNFINISHED_JOBS} unfinished jobs");
            Problem::new(
                ProblemKind::Queue,
                cause,
                format!("wait, or run `drigs cancel -u {user}`"),
            )
        }));
    });
    problems
}

fn failures(job: JobId) -> Problem {
    let cause = format!(
        "job {job} avoids it, because the same work failed there quickly, and runs elsewhere"
    );
    let remedy = format!(
        "read the output of a task that failed there, and run `drigs doctor` on that machine; after a repair, run `drigs release {job}`"
    );
    Problem::new(ProblemKind::Failures, cause, remedy)
}
