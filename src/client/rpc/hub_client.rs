//! The worker's gRPC client: one session stream to a controller, and one upload stream for each requested log.

use std::time::Duration;

use futures::{
    Stream, StreamExt,
    future::{self, BoxFuture},
    stream::{self, BoxStream},
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{
    Request, Status,
    metadata::{Ascii, MetadataValue},
};
use uuid::Uuid;

use crate::api::{ApiError, ErrorKind, LogChunk};
use crate::rpc::{
    connector::{Connector, GrpcChannel, Simulated},
    convert::{self, Decoder, Wire},
    dialer::{status_error, with_timeout},
    proto::{self, log_upload},
    session::{ControllerMessage, WorkerMessage},
    transport::{self, MESSAGE_LIMIT, until_error},
};
use drigs_core::model::TokenHash;

/// A connection to one controller. Clones share it.
#[derive(Clone, derive_more::Debug)]
#[debug("HubClient {{ address: {address:?}, .. }}")]
pub struct HubClient {
    address: String,
    bearer: Option<MetadataValue<Ascii>>,
    stub: proto::hub_client::HubClient<GrpcChannel>,
}

/// An open worker session. Dropping either half ends the session.
#[derive(derive_more::Debug)]
#[debug("Session {{ .. }}")]
pub struct Session {
    /// The queue of messages that the worker sends to the controller. It is small, and fills up if the controller reads too slowly.
    pub outbound: mpsc::Sender<WorkerMessage>,
    /// The stream of messages that the worker receives from the controller. It ends when the controller closes the session. If the
    /// connection breaks or a message is malformed, the last item is an error.
    pub inbound: BoxStream<'static, Result<ControllerMessage, ApiError>>,
}

const OUTBOUND_CAPACITY: usize = 16;
/// Timeout for name resolution, connecting and the handshake together.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for opening a session, which a healthy controller does at once. A frozen controller still accepts connections, and the
/// worker should move on to another.
const OPEN_TIMEOUT: Duration = Duration::from_secs(1);

impl HubClient {
    /// Connects to `address` (`host:port`), within two seconds.
    ///
    /// # Errors
    /// `Unavailable` if the connection fails, `Invalid` if the address or the token is malformed.
    pub async fn dial(address: &str, token: Option<&str>) -> Result<HubClient, ApiError> {
        HubClient::dial_by(&Connector::Tcp, address, token).await
    }

    /// Like [`HubClient::dial`], with a TLS or simulated connector.
    ///
    /// # Errors
    /// As [`HubClient::dial`].
    pub async fn dial_by(
        connector: &Connector,
        address: &str,
        token: Option<&str>,
    ) -> Result<HubClient, ApiError> {
        let endpoint = transport::endpoint(address)?;
        let bearer = token.map(transport::bearer).transpose()?;
        let connecting = async {
            let connected = connector.connect(&endpoint).await;
            connected.map_err(|error| Status::from_error(Box::new(error)))
        };
        let channel = with_timeout(DIAL_TIMEOUT, address, connecting).await?;
        Ok(HubClient::with_channel(channel, address, bearer))
    }

    /// Connects over a simulated network.
    ///
    /// # Errors
    /// `Invalid` if the token is malformed.
    pub fn over(
        network: &dyn Simulated,
        address: &str,
        token: Option<&str>,
    ) -> Result<HubClient, ApiError> {
        let bearer = token.map(transport::bearer).transpose()?;
        Ok(HubClient::with_channel(network.open(address), address, bearer))
    }

    fn with_channel(
        channel: GrpcChannel,
        address: &str,
        bearer: Option<MetadataValue<Ascii>>,
    ) -> HubClient {
        let stub =
            proto::hub_client::HubClient::new(channel).max_decoding_message_size(MESSAGE_LIMIT);
        HubClient { address: address.to_owned(), bearer, stub }
    }

    pub fn address(&self) -> &str {
        &self.address
    }

    /// Opens the session; the first message must be `Hello`.
    ///
    /// # Errors
    /// `Denied` if the token is invalid, `Unavailable` if the connection broke.
    pub async fn session(&self) -> Result<Session, ApiError> {
        let (outbound, messages) = mpsc::channel::<WorkerMessage>(OUTBOUND_CAPACITY);
        let messages = ReceiverStream::new(messages).map(|message| message.to_proto());
        let mut stub = self.stub.clone();
        let opening = stub.session(self.request(messages));
        let opened = with_timeout(OPEN_TIMEOUT, &self.address, opening).await?;
        let (address, mut decoder) = (self.address.clone(), Decoder::default());
        let decoded = opened.into_inner().filter_map(move |message| {
            let message = message.map_err(|status| status_error(&address, &status));
            let decoded = message.and_then(|message| {
                decoder.decode(message).map_err(|error| {
                    let message = format!("malformed message from controller {address}: {error}");
                    ApiError::new(ErrorKind::Internal, message)
                })
            });
            future::ready(decoded.transpose())
        });
        Ok(Session { outbound, inbound: until_error(decoded).boxed() })
    }

    /// Enrols this worker in the cluster. `join_token` authorizes the call, which registers `worker_token`, generated by the
    /// worker, as its credential.
    ///
    /// # Errors
    /// `Denied` if the join token is invalid, expired or used up. `Unavailable` if the connection broke.
    pub async fn enrol(
        &self,
        join_token: &str,
        worker: Uuid,
        worker_token: &str,
    ) -> Result<(), ApiError> {
        let mut call = Request::new(Wire::<proto::EnrolRequest>::to_proto(&(
            worker,
            TokenHash::of(worker_token),
        )));
        call.metadata_mut().insert("authorization", transport::bearer(join_token)?);
        let enrolled = self.stub.clone().enrol(call).await;
        enrolled.map(drop).map_err(|status| status_error(&self.address, &status))
    }

    /// Uploads job output that the controller requested, until the output ends or the controller closes the stream. A read error
    /// is relayed to the client that asked for the output.
    ///
    /// # Errors
    /// The connection broke, or the controller is not waiting for this stream.
    pub fn upload_log(
        &self,
        stream: u64,
        chunks: impl Stream<Item = Result<LogChunk, ApiError>> + Send + 'static,
    ) -> BoxFuture<'static, Result<(), ApiError>> {
        let first = proto::LogUpload { kind: Some(log_upload::Kind::Stream(stream)) };
        let rest = until_error(chunks).map(convert::encode_upload);
        let upload = self.request(stream::once(future::ready(first)).chain(rest));
        let (address, mut stub) = (self.address.clone(), self.stub.clone());
        Box::pin(async move {
            let sent = stub.upload_log(upload).await;
            sent.map(drop).map_err(|status| status_error(&address, &status))
        })
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(bearer) = &self.bearer {
            request.metadata_mut().insert("authorization", bearer.clone());
        }
        request
    }
}
