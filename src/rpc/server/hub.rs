//! The gRPC service for workers, which delegates to a [`Hub`].

use std::{net::SocketAddr, sync::Arc};

use futures::{StreamExt, stream, stream::BoxStream};
use tonic::{Request, Response, Status, Streaming};

use crate::rpc::{
    access::{AdmitWorker, WorkerPrincipal},
    api::{ApiError, ErrorKind},
    auth::credential,
    convert::{self, Encoder, Failure, Malformed},
    proto::{self, log_upload::Kind},
    server::{Hub, connection::Caller},
    transport::until_error,
};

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
            Ok(message.try_into()?)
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
            message.map_err(|status| api_error(&status)).and_then(convert::upload_in)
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
        let request = convert::read_enrolment(call.into_inner()).map_err(ApiError::from);
        let enrolled = match (principal, request) {
            (WorkerPrincipal::Joining(by), Ok((worker, hash))) => {
                self.hub.enrol(by, worker, hash, from).await
            }
            (WorkerPrincipal::Joining(_), Err(malformed)) => Err(malformed),
            (WorkerPrincipal::Any | WorkerPrincipal::Worker(_), _) => {
                let message = "this token is not a join token: a worker can use it directly";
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

fn api_error(status: &Status) -> ApiError {
    match convert::from_status(status) {
        Failure::Answered(error) => error,
        Failure::Broken(reason) => {
            ApiError::new(ErrorKind::Unavailable, format!("the connection broke: {reason}"))
        }
    }
}
