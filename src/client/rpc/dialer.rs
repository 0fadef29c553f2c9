//! Opens dedicated connections to controllers, so that bulk data never delays API calls or heartbeats.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::{
    Request, Status,
    metadata::{Ascii, MetadataValue},
    transport::Endpoint,
};

use crate::api::{ApiError, ErrorKind, ErrorReason};
use crate::rpc::{
    connector::{Connector, GrpcChannel},
    convert::{self, Failure},
    tls::blames_clock,
    transport::{self, CONNECTION_WINDOW, MAX_HTTP2_FRAME, SLOW_LINK_TIMEOUT, STREAM_WINDOW},
};
use drigs_core::model::Sort as _;

/// The addresses, token and TLS settings for connecting to the controllers. Clones share the list of addresses.
#[derive(Clone, derive_more::Debug)]
#[debug("Dialer {{ addresses: {:?}, .. }}", self.addresses())]
pub struct Dialer {
    connector: Connector,
    bearer: Option<MetadataValue<Ascii>>,
    timeout: Duration,
    addresses: Arc<Mutex<Addresses>>,
}

#[derive(Default)]
struct Addresses {
    /// The controller addresses that the user configured.
    seeds: Vec<String>,
    /// The controller addresses that were learned from the cluster's responses.
    members: Vec<String>,
    preferred: Option<String>,
}

/// Spawns the background tasks of an HTTP/2 connection so that they can be cancelled. Triggering the cancellation token stops the
/// tasks, which closes the connection.
#[derive(Clone)]
struct CancellableExecutor(CancellationToken);

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a TCP connection. It allows for one lost SYN packet.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const PING_INTERVAL: Duration = Duration::from_secs(10);

impl Dialer {
    /// Creates a dialer for the controllers at `seeds` (`host:port`).
    ///
    /// # Errors
    /// `Invalid` if the token is not a valid header value.
    pub fn new(
        connector: Connector,
        seeds: Vec<String>,
        token: Option<&str>,
    ) -> Result<Dialer, ApiError> {
        let bearer = token.map(transport::bearer).transpose()?;
        let addresses = Arc::new(Mutex::new(Addresses { seeds, ..Addresses::default() }));
        Ok(Dialer { connector, bearer, timeout: DEFAULT_TIMEOUT, addresses })
    }

    /// Returns the URL of the HTTP proxy, including any password, if connections use a proxy.
    pub fn proxy_url(&self) -> Option<&str> {
        match &self.connector {
            Connector::Proxied(proxy, _) => Some(proxy.url()),
            Connector::Tcp | Connector::Encrypted(_) | Connector::Simulated(_) => None,
        }
    }

    pub fn with_timeout(self, timeout: Duration) -> Dialer {
        Dialer { timeout, ..self }
    }

    /// Returns how long a caller should keep retrying while the controllers are unavailable.
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Returns the controller addresses in the order in which to try them: the last one that worked, the configured ones, then
    /// those learned from the cluster.
    pub fn addresses(&self) -> Vec<String> {
        let known = self.addresses.lock();
        let others = known.members.iter().filter(|member| !known.seeds.contains(member));
        let mut all: Vec<String> = known.seeds.iter().chain(others).cloned().collect();
        all.order_by_key(|address| Some(address) != known.preferred.as_ref());
        all
    }

    /// Records that the controller at `address` has worked, so that it is tried first from now on.
    pub fn prefer(&self, address: &str) {
        self.addresses.lock().preferred = Some(address.to_owned());
    }

    /// Returns the controller addresses that were learned from the cluster.
    pub(super) fn members(&self) -> Vec<String> {
        self.addresses.lock().members.clone()
    }

    /// Replaces the controller addresses that were learned from the cluster.
    pub fn set_members(&self, members: Vec<String>) {
        self.addresses.lock().members = members;
    }

    /// Returns a new connection for bulk data, which is established on its first call. It notices a dead controller only after a
    /// minute, so calls need their own timeouts.
    ///
    /// # Errors
    /// `Invalid` if `address` is not `host:port`.
    pub fn channel(&self, address: &str) -> Result<GrpcChannel, ApiError> {
        Ok(self.connector.open(&self.endpoint(address)?))
    }

    /// Returns a new connection like [`Self::channel`], and a guard that closes it when dropped, even if data is still unsent.
    pub(super) fn closable_channel(
        &self,
        address: &str,
    ) -> Result<(GrpcChannel, DropGuard), ApiError> {
        let close = CancellationToken::new();
        let endpoint = self.endpoint(address)?.executor(CancellableExecutor(close.clone()));
        Ok((self.connector.open(&endpoint), close.drop_guard()))
    }

    /// Returns a new connection for small messages, which notices a dead controller within 20 seconds.
    pub(super) fn control_channel(&self, address: &str) -> Result<GrpcChannel, ApiError> {
        Ok(self.connector.open(&self.endpoint(address)?.keep_alive_timeout(PING_INTERVAL)))
    }

    /// Wraps `message` in a gRPC request that carries the token.
    pub fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(bearer) = &self.bearer {
            request.metadata_mut().insert("authorization", bearer.clone());
        }
        request
    }

    fn endpoint(&self, address: &str) -> Result<Endpoint, ApiError> {
        Ok(transport::endpoint(address)?
            .connect_timeout(self.connector.connect_timeout(CONNECT_TIMEOUT))
            .http2_keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(SLOW_LINK_TIMEOUT)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .max_frame_size(MAX_HTTP2_FRAME))
    }
}

/// Converts the failure of a gRPC call to the controller at `address`. A broken connection becomes `Unavailable`.
pub fn status_error(address: &str, status: &Status) -> ApiError {
    match convert::from_status(status) {
        Failure::Answered(error) => error,
        Failure::Broken(reason) => {
            let error =
                ApiError::new(ErrorKind::Unavailable, format!("controller {address}: {reason}"));
            ApiError { reason: blames_clock(status).then_some(ErrorReason::WrongClock), ..error }
        }
    }
}

/// Awaits a gRPC call to the controller at `address` for at most `limit`.
///
/// # Errors
/// The call's own error, or `Unavailable` if it timed out or the connection broke.
pub async fn with_timeout<T>(
    limit: Duration,
    address: &str,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, ApiError> {
    match tokio::time::timeout(limit, call).await {
        Ok(result) => result.map_err(|status| status_error(address, &status)),
        Err(_) => Err(ApiError::new(
            ErrorKind::Unavailable,
            format!("controller {address} did not answer within {limit:?}"),
        )),
    }
}

impl hyper::rt::Executor<BoxFuture<'static, ()>> for CancellableExecutor {
    fn execute(&self, task: BoxFuture<'static, ()>) {
        crate::spawn(self.0.clone().run_until_cancelled_owned(task));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_preferred_controller_is_first_while_it_is_a_member() {
        let dialer = Dialer::new(Connector::Tcp, vec!["b:1".into()], None).unwrap();
        dialer.set_members(["a:1", "b:1", "c:1"].map(String::from).into());
        assert_eq!(dialer.addresses(), ["b:1", "a:1", "c:1"]);
        dialer.clone().prefer("c:1");
        assert_eq!(dialer.addresses(), ["c:1", "b:1", "a:1"]);
        dialer.set_members(vec!["a:1".into()]);
        assert_eq!(dialer.addresses(), ["b:1", "a:1"]);
    }
}
