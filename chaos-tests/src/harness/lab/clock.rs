//! The wall clocks of a small lab. The harness has one too, which shows the right time, and advances in a long shutdown.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    process::Command,
    time::UNIX_EPOCH,
};

use super::machine::RECORD;
use crate::harness::process::run;

/// The file from which `clock.c` reads its offset.
pub struct Clock(PathBuf);

pub const HOUR: i64 = 3600;
pub const DAY: i64 = 24 * HOUR;
/// The variables that give a process the clock of the harness.
pub const VARIABLES: [&str; 2] = ["LD_PRELOAD", "CHAOS_CLOCK"];
const LIBRARY: &str = "clock.so";
const OFFSET: &str = "chaos-clock";

/// Builds the library in a lab's record, and makes the lab's process load it.
pub fn prepare(record: &Path, harness: &mut Command) -> anyhow::Result<()> {
    let [source, library, offset] = ["clock.c", LIBRARY, OFFSET].map(|it| record.join(it));
    fs::create_dir_all(record)?;
    fs::write(&source, include_str!("clock.c"))?;
    run(
        "cc",
        &["-O", "-shared", "-fPIC", "-o", &library.to_string_lossy(), &source.to_string_lossy()],
    )?;
    Clock(offset.clone()).set(0)?;
    harness.envs(VARIABLES.into_iter().zip([library, offset]));
    Ok(())
}

/// Returns the right time, in Unix seconds.
pub fn now() -> i64 {
    UNIX_EPOCH.elapsed().expect("the harness is never behind").as_secs().cast_signed()
}

impl Clock {
    pub fn of_harness() -> Clock {
        Clock(Path::new(RECORD).join(OFFSET))
    }

    /// Returns the clock of the machine that has `etc` at `/etc`.
    pub fn of_machine(etc: &Path) -> Clock {
        Clock(etc.join(OFFSET))
    }

    /// Gives a new machine a clock of its own, if the harness has one.
    pub fn install(etc: &Path) -> anyhow::Result<()> {
        if !Clock::of_harness().0.exists() {
            return Ok(());
        }
        fs::create_dir_all(etc)?;
        fs::write(etc.join("ld.so.preload"), format!("{RECORD}/{LIBRARY}\n"))?;
        Clock::of_machine(etc).set_ahead(0)
    }

    /// Sets this clock `seconds` ahead of the right time, also for running processes.
    pub fn set_ahead(&self, seconds: i64) -> anyhow::Result<()> {
        let right = fs::read(Clock::of_harness().0)?.as_slice().try_into()?;
        self.set(i64::from_ne_bytes(right) + seconds)
    }

    fn set(&self, offset: i64) -> anyhow::Result<()> {
        // Processes have the file mapped, so it must never be empty.
        let file = File::options().create(true).write(true).truncate(false).open(&self.0)?;
        Ok(file.write_all_at(&offset.to_ne_bytes(), 0)?)
    }
}
