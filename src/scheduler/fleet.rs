//! The planner's cache of all workers, updated incrementally from the state's change log.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock},
};

use crate::{
    model::{Gpu, GpuUuid, WorkerId, topology::Topology},
    scheduler::{
        MeasuredVram, View,
        fragmentation::{Forecast, Kind},
        gang::stands_apart,
        rings::Rings,
        room::{Holding, Piece, Room, holdings},
    },
    state::State,
};

/// Index of a worker in the fleet. Workers are in registration order.
pub(super) type Slot = usize;

#[derive(Debug, Default)]
pub(super) struct Fleet {
    sites: Vec<Site>,
    slots: BTreeMap<WorkerId, Slot>,
    log: ChangeLog,
    /// Incremented when a worker's configuration or schedulability changes, but not when only its free capacity does.
    pub kinds: u64,
    /// Free capacity at the start of the round, for the workers on which this round placed tasks.
    before: BTreeMap<Slot, Room>,
    seen: Seen,
    rings: BTreeMap<Topology, Arc<Rings>>,
    /// Workers whose network, rack or ephemeral status affects multi-node placement; see [`gang`](super::gang).
    pub apart: BTreeSet<WorkerId>,
}

/// The planner's cached data about one worker.
#[derive(Debug)]
pub(super) struct Site {
    pub room: Room,
    /// Whether the worker accepts new tasks.
    pub open: bool,
    /// Incremented whenever the worker's free capacity or configuration changes.
    pub stamp: u32,
    /// The worker's current allocations, loaded on first use.
    held: OnceLock<Vec<Holding>>,
    /// Interconnect scores of the worker's GPU sets, if the GPU topology is known.
    pub rings: Option<Arc<Rings>>,
    /// The worker's type in the current fragmentation forecast.
    pub kind: Option<Kind>,
}

/// Ordered log of worker changes, from which other caches update themselves.
#[derive(Clone, Debug, Default)]
struct ChangeLog {
    /// Number of older entries that were removed from the log.
    dropped: usize,
    slots: Vec<(Slot, Changed)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Changed {
    /// Only the worker's allocations changed; its free capacity is the same.
    Holders,
    /// The worker's free capacity changed.
    Room,
    /// The worker's hardware, labels or schedulability may have changed.
    Kind,
}

/// A reader's position in the log of worker changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Read(usize);

/// Worker connectivity, health and VRAM usage from the leader's previous view.
#[derive(Debug, Default)]
struct Seen {
    in_touch: BTreeSet<WorkerId>,
    unwell: BTreeSet<WorkerId>,
    vram: Arc<BTreeMap<GpuUuid, MeasuredVram>>,
}

impl Fleet {
    pub fn site(&self, slot: Slot) -> &Site {
        &self.sites[slot]
    }

    pub fn room(&self, slot: Slot) -> &Room {
        &self.sites[slot].room
    }

    pub fn slot(&self, id: WorkerId) -> Option<Slot> {
        self.slots.get(&id).copied()
    }

    pub fn len(&self) -> usize {
        self.sites.len()
    }

    /// Returns the workers that accept new tasks.
    pub fn open(&self) -> impl Iterator<Item = (Slot, &Room)> {
        let open = self.sites.iter().enumerate().filter(|(_, site)| site.open);
        open.map(|(slot, site)| (slot, &site.room))
    }

    /// Returns the workers on which this round placed tasks, with their free capacity at the start of the round.
    pub fn before(&self) -> impl Iterator<Item = (Slot, &Room)> {
        self.before.iter().map(|(slot, room)| (*slot, room))
    }

    /// Returns the changes since `cursor` and advances it. Returns `None` if the log was trimmed past the cursor; the caller must
    /// then reload all workers.
    pub fn changes(&self, read: &mut Read) -> Option<&[(Slot, Changed)]> {
        let last = std::mem::replace(read, Read(self.log.dropped + self.log.slots.len()));
        let unread = last.0.checked_sub(self.log.dropped)?;
        Some(&self.log.slots[unread..])
    }

    /// Subtracts `resources` from a worker's free capacity until the end of this round.
    pub fn take(&mut self, slot: Slot, piece: &Piece) {
        let site = &mut self.sites[slot];
        self.before.entry(slot).or_insert_with(|| site.room.clone());
        site.room.take(piece);
        self.changed(slot, Changed::Room);
    }

    /// Returns a worker's allocations, excluding the placements of this round.
    pub fn holdings(&self, state: &State, slot: Slot) -> &[Holding] {
        let site = &self.sites[slot];
        site.held.get_or_init(|| holdings(state, site.room.id))
    }

    /// Builds a new fragmentation forecast and records each worker's type in it.
    pub fn forecast(&mut self, state: &State) -> Forecast {
        let forecast = Forecast::of(state, self);
        for site in &mut self.sites {
            let worker = state.workers.get(&site.room.id);
            site.kind = worker.and_then(|worker| forecast.kind(worker));
        }
        forecast
    }

    fn changed(&mut self, slot: Slot, what: Changed) {
        self.sites[slot].stamp += u32::from(what != Changed::Holders);
        self.kinds += u64::from(what == Changed::Kind);
        self.log.slots.push((slot, what));
    }
    /// Reloads the workers that the last round placed tasks on, because that plan may not have been committed, and the workers
    /// whose entries in `view` changed.
    pub fn look(&mut self, state: &State, view: &View) {
        // Keep the newer half, so that a cache that is refreshed every round never needs a full reload.
        if self.log.slots.len() > 4 * self.sites.len() + 1024 {
            let old = self.log.slots.len() / 2;
            self.log.slots.drain(..old);
            self.log.dropped += old;
        }
        for slot in std::mem::take(&mut self.before).into_keys() {
            self.read(state, view, self.sites[slot].room.id, Changed::Room);
        }
        let is_known = self.seen.in_touch == view.in_touch
            && self.seen.unwell.iter().eq(view.unwell.keys())
            && self.seen.vram == view.vram;
        if is_known {
            return;
        }
        let unwell: BTreeSet<WorkerId> = view.unwell.keys().copied().collect();
        let mut differ: BTreeSet<WorkerId> =
            self.seen.unwell.symmetric_difference(&unwell).copied().collect();
        differ.extend(self.seen.in_touch.symmetric_difference(&view.in_touch));
        if self.seen.vram != view.vram {
            let differs = |gpu: &Gpu| self.seen.vram.get(&gpu.uuid) != view.vram.get(&gpu.uuid);
            let workers = state.workers.iter();
            let changed = workers.filter(|(_, worker)| worker.gpus.iter().any(differs));
            differ.extend(changed.map(|(id, _)| *id));
        }
        for id in differ {
            self.read(state, view, id, Changed::Room);
        }
        self.see(view);
    }

    /// Saves `view` as the baseline for the next refresh.
    pub fn see(&mut self, view: &View) {
        self.seen = Seen {
            in_touch: view.in_touch.clone(),
            unwell: view.unwell.keys().copied().collect(),
            vram: view.vram.clone(),
        };
    }

    /// Reloads one worker from the state. `change` says which part of the worker's data was modified.
    pub fn read(&mut self, state: &State, view: &View, id: WorkerId, what: Changed) {
        let slot = self.slot(id);
        let Some(room) = Room::of(state, view, id) else {
            if let Some(slot) = slot {
                self.sites[slot].open = false;
                self.sites[slot].held = OnceLock::from(Vec::new());
                self.changed(slot, Changed::Kind);
            }
            return;
        };
        let row = state.workers.get(&id).expect("a worker with capacity is registered");
        let open = view.in_touch.contains(&id) && view.takes_work(id, row);
        if what == Changed::Kind && stands_apart(row) {
            self.apart.insert(id);
        }
        let rings = match (&row.topology, slot) {
            (None, _) => None,
            (Some(_), Some(slot)) if what != Changed::Kind => self.sites[slot].rings.clone(),
            (Some(topology), _) => Some(self.rings_of(topology)),
        };
        let Some(slot) = slot else {
            let slot = self.sites.len();
            self.slots.insert(id, slot);
            self.sites.push(Site {
                room,
                open,
                stamp: 0,
                held: OnceLock::new(),
                rings,
                kind: None,
            });
            return self.changed(slot, Changed::Kind);
        };
        let site = &mut self.sites[slot];
        (site.held, site.rings) = (OnceLock::new(), rings);
        let changed = match () {
            () if what == Changed::Kind || site.open != open => Changed::Kind,
            () if site.room != room => Changed::Room,
            () => Changed::Holders,
        };
        (site.room, site.open) = (room, open);
        self.changed(slot, changed);
    }

    /// Returns the ring scores for a GPU topology. Workers with the same topology share one table.
    fn rings_of(&mut self, topology: &Topology) -> Arc<Rings> {
        let known = self.rings.get(topology).cloned();
        known.unwrap_or_else(|| {
            let rings = Arc::new(Rings::of(topology));
            self.rings.insert(topology.clone(), rings.clone());
            rings
        })
    }
}
