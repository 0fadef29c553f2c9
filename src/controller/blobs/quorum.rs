//! Reads and writes chunks across the controllers.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use tokio::time::{Instant, timeout_at};

use super::node::Node;
use crate::calls::replica::unavailable;
use crate::raft::NodeId;
use drigs_client::api::{
    Answer, ApiError, ErrorKind,
    blob::{ChunkHold, ChunkStore, Operation, Response, no_such_chunk, unexpected_response},
};
use drigs_core::model::{BlobHash, Collect as _, Sort as _, UserName};

/// Reads and writes one user's chunks on a set of controllers. A chunk is durable when a majority of the set stores it.
#[derive(Clone)]
pub struct Quorum {
    pub node: Arc<Node>,
    pub owner: UserName,
    holders: BTreeSet<NodeId>,
}

/// The error returned when no controller could supply a chunk.
pub struct ReadError {
    /// The cause of the failed read. Its kind is `NotFound` only if every controller replied that it lacks the chunk.
    pub error: ApiError,
    /// Whether the chunk is certainly not stored on a majority, because at least half of the voting controllers replied that they
    /// lack it.
    pub is_absent: bool,
}

/// Minimum time to wait for the remaining controllers' responses to a chunk request after a majority has responded.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(100);

impl Quorum {
    /// Creates a client that stores one user's chunks on a majority of the given controllers. With S3 storage, it uses only the
    /// leader, which writes to the bucket.
    pub fn new(
        node: &Arc<Node>,
        owner: UserName,
        voters: BTreeSet<NodeId>,
    ) -> Result<Quorum, ApiError> {
        let holders = match node.config.bucket {
            Some(_) => BTreeSet::from([node.peers.leader()?]),
            None => voters,
        };
        Ok(Quorum { node: node.clone(), owner, holders })
    }

    /// Stores chunks on a majority of the controllers. A much slower controller is not awaited; background repair copies the chunks
    /// to it later.
    pub async fn write(&self, chunks: Vec<Bytes>, is_repair: bool) -> Result<(), ApiError> {
        self.broadcast(Operation::Put { owner: self.owner.clone(), chunks, is_repair })
            .await
            .map(drop)
    }

    /// Protects chunks from garbage collection, and returns the hashes of those that are not confirmed to be on a majority of the
    /// controllers.
    pub async fn hold(
        &self,
        mut hashes: Vec<BlobHash>,
        hold: ChunkHold,
    ) -> Result<Vec<BlobHash>, ApiError> {
        let operation = Operation::Hold { owner: self.owner.clone(), hashes: hashes.clone(), hold };
        let responses = self.broadcast(operation).await?;
        let spare = responses.len() - self.majority();
        let mut lacking = BTreeMap::<BlobHash, usize>::new();
        for response in responses {
            let Response::Missing { hashes, .. } = response else {
                return Err(unexpected_response());
            };
            for hash in hashes.into_set() {
                *lacking.entry(hash).or_default() += 1;
            }
        }
        hashes.retain(|hash| lacking.get(hash).is_some_and(|count| *count > spare));
        Ok(hashes)
    }

    fn majority(&self) -> usize {
        self.holders.len() / 2 + 1
    }

    /// Sends a chunk operation to all controllers that should store the chunks, and returns their responses. Fails unless a
    /// majority succeeds. Once a majority has responded, waits for the rest for as long again, or for `STRAGGLER_TIMEOUT` if that
    /// is longer.
    async fn broadcast(&self, operation: Operation) -> Result<Vec<Response>, ApiError> {
        let mut pending: FuturesUnordered<_> =
            self.holders.iter().map(|id| send(&self.node, *id, operation.clone())).collect();
        let (began, mut responses, mut errors) = (Instant::now(), Vec::new(), Vec::new());
        while responses.len() < self.majority() {
            match pending.next().await {
                Some(Ok(response)) => responses.push(response),
                Some(Err(error)) => errors.push(error),
                None => return Err(self.explain(errors)),
            }
        }
        let deadline = Instant::now() + began.elapsed().max(STRAGGLER_TIMEOUT);
        while let Ok(Some(result)) = timeout_at(deadline, pending.next()).await {
            responses.extend(result);
        }
        Ok(responses)
    }

    /// Chooses which error to report when a request did not succeed on a majority of the controllers. The error is permanent only
    /// if so many controllers refused permanently that no retry can reach a majority.
    fn explain(&self, mut errors: Vec<ApiError>) -> ApiError {
        errors.order_by_key(|error| match error.kind {
            ErrorKind::Unavailable => 2,
            ErrorKind::Overloaded => 1,
            _ => 0,
        });
        match errors.into_iter().nth(self.holders.len().saturating_sub(self.majority())) {
            Some(error) if error.kind == ErrorKind::Unavailable && self.holders.len() > 1 => {
                unavailable(format!(
                    "cannot store job data on a majority of the controllers: {error}"
                ))
            }
            Some(error) => error,
            None => unavailable("this controller has not joined a cluster yet"),
        }
    }
}

/// It performs no permission checks.
impl ChunkStore for Quorum {
    fn missing(&self, hashes: Vec<BlobHash>) -> Answer<Vec<BlobHash>> {
        let this = self.clone();
        Box::pin(async move { this.hold(hashes, ChunkHold::Upload).await })
    }

    fn put(&self, chunks: Vec<Bytes>) -> Answer<()> {
        let this = self.clone();
        Box::pin(async move { this.write(chunks, false).await })
    }

    fn get(&self, hash: BlobHash) -> Answer<Bytes> {
        Box::pin(read(self.node.clone(), self.owner.clone(), hash))
    }

    fn put_bytes(&self) -> usize {
        self.node.put_bytes() as usize
    }
}

/// Reads a chunk from the first controller that has an intact copy.
pub async fn read(node: Arc<Node>, owner: UserName, hash: BlobHash) -> Result<Bytes, ApiError> {
    find(&node, &owner, hash).await.map_err(|it| it.error)
}

/// Like [`read`], and says more about a failure.
pub async fn find(node: &Arc<Node>, owner: &UserName, hash: BlobHash) -> Result<Bytes, ReadError> {
    let peers = &node.peers;
    // The leader has the bucket's index, which saves a LIST request.
    let first = node.config.bucket.as_ref().and(peers.leader().ok()).unwrap_or(peers.id());
    let mut members = peers.members();
    members.retain(|id| *id != first);
    members.insert(0, first);
    let (mut lacking, mut error) = (BTreeSet::new(), no_such_chunk(hash));
    for id in members {
        match send(node, id, Operation::Get { owner: owner.clone(), hash }).await {
            Ok(Response::Chunk(chunk)) => return Ok(chunk),
            Ok(_) => error = unexpected_response(),
            Err(cause) if cause.kind == ErrorKind::NotFound => lacking.extend([id]),
            Err(cause) => error = unavailable(format!("cannot read chunk {hash}: {cause}")),
        }
    }
    let voters = peers.voters();
    Err(ReadError { error, is_absent: 2 * voters.intersection(&lacking).count() >= voters.len() })
}

/// Runs a chunk operation on the controller `to`. If that is this controller, reads and writes of chunks bypass the network.
pub fn send(node: &Arc<Node>, to: NodeId, operation: Operation) -> Answer<Response> {
    let (node, is_local) = (node.clone(), to == node.peers.id());
    async move {
        match operation {
            Operation::Hold { owner, hashes, hold } if is_local => {
                node.hold(&owner, hashes, hold).await
            }
            Operation::Put { owner, chunks, is_repair } if is_local => {
                node.put(&owner, chunks, is_repair).await
            }
            Operation::Get { owner, hash } if is_local => node.get(&owner, hash).await,
            operation => node.peers.send(to, operation).await,
        }
    }
    .boxed()
}
