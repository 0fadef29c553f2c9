//! Delays a Raft membership change until a majority of the new voters stores every chunk of job data that is still in use.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use tokio::{
    sync::{Mutex, OwnedRwLockWriteGuard},
    time::{Instant, timeout},
};
use tokio_util::task::AbortOnDropHandle;

use super::{
    node::Node,
    peers::COMMITS_TIMEOUT,
    quorum::Quorum,
    verify,
    walk::{self, Root},
};
use crate::calls::replica::unavailable;
use crate::raft::NodeId;
use drigs_client::api::{
    ApiError, ErrorKind, MemberAction,
    blob::{ChunkHold, is_incomplete, still_copying},
};
use drigs_core::model::Collect as _;

/// Tracks the background copy of job data that precedes a Raft membership change. The copy continues between the client's retries
/// of that change.
#[derive(Default)]
pub struct Handover(Mutex<Option<Transfer>>);

struct Transfer {
    voters: BTreeSet<NodeId>,
    requested_at: Instant,
    task: AbortOnDropHandle<Result<BTreeSet<Root>, ApiError>>,
}

/// How long a membership request waits for job data to be copied before it asks the client to retry.
const WAIT: Duration = Duration::from_secs(1);
/// Maximum time between two requests for the same membership change. The client repeats its request while job data is copied to the
/// new voters in the background. After a longer gap, the copy is restarted, because its result may be outdated.
const MAX_IDLE: Duration = Duration::from_secs(60);
const CONCURRENT_TREES: usize = 8;

impl Handover {
    /// Copies chunks to the controllers that will vote after a membership change. Returns a lock guard that keeps new uploads from
    /// being committed until the change is made.
    pub async fn prepare(
        &self,
        node: &Arc<Node>,
        change: &(dyn Fn(BTreeSet<NodeId>) -> BTreeSet<NodeId> + Sync),
    ) -> Result<Option<OwnedRwLockWriteGuard<()>>, ApiError> {
        let peers = &node.peers;
        let voters = change(peers.voters());
        if voters == peers.voters() || voters.is_empty() {
            return Ok(None);
        }
        if peers.replica.raft.read(|state| state.blob_roots().next().is_some()) {
            check_reachable(node, &voters).await?;
        }
        peers.replica.read_barrier().await?;
        let mut slot = timeout(WAIT, self.0.lock()).await.map_err(|_| still_copying())?;
        slot.take_if(|it| it.voters != voters || it.requested_at.elapsed() > MAX_IDLE);
        let transfer = slot.get_or_insert_with(|| Transfer::start(node, &voters, BTreeSet::new()));
        transfer.requested_at = Instant::now();
        let copied = finish(&mut slot).await?;

        // Copy the trees that were committed meanwhile, with commits blocked.
        let guard = timeout(COMMITS_TIMEOUT, peers.commits.clone().write_owned()).await;
        if guard.is_ok() {
            peers.advance_epoch().await?;
        }
        *slot = Some(Transfer::start(node, &voters, copied));
        let guard = guard.map_err(|_| still_copying())?;
        finish(&mut slot).await?;
        if voters != change(peers.voters()) {
            return Err(still_copying());
        }
        Ok(Some(guard))
    }
}

impl Transfer {
    /// Starts a background task that copies all stored job data to a majority of the given voters. Directory snapshots that are
    /// listed in `copied` are skipped.
    fn start(node: &Arc<Node>, voters: &BTreeSet<NodeId>, copied: BTreeSet<Root>) -> Transfer {
        let (node, targets) = (node.clone(), voters.clone());
        let task = drigs_client::spawn(async move {
            let roots = node.peers.replica.raft.read(walk::roots).into_set();
            let copies = stream::iter(&roots - &copied)
                .map(|root| copy_tree(node.clone(), targets.clone(), root).boxed());
            copies.buffer_unordered(CONCURRENT_TREES).try_collect::<()>().await?;
            Ok(roots)
        });
        Transfer {
            voters: voters.clone(),
            requested_at: Instant::now(),
            task: AbortOnDropHandle::new(task),
        }
    }
}

/// Waits briefly for the background copy of job data to the new voters, and returns the directory snapshots that it copied. Fails
/// if the copy is still running, so that the client retries.
async fn finish(slot: &mut Option<Transfer>) -> Result<BTreeSet<Root>, ApiError> {
    let transfer = slot.as_mut().ok_or_else(still_copying)?;
    let result = timeout(WAIT, &mut transfer.task).await.map_err(|_| still_copying())?;
    *slot = None;
    result.map_err(unavailable)?.map_err(|error| {
        ApiError::new(
            error.kind,
            format!("cannot copy job data to the new set of controllers: {error}"),
        )
    })
}

/// Copies one stored directory tree to a majority of `voters`. Skips chunks that are already lost, so that they cannot block the
/// replacement of a controller.
async fn copy_tree(
    node: Arc<Node>,
    voters: BTreeSet<NodeId>,
    (owner, root): Root,
) -> Result<(), ApiError> {
    let quorum = Quorum::new(&node, owner, voters)?;
    let mut batches = walk::chunks_at(verify::reader(&quorum), root);
    while let Some(batch) = batches.next().await {
        let missing = quorum.hold(unless_lost(batch)?, ChunkHold::Commit).await?;
        verify::replicate(&quorum, missing).map(unless_lost).try_collect::<()>().await?;
    }
    Ok(())
}

fn unless_lost<T: Default>(result: Result<T, ApiError>) -> Result<T, ApiError> {
    result.or_else(|error| if is_incomplete(&error) { Ok(T::default()) } else { Err(error) })
}

pub fn voters_after(mut voters: BTreeSet<NodeId>, action: &MemberAction) -> BTreeSet<NodeId> {
    let (removed, added) = match action {
        MemberAction::Promote { id } => (None, Some(id)),
        MemberAction::Remove { id } => (Some(id), None),
        MemberAction::Replace { old, new } => (Some(old), Some(new)),
        MemberAction::Add { .. }
        | MemberAction::Move { .. }
        | MemberAction::TransferLeader { .. } => (None, None),
    };
    voters.retain(|id| Some(id) != removed);
    voters.extend(added);
    voters
}

/// Rejects a membership change at once unless a majority of the new voters is reachable to receive the job data.
async fn check_reachable(node: &Node, voters: &BTreeSet<NodeId>) -> Result<(), ApiError> {
    let members = node.peers.replica.raft.cluster_view().await.members;
    let reachable =
        members.iter().filter(|it| it.reachable == Some(true) && voters.contains(&it.id));
    let (reachable, all) = (reachable.count(), voters.len());
    if 2 * reachable > all {
        return Ok(());
    }
    let message = format!(
        "membership change refused: after this change, only {reachable} of {all} voters would be reachable, leaving no majority"
    );
    Err(ApiError::new(ErrorKind::Conflict, message))
}
