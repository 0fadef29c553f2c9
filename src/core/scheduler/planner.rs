//! The scheduler's entry point, and the caches that it keeps between rounds.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    model::{
        Collect as _, JobId, Pause, PlacementRule, Policy, Queue, QueueOrder, UserName, Work,
        WorkerId,
    },
    scheduler::{
        Plan, View,
        context::Context,
        fair_share::RecentUsage,
        feasibility::Pinned,
        fleet::{Change, Fleet},
        fragmentation::Forecast,
        gpu_choice::small_size,
        hosts::ClassCache,
        ledger::Ledger,
        placement::Scorer,
        reason::Reasons,
        round,
        runtime_estimator::RuntimeEstimator,
        subqueue::Subqueues,
        traversal::Waits,
    },
    state::{Bookmark, State, Touched},
};

/// Runs scheduling rounds. Caches waiting jobs and free capacity and updates them from the state's change log, so the cost of a
/// round depends on what changed, not on the cluster's size. Rebuilding those two caches does not change any decision.
#[derive(Debug, Default)]
pub struct Planner {
    bookmark: Option<Bookmark>,
    policy: Policy,
    subqueues: Subqueues,
    pub(super) fleet: Fleet,
    classes: ClassCache,
    /// Number of cached job classes after the last rebuild.
    classes_in_use: usize,
    /// Whether the cluster had a [small](small_size) GPU in the last round. The class of any job can then depend on the workers.
    had_small_gpus: bool,
    /// The users who own a worker. Their jobs have classes of their own.
    worker_owners: Vec<UserName>,
    /// What [`State::uses_layers`] returned when the classes were made.
    uses_layers: bool,
    /// The pauses that the classes of the waiting jobs reflect.
    pauses: BTreeSet<Pause>,
    /// Allocated resources per queue and user. Present only with fair sharing, quotas or guarantees.
    ledger: Option<Ledger>,
    /// Estimates of the jobs' remaining run times. Present only if the policy orders jobs by remaining GPU time.
    estimator: Option<RuntimeEstimator>,
    scorer: Scorer,
    /// The waiting jobs for which running attempts were preempted. Each round schedules them first, so that no other job takes the
    /// freed resources. A new leader starts with an empty set, and schedules these jobs in the normal order.
    preemptors: BTreeSet<JobId>,
}

/// Maximum number of placements in the simulated scheduling round that finds out why jobs are waiting. Jobs beyond this limit are
/// not examined, because they are far back in the queue anyway.
const EXPLAIN_BUDGET: usize = 10_000;

impl Planner {
    /// Runs one scheduling round, which makes at most `budget` placements.
    pub fn plan(&mut self, state: &State, view: &View, budget: usize) -> Plan {
        self.round(state, view, budget, true).0
    }

    /// Like [`Self::plan`], but tries the first job of every subqueue, even if an earlier job has shown that it cannot start.
    #[cfg(test)]
    pub(super) fn plan_without_skipping(
        &mut self,
        state: &State,
        view: &View,
        budget: usize,
    ) -> Plan {
        self.round(state, view, budget, false).0
    }

    /// Finds out why each job is waiting, by running a scheduling round and discarding its placements.
    pub fn reasons<'a>(&'a mut self, state: &'a State, view: &'a View) -> Reasons<'a> {
        let (plan, waits) = self.round(state, view, EXPLAIN_BUDGET, true);
        Reasons { state, view, subqueues: &self.subqueues, reserved: plan.reserved, waits }
    }

    /// Returns a planner with only what cannot be rebuilt from the state: the predictions made from earlier states, and the jobs
    /// that have preempted others. After [`Self::load`], it decides as this one does.
    pub(super) fn fork(&self) -> Planner {
        let forecast = self.scorer.forecast.as_ref().map(Forecast::fork);
        Planner {
            policy: self.policy,
            estimator: self.estimator.clone(),
            scorer: Scorer { placement: self.scorer.placement, forecast },
            preemptors: self.preemptors.clone(),
            ..Planner::default()
        }
    }

    /// Fills the empty caches of workers and waiting jobs.
    pub(super) fn load(&mut self, state: &State, view: &View) {
        self.bookmark = Some(state.bookmark());
        self.fleet.save_view(view);
        self.pauses = state.counters.streaks.pauses().into_set();
        self.had_small_gpus = small_size(state).is_some();
        self.worker_owners = state.worker_owners().cloned().collect();
        self.uses_layers = state.uses_layers();
        for id in state.workers.keys() {
            self.fleet.reload(state, view, *id, Change::Config);
        }
        if let Some(forecast) = &self.scorer.forecast {
            self.fleet.set_worker_types(|id| forecast.worker_type(state.workers.get(&id)?));
        }
        state.pending().for_each(|id| self.reload_job(state, view, id));
        self.classes_in_use = self.classes.len();
    }

    fn round(
        &mut self,
        state: &State,
        view: &View,
        budget: usize,
        skips_subqueues: bool,
    ) -> (Plan, Waits) {
        self.refresh(state, view);
        let limited = |queue: &Queue| queue.max_gpus.is_some() || queue.guaranteed_gpus > 0;
        let limited = state.queues.values().any(limited) || !state.rules().users.is_empty();
        if limited || self.policy.order == QueueOrder::Drf {
            self.ledger.get_or_insert_default().refresh(state, &self.fleet, &mut self.subqueues);
        } else {
            self.ledger = None;
        }
        self.update_forecast(state);
        let (waiting, next_change) =
            (self.subqueues.blocked().clone(), self.subqueues.next_change());
        let is_shared =
            self.policy.order == QueueOrder::FairShare && self.subqueues.has_several_owners();
        round::run(Context {
            state,
            view,
            budget,
            skips_subqueues,
            subqueues: &self.subqueues,
            fleet: &mut self.fleet,
            classes: &mut self.classes,
            ledger: self.ledger.as_mut(),
            recent_usage: is_shared.then(|| RecentUsage::new(state, view.now)),
            estimator: self.estimator.as_ref(),
            scorer: &self.scorer,
            preemptors: &mut self.preemptors,
            plan: Plan { waiting, next_change, ..Plan::default() },
            stopping: state.stopping().collect(),
            planned: BTreeMap::new(),
            placed: BTreeMap::new(),
            pinned: Pinned::default(),
        })
    }

    /// Rebuilds the `fragmentation` rule's forecast of future requests if it is outdated. All workers must then be rescored.
    fn update_forecast(&mut self, state: &State) {
        let forecast = &mut self.scorer.forecast;
        let is_stale = forecast.as_ref().is_none_or(|forecast| forecast.is_stale(state));
        if self.policy.placement == PlacementRule::Fragmentation && is_stale {
            let forecast = forecast.insert(Forecast::new(state, &self.fleet));
            self.fleet.set_worker_types(|id| forecast.worker_type(state.workers.get(&id)?));
            self.classes.invalidate_scores();
        }
    }

    /// Updates the caches with the state changes since the last round.
    fn refresh(&mut self, state: &State, view: &View) {
        let touched = self.bookmark.as_ref().and_then(|bookmark| state.touched_since(bookmark));
        let is_stale = self.estimator.as_ref().is_some_and(|estimator| estimator.is_stale(state));
        let is_valid = self.policy == state.policy()
            && self
                .fleet
                .view()
                .full_for
                .iter()
                .map(workers_of)
                .eq(view.full_for.iter().map(workers_of))
            && state.worker_owners().eq(&self.worker_owners)
            && state.uses_layers() == self.uses_layers
            && !is_stale
            && !self.classes.is_full(self.classes_in_use);
        let touched: Option<Vec<Touched>> = touched.filter(|_| is_valid).map(Iterator::collect);
        self.bookmark = Some(state.bookmark());
        let Some(mut touched) = touched else { return self.rebuild(state, view) };
        touched.sort_unstable();
        touched.dedup();
        self.fleet.refresh(state, view);
        let has_new_settings = touched.iter().any(|it| matches!(it, Touched::Worker(_)));
        for touched in touched {
            match touched {
                Touched::Worker(id) => self.fleet.reload(state, view, id, Change::Config),
                Touched::Room(id) => self.fleet.reload(state, view, id, Change::Capacity),
                Touched::Job(id) => self.reload_job(state, view, id),
            }
        }
        let mut depend_on_workers = Vec::from_iter(self.subqueues.refused_widely.iter().copied());
        if has_new_settings {
            depend_on_workers.extend(self.subqueues.unreconciled());
            depend_on_workers.extend(&self.subqueues.refused);
            let has_small_gpus = small_size(state).is_some();
            if std::mem::replace(&mut self.had_small_gpus, has_small_gpus) || has_small_gpus {
                depend_on_workers.extend(state.pending());
            }
        }
        depend_on_workers.extend(self.refresh_pauses(state));
        for id in depend_on_workers.into_iter().chain(self.subqueues.due(view.now)) {
            self.reload_job(state, view, id);
        }
    }

    /// Returns the waiting jobs whose pauses have changed.
    fn refresh_pauses(&mut self, state: &State) -> Vec<JobId> {
        let old = std::mem::replace(&mut self.pauses, state.counters.streaks.pauses().into_set());
        let changed = old.symmetric_difference(&self.pauses).map(|it| it.work).into_set();
        let has_changed = |id: &JobId| {
            state.jobs.get(id).is_some_and(|job| changed.contains(&Work::of(*id, job)))
        };
        if changed.is_empty() { Vec::new() } else { state.pending().filter(has_changed).collect() }
    }

    fn rebuild(&mut self, state: &State, view: &View) {
        *self = Planner {
            preemptors: std::mem::take(&mut self.preemptors),
            policy: state.policy(),
            scorer: Scorer { placement: state.policy().placement, forecast: None },
            ..Planner::default()
        };
        let by_service = matches!(self.policy.order, QueueOrder::Srsf | QueueOrder::Las);
        self.estimator = by_service.then(|| RuntimeEstimator::new(state));
        self.load(state, view);
    }

    fn reload_job(&mut self, state: &State, view: &View, id: JobId) {
        self.subqueues.reload(state, &mut self.classes, self.estimator.as_ref(), id, view);
    }
}

/// Leaves out the reasons of an entry of [`View::full_for`], which change with the free space.
fn workers_of<'a>(
    (user, workers): (&'a UserName, &'a BTreeMap<WorkerId, String>),
) -> (&'a UserName, Vec<&'a WorkerId>) {
    (user, workers.keys().collect())
}
