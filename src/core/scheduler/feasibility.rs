//! Decides whether a set of workers could run a task if they were idle. Waiting reasons and fast failover both use this check.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    model::{GpuSet, Job, JobId, Layout, Slice, Worker, WorkerId},
    scheduler::{
        View,
        avoidance::job_class,
        capacity::{Capacity, Resources, eligible_gpus},
        class::JobClass,
        gang::{Parts, select_gang, spread_gpus},
        quota::gpu_quotas,
        time_window::TimeWindow,
    },
    state::State,
};

/// The workers that can take over the tasks of unreachable workers now.
#[derive(Debug)]
pub struct Destinations<'a> {
    state: &'a State,
    view: View,
    answers: BTreeMap<JobId, bool>,
}

/// Finds the workers of a placement that no other registered worker could replace. Caches its answers for one round.
///
/// Conditions that pass, such as a drain, an outage or a reservation, do not count here, because the attempt may outlast them.
/// [`Destinations`] checks them when the attempt is to move.
#[derive(Default)]
pub(super) struct Pinned(BTreeMap<(JobId, WorkerId), bool>);

/// Whether `hosts`, each with its [`eligible_gpus`], could run a task of `class` if they were idle.
pub(super) fn fits_idle(
    state: &State,
    class: &JobClass,
    hosts: impl Iterator<Item = (Capacity, GpuSet)>,
) -> bool {
    let (request, nodes) = (&class.request, class.nodes());
    let (mut seen, mut parts) = (Vec::new(), Parts::new());
    for (slot, (capacity, gpus)) in hosts.enumerate() {
        let fits = capacity.fits_idle(request, gpus);
        if fits && nodes == 1 {
            return true;
        }
        parts.extend(fits.then(|| (slot, Resources::without_gpus(request))));
        seen.push((slot, capacity.idle(), gpus));
    }
    match nodes {
        1 => class.layout == Layout::Anywhere && spread_gpus(state, request, seen).is_some(),
        _ => select_gang(state, &|slot| seen[slot].1.id, parts, class).is_some(),
    }
}

impl<'a> Destinations<'a> {
    /// Only the workers in [`View::in_touch`] count.
    pub fn new(state: &'a State, view: View) -> Self {
        Destinations { state, view, answers: BTreeMap::new() }
    }

    /// Whether the scheduler would start a task of the job once the workers have room for it.
    pub fn can_run(&mut self, id: JobId) -> bool {
        let (state, view) = (self.state, &self.view);
        let can_run = |job: &Job| {
            let (class, window) =
                (job_class(state, id, job, view.now), TimeWindow { state, job, now: view.now });
            let host = |id: &WorkerId| {
                let has_room = view.lack_of_disk(*id, Some(&job.user)).is_none();
                let worker =
                    state.workers.get(id).filter(|it| has_room && view.accepts_tasks(*id, it))?;
                let gpus =
                    eligible_gpus(&class, worker).filter(|_| window.may_start(*id, view.now))?;
                Some((Capacity::new(state, view, *id)?, gpus))
            };
            let mut quotas = gpu_quotas(state, &job.spec.queue, &job.user).into_iter().flatten();
            quotas.all(|max| class.total_gpus() <= max)
                && fits_idle(state, &class, view.in_touch.iter().filter_map(host))
        };
        *self.answers.entry(id).or_insert_with(|| state.jobs.get(&id).is_some_and(can_run))
    }
}

impl Pinned {
    /// Returns [`Placement::pinned`](crate::model::Placement::pinned) for a task of `job`. Returns no workers if the attempt gets
    /// no run lease anyway.
    pub fn of(
        &mut self,
        state: &State,
        (id, job): (JobId, &Job),
        class: &JobClass,
        slices: &[Slice],
    ) -> BTreeSet<WorkerId> {
        if state.settings().failover.is_none() || job.spec.lost_after.is_some() {
            return BTreeSet::new();
        }
        let host = |(id, worker): (&WorkerId, &Worker)| {
            eligible_gpus(class, worker).map(|gpus| (Capacity::full(*id, worker), gpus))
        };
        let is_needed = |worker: WorkerId| {
            let others = state.workers.iter().filter(|(other, _)| **other != worker);
            !fits_idle(state, class, others.filter_map(host))
        };
        let workers = slices.iter().map(|slice| slice.worker);
        workers.filter(|it| *self.0.entry((id, *it)).or_insert_with(|| is_needed(*it))).collect()
    }
}
