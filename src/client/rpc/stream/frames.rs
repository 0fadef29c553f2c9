//! The messages (frames) that carry a byte stream over a gRPC call, and the task that copies between the call and an in-process
//! pipe, a [`Duplex`].

use std::time::Duration;

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::DropGuard;
use tonic::{Status, Streaming};

use crate::api::{
    ApiError, ErrorKind,
    stream::{Duplex, MAX_FRAME_BYTES, StreamRequest, StreamTarget},
};
use crate::rpc::{
    convert::{Malformed, Wire, root_cause},
    proto::{self, StreamFrame, stream_frame::Kind, stream_request::Target},
};

/// A controller's request that a worker open a byte stream to one of its jobs. The worker connects back to the controller, and
/// sends `id` to identify the request.
#[derive(Clone, Debug)]
pub struct Offer {
    pub id: u64,
    pub request: StreamRequest,
    /// The job's owner, if the request is for the files of an attempt that has started, and may have ended.
    pub owner: Option<String>,
}

/// The sending and receiving halves of the gRPC call that carries one byte stream.
pub(super) struct Call {
    pub inbound: Streaming<StreamFrame>,
    pub outbound: mpsc::Sender<StreamFrame>,
    /// How error messages refer to the other side of the gRPC call, such as "the worker".
    pub peer: String,
}

/// Error: a byte stream was aborted, but the other side did not end the gRPC call in time. The caller must close the connection, to
/// free the data that is still waiting to be sent.
pub(super) struct Stalled;

/// Maximum size of a gRPC message of the stream service: a full data frame and its header.
pub(super) const MAX_MESSAGE_BYTES: usize = MAX_FRAME_BYTES + 16;
/// Time allowed for the peer to read the remaining data and the error after a stream is aborted.
const ABORT_TIMEOUT: Duration = Duration::from_secs(5);
const QUEUED_FRAMES: usize = 4;
/// Maximum length of a file path in bytes: Linux's `PATH_MAX`.
const MAX_PATH_BYTES: usize = 4096;

/// Creates the queue of outgoing messages for one gRPC call, with the opening message already in it. Returns the queue's sender,
/// and its receiver as a stream for gRPC.
pub(super) fn queue(first: Kind) -> (mpsc::Sender<StreamFrame>, ReceiverStream<StreamFrame>) {
    let (sender, receiver) = mpsc::channel(QUEUED_FRAMES);
    sender.try_send(first.into()).expect("a new queue is open and empty");
    (sender, receiver.into())
}

/// Reads the next frame. Returns `None` at the end of the call, and for a frame of unknown type.
pub(super) async fn next(inbound: &mut Streaming<StreamFrame>) -> Result<Option<Kind>, Status> {
    Ok(inbound.message().await?.and_then(|frame| frame.kind))
}

impl Call {
    /// Returns an in-process pipe for reading and writing the byte stream that this gRPC call carries. A background task copies the
    /// data, and closes the connection when the stream ends.
    pub(super) fn spawn(self, connection: DropGuard) -> Duplex {
        let (local, carried) = Duplex::pair();
        crate::spawn(async move {
            let _ = self.carry(carried).await;
            drop(connection);
        });
        local
    }

    /// Relays bytes in both directions between this gRPC call and an in-process pipe, until the peer ends the call. Even if the
    /// pipe closes first, waits for the peer, so that data still in transit is not lost.
    pub(super) async fn carry(self, local: Duplex) -> Result<(), Stalled> {
        let Call { inbound, outbound, peer } = self;
        let sending = async {
            tokio::select! {
                () = send(&local, &outbound) => {}
                // Detects a lost connection even while the receiving direction is blocked by a slow local reader.
                () = outbound.closed() => local.abort(lost(&peer, "it was closed")),
            }
            drop(outbound);
            std::future::pending::<()>().await;
        };
        let stalled = async {
            local.aborted().await;
            tokio::time::sleep(ABORT_TIMEOUT).await;
        };
        tokio::select! {
            biased;
            received = receive(inbound, &local, &peer) => {
                if let Err(error) = received {
                    local.abort(error);
                }
                Ok(())
            }
            _ = sending => Ok(()),
            () = stalled => Err(Stalled),
        }
    }
}

/// Reads data from an in-process pipe until the pipe closes, and queues the data as outgoing gRPC messages. Ignores send errors,
/// because the caller detects a closed queue itself.
async fn send(local: &Duplex, outbound: &mpsc::Sender<StreamFrame>) {
    while let Ok(data) = local.recv().await {
        let is_eof = data.is_none();
        let _ = outbound.send(data.map_or(Kind::Eof(true), Kind::Data).into()).await;
        if is_eof {
            break;
        }
    }
    local.closed().await;
    if let Some(error) = local.error() {
        let _ = outbound.send(Kind::Abort(error.to_proto()).into()).await;
    }
}

async fn receive(
    mut inbound: Streaming<StreamFrame>,
    local: &Duplex,
    peer: &str,
) -> Result<(), ApiError> {
    loop {
        match next(&mut inbound).await.map_err(|status| lost(peer, &root_cause(&status)))? {
            // Once the local reader has closed, data is discarded until the peer learns of that.
            Some(Kind::Data(data)) => drop(local.send(data).await),
            Some(Kind::Eof(_)) => local.finish(),
            Some(Kind::Abort(failure)) => return Err(ApiError::from_proto(failure, "abort")?),
            Some(Kind::Opened(_)) => {}
            Some(Kind::Request(_) | Kind::Answer(_)) => {
                let problem =
                    "invalid: a request or answer frame arrived after the stream was already open";
                return Err(Malformed::Invalid { field: "frame.kind", problem }.into());
            }
            None => return Ok(()),
        }
    }
}

fn lost(peer: &str, cause: &str) -> ApiError {
    ApiError::new(ErrorKind::Unavailable, format!("lost the connection to {peer}: {cause}"))
}

impl From<Kind> for StreamFrame {
    fn from(kind: Kind) -> StreamFrame {
        StreamFrame { kind: Some(kind) }
    }
}

impl Wire<proto::StreamRequest> for StreamRequest {
    fn to_proto(&self) -> proto::StreamRequest {
        let target = match &self.target {
            StreamTarget::Port(port) => Target::Port((*port).into()),
            StreamTarget::Exec => Target::Exec(true),
            StreamTarget::Stdio => Target::Stdio(true),
            StreamTarget::Files(path) => Target::Files(path.clone()),
            StreamTarget::Output(request) => {
                Target::Output(serde_json::to_string(request).expect("it has a JSON form"))
            }
        };
        let attempt = Some(self.attempt.to_proto());
        proto::StreamRequest { attempt, node: self.node, target: Some(target) }
    }

    fn from_proto(request: proto::StreamRequest, _: &'static str) -> Result<Self, Malformed> {
        let attempt = request.attempt.ok_or(Malformed::Missing("request.attempt"))?;
        let target = match request.target.ok_or(Malformed::Missing("request.target"))? {
            Target::Port(port) => StreamTarget::Port(Wire::from_proto(port, "request.port")?),
            Target::Exec(_) => StreamTarget::Exec,
            Target::Stdio(_) => StreamTarget::Stdio,
            Target::Files(path) if path.len() <= MAX_PATH_BYTES => StreamTarget::Files(path),
            Target::Output(json) => {
                let invalid = Malformed::Invalid { field: "request.output", problem: "unknown" };
                StreamTarget::Output(serde_json::from_str(&json).or(Err(invalid))?)
            }
            Target::Files(_) => {
                let problem = "longer than 4096 bytes";
                return Err(Malformed::Invalid { field: "request.files", problem });
            }
        };
        let attempt = Wire::from_proto(attempt, "request.attempt")?;
        Ok(StreamRequest { attempt, node: request.node, target })
    }
}
