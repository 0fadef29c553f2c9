//! The gRPC service for clients. Every call is counted against a concurrency limit, authenticated and authorized, and only then
//! read, decoded and dispatched.

use std::sync::Arc;

use axum::{Router, extract::Request as HttpRequest, routing::any};
use futures::StreamExt as _;
use tokio::sync::Semaphore;
use tonic::{
    Status, Streaming, body::Body, codec::EncodeBody, codegen::http, metadata::GRPC_CONTENT_TYPE,
};

use super::{gate::credentials_of, hub::api_error};
use crate::api::{ApiError, Call, CallKind, ErrorKind, Method, write_key};
use crate::rpc::{
    admit::Admit,
    codec::{API_SERVICE, RawCodec},
    convert::{Malformed, check_request_size, decode_call, encode_reply, to_status},
    level::{self, Requirement},
    transport::{FORWARDED_HEADER, MEMBERS_HEADER, MESSAGE_LIMIT, SLOW_LINK_TIMEOUT},
};

struct ApiService {
    clients: Arc<dyn Admit>,
    forwarded: Arc<dyn Admit>,
    /// The highest feature level that this controller supports.
    max_level: u32,
    calls: Arc<Semaphore>,
    /// Limits the number of concurrent long polls and streaming calls. Such calls are cheap but stay open for a long time. They
    /// have their own limit, so that they cannot use up the limit for ordinary calls.
    long_calls: Arc<Semaphore>,
}

const MAX_CALLS: usize = 4096;
const MAX_LONG_CALLS: usize = 8192;
/// Maximum number of bytes that are read of a request whose caller lacks the role. Such a request is decoded only so that its
/// denial and audit record can name the action and the target.
const DENIED_LIMIT: usize = 4 << 10;
/// The action in the denial of a request that was not decoded.
const ANY_ACTION: &str = "make this call";

/// Adds a route for each API call to `router`.
pub(super) fn mount(
    router: Router,
    clients: Arc<dyn Admit>,
    forwarded: Arc<dyn Admit>,
    max_level: u32,
) -> Router {
    let [calls, long_calls] = [MAX_CALLS, MAX_LONG_CALLS].map(Semaphore::new).map(Arc::new);
    let service = Arc::new(ApiService { clients, forwarded, max_level, calls, long_calls });
    Method::ALL.iter().fold(router, |router, &method| {
        let service = service.clone();
        let handler = move |request: HttpRequest| async move {
            let served = service.serve(method, request).await;
            served.unwrap_or_else(|error| to_status(&error).into_http())
        };
        let (path, route) = (format!("/{API_SERVICE}/{}", method.name()), any(handler));
        router.route(&path, route.clone()).route(&(path + level::PATH_SUFFIX), route)
    })
}

impl ApiService {
    async fn serve(
        &self,
        method: Method,
        request: HttpRequest,
    ) -> Result<http::Response<Body>, ApiError> {
        let limit = match method.kind() {
            CallKind::Unary | CallKind::Slow => &self.calls,
            CallKind::LongPoll | CallKind::Stream => &self.long_calls,
        };
        let permit = limit.clone().try_acquire_owned().map_err(|_| {
            let message = "the controller has too many requests in flight; retry later";
            ApiError::new(ErrorKind::Overloaded, message)
        })?;
        let is_forwarded = request.headers().contains_key(FORWARDED_HEADER);
        let admission = if is_forwarded { &self.forwarded } else { &self.clients };
        let caller = credentials_of(&request);
        let api = admission.admit_peer(caller.token.as_deref(), caller.peer).await?;
        let key = write_key::of_headers(request.headers())?;
        let needed =
            request.headers().get(level::HEADER).map(|it| Requirement::parse(it.as_bytes()));
        let is_allowed = api.allows(method.role(), ANY_ACTION).is_ok();
        let call =
            read_call(method, request, if is_allowed { MESSAGE_LIMIT } else { DENIED_LIMIT }).await;
        let call = match needed {
            Some(needed) => needed.and_then(|it| it.check(self.max_level)).and(call),
            None if is_forwarded => call,
            None => call.and_then(|it| level::check_unmarked(&it, key.is_some()).map(|()| it)),
        };
        if call.is_err() {
            api.authorize(method.role(), ANY_ACTION, method.name())?;
        }
        let reply = write_key::scope(key, api.dispatch(call?)).await?;
        let permit = (method.kind() == CallKind::Stream).then_some(permit);
        let frames = encode_reply(reply).map(move |frame| {
            let _held_while_streaming = &permit;
            frame.map_err(|error| to_status(&error))
        });
        // On the wire, a unary response is a stream of one message.
        let (compression, limit) = (Default::default(), Some(MESSAGE_LIMIT));
        let body = EncodeBody::new_server(RawCodec, frames, None, compression, limit);
        let mut response = http::Response::new(Body::new(body));
        response.headers_mut().insert(http::header::CONTENT_TYPE, GRPC_CONTENT_TYPE);
        if let Ok(members) = api.members().join(",").parse() {
            response.headers_mut().insert(MEMBERS_HEADER, members);
        }
        Ok(response)
    }
}

/// Reads and decodes a request of at most `limit` bytes.
async fn read_call(method: Method, request: HttpRequest, limit: usize) -> Result<Call, ApiError> {
    let mut messages = Streaming::new_request(RawCodec, request.into_body(), None, Some(limit));
    let timed_out = || Status::unavailable("the request's body did not arrive in time");
    let message = tokio::time::timeout(SLOW_LINK_TIMEOUT, async {
        let message = messages.message().await?;
        // A body that is dropped before its end would reset the stream.
        messages.trailers().await.map(|_| message)
    });
    let message =
        message.await.unwrap_or_else(|_| Err(timed_out())).map_err(|it| api_error(&it))?;
    let message = message.ok_or(Malformed::Missing("message"))?;
    check_request_size(method, &message)?;
    Ok(decode_call(method, message)?)
}
