//! An attempt that waits for a slow download gives its GPUs only to jobs that can use them now, and loses nothing but that turn.

use proptest::{prelude::*, sample::select};

use super::{
    Fixture,
    lending::{fixture, run},
};
use crate::{
    model::{EndReason, Ending, JobId, WorkerId},
    scheduler::{Planner, Scenario, handover},
    state::{Command, testing::property_config},
};

fn stalled(lines: &str) -> Fixture {
    fixture(&format!(
        "worker a gpus 2xT4:16G capable
         dataset create ann d k1 stored tree 1M
         job cold gpus 2 dataset d prio 5
         follow
         {lines}"
    ))
}

/// Commits a handover as the leader does, and returns the jobs that got GPUs.
fn hand_over(fixture: &mut Fixture) -> Vec<u64> {
    let (view, worker) = (fixture.view(), WorkerId(1));
    let state = &fixture.world.state;
    let used = &state.jobs.get(&JobId(1)).unwrap().spec.project().datasets[0];
    let slow = vec![used.resolved.as_ref().unwrap().directory_name()];
    let slow = handover::Datasets { slow, complete: Vec::new() };
    let found = handover::find(Scenario::new(&Planner::default(), state, &view), worker, &slow);
    let Some(handover::Handover { attempt, placements }) = found else { return Vec::new() };
    let ending = Ending::new(EndReason::Preempted, view.now);
    let epoch = state.workers.get(&worker).unwrap().epoch;
    let end = [
        handover::requeue(state, attempt, &ending).unwrap(),
        Command::EndPart { attempt, worker, epoch, ending },
    ];
    for command in end.into_iter().chain(placements.iter().cloned().map(Command::PlaceTask)) {
        fixture.world.apply(command).unwrap();
    }
    placements.iter().map(|it| it.task.job.0).collect()
}

#[test]
fn only_a_suitable_job_gets_the_gpus() {
    let cases: [(&str, &[u64]); 8] = [
        ("", &[]),
        ("job j gpus 2 prio 5", &[2]),
        ("job j gpus 2 prio 5\nstart 1.0.1", &[]),
        ("job j gpus 2 prio 5\nhold 1", &[]),
        ("job j gpus 2 prio 4", &[]),
        ("job j gpus 1 prio 5", &[]),
        ("job j gpus 1 prio 5 limit 5m array 0-9", &[2, 2]),
        ("job j gpus 2 prio 5 dataset d\njob j gpus 2 prio 5", &[3]),
    ];
    for (lines, jobs) in cases {
        assert_eq!(hand_over(&mut stalled(lines)), jobs, "{lines}");
    }
}

#[test]
fn a_task_hands_over_once_and_is_then_first_in_the_queue() {
    let mut it = stalled("job j gpus 2 prio 5 array 0-99");
    assert_eq!(hand_over(&mut it), [2]);
    assert!(it.run("explain 1").contains("1 task gave way to other jobs before starting"));
    run(&mut it, "end 2.0.1 ok");
    assert_eq!(it.plan(1).placements[0].task.job, JobId(1));
    run(&mut it, "follow");
    assert!(hand_over(&mut it).is_empty());
}

#[test]
fn a_job_that_has_much_to_fetch_itself_does_not_get_the_gpus() {
    for (size, jobs) in [("1K", &[2][..]), ("1M", &[])] {
        let lines =
            format!("dataset create ann e k2 stored other {size}\njob j gpus 2 prio 5 dataset e");
        assert_eq!(hand_over(&mut stalled(&lines)), jobs, "{size}");
    }
}

proptest! {
    #![proptest_config(property_config("handover", 64))]

    #[test]
    fn a_handover_is_valid_and_causes_no_preemption(
        order in select(vec!["fifo", "priority", "drf", "fair-share", "srsf", "las"]),
        jobs in prop::collection::vec(
            (1..4, 4..7, select(vec!["", "preemptible", "limit 5m", "dataset d", "user bob"])),
            1..6,
        ),
    ) {
        let mut it = stalled(&format!("policy {order}"));
        for (gpus, priority, flags) in &jobs {
            run(&mut it, &format!("job j gpus {gpus} prio {priority} {flags}"));
        }
        for job in hand_over(&mut it) {
            let (gpus, priority, flags) = jobs[job as usize - 2];
            prop_assert!(priority >= 5 && flags != "dataset d" && (gpus == 2 || flags == "limit 5m"));
        }
        prop_assert_eq!(it.plan(9).preemptions, []);
    }
}
