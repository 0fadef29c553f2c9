//! Simulates a month on 32 GPUs with one heavy and five light users, under `fair-share` and `drf`. Run with `--nocapture` to see
//! the figures.

use super::{Job, Replay, Rng, Trace, driver::Driver};
use crate::model::{Array, IndexSet, JobSpec, Millis, Policy, Timestamp, UserName};

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;
const MONTH: Timestamp = Timestamp(30 * DAY);
/// The users and their weights. The first is the heavy user.
const USERS: [(&str, u32); 6] =
    [("heavy", 2), ("light1", 1), ("light2", 1), ("light3", 1), ("light4", 2), ("light5", 3)];

/// Returns an array of `tasks` tasks with `gpus` GPUs each, which run for `minutes` on average.
fn array(rng: &mut Rng, user: &str, at: u64, tasks: u32, gpus: u32, minutes: usize) -> Job {
    let mut spec = JobSpec::default();
    spec.request.gpus.count = gpus;
    let indices = IndexSet::from_range(0, tasks - 1);
    spec.array = Some(Box::new(Array { indices, max_running: None }));
    let run_time = |_| Millis((minutes / 2 + rng.below(minutes)) as u64 * MINUTE);
    let run_times = (0..tasks).map(run_time).collect();
    Job { submitted_at: Timestamp(at), user: UserName::from(user), run_times, spec, divides: false }
}

fn trace(jobs: Vec<Job>) -> Trace {
    let mut trace = Trace {
        machines: Trace::cluster("4x8xA100").unwrap(),
        jobs,
        user_weights: USERS.map(|(user, weight)| (UserName::from(user), weight)).into(),
        ..Trace::default()
    };
    trace.prepare(None);
    trace
}

/// Replays the month and two more days, so that the tasks that were running at its end have finished.
fn replay(trace: &Trace, order: &str) -> Replay {
    let mut driver = Driver::new(trace, Policy::default().with(order).unwrap(), Millis(0));
    while driver.state.counters.now < MONTH + Millis(2 * DAY) && driver.step() {}
    driver.into_result()
}

/// Returns each user's fraction of the month's GPU hours, divided by the user's fraction of the weights.
fn usage_by_weight(trace: &Trace, order: &str) -> [f64; 6] {
    let replay = replay(trace, order);
    let hours = USERS.map(|(user, _)| {
        let runs = || replay.runs.iter().filter(|run| trace.jobs[run.job].user.as_str() == user);
        let submitted = trace.jobs.iter().filter(|job| job.user.as_str() == user);
        let started = runs().filter(|run| run.started_at < MONTH).count();
        let submitted: usize = submitted.map(|job| job.run_times.len()).sum();
        assert!(started < submitted, "{user} ran out of work under {order}");
        let time = runs()
            .map(|it| it.ended_at.min(MONTH).since(it.started_at).0 * trace.jobs[it.job].gpus());
        time.sum::<u64>() as f64 / HOUR as f64
    });
    let (all, weights): (f64, u32) = (hours.iter().sum(), USERS.iter().map(|it| it.1).sum());
    println!("{order}: {all:.0} of {} GPU hours allocated", 32 * 30 * 24);
    std::array::from_fn(|index| {
        let (user, weight) = USERS[index];
        let ratio = hours[index] / all / (f64::from(weight) / f64::from(weights));
        let (hours, deviation) = (hours[index], (ratio - 1.0) * 100.0);
        println!("  {user:<7} weight {weight}: {hours:>5.0} GPU hours, {deviation:+.1}%");
        ratio
    })
}

#[test]
fn gpu_hours_follow_the_weights_while_all_users_have_work_waiting() {
    let rng = &mut Rng::new(1);
    // All work is submitted at the start. The heavy user has the most, the largest and the longest tasks.
    let mut jobs = vec![array(rng, "heavy", 0, 3000, 4, 12 * 60)];
    for (index, (user, _)) in USERS[1..].iter().enumerate() {
        jobs.push(array(rng, user, 0, 2500, 1 + index as u32 % 2, 4 * 60));
    }
    let trace = trace(jobs);
    usage_by_weight(&trace, "drf");
    for ratio in usage_by_weight(&trace, "fair-share") {
        assert!((0.95..=1.05).contains(&ratio), "{ratio}");
    }
}

#[test]
fn light_users_wait_less_than_under_drf() {
    let rng = &mut Rng::new(2);
    // The heavy user always has work waiting. Each light user submits a sweep on about every second day.
    let mut jobs = vec![array(rng, "heavy", 0, 3000, 2, 6 * 60)];
    for (user, _) in &USERS[1..] {
        for day in (0..30).step_by(2) {
            let (at, tasks) = (day * DAY + rng.below(2 * DAY as usize) as u64, 4 + rng.below(29));
            jobs.push(array(rng, user, at, tasks as u32, 1, 2 * 60));
        }
    }
    let trace = trace(jobs);
    let light_tasks: usize = trace.jobs.iter().skip(1).map(|job| job.run_times.len()).sum();
    let [drf, fair_share] = ["drf", "fair-share"].map(|order| {
        let runs = replay(&trace, order).runs.into_iter().filter(|run| run.job > 0);
        let mut waits: Vec<Millis> =
            runs.map(|run| run.started_at.since(run.submitted_at)).collect();
        assert_eq!(waits.len(), light_tasks, "every task of the light users ran");
        waits.sort_unstable();
        let [p50, p95] = [50, 95].map(|percent| waits[(waits.len() * percent).div_ceil(100) - 1]);
        println!("{order}: the light users' {light_tasks} tasks waited {p50} (p50), {p95} (p95)");
        p95
    });
    assert!(fair_share < drf);
}
