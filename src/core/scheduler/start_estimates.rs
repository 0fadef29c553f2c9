//! Estimates when waiting tasks start, from a [`Simulation`] of the queue.
//!
//! A task without a time limit runs as long as its user's earlier jobs of the same name, or else forever. For the tasks that then
//! never start, a second simulation gives a lower bound: in it, every task without a time limit ends at once.

use std::collections::BTreeMap;

use super::{
    Planner, View,
    simulation::{Schedule, Simulation},
};
use crate::{
    model::{Job, JobId, Millis, StartBasis, TaskId, Timestamp, UserName, WorkerId},
    state::State,
};

/// Maximum number of unfinished jobs and placed tasks in a state that is copied. No log entry is applied during the copy.
pub(super) const MAX_UNFINISHED: usize = 50_000;

/// The inputs of the estimates, copied so that they can be computed without holding a lock.
#[derive(Debug)]
pub struct Scenario {
    /// A copy without indexes. `None` if the state exceeds [`MAX_UNFINISHED`].
    pub(super) state: Option<State>,
    pub(super) planner: Planner,
    pub(super) view: View,
    last_job: JobId,
}

/// The estimated starts of the tasks that were waiting at one moment.
#[derive(Debug)]
pub struct StartEstimates {
    tasks: BTreeMap<TaskId, Estimate>,
    /// The lower bound for all other tasks, if a limit was reached. Otherwise those never start without a change to the cluster.
    rest: Option<Estimate>,
    /// The newest job at that moment.
    last_job: JobId,
}

/// When a task starts. The better estimate is the smaller one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Estimate {
    At(Timestamp, StartBasis),
    NotBefore(Timestamp, Unknown),
}

/// Why only a lower bound of a start is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Unknown {
    /// The start depends on tasks that have neither a time limit nor earlier run times.
    NoTimeLimit,
    /// The simulation reached one of its limits first.
    CutOff,
    /// The state exceeds [`MAX_UNFINISHED`].
    TooManyJobs,
    /// The job is newer than the estimates.
    NewJob,
}

/// The total run time and the number of the successful tasks in memory, by user and job name.
#[derive(Default)]
struct RunTimes(BTreeMap<UserName, BTreeMap<String, (u64, u64)>>);

impl Scenario {
    pub fn new(planner: &Planner, state: &State, view: &View) -> Scenario {
        let unfinished = state.jobs.len() - state.finished_count() + state.tasks.len();
        Scenario {
            state: (unfinished <= MAX_UNFINISHED).then(|| state.copy_for_scheduling()),
            planner: planner.fork(),
            view: View { now: view.now.max(state.counters.now), ..view.clone() },
            last_job: JobId(state.counters.jobs_submitted),
        }
    }

    /// Returns the GPU tasks that each worker will probably start next: one for each GPU task that it has, and at least one.
    pub fn next_tasks(self, is_time_up: &dyn Fn() -> bool) -> BTreeMap<WorkerId, Vec<TaskId>> {
        let Scenario { state: Some(mut state), planner, view, .. } = self else {
            return BTreeMap::new();
        };
        state.rebuild();
        let (mut busy, mut longest) = (BTreeMap::<WorkerId, usize>::new(), Millis(0));
        for (_, _, attempt) in state.active_tasks() {
            longest = longest.max(view.now.since(attempt.placed_at));
            for part in
                attempt.parts.iter().filter(|it| it.is_allocated() && !it.slice.gpus.is_empty())
            {
                *busy.entry(part.slice.worker).or_default() += 1;
            }
        }
        let enough = 3 * state
            .workers
            .values()
            .map(|it| it.gpus.len())
            .sum::<usize>()
            .max(busy.values().sum());
        // Tasks without a time limit end in the order of their starts.
        let in_order = |_: &Job, start: Timestamp| Some(start + longest + Millis::from_hours(1));
        let schedule = Simulation::new(state, &planner, &view, &in_order)
            .run(&|it| it.gpu_starts.len() > enough || is_time_up());
        let mut next = BTreeMap::<WorkerId, Vec<TaskId>>::new();
        for (_, task, worker) in schedule.gpu_starts.into_iter().filter(|it| it.0 > view.now) {
            let tasks = next.entry(worker).or_default();
            tasks.extend((tasks.len() < *busy.get(&worker).unwrap_or(&1)).then_some(task));
        }
        next
    }

    /// Computes the estimates. Once `is_time_up` returns true, the remaining tasks get a lower bound.
    pub fn estimate(self, is_time_up: &dyn Fn() -> bool) -> StartEstimates {
        let Scenario { state, planner, view, last_job } = self;
        let Some(mut state) = state else {
            let rest = Some(Estimate::NotBefore(view.now, Unknown::TooManyJobs));
            return StartEstimates { tasks: BTreeMap::new(), rest, last_job };
        };
        state.rebuild();
        let run_times = RunTimes::new(&state);
        // The earlier run times say nothing about an attempt that has already run longer.
        let as_earlier = |job: &Job, start: Timestamp| {
            Some(start + run_times.mean(job)?).filter(|end| *end > view.now)
        };
        let Schedule { starts, assumed_from, has_unlimited, has_waiting, mut cut_off_at, .. } =
            Simulation::new(state.clone(), &planner, &view, &as_earlier).run(&|_| is_time_up());
        let estimate = |at: Timestamp| match assumed_from.is_some_and(|from| from <= at) {
            true => Estimate::At(at, StartBasis::EarlierRunTimes),
            false => Estimate::At(at, StartBasis::TimeLimits),
        };
        let mut tasks: BTreeMap<_, _> =
            starts.into_iter().map(|(task, at)| (task, estimate(at))).collect();
        if has_unlimited && has_waiting {
            let at_once = |_: &Job, start: Timestamp| Some(start);
            let soonest = Simulation::new(state, &planner, &view, &at_once).run(&|_| is_time_up());
            for (task, at) in soonest.starts {
                tasks.entry(task).or_insert(Estimate::NotBefore(at, Unknown::NoTimeLimit));
            }
            cut_off_at = soonest.cut_off_at;
        }
        let rest = cut_off_at.map(|at| Estimate::NotBefore(at, Unknown::CutOff));
        StartEstimates { tasks, rest, last_job }
    }
}

impl StartEstimates {
    /// Returns the index, start and basis of each task of a job that waits in `state` and has more than a lower bound.
    pub fn of_job<'a>(
        &'a self,
        state: &'a State,
        id: JobId,
    ) -> impl Iterator<Item = (u32, Timestamp, StartBasis)> + 'a {
        self.waiting(state, id).filter_map(|(index, estimate)| match estimate {
            Estimate::At(at, basis) => Some((index, at, basis)),
            Estimate::NotBefore(..) => None,
        })
    }

    /// Returns the estimate for the waiting task `index` of a job, or else for the next of its tasks to start.
    pub(super) fn next(&self, state: &State, id: JobId, index: Option<u32>) -> Option<Estimate> {
        if id > self.last_job {
            return Some(Estimate::NotBefore(Timestamp(0), Unknown::NewJob));
        }
        let tasks =
            self.waiting(state, id).filter(|(it, _)| index.is_none_or(|index| index == *it));
        tasks.map(|(_, estimate)| estimate).min().or(self.rest)
    }

    /// Returns the estimates of a job's tasks that still wait in `state`, which may be newer than the estimates.
    fn waiting<'a>(
        &'a self,
        state: &'a State,
        id: JobId,
    ) -> impl Iterator<Item = (u32, Estimate)> + 'a {
        let job = state.jobs.get(&id).filter(|job| job.hold.is_none());
        let waits = move |task: &TaskId| {
            job.is_some_and(|job| match state.tasks.get(task) {
                Some(row) => row.attempt().is_none_or(|attempt| attempt.prefetched),
                None => job.queued.contains(task.index),
            })
        };
        let all = TaskId { job: id, index: 0 }..=TaskId { job: id, index: u32::MAX };
        let tasks = self.tasks.range(all).filter(move |(task, _)| waits(task));
        tasks.map(|(task, estimate)| (task.index, *estimate))
    }
}

impl RunTimes {
    fn new(state: &State) -> RunTimes {
        let mut run_times = RunTimes::default();
        // A job records only the sum over all its finished tasks.
        let has_succeeded = |job: &&Job| job.served.0 > 0 && job.completed.len() == job.ended();
        for job in state.jobs.values().filter(has_succeeded) {
            let names = run_times.0.entry(job.user.clone()).or_default();
            let (total, tasks) = names.entry(job.spec.name.clone()).or_default();
            *total = total.saturating_add(job.served.0);
            *tasks += job.ended();
        }
        run_times
    }

    fn mean(&self, job: &Job) -> Option<Millis> {
        let (total, tasks) = self.0.get(&job.user)?.get(&job.spec.name)?;
        total.checked_div(*tasks).map(Millis)
    }
}
