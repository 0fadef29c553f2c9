//! `drigs cluster upgrade`, alone and with faults.

use std::{
    fs::File,
    path::{Path, PathBuf},
    process::Child,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, anyhow, ensure};
use rand::RngExt as _;
use rustix::process::Signal;

use super::Injection;
use crate::harness::{
    lab::{
        health,
        machine::{RECORD, last_line},
        operator::{Lab, SIZE},
        release::{self, Release},
    },
    process::{self, log_since},
};

/// A running `drigs cluster upgrade`, and where its output begins in the log.
struct Upgrade {
    child: Child,
    offset: u64,
}

const UPGRADE_SECONDS: u32 = 600;
/// The order of an interrupted command holds for 15 s, during which another upgrade is refused.
const ORDER_LIFETIME: Duration = Duration::from_secs(20);

pub fn plain(injection: &mut Injection) -> anyhow::Result<()> {
    let release = begin(injection, None)?;
    Upgrade::start(injection.lab, &release)?.wait()?;
    injection.observed("the command succeeded");
    wait_for_release(injection.lab, &release)
}

/// One machine or all lose power at a seeded moment. The lab must work again by itself, and the command can be repeated.
pub fn with_power_cut(injection: &mut Injection) -> anyhow::Result<()> {
    let release = begin(injection, None)?;
    let names = match injection.rng.random_bool(0.5) {
        true => injection.lab.names(),
        false => vec![injection.any_machine()],
    };
    let upgrade = Upgrade::start(injection.lab, &release)?;
    injection.pause(1.0..120.0);
    injection.lab.power_off(&names)?;
    let was_running = upgrade.interrupt()?;
    let interrupted = Instant::now();
    let moment = if was_running { "during" } else { "after" };
    injection.observed(format!("the power was cut {moment} the upgrade"));
    injection.pause(0.0..10.0);
    injection.lab.heal()?;
    health::wait_until_settled(injection.lab)?;
    thread::sleep(ORDER_LIFETIME.saturating_sub(interrupted.elapsed()));
    Upgrade::start(injection.lab, &release)?.wait()?;
    wait_for_release(injection.lab, &release)
}

/// A spare is off during the upgrade, and must get the program when it returns.
pub fn missed(injection: &mut Injection) -> anyhow::Result<()> {
    injection.lab.grow_to(SIZE)?;
    let release = begin(injection, None)?;
    let spare = injection.lab.roles()?.spares.pop().context("the lab has no spare")?;
    injection.lab.power_off(std::slice::from_ref(&spare))?;
    // An operator would see that it is offline.
    health::within(60, || match health::reports(injection.lab) {
        Ok(_) => Err(anyhow!("{spare} is still listed as online")),
        Err(_) => Ok(()),
    })?;
    Upgrade::start(injection.lab, &release)?.wait()?;
    injection.observed(format!("the command succeeded without {spare}"));
    injection.lab.resume(&spare)?;
    wait_for_release(injection.lab, &release)
}

/// The new program's controller dies every 8 to 20 s. The upgrade must fail, and no machine may keep the program.
pub fn crashing(injection: &mut Injection) -> anyhow::Result<()> {
    let lifetime = injection.rng.random_range(8..=20);
    let release = begin(injection, Some(lifetime))?;
    let Err(error) = Upgrade::start(injection.lab, &release)?.wait() else {
        injection.observed("the command succeeded");
        injection.expect(Err(anyhow!("the upgrade succeeded, with a crash every {lifetime} s")));
        let repair = Release::build(&format!("{}-repair", injection.fault), None)?;
        return health::within(120, || {
            Upgrade::start(injection.lab, &repair)?.wait()?;
            check_release(injection.lab, &repair)
        });
    };
    injection.observed(format!("{error:#}"));
    health::within(health::RECOVERY_SECONDS, || {
        let reports = health::reports(injection.lab)?;
        let keeps = reports.iter().find(|it| it["program"] == release.hash);
        keeps.map_or(Ok(()), |it| Err(anyhow!("{} keeps the program that crashes", it["name"])))
    })
}

fn begin(injection: &mut Injection, lifetime: Option<u32>) -> anyhow::Result<Release> {
    let release = Release::build(&injection.fault.to_string(), lifetime)?;
    injection.begin(&injection.lab.names());
    Ok(release)
}

fn wait_for_release(lab: &Lab, release: &Release) -> anyhow::Result<()> {
    health::within(health::RECOVERY_SECONDS, || check_release(lab, release))
}

/// Checks that all machines have the program, and that the lab has its feature level.
fn check_release(lab: &Lab, release: &Release) -> anyhow::Result<()> {
    for report in health::reports(lab)? {
        ensure!(report["program"] == release.hash, "{} lacks the new program", report["name"]);
    }
    let level = lab.access.view()?.feature_level;
    ensure!(level == release::feature_level()?, "the feature level stays at {level}");
    Ok(())
}

impl Upgrade {
    fn start(lab: &Lab, release: &Release) -> anyhow::Result<Upgrade> {
        let log = File::options().create(true).append(true).open(log_path())?;
        let offset = log.metadata()?.len();
        let mut command =
            lab.access.command(&["cluster", "upgrade", &release.path], UPGRADE_SECONDS);
        Ok(Upgrade { child: command.stdout(log.try_clone()?).stderr(log).spawn()?, offset })
    }

    fn wait(mut self) -> anyhow::Result<()> {
        let status = self.child.wait()?;
        let printed = log_since(&log_path(), self.offset);
        ensure!(
            status.success(),
            "the upgrade {}: {}",
            process::describe(status),
            last_line(&printed)
        );
        Ok(())
    }

    /// Ends the command, and returns whether it was still running.
    fn interrupt(mut self) -> anyhow::Result<bool> {
        if self.child.try_wait()?.is_some() {
            return Ok(false);
        }
        process::send(self.child.id(), Signal::TERM)?;
        self.child.wait()?;
        Ok(true)
    }
}

fn log_path() -> PathBuf {
    Path::new(RECORD).join("logs/upgrade.log")
}
