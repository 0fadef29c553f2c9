//! The controller's gRPC service that relays byte streams between clients and running jobs. It delegates to a [`StreamHandler`].

use std::{sync::Arc, time::Duration};

use futures::{StreamExt as _, TryFutureExt as _, stream::BoxStream};
use tonic::{Request, Response, Status, Streaming, service::Routes};
use uuid::Uuid;

use super::frames::{self, Call, MAX_MESSAGE_BYTES, Offer};
use crate::api::{
    ApiError, ErrorKind,
    stream::{Duplex, StreamRequest},
};
use crate::rpc::{
    admit::Credentials,
    convert::{Malformed, Wire, root_cause, to_status},
    proto::{self, StreamFrame, stream_frame::Kind, streams_server},
    server::{connection::Caller, credentials},
    transport::FORWARDED_HEADER,
};

/// Relays byte streams between clients and workers. Every gRPC call is authenticated before its messages are read.
#[tonic::async_trait]
pub trait StreamHandler: Send + Sync + 'static {
    /// The identity of the client, worker or controller that made a gRPC call, as established by authentication.
    type Principal: Send;

    async fn admit_client(&self, credentials: Credentials) -> Result<Self::Principal, ApiError>;

    async fn admit_worker(&self, credentials: Credentials) -> Result<Self::Principal, ApiError>;

    /// Opens a byte stream to a running attempt. `forwarded` is set if the caller claims to be a controller that has already
    /// authorized the request.
    async fn open(
        &self,
        client: Self::Principal,
        request: StreamRequest,
        forwarded: bool,
    ) -> Result<Duplex, ApiError>;

    /// Subscribes a worker to this controller's requests to open byte streams to the worker's jobs. The worker counts as connected
    /// until the returned subscription is dropped.
    fn listen(
        &self,
        caller: Self::Principal,
        worker: Uuid,
        cluster_id: &str,
    ) -> Result<BoxStream<'static, Offer>, ApiError>;

    /// Delivers a worker's answer to the client that is waiting to connect to one of its jobs. The answer is an open byte stream or
    /// an error, and `id` identifies the client's request.
    fn answer(
        &self,
        caller: Self::Principal,
        id: u64,
        answer: Result<Duplex, ApiError>,
    ) -> Result<(), ApiError>;
}

struct Service<H>(Arc<H>);

type Frames = BoxStream<'static, Result<StreamFrame, Status>>;

/// Time allowed for the first frame of a call to arrive.
const FIRST_FRAME_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the gRPC routes of the service that relays byte streams between clients and workers.
pub fn routes(handler: impl StreamHandler) -> Routes {
    let server = streams_server::StreamsServer::new(Service(Arc::new(handler)));
    Routes::new(server.max_decoding_message_size(MAX_MESSAGE_BYTES))
}

#[tonic::async_trait]
impl<H: StreamHandler> streams_server::Streams for Service<H> {
    type OpenStream = Frames;
    type AcceptStream = Frames;
    type ListenStream = BoxStream<'static, Result<proto::StreamOffer, Status>>;

    /// Handles a client's request to open a stream. Sends the response headers at once, so that the client can distinguish a frozen
    /// controller from a slow worker.
    async fn open(
        &self,
        call: Request<Streaming<StreamFrame>>,
    ) -> Result<Response<Frames>, Status> {
        let (handler, credentials) = (self.0.clone(), credentials(&call));
        let forwarded = call.metadata().contains_key(FORWARDED_HEADER);
        let (connection, mut inbound) = (Caller::of(&call).cloned(), call.into_inner());
        let opening = async move {
            let client = handler.admit_client(credentials).await?;
            let Some(Kind::Request(request)) = first_frame(&mut inbound).await? else {
                return Err(ApiError::from(Malformed::Missing("frame.request")));
            };
            let request = StreamRequest::from_proto(request, "request")?;
            let stream = handler.open(client, request, forwarded).await?;
            Ok(serve(inbound, stream, connection, "the client"))
        };
        Ok(Response::new(opening.map_err(status).try_flatten_stream().boxed()))
    }

    async fn listen(
        &self,
        call: Request<proto::ListenRequest>,
    ) -> Result<Response<Self::ListenStream>, Status> {
        let caller = self.0.admit_worker(credentials(&call)).await.map_err(status)?;
        let request = call.into_inner();
        let worker = Uuid::from_proto(request.worker, "worker").map_err(status)?;
        let offers = self.0.listen(caller, worker, &request.cluster_id).map_err(status)?;
        let encode = |Offer { id, request, owner }| proto::StreamOffer {
            id,
            request: Some(request.to_proto()),
            owner,
        };
        Ok(Response::new(offers.map(encode).map(Ok).boxed()))
    }

    async fn accept(
        &self,
        call: Request<Streaming<StreamFrame>>,
    ) -> Result<Response<Frames>, Status> {
        let caller = self.0.admit_worker(credentials(&call)).await.map_err(status)?;
        let (connection, mut inbound) = (Caller::of(&call).cloned(), call.into_inner());
        let Some(Kind::Answer(answer)) = first_frame(&mut inbound).await.map_err(status)? else {
            return Err(status(Malformed::Missing("frame.answer")));
        };
        let (client_end, worker_end) = Duplex::pair();
        let result = match answer.refusal {
            Some(refusal) => Err(ApiError::from_proto(refusal, "refusal").map_err(status)?),
            None => Ok(client_end),
        };
        self.0.answer(caller, answer.id, result).map_err(status)?;
        Ok(Response::new(serve(inbound, worker_end, connection, "the job's worker")))
    }
}

async fn first_frame(inbound: &mut Streaming<StreamFrame>) -> Result<Option<Kind>, ApiError> {
    let cause = match tokio::time::timeout(FIRST_FRAME_TIMEOUT, frames::next(inbound)).await {
        Ok(Ok(frame)) => return Ok(frame),
        Ok(Err(status)) => root_cause(&status),
        Err(_) => {
            format!("the stream's opening frame did not arrive within {FIRST_FRAME_TIMEOUT:?}")
        }
    };
    Err(ApiError::new(ErrorKind::Invalid, format!("cannot read the stream's first frame: {cause}")))
}

/// Starts a task that copies bytes both ways between `stream` and a gRPC call until either closes. Returns the call's response.
fn serve(
    inbound: Streaming<StreamFrame>,
    stream: Duplex,
    connection: Option<Caller>,
    peer: &str,
) -> Frames {
    let (outbound, messages) = frames::queue(Kind::Opened(true));
    let call = Call { inbound, outbound, peer: peer.to_owned() };
    connection.iter().for_each(Caller::allow_slow_link);
    crate::spawn(async move {
        if call.carry(stream).await.is_err() {
            connection.iter().for_each(Caller::disconnect);
        }
    });
    messages.map(Ok).boxed()
}

fn status(error: impl Into<ApiError>) -> Status {
    to_status(&error.into())
}
