//! Sends HTTP requests to one controller, and fails over when that controller stops answering or loses the leader.

use std::{convert::Infallible, time::Duration};

use anyhow::{Context as _, anyhow};
use axum::{
    body::Body,
    http::{Method, Request, Response, Uri, header},
};
use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use hyper::{body::Incoming, client::conn::http1};
use hyper_util::rt::TokioIo;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use crate::context::{connect::Connection, saved_login::SavedLogin};
use crate::{Failure, code};
use drigs_client::rpc::{client::Client, connector::Connector, discovery};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for a connection, and for the response to a health check.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Time for which a request is retried. It covers a failed health check and the search for another controller.
const RETRY_TIME: Duration = Duration::from_secs(12);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

pub struct Upstream {
    client: Client,
    connector: Connector,
    login: Option<SavedLogin>,
    /// The gRPC addresses that the user configured.
    seeds: Vec<String>,
    /// The HTTP address of the controller in use.
    current: watch::Sender<String>,
}

/// A controller that answered a health check.
struct Candidate {
    address: String,
    has_leader: bool,
}

impl Upstream {
    pub async fn find(client: &Client, connection: &Connection) -> Result<Upstream, Failure> {
        let upstream = Upstream {
            client: client.clone(),
            connector: connection.connector().clone(),
            login: connection.login.clone(),
            seeds: connection.client_config().controllers.clone(),
            current: watch::Sender::new(String::new()),
        };
        let found = upstream.search().await.map_err(|causes| {
            let remedy =
                "open that port, or log in with a line from `drigs user add NAME --url URL`";
            Failure::new(
                code::UNREACHABLE,
                format!("no controller's HTTP port is reachable ({causes}); {remedy}"),
            )
        })?;
        upstream.current.send_replace(found.address);
        Ok(upstream)
    }

    pub fn url(&self) -> String {
        format!("{}://{}", self.scheme().0, *self.current.borrow())
    }

    pub async fn monitor(&self) -> Infallible {
        loop {
            sleep(CHECK_INTERVAL).await;
            let address = self.current.borrow().clone();
            let health = self.check(address.clone()).await;
            if !health.as_ref().is_ok_and(|it| it.has_leader)
                && let Ok(other) = self.search().await
                && other.address != address
                && (other.has_leader || health.is_err())
            {
                self.current.send_replace(other.address);
            }
        }
    }

    /// Sends a request, with retries. Only a GET is repeated after it may have reached a controller.
    pub async fn send(&self, request: Request<Bytes>) -> anyhow::Result<Response<Incoming>> {
        let deadline = Instant::now() + RETRY_TIME;
        loop {
            let address = self.current.borrow().clone();
            let error = match self.connect(&address).await {
                Ok(sender) => match exchange(sender, &address, request.clone()).await {
                    Err(error) if request.method() == Method::GET => error,
                    result => {
                        return result.context("The request may or may not have been applied");
                    }
                },
                Err(error) => error,
            };
            if Instant::now() >= deadline {
                return Err(error.context(format!("The controller at {address} is unreachable")));
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Returns the first controller that has a leader, or else any that answers. The error lists the causes.
    async fn search(&self) -> Result<Candidate, String> {
        let dialer = &self.client.dialer();
        let mut checks = FuturesUnordered::new();
        // Without TLS, a member's address may be a stranger's on this network. The saved login has those that are safe.
        let is_verified = self.connector.tls().is_some();
        for grpc in
            dialer.addresses().into_iter().filter(|it| is_verified || self.seeds.contains(it))
        {
            let check = async move {
                let http = discovery::http_address(dialer, &grpc)
                    .await
                    .map_err(|error| anyhow!(error.message))?;
                let unknown = || format!("{grpc} is a tunnel, or serves HTTP only on loopback");
                self.check(http.with_context(unknown)?).await
            };
            checks.push(check.boxed_local());
        }
        for url in self.login.iter().flat_map(SavedLogin::urls) {
            checks.push(async move { self.check(self.address_in(&url)?).await }.boxed_local());
        }
        let (mut leaderless, mut causes) = (None, Vec::new());
        while let Some(result) = checks.next().await {
            match result {
                Ok(found) if found.has_leader => return Ok(found),
                Ok(found) => leaderless = Some(found),
                Err(error) => causes.push(format!("{error:#}")),
            }
        }
        causes.sort();
        causes.dedup();
        leaderless.ok_or_else(|| causes.join("; "))
    }

    async fn check(&self, address: String) -> anyhow::Result<Candidate> {
        let request = Request::get("/v1/health").body(Bytes::new())?;
        let response = async {
            let sender = self.connect(&address).await?;
            timeout(TIMEOUT, exchange(sender, &address, request)).await?
        };
        let has_leader = response.await.with_context(|| address.clone())?.status().is_success();
        Ok(Candidate { address, has_leader })
    }

    /// Opens a connection for one request. A failover closes it, because a stream from a dead machine would never end.
    async fn connect(&self, address: &str) -> anyhow::Result<http1::SendRequest<Body>> {
        let mut current = self.current.subscribe();
        let stream = timeout(TIMEOUT, discovery::connect_http(&self.connector, address)).await??;
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        tokio::spawn(async move {
            tokio::select! {
                _ = connection => {}
                _ = current.changed() => {}
            }
        });
        Ok(sender)
    }

    /// Returns the `host:port` in a URL of the saved login.
    fn address_in(&self, url: &str) -> anyhow::Result<String> {
        let (uri, (scheme, port)) = (url.parse::<Uri>()?, self.scheme());
        let host = uri.host().filter(|_| uri.scheme_str() == Some(scheme) && uri.path() == "/");
        let host =
            host.with_context(|| format!("{url} is a reverse proxy, which you can open directly"))?;
        Ok(format!("{host}:{}", uri.port_u16().unwrap_or(port)))
    }

    /// Returns the controllers' URL scheme, and its default port.
    fn scheme(&self) -> (&'static str, u16) {
        if self.connector.tls().is_some() { ("https", 443) } else { ("http", 80) }
    }
}

async fn exchange(
    mut sender: http1::SendRequest<Body>,
    address: &str,
    mut request: Request<Bytes>,
) -> anyhow::Result<Response<Incoming>> {
    request.headers_mut().insert(header::HOST, address.parse()?);
    Ok(sender.send_request(request.map(Body::from)).await?)
}
