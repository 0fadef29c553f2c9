//! Machines that boot with new addresses, and the commands that tell the lab.

use std::{slice, thread};

use super::Injection;
use crate::harness::lab::{health, machine::Machine};

/// Time allowed for one `drigs join`.
const JOIN_SECONDS: u32 = 100;

pub fn change_one(injection: &mut Injection) -> anyhow::Result<()> {
    let name = injection.any_machine();
    renumber(injection, slice::from_ref(&name))?;
    let machine = injection.lab.machine(&name);
    join(machine, "--address", &machine.ip())
}

pub fn change_all(injection: &mut Injection) -> anyhow::Result<()> {
    let has_moved = injection.has_flag("join", "--moved")?;
    renumber(injection, &injection.lab.names())?;
    let machines = || injection.lab.machines.values();
    let all: Vec<String> = machines().map(|it| format!("{}={}", it.name, it.ip())).collect();
    let tell = |machine: &Machine| match has_moved {
        true => join(machine, "--moved", &all.join(",")),
        false => join(machine, "--address", &machine.ip()),
    };
    // All at once, because each command may wait for a quorum.
    thread::scope(|scope| {
        let commands: Vec<_> = machines().map(|it| scope.spawn(|| tell(it))).collect();
        commands.into_iter().try_for_each(|it| it.join().expect("the command does not panic"))
    })
}

fn renumber(injection: &mut Injection, names: &[String]) -> anyhow::Result<()> {
    injection.begin(names);
    injection.lab.power_off(names)?;
    for name in names {
        injection.lab.renumber(name)?;
        injection.lab.resume(name)?;
    }
    injection.observed("the machines have new addresses");
    injection.pause(5.0..25.0);
    Ok(())
}

fn join(machine: &Machine, flag: &str, value: &str) -> anyhow::Result<()> {
    // The command refuses until the agent of a booting machine runs.
    health::within(20, || machine.run(&["drigs", "join", flag, value], JOIN_SECONDS)).map(drop)
}
