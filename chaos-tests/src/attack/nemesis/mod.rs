//! The kinds of fault. Each nemesis injects its fault, records evidence of the effect, and heals it.

mod clock;
mod disk;
mod fleet;
mod members;
mod network;
mod own;
mod process;

use std::time::Duration;

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::{
    hosts::{Form, Host},
    schedule::Planned,
    world::World,
};
use crate::history::What;

/// A kind of fault, in the order of the table in the README.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Nemesis {
    KillLeader,
    KillFollower,
    KillAll,
    Outage,
    Restart,
    UpgradeController,
    StopLeader,
    StopFollower,
    PartitionLeader,
    PartitionPair,
    Bridge,
    OneWay,
    PortOnly,
    HalfOpen,
    FullDisk,
    SlowDisk,
    FailingDisk,
    ReplaceMember,
    TransferLeader,
    Delay,
    Loss,
    Reorder,
    Duplicate,
    ClockJump,
    Backup,
    KillAgent,
    KillWorker,
    KillShim,
    UpgradeWorker,
    StopWorker,
    PartitionWorker,
    ZombieWorker,
    CloneWorker,
}

/// A sequence of faults. Lanes run concurrently, but each has one fault at a time, so faults that take controllers down never
/// overlap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    Controllers,
    /// Faults that degrade the cluster without taking a member down.
    Weather,
    Fleet,
}

impl Lane {
    pub const ALL: [Lane; 3] = [Lane::Controllers, Lane::Weather, Lane::Fleet];

    /// Returns the minimum and maximum pause between two faults, in milliseconds.
    pub fn rest(self) -> (u64, u64) {
        match self {
            Lane::Controllers => (200, 1500),
            Lane::Weather | Lane::Fleet => (500, 3000),
        }
    }
}

impl Nemesis {
    pub const ALL: [Nemesis; 33] = [
        Nemesis::KillLeader,
        Nemesis::KillFollower,
        Nemesis::KillAll,
        Nemesis::Outage,
        Nemesis::Restart,
        Nemesis::UpgradeController,
        Nemesis::StopLeader,
        Nemesis::StopFollower,
        Nemesis::PartitionLeader,
        Nemesis::PartitionPair,
        Nemesis::Bridge,
        Nemesis::OneWay,
        Nemesis::PortOnly,
        Nemesis::HalfOpen,
        Nemesis::FullDisk,
        Nemesis::SlowDisk,
        Nemesis::FailingDisk,
        Nemesis::ReplaceMember,
        Nemesis::TransferLeader,
        Nemesis::Delay,
        Nemesis::Loss,
        Nemesis::Reorder,
        Nemesis::Duplicate,
        Nemesis::ClockJump,
        Nemesis::Backup,
        Nemesis::KillAgent,
        Nemesis::KillWorker,
        Nemesis::KillShim,
        Nemesis::UpgradeWorker,
        Nemesis::StopWorker,
        Nemesis::PartitionWorker,
        Nemesis::ZombieWorker,
        Nemesis::CloneWorker,
    ];

    pub fn name(self) -> String {
        let value = clap::ValueEnum::to_possible_value(&self).expect("clap skips no variant");
        value.get_name().to_owned()
    }

    pub fn lane(self) -> Lane {
        match self {
            Nemesis::KillLeader
            | Nemesis::KillFollower
            | Nemesis::KillAll
            | Nemesis::Outage
            | Nemesis::Restart
            | Nemesis::UpgradeController
            | Nemesis::StopLeader
            | Nemesis::StopFollower
            | Nemesis::PartitionLeader
            | Nemesis::PartitionPair
            | Nemesis::Bridge
            | Nemesis::OneWay
            | Nemesis::PortOnly
            | Nemesis::HalfOpen
            | Nemesis::FullDisk
            | Nemesis::SlowDisk
            | Nemesis::FailingDisk
            | Nemesis::ReplaceMember
            | Nemesis::TransferLeader => Lane::Controllers,
            Nemesis::Delay
            | Nemesis::Loss
            | Nemesis::Reorder
            | Nemesis::Duplicate
            | Nemesis::ClockJump
            | Nemesis::Backup => Lane::Weather,
            Nemesis::KillAgent
            | Nemesis::KillWorker
            | Nemesis::KillShim
            | Nemesis::UpgradeWorker
            | Nemesis::StopWorker
            | Nemesis::PartitionWorker
            | Nemesis::ZombieWorker
            | Nemesis::CloneWorker => Lane::Fleet,
        }
    }

    /// Returns the minimum and maximum duration of the fault, in milliseconds.
    pub fn hold(self, is_long: bool) -> (u64, u64) {
        match self {
            Nemesis::Restart
            | Nemesis::UpgradeController
            | Nemesis::UpgradeWorker
            | Nemesis::TransferLeader
            | Nemesis::ReplaceMember
            | Nemesis::Backup
            | Nemesis::KillShim
            | Nemesis::CloneWorker => (0, 0),
            Nemesis::KillLeader | Nemesis::KillFollower | Nemesis::KillAll => (0, 3000),
            Nemesis::Outage if is_long => (120_000, 120_000),
            Nemesis::Outage => (10_000, 12_000),
            Nemesis::StopLeader | Nemesis::StopFollower => (300, 5000),
            Nemesis::PartitionLeader
            | Nemesis::PartitionPair
            | Nemesis::Bridge
            | Nemesis::OneWay
            | Nemesis::PortOnly
            | Nemesis::HalfOpen => (1500, 6000),
            Nemesis::FullDisk | Nemesis::SlowDisk | Nemesis::FailingDisk => (1000, 4000),
            Nemesis::Delay | Nemesis::Loss | Nemesis::Reorder | Nemesis::Duplicate => (3000, 8000),
            Nemesis::ClockJump => (2000, 8000),
            Nemesis::KillAgent | Nemesis::KillWorker => (0, 3000),
            // Longer than the lease, and often longer than the `lost_after` of some jobs.
            Nemesis::StopWorker | Nemesis::PartitionWorker => (5000, 18_000),
            Nemesis::ZombieWorker => (0, 1000),
        }
    }

    /// Returns N if the nemesis runs in every Nth round. Outages take minutes and would otherwise dominate a run.
    pub fn every(self) -> usize {
        if self == Nemesis::Outage { 8 } else { 1 }
    }

    /// Returns whether this fault can be injected in the given environment.
    pub fn fits(self, form: Form, has_preload: bool) -> bool {
        let apart = form == Form::Namespaces;
        match self {
            Nemesis::PartitionLeader
            | Nemesis::PartitionPair
            | Nemesis::Bridge
            | Nemesis::OneWay
            | Nemesis::PortOnly
            | Nemesis::HalfOpen
            | Nemesis::Delay
            | Nemesis::Loss
            | Nemesis::Reorder
            | Nemesis::Duplicate
            | Nemesis::PartitionWorker
            | Nemesis::FullDisk => apart,
            Nemesis::SlowDisk | Nemesis::FailingDisk | Nemesis::ClockJump => has_preload,
            Nemesis::KillLeader
            | Nemesis::KillFollower
            | Nemesis::KillAll
            | Nemesis::Outage
            | Nemesis::Restart
            | Nemesis::UpgradeController
            | Nemesis::StopLeader
            | Nemesis::StopFollower
            | Nemesis::ReplaceMember
            | Nemesis::TransferLeader
            | Nemesis::Backup
            | Nemesis::KillAgent
            | Nemesis::KillWorker
            | Nemesis::KillShim
            | Nemesis::UpgradeWorker
            | Nemesis::StopWorker
            | Nemesis::ZombieWorker
            | Nemesis::CloneWorker => true,
        }
    }
}

/// A fault injection in progress.
pub struct Strike<'a> {
    world: &'a World,
    nemesis: Nemesis,
    fault: u64,
    hold: Duration,
    dice: StdRng,
}

/// # Errors
/// Fails if the fault cannot be injected or healed, or the cluster reacts incorrectly.
pub async fn strike(world: &World, planned: &Planned, fault: u64) -> anyhow::Result<()> {
    let strike = &mut Strike {
        world,
        nemesis: planned.nemesis,
        fault,
        hold: planned.hold,
        dice: StdRng::seed_from_u64(planned.dice),
    };
    match planned.nemesis {
        Nemesis::KillLeader => process::kill(strike, Role::Leader).await,
        Nemesis::KillFollower => process::kill(strike, Role::Follower).await,
        Nemesis::KillAll => process::kill_all(strike).await,
        Nemesis::Outage => process::outage(strike).await,
        Nemesis::Restart => process::restart(strike).await,
        Nemesis::UpgradeController => process::upgrade(strike).await,
        Nemesis::StopLeader => process::stop(strike, Role::Leader).await,
        Nemesis::StopFollower => process::stop(strike, Role::Follower).await,
        Nemesis::PartitionLeader => network::partition_leader(strike).await,
        Nemesis::PartitionPair => network::partition_pair(strike).await,
        Nemesis::Bridge => network::bridge(strike).await,
        Nemesis::OneWay => network::one_way(strike).await,
        Nemesis::PortOnly => network::port_only(strike).await,
        Nemesis::HalfOpen => network::half_open(strike).await,
        Nemesis::FullDisk => disk::full(strike).await,
        Nemesis::SlowDisk => disk::slow(strike).await,
        Nemesis::FailingDisk => disk::failing(strike).await,
        Nemesis::ReplaceMember => members::replace(strike).await,
        Nemesis::TransferLeader => members::transfer(strike).await,
        Nemesis::Delay => network::delay(strike).await,
        Nemesis::Loss => network::loss(strike).await,
        Nemesis::Reorder => network::reorder(strike).await,
        Nemesis::Duplicate => network::duplicate(strike).await,
        Nemesis::ClockJump => clock::jump(strike).await,
        Nemesis::Backup => members::backup(strike).await,
        Nemesis::KillAgent => fleet::kill_agent(strike).await,
        Nemesis::KillWorker => fleet::kill_all(strike).await,
        Nemesis::KillShim => fleet::kill_shim(strike).await,
        Nemesis::UpgradeWorker => fleet::upgrade(strike).await,
        Nemesis::StopWorker => fleet::stop(strike).await,
        Nemesis::PartitionWorker => fleet::partition(strike).await,
        Nemesis::ZombieWorker => fleet::zombie(strike).await,
        Nemesis::CloneWorker => fleet::clone(strike).await,
    }
}

/// The Raft role of the controller to target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Leader,
    Follower,
}

impl Strike<'_> {
    fn begin(&self, target: &str) {
        let (fault, nemesis) = (self.fault, self.nemesis.name());
        self.world.journal.record(What::Fault { fault, nemesis, target: target.to_owned() });
    }

    fn met(&self, evidence: String) {
        self.world.journal.record(What::Met { fault: self.fault, evidence });
    }

    fn healed(&self) {
        self.world.journal.record(What::Healed { fault: self.fault });
    }

    async fn wait(&self) {
        tokio::time::sleep(self.hold).await;
    }

    async fn find(&mut self, role: Role) -> anyhow::Result<Host> {
        let leader = self.world.leader().await?;
        match role {
            Role::Leader => Ok(leader),
            Role::Follower => Ok(self.follower_of(leader)),
        }
    }

    fn follower_of(&mut self, leader: Host) -> Host {
        let others = self.world.cluster.controllers().filter(|host| *host != leader).collect();
        self.one_of(others)
    }

    fn one_of<T>(&mut self, mut from: Vec<T>) -> T {
        from.swap_remove(self.dice.random_range(0..from.len()))
    }

    fn worker(&mut self) -> Host {
        self.one_of(self.world.cluster.workers().collect())
    }

    fn named(&self, role: Role, host: Host) -> String {
        let role = match role {
            Role::Leader => "leader",
            Role::Follower => "follower",
        };
        format!("{role}, {}", self.describe(host))
    }

    fn describe(&self, host: Host) -> String {
        match host {
            Host::Controller(_) => format!("controller {}", self.world.cluster.id(host)),
            Host::Worker(number) => format!("worker w{number}"),
            Host::Clients => String::from("the clients"),
        }
    }
}
