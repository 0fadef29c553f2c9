//! Fault injection. Each nemesis injects its fault, records evidence of the effect, and heals it.

mod clock;
mod disk;
mod failover;
mod injection;
mod members;
mod network;
mod probe;
mod process;
mod workers;

use rand::{SeedableRng as _, rngs::StdRng};

use self::{
    failover::Fault,
    injection::{Injection, Role},
};
use super::{catalog::Nemesis, hosts::Host, schedule::PlannedFault, world::World};

/// Injects one fault. `worker` is the worker of the lane, if the lane has one.
///
/// # Errors
/// Fails if the fault cannot be injected or healed, or the cluster reacts incorrectly.
pub async fn inject(
    world: &World,
    planned: &PlannedFault,
    fault: u64,
    worker: Option<Host>,
) -> anyhow::Result<()> {
    let injection = &mut Injection {
        world,
        nemesis: planned.nemesis,
        fault,
        own_worker: worker,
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
        Nemesis::HungWorkerDisk => failover::inject(injection, Fault::HungDisk).await,
        Nemesis::ReadOnlyWorkerDisk => failover::inject(injection, Fault::ReadOnlyDisk).await,
        Nemesis::FullWorkerDisk => failover::inject(injection, Fault::FullDisk).await,
        Nemesis::SuspendWorker => failover::inject(injection, Fault::Suspend).await,
        Nemesis::IsolateWorker => failover::inject(injection, Fault::Isolate).await,
        Nemesis::Sigcont => failover::inject(injection, Fault::Sigcont).await,
        Nemesis::KillRunningShim => failover::inject(injection, Fault::KillRunningShim).await,
        Nemesis::KillPausedShim => failover::inject(injection, Fault::KillPausedShim).await,
        Nemesis::KillAgentAndShim => failover::inject(injection, Fault::KillAgentAndShim).await,
    }
}
