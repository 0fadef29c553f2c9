//! Fast failover: a worker without contact freezes its attempts, so that their tasks can soon restart elsewhere. See
//! `docs/decisions/0043-fast-failover.md`.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::model::{Millis, is_default};

/// The failover timeout of a new cluster: the time within which tasks leave a dead machine.
pub const DEFAULT_FAILOVER: Millis = Millis::from_secs(180);
pub const MIN_FAILOVER: Millis = Millis::from_secs(30);
pub const MAX_FAILOVER: Millis = Millis::from_secs(3600);

/// The replicated record of which controllers can renew a worker's run lease. The run lease is the time for which the worker's
/// attempts keep executing after its last contact with a controller.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Renewers {
    /// Increases when the controllers change and when the worker reconnects. A controller that has fenced a version never renews
    /// that version or an earlier one.
    pub version: u64,
    /// The ids of the controllers that the worker is told to ask for renewals.
    pub controllers: BTreeSet<u64>,
    /// Controllers of earlier versions, which the worker may still ask until it confirms that it has the current version.
    #[serde(default, skip_serializing_if = "is_default")]
    pub former: BTreeSet<u64>,
}

/// The leader's permission for a worker to renew its run lease with certain controllers, whether or not they lead.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RenewalGrant {
    /// The version of the worker's [`Renewers`], which the worker presents with each renewal.
    pub version: u64,
    /// The address of each controller, by id.
    pub controllers: BTreeMap<u64, String>,
}

/// The part of a worker's heartbeat from which the leader chooses the controllers that renew the worker's run lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RenewalReport {
    /// The kernel's boot id. A controller with the same id runs on the worker's machine.
    pub machine: String,
    /// The version of the [`RenewalGrant`] that the worker has saved.
    pub version: u64,
}

/// The controller that a renewal or fence request is meant for. Another controller at the same address must reject the request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recipient {
    pub cluster_id: String,
    pub controller: u64,
}

/// One version of a worker's run lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RunLease {
    pub worker: Uuid,
    pub version: u64,
}

/// A controller's confirmation that it has durably stopped renewing some run leases.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FenceReply {
    /// The kernel's boot id on the controller's machine.
    pub machine: String,
    /// For each lease in the request, the time since the controller may last have renewed it.
    pub ages: Vec<Millis>,
}

/// Returns the run lease for a failover timeout. The last quarter of the timeout covers clock drift, freezing and rescheduling.
pub fn run_lease(failover: Millis) -> Millis {
    Millis(failover.0 / 4 * 3)
}

impl Renewers {
    /// Returns every controller that the worker may be asking for renewals.
    pub fn all(&self) -> impl Iterator<Item = u64> + '_ {
        self.controllers.union(&self.former).copied()
    }
}
