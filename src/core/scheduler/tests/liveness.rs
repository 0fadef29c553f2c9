//! Liveness on random clusters and jobs: every feasible job eventually runs, and no job starves.

use proptest::prelude::*;

use super::Fixture;
use crate::state::testing::property_config;
use crate::{
    model::{AttemptId, JobId, WorkerId},
    scheduler::infeasible,
};

fn worker() -> impl Strategy<Value = String> {
    (1u32..5, 1u32..5, 0u32..3, 1u32..3).prop_map(|(cpus, memory, gpus, vram)| {
        format!("cpus {cpus} mem {memory}G gpus {gpus}xT4:{}G", vram * 8)
    })
}

fn job() -> impl Strategy<Value = String> {
    let shape =
        prop::sample::select(vec!["", "", "nodes 2", "anywhere", "array 0-3", "array 0-5%2"]);
    let gpus = prop::sample::select(vec![
        "",
        "gpus 1",
        "gpus 2",
        "gpus 1 vram 6G shared",
        "gpus 1 vram 12G",
    ]);
    let limit = prop::sample::select(vec!["", "limit 10s", "limit 1h"]);
    (1u32..5, 0u32..5, shape, gpus, limit, 0u32..3).prop_map(
        |(cpus, memory, shape, gpus, limit, priority)| {
            format!("cpus {cpus} mem {memory}G {shape} {gpus} {limit} prio {priority}")
        },
    )
}

/// Ends one running attempt. Returns false if none is running.
fn end_one(fixture: &mut Fixture, index: usize) -> bool {
    let attempts = running(fixture);
    let attempt = attempts.get(index % attempts.len().max(1)).copied();
    attempt.is_some_and(|attempt| end(fixture, attempt))
}

fn end_oldest(fixture: &mut Fixture) -> bool {
    let oldest = running(fixture).into_iter().min();
    oldest.is_some_and(|attempt| end(fixture, attempt))
}

fn running(fixture: &Fixture) -> Vec<(AttemptId, WorkerId)> {
    let state = &fixture.world.state;
    let on = |id: &WorkerId| {
        let id = *id;
        state.attempts_on(id).map(move |attempt| (attempt, id)).collect::<Vec<_>>()
    };
    state
        .workers
        .keys()
        .flat_map(on)
        .filter(|(id, _)| state.live_attempt(*id).is_some_and(|it| !it.prefetched))
        .collect()
}

fn end(fixture: &mut Fixture, (attempt, worker): (AttemptId, WorkerId)) -> bool {
    let name = fixture.world.state.workers.get(&worker).unwrap().name.to_string();
    fixture.run(&format!("end {attempt} on {name} ok"));
    true
}

fn is_started(fixture: &Fixture, id: u64) -> bool {
    fixture.world.state.jobs.get(&JobId(id)).unwrap().queued.is_empty()
}

proptest! {
    #![proptest_config(property_config("liveness", 12))]

    #[test]
    fn all_that_can_run_runs_in_the_end(
        workers in prop::collection::vec(worker(), 1..4),
        jobs in prop::collection::vec(job(), 1..8),
        places in prop::collection::vec(any::<usize>(), 1..8),
    ) {
        let mut fixture = Fixture::default();
        for (number, worker) in workers.iter().enumerate() {
            fixture.run(&format!("worker w-{number} {worker}"));
        }
        for job in &jobs {
            fixture.run(&format!("job any {job}"));
        }
        for turn in 0.. {
            fixture.run("+20ms");
            fixture.apply_plan();
            if !end_one(&mut fixture, places[turn % places.len()]) {
                break;
            }
            prop_assert!(turn < 1000, "the jobs did not finish within 1000 rounds");
        }
        for (id, job) in fixture.world.state.jobs.iter() {
            let hopeless = infeasible(&fixture.world.state, &job.user, &job.spec).is_some();
            prop_assert!(job.is_finished() || hopeless, "feasible job {id} did not finish: {job:?}");
        }
    }

    /// A small job arrives whenever an attempt ends. The large job must start once the jobs ahead of it have ended.
    #[test]
    fn a_stream_of_small_jobs_does_not_starve_a_big_one(
        big in job().prop_filter("the job must be feasible", |job| !job.contains("nodes")),
        places in prop::collection::vec(any::<usize>(), 1..8),
        small in prop::collection::vec(job(), 1..4),
    ) {
        let mut fixture = Fixture::default();
        fixture.run("worker a cpus 4 mem 4G gpus 2xT4:16G");
        fixture.run("worker b cpus 4 mem 4G gpus 2xT4:16G");
        (0..8).for_each(|_| drop(fixture.run("job filler cpus 1")));
        fixture.apply_plan();
        fixture.run(&format!("job big {big} prio 1"));
        for turn in 0.. {
            // Small jobs get no higher priority, and no time limits, because this test does not advance the clock.
            let small = small[turn % small.len()].replace("prio 2", "prio 1");
            let small = small.replace("limit 10s", "").replace("limit 1h", "");
            fixture.run(&format!("job small {small}"));
            fixture.apply_plan();
            if is_started(&fixture, 9) {
                break;
            }
            // End the oldest attempt every other round, so that no attempt runs forever.
            let ended = match turn % 2 {
                0 => end_oldest(&mut fixture),
                _ => end_one(&mut fixture, places[turn % places.len()]),
            };
            prop_assert!(ended);
            prop_assert!(turn < 100, "job 9 ({big}) did not start within 100 rounds");
        }
    }
}
