//! The kinds of fault, with their lanes, durations and requirements.

use super::hosts::NetworkMode;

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
    HungWorkerDisk,
    ReadOnlyWorkerDisk,
    FullWorkerDisk,
    SuspendWorker,
    IsolateWorker,
    Sigcont,
    KillRunningShim,
    KillPausedShim,
    KillAgentAndShim,
}

/// A sequence of faults. Lanes run concurrently, but each has one fault at a time, so faults that take controllers down never
/// overlap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    Controllers,
    /// Faults that degrade the cluster without taking a member down.
    Background,
    Workers,
    /// The faults of a run with `--failover`. There is one such lane for each worker.
    Machines,
}

impl Lane {
    /// The lanes of which a run has one each.
    pub const ALL: [Lane; 3] = [Lane::Controllers, Lane::Background, Lane::Workers];

    /// Returns the minimum and maximum pause between two faults, in milliseconds.
    pub fn pause_range(self) -> (u64, u64) {
        match self {
            Lane::Controllers | Lane::Machines => (200, 1500),
            Lane::Background | Lane::Workers => (500, 3000),
        }
    }
}

impl Nemesis {
    pub const ALL: [Nemesis; 42] = [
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
        Nemesis::HungWorkerDisk,
        Nemesis::ReadOnlyWorkerDisk,
        Nemesis::FullWorkerDisk,
        Nemesis::SuspendWorker,
        Nemesis::IsolateWorker,
        Nemesis::Sigcont,
        Nemesis::KillRunningShim,
        Nemesis::KillPausedShim,
        Nemesis::KillAgentAndShim,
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
            | Nemesis::ClockJump
            | Nemesis::TransferLeader => Lane::Controllers,
            Nemesis::Delay
            | Nemesis::Loss
            | Nemesis::Reorder
            | Nemesis::Duplicate
            | Nemesis::Backup => Lane::Background,
            Nemesis::KillAgent
            | Nemesis::KillWorker
            | Nemesis::KillShim
            | Nemesis::UpgradeWorker
            | Nemesis::StopWorker
            | Nemesis::PartitionWorker
            | Nemesis::ZombieWorker
            | Nemesis::CloneWorker => Lane::Workers,
            Nemesis::HungWorkerDisk
            | Nemesis::ReadOnlyWorkerDisk
            | Nemesis::FullWorkerDisk
            | Nemesis::SuspendWorker
            | Nemesis::IsolateWorker
            | Nemesis::Sigcont
            | Nemesis::KillRunningShim
            | Nemesis::KillPausedShim
            | Nemesis::KillAgentAndShim => Lane::Machines,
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
            // These count from the start of the next attempt.
            Nemesis::HungWorkerDisk
            | Nemesis::ReadOnlyWorkerDisk
            | Nemesis::FullWorkerDisk
            | Nemesis::SuspendWorker
            | Nemesis::IsolateWorker
            | Nemesis::Sigcont
            | Nemesis::KillRunningShim
            | Nemesis::KillPausedShim
            | Nemesis::KillAgentAndShim => (2000, 4000),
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
            | Nemesis::FullDisk
            | Nemesis::HungWorkerDisk
            | Nemesis::ReadOnlyWorkerDisk
            | Nemesis::FullWorkerDisk
            | Nemesis::SuspendWorker
            | Nemesis::IsolateWorker
            | Nemesis::Sigcont
            | Nemesis::KillRunningShim
            | Nemesis::KillPausedShim
            | Nemesis::KillAgentAndShim => has_namespaces,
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
