//! The context of one fault: it picks targets and records the fault's progress in the history.

use std::time::Duration;

use anyhow::Context as _;
use rand::{RngExt as _, rngs::StdRng};

use crate::harness::{catalog::Nemesis, hosts::Host, machine::Machine, world::World};
use crate::history::HistoryEvent;

/// A fault injection in progress.
pub struct Injection<'a> {
    pub world: &'a World,
    pub nemesis: Nemesis,
    pub fault: u64,
    /// The worker of the lane, in a run with `--failover`.
    pub own_worker: Option<Host>,
    pub duration: Duration,
    pub rng: StdRng,
}

/// The Raft role of the controller to target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Leader,
    Follower,
}

impl<'a> Injection<'a> {
    pub fn own_machine(&self) -> anyhow::Result<(Host, &'a Machine)> {
        let host = self.own_worker.context("the lane has no worker")?;
        Ok((host, self.world.cluster.machine(host).context("the worker has no machine")?))
    }

    pub fn begin(&self, target: &str) {
        let (fault, nemesis) = (self.fault, self.nemesis.name());
        self.world.journal.record(HistoryEvent::Fault {
            fault,
            nemesis,
            target: target.to_owned(),
        });
    }

    pub fn observed(&self, evidence: String) {
        self.world.journal.record(HistoryEvent::Met { fault: self.fault, evidence });
    }

    pub fn healed(&self) {
        self.world.journal.record(HistoryEvent::Healed { fault: self.fault });
    }

    pub async fn wait(&self) {
        tokio::time::sleep(self.duration).await;
    }

    pub async fn find(&mut self, role: Role) -> anyhow::Result<Host> {
        let leader = self.world.leader().await?;
        match role {
            Role::Leader => Ok(leader),
            Role::Follower => Ok(self.follower_of(leader)),
        }
    }

    pub fn follower_of(&mut self, leader: Host) -> Host {
        let others = self.world.cluster.controllers().filter(|host| *host != leader).collect();
        self.one_of(others)
    }

    pub fn one_of<T>(&mut self, mut from: Vec<T>) -> T {
        from.swap_remove(self.rng.random_range(0..from.len()))
    }

    pub fn worker(&mut self) -> Host {
        self.one_of(self.world.cluster.workers().collect())
    }

    pub fn describe_with_role(&self, role: Role, host: Host) -> String {
        let role = match role {
            Role::Leader => "leader",
            Role::Follower => "follower",
        };
        format!("{role}, {}", self.describe(host))
    }

    pub fn describe(&self, host: Host) -> String {
        match host {
            Host::Controller(_) => format!("controller {}", self.world.cluster.id(host)),
            Host::Worker(number) => format!("worker w{number}"),
            Host::Clients => String::from("the clients"),
        }
    }
}
