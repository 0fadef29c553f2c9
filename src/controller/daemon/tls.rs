//! Chooses a controller's TLS configuration.

use std::{collections::BTreeMap, net::IpAddr};

use nix::ifaddrs::getifaddrs;

use super::config::{ControllerArgs, is_loopback};
use crate::store::DataDir;
use drigs_client::api::services::without_port;
use drigs_client::rpc::{encryption, join::is_local, tls::Tls};

/// Returns `None` for plain text. Certificate files win. Otherwise a controller with a secret derives its certificate, unless it
/// stays on loopback or has `--tls off`.
///
/// # Errors
/// A file is invalid, the secret is missing or too short, or the data directory is that of a plain cluster and `--tls` is not given.
pub(super) fn choose(
    args: &ControllerArgs,
    secret: Option<&str>,
    peers: &BTreeMap<u64, String>,
) -> anyhow::Result<Option<Tls>> {
    if let Some(tls) = args.tls.clone().read()? {
        return Ok(Some(tls));
    }
    let mut listeners = [args.listen, args.http].into_iter().chain(args.gateway.address());
    let stays_local = listeners.all(is_loopback) && peers.values().all(|it| is_local(it));
    let secret = match (args.tls.setting.is_on, secret) {
        (Some(false), _) | (None, None) => return Ok(None),
        (None, Some(_)) if stays_local => return Ok(None),
        (Some(true), None) => anyhow::bail!("--tls on needs a cluster secret; pass --token-file"),
        (Some(true), Some(secret)) => secret,
        (None, Some(secret)) => {
            // Opening the directory reports any fault of it.
            if DataDir::has_joined(&args.data_dir).unwrap_or(false) {
                encryption::ensure_not_plain(&args.data_dir)?;
            }
            secret
        }
    };
    let host = unbracketed(without_port(&peers[&args.id]));
    Tls::derived(secret, host, aliases(args)).map(Some)
}

/// Returns the other names by which browsers and curl may call this controller.
fn aliases(args: &ControllerArgs) -> Vec<String> {
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let short = host.split('.').next().unwrap_or_default().to_owned();
    let addresses = getifaddrs().into_iter().flatten().filter_map(|interface| {
        let address = interface.address?;
        let v4 = address.as_sockaddr_in().map(|it| IpAddr::from(it.ip()));
        v4.or(address.as_sockaddr_in6().map(|it| IpAddr::from(it.ip())))
    });
    let public = args.gateway.public_host().map(|it| unbracketed(&it));
    [host, short].into_iter().chain(public).chain(addresses.map(|it| it.to_string())).collect()
}

fn unbracketed(host: &str) -> String {
    host.trim_matches(['[', ']']).to_owned()
}
