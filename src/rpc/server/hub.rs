//! The gRPC service for workers, which delegates to a [`Hub`].

use std::{net::SocketAddr, sync::Arc};

use futures::{StreamExt, stream, stream::BoxStream};
use tonic::{Request, Response, Status, Streaming};

use crate::rpc::{
    access::{AdmitWorker, Voice},
    api::{ApiError, ErrorKind},
    auth::credential,
    convert::{self, Encoder, Failure, Malformed},
    proto::{self, log_upload::Kind},
    server::{Hub, connection::Caller},
    transport::until_error,
};

pub(super) struct HubService {
    hub: Arc<dyn Hub>,
    door: Arc<dyn AdmitWorker>,
}

impl HubService {
    pub(super) fn new(hub: Arc<dyn Hub>, door: Arc<dyn AdmitWorker>) -> Self {
        HubService { hub, door }
    }

    async fn admit<T>(&self, call: &Request<T>) -> Result<Voice, Status> {
        let admitting =
            self.door.admit_worker_peer(credential(call.metadata()), Caller::peer_of(call));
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
        let (voice, peer) = (self.admit(&call).await?, address(&call));
        let inbound = call.into_inner().map(|message| {
            let message = message.map_err(|status| broken(&status))?;
            Ok(message.try_into()?)
        });
        let outbound = self.hub.session(until_error(inbound).boxed(), peer, voice);
        let mut encoder = Encoder::default();
        let encoded = outbound.flat_map(move |message| stream::iter(encoder.encode(message)));
        Ok(Response::new(encoded.map(Ok).boxed()))
    }

    async fn upload_log(
        &self,
        call: Request<Streaming<proto::LogUpload>>,
    ) -> Result<Response<proto::Nothing>, Status> {
        let voice = self.admit(&call).await?;
        let mut messages = call.into_inner();
        let first = messages.message().await?.and_then(|message| message.kind);
        let Some(Kind::Stream(stream)) = first else {
            let fault = Malformed::Missing("log_upload.stream");
            return Err(convert::to_status(&fault.into()));
        };
        let chunks = messages
            .map(|message| message.map_err(|status| broken(&status)).and_then(convert::upload_in));
        let taken = self.hub.log_upload(stream, until_error(chunks).boxed(), voice).await;
        taken.map(|()| Response::new(proto::Nothing {})).map_err(|error| convert::to_status(&error))
    }

    async fn enrol(
        &self,
        call: Request<proto::EnrolRequest>,
    ) -> Result<Response<proto::Nothing>, Status> {
        let voice = self.admit(&call).await?;
        let from = address(&call).map(|address| address.ip());
        let asked = convert::read_enrolment(call.into_inner()).map_err(ApiError::from);
        let enrolled = match (voice, asked) {
            (Voice::Joining(by), Ok((worker, hash))) => {
                self.hub.enrol(by, worker, hash, from).await
            }
            (Voice::Joining(_), Err(malformed)) => Err(malformed),
            (Voice::Any | Voice::Worker(_), _) => {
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

fn broken(status: &Status) -> ApiError {
    match convert::from_status(status) {
        Failure::Answered(error) => error,
        Failure::Broken(reason) => {
            ApiError::new(ErrorKind::Unavailable, format!("the connection broke: {reason}"))
        }
    }
}
