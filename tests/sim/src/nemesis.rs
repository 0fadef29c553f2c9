//! Chooses faults, their times and their durations from the seed.

use std::sync::atomic::Ordering;

use drigs_controller::raft::NodeId;

use crate::disk::Fault;
use crate::interposed;
use crate::network::Latency;
use crate::node::Node;
use crate::rng::Rng;
use crate::world::{NORMAL_LATENCY, ProcessState, SECOND, World};

/// Injects faults for 5 to 25 simulated seconds, then repairs them all.
pub fn inject_faults(world: &mut World) -> Result<(), String> {
    let end = world.now + world.rng.between(5, 25) * SECOND;
    let mut nemesis = Nemesis::new(world);
    while world.now < end {
        world.step()?;
        nemesis.step(world);
    }
    world.journal.trace("fault injection ends");
    nemesis.repair_all(world);
    Ok(())
}

struct Nemesis {
    rng: Rng,
    next: u64,
    /// Scheduled repairs, each with its due time.
    repairs: Vec<(u64, Repair)>,
    /// Typical interval between faults, in microseconds.
    interval: u64,
}

enum Repair {
    Partition,
    Latency,
    DiskSpace(NodeId),
    DiskSpeed(NodeId),
}

impl Nemesis {
    fn new(world: &mut World) -> Nemesis {
        let mut rng = world.rng.split(77);
        let interval = rng.pick(&[SECOND / 2, SECOND, 3 * SECOND]);
        Nemesis { next: world.now + interval, rng, repairs: Vec::new(), interval }
    }

    fn step(&mut self, world: &mut World) {
        self.apply_due_repairs(world);
        if world.now < self.next {
            return;
        }
        self.next = world.now + self.rng.between(self.interval / 4, self.interval * 2);
        let ids: Vec<NodeId> = world.machines.keys().copied().collect();
        let target = match world.leader().filter(|_| self.rng.percent(50)) {
            Some(leader) => leader,
            None => self.rng.pick(&ids),
        };
        match self.rng.below(100) {
            0..12 => self.kill(world, &[target], false),
            12..22 => self.kill(world, &[target], true),
            22..25 => self.kill(world, &ids, false),
            25..32 => self.kill(world, &ids, true),
            32..37 => world.request_shutdown(target),
            37..47 => self.pause(world, target),
            47..65 => self.partition(world, target, &ids),
            65..73 => self.raise_latency(world),
            73..79 => self.slow_down(world, target),
            79..89 => self.break_disk(world, target),
            89..93 => self.fill_disk(world, target),
            _ => self.transfer(world, &ids),
        }
    }

    /// Repairs all faults, and brings back every paused or dead controller within a second.
    fn repair_all(&mut self, world: &mut World) {
        world.network.heal_all();
        world.network.set_latency(NORMAL_LATENCY);
        let now = world.now;
        for (id, machine) in &mut world.machines {
            interposed::with_disks(|disks| disks.repair(*id));
            match &mut machine.state {
                ProcessState::Paused(until) | ProcessState::Down(until) => {
                    *until = (*until).min(now + SECOND)
                }
                ProcessState::Running | ProcessState::Resuming | ProcessState::Stopping(_) => {}
            }
            if let Some(node) = &machine.node {
                node.disk_latency.store(0, Ordering::Relaxed);
            }
        }
        self.repairs.clear();
    }

    fn apply_due_repairs(&mut self, world: &mut World) {
        let now = world.now;
        let (due, rest) = std::mem::take(&mut self.repairs).into_iter().partition(|it| it.0 <= now);
        self.repairs = rest;
        let due: Vec<(u64, Repair)> = due;
        for (_, repair) in due {
            match repair {
                Repair::Partition => {
                    world.journal.trace("all partitions are healed");
                    world.network.heal_all();
                }
                Repair::Latency => world.network.set_latency(NORMAL_LATENCY),
                Repair::DiskSpace(id) => {
                    world.journal.trace(format!("{id} has disk space again"));
                    interposed::with_disks(|disks| disks.repair(id));
                }
                Repair::DiskSpeed(id) => {
                    if let Some(node) = world.machines[&id].node.as_ref() {
                        node.disk_latency.store(0, Ordering::Relaxed);
                    }
                }
            }
        }
    }

    fn kill(&mut self, world: &mut World, ids: &[NodeId], power_cut: bool) {
        for id in ids {
            if world.machines[id].node.is_none() {
                continue;
            }
            let downtime = self.rng.between(10, 4000) * 1000;
            let what = if power_cut { "loses power" } else { "is killed" };
            world.journal.trace(format!("{id} {what}"));
            world.journal.count(if power_cut { "power cut" } else { "kill" });
            world.kill(*id, power_cut, !power_cut, downtime);
        }
        if ids.len() > 1 {
            world.journal.count(if power_cut {
                "cluster-wide power cut"
            } else {
                "cluster-wide kill"
            });
        }
    }

    fn pause(&mut self, world: &mut World, id: NodeId) {
        let until = world.now + self.rng.between(100, 6000) * 1000;
        let machine = world.machines.get_mut(&id).expect("every node has a machine");
        if machine.state == ProcessState::Running && machine.node.is_some() {
            machine.state = ProcessState::Paused(until);
            world.journal.trace(format!("{id} is paused"));
            world.journal.count("pause");
        }
    }

    fn partition(&mut self, world: &mut World, one: NodeId, ids: &[NodeId]) {
        let others: Vec<NodeId> = ids.iter().copied().filter(|id| *id != one).collect();
        let other = self.rng.pick(&others);
        let both = self.rng.percent(60);
        let chosen = if self.rng.percent(50) { others } else { vec![other] };
        world
            .journal
            .trace(format!("{one} is partitioned from {chosen:?}, in both directions: {both}"));
        world.journal.count(if both { "partition" } else { "one-way partition" });
        let outward = self.rng.percent(50);
        for other in chosen {
            if both || outward {
                world.network.cut(one, other);
            }
            if both || !outward {
                world.network.cut(other, one);
            }
        }
        let duration = self.rng.between(200, 6000) * 1000;
        self.repairs.push((world.now + duration, Repair::Partition));
    }

    fn raise_latency(&mut self, world: &mut World) {
        let latency = Latency {
            usual: (2_000, self.rng.between(5_000, 80_000)),
            delayed: self.rng.below(200),
            delay: self.rng.between(50_000, 600_000),
        };
        world.journal.trace(format!("{latency:?}"));
        world.journal.count("high latency");
        world.network.set_latency(latency);
        let duration = self.rng.between(500, 6000) * 1000;
        self.repairs.push((world.now + duration, Repair::Latency));
    }

    fn slow_down(&mut self, world: &mut World, id: NodeId) {
        let disk_latency = self.rng.between(5_000, 400_000);
        let Some(node) = world.machines[&id].node.as_ref() else { return };
        node.disk_latency.store(disk_latency, Ordering::Relaxed);
        world.journal.trace(format!("{id} has a slow disk: {disk_latency}us"));
        world.journal.count("slow disk");
        let duration = self.rng.between(500, 5000) * 1000;
        self.repairs.push((world.now + duration, Repair::DiskSpeed(id)));
    }

    fn break_disk(&mut self, world: &mut World, id: NodeId) {
        let fault = self.rng.pick(&[Fault::ReadFails, Fault::WriteFails, Fault::SyncFails]);
        let calls_left = self.rng.below(12);
        let machine = world.machines.get_mut(&id).expect("every node has a machine");
        if machine.node.is_none() {
            return;
        }
        machine.may_exit = true;
        interposed::with_disks(|disks| disks.inject_fault(id, fault, calls_left));
        world.journal.trace(format!("{id}: {fault:?} after {calls_left} more calls"));
    }

    fn fill_disk(&mut self, world: &mut World, id: NodeId) {
        world.machines.get_mut(&id).expect("every node has a machine").may_exit = true;
        interposed::with_disks(|disks| disks.inject_fault(id, Fault::Full, 0));
        world.journal.trace(format!("{id} has a full disk"));
        let duration = self.rng.between(200, 5000) * 1000;
        self.repairs.push((world.now + duration, Repair::DiskSpace(id)));
    }

    fn transfer(&mut self, world: &mut World, ids: &[NodeId]) {
        let to = self.rng.pick(ids);
        let Some(leader) = world.leader() else { return };
        let Some(node) = world.machines[&leader].node.as_ref() else { return };
        let Some(raft) = Node::raft(node) else { return };
        world.journal.trace(format!("{leader} transfers leadership to {to}"));
        world.journal.count("transfer");
        node.spawn(async move {
            let _ = raft.transfer_leadership(Some(to)).await;
        });
    }
}
