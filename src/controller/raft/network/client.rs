//! gRPC client for calls to other controllers.

use std::{
    collections::BTreeMap,
    future::Future,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::{Stream, StreamExt as _, future::join_all, stream};
use openraft::{
    AnyError, BasicNode, OptionalSend,
    base::{BoxFuture, BoxStream},
    errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::{RPCOption, RaftNetworkFactory, RaftNetworkV2},
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendResult,
        TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
    },
};
use rand::RngExt as _;
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Status, transport::Endpoint};

use crate::blocking::BlockingExecutor;
use crate::host::Host;
use crate::raft::{
    Clock, NodeId,
    eviction::Evictor,
    network::{Acknowledged, Failures, Identity, coalesce::coalesce},
    types::{Snapshot, Types, Vote},
    wire,
};
use crate::store::{self, DataDir, chunk::ChunkReader};
use drigs_client::rpc::{
    connector::{Connector, GrpcChannel},
    convert::Malformed,
    proto::{
        AppendRequest, JoinRequest, ProbeRequest, ProbeResponse, SnapshotPiece,
        peer_client::PeerClient,
        snapshot_piece::{End, Piece},
    },
};
use drigs_core::model::{Collect as _, Timestamp};

/// Creates connections to other controllers for openraft. Heartbeats and snapshots each get their own connection, separate from
/// log entries and votes, to avoid head-of-line blocking.
#[derive(Clone)]
pub struct Network {
    pub identity: Identity,
    pub dir: Arc<DataDir>,
    pub connect_timeout: Duration,
    pub book: AddressBook,
    pub host: Option<Arc<Host>>,
    pub acknowledged: Acknowledged,
    pub failures: Failures,
    pub evictor: Evictor,
    pub executor: BlockingExecutor,
    pub connector: Connector,
    /// This controller's clock, which follows the median of the voters' wall clocks. Peers report their time in replies, and each
    /// report is passed to it.
    pub clock: Clock,
}

/// The current address of each member. Needed because openraft keeps its connections when only an address changes.
#[derive(Clone, Debug, Default)]
pub struct AddressBook {
    current: watch::Sender<BTreeMap<NodeId, String>>,
    /// Addresses that replace those in the membership until it has them, because changing the membership needs a quorum.
    moves: watch::Sender<BTreeMap<NodeId, String>>,
}

/// A connection to another controller.
#[derive(Clone)]
pub struct Peer {
    id: NodeId,
    client: PeerClient<GrpcChannel>,
    network: Network,
    /// The address that this connection uses. If the cluster membership later lists a different address for the peer, the
    /// connection switches to that one. `None` if the connection must never switch.
    tracked_address: Option<String>,
    /// Number of consecutive failed requests, used for backoff.
    failures: u32,
}

/// An error from a call to another controller.
#[derive(Debug, thiserror::Error)]
pub enum PeerError {
    #[error("{0}")]
    Address(String),
    #[error("{}", .0.message())]
    Refused(Status),
    #[error("no answer: {}", .0.message())]
    Unreachable(Status),
}

/// Maximum size of a gRPC message between controllers, in bytes. It is generous because one log entry can be much larger than a
/// normal replication message.
pub const MAX_MESSAGE: usize = 256 << 20;
/// A request's timeout starts once there is a connection. The connect timeout grows with the election timeout, and can exceed the
/// time that the callers of [`Network::probe_all`] have.
const MAX_PROBE_CONNECT_TIME: Duration = Duration::from_millis(1500);
/// Initial backoff between attempts to reach a peer.
const MIN_BACKOFF: Duration = Duration::from_millis(10);
const MAX_BACKOFF: Duration = Duration::from_millis(250);
/// Number of snapshot chunks buffered for sending.
const BUFFERED_CHUNKS: usize = 4;

impl Network {
    /// Returns a lazy connection to controller `id` at `address`. Fails only if the address is malformed.
    pub fn peer(&self, id: NodeId, address: &str) -> Result<Peer, PeerError> {
        let address = self.book.after_move(id, address);
        let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(|_| {
            PeerError::Address(format!("`{address}` is not an address (such as host:7070)"))
        })?;
        Ok(self.peer_at(id, endpoint, None))
    }

    /// Whether this controller must keep the feature level from rising; see [`Host::is_on_probation`].
    pub fn is_on_probation(&self) -> bool {
        self.host.as_ref().is_some_and(|it| it.is_on_probation())
    }

    fn peer_at(&self, id: NodeId, endpoint: Endpoint, tracked_address: Option<String>) -> Peer {
        let client = self.connect(endpoint);
        Peer { id, client, network: self.clone(), tracked_address, failures: 0 }
    }

    /// Probes `targets` concurrently and returns the replies that arrive within `timeout`, plus [`MAX_PROBE_CONNECT_TIME`].
    pub async fn probe_all(
        &self,
        targets: Vec<(NodeId, String)>,
        probe: ProbeRequest,
        timeout: Duration,
    ) -> BTreeMap<NodeId, ProbeResponse> {
        let probes = targets.into_iter().map(|(id, address)| async move {
            let mut peer = self.peer(id, &address).ok()?;
            let reply = peer.probe_with(probe, timeout);
            let reply = tokio::time::timeout(timeout + MAX_PROBE_CONNECT_TIME, reply).await;
            Some((id, reply.ok()?.ok()?))
        });
        join_all(probes).await.into_iter().flatten().into_map()
    }

    fn connect(&self, endpoint: Endpoint) -> PeerClient<GrpcChannel> {
        let endpoint = endpoint
            .tcp_nodelay(true)
            .connect_timeout(self.connect_timeout)
            .http2_keep_alive_interval(Duration::from_secs(1))
            .keep_alive_timeout(Duration::from_secs(2))
            .keep_alive_while_idle(true);
        PeerClient::new(self.connector.open(&endpoint))
            .max_decoding_message_size(MAX_MESSAGE)
            .max_encoding_message_size(MAX_MESSAGE)
    }
}

impl AddressBook {
    pub fn with_moves(moves: BTreeMap<NodeId, String>) -> AddressBook {
        AddressBook { moves: watch::Sender::new(moves), ..AddressBook::default() }
    }

    /// Returns the address of a member that the membership lists at `listed`.
    pub fn after_move(&self, id: NodeId, listed: &str) -> String {
        self.moves.borrow().get(&id).map_or(listed, String::as_str).to_owned()
    }

    pub fn update(&self, addresses: impl Iterator<Item = (NodeId, String)>) {
        let listed = addresses.into_map();
        self.moves.send_modify(|moves| moves.retain(|id, to| listed.get(id) != Some(to)));
        let now = listed.iter().map(|(id, at)| (*id, self.after_move(*id, at))).into_map();
        self.current.send_if_modified(|known| std::mem::replace(known, now) != *known);
    }

    pub fn watch(&self) -> watch::Receiver<BTreeMap<NodeId, String>> {
        self.current.subscribe()
    }

    pub fn address(&self, id: NodeId) -> Option<String> {
        self.current.borrow().get(&id).cloned()
    }

    /// Returns a controller's current address if it differs from the one that the caller knows.
    fn moved(&self, id: NodeId, known: &str) -> Option<String> {
        self.current.borrow().get(&id).filter(|address| *address != known).cloned()
    }
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Peer;

    async fn new_client(&mut self, target: NodeId, node: &BasicNode) -> Peer {
        let address = self.book.after_move(target, &node.addr);
        self.peer_at(target, endpoint(&address), Some(address))
    }
}

/// Converts a member's address to a gRPC endpoint. Addresses are validated when members are added, so a malformed one is simply
/// treated as unreachable.
fn endpoint(address: &str) -> Endpoint {
    let nowhere = Endpoint::from_static("http://0.0.0.0:0");
    Endpoint::from_shared(format!("http://{address}")).unwrap_or(nowhere)
}

impl Peer {
    /// Fetches the peer's identity and status. Fails on timeout, or if a different controller answers.
    pub async fn probe(&mut self, timeout: Duration) -> Result<ProbeResponse, PeerError> {
        self.probe_with(ProbeRequest::default(), timeout).await
    }

    /// Fetches the peer's identity and status with a custom request, which can ask for extra checks such as a state hash.
    async fn probe_with(
        &mut self,
        probe: ProbeRequest,
        timeout: Duration,
    ) -> Result<ProbeResponse, PeerError> {
        let request = self.timed_request(probe, timeout);
        let found = self.client.probe(request).await.map_err(PeerError::from_status)?.into_inner();
        self.record_clock(found.clock_ms);
        Ok(found)
    }

    /// Probes a peer that may still be starting, and retries until `timeout` while it is unreachable.
    pub async fn probe_with_retry(
        &mut self,
        timeout: Duration,
    ) -> Result<ProbeResponse, PeerError> {
        let deadline = Instant::now() + timeout;
        loop {
            match self.probe(deadline - Instant::now()).await {
                Err(PeerError::Unreachable(_)) if Instant::now() + MAX_BACKOFF < deadline => {
                    self.back_off().await;
                }
                found => return found,
            }
        }
    }

    /// Asks a new controller to store this cluster's ID, which lets it accept replication. Fails if it is unreachable, has data
    /// or belongs to another cluster.
    pub async fn join(&mut self, cluster_id: &str, timeout: Duration) -> Result<(), PeerError> {
        let join = JoinRequest { cluster_id: cluster_id.to_owned() };
        let request = self.timed_request(join, timeout);
        self.client.join(request).await.map_err(PeerError::from_status)?;
        Ok(())
    }

    /// Reconnects if the member's address has changed.
    fn refresh_address(&mut self) {
        let Some(known) = &self.tracked_address else { return };
        if let Some(address) = self.network.book.moved(self.id, known) {
            self.client = self.network.connect(endpoint(&address));
            self.tracked_address = Some(address);
        }
    }

    fn record_clock(&self, clock_ms: u64) {
        self.network.clock.record_peer(self.id, (clock_ms > 0).then_some(Timestamp(clock_ms)));
    }

    fn failed(&self, status: Status) -> RPCError<Types> {
        self.network.evictor.check_rejection(&status);
        failed(status)
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let cluster_id = self.network.dir.cluster_id().unwrap_or_default();
        self.network.identity.request(message, self.id, &cluster_id)
    }

    fn timed_request<T>(&self, message: T, timeout: Duration) -> Request<T> {
        let mut request = self.request(message);
        request.set_timeout(timeout);
        request
    }

    /// Sleeps after a failed request, with exponential backoff and jitter.
    async fn back_off(&mut self) {
        let longest = MAX_BACKOFF.min(MIN_BACKOFF * 2_u32.saturating_pow(self.failures));
        self.failures = self.failures.saturating_add(1);
        let length = longest.mul_f64(rand::rng().random_range(0.5..1.0));
        tokio::time::sleep(length).await;
    }

    async fn open_append<S>(
        &mut self,
        input: S,
        timeout: Duration,
    ) -> Result<
        impl Stream<Item = Result<StreamAppendResult<Types>, RPCError<Types>>> + Send + use<S>,
        RPCError<Types>,
    >
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + 'static,
    {
        self.refresh_address();
        let (member, known) = (self.id, self.network.acknowledged.clone());
        let term = Arc::new(AtomicU64::new(0));
        let request = self.request(input.map({
            let (known, term) = (known.clone(), term.clone());
            move |request| {
                term.store(request.vote.leader_id.term, Ordering::Relaxed);
                let acknowledged = known.index(member, request.vote.leader_id.term);
                AppendRequest { acknowledged, ..wire::encode_append(&request) }
            }
        }));
        let opened = tokio::time::timeout(timeout, self.client.append(request)).await;
        let opened = opened.unwrap_or_else(|_| Err(Status::unavailable("request timed out")));
        let failures = &self.network.failures;
        match &opened {
            Ok(_) => failures.clear(member),
            Err(status) => failures.record(member, status),
        }
        let answers = opened.map_err(|status| self.failed(status))?;
        Ok(answers.into_inner().map(move |answer| {
            let answer = wire::decode_append_result(answer.map_err(failed)?).map_err(malformed)?;
            if let Ok(Some(upto)) = &answer {
                known.record(member, term.load(Ordering::Relaxed), upto.index);
            }
            Ok(answer)
        }))
    }

    async fn send_snapshot(
        &mut self,
        vote: &Vote,
        snapshot: Snapshot,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        self.refresh_address();
        let header = Piece::Header(wire::encode_header(vote, &snapshot.meta));
        let (sender, chunks) = mpsc::channel(BUFFERED_CHUNKS);
        let file = outgoing(&self.network.dir, self.id);
        let executor = self.network.executor.clone();
        let sending = drigs_client::spawn(async move {
            let result = send_chunks(&executor, snapshot.snapshot, &file, &sender).await;
            let _ = executor.blocking(move || std::fs::remove_file(file)).await;
            result
        });
        let header = stream::iter([SnapshotPiece { piece: Some(header) }]);
        let request = self.request(header.chain(ReceiverStream::new(chunks)));
        let answer = self.client.install_snapshot(request).await;
        if let Ok(Err(error)) = sending.await {
            return Err(StreamingError::Network(NetworkError::from_string(error.to_string())));
        }
        let answer =
            answer.map_err(|status| StreamingError::from(self.failed(status)))?.into_inner();
        let vote =
            wire::decode_vote(answer.vote).map_err(|it| StreamingError::from(malformed(it)))?;
        Ok(SnapshotResponse::new(vote))
    }
}

impl RaftNetworkV2<Types> for Peer {
    type SnapshotData = store::Snapshot;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<Types>, RPCError<Types>> {
        let timeout = option.soft_ttl();
        let answers = self.open_append(stream::iter([request]), timeout).await?;
        let mut answers = std::pin::pin!(answers);
        let answer = tokio::time::timeout(timeout, answers.next()).await;
        match answer.map_err(|_| unreachable("request timed out"))? {
            Some(answer) => answer.map(AppendEntriesResponse::from),
            None => Err(unreachable(
                "the other controller closed the Raft replication stream without answering",
            )),
        }
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<
        's,
        Result<BoxStream<'s, Result<StreamAppendResult<Types>, RPCError<Types>>>, RPCError<Types>>,
    >
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        Box::pin(async move {
            // Allow enough time to reconnect, even if the heartbeat interval is short.
            let timeout = option.soft_ttl().max(self.network.connect_timeout);
            match self.open_append(coalesce(input), timeout).await {
                Ok(answers) => {
                    self.failures = 0;
                    let answers: BoxStream<'s, _> = Box::pin(answers);
                    Ok(answers)
                }
                // openraft's backoff is part of the entry stream, which is not polled without a connection. Without this delay,
                // it would retry thousands of times per second.
                Err(error) => {
                    self.back_off().await;
                    Err(error)
                }
            }
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let request = self.timed_request(wire::encode_vote_request(&request), option.soft_ttl());
        let answer = self.client.request_vote(request).await;
        let answer = answer.map_err(|status| self.failed(status))?.into_inner();
        self.record_clock(answer.clock_ms);
        wire::decode_vote_response(answer).map_err(malformed)
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let request = self.timed_request(wire::encode_vote_request(&request), option.soft_ttl());
        let answer = self.client.request_pre_vote(request).await;
        let answer = answer.map_err(|status| self.failed(status))?.into_inner();
        self.record_clock(answer.clock_ms);
        wire::decode_vote_response(answer).map_err(malformed)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = self.send_snapshot(&vote, snapshot) => sent,
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        self.refresh_address();
        let request = self.timed_request(wire::encode_hand_over(&request), option.soft_ttl());
        let answer = self.client.hand_over(request).await;
        let answer = answer.map_err(|status| self.failed(status))?.into_inner();
        match answer.refusal {
            None => Ok(Ok(())),
            Some(refusal) => Err(unreachable(&refusal)),
        }
    }
}

impl PeerError {
    fn from_status(status: Status) -> Self {
        match status.code() {
            Code::FailedPrecondition | Code::Unauthenticated | Code::PermissionDenied => {
                PeerError::Refused(status)
            }
            _ => PeerError::Unreachable(status),
        }
    }
}

/// Sends the snapshot in chunks. Copies it to `file` first, so that a slow network does not keep a database transaction open.
async fn send_chunks(
    executor: &BlockingExecutor,
    snapshot: store::Snapshot,
    file: &std::path::Path,
    sender: &mpsc::Sender<SnapshotPiece>,
) -> anyhow::Result<()> {
    let copy = file.to_owned();
    let copied = move || -> anyhow::Result<ChunkReader> {
        snapshot.check_free_space(copy.parent().expect("the path is in the data directory"), 1)?;
        snapshot.write_to(&copy)?;
        Ok(ChunkReader::open(&copy)?)
    };
    let mut reader = executor.blocking(copied).await??;
    loop {
        let (data, rest) = executor.blocking(move || (reader.next_chunk(), reader)).await?;
        reader = rest;
        let Some(data) = data? else { break };
        sender.send(SnapshotPiece { piece: Some(Piece::Data(data)) }).await?;
    }
    let (length, hash) = reader.end();
    let end = End { length, hash: hash.to_vec().into() };
    sender.send(SnapshotPiece { piece: Some(Piece::End(end)) }).await?;
    Ok(())
}

fn outgoing(dir: &DataDir, to: NodeId) -> PathBuf {
    dir.path().join(format!("incoming-for-{to}-{}.db", uuid::Uuid::new_v4()))
}

fn failed(status: Status) -> RPCError<Types> {
    match status.code() {
        Code::Unavailable | Code::FailedPrecondition | Code::Unauthenticated => {
            unreachable(status.message())
        }
        _ => RPCError::Network(NetworkError::from_string(status.message())),
    }
}

fn malformed(error: Malformed) -> RPCError<Types> {
    RPCError::Network(NetworkError::from_string(error.to_string()))
}

fn unreachable(reason: &str) -> RPCError<Types> {
    RPCError::Unreachable(Unreachable::new(&AnyError::error(reason)))
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;
    use crate::raft::alarm::Alarm;

    #[tokio::test]
    async fn unreachable_peer_is_retried_with_backoff() {
        let root = TempDir::new().unwrap();
        let dir = Arc::new(DataDir::open(root.path(), 1).unwrap());
        let network = Network {
            identity: Identity { id: 1, incarnation: 1, token: None },
            dir: dir.clone(),
            connect_timeout: Duration::from_secs(1),
            book: AddressBook::default(),
            host: None,
            acknowledged: Acknowledged::default(),
            failures: Failures::default(),
            evictor: Evictor { id: 1, dir, alarm: Alarm::new(Arc::new(|_| {})), is_managed: false },
            executor: BlockingExecutor::Threads,
            connector: Connector::Tcp,
            clock: Clock::start(),
        };
        // Port 1 is closed.
        let mut peer = network.peer(2, "127.0.0.1:1").unwrap();
        let started = Instant::now();
        for _ in 0..6 {
            let option = RPCOption::new(Duration::from_millis(60));
            assert!(peer.stream_append(stream::empty(), option).await.is_err());
        }
        assert!(started.elapsed() >= Duration::from_millis(250), "{:?}", started.elapsed());
    }
}
