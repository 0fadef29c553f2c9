//! Estimates the remaining run time of jobs from the run times of earlier jobs.

use std::{array, collections::BTreeMap};

use crate::{
    model::{Collect as _, Job, JobSpec, Millis, Timestamp, UserName},
    state::State,
};

const LEVELS: usize = 48;
/// Number of job size classes, by powers of two: up to 1 GPU, up to 2, up to 4, and so on.
const SIZES: usize = 20;
const FIRST_LEVEL: Millis = Millis(600_000);
/// How much the built-in default run times count against observed ones, as a number of jobs. Each bucket of the run-time histogram
/// starts with this many imaginary jobs. They provide estimates before any real job has run, and real jobs soon outweigh them.
const PRIOR_JOBS: f64 = 6.0;
/// In the default run-time distribution, the probability that a job which reaches a histogram bucket finishes within it. Two
/// buckets span a doubling of the run time, so about half of all jobs finish before their run time has doubled.
const PRIOR_END_RATE: f64 = 0.3;
/// How much the run times of all jobs count when estimating the run time of jobs with a given GPU count. They count as this many
/// finished jobs, so they matter only while few jobs with that GPU count have finished.
const GLOBAL_WEIGHT: f64 = 3.0;
/// Jobs of one user and size that are submitted at most this far apart count as one parameter sweep.
const SWEEP_GAP: Millis = Millis(10 * 60_000);
/// How much the run times of all jobs with a similar GPU count affect the estimate for one parameter sweep. They count as this many
/// finished jobs, so they matter only while few of the sweep's own jobs have finished.
const SIZE_WEIGHT: f64 = 4.0;

/// Predicts a job's remaining run time from how long it has already run, using histograms of past run times.
///
/// The histogram buckets, called levels in the code, grow exponentially, with two for each doubling of the run time. The approach
/// resembles that of the Tiresias scheduler (NSDI 2019), but has no thresholds to configure.
#[derive(Clone, Debug)]
pub(super) struct RuntimeEstimator {
    remaining: [[Millis; LEVELS]; SIZES],
    /// One lookup table for each unfinished parameter sweep with observed run times. It maps how long a job has run to its
    /// expected remaining time.
    sweeps: Sweeps<[Millis; LEVELS]>,
    /// Total run time and number of earlier jobs, by user and job name.
    by_name: ByName,
    /// Number of tasks that had finished when the estimator was built.
    ended: u64,
}

/// One bucket of the run-time histogram: how many jobs finished within this range of run times, and the total time that jobs
/// spent in it.
#[derive(Clone, Copy, Debug, Default)]
struct Level {
    ended: f64,
    spent: f64,
}

type ByName = BTreeMap<UserName, BTreeMap<String, (Millis, u64)>>;

type Levels = [Level; LEVELS];

/// Parameter sweeps (bursts of similar jobs), grouped by user and job size, in submission order.
type Sweeps<T> = BTreeMap<(UserName, usize), Vec<Sweep<T>>>;

/// A parameter sweep, inferred from similar jobs that one user submitted in quick succession, with its run-time statistics.
#[derive(Clone, Debug)]
struct Sweep<T> {
    first: Timestamp,
    last: Timestamp,
    stats: T,
}

/// Run-time statistics of one parameter sweep, collected while the estimator is built.
#[derive(Clone, Debug, Default)]
struct SweepStats {
    tasks: u64,
    /// Whether all jobs of the parameter sweep have finished, so that no estimate is needed.
    is_finished: bool,
    levels: Option<Box<Levels>>,
}

impl RuntimeEstimator {
    /// Builds the estimator from the running and recently finished jobs in memory.
    pub fn new(state: &State) -> RuntimeEstimator {
        let mut all = prior();
        let mut by_size = [[Level::default(); LEVELS]; SIZES];
        let mut by_name = ByName::new();
        let mut sweeps = sweeps(state);
        for job in state.jobs.values() {
            let tasks = job.ended();
            let Some(run_time) = job.served.0.checked_div(tasks).filter(|run_time| *run_time > 0)
            else {
                continue;
            };
            for levels in [&mut all, &mut by_size[size_class(job)]] {
                add_sample(levels, Millis(run_time), job.is_finished());
            }
            if let Some(levels) = sweep_levels(&mut sweeps, job) {
                add_sample(levels, Millis(run_time), true);
            }
            let names = by_name.entry(job.user.clone()).or_default();
            let stats = names.entry(job.spec.name.clone()).or_default();
            *stats = (Millis(stats.0.0 + run_time), stats.1 + 1);
        }
        // Include unfinished tasks; otherwise the longest jobs would not count until they end.
        for (id, task) in state.tasks.iter() {
            let Some(job) = state.jobs.get(&id.job) else { continue };
            let started_at = task.attempt().and_then(|attempt| attempt.started_at);
            let ran = started_at.map_or(Millis(0), |at| state.counters.now.since(at));
            for levels in [&mut all, &mut by_size[size_class(job)]] {
                add_sample(levels, Millis(task.served.0 + ran.0), false);
            }
            if let Some(levels) = sweep_levels(&mut sweeps, job) {
                add_sample(levels, Millis(task.served.0 + ran.0), false);
            }
        }
        let for_size = |size: usize| {
            array::from_fn(|level| expected(&by_size[size], &all, GLOBAL_WEIGHT, level))
        };
        let sweeps = sweeps.into_iter().map(|((user, size), sweeps)| {
            let mut baseline = [Level::default(); LEVELS];
            blend(&by_size[size], &all, GLOBAL_WEIGHT, 0)
                .zip(&mut baseline)
                .for_each(|(it, to)| *to = it);
            let stats = sweeps.into_iter().filter_map(|Sweep { first, last, stats }| {
                let own = stats.levels?;
                let for_level = |level| expected(&own, &baseline, SIZE_WEIGHT, level);
                Some(Sweep { first, last, stats: array::from_fn(for_level) })
            });
            ((user, size), stats.collect())
        });
        let (remaining, sweeps) = (array::from_fn(for_size), sweeps.into_map());
        RuntimeEstimator { remaining, sweeps, by_name, ended: ended(state) }
    }

    /// Whether the run-time estimates should be rebuilt. A rebuild re-sorts all waiting jobs, so it happens only after 5% more
    /// tasks have finished.
    pub fn is_stale(&self, state: &State) -> bool {
        ended(state) > self.ended + self.ended / 20
    }

    /// Estimates the remaining run time from the job's time limit, or else from the user's earlier jobs with the same name.
    pub fn by_estimate(&self, job: &Job, attained: Millis) -> Millis {
        let mean = || {
            let (sum, count) = self.by_name.get(&job.user)?.get(&job.spec.name)?;
            Some(Millis(sum.0 / count))
        };
        match job.spec.time_limit.or_else(mean) {
            Some(estimate) if estimate > attained => Millis(estimate.0 - attained.0),
            // The job has outlived its estimate, so assume that the error grows with the run time.
            Some(_) => Millis(attained.0 / 2),
            None => self.by_attained(job, attained),
        }
    }

    /// Estimates a job's remaining run time from how long it has run and how long other jobs took, mainly those of the same
    /// parameter sweep. Ignores the job's time limit and name.
    pub fn by_attained(&self, job: &Job, attained: Millis) -> Millis {
        let (size, level) = (size_class(job), level_of(attained));
        let sweeps = self.sweeps.get(&(job.user.clone(), size));
        let sweep = sweeps.and_then(|sweeps| Some(&sweeps[find_sweep(sweeps, job.submitted_at)?]));
        sweep.map_or(&self.remaining[size], |sweep| &sweep.stats)[level]
    }
}

/// Groups all jobs in memory into parameter sweeps by user, size and submission time. The caller adds the run-time statistics.
fn sweeps(state: &State) -> Sweeps<SweepStats> {
    let mut sweeps: Sweeps<SweepStats> = BTreeMap::new();
    for job in state.jobs.values() {
        let own = sweeps.entry((job.user.clone(), size_class(job))).or_default();
        let at = job.submitted_at;
        if own.last().is_none_or(|sweep| at > sweep.last + SWEEP_GAP) {
            let stats = SweepStats { is_finished: true, ..SweepStats::default() };
            own.push(Sweep { first: at, last: at, stats });
        }
        let Some(sweep) = own.last_mut() else { continue };
        sweep.last = at;
        sweep.stats.tasks += job.spec.tasks();
        sweep.stats.is_finished &= job.is_finished();
    }
    sweeps
}

/// Returns the run-time histogram of the job's parameter sweep, so that the caller can add a sample. Returns `None` if the sweep
/// needs no estimate of its own, because it has finished or has only one task.
fn sweep_levels<'a>(sweeps: &'a mut Sweeps<SweepStats>, job: &Job) -> Option<&'a mut Levels> {
    let sweeps = sweeps.get_mut(&(job.user.clone(), size_class(job)))?;
    let index = find_sweep(sweeps, job.submitted_at)?;
    let stats = &mut sweeps[index].stats;
    (stats.tasks > 1 && !stats.is_finished)
        .then(|| &mut **stats.levels.get_or_insert_with(|| Box::new([Level::default(); LEVELS])))
}

/// Returns the index of the parameter sweep that contains a job submitted at `time`.
fn find_sweep<T>(sweeps: &[Sweep<T>], time: Timestamp) -> Option<usize> {
    let index = sweeps.partition_point(|sweep| sweep.first <= time).checked_sub(1)?;
    (time <= sweeps[index].last + SWEEP_GAP).then_some(index)
}

fn ended(state: &State) -> u64 {
    state.counters.tasks_completed + state.counters.tasks_failed + state.counters.tasks_cancelled
}

/// Returns the run-time histogram to use before any real job has run.
///
/// It assumes that half of the jobs that have run for some time go on to run at least twice as long. The expected remaining time
/// thus grows with the time already run, and jobs that have run the least are scheduled first.
fn prior() -> Levels {
    let length = |level| (end_of(level).0 - start_of(level).0) as f64;
    let spent = |level| PRIOR_JOBS * (1.0 - PRIOR_END_RATE / 2.0) * length(level);
    array::from_fn(|level| Level { ended: PRIOR_JOBS * PRIOR_END_RATE, spent: spent(level) })
}

/// Records a job that has run for `run_time`, and whether the job has finished.
fn add_sample(levels: &mut Levels, run_time: Millis, ended: bool) {
    let last = level_of(run_time);
    for (level, record) in levels[..=last].iter_mut().enumerate() {
        record.spent += run_time.min(end_of(level)).0.saturating_sub(start_of(level).0) as f64;
    }
    levels[last].ended += f64::from(u8::from(ended));
}

/// Combines two run-time histograms by adding them bucket by bucket, starting at the bucket with index `level`. `own` describes the
/// jobs most similar to the one being estimated. `others` describes a wider set of jobs, and is first scaled to a total of `weight`
/// finished jobs, so that it matters only while `own` has few samples.
fn blend(own: &Levels, others: &Levels, weight: f64, level: usize) -> impl Iterator<Item = Level> {
    let ended: f64 = others[level..].iter().map(|it| it.ended).sum();
    let part = weight / ended;
    own[level..].iter().zip(&others[level..]).map(move |(own, other)| Level {
        ended: own.ended + part * other.ended,
        spent: own.spent + part * other.spent,
    })
}

/// Estimates a job's remaining run time. `level` is the index of the histogram bucket that contains its run time so far.
///
/// The estimate uses the run-time histogram of the most similar jobs (`own`). The histogram of a wider set of jobs (`others`) is
/// added to it, scaled to a total of `weight` finished jobs.
///
/// For each later bucket, it divides the time that jobs spent between `level` and the end of that bucket by the number of jobs that
/// finished in that range. The smallest quotient is the estimate (the inverse of the Gittins index).
fn expected(own: &Levels, others: &Levels, weight: f64, level: usize) -> Millis {
    let mut sum = Level::default();
    let mut min = f64::INFINITY;
    for next in blend(own, others, weight, level) {
        sum.ended += next.ended;
        sum.spent += next.spent;
        min = min.min(sum.spent / sum.ended);
    }
    Millis(min as u64)
}

fn level_of(attained: Millis) -> usize {
    let Some(doublings) = (attained.0 / FIRST_LEVEL.0).checked_ilog2() else { return 0 };
    let begun = 2 * doublings as usize + 1;
    (begun + usize::from(attained >= end_of(begun))).min(LEVELS - 1)
}

fn start_of(level: usize) -> Millis {
    if level == 0 { Millis(0) } else { end_of(level - 1) }
}

fn end_of(level: usize) -> Millis {
    let doubled = FIRST_LEVEL.0 << (level / 2);
    Millis(if level.is_multiple_of(2) { doubled } else { doubled / 2 * 3 })
}

/// Returns the size of a task in thousandths of a GPU. For a CPU-only job, eight cores count as one GPU, because taking a
/// machine's cores can leave its GPUs unusable.
pub(super) fn size(spec: &JobSpec) -> u64 {
    let per_node = match spec.request.gpus.count {
        0 => spec.request.cpus.0 / 8,
        gpus => u64::from(gpus) * 1000,
    };
    (per_node * u64::from(spec.nodes())).max(1)
}

fn size_class(job: &Job) -> usize {
    let gpus = size(&job.spec).div_ceil(1000).max(1);
    (gpus.next_power_of_two().ilog2() as usize).min(SIZES - 1)
}
