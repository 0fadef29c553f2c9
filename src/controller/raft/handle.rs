//! The public interface of a Raft replica.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use openraft::{
    async_runtime::{Instant as _, WatchReceiver as _},
    errors::{LinearizableReadError, RaftError},
    raft::ReadPolicy,
};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::Instant,
};
use tonic::service::interceptor::InterceptedService;

use crate::blocking::BlockingExecutor;
use crate::raft::{
    Config, Fatal, Fence, Leadership, MemberError, NodeId, NotLeader, OpenError, ProposeError,
    Status, Written, eviction::Eviction, network::MAX_MESSAGE, quorum_age::Reading,
    replica::Replica, types, upgrade,
};
use crate::store::{self, EventBuffer};
use drigs_client::api::{ApiError, ClusterView, ErrorKind, ErrorReason, Position};
use drigs_client::rpc::proto::{ProbeRequest, peer_server::PeerServer};
use drigs_core::level::{FIRST_LEVEL, FLOOR, PRIVACY_LEVEL};
use drigs_core::model::{
    RuleChange, Setting,
    lineage::{Relation, relation},
};
use drigs_core::state::{Command, Outcome, State};

/// Handle of this controller's Raft replica. Clones share the replica.
#[derive(Clone, derive_more::Debug)]
#[debug("Raft {{ id: {:?}, .. }}", self.inner.id)]
pub struct Raft {
    pub(super) inner: Arc<Replica>,
}

/// Timeout for fetching the status of another controller.
const STATUS_TIMEOUT: Duration = Duration::from_millis(500);
/// Delay before a leader retries confirming its leadership for a linearizable read.
const LINEARIZE_RETRY: Duration = Duration::from_millis(10);
/// Delay before a leader tries again to raise its cluster to the floor.
const FLOOR_RETRY: Duration = Duration::from_millis(200);

impl Raft {
    /// Opens the data directory and starts the replica. A new cluster is bootstrapped in the background.
    ///
    /// # Errors
    /// Fails if the settings are invalid, or the directory is damaged, locked or owned by another controller.
    pub async fn open(config: Config) -> Result<Raft, OpenError> {
        Ok(Raft { inner: Replica::open(config).await? })
    }

    /// Exits the process, so that another controller can take over. Uses the exit code for a stuck controller, [`Fatal::CORE`].
    pub fn give_up(&self, reason: String) {
        self.inner.alarm.raise(Fatal { exit_code: Fatal::CORE, message: reason });
    }

    /// Returns why this controller is still waiting to bootstrap or join a cluster, if it is.
    pub fn bootstrap_blocker(&self) -> Option<String> {
        self.inner.bootstrap_blocker.borrow().clone()
    }

    /// Returns the error for a call that finds no leader.
    pub fn why_leaderless(&self) -> ApiError {
        let error =
            |cause: &str| ApiError::new(ErrorKind::Unavailable, format!("no leader: {cause}"));
        let clock = self.status().members.into_iter().find_map(|member| {
            let cause = self.inner.network.failures.of_clock(member.id)?;
            Some(format!("controller {} rejects {}: {cause}", self.id(), member.address))
        });
        match clock {
            Some(cause) => error(&cause).with_reason(ErrorReason::WrongClock),
            None => error("a majority of the controllers cannot reach each other"),
        }
    }

    /// Returns the commands in the log after an index, committed or not.
    pub(crate) async fn batches_after(&self, index: u64) -> Option<Vec<drigs_core::state::Batch>> {
        self.inner.log.batches_after(index).await
    }

    /// Returns the controller's data directory.
    pub fn dir(&self) -> &Path {
        self.inner.dir.path()
    }

    pub(crate) fn host(&self) -> Option<&Arc<crate::host::Host>> {
        self.inner.network.host.as_ref()
    }

    pub(crate) fn connector(&self) -> &drigs_client::rpc::connector::Connector {
        &self.inner.network.connector
    }

    pub fn executor(&self) -> &BlockingExecutor {
        &self.inner.config.hands
    }

    /// Returns the gRPC service for other controllers, to be mounted on this controller's server.
    pub fn peer_service(&self) -> tonic::service::Routes {
        let service = PeerServer::new(self.inner.peer_service())
            .max_decoding_message_size(MAX_MESSAGE)
            .max_encoding_message_size(MAX_MESSAGE);
        // The generated service would decode a request before its handler checks the token.
        let identity = self.inner.network.identity.clone();
        let check = move |head: tonic::Request<()>| identity.check(head.metadata()).map(|()| head);
        tonic::service::Routes::new(InterceptedService::new(service, check))
    }

    /// Runs a closure on this replica's copy of the cluster state. Keep the closure short, because no log entry can be applied
    /// while it runs.
    pub fn read<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        read(&self.inner.shared.state())
    }

    /// Like [`Raft::read`], for the planner: a panic in the closure logs the entries that led to the state.
    pub(crate) fn plan<T>(&self, plan: impl FnOnce(&State) -> T) -> T {
        self.inner.shared.plan(plan)
    }

    /// Like [`Raft::read`], and also returns the log position of the state that was read.
    pub fn read_at<T>(&self, read: impl FnOnce(&State) -> T) -> (T, Position) {
        let (value, at) = self.inner.shared.read(read);
        let (index, term) = at.map_or((0, 0), |at| (at.index, at.leader_id.term));
        (value, Position { index, term, node: self.inner.id })
    }

    /// Returns a watch channel with the index of the last log entry that was applied. [`Raft::read`] reflects at least this
    /// entry.
    pub fn applied(&self) -> watch::Receiver<u64> {
        self.inner.shared.progress.watch_stored()
    }

    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.inner.peers.leadership.clone()
    }

    pub fn id(&self) -> NodeId {
        self.inner.id
    }

    /// Returns the cluster ID, which is empty until this controller joins a cluster.
    pub fn cluster_id(&self) -> String {
        self.inner.dir.cluster_id().unwrap_or_default()
    }

    /// Whether this cluster was restored from a backup of the cluster whose ID is `other`. If so, workers that joined that cluster
    /// may connect to this one.
    pub fn adopts(&self, other: &str) -> bool {
        let adopted = self.read(|state| state.counters.adopted_cluster.clone());
        adopted.is_some_and(|adopted| relation(&adopted, other) != Relation::Stranger)
    }

    /// Permanently shuts this controller down, because `drigs cluster recover` rebuilt the cluster without it. `newer` is the ID
    /// of the rebuilt cluster.
    pub fn left_behind(&self, newer: &str) {
        self.inner.network.evictor.evict(&Eviction::Superseded(newer.to_owned()));
    }

    /// Returns a watch channel with the addresses of all controllers, including this one.
    pub fn members(&self) -> watch::Receiver<BTreeMap<NodeId, String>> {
        self.inner.network.book.watch()
    }

    /// Proposes `commands` and waits until they are committed and applied locally. After [`ProposeError::Unknown`], they may
    /// still commit.
    pub async fn propose(&self, commands: Vec<Command>) -> Result<Written, ProposeError> {
        self.inner.proposer.propose(None, &commands).await
    }

    /// Waits until all in-flight proposals have committed or failed. After a leadership transfer, this includes waiting for the
    /// new leader to commit them.
    pub async fn settle(&self) {
        self.inner.proposer.drain().await;
    }

    /// Closes the gRPC streams on which this controller receives log entries from the leader. A graceful server shutdown would
    /// otherwise keep waiting for them to end.
    pub fn leave(&self) {
        self.inner.leaving.cancel();
    }

    /// Like [`Raft::propose`], but only if this controller is still the leader in the Raft term that `fence` identifies. Otherwise
    /// fails with `NotLeader`. This keeps a decision that was made in an earlier term from entering the log.
    pub async fn propose_fenced(
        &self,
        fence: Fence,
        commands: Vec<Command>,
    ) -> Result<Vec<Outcome>, ProposeError> {
        let written = self.inner.proposer.propose(Some(fence), &commands).await?;
        Ok(written.outcomes)
    }

    /// Waits until [`Raft::read`] reflects every write acknowledged before this call. Fails unless this controller can confirm in
    /// time that it is the leader.
    pub async fn linearize(&self) -> Result<(), NotLeader> {
        let deadline = Instant::now() + self.inner.config.patience;
        loop {
            let barrier = self.inner.core.ensure_linearizable(ReadPolicy::ReadIndex);
            let leader = match tokio::time::timeout_at(deadline, barrier).await {
                Ok(Ok(_)) => return Ok(()),
                Ok(Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward)))) => {
                    forward.leader_id
                }
                Ok(Err(_)) | Err(_) => None,
            };
            let leads = self.leadership().borrow().is_me;
            if !leads || leader.is_some() || Instant::now() >= deadline {
                return Err(NotLeader { leader });
            }
            tokio::time::sleep(LINEARIZE_RETRY).await;
        }
    }

    /// Returns the time since a quorum last acknowledged this leader, including suspended time. `None` on a follower or before the
    /// first acknowledgement.
    pub fn quorum_age(&self) -> Option<Duration> {
        if !self.inner.peers.leadership.borrow().is_me {
            return None;
        }
        // Every request asks for this, so the metrics are not cloned.
        let metrics = self.inner.core.metrics();
        let metrics = metrics.borrow_watched();
        if metrics.membership_config.membership().voter_ids().all(|id| id == self.inner.id) {
            return Some(Duration::ZERO);
        }
        let acknowledged = metrics.last_quorum_acked?.into_inner();
        let mut age = self.inner.quorum_age.lock();
        Some(age.of(acknowledged, Reading::of(&self.inner.config.clock)))
    }

    /// Whether this leader has been without a quorum for so long that another leader may exist.
    pub fn lacks_quorum(&self) -> bool {
        self.quorum_age().is_some_and(|age| age > self.inner.peers.max_silence)
    }

    /// Returns the leader's ID, unless this follower has lost contact with the leader or this leader has lost its quorum.
    pub async fn living_leader(&self) -> Option<NodeId> {
        let now = self.leadership().borrow().clone();
        // A leader that no quorum has acknowledged yet counts from its election, as a follower does from its last contact.
        if self.quorum_age().is_some() {
            return now.leader.filter(|_| !self.lacks_quorum());
        }
        // The Raft core blocks while too many entries wait to be applied, and then does not hear the leader either.
        let max_silence = self.inner.peers.max_silence;
        let last_contact = tokio::time::timeout(max_silence, self.last_contact()).await.ok()??;
        now.leader.filter(|_| last_contact.elapsed() < max_silence)
    }

    /// Asks the Raft core when it last heard from a leader or voted. `with_raft_state` would log an error if the caller gives up.
    async fn last_contact(&self) -> Option<types::Instant> {
        let (sender, answer) = oneshot::channel();
        let asked = self.inner.core.external_request(|state| {
            let _ = sender.send(state.vote_last_modified());
        });
        asked.await.ok()?;
        answer.await.ok()?
    }

    /// Waits until this controller has applied all that the leader has. Returns `false` if it cannot confirm that within `timeout`.
    pub(crate) async fn catch_up(&self, timeout: Duration) -> bool {
        let caught_up = async {
            let now = self.leadership().wait_for(|now| now.leader.is_some()).await.ok()?.clone();
            if now.is_me {
                return self.linearize().await.ok();
            }
            let leader = vec![now.leader.zip(now.leader_address)?];
            let probes = self.inner.network.probe_all(leader, ProbeRequest::default(), timeout);
            let target = probes.await.into_values().next()?.applied;
            self.applied().wait_for(|applied| *applied >= target).await.ok().map(drop)
        };
        matches!(tokio::time::timeout(timeout, caught_up).await, Ok(Some(())))
    }

    /// Returns the buffer of recent cluster events.
    pub fn events(&self) -> &EventBuffer {
        &self.inner.shared.events
    }

    /// Returns the read-only connection pool of the state database.
    pub(crate) fn store(&self) -> &store::History {
        &self.inner.history
    }

    /// Raises the cluster to at least the [`FLOOR`], which a leader must do before it serves. Returns `false` if its `term` ends first.
    pub async fn reach_floor(&self, fence: &Fence, term: u64) -> bool {
        while self.is_below_floor() {
            let now = self.leadership().borrow().clone();
            if !now.is_me || now.term != term {
                return false;
            }
            let next = self.probe_levels().await;
            let too_old = next.clone().err();
            if std::mem::replace(&mut *self.inner.too_old.lock(), too_old.clone()) != too_old
                && let Some(cause) = too_old
            {
                tracing::error!(%cause, "the cluster does not serve");
            }
            if let Ok(Some(level)) = next {
                let mut raise = vec![Command::RaiseFeatureLevel { level }];
                // A new cluster can begin to serve below the level that makes jobs private.
                let is_new = self.read(|state| state.counters.feature_level == FIRST_LEVEL);
                if is_new && level < PRIVACY_LEVEL {
                    raise.push(Command::ChangeRules(RuleChange::Set(Setting::PrivateJobs(true))));
                }
                match self.propose_fenced(fence.clone(), raise).await {
                    Ok(_) => continue,
                    Err(error) => {
                        tracing::warn!(level, %error, "cannot raise the feature level; retrying")
                    }
                }
            }
            tokio::time::sleep(FLOOR_RETRY).await;
        }
        true
    }

    pub fn is_below_floor(&self) -> bool {
        self.read(|state| state.counters.feature_level < FLOOR)
    }

    /// Returns the error message for a call to a leader that has not reached the floor.
    pub fn why_below_floor(&self) -> String {
        let too_old = self.inner.too_old.lock();
        too_old.as_ref().map_or_else(|| "the cluster is still starting".into(), ToString::to_string)
    }

    /// Returns the [feature level](drigs_core::level) to which the cluster can be raised now.
    pub async fn next_feature_level(&self) -> Option<u32> {
        self.probe_levels().await.unwrap_or(None)
    }

    async fn probe_levels(&self) -> Result<Option<u32>, upgrade::TooOld> {
        let current = self.read(|state| state.counters.feature_level);
        upgrade::next_level(&self.inner.peers, current, self.inner.config.feature_level).await
    }

    /// Transfers leadership to `to`, or to the most up-to-date voter, and waits for it to take over. Fails on a follower, if no
    /// target is reachable, or on timeout.
    pub async fn transfer_leadership(&self, to: Option<NodeId>) -> Result<(), MemberError> {
        self.inner.peers.transfer_leadership(to).await
    }

    pub fn status(&self) -> Status {
        self.inner.status()
    }

    /// Returns the cluster status for API clients. Probes every other controller to add its reachability, version and replication
    /// progress.
    pub async fn cluster_view(&self) -> ClusterView {
        let mut status = self.status();
        // Do not report a leader that has not been in contact recently.
        if status.leader != Some(self.inner.id) {
            status.leader = self.living_leader().await;
        }
        if status.members.is_empty() {
            status.members = self.inner.initial_members();
        }
        let mut view =
            ClusterView { waits_for: self.bootstrap_blocker(), ..ClusterView::from(status) };
        let others = view.members.iter().filter(|member| member.id != self.id());
        let others = others.map(|member| (member.id, member.address.clone())).collect();
        let network = &self.inner.network;
        let mut replies = network.probe_all(others, ProbeRequest::default(), STATUS_TIMEOUT).await;
        // A controller of another cluster, such as a restored one, may now use the member's address.
        let own = self.cluster_id();
        replies.retain(|_, it| own.is_empty() || it.cluster_id.is_empty() || it.cluster_id == own);
        for member in &mut view.members {
            member.reachable = Some(member.id == self.id() || replies.contains_key(&member.id));
            let Some(found) = replies.remove(&member.id) else { continue };
            member.version = Some(found.version);
            member.feature_level = Some(found.feature_level);
            member.applied = Some(found.applied);
            member.state_hash = Some(found.state_hash);
        }
        view.spares = self.read(|state| {
            state.machines.values().filter_map(|machine| machine.address.clone()).collect()
        });
        view.spares.retain(|spare| view.members.iter().all(|it| it.address != *spare));
        view
    }

    /// Adds a controller as a learner, which replicates the log but does not vote. Fails on a follower, or if the new controller
    /// is unreachable, has data or reuses an ID.
    pub async fn add_learner(&self, id: NodeId, address: String) -> Result<(), MemberError> {
        self.inner.members.add_learner(id, address, true).await
    }

    /// Like [`Raft::add_learner`], also if there is a learner already.
    pub(crate) async fn add_another_learner(
        &self,
        id: NodeId,
        address: String,
    ) -> Result<(), MemberError> {
        self.inner.members.add_learner(id, address, false).await
    }

    /// Replaces the voters `old` with `new`, which must include this leader. Fails if the voters have changed, if a new one has not
    /// caught up, or if they would have no quorum.
    pub(crate) async fn set_voters(
        &self,
        old: &BTreeSet<NodeId>,
        new: &BTreeSet<NodeId>,
    ) -> Result<(), MemberError> {
        self.inner.members.set_voters(old, new).await
    }

    /// Returns an id that no member has or had.
    pub(crate) fn unused_id(&self) -> NodeId {
        let members = self.status().members.into_iter().map(|member| member.id);
        members.fold(self.inner.members.highest_id(), NodeId::max) + 1
    }

    pub(crate) fn is_committed_member(&self, id: NodeId) -> bool {
        self.inner.shared.is_member(id)
    }

    /// Promotes a learner to a voter. Fails on a follower, or if the learner has not caught up.
    pub async fn promote(&self, id: NodeId) -> Result<(), MemberError> {
        self.inner.members.promote(id).await
    }

    /// Replaces voter `old` with the caught-up learner `new`. Removes `old` under the same rules as [`Raft::remove_member`].
    pub async fn replace_member(&self, old: NodeId, new: NodeId) -> Result<(), MemberError> {
        self.inner.members.replace(old, new).await
    }

    /// Changes a member's address. Fails on a follower, or if the member does not answer at the new address.
    pub async fn move_member(&self, id: NodeId, address: String) -> Result<(), MemberError> {
        self.inner.members.set_address(id, address).await
    }

    /// Permanently removes a controller. Fails on a follower, or if the remaining voters would have no quorum. A leader that is
    /// asked to remove itself transfers leadership and returns `NotLeader`, so that the caller retries.
    pub async fn remove_member(&self, id: NodeId) -> Result<(), MemberError> {
        self.inner.members.remove(id).await
    }

    /// Streams a backup of this replica's state, or returns `None` if another backup is in progress. A slow reader does not block
    /// writes, and a stalled reader times out.
    pub fn backup(&self) -> Option<mpsc::Receiver<std::io::Result<Bytes>>> {
        self.inner.backups.stream()
    }

    /// Saves a verified backup in `dir`, returns its path, and deletes all but the newest `keep` backups. Returns `None` if the
    /// state is empty or unchanged since the last backup.
    pub async fn keep_backup(&self, dir: PathBuf, keep: usize) -> anyhow::Result<Option<PathBuf>> {
        self.inner.backups.save(dir, keep).await
    }

    /// Stops the replica and closes its files. Fails if the shutdown was unclean or timed out.
    pub async fn shutdown(&self) -> anyhow::Result<()> {
        self.inner.shutdown().await
    }
}
