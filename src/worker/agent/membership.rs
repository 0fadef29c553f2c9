//! Tracks the cluster that the worker has joined and the latest leader's Raft term, and saves both in the worker's identity file.

use std::path::PathBuf;

use tracing::warn;

use super::connection::identity::{Identity, PINNED};
use drigs_core::model::lineage::{Relation, relation};
use drigs_core::model::{AssignmentStamp, RenewalGrant};

pub struct Membership {
    data_dir: PathBuf,
    identity: Identity,
    pub is_pinned: bool,
    /// The Raft term that `worker.json` holds.
    saved_term: u64,
    /// The version of the last [`RenewalGrant`] that could not be saved, so that the failure is logged once.
    unsaved_renewal: Option<u64>,
}

impl Membership {
    pub fn new(data_dir: PathBuf, identity: Identity) -> Self {
        let (is_pinned, saved_term) = (data_dir.join(PINNED).exists(), identity.stamp.term);
        Membership { data_dir, is_pinned, saved_term, unsaved_renewal: None, identity }
    }

    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Saves the id of the cluster that the worker has joined, and returns whether the id changed.
    ///
    /// A recovery or restore makes a copy of a cluster, with a new id. Fails if the worker already belongs to a newer or
    /// conflicting copy of `cluster`.
    pub fn join(&mut self, cluster: &str) -> anyhow::Result<bool> {
        let mut identity = Identity { cluster_id: Some(cluster.into()), ..self.identity.clone() };
        match self.identity.cluster_id.as_deref().map(|own| relation(own, cluster)) {
            Some(Relation::Same) => return Ok(false),
            None | Some(Relation::Newer) => {}
            Some(Relation::Older | Relation::Rival) => anyhow::bail!(
                "cannot join cluster {cluster}: this worker already belongs to a newer or conflicting copy of that cluster, made by a recovery or restore; check --join"
            ),
            // An operator has declared the previous cluster gone, and the new cluster's terms are unrelated.
            Some(Relation::Stranger) => identity.stamp = AssignmentStamp::default(),
        }
        identity.renewal = RenewalGrant::default();
        identity.save(&self.data_dir)?;
        if self.identity.cluster_id.is_some() {
            warn!(
                cluster,
                "the worker joined a different cluster, or a restored copy of its previous cluster; dropping its old assignments (check --join if this is unexpected)"
            );
        }
        self.saved_term = identity.stamp.term;
        self.identity = identity;
        Ok(true)
    }

    /// Saves the addresses of the cluster's controllers. If they cannot be written to disk, they are still used until the worker
    /// restarts.
    pub fn set_controllers(&mut self, controllers: Vec<String>) {
        if controllers != self.identity.controllers {
            self.identity.controllers = controllers;
            if let Err(error) = self.identity.save(&self.data_dir) {
                warn!(%error, "cannot save the controller addresses; the worker will forget the new ones if it restarts");
            }
        }
    }

    /// Saves the list of controllers that may renew this worker's run lease. Returns whether the list or its version changed. If it
    /// cannot be saved, the worker keeps the old one.
    pub fn set_renewal(&mut self, renewal: RenewalGrant) -> bool {
        if renewal == self.identity.renewal {
            return false;
        }
        let identity = Identity { renewal, ..self.identity.clone() };
        if let Err(error) = identity.save(&self.data_dir) {
            if self.unsaved_renewal.replace(identity.renewal.version)
                != Some(identity.renewal.version)
            {
                warn!(%error, "cannot save the worker's lease renewal settings; jobs may pause while the cluster has no leader");
            }
            return false;
        }
        self.identity = identity;
        true
    }

    /// Whether a leader's list of assigned attempts is at least as new as the last one accepted. `stamp` is the Raft term and log
    /// index at which the list was sent. Each new term is saved to disk, so that lists from former leaders are rejected even after
    /// a restart.
    ///
    /// A failed save is retried with the next list. It must not cut off the running jobs, and it is safe: a former leader has no
    /// quorum, and so sends no further lists.
    pub fn accept(&mut self, stamp: AssignmentStamp) -> bool {
        if stamp < self.identity.stamp {
            return false;
        }
        if stamp.term != self.saved_term {
            let first = AssignmentStamp { index: 0, ..stamp };
            match (Identity { stamp: first, ..self.identity.clone() }).save(&self.data_dir) {
                Ok(()) => self.saved_term = stamp.term,
                Err(_) if stamp.term == self.identity.stamp.term => {}
                Err(error) => warn!(%error, "cannot save the leader's term; retrying"),
            }
        }
        self.identity.stamp = stamp;
        true
    }
}
