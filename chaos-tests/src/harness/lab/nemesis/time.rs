//! The faults of small labs: wrong clocks, long shutdowns and late copies of writes.

use anyhow::{bail, ensure};
use rand::{RngExt as _, seq::IndexedRandom as _};
use test_writes::Original;

use super::Injection;
use crate::{
    harness::lab::{
        clock::{self, Clock, DAY, HOUR},
        data::Data,
        health,
        operator::Lab,
        plan::Nemesis,
    },
    history::MAX_CLOCK_ERROR,
};

/// A hardware clock in local time (OpenELEC/OpenELEC.tv#969), years ahead (HelloVolla/ubuntu-touch-beta-tests#79), or reset
/// (projectbuendia/buendia#226).
const ERRORS: [i64; 7] = [7 * HOUR, -7 * HOUR, 40 * DAY, 400 * DAY, 4000 * DAY, -40 * DAY, RESET];
const RESET: i64 = -10_000 * DAY;
/// These exceed the retention periods of workers and controllers, and the lifetime of certificates.
const SHUTDOWN_DAYS: [u64; 4] = [8, 31, 120, 800];
const LOGIN_DAYS: u64 = 30;

pub fn inject(injection: &mut Injection, data: &mut Data) -> anyhow::Result<()> {
    match injection.nemesis {
        Nemesis::WrongClock => wrong_clock(injection, data),
        Nemesis::LongShutdown => long_shutdown(injection, data),
        Nemesis::LateCopies => late_copies(injection, data),
        other => bail!("{} is no fault of small labs", other.name()),
    }
}

/// Some machines boot with the same wrong time. Their clocks are then corrected, while they run or with another boot.
fn wrong_clock(injection: &mut Injection, data: &mut Data) -> anyhow::Result<()> {
    let (all, rng) = (injection.lab.names(), &mut injection.rng);
    let count = if rng.random_bool(0.4) { all.len() } else { rng.random_range(1..=all.len()) };
    let names: Vec<String> = all.sample(rng, count).cloned().collect();
    let error = *ERRORS.choose(rng).expect("there are some");
    // A documented limit: the cluster takes clocks that are behind by less than an earlier shutdown for corrected ones, and moves
    // the expiry of newer logins back.
    let lost_days = if error == RESET { 0 } else { (error.min(0) / DAY).unsigned_abs() };
    data.store(injection.lab, injection.fault, LOGIN_DAYS + lost_days)?;
    injection.begin(&names);
    reboot(injection.lab, &names, error)?;
    // With certificates of another time, a minority reaches no leader.
    let lab = &*injection.lab;
    let submit = || lab.access.run_on(&lab.machines[&names[0]], &["submit", "--", "true"]);
    let outcome = if health::within(15, submit).is_ok() { "a job" } else { "no job" };
    injection.observed(format!("the clocks are {error:+} s off, and {outcome} was accepted there"));
    // The longer time lets the cluster adopt a time that is behind.
    let is_long = error < 0 && count == all.len();
    injection.pause(if is_long { 3.0..35.0 } else { 3.0..8.0 });
    if injection.rng.random_bool(0.5) {
        return reboot(injection.lab, &names, 0);
    }
    names.iter().try_for_each(|name| injection.lab.machine(name).clock().set_ahead(0))
}

fn long_shutdown(injection: &mut Injection, data: &mut Data) -> anyhow::Result<()> {
    let days = *SHUTDOWN_DAYS.choose(&mut injection.rng).expect("there are some");
    data.store(injection.lab, injection.fault, days + LOGIN_DAYS)?;
    // No request is under way for days.
    data.copies.clear();
    let (names, before) = (injection.lab.names(), clock::now());
    injection.begin(&names);
    injection.lab.power_off(&names)?;
    Clock::of_harness().set_ahead(days.cast_signed() * DAY)?;
    ensure!(clock::now() - before > DAY, "the clock of the harness has not moved");
    reboot(injection.lab, &names, 0)?;
    injection.observed(format!("the clocks show {days} days more"));
    Ok(())
}

/// The copies arrive in [`Data::read_after_fault`], in one case of three after a power cut.
fn late_copies(injection: &mut Injection, data: &mut Data) -> anyhow::Result<()> {
    let original =
        if injection.rng.random_bool(0.5) { Original::Reversed } else { Original::Abandoned };
    let (names, cluster) = (injection.lab.names(), data.cluster(injection.lab));
    data.copies = injection.lab.runtime.block_on(cluster.write_all(injection.fault, original))?;
    data.store(injection.lab, injection.fault, LOGIN_DAYS)?;
    injection.begin(&names);
    injection.observed(format!("{} copies of writes: {original:?}", data.copies.len()));
    if injection.rng.random_ratio(1, 3) { reboot(injection.lab, &names, 0) } else { Ok(()) }
}

/// Boots the machines with their clocks `error` seconds ahead of the right time.
fn reboot(lab: &mut Lab, names: &[String], error: i64) -> anyhow::Result<()> {
    lab.power_off(names)?;
    for name in names {
        lab.machine(name).clock().set_ahead(error)?;
        lab.resume(name)?;
        let ahead = lab.machine(name).date("%s")?.parse::<i64>()? - clock::now();
        ensure!((ahead - error).abs() < MAX_CLOCK_ERROR, "the clock of {name} is {ahead} s ahead");
    }
    Ok(())
}
