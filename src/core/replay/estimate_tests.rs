//! Compares the scheduler's start estimates with the starts in a replay of jobs that run for exactly their time limits.

use std::collections::BTreeMap;

use super::{Job, Rng, Trace, driver::Driver};
use crate::{
    model::{
        Array, Dependency, DependencyKind, IndexSet, JobId, JobSpec, Layout, Millis, Policy,
        StartBasis, TaskId, Timestamp,
    },
    scheduler::Scenario,
};

const JOBS: usize = 500;

/// Returns jobs of five users that arrive `gap` apart, with several nodes, arrays, dependencies, priorities and begin times.
fn trace(seed: u64, gap: Millis) -> Trace {
    let mut rng = Rng::new(seed);
    let job = |number: usize| {
        let submitted_at = Timestamp(1_000_000 + gap.0 * number as u64);
        let limit = Millis::from_secs([300, 600, 1700, 3600, 7777][rng.below(5)]);
        let priority = rng.below(3) as u32;
        let mut spec = JobSpec { time_limit: Some(limit), priority, ..JobSpec::default() };
        spec.request.gpus.count = [1, 1, 2, 3, 4][rng.below(5)];
        if rng.below(8) == 0 {
            spec.layout = Layout::Nodes(2 + rng.below(2) as u32);
        }
        if rng.below(10) == 0 {
            let max_running = [None, Some(2)][rng.below(2)];
            spec.array = Some(Array { indices: IndexSet::from_range(0, 4), max_running }.into());
        }
        if number > 0 && rng.below(6) == 0 {
            let kind = [DependencyKind::AfterOk, DependencyKind::AfterAny][rng.below(2)];
            spec.dependencies = vec![Dependency { kind, job: JobId(1 + rng.below(number) as u64) }];
        }
        if rng.below(25) == 0 {
            spec.begin = Some(submitted_at + Millis::from_secs(rng.below(50_000) as u64));
        }
        let user = ["ann", "bob", "cat", "dan", "eve"][rng.below(5)].into();
        Job { submitted_at, user, run_times: vec![limit], spec, divides: false }
    };
    let jobs = (0..JOBS).map(job).collect();
    let mut trace =
        Trace { machines: Trace::cluster("6x4xV100").unwrap(), jobs, ..Trace::default() };
    trace.prepare(None);
    trace
}

/// Estimates all starts when the last job has arrived, and then replays the rest.
fn check(policy: Policy, seed: u64, gap: Millis) {
    let trace = trace(seed, gap);
    let mut driver = Driver::new(&trace, policy, Millis(0));
    while driver.state.counters.jobs_submitted < JOBS as u64 {
        assert!(driver.step());
    }
    let (state, asked_at) = (&driver.state, driver.view.now);
    let estimates = Scenario::new(&driver.planner, state, &driver.view).estimate(&|| false);
    let mut estimated = BTreeMap::new();
    for job in state.pending() {
        for (index, at, basis) in estimates.of_job(state, job) {
            assert_eq!(basis, StartBasis::TimeLimits);
            estimated.insert(TaskId { job, index }, at);
        }
    }
    let mut real = BTreeMap::new();
    while driver.step() {
        let starts = driver.state.active_tasks().map(|(id, _, it)| (id, it.started_at.unwrap()));
        real.extend(starts.filter(|(_, at)| *at > asked_at));
    }
    assert_eq!(driver.into_result().left, 0, "{policy:?}, seed {seed}");
    assert!(real.len() > JOBS / 2, "{policy:?}, seed {seed}: only {} tasks waited", real.len());
    let wrong = real.iter().find(|(task, at)| estimated.get(*task) != Some(*at));
    let wrong = wrong.map(|(task, at)| (task, at, estimated.get(task)));
    assert_eq!((wrong, estimated.len()), (None, real.len()), "{policy:?}, seed {seed}");
}

#[test]
fn estimates_equal_the_starts_of_jobs_that_arrive_at_once() {
    let policies = ["fifo, first-fit", "drf, bin-pack", "srsf, spread", "las, memory-aware"];
    for (seed, policy) in (0..).zip(policies) {
        check(Policy::default().with(policy).unwrap(), seed, Millis(0));
    }
}

/// Some jobs have finished and others are running, so the planner has a history that a new planner would lack.
#[test]
fn estimates_equal_the_starts_on_a_busy_cluster() {
    let ageing = Policy { ageing: Some(Millis::from_secs(600)), ..Policy::default() };
    let policies = [
        "priority, best-fit",
        "srsf, fragmentation",
        "las, best-fit",
        "fair-share, topology-aware",
    ];
    for (seed, policy) in (10..).zip(policies) {
        check(ageing.with(policy).unwrap(), seed, Millis::from_secs(20));
    }
}
