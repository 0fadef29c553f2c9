//! Tracks the resources allocated to each queue and user. Maintained only while fair sharing, quotas or guarantees are in use.

use std::collections::BTreeMap;

use crate::{
    model::{Bytes, QueueName, Request, UserName},
    scheduler::{
        fleet::{Fleet, Read, Slot},
        line::{Lines, Owner},
        room::{Holding, Piece, Room},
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
    /// The amounts counted for each worker, which are subtracted again when the worker changes.
    counted: Vec<Vec<(Owner, Amounts)>>,
    /// Placements of the last round. The next round counts them from the workers' allocations instead.
    planned: Vec<(Owner, Amounts)>,
    read: Option<Read>,
    /// Total resources of all schedulable workers, with the fleet's configuration version for which they were summed.
    all: (u64, Amounts),
}

impl Ledger {
    /// Recounts the allocations on the workers that changed.
    pub fn look(&mut self, state: &State, fleet: &Fleet, lines: &mut Lines) {
        for (owner, amounts) in std::mem::take(&mut self.planned) {
            self.shift(lines, owner, amounts, false);
        }
        let known = self.read.is_some();
        let changes = fleet.changes(self.read.get_or_insert_default());
        let mut slots: Vec<Slot> = match changes.filter(|_| known) {
            Some(changes) => changes.iter().map(|(slot, _)| *slot).collect(),
            None => {
                *self = Ledger { read: self.read, ..Ledger::default() };
                (0..fleet.len()).collect()
            }
        };
        slots.sort_unstable();
        slots.dedup();
        self.counted.resize(fleet.len(), Vec::new());
        for slot in slots {
            for (owner, amounts) in std::mem::take(&mut self.counted[slot]) {
                self.shift(lines, owner, amounts, false);
            }
            let held = fleet.holdings(state, slot).to_vec();
            for Holding { queue, user, piece, .. } in held {
                let owner = lines.number(&queue, &user);
                let amounts = Amounts::of(&piece, fleet.room(slot));
                self.counted[slot].push((owner, amounts));
                self.shift(lines, owner, amounts, true);
            }
        }
        if self.all.0 != fleet.kinds {
            let all = fleet.open().map(|(_, room)| Amounts::all_of(room));
            self.all = (fleet.kinds, all.fold(Amounts::default(), Amounts::plus));
        }
    }

    /// Charges a placement of the current round to `owner`.
    pub fn plan(&mut self, lines: &Lines, owner: Owner, piece: &Piece, room: &Room) {
        let amounts = Amounts::of(piece, room);
        self.planned.push((owner, amounts));
        self.shift(lines, owner, amounts, true);
    }

    pub fn of_queue(&self, queue: &QueueName) -> Amounts {
        self.queues.get(queue).copied().unwrap_or_default()
    }

    /// Returns the resources allocated to a user across all queues.
    pub fn of_user(&self, user: &UserName) -> Amounts {
        self.users.get(user).copied().unwrap_or_default()
    }

    pub fn of_owner(&self, owner: Owner) -> Amounts {
        self.owners.get(&owner).copied().unwrap_or_default()
    }

    /// Returns the largest fraction of any cluster resource that `held` amounts to, in units of 2⁻³², divided by `weight` (Ghodsi
    /// et al., "Dominant Resource Fairness", NSDI 2011).
    pub fn dominant_share(&self, held: Amounts, weight: u32) -> u64 {
        let all = self.all.1;
        let shares = [
            (held.cpus, all.cpus),
            (held.memory, all.memory),
            (held.gpus, all.gpus),
            (held.vram, all.vram),
        ];
        let shares = shares.map(|(held, all)| (u128::from(held) << 32) / u128::from(all.max(1)));
        let largest = shares.into_iter().max().unwrap_or(0) / u128::from(weight.max(1));
        u64::try_from(largest).unwrap_or(u64::MAX)
    }

    fn shift(&mut self, lines: &Lines, owner: Owner, amounts: Amounts, add: bool) {
        let (queue, user) = lines.owner(owner);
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
    fn of(piece: &Piece, room: &Room) -> Amounts {
        let vram = |place: usize| piece.share.unwrap_or(room.gpus[place].all).0;
        Amounts {
            cpus: piece.cpus.0,
            memory: piece.memory.0,
            gpus: piece.gpus.len() as u64,
            vram: piece.gpus.iter().map(vram).fold(0, u64::wrapping_add),
        }
    }

    fn all_of(room: &Room) -> Amounts {
        Amounts {
            cpus: room.all_cpus.0,
            memory: room.all_memory.0,
            gpus: room.gpus.iter().filter(|gpu| gpu.all > Bytes(0)).count() as u64,
            vram: room.gpus.iter().fold(0, |sum, gpu| sum.wrapping_add(gpu.all.0)),
        }
    }

    fn plus(self, other: Amounts) -> Amounts {
        self.with(other, u64::wrapping_add)
    }

    fn minus(self, other: Amounts) -> Amounts {
        self.with(other, u64::wrapping_sub)
    }

    /// Combines two amounts field by field. Callers use wrapping arithmetic, so that an addition can be undone even if a worker
    /// reports huge values.
    fn with(self, other: Amounts, change: fn(u64, u64) -> u64) -> Amounts {
        Amounts {
            cpus: change(self.cpus, other.cpus),
            memory: change(self.memory, other.memory),
            gpus: change(self.gpus, other.gpus),
            vram: change(self.vram, other.vram),
        }
    }
}

/// Returns the number of GPUs that one attempt needs across all its nodes.
pub(super) fn gpus_of(request: &Request, nodes: usize) -> u64 {
    u64::from(request.gpus.count) * nodes as u64
}
