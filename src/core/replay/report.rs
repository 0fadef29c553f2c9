//! Summary statistics of a replay, for comparing policies.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::{
    model::{Millis, Timestamp, UserName},
    replay::{
        driver::{Replay, Run},
        trace::Trace,
    },
};

/// Statistics of one trace under one policy. Durations are in milliseconds.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Report {
    /// Number of tasks that finished during the replay.
    pub tasks: u64,
    pub left: u64,
    /// Job completion time (JCT), from submission to end.
    pub jct_ms: Spread,
    /// Queue wait time, from submission to the first start.
    pub wait_ms: Spread,
    /// Mean wait time by job size.
    pub waits: Vec<WaitBySize>,
    /// Time from the first submission to the last completion.
    #[serde(serialize_with = "Millis::serialize_raw")]
    pub makespan_ms: Millis,
    /// Mean percentage of GPUs allocated over the makespan, or of CPUs if the cluster has no GPUs.
    pub used: f64,
    /// Mean percentage of capacity allocated while at least one task was waiting.
    pub used_while_waiting: f64,
    /// Jain's index of the users' mean slowdowns: 1 if all are equal, and 1/N if one of N users has all the delay. A task's
    /// slowdown is its JCT divided by its run time (at least 10 s), and is never below 1.
    pub fairness: f64,
    pub preemptions: u64,
    /// Maximum number of tasks waiting at the same time.
    pub longest_queue: u64,
    pub timeline: Vec<Point>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Spread {
    #[serde(serialize_with = "Millis::serialize_raw")]
    pub mean: Millis,
    #[serde(serialize_with = "Millis::serialize_raw")]
    pub p50: Millis,
    #[serde(serialize_with = "Millis::serialize_raw")]
    pub p95: Millis,
    #[serde(serialize_with = "Millis::serialize_raw")]
    pub p99: Millis,
}

/// The mean wait time of the tasks whose GPU count is in one range. Uses CPU counts if the cluster has no GPUs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct WaitBySize {
    /// The inclusive upper bound of this job size range, in GPUs per task (CPUs if the cluster has no GPUs). `None` for the last
    /// range.
    pub at_most: Option<u64>,
    pub tasks: u64,
    #[serde(serialize_with = "Millis::serialize_raw")]
    pub mean_ms: Millis,
}

/// Mean utilization and queue length during one interval of the timeline.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Point {
    /// Start of the interval, relative to the first submission.
    #[serde(serialize_with = "Millis::serialize_raw")]
    pub after_ms: Millis,
    pub used: f64,
    pub waiting: f64,
}

/// The statistics of one user's finished tasks.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct UserReport {
    pub user: UserName,
    pub tasks: u64,
    /// Queue wait time, from submission to the first start.
    pub wait_ms: Spread,
    /// Job completion time, from submission to end.
    pub jct_ms: Spread,
}

const SIZES: [u64; 3] = [1, 8, u64::MAX];
/// Minimum run time in milliseconds for computing slowdown, so that very short tasks do not dominate the mean.
const MIN_RUN_TIME_MS: u64 = 10_000;
/// Number of intervals in a report's timeline.
const POINTS: u64 = 200;

pub fn report(trace: &Trace, replay: &Replay) -> Report {
    let runs = &replay.runs;
    let jct = |run: &Run| run.ended_at.since(run.submitted_at);
    let wait = |run: &Run| run.started_at.since(run.submitted_at);
    let begin = replay.samples.first().map(|sample| sample.at).unwrap_or_default();
    let end = runs.last().map_or(begin, |run| run.ended_at);
    let (used, used_while_waiting) = utilization(replay, end);
    Report {
        tasks: runs.len() as u64,
        left: replay.left,
        jct_ms: spread(runs.iter().map(jct)),
        wait_ms: spread(runs.iter().map(wait)),
        waits: by_size(trace, runs, wait),
        makespan_ms: end.since(begin),
        used,
        used_while_waiting,
        fairness: fairness(trace, runs),
        preemptions: replay.preemptions,
        longest_queue: replay.samples.iter().map(|sample| sample.waiting).max().unwrap_or(0),
        timeline: timeline(replay, begin, end),
    }
}

/// Returns the statistics of each user who had a task that finished, sorted by name.
pub fn report_by_user(trace: &Trace, replay: &Replay) -> Vec<UserReport> {
    let mut users: BTreeMap<&UserName, Vec<&Run>> = BTreeMap::new();
    for run in &replay.runs {
        users.entry(&trace.jobs[run.job].user).or_default().push(run);
    }
    let row = |(user, runs): (&UserName, Vec<&Run>)| UserReport {
        user: user.clone(),
        tasks: runs.len() as u64,
        wait_ms: spread(runs.iter().map(|run| run.started_at.since(run.submitted_at))),
        jct_ms: spread(runs.iter().map(|run| run.ended_at.since(run.submitted_at))),
    };
    users.into_iter().map(row).collect()
}

/// Returns the mean and the nearest-rank percentiles of some durations.
fn spread(lengths: impl Iterator<Item = Millis>) -> Spread {
    let mut lengths: Vec<Millis> = lengths.collect();
    if lengths.is_empty() {
        return Spread::default();
    }
    lengths.sort_unstable();
    let rank = |percent: usize| lengths[(lengths.len() * percent).div_ceil(100) - 1];
    let sum: u128 = lengths.iter().map(|length| u128::from(length.0)).sum();
    let mean = Millis((sum / lengths.len() as u128) as u64);
    Spread { mean, p50: rank(50), p95: rank(95), p99: rank(99) }
}

fn by_size(trace: &Trace, runs: &[Run], wait: impl Fn(&Run) -> Millis) -> Vec<WaitBySize> {
    let mut sizes: BTreeMap<u64, Vec<Millis>> = BTreeMap::new();
    for run in runs {
        let size = trace.size(&trace.jobs[run.job]);
        let max = SIZES.into_iter().find(|max| size <= *max).unwrap_or(u64::MAX);
        sizes.entry(max).or_default().push(wait(run));
    }
    let row = |(max, waits): (u64, Vec<Millis>)| WaitBySize {
        at_most: Some(max).filter(|max| *max < u64::MAX),
        tasks: waits.len() as u64,
        mean_ms: spread(waits.into_iter()).mean,
    };
    sizes.into_iter().map(row).collect()
}

fn fairness(trace: &Trace, runs: &[Run]) -> f64 {
    let mut users: BTreeMap<&UserName, (f64, f64)> = BTreeMap::new();
    for run in runs {
        let jct = run.ended_at.since(run.submitted_at).0 as f64;
        let slowdown = (jct / run.run_time.0.max(MIN_RUN_TIME_MS) as f64).max(1.0);
        let (sum, count) = users.entry(&trace.jobs[run.job].user).or_default();
        (*sum, *count) = (*sum + slowdown, *count + 1.0);
    }
    let means = || users.values().map(|(sum, count)| sum / count);
    let (sum, squares) = (means().sum::<f64>(), means().map(|it| it * it).sum::<f64>());
    if users.is_empty() { 1.0 } else { sum * sum / (squares * users.len() as f64) }
}

/// Returns the periods between consecutive samples of the cluster's load, as (start, end, used capacity, waiting tasks).
fn intervals(
    replay: &Replay,
    end: Timestamp,
) -> impl Iterator<Item = (Timestamp, Timestamp, u64, u64)> + '_ {
    let ends = replay.samples.iter().skip(1).map(|next| next.at).chain([end]);
    let interval = |(sample, end): (&super::Sample, Timestamp)| {
        (sample.at, end.max(sample.at), sample.used, sample.waiting)
    };
    replay.samples.iter().zip(ends).map(interval)
}

fn utilization(replay: &Replay, end: Timestamp) -> (f64, f64) {
    let (mut all, mut waited) = ((0.0, 0.0), (0.0, 0.0));
    for (from, to, used, waiting) in intervals(replay, end) {
        let length = to.since(from).0 as f64;
        let add = |sum: &mut (f64, f64)| *sum = (sum.0 + length * used as f64, sum.1 + length);
        add(&mut all);
        // Tasks that can never run do not count as waiting for capacity.
        if waiting > replay.left {
            add(&mut waited);
        }
    }
    let percent = |(used, length): (f64, f64)| match length > 0.0 {
        true => used * 100.0 / (length * replay.capacity.max(1) as f64),
        false => 0.0,
    };
    (percent(all), percent(waited))
}

fn timeline(replay: &Replay, begin: Timestamp, end: Timestamp) -> Vec<Point> {
    let step = end.since(begin).0.div_ceil(POINTS).max(1);
    let mut sums = vec![(0.0, 0.0); POINTS as usize];
    for (from, to, used, waiting) in intervals(replay, end) {
        // Tasks that never ran may have been submitted after the last completion.
        let (mut from, to) = (from.since(begin).0, to.min(end).since(begin).0);
        while from < to {
            let index = from / step;
            let until = to.min((index + 1) * step);
            let part = (until - from) as f64 / step as f64;
            let sum = &mut sums[index as usize];
            sum.0 += part * used as f64 * 100.0 / replay.capacity.max(1) as f64;
            sum.1 += part * waiting as f64;
            from = until;
        }
    }
    let points = (0..).zip(sums);
    let point = |(index, (used, waiting))| Point { after_ms: Millis(index * step), used, waiting };
    points.map(point).collect()
}
