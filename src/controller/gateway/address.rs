//! The gateway's flags, its listening socket and its public URL.

use std::{io, net::SocketAddr, sync::Arc};

use axum::http::Uri;
use clap::Args;
use futures::future::BoxFuture;
use tokio::net::TcpListener;
use tracing::warn;

use crate::daemon::optional_ports::{OptionalPorts, Purpose};
use drigs_client::api::{machines::default_gateway_port, services::without_port};

/// Flags of the service gateway.
#[derive(Args, Clone, Debug, Default)]
pub struct GatewayArgs {
    /// Listen address of the gateway, the HTTP proxy for jobs submitted with --service; `off` disables it. `auto` uses the host
    /// of --http and the port 61000 + (HTTP port modulo 4000)
    #[arg(long, env = "DRIGS_GATEWAY", help_heading = "Services", value_name = "ADDRESS", default_value = "auto", value_parser = parse_listen)]
    gateway: Listen,
    /// URL at which clients reach the gateway, if it is behind a proxy or a port mapping [default: from --gateway and --peers]
    #[arg(long, env = "DRIGS_GATEWAY_URL", help_heading = "Services", value_name = "URL", value_parser = parse_url)]
    pub(super) gateway_url: Option<String>,
}

#[derive(Clone, Copy, Debug, Default)]
enum Listen {
    #[default]
    Auto,
    Off,
    At(SocketAddr),
}

impl GatewayArgs {
    /// Returns the address of `--gateway`, if it names one.
    pub(crate) fn address(&self) -> Option<SocketAddr> {
        match self.gateway {
            Listen::At(address) => Some(address),
            Listen::Auto | Listen::Off => None,
        }
    }

    /// Returns the host of `--gateway-url`.
    pub(crate) fn public_host(&self) -> Option<String> {
        Some(self.gateway_url.as_ref()?.parse::<Uri>().ok()?.host()?.to_owned())
    }

    /// Opens the gateway's port, unless the gateway is disabled, and returns its address and its listener. `peers` are the gRPC
    /// addresses of all controllers. The listener of a configured port comes once that port is available. If the default port is
    /// unavailable, the kernel chooses another.
    pub(super) async fn listen(
        &self,
        ports: &Arc<OptionalPorts>,
        http: SocketAddr,
        peers: &[String],
    ) -> io::Result<Option<(SocketAddr, BoxFuture<'static, TcpListener>)>> {
        let listener = match self.gateway {
            Listen::Off => return Ok(None),
            Listen::At(address) if address.port() == 0 => TcpListener::bind(address).await?,
            Listen::At(address) => {
                return Ok(Some((address, ports.open(Purpose::Gateway, address).await)));
            }
            Listen::Auto => listen_on_default_port(http, peers).await?,
        };
        Ok(Some((listener.local_addr()?, Box::pin(std::future::ready(listener)))))
    }
}

/// Returns the URL of a gateway that listens on `bound`. If that is a wildcard address, the host comes from `advertised`, the
/// controller's address in `--peers`.
pub(super) fn default_url(bound: SocketAddr, advertised: Option<&String>, tls: bool) -> String {
    let scheme = if tls { "https" } else { "http" };
    let is_loopback = |text: &str| text.parse().is_ok_and(|it: SocketAddr| it.ip().is_loopback());
    match advertised.filter(|address| bound.ip().is_unspecified() && !is_loopback(address)) {
        Some(address) => format!("{scheme}://{}:{}", without_port(address), bound.port()),
        None => format!("{scheme}://{bound}"),
    }
}

async fn listen_on_default_port(http: SocketAddr, peers: &[String]) -> io::Result<TcpListener> {
    let mut address = http;
    if let Some(port) = default_port(http.port(), peers) {
        address.set_port(port);
        if let Ok(listener) = TcpListener::bind(address).await {
            return Ok(listener);
        }
    }
    warn!(
        "the gateway's default port is unavailable, so service URLs will change at each restart; set --gateway"
    );
    address.set_port(0);
    TcpListener::bind(address).await
}

fn default_port(http: u16, peers: &[String]) -> Option<u16> {
    let ports = peers.iter().filter_map(|address| address.rsplit_once(':')?.1.parse::<u16>().ok());
    default_gateway_port(http, ports)
}

fn parse_listen(text: &str) -> Result<Listen, &'static str> {
    match text {
        "auto" => Ok(Listen::Auto),
        "off" => Ok(Listen::Off),
        _ => text.parse().map(Listen::At).map_err(|_| "expected IP:PORT, `auto` or `off`"),
    }
}

fn parse_url(text: &str) -> Result<String, &'static str> {
    let is_origin = |url: Uri| {
        matches!(url.scheme_str(), Some("http" | "https"))
            && url.host().is_some_and(|host| !host.is_empty())
            && url.path() == "/"
    };
    if text.contains(['@', '?', '#']) || !text.parse().is_ok_and(is_origin) {
        return Err("expected http://HOST[:PORT] or https://HOST[:PORT], without a path");
    }
    Ok(text.trim_end_matches('/').to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_port_avoids_the_ports_of_controllers() {
        assert_eq!(default_port(8000, &["a:7070".into()]), Some(61_000));
        assert_eq!(default_port(8001, &[]), Some(61_001));
        assert_eq!(default_port(59_999, &[]), Some(64_999));
        assert_eq!(default_port(8000, &["[::1]:61000".into()]), None);
        assert_eq!(default_port(61_001, &[]), None);
    }

    #[test]
    fn a_wildcard_address_is_replaced_by_the_advertised_host() {
        let url =
            |bound: &str, peer: &str| default_url(bound.parse().unwrap(), Some(&peer.into()), true);
        assert_eq!(url("0.0.0.0:9", "ctl1:7070"), "https://ctl1:9");
        assert_eq!(url("[::1]:9", "ctl1:7070"), "https://[::1]:9");
        assert_eq!(url("0.0.0.0:9", "127.0.0.1:7070"), "https://0.0.0.0:9");
    }

    #[test]
    fn the_public_url_must_be_an_origin() {
        assert_eq!(parse_url("https://Models.example/").unwrap(), "https://models.example");
        for text in ["", "a:1", "ftp://a", "http://a/b", "http://u@a", "http://a?b", "http://:1"] {
            assert!(parse_url(text).is_err(), "{text}");
        }
    }
}
