//! The gRPC services of blob storage, where the controllers keep job files. The server authenticates a request and reserves memory
//! for it before reading its body.

use std::{future::ready, sync::Arc};

use axum::{Router, extract::Request as HttpRequest, routing::any};
use bytes::Bytes;
use futures::{StreamExt as _, TryFutureExt as _, stream};
use prost::Message as _;
use tokio::sync::Semaphore;
use tonic::{Status, body::Body, codegen::http, server::Grpc, service::Routes};
use tower::service_fn;

use super::link::{CALL_TIMEOUT, CLIENT_PATH, LENGTH_HEADER, PEER_PATH};
use crate::api::{
    Answer, ApiError, ErrorKind,
    blob::{Blobs, MAX_PUT_BYTES, PeerRequest, Response},
};
use crate::rpc::{
    admit::Credentials,
    codec::RawCodec,
    convert::{Wire, decode, to_status},
    proto,
    server::{allow_slow_link, credentials},
};

/// Authenticates the callers of blob storage.
pub trait AdmitBlobs: Send + Sync + 'static {
    /// Authenticates a user or worker, and returns a blob storage handle that is limited to that caller's permissions.
    fn admit_client(&self, credentials: Credentials) -> Answer<Blobs>;

    /// Authenticates another controller, and returns the handler for its blob storage requests.
    fn admit_controller(&self, credentials: Credentials) -> Answer<PeerHandler>;
}

pub type PeerHandler = Box<dyn Fn(PeerRequest) -> Answer<Response> + Send + Sync>;
/// A function that decodes the body of one blob storage request and handles the request.
type Handler = Box<dyn Fn(Bytes) -> Result<Answer<Response>, ApiError> + Send + Sync>;
type Authenticate = Arc<dyn Fn(Credentials) -> Answer<Handler> + Send + Sync>;

/// Maximum total size of the requests that one service handles at a time, in bytes.
const MEMORY_BUDGET: usize = 96 << 20;
/// Minimum memory reserved for a request, in bytes. Even a small request may get a whole chunk of file data as its response.
const MIN_RESERVATION: usize = 256 << 10;

/// Returns the gRPC routes of the blob storage service that users and workers call.
pub fn client_routes(admission: Arc<dyn AdmitBlobs>) -> Routes {
    let handler = |blobs: Blobs| -> Handler {
        Box::new(move |body| Ok(blobs.call(decode::<proto::BlobRequest, _>(body)?)))
    };
    routes(
        CLIENT_PATH,
        Arc::new(move |caller| Box::pin(admission.admit_client(caller).map_ok(handler))),
    )
}

/// Returns the gRPC routes of the blob storage service that other controllers call.
pub fn peer_routes(admission: Arc<dyn AdmitBlobs>) -> Routes {
    let handler = |handle: PeerHandler| -> Handler {
        Box::new(move |body| Ok(handle(decode::<proto::BlobPeerRequest, _>(body)?)))
    };
    routes(
        PEER_PATH,
        Arc::new(move |caller| Box::pin(admission.admit_controller(caller).map_ok(handler))),
    )
}

fn routes(path: &str, authenticate: Authenticate) -> Routes {
    let memory = Arc::new(Semaphore::new(MEMORY_BUDGET));
    let handler = move |request: HttpRequest| async move {
        let served = serve(authenticate, memory, request).await;
        served.unwrap_or_else(|error| to_status(&error).into_http())
    };
    Router::new().route(path, any(handler)).into()
}

async fn serve(
    authenticate: Authenticate,
    memory: Arc<Semaphore>,
    request: HttpRequest,
) -> Result<http::Response<Body>, ApiError> {
    let (parts, body) = request.into_parts();
    let head = tonic::Request::from_http(http::Request::from_parts(parts.clone(), ()));
    let handle = authenticate(credentials(&head)).await?;
    allow_slow_link(&head);
    let length =
        parts.headers.get(LENGTH_HEADER).and_then(|it| it.to_str().ok()?.parse::<usize>().ok());
    let length = length.unwrap_or(0).clamp(MIN_RESERVATION, MAX_PUT_BYTES + MIN_RESERVATION);
    // Waiting for memory could deadlock: unread bodies would use up the connection's flow-control window.
    let permit = Arc::new(memory.try_acquire_many_owned(length as u32).map_err(|_| {
        ApiError::new(
            ErrorKind::Overloaded,
            "the controller is busy with other transfers; retry later",
        )
    })?);
    let service = service_fn(move |request: tonic::Request<Bytes>| {
        let (pending, permit) = (handle(request.into_inner()), permit.clone());
        async move {
            let response = ready(pending).try_flatten().await.map_err(|error| to_status(&error))?;
            let message: proto::BlobResponse = response.to_proto();
            let frames = stream::iter([Bytes::from(message.encode_to_vec())]).map(move |frame| {
                let _held_while_sending = &permit;
                Ok::<_, Status>(frame)
            });
            Ok::<_, Status>(tonic::Response::new(frames.boxed()))
        }
    });
    let mut grpc = Grpc::new(RawCodec).max_decoding_message_size(length);
    let serving = grpc.server_streaming(service, HttpRequest::from_parts(parts, body));
    let served = tokio::time::timeout(CALL_TIMEOUT, serving).await;
    served.map_err(|_| ApiError::new(ErrorKind::Unavailable, "the storage request timed out"))
}
