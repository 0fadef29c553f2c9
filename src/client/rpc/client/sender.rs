//! Sends one API call, retrying it and trying other controllers when one fails or is slow. Calls are encoded first, so this code
//! is the same for all of them.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream, FuturesUnordered},
};
use parking_lot::Mutex;
use tonic::{
    Request, Response, Status,
    metadata::{Ascii, MetadataValue},
};

use super::retry::{Contact, Deadline, FailedTry, Retries, TryError};
use super::route::{Connection, Route, Stub};
use crate::api::{Answer, ApiError, Call, CallKind, ErrorKind, Handler, Method, Reply, write_key};
use crate::rpc::{
    codec::{API_SERVICE, RawCodec},
    convert::{self, Failure},
    level::{self, Requirement},
    tls::blames_clock,
    transport::{FORWARDED_HEADER, MEMBERS_HEADER, MESSAGE_LIMIT, until_error},
};
use drigs_core::state::WriteKey;

/// Sends API calls to the controllers. All clones of a client share one sender, and so share its connection, token and timeout.
pub(super) struct Sender {
    pub(super) route: Route,
    pub(super) writes: Mutex<write_key::Sequence>,
    pub(super) bearer: Option<MetadataValue<Ascii>>,
    pub(super) deadline: Duration,
    /// Whether this client belongs to a controller that forwards its own clients' calls to another controller. If so, this client
    /// does not retry failed calls.
    pub(super) forwarding: bool,
    /// A callback that runs once, the first time that a call is slow to get a response.
    pub(super) listener: Mutex<Option<Listener>>,
}

/// A callback that reports a slow call. Its argument is the time left until the call's deadline.
type Listener = Box<dyn FnOnce(Duration) + Send>;

/// The body of a gRPC response, as a stream of protobuf messages that are not decoded yet.
pub(super) type Frames = BoxStream<'static, Result<Bytes, Status>>;

/// An API call that is encoded as protobuf and ready to send.
pub(super) struct Outgoing {
    method: Method,
    body: Bytes,
    /// The value of the [version check](level)'s header.
    needed: MetadataValue<Ascii>,
    idempotent: bool,
    key: Option<WriteKey>,
    /// Time added to the client's deadline for a call that is expected to take long, such as a long poll.
    extra_time: Duration,
}

pub(super) const DEFAULT_DEADLINE: Duration = Duration::from_secs(10);
/// Extra time allowed for API calls that are slow because the leader must contact the other controllers before it answers. It is
/// added to the client's timeout, unless the user chose a timeout shorter than the default.
const SLOW_CALL_TIME: Duration = Duration::from_secs(4);
/// Margin added to the gRPC timeout that is sent to the server, so that the client times out before the server does.
const SERVER_GRACE: Duration = Duration::from_millis(100);
/// Time without any response from a controller after which a pending call is also sent to the next controller. For a long poll or
/// other slow call, the call's expected duration is added.
const HEDGE_DELAY: Duration = Duration::from_millis(400);
/// Delay before a call is sent to one more controller, after the controller that was tried last has failed while earlier tries of
/// the same call are still waiting for an answer.
const HEDGE_DELAY_AFTER_FAILURE: Duration = Duration::from_millis(50);
/// Time without a response after which a call is reported as slow.
const NOTICE_DELAY: Duration = Duration::from_secs(2);

impl Handler for Arc<Sender> {
    fn handle(&self, call: Call) -> Answer<Reply> {
        let (this, call) = (self.clone(), self.encode(call));
        Box::pin(async move {
            let mut call = call?;
            let mut retries = Retries::new(this.deadline + call.extra_time);
            let (connection, frames) = loop {
                let result = match call.idempotent {
                    true => this.send(&call, &mut retries).await,
                    false => this.send_once(&call, retries.end()).await,
                };
                match (result, &mut call.key) {
                    (Err(error), Some(key)) if error.is_superseded() && !this.forwarding => {
                        key.client = write_key::unordered().client;
                    }
                    (result, _) => break result?,
                }
            };
            let address = connection.address.clone();
            let frames =
                frames.map_err(move |status| this.classify(&connection, &status).into_error());
            convert::decode_reply(call.method, until_error(frames).boxed(), address).await
        })
    }
}

impl Sender {
    /// Encodes an API call as protobuf.
    ///
    /// # Errors
    /// The message is too large. The server would also reject it, but only after the upload.
    pub(super) fn encode(&self, call: Call) -> Result<Outgoing, ApiError> {
        let (method, info) = (call.method(), call.info());
        let body = convert::encode_call(call);
        if body.len() > MESSAGE_LIMIT {
            let message = convert::too_large(body.len(), MESSAGE_LIMIT);
            return Err(ApiError::new(ErrorKind::Invalid, message));
        }
        let is_slow = method.kind() == CallKind::Slow && self.deadline >= DEFAULT_DEADLINE;
        let extra_time = if is_slow { SLOW_CALL_TIME } else { info.poll_timeout };
        let key = match (info.is_write(), self.forwarding) {
            (false, _) => None,
            (true, true) => write_key::take(),
            (true, false) => Some(self.writes.lock().next()),
        };
        let needed = Requirement::of(method, &body).to_string();
        let needed = needed.parse().expect("a field's name is valid in a header");
        Ok(Outgoing { method, body, needed, key, idempotent: info.idempotent, extra_time })
    }

    /// Sends a call to one controller without retries, for calls that are not safe to repeat.
    async fn send_once(
        &self,
        call: &Outgoing,
        end: Deadline,
    ) -> Result<(Connection, Frames), ApiError> {
        let connection = self.route.connection(drop).await.map_err(TryError::into_error)?;
        match self.try_on(&connection, call, end).await.map_err(TryError::into_error) {
            Err(mut error) if error.kind == ErrorKind::Unavailable && !self.forwarding => {
                let cause = &error.message;
                error.message = format!("{cause}; the request may or may not have been applied");
                Err(error)
            }
            result => Ok((connection, result?)),
        }
    }

    /// Sends an idempotent call until a controller responds. Returns the response and the connection that it came on.
    pub(super) async fn send(
        &self,
        call: &Outgoing,
        retries: &mut Retries,
    ) -> Result<(Connection, Frames), ApiError> {
        let end = retries.end();
        let sending = async {
            loop {
                match self.send_hedged(call, retries).await {
                    Ok(response) => return Ok(response),
                    Err(failure) if self.forwarding => return Err(failure.into_error()),
                    Err(failure) => retries.back_off(failure).await?,
                }
            }
        };
        tokio::pin!(sending);
        if self.listener.lock().is_some() {
            let delay = call.extra_time + NOTICE_DELAY;
            if let Ok(result) = tokio::time::timeout(delay, &mut sending).await {
                return result;
            }
            // No notice is needed if the call is about to fail.
            if end.left() >= NOTICE_DELAY / 2
                && let Some(listener) = self.listener.lock().take()
            {
                listener(end.left());
            }
        }
        sending.await
    }

    /// Sends a hedged request: whenever the controller tried last stays silent, the call also goes to the next one, and the first
    /// response wins. This gets past a frozen controller, which still accepts connections and requests.
    async fn send_hedged(
        &self,
        call: &Outgoing,
        retries: &mut Retries,
    ) -> Result<(Connection, Frames), TryError> {
        let end = retries.end();
        let is_slow = call.method.kind() == CallKind::Slow;
        let start = |connection: Connection| async move {
            (self.try_on(&connection, call, end).await, connection)
        };
        let mut pending = FuturesUnordered::new();
        loop {
            let latest = self.route.connection(|skipped| retries.record(skipped)).await?;
            let mut failed = false;
            pending.push(start(latest.clone()));
            loop {
                let can_hedge = pending.len() < self.route.names();
                tokio::select! {
                    biased;
                    Some((result, connection)) = pending.next() => match result {
                        // Another pending try may still succeed, or give a better error.
                        Err(TryError::Unavailable(tried)) if !pending.is_empty() => {
                            failed |= connection.is(&latest);
                            retries.record(tried);
                        }
                        // The pending try may be the one that the leader is handling.
                        Err(TryError::Final(error)) if error.is_superseded() && is_slow && !pending.is_empty() => {}
                        result => return Ok((connection, result?)),
                    },
                    () = hedge_due(&latest, failed, call.extra_time), if can_hedge => break,
                }
            }
            self.route.abandon(&latest);
        }
    }

    fn request(&self, call: &Outgoing, end: Deadline) -> Request<Bytes> {
        let mut request = Request::new(call.body.clone());
        request.metadata_mut().insert(level::HEADER, call.needed.clone());
        request.set_timeout(end.left() + SERVER_GRACE);
        if let Some(bearer) = &self.bearer {
            request.metadata_mut().insert("authorization", bearer.clone());
        }
        if let Some(key) = call.key {
            let text = key.to_string().parse().expect("a key is valid in a header");
            request.metadata_mut().insert(write_key::HEADER, text);
        }
        if self.forwarding {
            request.metadata_mut().insert(FORWARDED_HEADER, MetadataValue::from_static("1"));
        }
        request
    }

    async fn try_on(
        &self,
        connection: &Connection,
        call: &Outgoing,
        end: Deadline,
    ) -> Result<Frames, TryError> {
        let mut calling =
            Box::pin(invoke(connection.stub.clone(), call.method, self.request(call, end)));
        // A hung controller must not use up the whole deadline while another one could respond.
        let share = if self.forwarding { self.deadline } else { self.deadline / 3 };
        loop {
            let limit = end.left().min(share + call.extra_time);
            match tokio::time::timeout(limit, &mut calling).await {
                Ok(Ok(response)) => {
                    connection.mark_response();
                    let members = response.metadata().get(MEMBERS_HEADER);
                    if let Some(members) = members.filter(|_| !self.forwarding) {
                        self.route.set_members(members.to_str().unwrap_or_default());
                    }
                    return Ok(response.into_inner());
                }
                Ok(Err(status)) => return Err(self.classify(connection, &status)),
                // The controller is busy but alive. Retrying elsewhere would only add load.
                Err(_) if connection.responded_within(limit) && !end.left().is_zero() => {}
                Err(_) => {
                    let reason = format!("no response within {limit:.1?}");
                    return Err(self.fail_over(connection, reason, Contact::TimedOut));
                }
            }
        }
    }

    /// Classifies the error of a request to one controller, to decide whether the call is retried. If the controller is unreachable
    /// or unavailable, also drops `connection`, so that the next try goes to another controller.
    pub(super) fn classify(&self, connection: &Connection, status: &Status) -> TryError {
        let error = match convert::from_status(status) {
            Failure::Answered(error) => error,
            Failure::Broken(reason) => {
                let contact =
                    if blames_clock(status) { Contact::WrongClock } else { Contact::Unreachable };
                return self.fail_over(connection, reason, contact);
            }
        };
        connection.mark_response();
        match error.kind {
            ErrorKind::Unavailable if error.is_superseded() => TryError::Final(error),
            ErrorKind::Unavailable => {
                self.fail_over(connection, error.message, Contact::Answered(error.reason))
            }
            ErrorKind::Overloaded => TryError::Overloaded(error),
            ErrorKind::Invalid
            | ErrorKind::NotFound
            | ErrorKind::Conflict
            | ErrorKind::Denied
            | ErrorKind::Internal => TryError::Final(error),
        }
    }

    fn fail_over(&self, connection: &Connection, reason: String, contact: Contact) -> TryError {
        self.route.abandon(connection);
        TryError::Unavailable(FailedTry { address: connection.address.clone(), reason, contact })
    }
}

/// Sends one gRPC request to a controller. For a streaming call, returns as soon as the response stream is open. For a unary call,
/// returns once the whole response has arrived.
async fn invoke(
    mut stub: Stub,
    method: Method,
    request: Request<Bytes>,
) -> Result<Response<Frames>, Status> {
    stub.ready().await.map_err(|error| Status::unknown(error.to_string()))?;
    let path = format!("/{API_SERVICE}/{}{}", method.name(), level::PATH_SUFFIX);
    let path = path.try_into().expect("method names are valid in a path");
    if method.kind() == CallKind::Stream {
        return Ok(stub.server_streaming(request, path, RawCodec).await?.map(|it| it.boxed()));
    }
    Ok(stub.unary(request, path, RawCodec).await?.map(|frame| stream::iter([Ok(frame)]).boxed()))
}

/// Waits until it is time to also send a pending call to the next controller: shortly after the current controller has failed, or
/// once it has stopped responding to all calls.
async fn hedge_due(connection: &Connection, failed: bool, extra_time: Duration) {
    if failed {
        return tokio::time::sleep(HEDGE_DELAY_AFTER_FAILURE).await;
    }
    tokio::time::sleep(extra_time + HEDGE_DELAY).await;
    // A busy controller still responds to other calls on the connection.
    while connection.responded_within(HEDGE_DELAY) {
        tokio::time::sleep(HEDGE_DELAY).await;
    }
}
