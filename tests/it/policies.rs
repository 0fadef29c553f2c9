//! `drigs policy set` changes job order and placement without a restart.

use drigs_core::model::{JobId, JobSpec, Millis, TaskState};

use crate::lab::{Lab, shell};

fn sleeper(name: &str, gpus: u32) -> JobSpec {
    let mut spec = shell(name, "exec sleep 600");
    spec.request.gpus.count = gpus;
    spec
}

fn limited(mut spec: JobSpec, minutes: u64) -> JobSpec {
    spec.time_limit = Some(Millis::from_secs(60 * minutes));
    spec
}

fn cancel(lab: &Lab, job: JobId) {
    lab.run_ok(&["cancel", &job.to_string()]);
    lab.wait_for_state(job, TaskState::Cancelled);
}

#[test]
fn each_ordering_policy_starts_a_different_job() {
    let lab = Lab::start(&["--workers", "1"]);
    let [first, mut running] = ["first", "second"].map(|name| lab.submit(sleeper(name, 1)));
    lab.wait_for_state(first, TaskState::Running);
    lab.wait_for_state(running, TaskState::Running);
    // Ann always holds a CPU, so that fair share prefers bob.
    lab.submit_as("ann", sleeper("cpu", 0));

    let old = lab.submit_as("ann", limited(sleeper("old", 2), 300));
    let urgent = JobSpec { priority: 5, ..limited(sleeper("urgent", 2), 300) };
    let urgent = lab.submit_as("ann", urgent);
    let brief = lab.submit_as("ann", limited(sleeper("brief", 2), 2));
    lab.submit_as("ann", limited(sleeper("unfair", 2), 300));
    let fair = lab.submit_as("bob", limited(sleeper("fair", 2), 300));
    let small = lab.submit_as("ann", limited(sleeper("small", 1), 300));

    // Cancelling frees one GPU. Every other policy would reserve it for a job that needs two.
    lab.run_ok(&["policy", "set", "las"]);
    cancel(&lab, first);
    lab.wait_for_state(small, TaskState::Running);
    lab.run_ok(&["policy", "set", "fifo"]);
    cancel(&lab, small);

    for (order, next) in [("fifo", old), ("priority", urgent), ("srsf", brief), ("drf", fair)] {
        lab.run_ok(&["policy", "set", order]);
        cancel(&lab, running);
        lab.wait_for_state(next, TaskState::Running);
        running = next;
    }
}

#[test]
fn each_placement_chooses_its_worker() {
    let lab = Lab::start(&[]);
    // `fragmentation` keeps capacity for the request sizes that it has seen, so it needs a history.
    let wide: Vec<JobId> = (0..16).map(|_| lab.submit(sleeper("wide", 2))).collect();
    wide.into_iter().for_each(|job| cancel(&lab, job));
    let place = |job| {
        lab.wait_for_state(job, TaskState::Running);
        lab.task(job, 0).worker_names
    };
    for (placement, together) in [
        ("spread", false),
        ("bin-pack", true),
        ("memory-aware", true),
        ("first-fit", true),
        ("spread", false),
        ("topology-aware", true),
        ("best-fit", true),
        ("fragmentation", true),
    ] {
        lab.run_ok(&["policy", "set", placement]);
        let [first, second] = ["first", "second"].map(|name| {
            let job = lab.submit(sleeper(name, 1));
            (job, place(job))
        });
        assert_eq!(first.1 == second.1, together, "{placement}: {first:?}, {second:?}");
        [first.0, second.0].into_iter().for_each(|job| cancel(&lab, job));
    }
}
