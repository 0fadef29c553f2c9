//! The `fragmentation` placement rule: places each task where it wastes the least GPU capacity.
//!
//! Free GPU capacity is wasted when no job can use it, because its worker has no CPUs left or the remainder of a shared GPU is too
//! small. FGD ("Beware of Fragmentation", Weng et al., USENIX ATC 2023) measures the capacity that typical jobs cannot use *now*.
//! This rule estimates what will be wasted *eventually*: it simulates adding recent jobs to the worker until the worker is full,
//! and measures the GPU capacity left. Such a simulation is called a rollout (Bertsekas, Tsitsiklis and Wu, "Rollout Algorithms for
//! Combinatorial Optimization", 1997). It needs no configured weights for CPU, memory and GPU.
//!
//! Different workers get different jobs: for example, CPU-heavy jobs go to workers with many CPUs. Each simulation therefore uses
//! the jobs that were placed on workers with the same GPUs and labels.

use std::{
    collections::BTreeMap,
    sync::{Mutex, PoisonError},
};

use crate::{
    model::{Bytes, Gpu, GpuSet, Request, Worker},
    scheduler::{
        capacity::{Capacity, Resources, eligible_gpus},
        class::JobClass,
        fleet::{Fleet, WorkerType},
    },
    state::State,
};

/// Number of simulations (rollouts) behind each estimate of wasted GPU capacity. Each simulation fills a worker with a different
/// sample of jobs, so more of them give a less noisy estimate.
const ROLLOUTS: usize = 16;
/// Maximum number of sampled jobs that are tried when simulating how a worker fills up. It exceeds the number of jobs that a worker
/// can hold, because many of them do not fit once the worker is nearly full.
const ROLLOUT_LEN: usize = 40;
/// Controls how strongly the scheduler prefers fuller workers; a smaller number packs jobs more tightly. The GPU capacity that a
/// placement leaves free on a worker is divided by this number and added to the placement's cost.
///
/// Without that cost, noise in the estimates of wasted capacity would scatter jobs over empty workers, leaving none for multi-GPU
/// jobs.
const PACKING_DIVISOR: i64 = 16;
/// Maximum number of cached results of simulating how a worker fills up. A full cache is cleared.
const MAX_CACHED: usize = 1 << 17;

/// A prediction of the resources that future jobs will request, sampled from recent jobs. Each group of workers with the same
/// GPUs and labels has its own sample.
#[derive(Debug)]
pub(super) struct Forecast {
    types: BTreeMap<Attributes, WorkerType>,
    rollouts: Vec<Vec<Vec<Demand>>>,
    /// Number of jobs that had been submitted when this prediction of future jobs was made. Used to decide when it is outdated.
    built_at: u64,
    /// Cached simulation results: how much GPU capacity is still free after a worker has taken every predicted job that fits.
    /// Workers with the same GPUs, labels and free resources share an entry.
    cache: Mutex<BTreeMap<(WorkerType, FreeResources), i64>>,
}

/// A worker's GPUs and labels, which decide the jobs that it can run. Workers are grouped by these.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Attributes {
    gpus: Vec<(String, Bytes)>,
    labels: BTreeMap<String, String>,
}

/// One sampled job request, used to simulate how a worker fills up.
#[derive(Clone, Copy, Debug)]
struct Demand {
    cpus: u64,
    memory: u64,
    gpus: usize,
    /// The requested VRAM share on each GPU in bytes, or 0 if whole GPUs are requested.
    share: u64,
}

/// The amounts of CPU, memory and VRAM that are free on a worker. It omits worker and GPU ids, so that workers with the same
/// amounts share cached simulation results.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct FreeResources {
    cpus: u64,
    memory: u64,
    /// Free and total VRAM of each GPU that is not full, least free first.
    gpus: Vec<(u64, u64)>,
}

impl Forecast {
    /// Predicts future requests for each group of identical workers, from the attempts running there and from the most recent
    /// jobs.
    pub fn new(state: &State, fleet: &Fleet) -> Forecast {
        let mut types: BTreeMap<Attributes, WorkerType> = BTreeMap::new();
        let mut examples: Vec<&Worker> = Vec::new();
        let mut placed: Vec<Vec<(_, Demand)>> = Vec::new();
        for (slot, capacity) in fleet.schedulable() {
            let Some(worker) = state.workers.get(&capacity.id) else { continue };
            let worker_type = *types.entry(Attributes::new(worker)).or_insert(examples.len());
            if worker_type == examples.len() {
                examples.push(worker);
                placed.push(Vec::new());
            }
            let runs = fleet.allocations(state, slot).iter();
            placed[worker_type]
                .extend(runs.map(|held| (held.attempt, Demand::from_resources(&held.resources))));
        }
        let latest = state.jobs.iter().rev().map(|(_, job)| job);
        let latest: Vec<_> = latest.take(ROLLOUTS * ROLLOUT_LEN).collect();
        let rollouts = examples.iter().zip(placed).map(|(worker, mut placed)| {
            placed.sort_unstable_by_key(|(attempt, _)| *attempt);
            let old = placed.len().saturating_sub(ROLLOUTS * ROLLOUT_LEN);
            let placed = placed.into_iter().skip(old).map(|(_, demand)| demand);
            // If few attempts run on this worker type, add recent requests that are eligible for it.
            let suits = |class: &JobClass| {
                let gpus = eligible_gpus(class, worker);
                gpus.is_some_and(|gpus| gpus.len() >= class.request.gpus.count as usize)
            };
            let suitable = latest
                .iter()
                .rev()
                .map(|job| JobClass::new(state, &job.user, &job.spec))
                .filter(suits);
            split_rollouts(placed.chain(suitable.map(|class| Demand::new(&class.request))))
        });
        let rollouts = rollouts.collect();
        let built_at = state.counters.jobs_submitted;
        Forecast { types, rollouts, built_at, cache: Mutex::default() }
    }

    /// Returns the same prediction with an empty cache.
    pub fn fork(&self) -> Forecast {
        let (types, rollouts) = (self.types.clone(), self.rollouts.clone());
        Forecast { types, rollouts, built_at: self.built_at, cache: Mutex::default() }
    }

    /// Whether so many jobs have been submitted that the prediction of future jobs should be recomputed. That invalidates all
    /// placement scores, so it is done less often as the total number of jobs grows.
    pub fn is_stale(&self, state: &State) -> bool {
        let since = state.counters.jobs_submitted - self.built_at;
        since > (self.built_at / 2 + 16).min(2000)
    }

    pub fn worker_type(&self, worker: &Worker) -> Option<WorkerType> {
        self.types.get(&Attributes::new(worker)).copied()
    }

    /// Returns the cost of placing a task on a worker, in thousandths of a GPU; lower is better. The cost is the sum of:
    ///
    /// - the increase in GPU capacity that future jobs could not use, added up over several simulations of filling the worker;
    /// - a small penalty for the GPU capacity left free, which favours fuller workers.
    pub fn cost(&self, worker_type: WorkerType, capacity: &Capacity, resources: &Resources) -> i64 {
        let mut after = capacity.clone();
        after.allocate(resources);
        let after = FreeResources::new(&after);
        let free = after.free_gpu();
        self.waste(worker_type, after) + free / PACKING_DIVISOR
            - self.waste(worker_type, FreeResources::new(capacity))
    }

    /// Estimates how much of a worker's free GPU capacity future jobs will be unable to use. Simulates filling the worker with
    /// predicted jobs several times, and adds up what is left each time, in thousandths of a GPU.
    fn waste(&self, worker_type: WorkerType, free: FreeResources) -> i64 {
        if free.gpus.is_empty() {
            return 0;
        }
        let key = (worker_type, free);
        if let Some(cached) = self.cache().get(&key) {
            return *cached;
        }
        let after = |arrivals: &Vec<Demand>| {
            let mut free = key.1.clone();
            free.fill(arrivals);
            free.free_gpu()
        };
        let waste = self.rollouts[worker_type].iter().map(after).sum();
        let mut cache = self.cache();
        if cache.len() >= MAX_CACHED {
            cache.clear();
        }
        cache.insert(key, waste);
        waste
    }

    fn cache(&self) -> std::sync::MutexGuard<'_, BTreeMap<(WorkerType, FreeResources), i64>> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Splits a sample of job requests into one list for each simulation of filling a worker. The split is round-robin, so that every
/// list has both older and newer requests.
fn split_rollouts(requests: impl Iterator<Item = Demand>) -> Vec<Vec<Demand>> {
    let mut rollouts = vec![Vec::new(); ROLLOUTS];
    for (index, request) in requests.take(ROLLOUTS * ROLLOUT_LEN).enumerate() {
        rollouts[index % ROLLOUTS].push(request);
    }
    rollouts
}

impl Attributes {
    fn new(worker: &Worker) -> Attributes {
        let gpu = |gpu: &Gpu| (gpu.model.clone(), gpu.memory);
        Attributes { gpus: worker.gpus.iter().map(gpu).collect(), labels: worker.labels.clone() }
    }
}

impl Demand {
    fn new(request: &Request) -> Demand {
        Demand {
            cpus: request.cpus.0,
            memory: request.memory.0,
            gpus: request.gpus.count as usize,
            share: request.gpu_share().map_or(0, |share| share.0),
        }
    }

    fn from_resources(resources: &Resources) -> Demand {
        Demand {
            cpus: resources.cpus.0,
            memory: resources.memory.0,
            gpus: resources.gpus.len(),
            share: resources.share.map_or(0, |share| share.0),
        }
    }
}

impl FreeResources {
    fn new(capacity: &Capacity) -> FreeResources {
        let left = capacity.gpus.iter().filter(|gpu| gpu.free > Bytes(0));
        // An idle GPU's total is set to its free VRAM, so that driver and desktop overhead do not make it look partly allocated.
        let sizes =
            left.map(|gpu| (gpu.free.0, if gpu.is_idle() { gpu.free.0 } else { gpu.total.0 }));
        let mut gpus: Vec<(u64, u64)> = sizes.collect();
        gpus.sort_unstable();
        FreeResources { cpus: capacity.cpus.0, memory: capacity.memory.0, gpus }
    }

    /// Simulates filling a worker: allocates each request that fits, in order, until no GPU capacity is free.
    fn fill(&mut self, arrivals: &[Demand]) {
        for demand in arrivals {
            if self.try_allocate(demand)
                && demand.gpus > 0
                && self.gpus.iter().all(|(left, _)| *left == 0)
            {
                return;
            }
        }
    }

    /// Allocates a simulated request on the first GPUs that fit. Returns whether the allocation succeeded.
    fn try_allocate(&mut self, demand: &Demand) -> bool {
        if self.cpus < demand.cpus || self.memory < demand.memory {
            return false;
        }
        let need = |all: u64| if demand.share == 0 { all } else { demand.share };
        let fits = |(left, all): &(u64, u64)| *left >= need(*all);
        let chosen = (0..self.gpus.len()).filter(|index| fits(&self.gpus[*index]));
        let chosen: GpuSet = chosen.take(demand.gpus).collect();
        if chosen.len() < demand.gpus {
            return false;
        }
        self.cpus -= demand.cpus;
        self.memory -= demand.memory;
        for index in chosen.iter() {
            let (left, all) = &mut self.gpus[index];
            *left -= need(*all);
        }
        true
    }

    /// Returns the free GPU capacity in thousandths of a GPU.
    fn free_gpu(&self) -> i64 {
        let free = |(left, all): &(u64, u64)| u128::from(*left) * 1000 / u128::from((*all).max(1));
        self.gpus.iter().map(|gpu| free(gpu) as i64).sum()
    }
}
