//! A personal worker gets only its owner's jobs.

use super::{
    Fixture,
    lending::{fixture, run},
};
use crate::{
    model::{JobId, WorkerId},
    scheduler::preparation,
};

/// Returns the job and the worker of each slice that the next round places.
fn placed(fixture: &Fixture) -> Vec<(u64, u64)> {
    let plan = fixture.plan(9);
    let slices = plan
        .placements
        .iter()
        .flat_map(|it| it.slices.iter().map(|slice| (it.task.job.0, slice.worker.0)));
    slices.collect()
}

#[test]
fn the_owners_job_passes_an_equal_job_of_another_user() {
    let mut it = fixture(
        "worker lab cpus 1
         job busy user bob
         follow
         job next user bob
         job next user ann",
    );
    assert_eq!(placed(&it), []);
    run(&mut it, "worker own cpus 2 owner ann");
    assert_eq!(placed(&it), [(3, 2)]);
    let text = it.explain("2");
    assert!(
        text.contains("1 worker (own): personal, and takes only the jobs of its owner"),
        "{text}"
    );
    run(&mut it, "worker own cpus 2 owner bob");
    assert_eq!(placed(&it), [(2, 2)]);
    run(&mut it, "worker own cpus 2 personal");
    assert_eq!(placed(&it), []);
    run(&mut it, "worker own cpus 2");
    assert_eq!(placed(&it), [(2, 2), (3, 2)]);
}

#[test]
fn a_job_that_fits_only_on_personal_workers_is_told_so() {
    for (workers, reason) in [
        ("worker a owner ann", "every worker is personal, and takes only the jobs of its owner"),
        ("worker a personal", "until it is restarted with --owner NAME"),
        ("worker a owner ann\nworker b cpus 1", "(a is personal, and takes only"),
        ("worker a owner ann\nworker b cpus 1\nworker c owner zoe", "(2 workers are personal"),
        ("worker a owner bob", "feasible"),
    ] {
        let text = fixture(&format!("{workers}\njob j user bob cpus 2")).run("infeasible 1");
        assert!(text.contains(reason) && !text.contains("--exclude"), "{text}");
    }
}

#[test]
fn only_the_owners_jobs_are_prepared_on_a_personal_worker() {
    let it = fixture(
        "worker a gpus 1xT4:16G capable owner ann
         job own user ann gpus 1 files x 1M
         job other user bob gpus 1 files y 1M",
    );
    let may_read = |job| preparation::permitted(&it.world.state, JobId(job), WorkerId(1)).is_some();
    assert_eq!([1, 2].map(may_read), [true, false]);
}
