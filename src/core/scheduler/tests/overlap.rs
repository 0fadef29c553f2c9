//! A GPU runs the next job during an upload, and its worker is told in advance which job that is.

use std::collections::BTreeSet;

use proptest::{prelude::*, sample::select};

use super::{
    Fixture,
    lending::{fixture, run},
};
use crate::{
    model::{AttemptId, EndReason, Ending, JobId, Metrics, Millis, PartStatus, Usage, WorkerId},
    scheduler::{
        Planner, Scenario,
        preparation::{self, Preparations},
    },
    state::{Command, testing::property_config},
};

const ONE_GPU: &str = "worker a cpus 1 gpus 1xT4:16G capable
    job first gpus 1 artifacts
    follow
    start 1.0.1";

fn prepare(fixture: &Fixture, old: &Preparations, mut serial: u32) -> Preparations {
    let (state, view) = (&fixture.world.state, fixture.view());
    let next = Scenario::new(&Planner::default(), state, &view).next_tasks(&|| false);
    preparation::update(state, old, &next, view.now, &mut serial)
}

/// Returns the worker and the job of each preparation.
fn pairs(all: &Preparations) -> Vec<(u64, u64)> {
    all.values().flatten().map(|it| (it.slice.worker.0, it.attempt.task.job.0)).collect()
}

/// apple/axlearn#1327, NVIDIA/DIGITS#1006, NVIDIA-NeMo/nemo-platform#1652.
#[test]
fn a_released_gpu_goes_to_the_next_job_but_not_to_a_dependent() {
    let mut it = fixture(&format!("{ONE_GPU}\njob dependent gpus 1 after ok 1\njob next gpus 1"));
    assert_eq!(it.plan(9).placements, []);
    run(&mut it, "uploading 1.0.1");
    assert_eq!(Vec::from_iter(it.plan(9).placements.iter().map(|it| it.task.job.0)), [3]);
    assert!(it.explain("1").contains("its GPUs are free"));
    run(&mut it, "follow\nblob artifacts 1.0.1 x 1M\nend 1.0.1 ok");
    assert_eq!(it.plan(9).placements, [], "the GPU was freed twice");
}

#[test]
fn the_phases_add_up_to_the_allocated_time() {
    let released = "uploading 1.0.1";
    for (release, clock_error, download, upload) in
        [("", 0, 10, 8), (released, 0, 10, 3), (released, 7, 13, 0)]
    {
        let mut it =
            fixture("worker a gpus 2xT4:16G\njob j gpus 2\nfollow\n+10m\nstart 1.0.1\n+20m");
        let (exit, minutes) = (it.world.now, |count: u64| Millis(count * 60_000));
        run(&mut it, &format!("+3m\n{release}\n+6m"));
        let metrics = Metrics { setup: minutes(7), upload: minutes(8), ..Metrics::default() };
        let ending = Ending {
            ran_for: Some(minutes(20)),
            metrics: Some(metrics.into()),
            ..Ending::new(EndReason::Success, exit + minutes(clock_error))
        };
        let state = &mut it.world.state;
        let (attempt, worker) = ("1.0.1".parse().unwrap(), WorkerId(1));
        let epoch = state.workers.get(&worker).unwrap().epoch;
        state.advance(it.world.now);
        state.apply(Command::EndPart { attempt, worker, epoch, ending }).unwrap();
        let mut total = Usage::default();
        state.take_changes().usage.values().for_each(|usage| total += *usage);
        assert_eq!(total.phases.0, [download, 7, 13, upload].map(|it| minutes(2 * it)));
        assert_eq!(total.gpu_hours_asked, minutes(2 * (download + 20 + upload)));
    }
}

/// gpustack/gpustack#753.
#[test]
fn a_job_prefers_the_worker_of_a_large_input_without_waiting_for_it() {
    for (size, change, worker) in [("2M", "", 2), ("9K", "", 1), ("2M", "drain b now", 1)] {
        let it = fixture(&format!(
            "worker a capable\nworker b capable\njob first artifacts\nplace 1.0 on b
             blob artifacts 1.0.1 x {size}\nend 1.0.1 ok\njob second input 1\n{change}"
        ));
        assert_eq!(it.plan(9).placements[0].slices[0].worker, WorkerId(worker), "{size} {change}");
    }
}

/// keybase/client#15490, sgl-project/sglang#9927.
#[test]
fn a_preparation_lasts_from_the_forecast_until_its_job_no_longer_needs_the_worker() {
    let mut it = fixture(&format!(
        "{ONE_GPU}\n+1m\nworker b cpus 1 gpus 1xT4:16G capable\njob second gpus 1\nfollow\nstart 2.0.1
         job x gpus 1 files x 1M\njob y gpus 1 files y 1M\njob z gpus 1 files z 1M"
    ));
    let first = prepare(&it, &Preparations::new(), 0);
    assert_eq!(pairs(&first), [(1, 3), (2, 4)]);
    assert_eq!(prepare(&it, &first, 100), first);
    run(&mut it, "+1m\nend 1.0.1 ok\nfollow");
    let second = prepare(&it, &first, 200);
    assert_eq!(pairs(&second), [(1, 5), (1, 3), (2, 4)]);
    run(&mut it, "end 3.0.1 ok\ncancel 4\nhold 5");
    assert_eq!(pairs(&prepare(&it, &second, 300)), []);
}

#[test]
fn a_worker_may_read_only_for_jobs_that_it_could_get() {
    for (job, is_permitted) in [
        ("gpus 1", true),
        ("gpus 1 held", false),
        ("gpus 1 exclude a", false),
        ("gpus 1 label site=x", false),
        ("", false),
    ] {
        let it = fixture(&format!("{ONE_GPU}\njob j {job} files x 1M"));
        assert_eq!(
            preparation::permitted(&it.world.state, JobId(2), WorkerId(1)).is_some(),
            is_permitted,
            "{job}"
        );
    }
}

#[test]
fn a_dependent_job_gets_stored_data_in_advance_but_no_command_runs() {
    for (dependency, expected) in [("", &["stored", "filled"][..]), ("after ok 1", &["stored"])] {
        let it = fixture(&format!(
            "{ONE_GPU}\ndataset create ann filled k command true\ndataset create ann stored l stored x 1M
             job j gpus 1 artifacts dataset filled dataset stored {dependency}"
        ));
        let spec = prepare(&it, &Preparations::new(), 0)[&WorkerId(1)][0].spec.clone();
        assert_eq!(
            Vec::from_iter(spec.project().datasets.iter().map(|it| it.reference.name.as_str())),
            expected
        );
        assert_eq!((&spec.remote, spec.command.join(" ").as_str()), (&None, "/bin/true"));
    }
}

proptest! {
    #![proptest_config(property_config("overlap", 64))]

    #[test]
    fn no_gpu_has_two_commands_and_every_job_finishes(
        order in select(&["priority", "fifo", "drf", "fair-share", "srsf"][..]),
        jobs in prop::collection::vec(select(&["gpus 1", "gpus 2 preemptible", "gpus 1 array 0-2", "gpus 2 nodes 2 preemptible", "gpus 2 prio 9", ""][..]), 1..8),
        choices in prop::collection::vec(0..64usize, 64),
    ) {
        let mut it = fixture(&format!("policy {order}\nworker a cpus 2 gpus 2xT4:16G capable\nworker b cpus 2 gpus 2xT4:16G capable"));
        let (mut jobs, mut prepared) = (jobs.into_iter(), Preparations::new());
        for (step, choice) in (0..1000).zip(choices.into_iter().cycle()) {
            jobs.next().into_iter().for_each(|job| run(&mut it, &format!("job j {job} files x 1M")));
            run(&mut it, "+1s");
            // `follow` would compare with a new planner, which does not know who has preempted.
            let plan = it.planner.borrow_mut().plan(&it.world.state, &it.view(), 100);
            let stops = plan.preemptions.into_iter().map(|attempt| Command::PreemptAttempt { attempt });
            for command in stops.chain(plan.placements.into_iter().map(Command::PlaceTask)) {
                it.world.apply(command).unwrap();
            }
            prepared = prepare(&it, &prepared, step * 100);
            let (state, mut busy, mut steps) = (&it.world.state, BTreeSet::new(), Vec::new());
            for (task, _, attempt) in state.active_tasks() {
                for part in attempt.parts.iter().filter(|it| it.is_live()) {
                    let place = format!("{} on {}", AttemptId { task, number: attempt.number }, state.workers.get(&part.slice.worker).unwrap().name);
                    prop_assert!(!part.is_allocated() || part.slice.gpus.iter().all(|it| busy.insert(it.gpu.clone())));
                    steps.push(match part.status {
                        PartStatus::Assigned => format!("start {place}"),
                        _ if part.is_allocated() && !part.slice.gpus.is_empty() => format!("uploading {place}"),
                        _ => format!("end {place} {}", if attempt.stop.is_some() { "exit 1" } else { "ok" }),
                    });
                }
            }
            if steps.is_empty() {
                break;
            }
            run(&mut it, &steps[choice % steps.len()]);
        }
        prop_assert!(it.world.state.jobs.values().all(|job| job.completed.len() == job.spec.tasks()));
        prop_assert_eq!(pairs(&prepared), []);
    }
}
