//! Applies committed log entries to the in-memory state and passes the changed rows to the writer of `state.db`.
//!
//! A dedicated actor does this, so that SQLite and large batches never block the runtime that sends heartbeats.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    io,
    ops::ControlFlow,
    path::PathBuf,
    sync::{
        Arc, PoisonError, RwLock, RwLockReadGuard,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use openraft::{
    EntryPayload, OptionalSend,
    storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine},
};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

use crate::blocking::{Actor, BlockingExecutor, Mailbox};
use crate::raft::{
    Fatal, NodeId,
    panic_log::{self, Context, Logged, Stage},
    types::{
        Encoded, Entry, LogId, Membership, Outcomes, Snapshot, SnapshotMeta, StoredMembership,
        Types,
    },
    wire,
};
use crate::store::{
    self, Applied, DataDir, EventBuffer, Flusher, Loaded, Pending, Progress, Rows, Snapshots,
    StateDb, StateWriter,
};
use drigs_client::rpc::convert::{self, Malformed};
use drigs_core::model::{ClusterEvent, EventKind, IdempotencyKey, Note, Timestamp};
use drigs_core::state::{Batch, KeyUse, State};

/// The openraft instance of a replica.
pub type Core = openraft::Raft<Types, StateMachine>;

/// Implements openraft's state machine by forwarding committed log entries to a dedicated thread that applies them.
#[derive(Clone, Debug)]
pub struct StateMachine {
    mailbox: Mailbox<Request>,
    shared: Arc<Shared>,
    snapshots: Snapshots,
    dir: Arc<DataDir>,
    executor: BlockingExecutor,
}

/// The in-memory cluster state and its log position, shared between the thread that applies log entries and all readers.
#[derive(Debug)]
pub struct Shared {
    state: RwLock<State>,
    /// ID of the last log entry applied to the in-memory cluster state. Updated only under that state's write lock.
    in_memory: Mutex<Option<LogId>>,
    /// The last applied log entry and the cluster membership. The state database has the same membership.
    stored: Mutex<Stored>,
    /// State hash after each recent log entry, compared with peers to detect divergence. Cleared when an upgrade raises the
    /// cluster's feature level, because the hashed encoding may change.
    hashes: Mutex<VecDeque<(u64, [u8; 32])>>,
    /// The newest entries with commands that the planner has not seen, for the log of a panic.
    unplanned: Mutex<VecDeque<Logged>>,
    /// The feature level, for tasks on the Raft runtime, which must not wait for the lock of the state.
    feature_level: AtomicU32,
    pub progress: Progress,
    pub flusher: Flusher,
    pub events: EventBuffer,
    /// Counter that gives temporary snapshot files unique names.
    next_temp_file: AtomicU64,
}

#[derive(Clone, Debug, Default)]
pub struct Stored {
    pub applied: Option<LogId>,
    pub membership: StoredMembership,
    pub members_ever: BTreeSet<NodeId>,
    pub addresses_ever: BTreeMap<NodeId, String>,
    pub hash: [u8; 32],
}

enum Request {
    Apply(Vec<Entry>, oneshot::Sender<io::Result<Vec<Outcomes>>>),
    Install(PathBuf, oneshot::Sender<io::Result<()>>),
    Close(oneshot::Sender<io::Result<()>>),
}

/// Capacity of the request queue of the thread that applies log entries. It can be small, because openraft sends one request at a
/// time.
const BACKLOG: usize = 16;
/// Number of recent log entries whose state hash is kept. It must cover all entries that a busy cluster applies between two hash
/// comparisons with peers.
const MAX_HASHES: usize = 8192;
/// Maximum number of entries whose commands a panic in the planner logs.
const MAX_UNPLANNED: usize = 8;
/// Maximum number of log entries per request to the thread that applies them.
const MAX_BATCH_ENTRIES: usize = 256;

impl StateMachine {
    /// Loads the state database and starts the thread that applies log entries. That thread reports failures to the `fatal`
    /// callback.
    ///
    /// To keep startup fast, a database larger than `max_checked` bytes is not checked for corruption here. If such a database was
    /// not shut down cleanly, the result includes an integrity check that the caller should run later.
    ///
    /// `max_level` is the highest [feature level](drigs_core::level) to accept in a database, snapshot or log entry.
    pub fn open(
        dir: Arc<DataDir>,
        executor: &BlockingExecutor,
        max_checked: u64,
        max_level: u32,
        fatal: Arc<dyn Fn(Fatal) + Send + Sync>,
    ) -> Result<(StateMachine, store::History, Option<store::Check>), store::Error> {
        let (db, loaded, deferred) = StateDb::open_and_check_later(&dir, executor, max_checked)?;
        check_level(max_level, &loaded.state, &dir)?;
        let stored = Stored::decode(&loaded.applied)?;
        let index = stored.applied.map_or(0, |applied| applied.index);
        let term = stored.applied.map_or(0, |applied| applied.leader_id.term);
        let events = EventBuffer::new(index, term, loaded.state.counters.now);
        let (progress, snapshots) = (Progress::new(index), db.snapshots());
        let history = store::History::new(&db, progress.clone());
        let report = fatal.clone();
        let failed = Box::new(move |error: &store::Error| report(Fatal::from_store(error)));
        let db = StateWriter::start(db, &loaded, failed)
            .map_err(store::Error::io("start a thread for", &dir.state()))?;
        let history = history.with_flusher(db.flusher());
        let shared = Arc::new(Shared {
            events,
            hashes: Mutex::new(VecDeque::from([(index, stored.hash)])),
            feature_level: AtomicU32::new(loaded.state.counters.feature_level),
            state: RwLock::new(loaded.state),
            in_memory: Mutex::new(stored.applied),
            stored: Mutex::new(stored),
            unplanned: Mutex::default(),
            progress,
            flusher: db.flusher(),
            next_temp_file: AtomicU64::new(0),
        });
        let applier = Applier {
            db,
            applied: loaded.applied,
            shared: shared.clone(),
            dir: dir.clone(),
            max_level,
            fatal,
        };
        let mailbox = executor
            .spawn_actor("apply", BACKLOG, applier)
            .map_err(store::Error::io("start a thread for", &dir.state()))?;
        let state_machine =
            StateMachine { mailbox, shared, snapshots, dir, executor: executor.clone() };
        Ok((state_machine, history, deferred))
    }

    pub fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    /// Takes a consistent snapshot of the state database that includes all applied entries. Blocks.
    pub fn snapshot(&self) -> Result<store::Snapshot, store::Error> {
        self.shared.flusher.flush()?;
        self.snapshots.take()
    }

    /// Applies committed log entries, which must directly follow the last applied one.
    pub async fn apply_entries(&self, entries: Vec<Entry>) -> io::Result<Vec<Outcomes>> {
        self.call(|answer| Request::Apply(entries, answer)).await
    }

    /// Flushes and closes the state database.
    pub async fn close(&self) -> io::Result<()> {
        self.call(Request::Close).await
    }

    /// Returns a unique path for a temporary snapshot file.
    pub fn temp_path(&self) -> PathBuf {
        let number = self.shared.next_temp_file.fetch_add(1, Ordering::Relaxed);
        self.dir.path().join(format!("incoming-{number}.db"))
    }

    async fn call<T>(
        &self,
        request: impl FnOnce(oneshot::Sender<io::Result<T>>) -> Request,
    ) -> io::Result<T> {
        let stopped = || io::Error::other("the state machine thread has stopped");
        let (sender, answer) = oneshot::channel();
        self.mailbox.send(request(sender)).map_err(|_| stopped())?;
        answer.await.map_err(|_| stopped())?
    }
}

impl Shared {
    pub fn state(&self) -> RwLockReadGuard<'_, State> {
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn stored(&self) -> MutexGuard<'_, Stored> {
        self.stored.lock()
    }

    pub fn feature_level(&self) -> u32 {
        self.feature_level.load(Ordering::Relaxed)
    }

    pub fn is_member(&self, id: NodeId) -> bool {
        self.stored().membership.membership().get_node(&id).is_some()
    }

    /// Whether controller `id` was permanently removed, according to the entries applied here.
    pub fn was_removed(&self, id: NodeId) -> bool {
        !self.is_member(id) && self.stored().members_ever.contains(&id)
    }

    /// Returns the last known addresses of removed controllers.
    pub fn former_members(&self) -> Vec<(NodeId, String)> {
        let stored = self.stored();
        let members = stored.membership.membership();
        // A restored cluster also holds addresses of the original cluster, whose controllers were never its members.
        let is_former =
            |id: &NodeId| stored.members_ever.contains(id) && members.get_node(id).is_none();
        let former = stored.addresses_ever.iter().filter(|(id, _)| is_former(id));
        former.map(|(id, address)| (*id, address.clone())).collect()
    }

    /// Returns the state hash after log entry `index`, if that entry is recent.
    pub fn hash_after(&self, index: u64) -> Option<[u8; 32]> {
        let hashes = self.hashes.lock();
        let place = hashes.binary_search_by_key(&index, |(index, _)| *index);
        place.ok().map(|place| hashes[place].1)
    }

    fn record_hash(&self, index: u64, hash: [u8; 32]) {
        let mut hashes = self.hashes.lock();
        if hashes.len() == MAX_HASHES {
            hashes.pop_front();
        }
        hashes.push_back((index, hash));
    }

    /// Runs a closure on the cluster state. Returns its result and the ID of the last log entry that the state includes.
    pub fn read<T>(&self, read: impl FnOnce(&State) -> T) -> (T, Option<LogId>) {
        let state = self.state();
        let at = *self.in_memory.lock();
        (read(&state), at)
    }

    /// Runs the planner's closure on the cluster state. A panic logs the newest entries since its last run.
    pub fn plan<T>(&self, plan: impl FnOnce(&State) -> T) -> T {
        let state = self.state();
        let at = *self.in_memory.lock();
        let entries: Vec<Logged> = self.unplanned.lock().drain(..).collect();
        let _context = Context::enter(Stage::Plan, at.map_or(0, |at| at.index), entries);
        panic_log::plant(Stage::Plan, &state);
        plan(&state)
    }

    fn replace(&self, state: State, at: Option<LogId>) {
        let mut present = self.state.write().unwrap_or_else(PoisonError::into_inner);
        *present = state;
        self.set_applied(at);
    }

    fn set_applied(&self, at: Option<LogId>) {
        *self.in_memory.lock() = at;
    }
}

impl Stored {
    fn decode(applied: &Applied) -> Result<Self, store::Error> {
        let membership = wire::decode_stored_membership(&applied.membership).map_err(|error| {
            store::Error::Corrupt {
                path: "state.db".into(),
                record: format!("invalid membership: {error}"),
            }
        })?;
        let mut members_ever = applied.members_ever.clone();
        members_ever.extend(membership.membership().nodes().map(|(id, _)| *id));
        let mut addresses_ever = applied.addresses_ever.clone();
        addresses_ever.extend(addresses(membership.membership()));
        Ok(Stored {
            applied: applied.position.map(wire::from_position),
            membership,
            members_ever,
            addresses_ever,
            hash: applied.hash,
        })
    }
}

pub fn addresses(members: &Membership) -> impl Iterator<Item = (NodeId, String)> {
    members.nodes().map(|(id, node)| (*id, node.addr.clone()))
}

/// Returns the events that describe a change of the controller membership.
fn membership_events(before: &Membership, after: &Membership, now: Timestamp) -> Vec<ClusterEvent> {
    // During joint consensus, the first configuration holds the old voters.
    let voters =
        |members: &Membership| members.get_joint_config().first().cloned().unwrap_or_default();
    let mut texts = Vec::new();
    for (id, node) in after.nodes() {
        match before.get_node(id) {
            None => texts.push(format!("controller {id} at {} was added", node.addr)),
            Some(old) if old.addr != node.addr => {
                texts.push(format!("controller {id} has moved to {}", node.addr));
            }
            Some(_) => {}
        }
    }
    let removed = before.nodes().filter(|(id, _)| after.get_node(id).is_none());
    texts.extend(removed.map(|(id, _)| format!("controller {id} was removed")));
    if after.get_joint_config().len() == 1 && voters(before) != voters(after) {
        let voters: Vec<String> = voters(after).iter().map(u64::to_string).collect();
        texts.push(format!("voting controllers: {}", voters.join(", ")));
    }
    let event = |text| ClusterEvent {
        at: now,
        user: None,
        what: EventKind::Other(Note::new("MEMBERS", text)),
    };
    texts.into_iter().map(event).collect()
}

struct Applier {
    db: StateWriter,
    applied: Applied,
    shared: Arc<Shared>,
    dir: Arc<DataDir>,
    /// Highest [feature level](drigs_core::level) that this replica supports. A log entry that needs a higher one is a fatal error.
    max_level: u32,
    fatal: Arc<dyn Fn(Fatal) + Send + Sync>,
}

impl Actor<Request> for Applier {
    fn serve(&mut self, request: Request, _: &mut dyn Iterator<Item = Request>) -> ControlFlow<()> {
        match request {
            Request::Apply(entries, answer) => {
                let applied = self.apply(&entries);
                self.reply(answer, applied)
            }
            Request::Install(file, answer) => {
                let installed = self.install(&file);
                self.reply(answer, installed)
            }
            Request::Close(answer) => {
                let closed = self.db.close();
                let _ = self.reply(answer, closed);
                ControlFlow::Break(())
            }
        }
    }
}

fn check_level(max_level: u32, state: &State, dir: &DataDir) -> Result<(), store::Error> {
    match state.counters.feature_level {
        found if found > max_level => {
            Err(store::Error::NewerState { path: dir.path().to_owned(), found, known: max_level })
        }
        _ => Ok(()),
    }
}

impl Applier {
    /// Applies `entries` to memory one by one, and passes their rows to the database's writer.
    fn apply(&mut self, entries: &[Entry]) -> Result<Vec<Outcomes>, store::Error> {
        let mut outcomes = Vec::with_capacity(entries.len());
        let level = self.shared.state().counters.feature_level;
        self.applied.cluster_id = self.dir.cluster_id();
        for entry in entries {
            let (done, rows) = self.apply_entry(entry)?;
            outcomes.push(done);
            let counters = self.shared.state().counters.clone();
            self.db.collect(Pending { rows, counters, applied: self.applied.clone() });
        }
        // A start of the controller checks the membership and the feature level before it applies the log.
        let is_membership = |entry: &Entry| matches!(entry.payload, EntryPayload::Membership(_));
        if entries.iter().any(is_membership) || self.shared.state().counters.feature_level != level
        {
            self.db.flush()?;
            self.publish()?;
        } else {
            self.db.flush_if_due()?;
            self.publish_position();
        }
        Ok(outcomes)
    }

    /// Reads the archived idempotency keys that `batch` uses from the database.
    fn find_archived_keys(
        &mut self,
        batch: &Batch,
    ) -> Result<Vec<(IdempotencyKey, KeyUse)>, store::Error> {
        let state = self.shared.state();
        let (keys, before) =
            (state.archived_keys_needed(batch), state.counters.keys_archived_before);
        drop(state);
        if keys.is_empty() { Ok(Vec::new()) } else { self.db.find_keys(keys, before) }
    }

    fn apply_entry(&mut self, entry: &Entry) -> Result<(Outcomes, Rows), store::Error> {
        let index = entry.log_id.index;
        let mut events = Vec::new();
        let (batch, encoded) = match &entry.payload {
            EntryPayload::Normal(Encoded(bytes)) => {
                // The checksum was valid, so an entry that cannot be decoded comes from a newer version.
                let newer =
                    |reason: Malformed| store::Error::NewerEntry { index, why: reason.to_string() };
                let batch = convert::decode_batch(bytes).map_err(newer)?;
                (Some(batch), bytes.clone())
            }
            EntryPayload::Membership(membership) => {
                // Include the previous members, because older versions did not record their addresses.
                let before = Stored::decode(&self.applied)?;
                self.applied.addresses_ever = before.addresses_ever;
                self.applied.addresses_ever.extend(addresses(membership));
                let now = self.shared.state().counters.now;
                events = membership_events(before.membership.membership(), membership, now);
                let stored = StoredMembership::new(Some(entry.log_id), membership.clone());
                self.applied.membership = wire::encode_stored_membership(&stored);
                self.applied.members_ever.extend(membership.nodes().map(|(id, _)| *id));
                (None, Bytes::new())
            }
            EntryPayload::Blank => (None, Bytes::new()),
        };
        let logged = Logged { index, batch: encoded.clone() };
        let _context = Context::enter(Stage::Apply, index, vec![logged.clone()]);
        let keys = batch.as_ref().map(|batch| self.find_archived_keys(batch)).transpose()?;
        self.shared.progress.in_memory(index);
        let mut state = self.shared.state.write().unwrap_or_else(PoisonError::into_inner);
        state.recall_keys(keys.unwrap_or_default());
        let level = state.counters.feature_level;
        let outcomes = batch.map_or_else(Vec::new, |batch| state.apply_batch(batch));
        panic_log::plant(Stage::Apply, &state);
        if !outcomes.is_empty() {
            let mut unplanned = self.shared.unplanned.lock();
            if unplanned.len() == MAX_UNPLANNED {
                unplanned.pop_front();
            }
            unplanned.push_back(logged);
        }
        if state.counters.feature_level > self.max_level {
            let (found, max_level) = (state.counters.feature_level, self.max_level);
            let reason = format!(
                "the Raft log entry sets feature level {found}, but this controller supports up to {max_level}"
            );
            return Err(store::Error::NewerEntry { index, why: reason });
        }
        let mut changes = state.take_changes();
        events.append(&mut changes.told);
        let rows = Rows::of(&state, changes);
        let now = state.counters.now;
        let restart = state.counters.feature_level != level;
        self.shared.set_applied(Some(entry.log_id));
        drop(state);
        // Only command entries have timestamps, so a leader change is reported with the leader's first command entry.
        let is_timed = matches!(entry.payload, EntryPayload::Normal(_));
        let term = if is_timed { entry.log_id.leader_id.term } else { 0 };
        self.shared.events.add(index, term, now, events);
        // Versions may encode a row differently, so the hash restarts when all members reach a new feature level.
        let before = if restart { [0; 32] } else { self.applied.hash };
        if restart {
            self.shared.hashes.lock().clear();
        }
        self.applied.hash = next_hash(before, index, &encoded, &rows);
        self.shared.record_hash(index, self.applied.hash);
        self.applied.position = Some(wire::position(entry.log_id));
        Ok((Outcomes(outcomes), rows))
    }

    fn install(&mut self, file: &std::path::Path) -> Result<(), store::Error> {
        let Loaded { state, applied } = self.db.install(file, self.dir.cluster_id().as_deref())?;
        check_level(self.max_level, &state, &self.dir)?;
        let index = applied.position.map_or(0, |position| position.index);
        self.applied = applied;
        self.shared.progress.in_memory(index);
        let at = self.applied.position.map(wire::from_position);
        let term = at.map_or(0, |at| at.leader_id.term);
        self.shared.events.skip(index, term, state.counters.now);
        self.shared.replace(state, at);
        self.shared.record_hash(index, self.applied.hash);
        self.publish()
    }

    /// Tells readers the applied log position, the cluster membership and the feature level.
    fn publish(&self) -> Result<(), store::Error> {
        let level = self.shared.state().counters.feature_level;
        self.shared.feature_level.store(level, Ordering::Relaxed);
        *self.shared.stored() = Stored::decode(&self.applied)?;
        self.publish_position();
        Ok(())
    }

    /// Tells readers the applied log position.
    fn publish_position(&self) {
        let mut stored = self.shared.stored();
        stored.applied = self.applied.position.map(wire::from_position);
        stored.hash = self.applied.hash;
        drop(stored);
        self.shared.progress.stored(self.applied.position.map_or(0, |at| at.index));
    }

    /// Sends the result of a state machine operation back to openraft. If the operation failed, first reports the error as fatal,
    /// because openraft would hide its cause. It then returns `Break`, which stops the thread that applies log entries.
    fn reply<T>(
        &self,
        answer: oneshot::Sender<io::Result<T>>,
        result: Result<T, store::Error>,
    ) -> ControlFlow<()> {
        if let Err(error) = &result {
            (self.fatal)(Fatal::from_store(error));
        }
        let flow = if result.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) };
        // The receiver is dropped only if the Raft core has stopped.
        let _ = answer.send(result.map_err(io::Error::from));
        flow
    }
}

/// Returns the next running hash of the state, from the previous hash, one log entry and the database rows that it changed.
/// Replicas with different hashes at the same entry have diverged.
pub(super) fn next_hash(before: [u8; 32], index: u64, encoded: &[u8], rows: &Rows) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&before);
    hasher.update(&index.to_le_bytes());
    hasher.update(&(encoded.len() as u64).to_le_bytes());
    hasher.update(encoded);
    rows.hash_into(&mut hasher);
    *hasher.finalize().as_bytes()
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotData = store::Snapshot;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let stored = self.shared.stored();
        Ok((stored.applied, stored.membership.clone()))
    }

    async fn apply<S>(&mut self, entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<Types>, io::Error>> + Unpin + OptionalSend,
    {
        let mut chunks = entries.ready_chunks(MAX_BATCH_ENTRIES);
        while let Some(chunk) = chunks.next().await {
            let (entries, waiting): (Vec<_>, Vec<_>) =
                chunk.into_iter().collect::<io::Result<_>>()?;
            let outcomes = self.apply_entries(entries).await?;
            for (responder, outcomes) in waiting.into_iter().zip(outcomes) {
                if let Some(responder) = responder {
                    responder.send(outcomes);
                }
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: store::Snapshot,
    ) -> Result<(), io::Error> {
        let found = snapshot.applied().position.map(wire::from_position);
        if found != meta.last_log_id {
            let message = format!(
                "the snapshot ends at log entry {found:?}, but its header says {:?}",
                meta.last_log_id
            );
            return Err(io::Error::other(message));
        }
        let file = self.temp_path();
        let target = file.clone();
        self.executor.blocking(move || snapshot.write_to(&target)).await??;
        self.call(|answer| Request::Install(file, answer)).await
    }

    /// Returns a snapshot of the state database, held as an open read transaction. No data is copied until it is sent to a peer.
    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        if self.shared.stored().applied.is_none() {
            return Ok(None);
        }
        let this = self.clone();
        with_meta(self.executor.blocking(move || this.snapshot()).await??).map(Some)
    }
}

impl RaftSnapshotBuilder<Types> for StateMachine {
    type SnapshotData = store::Snapshot;

    /// Syncs the state database to disk, so that openraft may delete the log entries that it already includes.
    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let (flusher, snapshots) = (self.shared.flusher.clone(), self.snapshots.clone());
        let take = move || flusher.flush().and_then(|()| snapshots.take_durable());
        with_meta(self.executor.blocking(take).await??)
    }
}

fn with_meta(snapshot: store::Snapshot) -> io::Result<Snapshot> {
    let stored = Stored::decode(snapshot.applied())?;
    let meta = SnapshotMeta { last_log_id: stored.applied, last_membership: stored.membership };
    Ok(Snapshot { meta, snapshot })
}
