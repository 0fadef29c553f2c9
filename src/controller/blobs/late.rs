//! Access to the store for uploads that may come after their attempt has ended.

use std::sync::Arc;

use uuid::Uuid;

use super::{
    node::Node,
    quorum::{self, Quorum},
};
use crate::{calls::replica::invalid, history::runs};
use drigs_client::api::{
    ApiError, ErrorKind,
    blob::{Blobs, ChunkHold, ChunkStore, Request, Response, Scope},
};
use drigs_core::model::{AttemptId, UserName};

/// Returns the node of `attempt` that runs or ran on `worker`. Fails if there is none.
pub async fn node_of(node: &Node, worker: Uuid, attempt: AttemptId) -> Result<u32, ApiError> {
    let raft = &node.peers.replica.raft;
    let find = async || {
        let known = raft.read(|state| {
            let (id, row) = state.worker_of(worker)?;
            Some((state.assigned_node(attempt, id).map(|it| it.0), row.name.clone()))
        });
        let Some((None, name)) = known else { return Ok(known.and_then(|it| it.0)) };
        let runs = runs::of_attempt(raft, attempt).await?;
        Ok::<_, ApiError>(runs.iter().find(|it| it.worker == name.as_str()).map(|it| it.node))
    };
    if let Some(found) = find().await? {
        return Ok(found);
    }
    node.peers.catch_up().await?;
    let denied = || {
        ApiError::new(ErrorKind::Denied, format!("attempt {attempt} did not run on this worker"))
    };
    find().await?.ok_or_else(denied)
}

/// Returns the chunks of `owner`, for reading and writing. It performs no permission checks.
pub fn store(node: &Arc<Node>, owner: UserName) -> Result<Arc<dyn ChunkStore>, ApiError> {
    let quorum = Quorum::new(node, owner, node.peers.voters())?;
    let blobs = Blobs::new(move |request| {
        let quorum = quorum.clone();
        Box::pin(async move {
            match request {
                Request::Get { hash, .. } => quorum::read(quorum.node, quorum.owner, hash)
                    .await
                    .map(Response::Chunk)
                    .map_err(|it| it.error),
                Request::Missing { hashes, .. } => {
                    let hashes = quorum.hold(hashes, ChunkHold::Upload).await?;
                    Ok(Response::Missing { hashes, put_bytes: quorum.node.put_bytes() })
                }
                Request::Put { chunks, .. } => {
                    quorum.put(chunks, false).await.map(|()| Response::Done)
                }
                _ => Err(invalid("bug: not a request for chunks")),
            }
        })
    });
    Ok(blobs.chunks(Scope::User(None)))
}
