//! The gRPC service for workers, which delegates to a [`Hub`].

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use futures::{StreamExt, stream, stream::BoxStream};
use tonic::{Request, Response, Status, Streaming};
use uuid::Uuid;

use crate::api::{Answer, ApiError, ErrorKind, LogChunk};
use crate::rpc::{
    admit::{AdmitWorker, WorkerPrincipal},
    auth::credential,
    convert::{self, Encoder, Failure, Malformed, Wire},
    proto::{self, log_upload::Kind},
    server::connection::Caller,
    session::{ControllerMessage, WorkerMessage},
    transport::until_error,
};
use drigs_core::model::{TokenHash, TokenName};

/// Handles the streams that workers open to a controller.
pub trait Hub: Send + Sync + 'static {
    /// Runs one worker session, which ends when either side drops its stream. A broken connection or a malformed message gives a
    /// final error on `inbound`.
    fn session(
        &self,
        inbound: Inbound,
        peer: Option<SocketAddr>,
        principal: WorkerPrincipal,
    ) -> Outbound;

    /// Receives the stream of job output that a worker uploads in answer to the controller's `OpenLog` message. The worker sends
    /// only as fast as the chunks are read, and stops when this call returns or drops the stream.
    fn log_upload(&self, stream: u64, chunks: LogUpload, principal: WorkerPrincipal) -> Answer<()>;

    /// Enrols a new worker: stores the hash of the token that the worker generated, and consumes one use of the join token.
    fn enrol(
        &self,
        by: TokenName,
        worker: Uuid,
        hash: TokenHash,
        from: Option<IpAddr>,
    ) -> Answer<()>;
}

pub type Inbound = BoxStream<'static, Result<WorkerMessage, ApiError>>;
pub type Outbound = BoxStream<'static, ControllerMessage>;
pub type LogUpload = BoxStream<'static, Result<LogChunk, ApiError>>;

pub(super) struct HubService {
    hub: Arc<dyn Hub>,
    admission: Arc<dyn AdmitWorker>,
}

impl HubService {
    pub(super) fn new(hub: Arc<dyn Hub>, admission: Arc<dyn AdmitWorker>) -> Self {
        HubService { hub, admission }
    }

    async fn admit<T>(&self, call: &Request<T>) -> Result<WorkerPrincipal, Status> {
        let admitting =
            self.admission.admit_worker_peer(credential(call.metadata()), Caller::peer_of(call));
        admitting.await.map_err(|denied| convert::to_status(&denied))
    }
}

#[tonic::async_trait]
impl proto::hub_server::Hub for HubService {
    type SessionStream = BoxStream<'static, Result<proto::ControllerMessage, Status>>;

    async fn session(
        &self,
        call: Request<Streaming<proto::WorkerMessage>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let (principal, peer) = (self.admit(&call).await?, address(&call));
        let inbound = call.into_inner().map(|message| {
            let message = message.map_err(|status| api_error(&status))?;
            Ok(WorkerMessage::from_proto(message, "message")?)
        });
        let outbound = self.hub.session(until_error(inbound).boxed(), peer, principal);
        let mut encoder = Encoder::default();
        let encoded = outbound.flat_map(move |message| stream::iter(encoder.encode(message)));
        Ok(Response::new(encoded.map(Ok).boxed()))
    }

    async fn upload_log(
        &self,
        call: Request<Streaming<proto::LogUpload>>,
    ) -> Result<Response<proto::Nothing>, Status> {
        let principal = self.admit(&call).await?;
        let mut messages = call.into_inner();
        let first = messages.message().await?.and_then(|message| message.kind);
        let Some(Kind::Stream(stream)) = first else {
            let error = Malformed::Missing("log_upload.stream");
            return Err(convert::to_status(&error.into()));
        };
        let chunks = messages.map(|message| {
            message.map_err(|status| api_error(&status)).and_then(convert::decode_upload)
        });
        let result = self.hub.log_upload(stream, until_error(chunks).boxed(), principal).await;
        result
            .map(|()| Response::new(proto::Nothing {}))
            .map_err(|error| convert::to_status(&error))
    }

    async fn enrol(
        &self,
        call: Request<proto::EnrolRequest>,
    ) -> Result<Response<proto::Nothing>, Status> {
        let principal = self.admit(&call).await?;
        let from = address(&call).map(|address| address.ip());
        let request = Wire::from_proto(call.into_inner(), "request").map_err(ApiError::from);
        let enrolled = match (principal, request) {
            (WorkerPrincipal::Joining(by), Ok((worker, hash))) => {
                self.hub.enrol(by, worker, hash, from).await
            }
            (WorkerPrincipal::Joining(_), Err(malformed)) => Err(malformed),
            (WorkerPrincipal::Any | WorkerPrincipal::Worker(_), _) => {
                let message = "cannot issue a worker token: the given token is not a join token; the worker can connect with its current token and needs no new one";
                Err(ApiError::new(ErrorKind::Invalid, message))
            }
        };
        let enrolled = enrolled.map(|()| Response::new(proto::Nothing {}));
        enrolled.map_err(|error| convert::to_status(&error))
    }
}

fn address<T>(call: &Request<T>) -> Option<SocketAddr> {
    Caller::of(call)?.address
}

pub(super) fn api_error(status: &Status) -> ApiError {
    match convert::from_status(status) {
        Failure::Answered(error) => error,
        Failure::Broken(reason) => {
            ApiError::new(ErrorKind::Unavailable, format!("the connection broke: {reason}"))
        }
    }
}
