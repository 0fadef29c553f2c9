//! The client and server sides of one simulated gRPC call.

use std::{
    pin::Pin,
    str::FromStr as _,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use drigs::rpc::connector::{TransportError, GrpcChannel};
use futures::future::BoxFuture;
use http_body::{Body as _, Frame};
use http_body_util::BodyExt as _;
use tokio::{
    sync::{mpsc, oneshot},
    task::AbortHandle,
};
use tonic::{Status, body::Body};
use tower::{Service, util::BoxCloneSyncService};

use crate::network::{Arrival, Direction, Network, Outlet, Unit};

type Frames = mpsc::UnboundedReceiver<Result<Frame<Bytes>, Status>>;

/// The client's handle on a call. Dropping it before the response is complete cancels the call.
pub(super) struct Call {
    network: Network,
    id: u64,
    head: Option<oneshot::Receiver<Result<http::response::Parts, Status>>>,
    answer: Option<Frames>,
    sending: Option<AbortHandle>,
    over: bool,
}

impl Call {
    pub(super) fn new(
        network: Network,
        id: u64,
        head: oneshot::Receiver<Result<http::response::Parts, Status>>,
        answer: Frames,
    ) -> Call {
        Call { network, id, head: Some(head), answer: Some(answer), sending: None, over: false }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        if let Some(sending) = &self.sending {
            sending.abort();
        }
        if !self.over {
            let gone = Status::cancelled("cancelled by the caller");
            self.network.send(self.id, Direction::ToServer, Unit::Reset(gone));
        }
    }
}

/// A request or response body that is being received.
struct Incoming {
    frames: Frames,
    /// Keeps the call open while the client reads the response. `None` on the server.
    call: Option<Call>,
}

pub(super) fn body(
    frames: mpsc::UnboundedReceiver<Result<Frame<Bytes>, Status>>,
    call: Option<Call>,
) -> Body {
    Body::new(Incoming { frames, call })
}

impl http_body::Body for Incoming {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let polled = self.frames.poll_recv(context);
        if let (Poll::Ready(None | Some(Err(_))), Some(call)) = (&polled, &mut self.call) {
            call.over = true;
        }
        polled
    }
}

pub(super) fn way(outlet: Outlet, address: &str) -> GrpcChannel {
    BoxCloneSyncService::new(Calls { outlet, address: address.to_owned() })
}

#[derive(Clone)]
struct Calls {
    outlet: Outlet,
    address: String,
}

impl Service<http::Request<Body>> for Calls {
    type Response = http::Response<Body>;
    type Error = TransportError;
    type Future = BoxFuture<'static, Result<http::Response<Body>, TransportError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), TransportError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let Calls { outlet, address } = self.clone();
        Box::pin(async move {
            let limit = limit(&request);
            let called = make(outlet, &address, request);
            match limit {
                // Same status and text as tonic's own channel.
                Some(limit) => match tokio::time::timeout(limit, called).await {
                    Ok(answer) => answer,
                    Err(_) => Err(Status::cancelled("Timeout expired").into()),
                },
                None => called.await,
            }
        })
    }
}

async fn make(
    outlet: Outlet,
    address: &str,
    request: http::Request<Body>,
) -> Result<http::Response<Body>, TransportError> {
    let Outlet { network, from } = outlet;
    let mut call = network.begin(from, address)?;
    let (parts, body) = request.into_parts();
    network.send(call.id, Direction::ToServer, Unit::Open(Box::new(parts)));
    let sending = tokio::spawn(send_body(network, call.id, Direction::ToServer, body));
    call.sending = Some(sending.abort_handle());
    let head = call.head.take().expect("the headers are awaited once");
    let Ok(head) = head.await else {
        call.over = true;
        return Err(Status::unavailable("the connection broke").into());
    };
    let parts = head.inspect_err(|_| call.over = true)?;
    let frames = call.answer.take().expect("the body is read once");
    Ok(http::Response::from_parts(parts, self::body(frames, Some(call))))
}

async fn send_body(network: Network, call: u64, way: Direction, mut body: Body) {
    while let Some(frame) = body.frame().await {
        match frame {
            Ok(frame) => network.send(call, way, Unit::Frame(frame)),
            Err(status) => return network.send(call, way, Unit::Reset(status)),
        }
    }
    network.send(call, way, Unit::End);
}

/// Spawns a task on the current runtime in which `service` handles an incoming call.
pub fn answer<S>(network: &Network, arrival: Arrival, mut service: S)
where
    S: Service<
            http::Request<Body>,
            Response = http::Response<Body>,
            Error = std::convert::Infallible,
        > + Send
        + 'static,
    S::Future: Send,
{
    let Arrival { request, call } = arrival;
    let limit = limit(&request);
    let there = network.clone();
    let answering = tokio::spawn(async move {
        let answered = service.call(request);
        let answer = match limit {
            Some(limit) => tokio::time::timeout(limit, answered).await,
            None => Ok(answered.await),
        };
        let Ok(answer) = answer else {
            let late = Status::cancelled("Timeout expired");
            return there.send(call, Direction::ToClient, Unit::Reset(late));
        };
        let Ok(answer) = answer;
        let (parts, body) = answer.into_parts();
        there.send(call, Direction::ToClient, Unit::Head(Box::new(parts)));
        if body.is_end_stream() {
            return there.send(call, Direction::ToClient, Unit::End);
        }
        send_body(there, call, Direction::ToClient, body).await;
    });
    network.set_answering(call, answering.abort_handle());
}

/// Parses the `grpc-timeout` header: a number followed by a unit letter.
fn limit(request: &http::Request<Body>) -> Option<Duration> {
    let text = request.headers().get("grpc-timeout")?.to_str().ok()?;
    let (number, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let number = u64::from_str(number).ok()?;
    Some(match unit {
        "H" => Duration::from_secs(number * 3600),
        "M" => Duration::from_secs(number * 60),
        "S" => Duration::from_secs(number),
        "m" => Duration::from_millis(number),
        "u" => Duration::from_micros(number),
        "n" => Duration::from_nanos(number),
        _ => return None,
    })
}
