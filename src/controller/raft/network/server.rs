//! gRPC service for calls from other controllers.

use std::{path::Path, pin::Pin, time::Duration};

use futures::{Stream, StreamExt as _};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use crate::raft::{
    NodeId,
    eviction::{Eviction, refuse_removed, refuse_superseded},
    failure_detector::FailureDetector,
    log_storage::LogStorage,
    network::{
        Claims, Network,
        identity::{incarnation, relation, sender},
    },
    state_machine::{Core, StateMachine},
    status::hex_hash,
    types::Snapshot,
    wire,
};
use crate::store::{self, chunk::ChunkWriter};
use drigs_client::rpc::{
    convert::Malformed,
    proto::{
        self, AppendRequest, AppendResponse, HandOverRequest, HandOverResponse, JoinRequest,
        JoinResponse, ProbeRequest, ProbeResponse, SnapshotPiece, VoteRequest, VoteResponse,
        peer_server::Peer, snapshot_piece::Piece,
    },
};
use drigs_core::model::lineage::Relation;

#[derive(Clone)]
pub struct PeerService {
    pub network: Network,
    pub log: LogStorage,
    pub state_machine: StateMachine,
    pub core: Core,
    pub failure_detector: FailureDetector,
    pub claims: Claims,
    pub feature_level: u32,
    pub leaving: CancellationToken,
}

/// Timeout for probing a member at its registered address.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum wait for the next chunk of a snapshot.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

impl PeerService {
    /// Returns the request's message if the sender is authenticated, belongs to this cluster and was not removed.
    fn admit<T>(&self, request: Request<T>) -> Result<T, Status> {
        let metadata = request.metadata();
        self.network.identity.check(metadata)?;
        let own = self.network.dir.cluster_id();
        let (relation, peer_cluster) = relation(metadata, own.as_deref())?;
        let (sender, own) = (sender(metadata), own.unwrap_or_default());
        match relation {
            Relation::Same if self.state_machine.shared().was_removed(sender) => {
                return Err(refuse_removed(sender, &own));
            }
            Relation::Same => {}
            Relation::Older => return Err(refuse_superseded(sender, &own)),
            Relation::Newer => {
                self.network.evictor.evict(&Eviction::Superseded(peer_cluster.to_owned()));
                return Err(Status::unavailable(
                    "this controller is exiting because `drigs cluster recover` rebuilt the cluster without it",
                ));
            }
            Relation::Rival => {
                return Err(Status::failed_precondition(format!(
                    "the cluster was recovered twice with `drigs cluster recover`, which split it into clusters {own} and {peer_cluster}: keep one cluster, and restart the controllers of the other with empty data directories"
                )));
            }
            Relation::Stranger => {
                return Err(Status::failed_precondition(format!(
                    "this controller belongs to cluster {own}, the caller to cluster {peer_cluster}: check the addresses in --peers"
                )));
            }
        }
        Ok(request.into_inner())
    }

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> std::io::Result<T> + Send + 'static,
    ) -> Result<T, Status> {
        let done = self.network.executor.blocking(work).await;
        Ok(done.map_err(|_| Status::unavailable("this controller is shutting down"))??)
    }

    /// Checks that this controller's Raft log reaches the index that it earlier acknowledged to the leader. If the log is shorter,
    /// the controller has lost data: this function shuts it down permanently and returns false.
    fn has_acknowledged(&self, acknowledged: u64) -> bool {
        let applied = self.state_machine.shared().stored().applied;
        let last = self.log.last().max(applied).map_or(0, |last| last.index);
        if last < acknowledged {
            self.network.evictor.evict(&Eviction::LostEntries { acknowledged, last });
        }
        last >= acknowledged
    }

    /// Whether controller `member` fails to answer a probe at the address that the cluster membership lists for it.
    async fn cannot_reach(&self, member: NodeId) -> bool {
        let Some(address) = self.network.book.address(member) else { return false };
        match self.network.peer(member, &address) {
            // A request's own timeout does not cover connecting, which can take longer than the caller waits.
            Ok(mut peer) => !matches!(
                tokio::time::timeout(2 * PROBE_TIMEOUT, peer.probe(PROBE_TIMEOUT)).await,
                Ok(Ok(_))
            ),
            Err(_) => true,
        }
    }

    fn is_empty(&self) -> bool {
        self.log.is_empty() && self.state_machine.shared().stored().applied.is_none()
    }

    async fn receive(
        &self,
        chunks: &mut Streaming<SnapshotPiece>,
        file: &Path,
    ) -> Result<(), Status> {
        let mut writer = ChunkWriter::create(file)?;
        loop {
            let message = tokio::time::timeout(CHUNK_TIMEOUT, chunks.message()).await;
            let message =
                message.map_err(|_| Status::deadline_exceeded("snapshot transfer stalled"))??;
            let piece = message.and_then(|message| message.piece);
            match piece.ok_or_else(|| {
                Status::data_loss("the snapshot transfer ended before the last chunk")
            })? {
                Piece::Header(_) => {
                    return Err(Status::invalid_argument(
                        "invalid Raft snapshot transfer: the stream contains a second header",
                    ));
                }
                Piece::Data(data) => {
                    writer = self.blocking(move || writer.add(&data).map(|()| writer)).await?;
                }
                Piece::End(end) => {
                    return self.blocking(move || writer.finish(end.length, &end.hash)).await;
                }
            }
        }
    }

    async fn install(
        &self,
        chunks: &mut Streaming<SnapshotPiece>,
        file: &Path,
    ) -> Result<proto::SnapshotResponse, Status> {
        let Some(Piece::Header(header)) = chunks.message().await?.and_then(|first| first.piece)
        else {
            return Err(Status::invalid_argument(
                "invalid Raft snapshot transfer: the stream does not start with a header",
            ));
        };
        let (vote, meta) = wire::decode_header(header).map_err(invalid)?;
        self.receive(chunks, file).await?;
        let path = file.to_owned();
        let snapshot = self.blocking(move || Ok(store::Snapshot::received(path)?)).await?;
        if snapshot.applied().cluster_id != self.network.dir.cluster_id() {
            return Err(Status::failed_precondition("the snapshot belongs to another cluster"));
        }
        if snapshot.applied().position.map(wire::from_position) != meta.last_log_id {
            return Err(Status::invalid_argument(
                "the last log entry in the received Raft snapshot does not match its header",
            ));
        }
        let installed = self.core.install_full_snapshot(vote, Snapshot { meta, snapshot }).await;
        let answer = installed.map_err(stopped)?;
        Ok(proto::SnapshotResponse { vote: Some(wire::encode_vote(&answer.vote)) })
    }
}

#[tonic::async_trait]
impl Peer for PeerService {
    async fn probe(
        &self,
        request: Request<ProbeRequest>,
    ) -> Result<Response<ProbeResponse>, Status> {
        self.network.identity.check(request.metadata())?;
        let own = self.network.dir.cluster_id();
        match relation(request.metadata(), own.as_deref()) {
            Ok((Relation::Newer, peer_cluster)) => {
                self.network.evictor.evict(&Eviction::Superseded(peer_cluster.to_owned()));
            }
            Ok((Relation::Same, _)) if request.get_ref().receiver_was_removed => {
                self.network.evictor.evict(&Eviction::Removed);
            }
            _ => {}
        }
        let sender_not_found = request.get_ref().look_for_sender
            && self.cannot_reach(sender(request.metadata())).await;
        let shared = self.state_machine.shared();
        let stored = shared.stored().clone();
        let compared = shared.hash_after(request.get_ref().compared);
        Ok(Response::new(ProbeResponse {
            id: self.network.identity.id,
            cluster_id: self.network.dir.cluster_id().unwrap_or_default(),
            empty: self.is_empty(),
            voters: self.core.voter_ids().collect(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            feature_level: self.feature_level,
            applied: stored.applied.map_or(0, |applied| applied.index),
            state_hash: hex_hash(&stored.hash),
            sender_removed: shared.was_removed(sender(request.metadata())),
            sender_is_member: shared.is_member(sender(request.metadata())),
            incarnation: self.network.identity.incarnation,
            compared_hash: compared.as_ref().map(hex_hash).unwrap_or_default(),
            clock_ms: self.network.clock.wall().0,
            sender_not_found,
            on_probation: self.network.is_on_probation(),
        }))
    }

    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        self.network.identity.check(request.metadata())?;
        let JoinRequest { cluster_id } = request.into_inner();
        if self.network.dir.cluster_id().as_deref() != Some(&cluster_id) && !self.is_empty() {
            return Err(Status::failed_precondition(
                "this controller already has data; only one with an empty data directory can join a cluster",
            ));
        }
        let dir = self.network.dir.clone();
        let joined = self.network.executor.blocking(move || dir.join(&cluster_id)).await;
        joined
            .map_err(|_| Status::unavailable("this controller is shutting down"))?
            .map_err(|error| Status::failed_precondition(error.to_string()))?;
        Ok(Response::new(JoinResponse {}))
    }

    async fn request_vote(
        &self,
        request: Request<VoteRequest>,
    ) -> Result<Response<VoteResponse>, Status> {
        let (candidate, process) = (sender(request.metadata()), incarnation(request.metadata()));
        let vote = wire::decode_vote_request(self.admit(request)?).map_err(invalid)?;
        let term = vote.vote.leader_id.term;
        if !self.claims.admit(candidate, term, process) {
            return Err(Status::failed_precondition(format!(
                "two processes requested a vote as controller {candidate}: one uses a copy of the other's data directory; stop the duplicate"
            )));
        }
        let answer = self.core.vote(vote).await.map_err(stopped)?;
        Ok(Response::new(wire::encode_vote_response(&answer, self.network.clock.wall())))
    }

    async fn request_pre_vote(
        &self,
        request: Request<VoteRequest>,
    ) -> Result<Response<VoteResponse>, Status> {
        let vote = wire::decode_vote_request(self.admit(request)?).map_err(invalid)?;
        let answer = self.core.pre_vote(vote).await.map_err(stopped)?;
        Ok(Response::new(wire::encode_vote_response(&answer, self.network.clock.wall())))
    }

    type AppendStream = ResponseStream<AppendResponse>;

    async fn append(
        &self,
        request: Request<Streaming<AppendRequest>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        let (leader, failures) = (sender(request.metadata()), self.failure_detector.clone());
        let requests = self.admit(request)?;
        let this = self.clone();
        // A broken or malformed message ends the stream, so that later entries are not appended out of order.
        let entries = requests
            .inspect(move |request| {
                if request.is_err() {
                    failures.suspect(leader);
                }
            })
            .map(move |request| {
                let request =
                    request.ok().filter(|request| this.has_acknowledged(request.acknowledged));
                wire::decode_append(request?).ok()
            })
            .take_while(|request| std::future::ready(request.is_some()))
            .filter_map(std::future::ready);
        let answers = self
            .core
            .stream_append(entries)
            .map(|answer| answer.map(wire::encode_append_result).map_err(stopped))
            .take_until(self.leaving.clone().cancelled_owned());
        Ok(Response::new(Box::pin(answers)))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<SnapshotPiece>>,
    ) -> Result<Response<proto::SnapshotResponse>, Status> {
        let mut chunks = self.admit(request)?;
        let file = self.state_machine.temp_path();
        let installed = self.install(&mut chunks, &file).await;
        // Clean up after a failed transfer. An installed snapshot has already been moved.
        let _ = std::fs::remove_file(&file);
        installed.map(Response::new)
    }

    async fn hand_over(
        &self,
        request: Request<HandOverRequest>,
    ) -> Result<Response<HandOverResponse>, Status> {
        let hand_over = wire::decode_hand_over(self.admit(request)?).map_err(invalid)?;
        let answer = self.core.handle_transfer_leader(hand_over).await.map_err(stopped)?;
        let refusal = answer.err().map(|refusal| refusal.to_string());
        Ok(Response::new(HandOverResponse { refusal }))
    }
}

fn invalid(error: Malformed) -> Status {
    Status::invalid_argument(error.to_string())
}

fn stopped(error: impl std::fmt::Display) -> Status {
    Status::unavailable(error.to_string())
}
