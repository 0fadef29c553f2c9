//! The scheduler's cache of all workers, updated incrementally from the state's change feed.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock},
};

use crate::{
    model::{GpuSet, GpuUuid, WorkerId, topology::Topology},
    scheduler::{
        MeasuredVram, View,
        capacity::{Allocation, Capacity, Resources, allocations},
        class::{NETWORK, RACK},
        gpu_choice::models,
        rings::Rings,
    },
    state::State,
};

/// Index of a worker in the scheduler's cached list of workers, which is in registration order.
pub(super) type Slot = usize;
/// Identifies a group of workers that have the same GPUs and labels. The `fragmentation` placement rule predicts future jobs
/// separately for each group, to find where a task wastes the least GPU capacity.
pub(super) type WorkerType = usize;

#[derive(Debug, Default)]
pub(super) struct Fleet {
    nodes: Vec<Node>,
    slots: BTreeMap<WorkerId, Slot>,
    /// Which workers changed and how, oldest first. The scheduler's other caches read this to update only those workers.
    log: Vec<(Slot, Change)>,
    /// Number of old entries trimmed from the front of the log of worker changes.
    dropped: usize,
    /// Incremented when a worker's configuration or schedulability changes, but not when only its free capacity does.
    pub config_version: u64,
    /// The free capacity that workers had at the start of this scheduling round, saved for those on which the round has placed
    /// tasks. It tells whether a waiting job would have fit if the jobs ahead of it had not been placed.
    round_start: BTreeMap<Slot, Capacity>,
    /// The workers' connectivity, health and measured VRAM at the last refresh, kept to detect which workers changed.
    last_view: View,
    /// The workers that have each GPU. Built when measured VRAM changes, and dropped when a worker's configuration does.
    gpu_hosts: Option<BTreeMap<GpuUuid, Vec<WorkerId>>>,
    rings: BTreeMap<Topology, Arc<Rings>>,
    /// Whether the scheduler must compare networks and racks when it chooses the workers for a multi-node job. If false, it takes
    /// the first workers that fit.
    ///
    /// Set permanently once any worker has a `network` or `rack` label, or is ephemeral and so may be unreachable behind NAT.
    pub has_network_constraints: bool,
}

/// The planner's cached data about one worker.
#[derive(Debug)]
pub(super) struct Node {
    pub capacity: Capacity,
    /// Whether the worker accepts new tasks.
    pub schedulable: bool,
    /// Whether the worker is in [`View::low_disk`].
    only_cleanup: bool,
    /// Incremented whenever the worker's free capacity or configuration changes.
    pub version: u32,
    /// The worker's current allocations, loaded on first use.
    allocations: OnceLock<Vec<Allocation>>,
    /// Interconnect scores for choosing the best-connected GPUs on this worker. `None` if its GPU topology is unknown.
    pub rings: Option<Arc<Rings>>,
    /// See [`models`].
    pub models: Vec<GpuSet>,
    /// The id of this worker's group: all workers with the same GPUs and labels. The `fragmentation` placement rule predicts future
    /// jobs for each such group.
    pub worker_type: Option<WorkerType>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    /// The attempts on the worker may have changed, but its free capacity has not. This happens, for example, when one attempt
    /// replaces another of the same size.
    Allocations,
    /// The worker's free capacity changed.
    Capacity,
    /// The worker's hardware, labels or schedulability may have changed.
    Config,
}

/// Marks how far a scheduler cache has read the log of worker changes, so that it next reads only the newer ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Cursor(usize);

impl Fleet {
    pub fn node(&self, slot: Slot) -> &Node {
        &self.nodes[slot]
    }

    /// Returns the view of the last refresh.
    pub fn view(&self) -> &View {
        &self.last_view
    }

    pub fn capacity(&self, slot: Slot) -> &Capacity {
        &self.nodes[slot].capacity
    }

    pub fn slot(&self, id: WorkerId) -> Option<Slot> {
        self.slots.get(&id).copied()
    }

    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Returns the workers that accept new tasks.
    pub fn schedulable(&self) -> impl Iterator<Item = (Slot, &Capacity)> {
        let schedulable = self.nodes.iter().enumerate().filter(|(_, node)| node.schedulable);
        schedulable.map(|(slot, node)| (slot, &node.capacity))
    }

    /// Returns the workers on which this round placed tasks, with their free capacity at the start of the round.
    pub fn round_start(&self) -> impl Iterator<Item = (Slot, &Capacity)> {
        self.round_start.iter().map(|(slot, capacity)| (*slot, capacity))
    }

    /// Returns the changes since `cursor` and advances it. Returns `None` if the log was trimmed past the cursor; the caller must
    /// then reload all workers.
    pub fn changes(&self, cursor: &mut Cursor) -> Option<&[(Slot, Change)]> {
        let last = std::mem::replace(cursor, Cursor(self.dropped + self.log.len()));
        let unread = last.0.checked_sub(self.dropped)?;
        Some(&self.log[unread..])
    }

    /// Subtracts `resources` from a worker's free capacity until the end of this round.
    pub fn allocate(&mut self, slot: Slot, resources: &Resources) {
        let node = &mut self.nodes[slot];
        self.round_start.entry(slot).or_insert_with(|| node.capacity.clone());
        node.capacity.allocate(resources);
        self.log_change(slot, Change::Capacity);
    }

    /// Returns a worker's allocations, excluding the placements of this round.
    pub fn allocations(&self, state: &State, slot: Slot) -> &[Allocation] {
        let node = &self.nodes[slot];
        node.allocations.get_or_init(|| allocations(state, &self.last_view, node.capacity.id))
    }

    pub fn set_worker_types(&mut self, type_of: impl Fn(WorkerId) -> Option<WorkerType>) {
        self.nodes.iter_mut().for_each(|node| node.worker_type = type_of(node.capacity.id));
    }

    fn log_change(&mut self, slot: Slot, change: Change) {
        self.nodes[slot].version += u32::from(change != Change::Allocations);
        self.config_version += u64::from(change == Change::Config);
        self.log.push((slot, change));
    }

    /// Brings the cached workers up to date before a scheduling round. Reloads those whose connectivity, health or measured VRAM
    /// changed, and those that got tasks in the last round, whose plan may not have been committed.
    pub fn refresh(&mut self, state: &State, view: &View) {
        // Keep the newer half, so that a cache that is refreshed every round never needs a full reload.
        if self.log.len() > 4 * self.nodes.len() + 1024 {
            let old = self.log.len() / 2;
            self.log.drain(..old);
            self.dropped += old;
        }
        for slot in std::mem::take(&mut self.round_start).into_keys() {
            self.reload(state, view, self.nodes[slot].capacity.id, Change::Capacity);
        }
        let last = &self.last_view;
        let same_workers = last.in_touch == view.in_touch
            && last.unwell == view.unwell
            && (&last.low_disk, &last.full_for) == (&view.low_disk, &view.full_for)
            && last.memory == view.memory;
        if same_workers && Arc::ptr_eq(&last.vram, &view.vram) {
            return;
        }
        let mut stale = BTreeSet::new();
        if !same_workers {
            stale = &last.in_touch ^ &view.in_touch;
            let flipped =
                |id: &&WorkerId| last.unwell.contains_key(id) != view.unwell.contains_key(id);
            stale.extend(last.unwell.keys().chain(view.unwell.keys()).filter(flipped));
            stale.extend(last.low_disk.keys().chain(view.low_disk.keys()));
            let differs = |id: &&WorkerId| last.memory.get(id) != view.memory.get(id);
            stale.extend(last.memory.keys().chain(view.memory.keys()).filter(differs));
        }
        if !Arc::ptr_eq(&last.vram, &view.vram) {
            for gpu in changed_gpus(&last.vram, &view.vram) {
                let hosts = self.gpu_hosts.get_or_insert_with(|| gpu_hosts(state));
                stale.extend(hosts.get(gpu).into_iter().flatten());
            }
        }
        for id in stale {
            self.reload(state, view, id, Change::Capacity);
        }
        match same_workers {
            true => self.last_view.vram = view.vram.clone(),
            false => self.save_view(view),
        }
    }

    /// Saves the workers' connectivity, health and measured VRAM, so that the next refresh can detect changes.
    pub fn save_view(&mut self, view: &View) {
        self.last_view.clone_from(view);
    }

    /// Reloads one worker from the state. `change` says which part of the worker's data was modified.
    pub fn reload(&mut self, state: &State, view: &View, id: WorkerId, change: Change) {
        if change == Change::Config {
            self.gpu_hosts = None;
        }
        let slot = self.slot(id);
        let Some(capacity) = Capacity::new(state, view, id) else {
            if let Some(slot) = slot {
                self.nodes[slot].schedulable = false;
                self.nodes[slot].allocations = OnceLock::from(Vec::new());
                self.log_change(slot, Change::Config);
            }
            return;
        };
        let row = state.workers.get(&id).expect("a worker with capacity is registered");
        let schedulable = view.in_touch.contains(&id) && view.accepts_tasks(id, row);
        let only_cleanup = view.low_disk.contains_key(&id);
        if change == Change::Config {
            let has_label = [NETWORK, RACK].iter().any(|key| row.labels.contains_key(*key));
            self.has_network_constraints |= row.ephemeral || has_label;
        }
        let rings = match (&row.topology, slot) {
            (None, _) => None,
            (Some(_), Some(slot)) if change != Change::Config => self.nodes[slot].rings.clone(),
            (Some(topology), _) => Some(self.rings_of(topology)),
        };
        let Some(slot) = slot else {
            let slot = self.nodes.len();
            self.slots.insert(id, slot);
            self.nodes.push(Node {
                capacity,
                schedulable,
                only_cleanup,
                version: 0,
                allocations: OnceLock::new(),
                rings,
                models: models(row),
                worker_type: None,
            });
            return self.log_change(slot, Change::Config);
        };
        let node = &mut self.nodes[slot];
        (node.allocations, node.rings) = (OnceLock::new(), rings);
        if change == Change::Config {
            node.models = models(row);
        }
        let changed = match () {
            () if change == Change::Config || node.schedulable != schedulable => Change::Config,
            () if node.only_cleanup != only_cleanup => Change::Config,
            () if node.capacity != capacity => Change::Capacity,
            () => Change::Allocations,
        };
        (node.capacity, node.schedulable, node.only_cleanup) =
            (capacity, schedulable, only_cleanup);
        self.log_change(slot, changed);
    }

    /// Returns a table that scores each subset of a machine's GPUs by how well they are linked. Workers with the same GPU
    /// topology share one table.
    fn rings_of(&mut self, topology: &Topology) -> Arc<Rings> {
        self.rings.entry(topology.clone()).or_insert_with(|| Arc::new(Rings::new(topology))).clone()
    }
}

/// Returns the GPUs whose measurement differs between the two maps, or is in only one of them. Reads each map once.
fn changed_gpus<'a>(
    old: &'a BTreeMap<GpuUuid, MeasuredVram>,
    new: &'a BTreeMap<GpuUuid, MeasuredVram>,
) -> Vec<&'a GpuUuid> {
    let mut changed = Vec::new();
    let mut old = old.iter().peekable();
    for (gpu, vram) in new {
        // Equality is tested first because it is much faster than ordering when the maps share their keys.
        while let Some((removed, _)) = old.next_if(|(other, _)| *other != gpu && *other < gpu) {
            changed.push(removed);
        }
        if old.next_if(|(other, _)| *other == gpu).is_none_or(|(_, before)| before != vram) {
            changed.push(gpu);
        }
    }
    changed.extend(old.map(|(removed, _)| removed));
    changed
}

fn gpu_hosts(state: &State) -> BTreeMap<GpuUuid, Vec<WorkerId>> {
    let mut hosts: BTreeMap<GpuUuid, Vec<WorkerId>> = BTreeMap::new();
    for (id, worker) in state.workers.iter() {
        worker.gpus.iter().for_each(|gpu| hosts.entry(gpu.uuid.clone()).or_default().push(*id));
    }
    hosts
}
