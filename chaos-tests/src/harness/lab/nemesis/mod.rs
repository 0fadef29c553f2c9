//! Injects the faults of a lab. The caller heals what a fault leaves behind: firewalls, small disks and machines that are off.

mod address;
mod firewall;
mod impairment;
mod injection;
mod members;
mod power;
mod rebuild;
pub mod time;
mod upgrade;

pub use self::injection::Injection;
use self::{impairment::Impairment, rebuild::Recovery};
use super::plan::Nemesis;

pub fn inject(injection: &mut Injection) -> anyhow::Result<()> {
    match injection.nemesis {
        Nemesis::PowerCut => power::cut_any(injection),
        Nemesis::PowerCutLeader => power::cut_leader(injection),
        Nemesis::PowerCutAll => power::cut_all(injection),
        Nemesis::Upgrade => upgrade::plain(injection),
        Nemesis::UpgradePowerCut => upgrade::with_power_cut(injection),
        Nemesis::UpgradeMissed => upgrade::missed(injection),
        Nemesis::UpgradeCrash => upgrade::crashing(injection),
        Nemesis::Join => members::join(injection),
        Nemesis::Leave => members::leave(injection),
        Nemesis::Reinstall => members::reinstall(injection),
        Nemesis::NewAddress => address::change_one(injection),
        Nemesis::NewAddresses => address::change_all(injection),
        Nemesis::FirewallLeader => {
            let leader = injection.leader()?;
            impairment::of_voters(injection, &[leader], Impairment::ClosedPort)
        }
        Nemesis::FirewallFollower => {
            let follower = injection.follower()?;
            impairment::of_voters(injection, &[follower], Impairment::ClosedPort)
        }
        Nemesis::FirewallBetweenVoters => {
            let pair = injection.voters(2)?;
            impairment::of_voters(injection, &pair, Impairment::Separated)
        }
        Nemesis::VoterWithoutRoom => {
            let voter = injection.voters(1)?;
            impairment::of_voters(injection, &voter, Impairment::NoRoom)
        }
        Nemesis::FirewallSpare => impairment::of_spare(injection, Impairment::ClosedPort),
        Nemesis::SpareWithoutRoom => impairment::of_spare(injection, Impairment::NoRoom),
        Nemesis::Restore => rebuild::restore(injection, 1),
        Nemesis::RestoreTwice => rebuild::restore(injection, 2),
        Nemesis::RestoreBesideMajority => rebuild::restore_beside_majority(injection),
        Nemesis::RecoverForgotten => rebuild::recover_unplugged(injection, Recovery::Confirmed),
        Nemesis::RecoverContested => rebuild::recover_unplugged(injection, Recovery::Used),
        Nemesis::WrongClock | Nemesis::LongShutdown | Nemesis::LateCopies => {
            anyhow::bail!("it needs a small lab")
        }
    }
}
