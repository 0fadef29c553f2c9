//! Exports the Raft logs of a lab's controllers.
//!
//! After a restore, a new controller starts from a snapshot, so the last controllers may lack earlier entries. The logs are
//! therefore also exported between faults.

use std::{collections::BTreeMap, fs, os::unix::fs::MetadataExt as _, path::Path};

use super::machine::{Machine, RECORD, SCRATCH};
use crate::{
    harness::{finish::export_log, process::run},
    history::Node,
};

/// The numbers under which logs were exported before the end, by [`data_id`].
#[derive(Default)]
pub struct Logs(BTreeMap<u64, Node>);

/// Controller ids stay below this number. A restore reuses them, so they cannot name these logs.
const FIRST_NUMBER: Node = 1000;

impl Logs {
    /// Exports the log of a machine's controller up to the index `last`, in place of its previous export.
    pub fn save(&mut self, machine: &Machine, last: u64) -> anyhow::Result<()> {
        let next = FIRST_NUMBER + self.0.len() as Node;
        let number = *self.0.entry(data_id(&machine.controller_dir())?).or_insert(next);
        export(machine, number, last)
    }
}

/// Exports the log of a machine's controller up to the index `last`, as that of replica `id`.
pub fn export(machine: &Machine, id: Node, last: u64) -> anyhow::Result<()> {
    export_to(Path::new(RECORD), machine, id, last)
}

/// Returns the log of a machine's controller, with one line of JSON for each entry. It does not become part of the record.
pub fn read(machine: &Machine) -> anyhow::Result<String> {
    export_to(Path::new(SCRATCH), machine, 0, u64::MAX)?;
    Ok(fs::read_to_string(Path::new(SCRATCH).join("log-0.jsonl"))?)
}

fn export_to(dir: &Path, machine: &Machine, id: Node, last: u64) -> anyhow::Result<()> {
    // A running controller locks its directory, and opening one writes to it.
    let (from, copy) = (machine.controller_dir(), format!("{SCRATCH}/copy"));
    machine.pause_controller(|| run("cp", &["-a", &from.to_string_lossy(), &copy]))?;
    let exported = export_log(Path::new(&copy), dir, id, last);
    fs::remove_dir_all(&copy)?;
    exported
}

/// Returns a number that identifies a controller's data directory. A tmpfs does not reuse inodes.
pub fn data_id(dir: &Path) -> std::io::Result<u64> {
    dir.metadata().map(|it| (it.dev() << 32) | it.ino())
}
