//! Decides whether an assigned attempt may start now, must wait, or is refused.

use std::{io, sync::Arc};

use super::directories::Directories;
use super::peers::{Blocked, Peers, Reaction};
use super::removals::Removals;
use super::starts;
use crate::agent::attempts::{Attempts, lifecycle::Conditions};
use crate::agent::{config::Config, gpu::Gpus, pressure::Pressure};
use crate::data::{attempt_dir::DataDir, contact::Contact};
use crate::system::clock::BootTime;
use drigs_client::rpc::session::Welcome;
use drigs_core::model::{Assignment, AttemptId, Problem, TaskId};

/// The checks before a start: of the worker's lease, the job's user, its directory and its other nodes.
pub struct Admission {
    config: Arc<Config>,
    dir: DataDir,
    boot_id: String,
    contact: Contact,
    removals: Removals,
    directories: Directories,
    peers: Peers,
}

/// A check that has ended in the background.
pub enum Checked {
    Directory,
    Peers(AttemptId, Option<Blocked>),
}

impl Admission {
    pub fn new(
        config: Arc<Config>,
        dir: DataDir,
        boot_id: String,
        contact: Contact,
        removals: Removals,
    ) -> Admission {
        let (directories, peers) = (Directories::default(), Peers::default());
        Admission { config, dir, boot_id, contact, removals, directories, peers }
    }

    /// Applies the cluster's list of removed users.
    pub fn follow(&mut self, welcome: &Welcome) {
        self.removals.update(welcome, self.config.ways.tls());
    }

    pub fn record_contact(&mut self, sent: BootTime) -> io::Result<()> {
        self.contact.record(sent)
    }

    /// Returns what keeps an attempt from starting, and begins the checks that it still needs. `blocker` says why the worker can start
    /// no job at all.
    pub fn conditions(
        &mut self,
        assignment: &Assignment,
        blocker: Option<String>,
        pressure: &Pressure,
        gpus: &Gpus,
    ) -> Conditions {
        let blocker = blocker.or_else(|| pressure.low_memory(&assignment.spec));
        let (low_disk, missing_room) =
            (pressure.low_disk(assignment), pressure.missing_room(assignment));
        let removal = self.removals.admit(assignment);
        let directory = self.directories.admit(&self.config, assignment);
        let is_undecided = !starts::is_leased(assignment, &self.contact, &self.dir, &self.boot_id)
            || !self.peers.admit(assignment)
            || gpus.must_wait(&assignment.slice.gpus)
            || directory != Ok(true)
            || removal == Ok(false);
        let (missing_directory, refusal) = (directory.err(), removal.err());
        let needs_empty_directory = self.directories.is_missing(assignment);
        Conditions {
            blocker,
            missing_directory,
            needs_empty_directory,
            is_undecided,
            low_disk,
            missing_room,
            refusal,
        }
    }

    /// Call it after asking for the conditions of all waiting attempts. See [`Directories::forget_refusals`].
    pub fn forget_refusals(&mut self) {
        self.directories.forget_refusals();
    }

    /// Waits for the end of a check. Returns `None` if none is running. Cancel-safe.
    pub async fn next(&mut self) -> Option<Checked> {
        tokio::select! {
            Some(()) = self.directories.next() => Some(Checked::Directory),
            Some((attempt, blocked)) = self.peers.next() => Some(Checked::Peers(attempt, blocked)),
            else => None,
        }
    }

    /// Decides what to do about an attempt that cannot connect to another of its nodes.
    pub fn on_peer_blocked(&mut self, assignment: &Assignment, blocked: Blocked) -> Reaction {
        self.peers.react(assignment, blocked)
    }

    pub fn on_peers_reached(&mut self, task: TaskId) {
        self.peers.clear(task);
    }

    /// See [`Directories::localize`].
    pub fn localize(&self, assignment: &Assignment) -> Assignment {
        self.directories.localize(assignment)
    }

    pub fn problem(&self) -> Option<Problem> {
        self.removals.problem()
    }

    /// Forgets the checks of attempts that are no longer assigned.
    pub fn prune(&mut self, attempts: &Attempts) {
        self.peers.prune(|it| attempts.assignment(it).is_some());
        self.directories.prune(&|it| attempts.assignment(it).is_some());
    }
}
