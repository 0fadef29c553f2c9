//! Power cuts.

use super::Injection;

pub fn cut_any(injection: &mut Injection) -> anyhow::Result<()> {
    let name = injection.any_machine();
    cut(injection, &[name])
}

pub fn cut_leader(injection: &mut Injection) -> anyhow::Result<()> {
    let name = injection.leader()?;
    cut(injection, &[name])
}

pub fn cut_all(injection: &mut Injection) -> anyhow::Result<()> {
    let names = injection.lab.names();
    cut(injection, &names)
}

/// The machines return one by one. A single voter returns before, during or after its replacement.
fn cut(injection: &mut Injection, names: &[String]) -> anyhow::Result<()> {
    injection.begin(names);
    injection.lab.power_off(names)?;
    injection.observed("the machines are off");
    for name in names {
        injection.pause(0.0..35.0 / names.len() as f64);
        injection.lab.resume(name)?;
    }
    Ok(())
}
