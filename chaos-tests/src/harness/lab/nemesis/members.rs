//! Machines that join, leave or are reinstalled.

use std::slice;

use super::Injection;
use crate::harness::{
    lab::{health, operator::SIZE},
    target::Target as _,
};

pub fn join(injection: &mut Injection) -> anyhow::Result<()> {
    if injection.lab.machines.len() > SIZE {
        let name = injection.any_machine();
        injection.lab.remove(&name)?;
    }
    injection.begin(&[injection.lab.next_name()]);
    injection.lab.add()?;
    injection.observed("the machine is ready");
    Ok(())
}

pub fn leave(injection: &mut Injection) -> anyhow::Result<()> {
    injection.lab.grow_to(SIZE)?;
    let name = injection.any_machine();
    injection.begin(slice::from_ref(&name));
    injection.lab.remove(&name)?;
    injection.observed("the machine has left");
    Ok(())
}

/// A machine loses its disk without leaving, and joins again with its name and address.
pub fn reinstall(injection: &mut Injection) -> anyhow::Result<()> {
    let name = injection.any_machine();
    injection.begin(slice::from_ref(&name));
    injection.lab.power_off(slice::from_ref(&name))?;
    injection.lab.machine(&name).wipe()?;
    injection.observed("its disk is empty");
    injection.pause(0.0..25.0);
    health::within(60, || injection.lab.access.run_drigs(&["worker", "delete", &name, "--yes"]))?;
    injection.lab.join(&name)
}
