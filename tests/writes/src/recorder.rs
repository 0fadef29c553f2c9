//! A connector that keeps the requests of its clients, with their headers, so that they can be sent again.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use anyhow::{Context as _, bail};
use bytes::Bytes;
use drigs_client::{
    api::{Answer, Reply},
    rpc::connector::{Connector, GrpcChannel, Simulated},
};
use futures::future::{self, BoxFuture};
use http_body_util::{BodyExt as _, Full};
use parking_lot::Mutex;
use tokio::{
    sync::oneshot,
    time::{sleep, timeout},
};
use tonic::{Code, Status, body::Body, codegen::http, transport::Endpoint};
use tower::{ServiceExt as _, service_fn};

pub type Request = http::Request<Bytes>;

#[derive(Clone)]
pub struct Recorder {
    inner: Connector,
    shared: Arc<Mutex<Shared>>,
}

#[derive(Default)]
struct Shared {
    channels: BTreeMap<String, GrpcChannel>,
    latest: Option<Request>,
    /// Receives the next request in place of the controller.
    diversion: Option<oneshot::Sender<Request>>,
}

const RETRY_INTERVAL: Duration = Duration::from_millis(500);

impl Recorder {
    pub fn new(inner: Connector) -> Recorder {
        Recorder { inner, shared: Arc::default() }
    }

    pub fn connector(&self) -> Connector {
        Connector::Simulated(Arc::new(self.clone()))
    }

    /// Completes `call`, and returns its last request.
    pub async fn copy(&self, call: Answer<Reply>) -> anyhow::Result<Request> {
        call.await?;
        self.shared.lock().latest.take().context("the call sent nothing")
    }

    /// Captures and returns the request that `call` sends, without delivering it, and then cancels the call.
    pub async fn withhold(&self, call: Answer<Reply>) -> anyhow::Result<Request> {
        let (diversion, request) = oneshot::channel();
        self.shared.lock().diversion = Some(diversion);
        match future::select(request, call).await {
            future::Either::Left((request, _)) => Ok(request?),
            future::Either::Right((result, _)) => {
                bail!("the call sent nothing: {:?}", result.err())
            }
        }
    }

    /// Repeats a request until a leader has accepted or refused it.
    pub async fn send(&self, request: &Request, to: &str, limit: Duration) -> anyhow::Result<()> {
        let mut last = None;
        let tries = async {
            loop {
                let response = self.channel(to).oneshot(with_body(request.clone())).await;
                last = match response {
                    Ok(response) => Status::from_header_map(response.headers()),
                    Err(error) => Some(Status::unavailable(error.to_string())),
                };
                match last.as_ref().map_or(Code::Ok, Status::code) {
                    Code::Ok | Code::NotFound | Code::FailedPrecondition => return,
                    _ if last.as_ref().is_some_and(is_superseded) => return,
                    _ => sleep(RETRY_INTERVAL).await,
                }
            }
        };
        let result = timeout(limit, tries).await;
        result.with_context(|| format!("{to} answers {last:?}"))
    }

    fn channel(&self, address: &str) -> GrpcChannel {
        let open = || {
            let endpoint = Endpoint::from_shared(format!("http://{address}"));
            self.inner.open(&endpoint.expect("the client has checked the address"))
        };
        self.shared.lock().channels.entry(address.to_owned()).or_insert_with(open).clone()
    }
}

impl Simulated for Recorder {
    fn open(&self, address: &str) -> GrpcChannel {
        let (channel, shared) = (self.channel(address), self.shared.clone());
        GrpcChannel::new(service_fn(move |request: http::Request<Body>| {
            let (channel, shared) = (channel.clone(), shared.clone());
            let response: BoxFuture<'static, _> = Box::pin(async move {
                let (head, body) = request.into_parts();
                let request = Request::from_parts(head, body.collect().await?.to_bytes());
                let diversion = shared.lock().diversion.take();
                if let Some(diversion) = diversion {
                    let _ = diversion.send(request);
                    return future::pending().await;
                }
                shared.lock().latest = Some(request.clone());
                channel.oneshot(with_body(request)).await
            });
            response
        }))
    }

    fn is_refused(&self, _: &str) -> BoxFuture<'static, bool> {
        Box::pin(future::ready(false))
    }
}

fn is_superseded(status: &Status) -> bool {
    status.metadata().get("drigs-reason").is_some_and(|it| it == "SUPERSEDED")
}

fn with_body(request: Request) -> http::Request<Body> {
    request.map(|bytes| Body::new(Full::new(bytes)))
}
