//! The gRPC service for clients. Every call is counted against a concurrency limit, authenticated, decoded and dispatched.

use std::sync::Arc;

use axum::{Router, routing::any};
use bytes::Bytes;
use futures::{StreamExt as _, TryFutureExt as _, stream::BoxStream};
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status, server::Grpc};
use tower::service_fn;

use super::connection::Caller;
use crate::api::{ApiError, CallKind, ErrorKind, Method};
use crate::rpc::{
    admit::Admit,
    auth::credential,
    codec::{API_SERVICE, RawCodec},
    convert::{decode_call, encode_reply, to_status},
    transport::{FORWARDED_HEADER, MEMBERS_HEADER, MESSAGE_LIMIT},
};

struct ApiService {
    clients: Arc<dyn Admit>,
    forwarded: Arc<dyn Admit>,
    calls: Arc<Semaphore>,
    /// Limits the number of concurrent long polls and streaming calls. Such calls are cheap but stay open for a long time. They
    /// have their own limit, so that they cannot use up the limit for ordinary calls.
    long_calls: Arc<Semaphore>,
}

const MAX_CALLS: usize = 4096;
const MAX_LONG_CALLS: usize = 8192;

/// Adds a route for each API call to `router`.
pub(super) fn mount(router: Router, clients: Arc<dyn Admit>, forwarded: Arc<dyn Admit>) -> Router {
    let [calls, long_calls] = [MAX_CALLS, MAX_LONG_CALLS].map(Semaphore::new).map(Arc::new);
    let service = Arc::new(ApiService { clients, forwarded, calls, long_calls });
    Method::ALL.iter().fold(router, |router, &method| {
        let service = service.clone();
        let serve = service_fn(move |request| {
            service.clone().serve(method, request).map_err(|error| to_status(&error))
        });
        let handler = move |request: axum::extract::Request| async move {
            let mut grpc = Grpc::new(RawCodec)
                .max_decoding_message_size(MESSAGE_LIMIT)
                .max_encoding_message_size(MESSAGE_LIMIT);
            // On the wire, a unary response is a stream of one message.
            grpc.server_streaming(serve, request).await
        };
        router.route(&format!("/{API_SERVICE}/{}", method.name()), any(handler))
    })
}

impl ApiService {
    async fn serve(
        self: Arc<Self>,
        method: Method,
        request: Request<Bytes>,
    ) -> Result<Response<BoxStream<'static, Result<Bytes, Status>>>, ApiError> {
        let limit = match method.kind() {
            CallKind::Unary | CallKind::Slow => &self.calls,
            CallKind::LongPoll | CallKind::Stream => &self.long_calls,
        };
        let permit = limit.clone().try_acquire_owned().map_err(|_| {
            let message = "the controller has too many requests in flight; retry later";
            ApiError::new(ErrorKind::Overloaded, message)
        })?;
        let is_forwarded = request.metadata().contains_key(FORWARDED_HEADER);
        let admission = if is_forwarded { &self.forwarded } else { &self.clients };
        let api = admission.admit_peer(credential(request.metadata()), Caller::peer_of(&request));
        let api = api.await?;
        let reply = api.dispatch(decode_call(method, request.into_inner())?).await?;
        let permit = (method.kind() == CallKind::Stream).then_some(permit);
        let frames = encode_reply(reply).map(move |frame| {
            let _held_while_streaming = &permit;
            frame.map_err(|error| to_status(&error))
        });
        let mut response = Response::new(frames.boxed());
        if let Ok(members) = api.members().join(",").parse() {
            response.metadata_mut().insert(MEMBERS_HEADER, members);
        }
        Ok(response)
    }
}
