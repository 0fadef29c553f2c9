//! Tunnels the connections of clients and workers through an HTTP proxy, with the CONNECT method (RFC 9110, section 9.3.6).

use std::{io, sync::Arc};

use anyhow::{Context as _, ensure};
use hyper::{Uri, header::HeaderValue};
use hyper_util::client::proxy::matcher::Matcher;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use crate::rpc::dns;

const MAX_RESPONSE_BYTES: usize = 16 << 10;

/// An HTTP proxy, its credentials, and the hosts that bypass it.
#[derive(Clone, derive_more::Debug)]
#[debug("Proxy {{ address: {address:?}, .. }}")]
pub struct Proxy {
    url: String,
    address: String,
    authorization: Option<HeaderValue>,
    matcher: Arc<Matcher>,
}

impl Proxy {
    /// Parses a proxy URL. Hosts in `no_proxy` or `NO_PROXY` bypass the proxy. Returns `None` if the URL is empty, or if all hosts
    /// bypass it.
    ///
    /// # Errors
    /// The URL is not `http://[USER:PASSWORD@]HOST[:PORT]`. The error does not quote it, because it may contain a password.
    pub fn parse(url: &str) -> anyhow::Result<Option<Proxy>> {
        let lists = ["no_proxy", "NO_PROXY"].map(|name| std::env::var(name).unwrap_or_default());
        Proxy::with_bypass(url.trim(), &lists.join(","))
    }

    fn with_bypass(url: &str, bypass: &str) -> anyhow::Result<Option<Proxy>> {
        const INVALID: &str = "invalid proxy URL: use http://HOST:PORT or http://USER:PASSWORD@HOST:PORT, and percent-encode special characters in the password";
        if url.is_empty() || bypass.split(',').any(|host| host.trim() == "*") {
            return Ok(None);
        }
        let authority = url.strip_prefix("http://").unwrap_or(url).trim_end_matches('/');
        ensure!(!authority.contains(['/', '?', '#']), INVALID);
        let any_host = Uri::from_static("http://localhost");
        let parsed = Matcher::builder().all(url).build().intercept(&any_host).context(INVALID)?;
        let uri = parsed.uri();
        let host = uri.host().filter(|host| !host.is_empty()).context(INVALID)?;
        let address = format!("{host}:{}", uri.port_u16().unwrap_or(80));
        ensure!(uri.authority().is_some_and(|it| [host, &address].contains(&it.as_str())), INVALID);
        let matcher = Arc::new(Matcher::builder().all(url).no(bypass).build());
        let authorization = parsed.basic_auth().cloned();
        Ok(Some(Proxy { url: url.to_owned(), address, authorization, matcher }))
    }

    pub(super) fn url(&self) -> &str {
        &self.url
    }

    /// Returns the proxy's own `host:port`.
    pub(super) fn address(&self) -> &str {
        &self.address
    }

    /// Whether connections to `target` (`host:port`) go through the proxy.
    pub(super) fn applies_to(&self, target: &str) -> bool {
        format!("http://{target}").parse().is_ok_and(|uri| self.matcher.intercept(&uri).is_some())
    }

    /// Connects to `target` through the proxy, which resolves the host name. Connects directly if the target bypasses the proxy.
    pub(super) async fn connect(&self, target: &str) -> io::Result<TcpStream> {
        if !self.applies_to(target) {
            return dns::connect(target).await;
        }
        let tunnel = self.open_tunnel(target).await;
        tunnel.map_err(|error| io::Error::other(format!("proxy {}: {error}", self.address)))
    }

    async fn open_tunnel(&self, target: &str) -> io::Result<TcpStream> {
        let mut stream = dns::connect(&self.address).await?;
        let mut request = format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n").into_bytes();
        if let Some(value) = &self.authorization {
            request.extend([b"Proxy-Authorization: ", value.as_bytes(), b"\r\n"].concat());
        }
        request.extend(b"\r\n");
        stream.write_all(&request).await?;
        let status = read_status(&mut stream).await?;
        let advice = match status {
            200..=299 => return Ok(stream),
            401 | 407 if self.authorization.is_some() => "check the proxy user and password",
            401 | 407 => {
                "the proxy requires authentication; give the proxy as http://USER:PASSWORD@HOST:PORT"
            }
            400..=499 => "the proxy must allow CONNECT to the controller's host and port",
            _ => "the proxy cannot reach the controller",
        };
        Err(io::Error::other(format!("HTTP status {status}; {advice}")))
    }
}

/// Reads the proxy's response, and returns its status code. Reads single bytes, because the controller's data follows directly.
async fn read_status(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<u16> {
    let not_http =
        || io::Error::other("the proxy sent no valid HTTP response; check the proxy's address");
    let mut head = Vec::new();
    while !head.ends_with(b"\n\r\n") && !head.ends_with(b"\n\n") {
        head.push(stream.read_u8().await.map_err(|_| not_http())?);
        if head[0] != b'H' || head.len() > MAX_RESPONSE_BYTES {
            return Err(not_http());
        }
    }
    let mut headers = [httparse::EMPTY_HEADER; 128];
    let mut response = httparse::Response::new(&mut headers);
    response.parse(&head).ok().and(response.code).ok_or_else(not_http)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_urls_without_quoting_passwords() {
        let parse = |url| Proxy::with_bypass(url, "");
        for (url, address) in [("http://p/", "p:80"), ("p:1", "p:1"), ("http://[::1]:2", "[::1]:2")]
        {
            assert_eq!(parse(url).unwrap().unwrap().address, address);
        }
        let proxy = parse("http://a:%40@p:1").unwrap().unwrap();
        assert_eq!(proxy.authorization.unwrap(), "Basic YTpA");
        for url in ["socks5://a:pw9@p", "https://p", "http://a:pw9/x@p", "a:x@pw9@p", "p:99999"] {
            assert!(!parse(url).unwrap_err().to_string().contains("pw9"), "{url}");
        }
    }

    #[test]
    fn listed_hosts_bypass_the_proxy() {
        let proxy = Proxy::with_bypass("p:1", ".lan, 10.0.0.0/8,::1").unwrap().unwrap();
        let targets = ["a.lan:1", "10.1.2.3:1", "[::1]:1", "plan:1", "127.0.0.1:1"];
        assert_eq!(targets.map(|it| proxy.applies_to(it)), [false, false, false, true, true]);
        assert!(Proxy::with_bypass("p:1", "a,*").unwrap().is_none());
    }

    #[tokio::test]
    async fn reads_only_the_response_head() {
        let mut input = "HTTP/1.0 200 OK\r\nVia: p\r\n\r\ndata".as_bytes();
        assert_eq!(read_status(&mut input).await.unwrap(), 200);
        assert_eq!(input, b"data");
        for invalid in ["", "SSH-2.0\r\n", "HTTP/1.1 200 OK\r\n"] {
            assert!(read_status(&mut invalid.as_bytes()).await.is_err());
        }
        assert!(read_status(&mut tokio::io::repeat(b'H')).await.is_err());
    }
}
