//! The `fragmentation` placement rule: puts each request where it strands the least GPU capacity.
//!
//! A free GPU is stranded when no request can use it: its worker has no CPUs left, or the rest of a shared GPU is too small. FGD
//! ("Beware of Fragmentation", Weng et al., USENIX ATC 2023) measures what is stranded *now*, over typical requests. This rule
//! estimates what is stranded *eventually*: it replays recent requests on the worker until the worker is full, and measures the
//! GPU capacity left. This is a rollout (Bertsekas, Tsitsiklis and Wu, "Rollout Algorithms for Combinatorial Optimization",
//! 1997). It values CPU, memory and GPU per worker, without configured weights.
//!
//! Workers receive different requests: CPU-heavy jobs go to workers with many CPUs. So a rollout uses the requests that were
//! placed on workers of the same type, rather than those of the whole cluster.

use std::{
    collections::BTreeMap,
    sync::{Mutex, PoisonError},
};

use crate::{
    model::{Bytes, Gpu, GpuSet, Request, Worker},
    scheduler::{
        class::Class,
        fleet::Fleet,
        room::{Piece, Room, suiting},
    },
    state::State,
};

/// Index in a [`Forecast`] of a group of workers that have the same GPUs and labels.
pub(super) type Kind = usize;

/// Number of rollouts per worker. Several are needed because the mix of requests on a worker is random.
const FUTURES: usize = 16;
/// Requests per rollout: enough to fill an empty worker, with spare candidates for the last gaps.
const ARRIVALS: usize = 40;
/// Biases placement towards the fullest of similarly scored workers; a smaller value packs more tightly. Without the bias, noise
/// in the few rollouts would use up empty workers that multi-GPU requests need later.
const TIDINESS: i64 = 16;
/// Maximum number of cached rollout results.
const MOST_KNOWN: usize = 1 << 17;

/// Expected future requests for each worker type, sampled from recent jobs.
#[derive(Debug)]
pub(super) struct Forecast {
    kinds: BTreeMap<Traits, Kind>,
    futures: Vec<Vec<Vec<Demand>>>,
    /// Number of jobs that had been submitted when the forecast was built.
    drawn_at: u64,
    /// Cached rollout results. Many workers have identical free resources.
    known: Mutex<BTreeMap<(Kind, Hold), i64>>,
}

/// The static worker attributes that decide which requests a worker is eligible for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Traits {
    gpus: Vec<(String, Bytes)>,
    labels: BTreeMap<String, String>,
}

/// The resources of one request in a rollout.
#[derive(Clone, Copy, Debug)]
struct Demand {
    cpus: u64,
    memory: u64,
    gpus: usize,
    /// VRAM bytes on each GPU, or 0 for whole GPUs.
    share: u64,
}

/// A worker's free resources without worker or GPU identities, used as a cache key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Hold {
    cpus: u64,
    memory: u64,
    /// Free and total VRAM of each GPU that is not full, least free first.
    gpus: Vec<(u64, u64)>,
}

impl Forecast {
    /// Builds a forecast from the attempts running on each worker type and from the most recent jobs.
    pub fn of(state: &State, fleet: &Fleet) -> Forecast {
        let mut kinds: BTreeMap<Traits, Kind> = BTreeMap::new();
        let mut members: Vec<&Worker> = Vec::new();
        let mut given: Vec<Vec<(_, Demand)>> = Vec::new();
        for (slot, room) in fleet.open() {
            let Some(worker) = state.workers.get(&room.id) else { continue };
            let kind = *kinds.entry(Traits::of(worker)).or_insert(members.len());
            if kind == members.len() {
                members.push(worker);
                given.push(Vec::new());
            }
            let runs = fleet.holdings(state, slot).iter();
            given[kind].extend(runs.map(|held| (held.attempt, Demand::of_piece(&held.piece))));
        }
        let latest = state.jobs.iter().rev().map(|(_, job)| job);
        let latest: Vec<_> = latest.take(FUTURES * ARRIVALS).collect();
        let futures = members.iter().zip(given).map(|(worker, mut given)| {
            given.sort_unstable_by_key(|(attempt, _)| *attempt);
            let old = given.len().saturating_sub(FUTURES * ARRIVALS);
            let given = given.into_iter().skip(old).map(|(_, demand)| demand);
            // If few attempts run on this worker type, add recent requests that are eligible for it.
            let suits = |class: &Class| {
                let gpus = suiting(class, worker);
                gpus.is_some_and(|gpus| gpus.len() >= class.request.gpus.count as usize)
            };
            let suitable = latest.iter().rev().map(|job| Class::of(&job.spec)).filter(suits);
            deal(given.chain(suitable.map(|class| Demand::of(&class.request))))
        });
        let futures = futures.collect();
        let drawn_at = state.counters.jobs_submitted;
        Forecast { kinds, futures, drawn_at, known: Mutex::default() }
    }

    /// Whether the forecast should be rebuilt. Rebuilding invalidates all scores, so the interval grows with the job count.
    pub fn is_old(&self, state: &State) -> bool {
        let since = state.counters.jobs_submitted - self.drawn_at;
        since > (self.drawn_at / 2 + 16).min(2000)
    }

    pub fn kind(&self, worker: &Worker) -> Option<Kind> {
        self.kinds.get(&Traits::of(worker)).copied()
    }

    /// Returns the GPU capacity that this placement strands, in thousandths of a GPU, summed over all rollouts.
    pub fn cost(&self, kind: Kind, room: &Room, piece: &Piece) -> i64 {
        let mut after = room.clone();
        after.take(piece);
        let after = Hold::of(&after);
        let free = after.free_gpu();
        self.waste(kind, after) + free / TIDINESS - self.waste(kind, Hold::of(room))
    }

    /// Returns the GPU capacity that is still free after filling the worker, summed over all rollouts.
    fn waste(&self, kind: Kind, hold: Hold) -> i64 {
        if hold.gpus.is_empty() {
            return 0;
        }
        let key = (kind, hold);
        if let Some(known) = self.known().get(&key) {
            return *known;
        }
        let after = |arrivals: &Vec<Demand>| {
            let mut hold = key.1.clone();
            hold.fill(arrivals);
            hold.free_gpu()
        };
        let waste = self.futures[kind].iter().map(after).sum();
        let mut known = self.known();
        if known.len() >= MOST_KNOWN {
            known.clear();
        }
        known.insert(key, waste);
        waste
    }

    fn known(&self) -> std::sync::MutexGuard<'_, BTreeMap<(Kind, Hold), i64>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Distributes requests round-robin, so that each rollout has both older and newer requests.
fn deal(requests: impl Iterator<Item = Demand>) -> Vec<Vec<Demand>> {
    let mut futures = vec![Vec::new(); FUTURES];
    for (place, request) in requests.take(FUTURES * ARRIVALS).enumerate() {
        futures[place % FUTURES].push(request);
    }
    futures
}

impl Traits {
    fn of(worker: &Worker) -> Traits {
        let gpu = |gpu: &Gpu| (gpu.model.clone(), gpu.memory);
        Traits { gpus: worker.gpus.iter().map(gpu).collect(), labels: worker.labels.clone() }
    }
}

impl Demand {
    fn of(request: &Request) -> Demand {
        Demand {
            cpus: request.cpus.0,
            memory: request.memory.0,
            gpus: request.gpus.count as usize,
            share: request.gpu_share().map_or(0, |share| share.0),
        }
    }

    fn of_piece(piece: &Piece) -> Demand {
        Demand {
            cpus: piece.cpus.0,
            memory: piece.memory.0,
            gpus: piece.gpus.len(),
            share: piece.share.map_or(0, |share| share.0),
        }
    }
}

impl Hold {
    fn of(room: &Room) -> Hold {
        let left = room.gpus.iter().filter(|gpu| gpu.left > Bytes(0));
        // A GPU counts as whole below if both numbers are equal, whatever the driver or a desktop uses.
        let sizes =
            left.map(|gpu| (gpu.left.0, if gpu.is_whole() { gpu.left.0 } else { gpu.all.0 }));
        let mut gpus: Vec<(u64, u64)> = sizes.collect();
        gpus.sort_unstable();
        Hold { cpus: room.cpus.0, memory: room.memory.0, gpus }
    }

    /// Allocates, in order, every request that fits, until no GPU capacity is free.
    fn fill(&mut self, arrivals: &[Demand]) {
        for demand in arrivals {
            if self.give(demand) && demand.gpus > 0 && self.gpus.iter().all(|(left, _)| *left == 0)
            {
                return;
            }
        }
    }

    /// Allocates `demand` on the first GPUs that fit. Returns whether the allocation succeeded.
    fn give(&mut self, demand: &Demand) -> bool {
        if self.cpus < demand.cpus || self.memory < demand.memory {
            return false;
        }
        let need = |all: u64| if demand.share == 0 { all } else { demand.share };
        let fits = |(left, all): &(u64, u64)| *left >= need(*all);
        let chosen = (0..self.gpus.len()).filter(|place| fits(&self.gpus[*place]));
        let chosen: GpuSet = chosen.take(demand.gpus).collect();
        if chosen.len() < demand.gpus {
            return false;
        }
        self.cpus -= demand.cpus;
        self.memory -= demand.memory;
        for place in chosen.iter() {
            let (left, all) = &mut self.gpus[place];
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
