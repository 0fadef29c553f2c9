//! Access to the store for uploads that may come after their attempt has ended.

use uuid::Uuid;

use super::node::Node;
use crate::history::runs;
use drigs_client::api::{ApiError, ErrorKind};
use drigs_core::model::AttemptId;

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
