//! A broken worker fails few tasks of a queue, a healthy one keeps working without blame, and no failed task runs again.

use super::*;

const HOUR: u64 = 3600;

/// Submits an array, or separate jobs, to the workers a, b and c.
fn queue(gpus: usize, tasks: usize, is_array: bool) -> Cluster {
    let workers = ["a", "b", "c"].map(|it| format!("worker {it} gpus {gpus}xT4:16G;")).concat();
    let jobs = match is_array {
        true => format!("job j gpus 1 array 0-{}", tasks - 1),
        false => "job j gpus 1;".repeat(tasks),
    };
    Cluster::new(&format!("level 24; {workers} {jobs}"))
}

fn fails_or_takes(fails: bool, seconds: u64) -> Ending {
    Ending { at: Timestamp(if fails { 1000 } else { seconds * 1000 }), ..exit(fails) }
}

fn fails_on_a(_: u32, worker: &Worker, _: Vec<&Gpu>) -> Ending {
    exit(worker.name.as_str() == "a")
}

impl Cluster {
    fn failed(&self) -> usize {
        self.world.state.counters.tasks_failed as usize
    }

    fn is_done(&self) -> bool {
        self.running.is_empty() && self.world.state.pending().next().is_none()
    }
}

/// The blame is visible, and can be undone (warpem/warp#499).
#[test]
fn a_worker_is_blamed_once_the_next_tasks_succeed_elsewhere() {
    for (is_array, last) in [(true, 1), (false, 45)] {
        let mut cluster = queue(2, 60, is_array);
        cluster.run(59, fails_on_a);
        assert_eq!(cluster.failing(), "");
        assert!(cluster.explain(last).contains("one task at a time"), "{}", cluster.explain(last));
        cluster.run(100, fails_on_a);
        assert_eq!((&*cluster.failing(), cluster.failed()), ("a", 7));
        cluster.script("job other user bob gpus 1");
        assert_eq!(cluster.place().0, "T4");
        cluster.script(&format!("release {last}"));
        assert_eq!((&*cluster.place().0, &*cluster.failing()), ("T4", ""));
    }
}

/// apache/spark#15249
#[test]
fn a_repaired_worker_returns_after_one_trial() {
    let mut cluster = queue(2, 100, true);
    cluster.run(150, fails_on_a);
    cluster.run(100, |_, _, _| exit(false));
    assert_eq!((cluster.running.len(), &*cluster.failing()), (6, ""));
}

/// apache/spark#8760
#[test]
fn work_that_fails_everywhere_ends_soon() {
    for is_array in [true, false] {
        let mut cluster = queue(2, 60, is_array);
        cluster.run(20, |_, _, _| exit(true));
        assert_eq!(cluster.failed(), 60);
    }
}

#[test]
fn a_person_who_debugs_on_the_only_free_worker_waits_two_seconds_at_most() {
    let mut cluster = queue(1, 2, false);
    cluster.run(0, |_, _, _| fails_or_takes(false, HOUR));
    for count in 1..30 {
        cluster.world.advance(cluster.world.now + Millis::from_secs(5));
        cluster.script("job j gpus 1");
        cluster.run(3, |_, _, _| exit(true));
        assert_eq!((cluster.failed(), &*cluster.failing()), (count, ""));
    }
}

#[test]
fn good_jobs_that_are_submitted_during_a_pause_get_a_trial() {
    let mut cluster = queue(1, 20, false);
    let result = |index, _: &Worker, _: Vec<&Gpu>| fails_or_takes((2..20).contains(&index), HOUR);
    cluster.run(3, result);
    cluster.script("job j gpus 1");
    cluster.run(20, result);
    assert_eq!((cluster.running.len(), cluster.failed()), (3, 4));
}

#[test]
fn jobs_that_arrive_one_by_one_leave_a_broken_worker() {
    let mut cluster = queue(1, 0, false);
    for _ in 0..20 {
        cluster.script("job j gpus 1");
        cluster.run(100, fails_on_a);
    }
    assert_eq!(cluster.failed(), 3);
}

#[test]
fn an_array_that_runs_one_task_at_a_time_keeps_its_order() {
    let (mut cluster, mut order) = (queue(1, 0, false), Vec::new());
    cluster.script("job j gpus 1 array 0-29%1");
    cluster.run(FOREVER, |index, worker, gpus| {
        order.push(index);
        fails_on_a(index, worker, gpus)
    });
    assert_eq!(order, Vec::from_iter(0..30));
    assert!(cluster.failed() <= 10, "{}", cluster.failed());
}

proptest! {
    #![proptest_config(property_config("streaks", 12))]

    /// discoproject/disco#98
    #[test]
    fn a_broken_worker_fails_few_tasks_and_each_runs_once(
        gpus in 1..5usize,
        broken_gpus in 1..5u32,
        broken in prop::sample::select(vec!["a", "c", "ab"]),
        seconds in prop::sample::select(vec![10, 60, 600, HOUR]),
        is_array: bool,
    ) {
        let (mut cluster, mut started) = (queue(gpus, 80, is_array), BTreeSet::new());
        let mut result = |index, worker: &Worker, gpus: Vec<&Gpu>| {
            assert!(started.insert(index));
            fails_or_takes(broken.contains(worker.name.as_str()) && gpus[0].index < broken_gpus, seconds)
        };
        cluster.run(HOUR, &mut result);
        prop_assert!(cluster.failed() <= 10 * broken.len(), "{}", cluster.failed());
        prop_assert!(cluster.failing().split(' ').all(|it| broken.contains(it)));
        cluster.run(FOREVER, &mut result);
        prop_assert!(cluster.is_done() && started.len() == 80);
    }

    #[test]
    fn a_bad_value_leaves_no_gpu_idle_and_blames_nobody(
        gpus in 1..3usize,
        first in 0..12u32,
        length in 3..30u32,
        is_array: bool,
    ) {
        let mut cluster = queue(gpus, 60, is_array);
        let result = |index, _: &Worker, _: Vec<&Gpu>| fails_or_takes((first..first + length).contains(&index), HOUR);
        cluster.run(60, result);
        let good = cluster.running.values().filter(|it| it.1.reason == EndReason::Success);
        prop_assert_eq!(good.count(), 3 * gpus);
        for _ in 0..40 {
            prop_assert_eq!(cluster.failing(), "");
            cluster.run(HOUR, result);
        }
        prop_assert!(cluster.is_done() && cluster.failed() == length as usize);
    }

    #[test]
    fn scattered_failures_cost_little_time(fails in prop::collection::vec(prop::bool::weighted(0.4), 100), is_array: bool) {
        let mut cluster = queue(2, 100, is_array);
        let work: u64 = fails.iter().map(|it| exit(*it).at.0 / 1000).sum();
        cluster.run(work / 6 + 420, |index, _, _| exit(fails[index as usize]));
        prop_assert!(cluster.is_done());
    }
}
