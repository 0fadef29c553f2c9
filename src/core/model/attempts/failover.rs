//! Fast failover: a worker that cannot reach any controller freezes its attempts, so that their tasks can soon restart elsewhere.
//! See `docs/internals/decisions/0043-fast-failover.md`.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::model::{Millis, Timestamp, is_default};

/// The default failover timeout: the time within which a dead machine's tasks are rescheduled on other workers.
pub const DEFAULT_FAILOVER: Millis = Millis::from_secs(180);
pub const MIN_FAILOVER: Millis = Millis::from_secs(30);
pub const MAX_FAILOVER: Millis = Millis::from_secs(3600);

/// The replicated record of which controllers can renew a worker's run lease. The run lease is the time for which the worker's
/// attempts keep executing after its last contact with a controller.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Renewers {
    /// The version number of the worker's [run lease](crate::model::RunLease). It increases when the worker reconnects, and when
    /// the set of controllers that may renew the lease changes.
    ///
    /// The leader revokes a lease by version: a controller that is told to stop renewing version N permanently refuses all versions
    /// up to N.
    pub version: u64,
    /// The ids of the controllers that may currently renew the worker's [run lease](crate::model::RunLease).
    pub controllers: BTreeSet<u64>,
    /// Controllers that were removed from the list of those that may renew the worker's [run lease](crate::model::RunLease). They
    /// are remembered until the worker confirms that it has the new list, because until then it may still ask them for renewals.
    #[serde(default, skip_serializing_if = "is_default")]
    pub former: BTreeSet<u64>,
}

/// The replicated record of a worker's latest connection to a leader. Empty below feature level 13.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Connection {
    /// Increases whenever the worker registers or is marked reachable again. A leader answers a worker only after one of these.
    pub number: u64,
    /// The time since which the worker has not been marked unreachable.
    pub since: Timestamp,
    #[serde(default, skip_serializing_if = "is_default")]
    pub silence: Silence,
}

/// How far the countdown for a worker without contact had advanced when a leader last recorded it. The next leader continues from
/// there. The values are durations, because cluster time can jump forward.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Silence {
    /// A lower bound on the time since the worker's last report. It counts from the start of the first term without a report if
    /// the previous leader recorded nothing.
    pub length: Millis,
    /// The version of the run lease that the controllers in `fenced` refuse to renew.
    pub version: u64,
    /// For each fenced controller, a lower bound on the time since it last renewed the run lease.
    pub fenced: Vec<(u64, Millis)>,
}

/// Tells a worker which controllers, leader or not, may renew its run lease: its time-limited permission to keep executing
/// attempts. Sent by the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RenewalGrant {
    /// The version of the worker's [run lease](crate::model::RunLease), from [`Renewers`]. The worker sends it with each renewal
    /// request.
    pub version: u64,
    /// The address of each controller, by id.
    pub controllers: BTreeMap<u64, String>,
}

/// The part of a worker's heartbeat that the leader uses to choose which controllers may renew the worker's
/// [run lease](crate::model::RunLease).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RenewalReport {
    /// The kernel's boot id on the worker's machine. A controller with the same boot id runs on that machine.
    pub machine: String,
    /// Tells the leader which list of controllers the worker uses to renew its lease: the version of the last [`RenewalGrant`] that
    /// the worker has saved.
    pub version: u64,
}

/// Names the cluster and controller that a request about workers' [run leases](crate::model::RunLease) is meant for. If a different
/// controller is listening at the same address, it must reject the request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recipient {
    pub cluster_id: String,
    pub controller: u64,
}

/// Identifies one version of a worker's run lease: its time-limited permission to keep executing attempts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RunLease {
    pub worker: Uuid,
    pub version: u64,
}

/// A controller's confirmation that it has durably stopped renewing the requested [run leases](crate::model::RunLease).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FenceReply {
    /// The kernel's boot id on the controller's machine.
    pub machine: String,
    /// How long ago this controller may last have renewed each [run lease](crate::model::RunLease). There is one entry for each
    /// lease that the controller was asked to stop renewing.
    pub ages: Vec<Millis>,
}

/// Returns how long a worker may keep executing tasks without contact with a controller, which is three quarters of the given
/// failover timeout. The remaining quarter allows for clock drift, for pausing the tasks, and for rescheduling them elsewhere.
pub fn run_lease(failover: Millis) -> Millis {
    Millis(failover.0 / 4 * 3)
}

impl Renewers {
    /// Returns every controller, current or former, that the worker may be asking to renew its lease.
    pub fn all(&self) -> impl Iterator<Item = u64> + '_ {
        self.controllers.union(&self.former).copied()
    }
}
