//! Chooses a controller's TLS configuration.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    path::Path,
};

use nix::ifaddrs::getifaddrs;

use crate::{gateway::address::GatewayArgs, store::DataDir};
use drigs_client::api::services::without_port;
use drigs_client::rpc::{
    encryption,
    join::is_local,
    tls::{Tls, TlsArgs},
};

/// Where a controller can be reached.
pub(super) struct Addresses<'a> {
    /// The gRPC and HTTP listeners.
    pub listeners: [SocketAddr; 2],
    pub gateway: &'a GatewayArgs,
    pub id: u64,
    pub peers: &'a BTreeMap<u64, String>,
}

/// Returns `None` for plain text. Certificate files win. Otherwise a controller with a secret derives its certificate, unless it
/// stays on loopback or has `--tls off`.
///
/// # Errors
/// A file is invalid, the secret is missing or too short, or the data directory is that of a plain cluster and `--tls` is not given.
pub(super) fn choose(
    args: TlsArgs,
    secret: Option<&str>,
    data_dir: &Path,
    Addresses { listeners, gateway, id, peers }: Addresses<'_>,
) -> anyhow::Result<Option<Tls>> {
    let setting = args.setting.is_on;
    if let Some(tls) = args.read()? {
        return Ok(Some(tls));
    }
    let mut listeners = listeners.into_iter().chain(gateway.address());
    let stays_local = listeners.all(|it| it.ip().to_canonical().is_loopback())
        && peers.values().all(|it| is_local(it));
    let secret = match (setting, secret) {
        (Some(false), Some(_)) if !stays_local => {
            tracing::warn!("--tls off: anyone on the network can read the secret, tokens and jobs");
            return Ok(None);
        }
        (Some(false), _) | (None, None) => return Ok(None),
        (None, Some(_)) if stays_local => return Ok(None),
        (Some(true), None) => anyhow::bail!("--tls on needs a cluster secret; pass --token-file"),
        (Some(true), Some(secret)) => secret,
        (None, Some(secret)) => {
            // Opening the directory reports any fault of it.
            if DataDir::has_joined(data_dir).unwrap_or(false) {
                encryption::ensure_not_plain(data_dir)?;
            }
            secret
        }
    };
    let host = unbracketed(without_port(&peers[&id]));
    Tls::derived(secret, host, aliases(gateway)).map(Some)
}

/// Returns the other names by which browsers and curl may call this controller.
fn aliases(gateway: &GatewayArgs) -> Vec<String> {
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let short = host.split('.').next().unwrap_or_default().to_owned();
    let addresses = getifaddrs().into_iter().flatten().filter_map(|interface| {
        let address = interface.address?;
        let v4 = address.as_sockaddr_in().map(|it| IpAddr::from(it.ip()));
        v4.or(address.as_sockaddr_in6().map(|it| IpAddr::from(it.ip())))
    });
    let public = gateway.public_host().map(|it| unbracketed(&it));
    [host, short].into_iter().chain(public).chain(addresses.map(|it| it.to_string())).collect()
}

fn unbracketed(host: &str) -> String {
    host.trim_matches(['[', ']']).to_owned()
}
