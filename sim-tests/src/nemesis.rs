//! Chooses faults, their times and their durations from the seed.

use std::sync::atomic::Ordering;

use drigs::raft::NodeId;

use crate::dice::Dice;
use crate::disk::Fault;
use crate::interposed;
use crate::network::Weather;
use crate::node::Node;
use crate::world::{CALM, SECOND, Standing, World};

pub struct Nemesis {
    dice: Dice,
    next: u64,
    /// Scheduled repairs, each with its due time.
    endings: Vec<(u64, Ending)>,
    /// Typical interval between faults, in microseconds.
    pace: u64,
}

enum Ending {
    Heal,
    Weather,
    Room(NodeId),
    Speed(NodeId),
}

impl Nemesis {
    pub fn new(world: &mut World) -> Nemesis {
        let mut dice = world.dice.split(77);
        let pace = dice.pick(&[SECOND / 2, SECOND, 3 * SECOND]);
        Nemesis { next: world.now + pace, dice, endings: Vec::new(), pace }
    }

    pub fn act(&mut self, world: &mut World) {
        self.end_what_is_over(world);
        if world.now < self.next {
            return;
        }
        self.next = world.now + self.dice.between(self.pace / 4, self.pace * 2);
        let ids: Vec<NodeId> = world.seats.keys().copied().collect();
        let someone = match world.leader().filter(|_| self.dice.percent(50)) {
            Some(leader) => leader,
            None => self.dice.pick(&ids),
        };
        match self.dice.below(100) {
            0..12 => self.kill(world, &[someone], false),
            12..22 => self.kill(world, &[someone], true),
            22..25 => self.kill(world, &ids, false),
            25..32 => self.kill(world, &ids, true),
            32..37 => world.ask_to_stop(someone),
            37..47 => self.pause(world, someone),
            47..65 => self.part(world, someone, &ids),
            65..73 => self.spoil_the_weather(world),
            73..79 => self.slow_down(world, someone),
            79..89 => self.break_disk(world, someone),
            89..93 => self.fill_disk(world, someone),
            _ => self.transfer(world, &ids),
        }
    }

    /// Repairs all faults, and brings back every paused or dead controller within a second.
    pub fn end(&mut self, world: &mut World) {
        world.network.heal_all();
        world.network.set_weather(CALM);
        let now = world.now;
        for (id, seat) in &mut world.seats {
            interposed::with_disks(|disks| disks.repair(*id));
            match &mut seat.state {
                Standing::Paused(until) | Standing::Down(until) => {
                    *until = (*until).min(now + SECOND)
                }
                Standing::Runs | Standing::Resumes | Standing::Stops(_) => {}
            }
            if let Some(node) = &seat.node {
                node.slowness.store(0, Ordering::Relaxed);
            }
        }
        self.endings.clear();
    }

    fn end_what_is_over(&mut self, world: &mut World) {
        let now = world.now;
        let (over, rest) =
            std::mem::take(&mut self.endings).into_iter().partition(|it| it.0 <= now);
        self.endings = rest;
        let over: Vec<(u64, Ending)> = over;
        for (_, ending) in over {
            match ending {
                Ending::Heal => {
                    world.journal.note("all partitions are healed");
                    world.network.heal_all();
                }
                Ending::Weather => world.network.set_weather(CALM),
                Ending::Room(id) => {
                    world.journal.note(format!("{id} has disk space again"));
                    interposed::with_disks(|disks| disks.repair(id));
                }
                Ending::Speed(id) => {
                    if let Some(node) = world.seats[&id].node.as_ref() {
                        node.slowness.store(0, Ordering::Relaxed);
                    }
                }
            }
        }
    }

    fn kill(&mut self, world: &mut World, ids: &[NodeId], power_cut: bool) {
        for id in ids {
            if world.seats[id].node.is_none() {
                continue;
            }
            let away = self.dice.between(10, 4000) * 1000;
            let what = if power_cut { "loses power" } else { "is killed" };
            world.journal.note(format!("{id} {what}"));
            world.journal.met(if power_cut { "power cut" } else { "kill" });
            world.end(*id, power_cut, !power_cut, away);
        }
        if ids.len() > 1 {
            world.journal.met(if power_cut { "power cut of all" } else { "kill of all" });
        }
    }

    fn pause(&mut self, world: &mut World, id: NodeId) {
        let until = world.now + self.dice.between(100, 6000) * 1000;
        let seat = world.seats.get_mut(&id).expect("every node has a machine");
        if seat.state == Standing::Runs && seat.node.is_some() {
            seat.state = Standing::Paused(until);
            world.journal.note(format!("{id} is paused"));
            world.journal.met("pause");
        }
    }

    fn part(&mut self, world: &mut World, one: NodeId, ids: &[NodeId]) {
        let others: Vec<NodeId> = ids.iter().copied().filter(|id| *id != one).collect();
        let other = self.dice.pick(&others);
        let both = self.dice.percent(60);
        let chosen = if self.dice.percent(50) { others } else { vec![other] };
        world
            .journal
            .note(format!("{one} is partitioned from {chosen:?}, in both directions: {both}"));
        world.journal.met(if both { "partition" } else { "one-way partition" });
        let outward = self.dice.percent(50);
        for other in chosen {
            if both || outward {
                world.network.cut(one, other);
            }
            if both || !outward {
                world.network.cut(other, one);
            }
        }
        let length = self.dice.between(200, 6000) * 1000;
        self.endings.push((world.now + length, Ending::Heal));
    }

    fn spoil_the_weather(&mut self, world: &mut World) {
        let weather = Weather {
            usual: (2_000, self.dice.between(5_000, 80_000)),
            delayed: self.dice.below(200),
            delay: self.dice.between(50_000, 600_000),
        };
        world.journal.note(format!("{weather:?}"));
        world.journal.met("high latency");
        world.network.set_weather(weather);
        let length = self.dice.between(500, 6000) * 1000;
        self.endings.push((world.now + length, Ending::Weather));
    }

    fn slow_down(&mut self, world: &mut World, id: NodeId) {
        let slowness = self.dice.between(5_000, 400_000);
        let Some(node) = world.seats[&id].node.as_ref() else { return };
        node.slowness.store(slowness, Ordering::Relaxed);
        world.journal.note(format!("{id} has a slow disk: {slowness}us"));
        world.journal.met("slow disk");
        let length = self.dice.between(500, 5000) * 1000;
        self.endings.push((world.now + length, Ending::Speed(id)));
    }

    fn break_disk(&mut self, world: &mut World, id: NodeId) {
        let fault = self.dice.pick(&[Fault::ReadFails, Fault::WriteFails, Fault::SyncFails]);
        let fuse = self.dice.below(12);
        let seat = world.seats.get_mut(&id).expect("every node has a machine");
        if seat.node.is_none() {
            return;
        }
        seat.may_end = true;
        interposed::with_disks(|disks| disks.break_down(id, fault, fuse));
        world.journal.note(format!("{id}: {fault:?} after {fuse} more calls"));
    }

    fn fill_disk(&mut self, world: &mut World, id: NodeId) {
        world.seats.get_mut(&id).expect("every node has a machine").may_end = true;
        interposed::with_disks(|disks| disks.break_down(id, Fault::Full, 0));
        world.journal.note(format!("{id} has a full disk"));
        let length = self.dice.between(200, 5000) * 1000;
        self.endings.push((world.now + length, Ending::Room(id)));
    }

    fn transfer(&mut self, world: &mut World, ids: &[NodeId]) {
        let to = self.dice.pick(ids);
        let Some(leader) = world.leader() else { return };
        let Some(node) = world.seats[&leader].node.as_ref() else { return };
        let Some(raft) = Node::raft(node) else { return };
        world.journal.note(format!("{leader} transfers leadership to {to}"));
        world.journal.met("transfer");
        node.spawn(async move {
            let _ = raft.transfer_leadership(Some(to)).await;
        });
    }
}
