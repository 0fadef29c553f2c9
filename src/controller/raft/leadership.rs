//! Tracks which controller this replica believes to be the leader.

use std::sync::Arc;

use openraft::{ServerState, async_runtime::WatchReceiver as _};
use tokio::sync::watch;

use crate::raft::{
    NodeId,
    network::{AddressBook, Network},
    state_machine::{Core, Shared, addresses},
    types::Metrics,
};
use drigs_core::model::Collect as _;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    pub leader: Option<NodeId>,
    pub leader_address: Option<String>,
    /// Raft term of the current leader or election. No two leaders share a term.
    pub term: u64,
    pub is_me: bool,
    /// The fencing token of the current Raft term. A command that is proposed with it is rejected once the term has ended. Set only
    /// while this controller is the leader.
    pub fence: Option<Fence>,
}

/// Identifies one term of this controller's leadership. A command proposed with this token enters the Raft log only during that
/// term, so a decision cannot be submitted after the leader has changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fence {
    pub(super) term: u64,
}

/// Watches openraft for leader and membership changes. Publishes the current leader, and updates the peers' addresses and the set
/// of controllers whose clocks determine the time.
pub async fn follow(
    core: Core,
    publish: watch::Sender<Leadership>,
    network: Network,
    shared: Arc<Shared>,
) {
    let id = network.identity.id;
    let mut metrics = core.metrics();
    let mut written = None;
    loop {
        let latest = metrics.borrow_watched().clone();
        if written.as_ref() != Some(latest.membership_config.log_id()) {
            written = Some(*latest.membership_config.log_id());
            let members = latest.membership_config.membership();
            // The metrics have no members until the Raft core has started.
            if members.voter_ids().next().is_some() {
                network.book.update(addresses(members));
                network.clock.set_voters(id, members.voter_ids().into_set());
            }
        }
        let now = leadership(&latest, id, &network.book);
        if let Some(leader) = now.leader {
            shared.events.note_leader(now.term, leader);
        }
        publish.send_if_modified(|known| std::mem::replace(known, now) != *known);
        if metrics.changed().await.is_err() {
            return;
        }
    }
}

fn leadership(metrics: &Metrics, id: NodeId, book: &AddressBook) -> Leadership {
    let vote = &metrics.vote;
    let is_me = metrics.state == ServerState::Leader
        && vote.committed
        && vote.leader_id.voted_for == id
        && metrics.running_state.is_ok();
    let leader = if is_me { Some(id) } else { metrics.current_leader.filter(|it| *it != id) };
    let nodes = metrics.membership_config.membership();
    Leadership {
        leader,
        leader_address: leader.and_then(|id| Some(book.after_move(id, &nodes.get_node(&id)?.addr))),
        term: metrics.current_term,
        is_me,
        fence: is_me.then_some(Fence { term: vote.leader_id.term }),
    }
}
