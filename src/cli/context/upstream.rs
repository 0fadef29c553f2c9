//! Connects a local proxy to one controller, and fails over when that controller stops answering or loses the leader.

use std::{convert::Infallible, time::Duration};

use anyhow::{Context as _, anyhow};
use axum::{
    body::Body,
    http::{Method, Request, Response, Uri, header},
};
use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, future::LocalBoxFuture, stream::FuturesUnordered};
use hyper::{body::Incoming, client::conn::http1};
use hyper_util::rt::TokioIo;
use tokio::{
    io::copy_bidirectional,
    net::TcpStream,
    sync::watch,
    time::{Instant, sleep, timeout},
};

use crate::context::{connect::Connection, saved_login::SavedLogin};
use crate::{Failure, code};
use drigs_client::api::{Api as _, Consistency, services::without_port};
use drigs_client::rpc::{
    client::Client,
    connector::Connector,
    discovery::{self, HttpStream},
    known_cluster,
};

const MEMBERS_INTERVAL: Duration = Duration::from_secs(10);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for a connection, and for the response to a health check.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Time for which a request is retried. It covers a failed health check and the search for another controller.
const RETRY_TIME: Duration = Duration::from_secs(12);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// The controllers' port to which an [`Upstream`] connects.
#[derive(Clone, Copy)]
pub enum Port {
    /// The dashboard and the HTTP API.
    Http,
    Gateway,
}

pub struct Upstream {
    port: Port,
    client: Client,
    connector: Connector,
    login: Option<SavedLogin>,
    /// The gRPC addresses that the user configured.
    seeds: Vec<String>,
    /// The `host:port` in use.
    current: watch::Sender<String>,
}

/// A controller that answered a health check.
struct Candidate {
    address: String,
    /// Whether it can serve requests. The HTTP API needs a leader for that, and a gateway does not.
    is_ready: bool,
}

type Check<'a> = LocalBoxFuture<'a, anyhow::Result<Candidate>>;

impl Upstream {
    pub async fn find(
        port: Port,
        client: &Client,
        connection: &Connection,
    ) -> Result<Upstream, Failure> {
        let upstream = Upstream {
            port,
            client: client.clone(),
            connector: connection.connector().clone(),
            login: connection.login.clone(),
            seeds: connection.client_config().controllers.clone(),
            current: watch::Sender::new(String::new()),
        };
        let found = upstream.search().await.map_err(|causes| {
            let (name, remedy) = match port {
                Port::Http => {
                    ("HTTP port", "log in with a line from `drigs user create NAME --url URL`")
                }
                Port::Gateway => ("gateway", "use `drigs port-forward`"),
            };
            Failure::new(
                code::UNREACHABLE,
                format!(
                    "no controller's {name} is reachable ({causes}); open that port, or {remedy}"
                ),
            )
        })?;
        upstream.current.send_replace(found.address);
        Ok(upstream)
    }

    pub fn url(&self) -> String {
        format!("{}://{}", self.scheme().0, *self.current.borrow())
    }

    /// Learns of new controllers, and fails over. Must run for as long as the upstream is used.
    pub async fn monitor(&self) -> Infallible {
        tokio::select! {
            never = self.follow_members() => never,
            never = self.fail_over() => never,
        }
    }

    /// Copies between `local` and a new connection, until both have ended or a failover closes them.
    ///
    /// # Errors
    /// No controller accepts the connection. `local` has not been used then.
    pub async fn relay(&self, local: &mut TcpStream) -> anyhow::Result<()> {
        let (mut remote, mut current) = self.open_with_retries().await?;
        tokio::select! {
            _ = copy_bidirectional(local, &mut remote) => {}
            _ = current.changed() => {}
        }
        Ok(())
    }

    /// Opens an HTTP connection, which a failover closes. Fails if no controller accepts it.
    pub async fn connect_with_retries(&self) -> anyhow::Result<http1::SendRequest<Body>> {
        let (stream, current) = self.open_with_retries().await?;
        handshake(stream, current).await
    }

    pub async fn next_failover(&self) {
        // The sender lives as long as `self`.
        let _ = self.current.subscribe().changed().await;
    }

    /// Sends a request, with retries. Only a GET is repeated after it may have reached a controller.
    pub async fn send(&self, request: Request<Bytes>) -> anyhow::Result<Response<Incoming>> {
        let deadline = Instant::now() + RETRY_TIME;
        loop {
            let address = self.current.borrow().clone();
            let error = match self.connect(&address).await {
                Ok(sender) => match self.exchange(sender, &address, request.clone()).await {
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

    /// Makes regular API calls, whose responses tell the client of new controllers.
    async fn follow_members(&self) -> Infallible {
        let (client, mut known) = (&self.client, Vec::new());
        loop {
            let addresses =
                client.rules(Consistency::Linearizable).await.map(|_| client.dialer().addresses());
            if let (Some(login), Ok(addresses)) = (&self.login, addresses)
                && addresses != known
            {
                login.follow(client, true).await;
                known = addresses;
            }
            sleep(MEMBERS_INTERVAL).await;
        }
    }

    async fn fail_over(&self) -> Infallible {
        loop {
            sleep(CHECK_INTERVAL).await;
            let address = self.current.borrow().clone();
            let health = self.check(address.clone()).await;
            if !health.as_ref().is_ok_and(|it| it.is_ready)
                && let Ok(other) = self.search().await
                && other.address != address
                && (other.is_ready || health.is_err())
            {
                self.current.send_replace(other.address);
            }
        }
    }

    /// Returns the first controller that is ready, or else any that answers. The error lists the causes.
    async fn search(&self) -> Result<Candidate, String> {
        let mut checks = FuturesUnordered::from_iter(match self.port {
            Port::Http => self.check_http_ports(),
            Port::Gateway => self.check_gateways().await?,
        });
        let (mut unready, mut causes) = (None, Vec::new());
        while let Some(result) = checks.next().await {
            match result {
                Ok(found) if found.is_ready => return Ok(found),
                Ok(found) => unready = Some(found),
                Err(error) => causes.push(format!("{error:#}")),
            }
        }
        causes.sort();
        causes.dedup();
        unready.ok_or_else(|| causes.join("; "))
    }

    fn check_http_ports(&self) -> Vec<Check<'_>> {
        let check = async |grpc: String| {
            let http = discovery::http_address(&self.client.dialer(), &grpc).await;
            let unknown = || {
                format!(
                    "{grpc} is a tunnel, or serves HTTP only on loopback, or `drigs status` lists a problem with its HTTP port"
                )
            };
            self.check(http.map_err(|error| anyhow!(error.message))?.with_context(unknown)?).await
        };
        let addresses = self.client.dialer().addresses().into_iter();
        let members = addresses.filter(|it| self.is_verified() || self.seeds.contains(it));
        let urls = self.login.iter().flat_map(SavedLogin::urls).map(|url| self.check_url(url));
        members.map(|grpc| async move { check(grpc).await }.boxed_local()).chain(urls).collect()
    }

    async fn check_gateways(&self) -> Result<Vec<Check<'_>>, String> {
        let mut list = self.client.services(Consistency::Stale).await.map_err(|it| it.message)?;
        let hosts: Vec<&str> = self.seeds.iter().map(|it| without_port(it)).collect();
        list.replace_wildcard_host(hosts.first().copied().unwrap_or_default());
        let is_safe =
            |url: &Uri| self.is_verified() || hosts.contains(&url.host().unwrap_or_default());
        list.gateways.retain(|url| url.parse().is_ok_and(|url| is_safe(&url)));
        if list.gateways.is_empty() {
            return Err(String::from("none of your configured controllers runs one"));
        }
        Ok(list.gateways.into_iter().map(|url| self.check_url(url)).collect())
    }

    /// Without TLS, a member's address may be a stranger's on this network. Only those that the user configured are safe.
    fn is_verified(&self) -> bool {
        self.connector.tls().is_some()
    }

    fn check_url(&self, url: String) -> Check<'_> {
        async move { self.check(self.address_in(&url)?).await }.boxed_local()
    }

    async fn check(&self, address: String) -> anyhow::Result<Candidate> {
        let request = Request::get("/v1/health").body(Bytes::new())?;
        let response = async {
            let sender = self.connect(&address).await?;
            timeout(TIMEOUT, self.exchange(sender, &address, request)).await?
        };
        let status = response.await.with_context(|| address.clone())?.status();
        // A gateway has no health route, so any response counts.
        Ok(Candidate {
            address,
            is_ready: status.is_success() || matches!(self.port, Port::Gateway),
        })
    }

    async fn open(&self, address: &str) -> anyhow::Result<HttpStream> {
        Ok(timeout(TIMEOUT, discovery::connect_http(&self.connector, address)).await??)
    }

    /// Also returns a receiver that changes at the next failover.
    async fn open_with_retries(&self) -> anyhow::Result<(HttpStream, watch::Receiver<String>)> {
        let (deadline, mut current) = (Instant::now() + RETRY_TIME, self.current.subscribe());
        loop {
            let address = current.borrow_and_update().clone();
            match self.open(&address).await {
                Ok(remote) if !current.has_changed()? => return Ok((remote, current)),
                Err(error) if Instant::now() >= deadline => {
                    return Err(
                        error.context(format!("The controller at {address} is unreachable"))
                    );
                }
                Ok(_) | Err(_) => sleep(RETRY_INTERVAL).await,
            }
        }
    }

    async fn connect(&self, address: &str) -> anyhow::Result<http1::SendRequest<Body>> {
        let current = self.current.subscribe();
        handshake(self.open(address).await?, current).await
    }

    /// Returns the `host:port` in a controller's URL.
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

    async fn exchange(
        &self,
        mut sender: http1::SendRequest<Body>,
        address: &str,
        mut request: Request<Bytes>,
    ) -> anyhow::Result<Response<Incoming>> {
        request.headers_mut().insert(header::HOST, address.parse()?);
        if let (Port::Http, Some(known)) =
            (self.port, self.connector.tls().and_then(|it| it.known_cluster()))
        {
            request.headers_mut().insert(known_cluster::HEADER, known.header());
        }
        Ok(sender.send_request(request.map(Body::from)).await?)
    }
}

/// Starts HTTP on `stream`. A change of `current` closes the connection, because a response from a dead machine would never end.
async fn handshake(
    stream: HttpStream,
    mut current: watch::Receiver<String>,
) -> anyhow::Result<http1::SendRequest<Body>> {
    let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    drigs_client::spawn(async move {
        tokio::select! {
            _ = connection.with_upgrades() => {}
            _ = current.changed() => {}
        }
    });
    Ok(sender)
}
