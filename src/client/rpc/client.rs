//! The gRPC client. It uses any controller that responds, and fails over to the others until the deadline.

mod log_reader;
mod retry;
mod route;
mod sender;

use std::{sync::Arc, time::Duration};

use futures::TryFutureExt as _;
use tokio::time::Instant;

use self::{log_reader::LogReader, route::Route, sender::Sender};
use crate::api::{
    Answer, Api as _, ApiError, Call, ErrorReason, Handler, MAX_LONG_POLL, MemberAction, Reply,
    SubmitRequest, Submitted, WaitAnswer,
    blob::Blobs,
    stream::{Duplex, StreamRequest},
    write_key::Sequence,
};
use crate::rpc::{blob, connector::Connector, dialer::Dialer, stream, transport};
use drigs_core::model::JobId;

#[derive(Clone, derive_more::Debug)]
pub struct ClientConfig {
    /// Controller addresses as `host:port`. A name may have several addresses, and is resolved again at each reconnect.
    pub controllers: Vec<String>,
    #[debug("{:?}", token.as_ref().map(|_| "…"))]
    pub token: Option<String>,
    /// Total time allowed for a call, including all retries.
    pub deadline: Duration,
}

/// A client of the cluster. Clones share one connection, and hundreds of tasks may use it concurrently.
#[derive(Clone, derive_more::Debug)]
#[debug("Client {{ route: {:?}, .. }}", self.sender.route)]
pub struct Client {
    sender: Arc<Sender>,
    dialer: Dialer,
}

/// Minimum interval between the long polls with which [`wait`] waits for jobs to finish. It prevents a busy loop if a controller
/// answers early.
const WAIT_INTERVAL: Duration = Duration::from_millis(100);

impl ClientConfig {
    pub const DEFAULT_DEADLINE: Duration = sender::DEFAULT_DEADLINE;
}

impl Client {
    /// Creates a client. It connects on the first call.
    ///
    /// # Errors
    /// `Invalid` if no controller is given, an address is not `host:port`, or the token is not a valid header value.
    pub fn new(config: ClientConfig) -> Result<Client, ApiError> {
        Client::with(config, Connector::Tcp, false)
    }

    /// Like [`Client::new`], with a TLS or simulated connector.
    ///
    /// # Errors
    /// As [`Client::new`].
    pub fn over(connector: Connector, config: ClientConfig) -> Result<Client, ApiError> {
        Client::with(config, connector, false)
    }

    /// Creates the client with which one controller forwards API calls to another. The receiver never forwards them further. This
    /// client does not retry, because the forwarding controller decides which controller to try next.
    ///
    /// # Errors
    /// As [`Client::new`].
    pub fn forwarding(connector: Connector, config: ClientConfig) -> Result<Client, ApiError> {
        Client::with(config, connector, true)
    }

    fn with(
        config: ClientConfig,
        connector: Connector,
        forwarding: bool,
    ) -> Result<Client, ApiError> {
        let ClientConfig { controllers, token, deadline } = config;
        let bearer = token.as_deref().map(transport::bearer).transpose()?;
        let dialer = Dialer::new(connector.clone(), controllers.clone(), token.as_deref())?;
        let route = Route::new(controllers, connector)?;
        let listener = parking_lot::Mutex::new(None);
        let writes = parking_lot::Mutex::new(Sequence::new());
        let sender = Arc::new(Sender { route, writes, bearer, deadline, forwarding, listener });
        Ok(Client { sender, dialer: dialer.with_timeout(deadline) })
    }

    /// Orders this client's writes with those of the account's other processes, so that consecutive commands count as one client.
    #[must_use]
    pub fn of_account(self) -> Client {
        *self.sender.writes.lock() = Sequence::of_account();
        self
    }

    /// Returns a dialer, which opens separate connections for bulk data. It uses this client's token and known controller
    /// addresses.
    pub fn dialer(&self) -> Dialer {
        self.dialer.set_members(self.sender.route.members());
        self.dialer.clone()
    }

    /// Registers a callback for the first time that an API call gets no response for two seconds. The callback runs only once, and
    /// receives the time left until that call's deadline.
    pub fn on_slow_call(&self, callback: impl FnOnce(Duration) + Send + 'static) {
        *self.sender.listener.lock() = Some(Box::new(callback));
    }
}

/// Implements the API by sending each call to a controller over gRPC. Most calls need one gRPC request. A few, such as waiting for
/// jobs or reading logs, can need several.
impl Handler for Client {
    fn handle(&self, call: Call) -> Answer<Reply> {
        let sender = self.sender.clone();
        match call {
            Call::SubmitBatch { requests } => {
                Box::pin(submit_batch(sender, requests).map_ok(Reply::SubmitBatch))
            }
            Call::Wait { jobs, timeout } => {
                Box::pin(wait(sender, jobs, timeout).map_ok(Reply::Wait))
            }
            Call::ReadLog { request } => Box::pin(async move {
                Ok(Reply::ReadLog(LogReader::open(sender, request).await?.into_stream()))
            }),
            // Choose the successor here, because a retry without one would transfer leadership a second time.
            Call::ActOnMembers { action: MemberAction::TransferLeader { to: None } } => {
                Box::pin(async move {
                    let to = sender.cluster().await?.successor();
                    let action = MemberAction::TransferLeader { to };
                    sender.handle(Call::ActOnMembers { action }).await
                })
            }
            call => sender.handle(call),
        }
    }

    fn blob_service(&self) -> Blobs {
        blob::over(self.dialer())
    }

    fn handle_stream(&self, request: StreamRequest) -> Answer<Duplex> {
        stream::client::open(self.dialer(), request)
    }
}

/// Submits the jobs in one call. If the version check refuses that, sends each alone, so that it refuses only the newer jobs.
fn submit_batch(
    sender: Arc<Sender>,
    requests: Vec<SubmitRequest>,
) -> Answer<Vec<Result<Submitted, ApiError>>> {
    // This takes the write key of the call that is being forwarded.
    let whole = sender.submit_batch(requests.clone());
    Box::pin(async move {
        match whole.await {
            Err(error) if error.reason == Some(ErrorReason::UpgradeNeeded) => {}
            result => return result,
        }
        let mut outcomes = Vec::new();
        for request in requests {
            match sender.submit(request).await {
                Err(error) if error.is_transient() => {
                    return Err(error);
                }
                outcome => outcomes.push(outcome),
            }
        }
        Ok(outcomes)
    })
}

/// Polls until the jobs have finished or `timeout` has passed.
async fn wait(
    sender: Arc<Sender>,
    jobs: Vec<JobId>,
    timeout: Duration,
) -> Result<WaitAnswer, ApiError> {
    let end = Instant::now() + timeout.min(MAX_LONG_POLL);
    loop {
        let began = Instant::now();
        let reply = sender.wait(jobs.clone(), end.saturating_duration_since(began)).await?;
        if reply.done || sender.forwarding || Instant::now() >= end {
            return Ok(reply);
        }
        tokio::time::sleep_until(end.min(began + WAIT_INTERVAL)).await;
    }
}
