//! A network in memory, so that a cluster can run in paused time.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use axum::Router;
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture};
use http_body_util::{BodyStream, StreamBody};
use tokio::{sync::watch, time::timeout};
use tokio_util::sync::CancellationToken;
use tonic::{Status, body::Body, codegen::http};
use tower::{ServiceExt as _, service_fn};

use drigs_client::rpc::connector::{Connector, GrpcChannel, Simulated, TransportError};

const LATENCY: Duration = Duration::from_millis(1);

/// An address refuses calls until it is reserved. From then on, calls wait while no server runs there.
#[derive(Clone, Default)]
pub struct Network(watch::Sender<BTreeMap<String, Option<Server>>>);

#[derive(Clone)]
struct Server {
    routes: Router,
    stop: CancellationToken,
}

impl Network {
    pub fn connector(&self) -> Connector {
        Connector::Simulated(Arc::new(self.clone()))
    }

    /// Reserves and returns an unused address.
    pub fn reserve(&self) -> String {
        let address = self.next_address();
        self.0.send_modify(|servers| drop(servers.insert(address.clone(), None)));
        address
    }

    /// Returns the address that will be reserved next.
    pub fn next_address(&self) -> String {
        format!("127.0.0.1:{}", 7001 + self.0.borrow().len())
    }

    /// Serves `routes` until `stop`, which breaks all calls as a crash does.
    pub fn serve(&self, address: &str, routes: Router, stop: CancellationToken) {
        let server = Some(Server { routes, stop });
        self.0.send_modify(|servers| *servers.get_mut(address).expect("reserved") = server);
    }

    async fn call(
        self,
        address: String,
        request: http::Request<Body>,
    ) -> Result<http::Response<Body>, TransportError> {
        tokio::time::sleep(LATENCY).await;
        let mut changes = self.0.subscribe();
        let Server { routes, stop } = loop {
            let server = changes.borrow_and_update().get(&address).cloned();
            match server.ok_or_else(|| Status::unavailable("connection refused"))? {
                Some(server) if !server.stop.is_cancelled() => break server,
                Some(_) | None => changes.changed().await.expect("this call keeps the sender"),
            }
        };
        let answer = routes.oneshot(request.map(|body| until(stop.clone(), body)));
        let Ok(response) = stop.run_until_cancelled(answer).await.ok_or_else(broken)?;
        Ok(response.map(|body| until(stop, Body::new(body))))
    }
}

impl Simulated for Network {
    fn open(&self, address: &str) -> GrpcChannel {
        let (network, address) = (self.clone(), address.to_owned());
        GrpcChannel::new(service_fn(move |request| {
            let answer = timeout(limit(&request), network.clone().call(address.clone(), request));
            answer.map(|it| it.unwrap_or_else(|_| Err(Status::cancelled("Timeout expired").into())))
        }))
    }

    fn is_refused(&self, address: &str) -> BoxFuture<'static, bool> {
        std::future::ready(!self.0.borrow().contains_key(address)).boxed()
    }
}

/// Returns the timeout in the `grpc-timeout` header, or the longest duration if there is none.
fn limit(request: &http::Request<Body>) -> Duration {
    let Some(header) = request.headers().get("grpc-timeout") else { return Duration::MAX };
    let (number, unit) = header.to_str().unwrap().split_at(header.len() - 1);
    let thousands = "numS".find(unit).expect("the timeout is under three years");
    Duration::from_nanos(number.parse().unwrap()) * 1000_u32.pow(thousands as u32)
}

/// Returns `body`, which fails once `stop` is cancelled.
fn until(stop: CancellationToken, body: Body) -> Body {
    let frames = BodyStream::new(body).take_until(stop.clone().cancelled_owned());
    let end = futures::stream::once(async move { stop.is_cancelled().then(|| Err(broken())) });
    Body::new(StreamBody::new(frames.chain(end.filter_map(std::future::ready))))
}

fn broken() -> Status {
    Status::unavailable("the connection broke")
}
