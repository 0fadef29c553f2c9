//! Sends blob storage requests to other controllers, and uses Raft to order the commits of uploads relative to garbage collections.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tokio::{sync::RwLock, time::timeout};

use crate::calls::replica::{Replica, unavailable};
use crate::raft::NodeId;
use drigs_client::api::{
    ApiError,
    blob::{Operation, PeerRequest, Response, unexpected_response},
};
use drigs_client::rpc::blob::PeerClient;
use drigs_core::model::{BlobChange, Collect as _, Sort as _};
use drigs_core::state::Command;

pub struct Peers {
    pub replica: Replica,
    pub client: PeerClient,
    /// The value of this controller's `--storage` flag.
    pub location: String,
    /// A lock on the leader that keeps a garbage collection from starting while uploads are being verified and committed. Uploads
    /// take it for reading, and garbage collection takes it for writing.
    ///
    /// The lock is only an optimization. Without it, a collection would force those uploads to be verified again, but no data would
    /// be lost.
    pub commits: Arc<RwLock<()>>,
}

/// How long a garbage collection or membership change waits for the uploads that are being committed. New commits are blocked
/// meanwhile.
pub const COMMITS_TIMEOUT: Duration = Duration::from_secs(2);
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

impl Peers {
    pub fn id(&self) -> NodeId {
        self.replica.raft.id()
    }

    pub fn leader(&self) -> Result<NodeId, ApiError> {
        let leader = self.replica.raft.leadership().borrow().leader;
        leader.ok_or_else(|| {
            unavailable("no leader: a majority of the controllers cannot reach each other")
        })
    }

    /// Returns the Raft term if this controller leads.
    pub fn own_term(&self) -> Result<u64, ApiError> {
        let leadership = self.replica.raft.leadership().borrow().clone();
        leadership.is_me.then_some(leadership.term).ok_or_else(leader_changed)
    }

    pub fn check_term(&self, term: u64) -> Result<(), ApiError> {
        if self.own_term()? == term { Ok(()) } else { Err(leader_changed()) }
    }

    pub fn voters(&self) -> BTreeSet<NodeId> {
        self.replica.raft.status().members.iter().filter(|it| it.voter).map(|it| it.id).into_set()
    }

    /// Returns the ids of all controllers. Those to which the connection has failed come last.
    pub fn members(&self) -> Vec<NodeId> {
        let mut members: Vec<_> =
            self.replica.raft.members().borrow().clone().into_iter().collect();
        members.order_by_key(|(_, address)| self.client.has_failed(address));
        members.into_iter().map(|(id, _)| id).collect()
    }

    /// Fails unless this controller's state has reached the floor, which that of a new member does only with the log.
    pub async fn require_floor(&self) -> Result<(), ApiError> {
        if self.replica.raft.is_below_floor() {
            self.catch_up().await?;
        }
        self.replica.require_floor()
    }

    pub async fn send(&self, to: NodeId, operation: Operation) -> Result<Response, ApiError> {
        let raft = &self.replica.raft;
        let address = raft.members().borrow().get(&to).cloned();
        let address = address.ok_or_else(|| unavailable(format!("there is no controller {to}")))?;
        let request = PeerRequest {
            cluster_id: raft.cluster_id(),
            to,
            location: self.location.clone(),
            operation,
        };
        Box::pin(self.client.call(&address, request)).await
    }

    /// Waits until this controller's state includes every write that was acknowledged before the call.
    pub async fn catch_up(&self) -> Result<(), ApiError> {
        match self.leader()? {
            leader if leader == self.id() => self.replica.read_barrier().await,
            leader => self.follow(leader, Operation::ReadIndex).await,
        }
    }

    /// Records the start of a garbage collection in Raft, through the leader, and waits until this controller has applied the
    /// record.
    ///
    /// Afterwards it is safe to look up which chunks are in use. Each earlier upload is either visible in this controller's state,
    /// or must have its chunks verified again before it can be committed.
    pub async fn fence(&self) -> Result<(), ApiError> {
        match self.leader()? {
            leader if leader == self.id() => self.advance_epoch_between_commits().await.map(drop),
            leader => self.follow(leader, Operation::AdvanceEpoch).await,
        }
    }

    pub async fn advance_epoch_between_commits(&self) -> Result<u64, ApiError> {
        let guard = timeout(COMMITS_TIMEOUT, self.commits.write()).await;
        let _guard =
            guard.map_err(|_| unavailable("garbage collection cannot start while the leader is verifying an upload; retry later"))?;
        self.advance_epoch().await
    }

    /// Records the start of a garbage collection by incrementing a counter in the replicated state, and returns the Raft log index
    /// of that change. An upload that was verified before this point, but not yet committed, must be verified again. Fails unless
    /// this controller is the leader.
    pub async fn advance_epoch(&self) -> Result<u64, ApiError> {
        let from = self.replica.raft.read(|state| state.counters.gc_epoch);
        let command = Command::ChangeBlobs(BlobChange::AdvanceGcEpoch { from });
        Ok(self.replica.propose(command).await?.1.index)
    }

    /// Sends a request to the leader, and then waits until this controller has applied the Raft log up to the index in the leader's
    /// reply.
    async fn follow(&self, leader: NodeId, operation: Operation) -> Result<(), ApiError> {
        let Response::LogIndex(index) = self.send(leader, operation).await? else {
            return Err(unexpected_response());
        };
        let mut applied = self.replica.raft.applied();
        match timeout(CATCH_UP_TIMEOUT, applied.wait_for(|applied| *applied >= index)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) | Err(_) => Err(unavailable(format!(
                "controller {} has not caught up with the leader's Raft log; retry",
                self.id()
            ))),
        }
    }
}

pub fn leader_changed() -> ApiError {
    unavailable("the leader changed during the storage request; retry")
}
