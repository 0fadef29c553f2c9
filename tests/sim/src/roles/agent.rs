//! A model of the machine agent in `src/machine/agent/mod.rs`: its `run_controller`, `exchange` and `obey`.

use std::{
    collections::BTreeSet,
    sync::mpsc::{Receiver, TryRecvError, channel},
    time::Duration,
};

use drigs_client::api::machines::{MachineHealth, MachineOrders, MachineReport};
use drigs_core::{level::FEATURE_LEVEL, model::Bytes};
use uuid::Uuid;

use crate::network::HostId;
use crate::node::Identity;
use crate::world::{NEVER, SECOND, World};

pub struct Agent {
    host: HostId,
    uuid: Uuid,
    pub address: String,
    pub cluster_id: String,
    pub members: BTreeSet<String>,
    candidates: BTreeSet<String>,
    pub controller: Option<Identity>,
    pub leaving: bool,
    pub off_until: u64,
    next_round: u64,
    exchange: Option<Exchange>,
}

/// Reports that were sent in parallel. The agent acts when the slowest has been answered or has timed out.
struct Exchange {
    inbox: Receiver<MachineOrders>,
    replies: Vec<MachineOrders>,
    not_before: u64,
    deadline: u64,
    is_fallback: bool,
}

const INTERVAL: u64 = 2 * SECOND;
const TIMEOUT: u64 = 3 * SECOND;

impl Agent {
    pub fn new(host: HostId, uuid: Uuid, address: String) -> Agent {
        Agent {
            host,
            uuid,
            address,
            cluster_id: String::new(),
            members: BTreeSet::new(),
            candidates: BTreeSet::new(),
            controller: None,
            leaving: false,
            off_until: 0,
            next_round: 0,
            exchange: None,
        }
    }

    pub fn controller_id(&self) -> Option<u64> {
        self.controller.as_ref().map(|it| it.id)
    }

    pub fn power_off(&mut self, world: &mut World, downtime: u64) {
        world.kill(self.host, true, false, NEVER);
        self.off_until = self.off_until.max(world.now + downtime);
        self.exchange = None;
    }

    /// `loss` is the percentage of calls in which a message is lost or late.
    pub fn step(&mut self, world: &mut World, loss: u64) {
        if world.now < self.off_until.max(self.next_round) {
            return;
        }
        let Some(exchange) = &mut self.exchange else {
            world.network.assign(self.host, &world.machines[&self.host].address);
            world.run_controller(self.host, self.controller.as_ref());
            self.exchange = Some(self.send(world, &self.members, loss));
            return;
        };
        let Some(replies) = exchange.poll(world.now) else { return };
        if let Some(orders) = replies.iter().rfind(|it| it.is_leader) {
            self.obey(world, orders.clone());
        } else if !exchange.is_fallback {
            let named = replies.into_iter().flat_map(|it| it.members.into_values());
            let known: BTreeSet<String> = named.chain(self.candidates.clone()).collect();
            let exchange = self.send(world, &(&known - &self.members), loss);
            self.exchange = Some(Exchange { is_fallback: true, ..exchange });
            return;
        }
        (self.exchange, self.next_round) = (None, world.now + INTERVAL);
    }

    fn send(&self, world: &mut World, addresses: &BTreeSet<String>, loss: u64) -> Exchange {
        let report = MachineReport {
            machine: self.uuid,
            name: format!("machine-{}", self.host),
            cluster_id: self.cluster_id.clone(),
            address: Some(self.address.clone()),
            controller: self.controller_id(),
            leaving: self.leaving,
            health: Some(MachineHealth {
                feature_level: FEATURE_LEVEL,
                room: Bytes::from_gib(1),
                ..MachineHealth::default()
            }),
            ..MachineReport::default()
        };
        let World { machines, network, rng, journal, now, .. } = world;
        let ((sender, inbox), mut wait) = (channel(), 0);
        for (host, machine) in machines.iter().filter(|(_, it)| addresses.contains(&it.address)) {
            // The delays of the report and of the orders. A message that takes until the timeout is lost.
            let mut delays = [0, 0];
            if network.is_silent(self.host, *host) {
                delays[0] = TIMEOUT;
            } else if rng.percent(loss) {
                journal.count("lost or late call");
                delays[rng.below(2) as usize] = rng.below(2 * TIMEOUT);
            }
            wait = wait.max(delays[0] + delays[1]);
            let Some(node) = machine.node.as_ref().filter(|_| delays[0] < TIMEOUT) else {
                continue;
            };
            let Some(autopilot) = node.autopilot() else { continue };
            let (sender, report) = (sender.clone(), report.clone());
            node.spawn(async move {
                tokio::time::sleep(Duration::from_micros(delays[0])).await;
                if let Ok(orders) = autopilot.report(report).await
                    && delays[1] < TIMEOUT
                {
                    // The agent may have stopped waiting.
                    let _ = sender.send(orders);
                }
            });
        }
        let (not_before, deadline) = (*now + wait, *now + TIMEOUT);
        Exchange { inbox, replies: Vec::new(), not_before, deadline, is_fallback: false }
    }

    fn obey(&mut self, world: &World, orders: MachineOrders) {
        self.members = orders.members.values().cloned().collect();
        self.candidates.extend(orders.candidates);
        if orders.retire_controller {
            world.journal.trace(format!("{} retires its controller", self.host));
            world.journal.count("controller retired");
            self.controller = None;
        } else if let (Some(id), None) = (orders.start_controller, &self.controller) {
            world.journal.trace(format!("{} gets controller {id}", self.host));
            let peers = orders.members.into_iter().chain([(id, self.address.clone())]).collect();
            self.controller = Some(Identity { id, peers });
        }
    }
}

impl Exchange {
    fn poll(&mut self, now: u64) -> Option<Vec<MachineOrders>> {
        self.replies.extend(self.inbox.try_iter());
        let is_answered = matches!(self.inbox.try_recv(), Err(TryRecvError::Disconnected));
        let is_finished = now >= self.deadline || is_answered && now >= self.not_before;
        is_finished.then(|| std::mem::take(&mut self.replies))
    }
}
