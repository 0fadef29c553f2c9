//! Records which CPUs and GPUs the steps of a job hold. The record is a locked file on the job's first node, shared by the
//! processes that serve the steps there.

use std::{
    fs::OpenOptions,
    io::{self, Read as _},
    os::unix::fs::{FileExt as _, OpenOptionsExt as _},
};

use rustix::process::Signal;
use serde::{Deserialize, Serialize};

use crate::{data::attempt_dir::AttemptDir, system::process::Process};
use drigs_client::api::step::{Event, Share, usable_cpus};
use drigs_core::model::AllocatedNode;

const FILE: &str = "steps.json";
/// The signal that tells a waiting step that resources were released.
const RELEASED: Signal = Signal::IO;

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Reservations {
    next_number: u32,
    /// A counter that increases whenever a step releases its CPUs and GPUs. Waiting steps compare it to notice a release.
    version: u64,
    /// The process that serves each step, and the step's resources. A step whose process has died holds nothing.
    held: Vec<(Process, Vec<Share>)>,
    waiting: Vec<Process>,
}

/// Reserves CPUs and GPUs (`shares`) on the job's `nodes` for the step that the calling process serves, and returns the step's
/// number. If other steps leave too little free, reserves nothing and returns the resources in use.
pub fn reserve(dir: &AttemptDir, nodes: &[AllocatedNode], shares: Vec<Share>) -> io::Result<Event> {
    update(dir, |all, own| {
        if !all.has_free(nodes, &shares) {
            return all.in_use();
        }
        if !shares.is_empty() {
            all.held.push((own, shares));
        }
        all.next_number += 1;
        Event::Reserved { number: all.next_number - 1 }
    })
}

/// Checks whether any step has released CPUs or GPUs since the reservations had the given `version`. If so, returns the resources
/// still in use. If not, registers the calling process to get a signal at the next release.
pub fn changes_since(dir: &AttemptDir, version: u64) -> io::Result<Option<Event>> {
    update(dir, |all, own| {
        if all.version == version && !all.waiting.contains(&own) {
            all.waiting.push(own);
        }
        (all.version != version).then(|| all.in_use())
    })
}

/// Releases the resources that the calling process holds.
pub fn release(dir: &AttemptDir) -> io::Result<()> {
    update(dir, |all, own| all.release(|holder| holder == own))
}

/// Locks the file of step reservations, lets `change` modify them, and saves the result. `change` also receives the identity of the
/// calling process.
fn update<T>(
    dir: &AttemptDir,
    change: impl FnOnce(&mut Reservations, Process) -> T,
) -> io::Result<T> {
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false).mode(0o600);
    let mut file = options.open(dir.path().join(FILE))?;
    file.lock()?;
    let mut old = Vec::new();
    file.read_to_end(&mut old)?;
    let before =
        if old.is_empty() { Reservations::default() } else { serde_json::from_slice(&old)? };
    let mut all = before.clone();
    all.release(|holder| !holder.is_alive());
    let result = change(&mut all, Process::current()?);
    if all != before {
        // Padding replaces the old contents in one write, so a process that is killed leaves a valid file.
        let mut new = serde_json::to_vec(&all)?;
        new.resize(new.len().max(old.len()), b' ');
        file.write_all_at(&new, 0)?;
    }
    Ok(result)
}

impl Reservations {
    fn shares(&self) -> impl Iterator<Item = &Share> {
        self.held.iter().flat_map(|(_, shares)| shares)
    }

    fn in_use(&self) -> Event {
        Event::InUse { shares: self.shares().cloned().collect(), version: self.version }
    }

    fn has_free(&self, nodes: &[AllocatedNode], wanted: &[Share]) -> bool {
        wanted.iter().all(|share| {
            let others = || self.shares().filter(|other| other.node == share.node);
            let cpus: u64 = others().chain([share]).map(|it| u64::from(it.cpus)).sum();
            let is_taken = |gpu| others().any(|other| other.gpus.contains(gpu));
            nodes.get(share.node as usize).is_some_and(|node| cpus <= usable_cpus(node).into())
                && !share.gpus.iter().any(is_taken)
        })
    }

    fn release(&mut self, is_released: impl Fn(Process) -> bool) {
        let count = self.held.len();
        self.held.retain(|(holder, _)| !is_released(*holder));
        if self.held.len() < count {
            self.version += 1;
            // A waiting step that misses the signal also checks periodically.
            self.waiting.drain(..).for_each(|waiting| drop(waiting.signal(RELEASED)));
        }
    }
}
