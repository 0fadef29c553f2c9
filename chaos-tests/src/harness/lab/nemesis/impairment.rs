//! Lasting faults of machines that still answer: firewalls and full disks. `drigs status` is tried while they last.

use std::{slice, time::Duration};

use anyhow::{Context as _, ensure};
use rand::RngExt as _;

use super::{Injection, firewall};
use crate::harness::{
    cluster::PORT,
    lab::{
        health,
        operator::{RESERVE, SIZE},
        trial,
    },
    tmpfs,
};

#[derive(Clone, Copy)]
pub enum Impairment {
    /// Nobody can call the controller. The machine's own calls work.
    ClosedPort,
    /// Two machines do not reach each other.
    Separated,
    /// The disk has room for the Raft log, but not for job data.
    NoRoom,
}

/// Time for which `drigs status` is watched after it must know the fault. It includes the promotion of a spare.
const WINDOW: Duration = Duration::from_secs(20);

/// Half of the time the spares are off, so that none can replace the voters.
pub fn of_voters(
    injection: &mut Injection,
    names: &[String],
    impairment: Impairment,
) -> anyhow::Result<()> {
    injection.begin(names);
    if injection.rng.random_bool(0.5) {
        let spares = injection.lab.roles()?.spares;
        injection.lab.power_off(&spares)?;
    }
    impair(injection, names, impairment)?;
    injection.expect(trial::check_serves(injection.lab, injection.fault));
    injection.try_claim(names, WINDOW)
}

/// Impairs the first spare by name, and cuts a voter's power. Half of the time there is a second spare, which must get the vote.
pub fn of_spare(injection: &mut Injection, impairment: Impairment) -> anyhow::Result<()> {
    injection.lab.grow_to(SIZE + usize::from(injection.rng.random_bool(0.5)))?;
    let spares = injection.lab.roles()?.spares;
    let (impaired, others) = spares.split_first().context("the lab has no spare")?;
    let voter = injection.voters(1)?;
    injection.begin(slice::from_ref(impaired));
    impair(injection, slice::from_ref(impaired), impairment)?;
    injection.lab.power_off(&voter)?;
    if let Some(other) = others.first() {
        let votes = health::within(90, || {
            let voters = injection.lab.roles()?.voters;
            ensure!(voters.contains(other), "the voters are {voters:?}, although {other} is fit");
            Ok(())
        });
        injection.expect(votes);
    }
    injection.try_claim(slice::from_ref(impaired), WINDOW)
}

fn impair(injection: &Injection, names: &[String], impairment: Impairment) -> anyhow::Result<()> {
    let machines: Vec<_> = names.iter().map(|name| &injection.lab.machines[name]).collect();
    for (machine, other) in machines.iter().zip(machines.iter().rev()) {
        match impairment {
            Impairment::ClosedPort => firewall::block(machine, &format!("tcp dport {PORT}"))?,
            Impairment::Separated => firewall::block(machine, &format!("ip saddr {}", other.ip()))?,
            Impairment::NoRoom => tmpfs::fill(&machine.lib(), RESERVE / 2)?,
        }
    }
    let evidence = health::within(20, || match impairment {
        Impairment::ClosedPort | Impairment::Separated => {
            let dropped = firewall::dropped(machines[0])?;
            ensure!(dropped > 0, "the firewall dropped no packet");
            Ok(format!("{dropped} packets"))
        }
        Impairment::NoRoom => {
            let disk = rustix::fs::statvfs(machines[0].lib())?;
            let free = disk.f_bavail * disk.f_frsize;
            ensure!(free < RESERVE, "the disk has {free} bytes free");
            Ok(format!("{free} bytes free"))
        }
    });
    injection.observed(evidence?);
    Ok(())
}
