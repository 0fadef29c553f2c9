//! The client and server sides of one simulated gRPC call.

use std::{
    pin::Pin,
    str::FromStr as _,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use drigs_client::rpc::connector::{Connector, GrpcChannel, Simulated, TransportError};
use futures::future::BoxFuture;
use http_body::{Body as _, Frame};
use http_body_util::BodyExt as _;
use tokio::task::AbortHandle;
use tonic::{Status, body::Body};
use tower::{Service, util::BoxCloneSyncService};

use crate::network::{Frames, Headers, HostId, IncomingCall, Network, Unit};
use crate::wire::Direction;

/// One host's interface to the network.
#[derive(Clone)]
struct Interface {
    network: Network,
    from: HostId,
}

/// Adds host `from` to the network, and returns the connector through which it makes calls.
pub fn connector(network: &Network, from: HostId) -> Connector {
    network.add_host(from);
    Connector::Simulated(Arc::new(Interface { network: network.clone(), from }))
}

impl Simulated for Interface {
    fn open(&self, address: &str) -> GrpcChannel {
        BoxCloneSyncService::new(Channel { interface: self.clone(), address: address.to_owned() })
    }

    fn is_refused(&self, address: &str) -> BoxFuture<'static, bool> {
        self.network.is_refused(self.from, address)
    }
}

/// The client's handle on a call. Dropping it before the response is complete cancels the call.
struct Call {
    network: Network,
    id: u64,
    head: Option<Headers>,
    response: Option<Frames>,
    sending: Option<AbortHandle>,
    finished: bool,
}

impl Drop for Call {
    fn drop(&mut self) {
        if let Some(sending) = &self.sending {
            sending.abort();
        }
        if !self.finished {
            let cancelled = Status::cancelled("cancelled by the caller");
            self.network.send(self.id, Direction::ToServer, Unit::Reset(cancelled));
        }
    }
}

/// A request or response body that is being received.
struct Incoming {
    frames: Frames,
    /// Keeps the call open while the client reads the response. `None` on the server.
    call: Option<Call>,
}

fn body(frames: Frames, call: Option<Call>) -> Body {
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
            call.finished = true;
        }
        polled
    }
}

#[derive(Clone)]
struct Channel {
    interface: Interface,
    address: String,
}

impl Service<http::Request<Body>> for Channel {
    type Response = http::Response<Body>;
    type Error = TransportError;
    type Future = BoxFuture<'static, Result<http::Response<Body>, TransportError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), TransportError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let Channel { interface, address } = self.clone();
        Box::pin(async move {
            let limit = grpc_timeout(&request);
            let called = send_request(interface, &address, request);
            match limit {
                // Same status and text as tonic's own channel.
                Some(limit) => match tokio::time::timeout(limit, called).await {
                    Ok(response) => response,
                    Err(_) => Err(Status::cancelled("Timeout expired").into()),
                },
                None => called.await,
            }
        })
    }
}

async fn send_request(
    interface: Interface,
    address: &str,
    request: http::Request<Body>,
) -> Result<http::Response<Body>, TransportError> {
    let Interface { network, from } = interface;
    let (id, head, response) = network.begin(from, address)?;
    let mut call = Call {
        network: network.clone(),
        id,
        head: Some(head),
        response: Some(response),
        sending: None,
        finished: false,
    };
    let (parts, body) = request.into_parts();
    network.send(call.id, Direction::ToServer, Unit::Open(Box::new(parts)));
    let sending = tokio::spawn(send_body(network, call.id, Direction::ToServer, body));
    call.sending = Some(sending.abort_handle());
    let head = call.head.take().expect("the headers are awaited once");
    let Ok(head) = head.await else {
        call.finished = true;
        return Err(Status::unavailable("the connection broke").into());
    };
    let parts = head.inspect_err(|_| call.finished = true)?;
    let frames = call.response.take().expect("the body is read once");
    Ok(http::Response::from_parts(parts, self::body(frames, Some(call))))
}

async fn send_body(network: Network, call: u64, direction: Direction, mut body: Body) {
    while let Some(frame) = body.frame().await {
        match frame {
            Ok(frame) => network.send(call, direction, Unit::Frame(frame)),
            Err(status) => return network.send(call, direction, Unit::Reset(status)),
        }
    }
    network.send(call, direction, Unit::End);
}

/// Spawns a task on the current runtime in which `service` handles an incoming call.
pub fn serve<S>(network: &Network, arrival: IncomingCall, mut service: S)
where
    S: Service<
            http::Request<Body>,
            Response = http::Response<Body>,
            Error = std::convert::Infallible,
        > + Send
        + 'static,
    S::Future: Send,
{
    let IncomingCall { request, call } = arrival;
    let request = request.map(|frames| body(frames, None));
    let limit = grpc_timeout(&request);
    let server_network = network.clone();
    let handler = tokio::spawn(async move {
        let handling = service.call(request);
        let response = match limit {
            Some(limit) => tokio::time::timeout(limit, handling).await,
            None => Ok(handling.await),
        };
        let Ok(response) = response else {
            let late = Status::cancelled("Timeout expired");
            return server_network.send(call, Direction::ToClient, Unit::Reset(late));
        };
        let Ok(response) = response;
        let (parts, body) = response.into_parts();
        server_network.send(call, Direction::ToClient, Unit::Head(Box::new(parts)));
        if body.is_end_stream() {
            return server_network.send(call, Direction::ToClient, Unit::End);
        }
        send_body(server_network, call, Direction::ToClient, body).await;
    });
    network.set_handler(call, handler.abort_handle());
}

/// Parses the `grpc-timeout` header: a number followed by a unit letter.
fn grpc_timeout(request: &http::Request<Body>) -> Option<Duration> {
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
