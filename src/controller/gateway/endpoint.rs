//! One running task of a service: its readiness check, and the pool of HTTP connections to it.

use std::{
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use axum::{
    body::Body,
    extract::Request,
    http::{Response, header},
};
use bytes::Bytes;
use hyper::{
    body::{Body as _, Frame, Incoming, SizeHint},
    client::conn::http1::{self, SendRequest},
};
use hyper_util::rt::TokioIo;
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::{Notify, OwnedSemaphorePermit, Semaphore, watch},
    time::{Instant, sleep, timeout},
};
use tokio_util::task::AbortOnDropHandle;
use tracing::info;

use super::load::{Counted, Load};
use crate::{calls::replica::unavailable, workers::relay::Relay};
use drigs_client::api::stream::{Duplex, StreamRequest, StreamTarget};
use drigs_client::api::{ApiError, ErrorKind};
use drigs_core::model::AttemptId;

/// Maximum number of concurrent requests and WebSockets from one gateway to one task.
pub const MAX_REQUESTS: usize = 256;
const MAX_IDLE_CONNECTIONS: usize = 32;
/// How long an idle connection is reused. Gunicorn closes its own after 2 s, and a request that arrives just then would fail.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a check of a [busy](Readiness::Busy) task stays open. An abandoned check keeps its place in the server's listen queue,
/// which has only five places in Python's `http.server`.
const BUSY_PROBE_TIMEOUT: Duration = Duration::from_secs(5 * 60);
const PROBE_INTERVAL_READY: Duration = Duration::from_secs(3);
const PROBE_INTERVAL_NOT_READY: Duration = Duration::from_secs(1);
/// The interval between checks of a task that is not ready, while a request waits for it to wake.
const PROBE_INTERVAL_WAKING: Duration = Duration::from_millis(40);
const MAX_PROBE_BODY_BYTES: usize = 64 * 1024;

/// Where a task of a service listens, and how its readiness is checked.
#[derive(Clone, Debug)]
pub struct Target {
    pub attempt: AttemptId,
    pub port: u16,
    /// The path for an HTTP readiness check. Without one, the task is ready if it accepts a connection.
    pub ready_path: Option<String>,
    /// The service's path prefix, if the task expects it in its requests.
    pub kept_prefix: Option<String>,
}

#[derive(Debug)]
enum Readiness {
    Ready,
    /// The task was ready, and its latest check is overdue. It gets requests if no other task is ready.
    Busy,
    /// The task gets no requests, for this reason.
    NotReady(String),
}

#[derive(Debug)]
pub struct Endpoint {
    pub target: Target,
    relay: Relay,
    load: Arc<Load>,
    /// Notified while a request waits for the task to wake.
    pub awaited: Notify,
    readiness: watch::Sender<Readiness>,
    permits: Arc<Semaphore>,
    /// The pool of idle connections to the task, each with the time at which its last response ended.
    idle: Mutex<Vec<(Connection, Instant)>>,
}

#[derive(Debug)]
pub enum SendError {
    /// No part of the request reached the task, or it is [repeatable](repeatable_copy), so it is safe to send it to another task.
    Unsent(Box<Request>, ApiError),
    /// The task may have acted on the request, which must not be repeated.
    Failed(hyper::Error),
}

/// The body of a task's response. If it is dropped before its end, the connection closes, which tells the task that the client
/// has left. Otherwise the connection returns to the pool.
#[derive(Debug)]
pub struct ResponseBody {
    body: Incoming,
    has_ended: bool,
    connection: Option<Connection>,
    endpoint: Arc<Endpoint>,
    _permit: OwnedSemaphorePermit,
    /// Keeps the service awake until the response has ended.
    pub counted: Option<Counted>,
}

#[derive(Debug)]
struct Connection {
    sender: SendRequest<Body>,
    stream: Duplex,
    _driver: AbortOnDropHandle<hyper::Result<()>>,
}

impl Endpoint {
    pub fn new(target: Target, relay: Relay, load: Arc<Load>) -> Endpoint {
        let problem = format!("task {} has not passed a readiness check yet", target.attempt.task);
        Endpoint {
            target,
            relay,
            load,
            awaited: Notify::new(),
            readiness: watch::Sender::new(Readiness::NotReady(problem)),
            permits: Arc::new(Semaphore::new(MAX_REQUESTS)),
            idle: Mutex::default(),
        }
    }

    /// Returns the reason why the task is busy or not ready.
    pub fn problem(&self) -> Option<String> {
        match &*self.readiness.borrow() {
            Readiness::Ready => None,
            Readiness::Busy => Some(format!(
                "task {} is busy or hangs: its readiness check has had no answer for over {} s",
                self.target.attempt.task,
                PROBE_TIMEOUT.as_secs()
            )),
            Readiness::NotReady(problem) => Some(problem.clone()),
        }
    }

    pub fn takes_requests(&self) -> bool {
        self.readiness.borrow().takes_requests()
    }

    pub fn is_busy(&self) -> bool {
        matches!(*self.readiness.borrow(), Readiness::Busy)
    }

    pub fn active_requests(&self) -> usize {
        MAX_REQUESTS - self.permits.available_permits()
    }

    /// Sends a request, and returns once the response's headers have arrived.
    pub async fn send(
        self: &Arc<Self>,
        mut request: Request,
    ) -> Result<Response<ResponseBody>, SendError> {
        let Ok(permit) = self.permits.clone().try_acquire_owned() else {
            let message = format!(
                "a service task can have at most {MAX_REQUESTS} concurrent requests; retry later"
            );
            return Err(SendError::Unsent(
                Box::new(request),
                ApiError::new(ErrorKind::Overloaded, message),
            ));
        };
        let mut pooled = self.take_idle();
        loop {
            let is_reused = pooled.is_some();
            let mut connection = match pooled.take() {
                Some(connection) => connection,
                None => match self.connect().await {
                    Ok(connection) => connection,
                    Err(error) => return Err(SendError::Unsent(Box::new(request), error)),
                },
            };
            // The task may close an idle connection just as the request arrives.
            let copy = if is_reused { repeatable_copy(&request) } else { None };
            match connection.sender.try_send_request(request).await {
                Ok(response) => {
                    return Ok(response.map(|body| ResponseBody {
                        body,
                        has_ended: false,
                        connection: Some(connection),
                        endpoint: self.clone(),
                        _permit: permit,
                        counted: None,
                    }));
                }
                Err(mut error) => match error.take_message() {
                    Some(unsent) if is_reused => request = unsent,
                    Some(unsent) => {
                        return Err(SendError::Unsent(
                            Box::new(unsent),
                            unavailable(error.into_error()),
                        ));
                    }
                    None => match (copy, error.into_error()) {
                        (Some(copy), error) if !error.is_parse() => request = copy,
                        (_, error) => return Err(SendError::Failed(error)),
                    },
                },
            }
        }
    }

    /// Checks the task's readiness periodically, and closes expired idle connections. Never returns.
    pub async fn monitor(self: Arc<Self>) {
        let checking = async {
            loop {
                self.check().await;
                // A request that cannot connect also marks the task as not ready. Check again before the waiting requests give up.
                if timeout(PROBE_INTERVAL_READY, self.until_not_ready()).await.is_ok() {
                    sleep(PROBE_INTERVAL_WAKING).await;
                    let rest = PROBE_INTERVAL_NOT_READY - PROBE_INTERVAL_WAKING;
                    let _ = timeout(rest, self.awaited.notified()).await;
                }
            }
        };
        // A server with one thread accepts no connection while another is open.
        let closing = async {
            loop {
                sleep(IDLE_TIMEOUT).await;
                drop(self.unexpired_idle());
            }
        };
        tokio::join!(checking, closing);
    }

    /// Updates the task's readiness from the result of a readiness check or a failed connection. An `Overloaded` error, which means
    /// that a connection limit was reached, leaves the readiness unchanged.
    pub fn record(&self, result: Result<(), ApiError>) {
        let Target { attempt, port, .. } = self.target;
        let problem = match result {
            Ok(()) => None,
            Err(error) if error.kind == ErrorKind::Overloaded => return,
            Err(error) => Some(format!("task {}, port {port}: {error}", attempt.task)),
        };
        let readiness = problem.clone().map_or(Readiness::Ready, Readiness::NotReady);
        if self.readiness.send_replace(readiness).takes_requests() != problem.is_none() {
            info!(%attempt, ready = problem.is_none(), problem = problem.as_deref(), "service readiness changed");
        }
        if problem.is_none() {
            self.load.record_ready(attempt);
        }
    }

    /// Runs one readiness check, and records its result.
    async fn check(self: &Arc<Self>) {
        let mut probe = pin!(self.probe());
        if let Ok(result) = timeout(PROBE_TIMEOUT, &mut probe).await {
            return self.record(result);
        }
        if !self.takes_requests() {
            return self.record(Err(unavailable("the readiness check timed out")));
        }
        self.readiness.send_replace(Readiness::Busy);
        tokio::select! {
            result = probe => self.record(result),
            () = self.until_not_ready() => {}
            () = sleep(BUSY_PROBE_TIMEOUT) => {}
        }
    }

    async fn until_not_ready(&self) {
        // This fails only if the sender is dropped.
        let _ = self.readiness.subscribe().wait_for(|it| !it.takes_requests()).await;
    }

    async fn probe(self: &Arc<Self>) -> Result<(), ApiError> {
        let Some(path) = &self.target.ready_path else {
            let stream = self.open().await?;
            self.record(Ok(()));
            // A graceful close, unlike a TCP reset, keeps errors out of the server's log.
            stream.finish();
            // The server's reaction, even a reset, shows that the connection has left its listen queue.
            let _ = stream.recv().await;
            // A lost worker ends the stream too, and a request may have found that out meanwhile.
            return match self.takes_requests() {
                true => Ok(()),
                false => Err(unavailable("the connection was lost")),
            };
        };
        let path = format!("{}{path}", self.target.kept_prefix.as_deref().unwrap_or_default());
        let host = format!("localhost:{}", self.target.port);
        let request = Request::get(&path)
            .header(header::HOST, host)
            .header(header::USER_AGENT, "drigs-probe");
        let request = request
            .body(Body::empty())
            .map_err(|error| unavailable(format!("--ready-path: {error}")))?;
        let response = self.send(request).await.map_err(|error| match error {
            SendError::Unsent(_, error) => error,
            SendError::Failed(error) => unavailable(format!("GET {path} failed: {error}")),
        })?;
        let status = response.status();
        // Reading the body only serves to make the connection reusable.
        let _ = axum::body::to_bytes(Body::new(response.into_body()), MAX_PROBE_BODY_BYTES).await;
        if status.is_success() || status.is_redirection() {
            return Ok(());
        }
        Err(unavailable(format!("GET {path} returned {status}")))
    }

    async fn open(&self) -> Result<Duplex, ApiError> {
        let Target { attempt, port, .. } = self.target;
        let request = StreamRequest { attempt, node: 0, target: StreamTarget::Port(port) };
        let opened = timeout(CONNECT_TIMEOUT, self.relay.connect(request)).await;
        opened.map_err(|_| unavailable("the worker that runs the service does not respond"))?
    }

    async fn connect(&self) -> Result<Connection, ApiError> {
        let stream = self.open().await?;
        let (sender, driver) =
            http1::handshake::<_, Body>(TokioIo::new(stream.share())).await.map_err(unavailable)?;
        Ok(Connection {
            sender,
            stream,
            _driver: AbortOnDropHandle::new(drigs_client::spawn(driver.with_upgrades())),
        })
    }

    fn take_idle(&self) -> Option<Connection> {
        let mut idle = self.unexpired_idle();
        let newest = idle.iter().rposition(|(connection, _)| connection.sender.is_ready())?;
        Some(idle.remove(newest).0)
    }

    /// Locks the pool, after removing its closed and expired connections.
    fn unexpired_idle(&self) -> MutexGuard<'_, Vec<(Connection, Instant)>> {
        let mut idle = self.idle.lock();
        idle.retain(|(it, since)| !it.sender.is_closed() && since.elapsed() < IDLE_TIMEOUT);
        idle
    }
}

impl Readiness {
    fn takes_requests(&self) -> bool {
        matches!(self, Readiness::Ready | Readiness::Busy)
    }
}

/// Copies a request that has no body and a safe method, such as GET. A proxy may repeat those (RFC 9110, 9.2.2).
fn repeatable_copy(request: &Request) -> Option<Request> {
    (request.method().is_safe() && request.body().is_end_stream()).then(|| {
        let mut copy = Request::new(Body::empty());
        *copy.method_mut() = request.method().clone();
        *copy.uri_mut() = request.uri().clone();
        *copy.headers_mut() = request.headers().clone();
        copy
    })
}

impl Drop for Connection {
    /// Closes the connection: gracefully if it is idle, or with a reset if a request is in progress, so that the task stops working
    /// on it.
    fn drop(&mut self) {
        if self.sender.is_ready() {
            self.stream.finish();
        }
    }
}

impl hyper::body::Body for ResponseBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let frame = Pin::new(&mut self.body).poll_frame(cx);
        self.has_ended = matches!(frame, Poll::Ready(None));
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.has_ended || self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for ResponseBody {
    fn drop(&mut self) {
        let Some(connection) = self.connection.take() else { return };
        let mut idle = self.endpoint.unexpired_idle();
        if self.is_end_stream()
            && !connection.sender.is_closed()
            && idle.len() < MAX_IDLE_CONNECTIONS
        {
            idle.push((connection, Instant::now()));
        }
    }
}
