//! Tracks the cluster that the worker has joined and the latest leader's Raft term, and saves both in the worker's identity file.

use std::path::PathBuf;

use tracing::warn;

use crate::model::lineage::{Relation, relation};
use crate::model::{AssignmentStamp, RenewalGrant};
use crate::worker::identity::Identity;

pub struct Membership {
    data_dir: PathBuf,
    identity: Identity,
}

impl Membership {
    pub fn new(data_dir: PathBuf, identity: Identity) -> Self {
        Membership { data_dir, identity }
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

    /// Saves the list of controllers that may renew this worker's run lease (its permission to keep running jobs). Returns whether
    /// the list or its version changed. If it cannot be saved, the worker keeps the old one.
    pub fn set_renewal(&mut self, renewal: RenewalGrant) -> bool {
        if renewal == self.identity.renewal {
            return false;
        }
        let identity = Identity { renewal, ..self.identity.clone() };
        if let Err(error) = identity.save(&self.data_dir) {
            warn!(%error, "cannot save the worker's lease renewal settings; jobs may pause while the cluster has no leader");
            return false;
        }
        self.identity = identity;
        true
    }

    /// Whether a leader's list of assigned attempts is at least as new as the last one accepted. `stamp` is the Raft term and log
    /// index at which the list was sent. Each new term is saved to disk, so that lists from former leaders are rejected even after
    /// a restart.
    pub fn accept(&mut self, stamp: AssignmentStamp) -> anyhow::Result<bool> {
        if stamp < self.identity.stamp {
            return Ok(false);
        }
        if stamp.term != self.identity.stamp.term {
            let stamp = AssignmentStamp { index: 0, ..stamp };
            Identity { stamp, ..self.identity.clone() }.save(&self.data_dir)?;
        }
        self.identity.stamp = stamp;
        Ok(true)
    }
}
