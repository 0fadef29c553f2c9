//! Renews workers' [run leases](drigs_core::model::RunLease), even without a Raft quorum, until the leader fences a lease by
//! telling this controller to stop. Fenced leases are saved in `fences.json`.

use std::{fs, io, path::Path, sync::Arc};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tracing::error;

use crate::raft::{Raft, Steady};
use crate::{
    auth::admission::Admission,
    workers::failover::{Fences, Renewals},
};
use drigs_client::api::{ApiError, ErrorKind};
use drigs_client::rpc::{
    admit::{AdmitWorker as _, Credentials},
    auth,
    failover::RunLeaseHandler,
};
use drigs_core::model::{FenceReply, Recipient, RunLease};

#[derive(Clone)]
pub struct Renewer(Arc<Inner>);

struct Inner {
    raft: Raft,
    admission: Admission,
    /// The kernel's boot id, which identifies the machine that this controller runs on.
    machine: String,
    /// Counts suspended time, as the workers do.
    clock: Steady,
    renewals: Mutex<Renewals>,
    /// The leases that this controller refuses to renew, as last saved to `fences.json`. The lock is held while the file is
    /// written, so that an older copy never replaces a newer one.
    saved: Mutex<Fences>,
}

#[derive(Serialize, Deserialize)]
struct FenceFile {
    /// The ID of the cluster for which `fences.json` was written. The file's lease versions are not valid in another cluster, or in
    /// this one after a restore or recovery.
    cluster_id: String,
    fences: Fences,
}

const FILE: &str = "fences.json";

impl Renewer {
    pub fn open(raft: Raft, admission: Admission, clock: Steady) -> Renewer {
        let path = raft.dir().join(FILE);
        let fences = read(&path, &raft.cluster_id()).unwrap_or_else(|error| {
            error!(path = %path.display(), %error, "cannot read the file of revoked worker leases, so this controller will not renew any lease; when all workers are reachable, delete the file and restart the controller");
            Fences::refuse_all()
        });
        Renewer(Arc::new(Inner {
            raft,
            admission,
            machine: drigs_client::proc::boot_id().unwrap_or_default(),
            renewals: Mutex::new(Renewals::new(fences.clone(), clock.now())),
            clock,
            saved: Mutex::new(fences),
        }))
    }

    /// Makes this controller stop renewing the given worker leases, and returns once that decision is saved to disk.
    pub async fn fence_locally(&self, leases: Vec<RunLease>) -> Result<FenceReply, ApiError> {
        let fence =
            |it: &RunLease| self.0.renewals.lock().fence(it.worker, it.version, self.0.clock.now());
        let ages = leases.iter().map(fence).collect();
        if !leases.is_empty() {
            let inner = self.0.clone();
            let saved = self.0.raft.executor().blocking(move || inner.save()).await;
            saved.unwrap_or_else(|_| Err(io::ErrorKind::Interrupted.into())).map_err(|error| {
                ApiError::new(ErrorKind::Internal, format!("cannot write {FILE}: {error}"))
            })?;
        }
        Ok(FenceReply { machine: self.0.machine.clone(), ages })
    }

    fn check_recipient(&self, to: &Recipient) -> Result<(), ApiError> {
        if to.controller == self.0.raft.id() && to.cluster_id == self.0.raft.cluster_id() {
            return Ok(());
        }
        let message = "lease request refused: it names a different controller or cluster; this controller may have taken over another's address";
        Err(ApiError::new(ErrorKind::Conflict, message))
    }
}

#[tonic::async_trait]
impl RunLeaseHandler for Renewer {
    async fn renew(
        &self,
        caller: Credentials,
        to: Recipient,
        lease: RunLease,
    ) -> Result<(), ApiError> {
        let admitted = self.0.admission.admit_worker_peer(caller.token.as_deref(), caller.peer);
        if !admitted.await?.can_act_for(lease.worker) {
            let message = "a worker can renew only its own lease to run jobs";
            return Err(ApiError::new(ErrorKind::Denied, message));
        }
        self.check_recipient(&to)?;
        match self.0.renewals.lock().renew(lease.worker, lease.version, self.0.clock.now()) {
            true => Ok(()),
            false => Err(ApiError::new(
                ErrorKind::Conflict,
                "the leader has marked this worker as unreachable; the worker must reconnect to the leader",
            )),
        }
    }

    async fn fence(
        &self,
        caller: Credentials,
        to: Recipient,
        leases: Vec<RunLease>,
    ) -> Result<FenceReply, ApiError> {
        if !self.0.admission.authenticate_unmetered(&caller).await?.is_cluster() {
            return Err(auth::invalid_token());
        }
        self.check_recipient(&to)?;
        self.fence_locally(leases).await
    }
}

impl Inner {
    /// Atomically rewrites `fences.json`, the list of leases that this controller refuses to renew, if the list has changed.
    fn save(&self) -> io::Result<()> {
        let mut saved = self.saved.lock();
        let fences = self.renewals.lock().fences().clone();
        if fences == *saved {
            return Ok(());
        }
        let (dir, content) =
            (self.raft.dir(), FenceFile { cluster_id: self.raft.cluster_id(), fences });
        drigs_client::durable::replace(&dir.join(FILE), &serde_json::to_vec(&content)?, 0o600)?;
        *saved = content.fences;
        Ok(())
    }
}

fn read(path: &Path, cluster_id: &str) -> io::Result<Fences> {
    let file: FenceFile = match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Fences::default()),
        text => serde_json::from_slice(&text?)?,
    };
    Ok(if file.cluster_id == cluster_id { file.fences } else { Fences::default() })
}
