//! Reads the files that `drigs lab --detach` leaves in its directory, and stops such a lab. Benchmarks use this too.

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs,
    path::Path,
    process::{Command, Stdio},
};

use anyhow::Context as _;
use serde::Deserialize;

use crate::process::text;

/// What a client needs to reach the lab, from `lab.env`.
#[derive(Debug)]
pub struct Access {
    /// The controllers' gRPC addresses, separated by commas.
    pub controllers: String,
    pub token: String,
}

/// The lab's processes, from `pids.json`.
#[derive(Debug, Deserialize)]
pub struct Pids {
    pub controllers: BTreeMap<u64, u32>,
    pub workers: BTreeMap<String, u32>,
}

impl Access {
    /// # Errors
    /// If the file is missing or incomplete.
    pub fn read(dir: &Path) -> anyhow::Result<Access> {
        let env = fs::read_to_string(dir.join("lab.env")).context("the lab left no lab.env")?;
        let variable = |name: &str| {
            let prefix = format!("export {name}=");
            let value = env.lines().find_map(|line| line.strip_prefix(&prefix));
            value.map(str::to_owned).with_context(|| format!("lab.env does not set {name}"))
        };
        Ok(Access { controllers: variable("DRIGS_CONTROLLERS")?, token: variable("DRIGS_TOKEN")? })
    }
}

impl Pids {
    /// # Errors
    /// If the file is missing or damaged.
    pub fn read(dir: &Path) -> anyhow::Result<Pids> {
        serde_json::from_value(read_pids(dir)?).context("pids.json is damaged")
    }

    /// Records the pid of a restarted controller, so that [`stop`] finds it.
    ///
    /// # Errors
    /// If the file cannot be read or written.
    pub fn set_controller(dir: &Path, id: u64, pid: u32) -> anyhow::Result<()> {
        let mut pids = read_pids(dir)?;
        pids["controllers"][id.to_string()] = pid.into();
        fs::write(dir.join("pids.json"), pids.to_string()).context("cannot write pids.json")
    }
}

/// Runs `drigs lab stop`. A failure is only printed, because this is called from destructors.
pub fn stop(program: impl AsRef<OsStr>, dir: &Path) {
    let mut command = Command::new(&program);
    match command.args(["lab", "stop", "--dir"]).arg(dir).stdin(Stdio::null()).output() {
        Ok(output) if output.status.success() => {}
        Ok(output) => eprintln!("the lab in {} did not stop:\n{}", dir.display(), text(&output)),
        Err(error) => eprintln!("cannot run {}: {error}", program.as_ref().display()),
    }
}

fn read_pids(dir: &Path) -> anyhow::Result<serde_json::Value> {
    let json = fs::read_to_string(dir.join("pids.json")).context("the lab left no pids.json")?;
    serde_json::from_str(&json).context("pids.json is damaged")
}
