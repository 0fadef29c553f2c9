//! The kinds of fault. Each nemesis injects its fault, records evidence of the effect, and heals it.

mod clock;
mod disk;
mod members;
mod network;
mod probe;
mod process;
mod workers;

use std::time::Duration;

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::{
    hosts::{Host, NetworkMode},
    schedule::PlannedFault,
    world::World,
};
use crate::history::HistoryEvent;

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
    Background,
    Workers,
}

impl Lane {
    pub const ALL: [Lane; 3] = [Lane::Controllers, Lane::Background, Lane::Workers];

    /// Returns the minimum and maximum pause between two faults, in milliseconds.
    pub fn pause_range(self) -> (u64, u64) {
        match self {
            Lane::Controllers => (200, 1500),
            Lane::Background | Lane::Workers => (500, 3000),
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
            | Nemesis::Backup => Lane::Background,
            Nemesis::KillAgent
            | Nemesis::KillWorker
            | Nemesis::KillShim
            | Nemesis::UpgradeWorker
            | Nemesis::StopWorker
            | Nemesis::PartitionWorker
            | Nemesis::ZombieWorker
            | Nemesis::CloneWorker => Lane::Workers,
        }
    }

    /// Returns the minimum and maximum duration of the fault, in milliseconds.
    pub fn duration_range(self, is_long: bool) -> (u64, u64) {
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
    pub fn round_interval(self) -> usize {
        if self == Nemesis::Outage { 8 } else { 1 }
    }

    /// Returns whether this fault can be injected in the given environment.
    pub fn is_supported(self, mode: NetworkMode, has_preload: bool) -> bool {
        let has_namespaces = mode == NetworkMode::Namespaces;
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
            | Nemesis::FullDisk => has_namespaces,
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
pub struct Injection<'a> {
    world: &'a World,
    nemesis: Nemesis,
    fault: u64,
    duration: Duration,
    rng: StdRng,
}

/// # Errors
/// Fails if the fault cannot be injected or healed, or the cluster reacts incorrectly.
pub async fn inject(world: &World, planned: &PlannedFault, fault: u64) -> anyhow::Result<()> {
    let injection = &mut Injection {
        world,
        nemesis: planned.nemesis,
        fault,
        duration: planned.duration,
        rng: StdRng::seed_from_u64(planned.seed),
    };
    match planned.nemesis {
        Nemesis::KillLeader => process::kill(injection, Role::Leader).await,
        Nemesis::KillFollower => process::kill(injection, Role::Follower).await,
        Nemesis::KillAll => process::kill_all(injection).await,
        Nemesis::Outage => process::outage(injection).await,
        Nemesis::Restart => process::restart(injection).await,
        Nemesis::UpgradeController => process::upgrade(injection).await,
        Nemesis::StopLeader => process::stop(injection, Role::Leader).await,
        Nemesis::StopFollower => process::stop(injection, Role::Follower).await,
        Nemesis::PartitionLeader => network::partition_leader(injection).await,
        Nemesis::PartitionPair => network::partition_pair(injection).await,
        Nemesis::Bridge => network::bridge(injection).await,
        Nemesis::OneWay => network::one_way(injection).await,
        Nemesis::PortOnly => network::port_only(injection).await,
        Nemesis::HalfOpen => network::half_open(injection).await,
        Nemesis::FullDisk => disk::full(injection).await,
        Nemesis::SlowDisk => disk::slow(injection).await,
        Nemesis::FailingDisk => disk::failing(injection).await,
        Nemesis::ReplaceMember => members::replace(injection).await,
        Nemesis::TransferLeader => members::transfer(injection).await,
        Nemesis::Delay => network::delay(injection).await,
        Nemesis::Loss => network::loss(injection).await,
        Nemesis::Reorder => network::reorder(injection).await,
        Nemesis::Duplicate => network::duplicate(injection).await,
        Nemesis::ClockJump => clock::jump(injection).await,
        Nemesis::Backup => members::backup(injection).await,
        Nemesis::KillAgent => workers::kill_agent(injection).await,
        Nemesis::KillWorker => workers::kill_all(injection).await,
        Nemesis::KillShim => workers::kill_shim(injection).await,
        Nemesis::UpgradeWorker => workers::upgrade(injection).await,
        Nemesis::StopWorker => workers::stop(injection).await,
        Nemesis::PartitionWorker => workers::partition(injection).await,
        Nemesis::ZombieWorker => workers::zombie(injection).await,
        Nemesis::CloneWorker => workers::clone(injection).await,
    }
}

/// The Raft role of the controller to target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Leader,
    Follower,
}

impl Injection<'_> {
    fn begin(&self, target: &str) {
        let (fault, nemesis) = (self.fault, self.nemesis.name());
        self.world.journal.record(HistoryEvent::Fault {
            fault,
            nemesis,
            target: target.to_owned(),
        });
    }

    fn observed(&self, evidence: String) {
        self.world.journal.record(HistoryEvent::Met { fault: self.fault, evidence });
    }

    fn healed(&self) {
        self.world.journal.record(HistoryEvent::Healed { fault: self.fault });
    }

    async fn wait(&self) {
        tokio::time::sleep(self.duration).await;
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
        from.swap_remove(self.rng.random_range(0..from.len()))
    }

    fn worker(&mut self) -> Host {
        self.one_of(self.world.cluster.workers().collect())
    }

    fn describe_with_role(&self, role: Role, host: Host) -> String {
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
