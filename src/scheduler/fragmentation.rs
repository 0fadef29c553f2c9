//! Puts each request where it leaves the least GPU to waste.
//!
//! A free GPU is wasted when nothing that is asked for can use it: its worker has no CPU left, or the hole beside a shared GPU
//! is too small. FGD ("Beware of Fragmentation", Weng et al., USENIX ATC 2023) counts what is wasted *now*, over the typical
//! requests. This rule counts what will be wasted *in the end*: it plays the requests of late again on the worker until that is
//! full, and sees what GPU stays free. That is a rollout (Bertsekas, Tsitsiklis and Wu, "Rollout Algorithms for Combinatorial
//! Optimization", 1997). It gives CPU, memory and GPU the worth that they have on each worker, without weights.
//!
//! Not every worker gets the same requests: those that need much CPU go where there is plenty. So a worker is filled with what
//! workers of its kind were given, rather than with what the cluster was asked for.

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

/// Workers that are alike to requests, by the place of their kind in [`Forecast`].
pub(super) type Kind = usize;

/// A worker is filled in several futures, because which requests meet there is chance.
const FUTURES: usize = 16;
/// Enough requests to fill an empty worker, with a choice for the last holes.
const ARRIVALS: usize = 40;
/// Sixteen futures are few, and their luck would now and then open empty workers in numbers that later lack for requests of many
/// GPUs. So, of workers about as good, the fullest is taken. A smaller number packs more firmly.
const TIDINESS: i64 = 16;
/// So much is remembered of what was worked out already.
const MOST_KNOWN: usize = 1 << 17;

/// What the kinds of workers are to expect, from the requests of late.
#[derive(Debug)]
pub(super) struct Forecast {
    kinds: BTreeMap<Traits, Kind>,
    futures: Vec<Vec<Vec<Demand>>>,
    /// How many jobs had been submitted when it was drawn.
    drawn_at: u64,
    /// Many workers are in the same state.
    known: Mutex<BTreeMap<(Kind, Hold), i64>>,
}

/// What decides whether a request may go to a worker, whatever is free there.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Traits {
    gpus: Vec<(String, Bytes)>,
    labels: BTreeMap<String, String>,
}

/// What one request takes.
#[derive(Clone, Copy, Debug)]
struct Demand {
    cpus: u64,
    memory: u64,
    gpus: usize,
    /// Of each GPU; 0 takes them whole.
    share: u64,
}

/// What is free on a worker, without its names.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Hold {
    cpus: u64,
    memory: u64,
    /// What is left of each GPU with anything left, and all of it; the fullest first.
    gpus: Vec<(u64, u64)>,
}

impl Forecast {
    /// From the jobs that came last, and from what runs on each kind of worker.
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
            // While that is little, the requests that it might have been given make up for it.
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

    /// Every new one moves all scores, so they are drawn ever more seldom.
    pub fn is_old(&self, state: &State) -> bool {
        let since = state.counters.jobs_submitted - self.drawn_at;
        since > (self.drawn_at / 2 + 16).min(2000)
    }

    pub fn kind(&self, worker: &Worker) -> Option<Kind> {
        self.kinds.get(&Traits::of(worker)).copied()
    }

    /// What it costs to put `piece` there, in thousandths of a GPU over all futures.
    pub fn cost(&self, kind: Kind, room: &Room, piece: &Piece) -> i64 {
        let mut after = room.clone();
        after.take(piece);
        let after = Hold::of(&after);
        let free = after.free_gpu();
        self.waste(kind, after) + free / TIDINESS - self.waste(kind, Hold::of(room))
    }

    /// The GPU that stays free when the worker is full.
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

/// Like cards, so that each future has older and newer requests.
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

    /// Takes in every request that still fits, in turn, until no GPU is free.
    fn fill(&mut self, arrivals: &[Demand]) {
        for demand in arrivals {
            if self.give(demand) && demand.gpus > 0 && self.gpus.iter().all(|(left, _)| *left == 0)
            {
                return;
            }
        }
    }

    /// On the first GPUs that do; says whether it fitted.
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

    /// In thousandths of a GPU.
    fn free_gpu(&self) -> i64 {
        let free = |(left, all): &(u64, u64)| u128::from(*left) * 1000 / u128::from((*all).max(1));
        self.gpus.iter().map(|gpu| free(gpu) as i64).sum()
    }
}
