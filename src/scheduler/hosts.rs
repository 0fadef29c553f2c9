//! Ranks the candidate workers of each job class by the placement rule. Only workers that changed are rescored.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap},
    sync::Arc,
};

use crate::{
    model::{GpuSet, JobSpec, Layout},
    scheduler::{
        class::{Class, ClassMark},
        fleet::{Changed, Fleet, Read, Slot},
        gang::{anywhere, together},
        room::{Piece, Room, suiting},
        rule::{Chooser, Score},
    },
    state::State,
};

/// Maximum number of cached job classes. Above this, the cache is cleared and rebuilt on demand.
const MOST_CLASSES: usize = 4096;

/// Cache of the candidate workers of every job class seen so far.
#[derive(Debug, Default)]
pub(super) struct Classes(BTreeMap<ClassMark, Hosts>);

/// The candidate workers of one job class, ranked by placement score.
#[derive(Debug)]
pub(super) struct Hosts {
    pub class: Arc<Class>,
    /// The GPUs that match the class on each worker, or `None` if the worker is not eligible.
    suiting: Vec<Option<GpuSet>>,
    /// Workers with enough free capacity, best first. An entry is stale if its version differs from the worker's.
    best: BinaryHeap<Reverse<(Score, Slot, u32)>>,
    /// For each worker, the version in its latest heap entry.
    entered: Vec<Option<u32>>,
    read: Option<Read>,
    /// Cached result of `is_feasible`, with the fleet's configuration version for which it holds.
    feasible: Option<(u64, bool)>,
}

impl Classes {
    /// Returns the id of the job's class, adding the class if it is new.
    pub fn enter(&mut self, spec: &JobSpec) -> ClassMark {
        let mut mark = ClassMark::of(spec);
        while self.0.get(&mark).is_some_and(|hosts| !hosts.class.is_of(spec)) {
            mark = mark.next();
        }
        self.0.entry(mark).or_insert_with(|| Hosts::new(Class::of(spec)));
        mark
    }

    /// Applies the fleet's changes to the candidates of a class, and returns them.
    pub fn look(
        &mut self,
        mark: ClassMark,
        chooser: &Chooser,
        state: &State,
        fleet: &Fleet,
    ) -> &mut Hosts {
        let hosts = self.0.get_mut(&mark).expect("the job class is registered");
        hosts.look(chooser, state, fleet);
        hosts
    }

    pub fn class(&self, mark: ClassMark) -> &Arc<Class> {
        &self.0[&mark].class
    }

    /// Returns the candidate workers of a class as of their last refresh.
    pub fn hosts(&self, mark: ClassMark) -> &Hosts {
        &self.0[&mark]
    }

    /// Makes the next refresh of each class rescore all workers.
    pub fn score_anew(&mut self) {
        self.0.values_mut().for_each(|hosts| hosts.read = None);
    }

    pub fn are_too_many(&self) -> bool {
        self.0.len() > MOST_CLASSES
    }
}

impl Hosts {
    fn new(class: Class) -> Self {
        Hosts {
            class: Arc::new(class),
            suiting: Vec::new(),
            best: BinaryHeap::new(),
            entered: Vec::new(),
            read: None,
            feasible: None,
        }
    }

    fn look(&mut self, chooser: &Chooser, state: &State, fleet: &Fleet) {
        let known = self.read.is_some();
        let changes = fleet.changes(self.read.get_or_insert_default());
        self.suiting.resize(fleet.len(), None);
        self.entered.resize(fleet.len(), None);
        match changes.filter(|_| known) {
            Some(changes) => {
                // Update eligibility first: a worker must not be ranked for a change that preceded its becoming unschedulable.
                let kinds = changes.iter().filter(|(_, what)| *what == Changed::Kind);
                kinds.for_each(|(slot, _)| self.suit(state, fleet, *slot));
                changes.iter().for_each(|(slot, _)| self.enter(chooser, fleet, *slot));
            }
            None => {
                self.best.clear();
                self.entered.fill(None);
                (0..fleet.len()).for_each(|slot| self.suit(state, fleet, slot));
                (0..fleet.len()).for_each(|slot| self.enter(chooser, fleet, slot));
            }
        }
        if self.best.len() > 2 * fleet.len() + 64 {
            self.best.retain(|Reverse((_, slot, stamp))| fleet.site(*slot).stamp == *stamp);
        }
    }

    fn suit(&mut self, state: &State, fleet: &Fleet, slot: Slot) {
        let site = fleet.site(slot);
        let worker = state.workers.get(&site.room.id).filter(|_| site.open);
        self.suiting[slot] = worker.and_then(|worker| suiting(&self.class, worker));
    }

    fn enter(&mut self, chooser: &Chooser, fleet: &Fleet, slot: Slot) {
        let site = fleet.site(slot);
        let Some(suiting) = self.suiting[slot] else { return };
        if self.entered[slot] == Some(site.stamp) || !site.room.fits(&self.class.request, suiting) {
            return;
        }
        let usable = site.room.usable(&self.class.request, suiting);
        let score = chooser.score(site, &self.class.request, usable);
        self.entered[slot] = Some(site.stamp);
        self.best.push(Reverse((score, slot, site.stamp)));
    }

    /// Calls `accept` with each worker that has enough free capacity and its matching GPUs, best first, until `accept` returns
    /// true. Returns the number of calls.
    pub fn offer(&mut self, fleet: &Fleet, mut accept: impl FnMut(Slot, GpuSet) -> bool) -> usize {
        let mut offered = Vec::new();
        while let Some(Reverse(entry)) = self.best.peek().copied() {
            let (_, slot, stamp) = entry;
            if fleet.site(slot).stamp != stamp {
                self.best.pop();
                continue;
            }
            // Usually the first worker is accepted, which makes its entry stale, so skip popping and reinserting it.
            let enough = accept(slot, self.suiting[slot].unwrap_or_default());
            if enough && offered.is_empty() {
                return 1;
            }
            self.best.pop();
            offered.push(Reverse(entry));
            if enough {
                break;
            }
        }
        let count = offered.len();
        self.best.extend(offered);
        count
    }

    /// Returns the worker's GPUs that match the class, or `None` if the worker is not eligible.
    pub fn suiting(&self, slot: Slot) -> Option<GpuSet> {
        self.suiting.get(slot).copied().flatten()
    }

    /// Whether one node of this class would fit on the worker if the worker were idle.
    pub fn could_run_on(&self, fleet: &Fleet, slot: Slot) -> bool {
        let request = &self.class.request;
        self.suiting(slot).is_some_and(|gpus| fleet.room(slot).fits_emptied(request, gpus))
    }

    /// Returns the schedulable workers on which one node of this class would fit if they were idle.
    pub fn able<'a>(&'a self, fleet: &'a Fleet) -> impl Iterator<Item = Slot> + 'a {
        (0..fleet.len()).filter(|slot| self.could_run_on(fleet, *slot))
    }

    /// Whether the schedulable workers could run a task of this class if they were idle.
    pub fn is_feasible(&mut self, state: &State, fleet: &Fleet) -> bool {
        if let Some((kinds, feasible)) = self.feasible
            && kinds == fleet.kinds
        {
            return feasible;
        }
        let request = &self.class.request;
        let nodes = self.class.nodes();
        let able: Vec<_> =
            self.able(fleet).map(|slot| (slot, Piece::without_gpus(request))).collect();
        let feasible = match nodes {
            1 => !able.is_empty() || self.spread(state, fleet, Room::emptied).is_some(),
            _ => together(state, fleet, able, nodes).is_some(),
        };
        self.feasible = Some((fleet.kinds, feasible));
        feasible
    }

    /// Spreads a `--nodes any` request over the workers, using `project` to derive each worker's capacity. Returns `None` for
    /// other layouts, or if the request does not fit.
    pub fn spread(
        &self,
        state: &State,
        fleet: &Fleet,
        then: fn(&Room) -> Room,
    ) -> Option<Vec<(Slot, Piece)>> {
        let rooms =
            fleet.open().filter_map(|(slot, room)| Some((slot, then(room), self.suiting(slot)?)));
        let may = self.class.layout == Layout::Anywhere;
        if may { anywhere(state, &self.class.request, rooms) } else { None }
    }
}
