//! Keeps jobs running while the worker cannot reach a leader. Jobs are frozen when the worker's
//! [run lease](drigs_core::model::RunLease) expires, so this module asks the other controllers to renew it.

use std::{io, time::Duration};

use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;
use tracing::{debug, warn};

use super::connection::identity::Identity;
use super::disk::Disk;
use crate::data::attempt_dir::DataDir;
use crate::data::contact::{Contact, last_contact};
use crate::system::clock::BootTime;
use drigs_client::{
    rpc::{dialer::Dialer, failover},
    spawn_blocking,
};
use drigs_core::model::{Millis, Recipient, RunLease};

/// Owns the background task that renews the worker's [run lease](drigs_core::model::RunLease).
pub struct Renewal {
    identity: watch::Sender<Identity>,
    _task: AbortOnDropHandle<()>,
}

/// Time without contact with any controller after which the worker asks to renew its [run lease](drigs_core::model::RunLease). The
/// shortest run lease is 22.5 s.
const RENEW_AFTER: Millis = Millis::from_secs(4);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl Renewal {
    pub fn start(
        dir: DataDir,
        disk: Disk,
        dialer: Dialer,
        identity: &Identity,
    ) -> io::Result<Renewal> {
        let file = Contact::open_renewals(&dir, &identity.boot_id)?;
        let (identity, updates) = watch::channel(identity.clone());
        let task = drigs_client::spawn(run(dir, disk, dialer, file, updates));
        Ok(Renewal { identity, _task: AbortOnDropHandle::new(task) })
    }

    /// Tells the background task the worker's current cluster, and which controllers may renew the worker's permission to run jobs.
    pub fn update(&self, identity: &Identity) {
        self.identity.send_replace(identity.clone());
    }
}

async fn run(
    dir: DataDir,
    disk: Disk,
    dialer: Dialer,
    mut file: Contact,
    updates: watch::Receiver<Identity>,
) {
    loop {
        disk.available().await;
        // Read the time before the grant: once the worker has confirmed a new grant, the old one must not extend the lease.
        let sent = BootTime::now();
        let identity = updates.borrow().clone();
        let (dir, boot_id) = (dir.clone(), identity.boot_id.clone());
        let Ok(contact) = spawn_blocking(move || last_contact(&dir, &boot_id)).await else {
            return;
        };
        let is_due = contact.is_some_and(|at| sent.since(at.max(file.last())) >= RENEW_AFTER);
        if is_due && renew_with_any(&dialer, &identity).await {
            let record = move || {
                if let Err(error) = file.record(sent) {
                    warn!(%error, "cannot write the lease renewal time to the worker directory; check the disk, because jobs are paused when the lease expires");
                }
                file
            };
            let Ok(recorded) = spawn_blocking(record).await else { return };
            file = recorded;
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Asks, in parallel, every controller that may renew the worker's [run lease](drigs_core::model::RunLease). Returns whether one
/// did.
async fn renew_with_any(dialer: &Dialer, identity: &Identity) -> bool {
    let Some(cluster_id) = &identity.cluster_id else { return false };
    let lease = RunLease { worker: identity.uuid, version: identity.renewal.version };
    let mut requests = FuturesUnordered::new();
    for (controller, address) in &identity.renewal.controllers {
        let to = Recipient { cluster_id: cluster_id.clone(), controller: *controller };
        requests.push(failover::renew(dialer, address, to, lease));
    }
    while let Some(result) = requests.next().await {
        match result {
            Ok(()) => return true,
            Err(error) => {
                debug!(%error, "a controller did not renew this worker's lease to run jobs")
            }
        }
    }
    false
}
