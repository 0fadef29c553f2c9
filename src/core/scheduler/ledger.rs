//! Tracks the resources allocated to each queue and user. Maintained only while fair sharing, quotas or guarantees are in use.

use std::collections::BTreeMap;

use crate::{
    model::{Bytes, QueueName, UserName},
    scheduler::{
        capacity::{Allocation, Capacity, Resources},
        fleet::{Cursor, Fleet, Slot},
        subqueue::{Owner, Subqueues},
    },
    state::State,
};

/// Amounts of the resources that count for fair sharing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Amounts {
    /// CPUs in thousandths of a core.
    cpus: u64,
    memory: u64,
    /// Number of GPUs. A share of a GPU counts as one.
    pub gpus: u64,
    vram: u64,
}

#[derive(Debug, Default)]
pub(super) struct Ledger {
    owners: BTreeMap<Owner, Amounts>,
    queues: BTreeMap<QueueName, Amounts>,
    users: BTreeMap<UserName, Amounts>,
    /// Each worker's contribution to the per-queue and per-user totals, kept so that it can be subtracted when the worker is
    /// recounted.
    counted: Vec<Vec<(Owner, Amounts)>>,
    /// The resources of the tasks placed in the latest scheduling round, which were added to the queue and user totals before Raft
    /// committed them. The next round subtracts them again, so that committed placements are not counted twice.
    planned: Vec<(Owner, Amounts)>,
    cursor: Option<Cursor>,
    /// The total resources of all schedulable workers, cached with the version number of the workers' configuration. The total is
    /// recomputed when that version changes.
    total: (u64, Amounts),
}

impl Ledger {
    /// Recounts the allocations on the workers that changed.
    pub fn refresh(&mut self, state: &State, fleet: &Fleet, subqueues: &mut Subqueues) {
        for (owner, amounts) in std::mem::take(&mut self.planned) {
            self.adjust(subqueues, owner, amounts, false);
        }
        let is_loaded = self.cursor.is_some();
        let changes = fleet.changes(self.cursor.get_or_insert_default());
        let mut slots: Vec<Slot> = match changes.filter(|_| is_loaded) {
            Some(changes) => changes.iter().map(|(slot, _)| *slot).collect(),
            None => {
                *self = Ledger { cursor: self.cursor, ..Ledger::default() };
                (0..fleet.len()).collect()
            }
        };
        slots.sort_unstable();
        slots.dedup();
        self.counted.resize(fleet.len(), Vec::new());
        for slot in slots {
            for (owner, amounts) in std::mem::take(&mut self.counted[slot]) {
                self.adjust(subqueues, owner, amounts, false);
            }
            let held = fleet.allocations(state, slot).to_vec();
            for Allocation { queue, user, resources, .. } in held {
                let owner = subqueues.intern_owner(&queue, &user);
                let amounts = Amounts::new(&resources, fleet.capacity(slot));
                self.counted[slot].push((owner, amounts));
                self.adjust(subqueues, owner, amounts, true);
            }
        }
        if self.total.0 != fleet.config_version {
            let total = fleet.schedulable().map(|(_, capacity)| Amounts::total(capacity));
            self.total = (fleet.config_version, total.fold(Amounts::default(), Amounts::plus));
        }
    }

    /// Adds a placement of the current scheduling round to the totals of its queue and user.
    pub fn charge(
        &mut self,
        subqueues: &Subqueues,
        owner: Owner,
        resources: &Resources,
        capacity: &Capacity,
    ) {
        let amounts = Amounts::new(resources, capacity);
        self.planned.push((owner, amounts));
        self.adjust(subqueues, owner, amounts, true);
    }

    pub fn queue_usage(&self, queue: &QueueName) -> Amounts {
        self.queues.get(queue).copied().unwrap_or_default()
    }

    /// Returns the resources allocated to a user across all queues.
    pub fn user_usage(&self, user: &UserName) -> Amounts {
        self.users.get(user).copied().unwrap_or_default()
    }

    pub fn owner_usage(&self, owner: Owner) -> Amounts {
        self.owners.get(&owner).copied().unwrap_or_default()
    }

    /// Returns the dominant share of a queue or user: the largest fraction that it holds of any cluster resource, divided by its
    /// weight. The unit is 2⁻³². See Ghodsi et al., "Dominant Resource Fairness", NSDI 2011.
    pub fn dominant_share(&self, held: Amounts, weight: u32) -> u64 {
        let total = self.total.1;
        let shares = [
            (held.cpus, total.cpus),
            (held.memory, total.memory),
            (held.gpus, total.gpus),
            (held.vram, total.vram),
        ];
        let shares =
            shares.map(|(held, total)| (u128::from(held) << 32) / u128::from(total.max(1)));
        let largest = shares.into_iter().max().unwrap_or(0) / u128::from(weight.max(1));
        u64::try_from(largest).unwrap_or(u64::MAX)
    }

    fn adjust(&mut self, subqueues: &Subqueues, owner: Owner, amounts: Amounts, add: bool) {
        let (queue, user) = subqueues.owner(owner);
        let counts = [
            self.owners.entry(owner).or_default(),
            self.queues.entry(queue.clone()).or_default(),
            self.users.entry(user.clone()).or_default(),
        ];
        for count in counts {
            *count = if add { count.plus(amounts) } else { count.minus(amounts) };
        }
    }
}

impl Amounts {
    fn new(resources: &Resources, capacity: &Capacity) -> Amounts {
        let vram = |index: usize| resources.share.unwrap_or(capacity.gpus[index].total).0;
        Amounts {
            cpus: resources.cpus.0,
            memory: resources.memory.0,
            gpus: resources.gpus.len() as u64,
            vram: resources.gpus.iter().map(vram).fold(0, u64::wrapping_add),
        }
    }

    fn total(capacity: &Capacity) -> Amounts {
        Amounts {
            cpus: capacity.total_cpus.0,
            memory: capacity.total_memory.0,
            gpus: capacity.gpus.iter().filter(|gpu| gpu.total > Bytes(0)).count() as u64,
            vram: capacity.gpus.iter().fold(0, |sum, gpu| sum.wrapping_add(gpu.total.0)),
        }
    }

    fn plus(self, other: Amounts) -> Amounts {
        self.combine(other, u64::wrapping_add)
    }

    fn minus(self, other: Amounts) -> Amounts {
        self.combine(other, u64::wrapping_sub)
    }

    /// Combines two sets of resource amounts field by field, using the given addition or subtraction function. Callers pass
    /// wrapping arithmetic, so that a subtraction exactly undoes an addition even after an overflow.
    fn combine(self, other: Amounts, change: fn(u64, u64) -> u64) -> Amounts {
        Amounts {
            cpus: change(self.cpus, other.cpus),
            memory: change(self.memory, other.memory),
            gpus: change(self.gpus, other.gpus),
            vram: change(self.vram, other.vram),
        }
    }
}
