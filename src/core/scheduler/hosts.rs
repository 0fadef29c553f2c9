//! Ranks the workers for each job class (jobs with identical requirements) by the placement rule. Only workers that changed are
//! rescored.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap},
    sync::Arc,
};

use crate::{
    model::{GpuSet, Job, JobId, Layout},
    scheduler::{
        View,
        avoidance::restrictions,
        capacity::{Capacity, eligible_gpus},
        class::{ClassId, JobClass},
        feasibility::fits_idle,
        fleet::{Change, Cursor, Fleet, Slot},
        gang::{Parts, spread_alike_gpus},
        placement::{Score, Scorer},
    },
    state::State,
};

/// Number of job classes (sets of jobs with identical requirements) above which the cache is rebuilt to drop the unused ones.
const MAX_CLASSES: usize = 4096;

/// Caches a ranking of suitable workers for each job class. A job class is a set of jobs with identical requirements.
#[derive(Debug, Default)]
pub(super) struct ClassCache(BTreeMap<ClassId, Hosts>);

/// The candidate workers of one job class, ranked by placement score.
#[derive(Debug)]
pub(super) struct Hosts {
    pub class: Arc<JobClass>,
    /// For each worker, the GPUs that meet this job class's requirements, or `None` if the worker cannot run such jobs at all.
    eligible: Vec<Option<GpuSet>>,
    /// A heap of the workers that have enough free capacity for this job class, with the best placement score on top. Each entry
    /// holds the score, the worker's index, and the worker's version (a counter of its changes) when it was scored. When a worker
    /// changes, its old entry stays in the heap and is later skipped because of its outdated version.
    best: BinaryHeap<Reverse<(Score, Slot, u32)>>,
    /// For each worker, the value of its change counter when its placement score was last computed. The score is recomputed only if
    /// the counter has increased since.
    ranked: Vec<Option<u32>>,
    cursor: Option<Cursor>,
    /// Cached answer to whether a job of this class would fit on the idle cluster. It is stored with a version number of the
    /// workers' configuration, and recomputed when the configuration changes.
    feasible: Option<(u64, bool)>,
}

impl ClassCache {
    /// Returns the id of the job's class, which all jobs with identical requirements share. Adds the class if it is new.
    pub fn intern(&mut self, state: &State, id: JobId, job: &Job, view: &View) -> ClassId {
        let (spec, (avoided, gpus)) = (&*job.spec, restrictions(state, id, job, view.now));
        let user_matters = view.full_for.contains_key(&job.user) || state.owns_worker(&job.user);
        let user = user_matters.then(|| job.user.clone());
        let mut class_id = ClassId::new(state, spec, &avoided, &gpus);
        while self.0.get(&class_id).is_some_and(|hosts| {
            (&hosts.class.gpus, &hosts.class.user) != (&gpus, &user)
                || !hosts.class.matches(state, spec, &avoided)
        }) {
            class_id = class_id.next();
        }
        self.0.entry(class_id).or_insert_with(|| {
            Hosts::new(JobClass { avoided, gpus, user, ..JobClass::new(state, &job.user, spec) })
        });
        class_id
    }

    pub fn hosts_mut(&mut self, class_id: ClassId) -> &mut Hosts {
        self.0.get_mut(&class_id).expect("the job class is registered")
    }

    pub fn class(&self, class_id: ClassId) -> &Arc<JobClass> {
        &self.0[&class_id].class
    }

    /// Returns the cached ranking of workers for a job class, without updating it.
    pub fn hosts(&self, class_id: ClassId) -> &Hosts {
        &self.0[&class_id]
    }

    /// Invalidates all cached placement scores, so that every worker is rescored at the next refresh.
    pub fn invalidate_scores(&mut self) {
        self.0.values_mut().for_each(|hosts| hosts.cursor = None);
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether the cache should be rebuilt. `in_use` is its size after the last rebuild. A rebuild keeps the classes of all waiting
    /// jobs, so the cache must have doubled since; otherwise a queue with many classes would cause a rebuild in every round.
    pub fn is_full(&self, in_use: usize) -> bool {
        self.len() > MAX_CLASSES.max(2 * in_use)
    }
}

impl Hosts {
    fn new(class: JobClass) -> Self {
        Hosts {
            class: Arc::new(class),
            eligible: Vec::new(),
            best: BinaryHeap::new(),
            ranked: Vec::new(),
            cursor: None,
            feasible: None,
        }
    }

    /// Re-ranks the workers that have changed since the last refresh.
    pub fn refresh(&mut self, scorer: &Scorer, state: &State, fleet: &Fleet) {
        let is_loaded = self.cursor.is_some();
        let changes = fleet.changes(self.cursor.get_or_insert_default());
        self.eligible.resize(fleet.len(), None);
        self.ranked.resize(fleet.len(), None);
        match changes.filter(|_| is_loaded) {
            Some(changes) => {
                // Update eligibility first: a worker must not be ranked for a change that preceded its becoming unschedulable.
                let reconfigured = changes.iter().filter(|(_, change)| *change == Change::Config);
                reconfigured.for_each(|(slot, _)| self.update_eligibility(state, fleet, *slot));
                changes.iter().for_each(|(slot, _)| self.rank(scorer, fleet, *slot));
            }
            None => {
                self.best.clear();
                self.ranked.fill(None);
                (0..fleet.len()).for_each(|slot| self.update_eligibility(state, fleet, slot));
                (0..fleet.len()).for_each(|slot| self.rank(scorer, fleet, slot));
            }
        }
        if self.best.len() > 2 * fleet.len() + 64 {
            self.best.retain(|Reverse((_, slot, version))| fleet.node(*slot).version == *version);
        }
    }

    fn update_eligibility(&mut self, state: &State, fleet: &Fleet, slot: Slot) {
        let node = fleet.node(slot);
        let lacks_disk = fleet.view().lack_of_disk(node.capacity.id, self.class.user.as_ref());
        let is_open = node.schedulable && (lacks_disk.is_none() || self.class.is_cleanup());
        let worker = state.workers.get(&node.capacity.id).filter(|_| is_open);
        self.eligible[slot] = worker.and_then(|worker| eligible_gpus(&self.class, worker));
    }

    fn rank(&mut self, scorer: &Scorer, fleet: &Fleet, slot: Slot) {
        let (node, request) = (fleet.node(slot), &self.class.request);
        let Some(eligible) = self.eligible[slot] else { return };
        if self.ranked[slot] == Some(node.version) || !node.capacity.fits(request, eligible) {
            return;
        }
        let score = scorer.score(node, request, node.capacity.usable(request, eligible));
        self.ranked[slot] = Some(node.version);
        self.best.push(Reverse((score, slot, node.version)));
    }

    /// Offers each worker with enough free capacity, along with its suitable GPUs, to a callback, best worker first. Stops when
    /// the callback accepts one, and returns whether that happened.
    pub fn offer(&mut self, fleet: &Fleet, mut accept: impl FnMut(Slot, GpuSet) -> bool) -> bool {
        let mut rejected = Vec::new();
        let is_accepted = loop {
            let Some(&Reverse((_, slot, version))) = self.best.peek() else { break false };
            let is_current = fleet.node(slot).version == version;
            // Usually the first worker is accepted, which makes its entry stale, so skip popping and reinserting it.
            if is_current && accept(slot, self.eligible[slot].unwrap_or_default()) {
                break true;
            }
            rejected.extend(self.best.pop().filter(|_| is_current));
        };
        self.best.extend(rejected);
        is_accepted
    }

    /// Returns the worker's GPUs that meet this job class's requirements, or `None` if the worker cannot run such jobs at all.
    pub fn eligible(&self, slot: Slot) -> Option<GpuSet> {
        self.eligible.get(slot).copied().flatten()
    }

    /// Whether the job's per-node request would fit on the worker if the worker were idle.
    pub fn could_run_on(&self, fleet: &Fleet, slot: Slot) -> bool {
        let request = &self.class.request;
        self.eligible(slot).is_some_and(|gpus| fleet.capacity(slot).fits_idle(request, gpus))
    }

    /// Returns the schedulable workers that are large enough for the job's per-node request, ignoring their current load.
    pub fn feasible<'a>(&'a self, fleet: &'a Fleet) -> impl Iterator<Item = Slot> + 'a {
        (0..fleet.len()).filter(|slot| self.could_run_on(fleet, *slot))
    }

    /// Whether the schedulable workers could run a task with these requirements if they were idle.
    pub fn is_feasible(&mut self, state: &State, fleet: &Fleet) -> bool {
        if let Some((version, feasible)) = self.feasible
            && version == fleet.config_version
        {
            return feasible;
        }
        let host = |slot| self.eligible(slot).map(|gpus| (fleet.capacity(slot).clone(), gpus));
        let feasible = fits_idle(state, &self.class, (0..fleet.len()).filter_map(host));
        self.feasible = Some((fleet.config_version, feasible));
        feasible
    }

    /// Splits a `--nodes any` job, which may use any number of nodes, across workers. Returns the resources to take from each
    /// worker, or `None` if the job does not fit or did not ask for `--nodes any`.
    ///
    /// The `project` callback lets the caller plan ahead. It receives each worker's current capacity and returns the capacity to
    /// plan with, such as the capacity once all jobs have ended, or `None` to leave the worker out.
    pub fn spread(
        &self,
        state: &State,
        fleet: &Fleet,
        project: &dyn Fn(&Capacity) -> Option<Capacity>,
    ) -> Option<Parts> {
        let workers = (self.class.layout == Layout::Anywhere).then(|| fleet.schedulable())?;
        let hosts =
            workers.filter_map(|(slot, it)| Some((slot, project(it)?, self.eligible(slot)?)));
        spread_alike_gpus(state, &self.class.request, hosts.collect())
    }
}
