//! Estimates the remaining run time of jobs from the run times of earlier jobs.

use std::{array, collections::BTreeMap};

use crate::{
    model::{Job, Millis, Timestamp, UserName},
    scheduler::order::size,
    state::State,
};

const LEVELS: usize = 48;
/// Number of job size classes, by powers of two: up to 1 GPU, up to 2, up to 4, and so on.
const SIZES: usize = 20;
const FIRST_LEVEL: Millis = Millis(600_000);
/// Weight of the heavy-tailed prior, as a number of jobs per run-time level.
const PRIOR: f64 = 6.0;
/// Fraction of the prior's jobs that finish in each level, which is half within two levels.
const ENDS: f64 = 0.3;
/// Weight, in jobs, of the cluster-wide statistics in the estimate for one size class.
const HEARSAY: f64 = 3.0;
/// Jobs of one user and size that are submitted at most this far apart count as one parameter sweep.
const SWEEP: Millis = Millis(10 * 60_000);
/// Weight, in jobs, of the size class's statistics in the estimate for one sweep.
const HEARSAY_OF_SWEEP: f64 = 4.0;

/// Predicts a job's remaining run time from the time that the job has already run.
///
/// Run time is divided into levels, two per doubling. They resemble the queues of Tiresias (NSDI 2019), but need no configured
/// thresholds.
#[derive(Clone, Debug)]
pub(super) struct Outlook {
    remaining: [[Millis; LEVELS]; SIZES],
    /// Remaining run time per level, for unfinished sweeps that have run-time samples.
    sweeps: Sweeps<[Millis; LEVELS]>,
    /// Total run time and number of earlier jobs, by user and job name.
    by_name: BTreeMap<(UserName, String), (Millis, u64)>,
    /// Number of tasks that had finished when the estimator was built.
    ended: u64,
}

/// Statistics of one run-time level: the jobs that finished in it, and the time that all jobs spent in it.
#[derive(Clone, Copy, Debug, Default)]
struct Level {
    ended: f64,
    spent: f64,
}

type Levels = [Level; LEVELS];

/// Sweeps by user and size class, in submission order.
type Sweeps<T> = BTreeMap<(UserName, usize), Vec<Sweep<T>>>;

/// A series of similar jobs submitted in quick succession, with their statistics.
#[derive(Clone, Debug)]
struct Sweep<T> {
    first: Timestamp,
    last: Timestamp,
    known: T,
}

/// Statistics of a sweep, collected while the estimator is built.
#[derive(Clone, Debug, Default)]
struct Heard {
    tasks: u64,
    /// Whether all jobs of the sweep have finished, so that no estimate is needed.
    is_over: bool,
    levels: Option<Box<Levels>>,
}

impl Outlook {
    /// Builds the estimator from the running and recently finished jobs in memory.
    pub fn of(state: &State) -> Outlook {
        let mut all = imagined();
        let mut by_size = [[Level::default(); LEVELS]; SIZES];
        let mut by_name: BTreeMap<(UserName, String), (Millis, u64)> = BTreeMap::new();
        let mut sweeps = sweeps(state);
        for job in state.jobs.values() {
            let tasks = job.ended();
            let Some(lasted) = job.served.0.checked_div(tasks).filter(|lasted| *lasted > 0) else {
                continue;
            };
            for levels in [&mut all, &mut by_size[size_class(job)]] {
                learn(levels, Millis(lasted), job.is_finished());
            }
            if let Some(levels) = heard(&mut sweeps, job) {
                learn(levels, Millis(lasted), true);
            }
            let name = (job.user.clone(), job.spec.name.clone());
            let known = by_name.entry(name).or_default();
            *known = (Millis(known.0.0 + lasted), known.1 + 1);
        }
        // Include unfinished tasks; otherwise the longest jobs would not count until they end.
        for (id, task) in state.tasks.iter() {
            let Some(job) = state.jobs.get(&id.job) else { continue };
            let started_at = task.attempt().and_then(|attempt| attempt.started_at);
            let ran = started_at.map_or(Millis(0), |at| state.counters.now.since(at));
            for levels in [&mut all, &mut by_size[size_class(job)]] {
                learn(levels, Millis(task.served.0 + ran.0), false);
            }
            if let Some(levels) = heard(&mut sweeps, job) {
                learn(levels, Millis(task.served.0 + ran.0), false);
            }
        }
        let of_size =
            |size: usize| array::from_fn(|level| expected(&by_size[size], &all, HEARSAY, level));
        let sweeps = sweeps.into_iter().map(|((user, size), sweeps)| {
            let mut like = [Level::default(); LEVELS];
            blend(&by_size[size], &all, HEARSAY, 0).zip(&mut like).for_each(|(it, to)| *to = it);
            let known = sweeps.into_iter().filter_map(|Sweep { first, last, known }| {
                let own = known.levels?;
                let of_level = |level| expected(&own, &like, HEARSAY_OF_SWEEP, level);
                Some(Sweep { first, last, known: array::from_fn(of_level) })
            });
            ((user, size), known.collect())
        });
        let (remaining, sweeps) = (array::from_fn(of_size), sweeps.collect());
        Outlook { remaining, sweeps, by_name, ended: ended(state) }
    }

    /// Whether the estimator should be rebuilt. Rebuilding changes all ranks, so this waits until 5% more tasks have finished.
    pub fn is_old(&self, state: &State) -> bool {
        ended(state) > self.ended + self.ended / 20
    }

    /// Estimates the remaining run time from the job's time limit, or else from the user's earlier jobs with the same name.
    pub fn by_estimate(&self, job: &Job, attained: Millis) -> Millis {
        let name = (job.user.clone(), job.spec.name.clone());
        let known = self.by_name.get(&name).map(|(sum, count)| Millis(sum.0 / count));
        match job.spec.time_limit.or(known) {
            Some(estimate) if estimate > attained => Millis(estimate.0 - attained.0),
            // The job has outlived its estimate, so assume that the error grows with the run time.
            Some(_) => Millis(attained.0 / 2),
            None => self.by_attained(job, attained),
        }
    }

    /// Estimates the remaining run time from other jobs only, mainly those of the same sweep. Ignores the time limit and name.
    pub fn by_attained(&self, job: &Job, attained: Millis) -> Millis {
        let (size, level) = (size_class(job), level_of(attained));
        let sweeps = self.sweeps.get(&(job.user.clone(), size));
        let sweep = sweeps.and_then(|sweeps| Some(&sweeps[of_time(sweeps, job.submitted_at)?]));
        sweep.map_or(&self.remaining[size], |sweep| &sweep.known)[level]
    }
}

/// Groups all jobs in memory into sweeps without run-time samples.
fn sweeps(state: &State) -> Sweeps<Heard> {
    let mut sweeps: Sweeps<Heard> = BTreeMap::new();
    for job in state.jobs.values() {
        let own = sweeps.entry((job.user.clone(), size_class(job))).or_default();
        let at = job.submitted_at;
        if own.last().is_none_or(|sweep| at > sweep.last + SWEEP) {
            let known = Heard { is_over: true, ..Heard::default() };
            own.push(Sweep { first: at, last: at, known });
        }
        let Some(sweep) = own.last_mut() else { continue };
        sweep.last = at;
        sweep.known.tasks += job.spec.tasks();
        sweep.known.is_over &= job.is_finished();
    }
    sweeps
}

/// Returns the statistics of the job's sweep, unless the sweep is finished or has only one task.
fn heard<'a>(sweeps: &'a mut Sweeps<Heard>, job: &Job) -> Option<&'a mut Levels> {
    let sweeps = sweeps.get_mut(&(job.user.clone(), size_class(job)))?;
    let place = of_time(sweeps, job.submitted_at)?;
    let heard = &mut sweeps[place].known;
    (heard.tasks > 1 && !heard.is_over)
        .then(|| &mut **heard.levels.get_or_insert_with(|| Box::new([Level::default(); LEVELS])))
}

/// Returns the index of the sweep that contains a job submitted at `time`.
fn of_time<T>(sweeps: &[Sweep<T>], time: Timestamp) -> Option<usize> {
    let place = sweeps.partition_point(|sweep| sweep.first <= time).checked_sub(1)?;
    (time <= sweeps[place].last + SWEEP).then_some(place)
}

fn ended(state: &State) -> u64 {
    state.counters.tasks_completed + state.counters.tasks_failed + state.counters.tasks_cancelled
}

/// Returns the prior, in which half of the jobs that enter a level finish within two levels. Expected remaining time then grows
/// with run time, so the order is least attained service first until there are samples.
fn imagined() -> Levels {
    let length = |level| (end_of(level).0 - start_of(level).0) as f64;
    let spent = |level| PRIOR * (1.0 - ENDS / 2.0) * length(level);
    array::from_fn(|level| Level { ended: PRIOR * ENDS, spent: spent(level) })
}

/// Records a job that has run for `run_time`, and whether the job has finished.
fn learn(levels: &mut Levels, lasted: Millis, ended: bool) {
    for (level, record) in levels.iter_mut().enumerate() {
        record.spent += lasted.min(end_of(level)).0.saturating_sub(start_of(level).0) as f64;
    }
    levels[level_of(lasted)].ended += f64::from(u8::from(ended));
}

/// Returns the statistics `own` from `level` on, mixed with `others` scaled to `weight` jobs.
fn blend(own: &Levels, others: &Levels, hearsay: f64, level: usize) -> impl Iterator<Item = Level> {
    let ended: f64 = others[level..].iter().map(|it| it.ended).sum();
    let part = hearsay / ended;
    own[level..].iter().zip(&others[level..]).map(move |(own, other)| Level {
        ended: own.ended + part * other.ended,
        spent: own.spent + part * other.spent,
    })
}

/// Returns the inverse Gittins index: the time spent per finished job, up to the level that minimizes this ratio.
fn expected(own: &Levels, others: &Levels, hearsay: f64, level: usize) -> Millis {
    let mut sum = Level::default();
    let mut least = f64::INFINITY;
    for next in blend(own, others, hearsay, level) {
        sum.ended += next.ended;
        sum.spent += next.spent;
        least = least.min(sum.spent / sum.ended);
    }
    Millis(least as u64)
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

fn size_class(job: &Job) -> usize {
    let gpus = size(&job.spec).div_ceil(1000).max(1);
    (gpus.next_power_of_two().ilog2() as usize).min(SIZES - 1)
}
