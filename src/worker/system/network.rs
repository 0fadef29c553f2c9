//! The worker's proxies and certificates, which its jobs, their installers and its pulls also use.

use std::{collections::BTreeMap, env, fs, net::IpAddr};

use super::env::is_proxy;

type Variables = BTreeMap<String, String>;

/// The variables that name trusted certificates.
pub const CERTIFICATES: [&str; 7] = [
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
    "REQUESTS_CA_BUNDLE",
    "CURL_CA_BUNDLE",
    "PIP_CERT",
    "GIT_SSL_CAINFO",
    "NODE_EXTRA_CA_CERTS",
];
/// Names the file in which the machine agent lists the cluster's machines, one name or address in each line.
pub const HOSTS_VARIABLE: &str = "DRIGS_HOSTS_FILE";
const NO_PROXY: [&str; 2] = ["no_proxy", "NO_PROXY"];
/// Python ignores networks such as `127.0.0.0/8`, and httpx fails on `[::1]`.
const LOOPBACK: [&str; 4] = ["localhost", "127.0.0.1", "::1", "0.0.0.0"];
/// Machines with these names are left out of `no_proxy`. Its entries match by suffix, so `ai` would also cover `wandb.ai`.
const TOP_LEVEL_DOMAINS: [&str; 16] = [
    "ai", "app", "cloud", "cn", "co", "com", "de", "dev", "edu", "gov", "io", "ml", "net", "org",
    "sh", "uk",
];

pub fn is_certificate(name: &str) -> bool {
    CERTIFICATES.contains(&name)
}

/// Whether a variable has a proxy's URL, unlike `no_proxy`.
pub fn is_proxy_url(name: &str) -> bool {
    is_proxy(name) && !name.eq_ignore_ascii_case(NO_PROXY[0])
}

pub fn has_password(name: &str, value: &str) -> bool {
    is_proxy_url(name) && value.contains('@')
}

/// Returns the variables for a program that downloads on behalf of this worker.
pub(crate) fn variables() -> Variables {
    let mut own = own_variables();
    add_bypass(&mut own);
    own
}

/// Lets loopback and the cluster's machines bypass the proxy, if `env` has that of this worker and a machine agent lists them.
pub(crate) fn add_bypass(env: &mut Variables) {
    let Some(file) = env::var_os(HOSTS_VARIABLE) else { return };
    let own = own_variables();
    let is_own = |url: &String| !url.is_empty() && own.values().any(|it| it == url);
    if env.iter().any(|(name, url)| is_proxy_url(name) && is_own(url)) {
        // The file is missing until the machine has reached the leader.
        bypass(env, &fs::read_to_string(file).unwrap_or_default());
    }
}

fn own_variables() -> Variables {
    let all =
        env::vars_os().filter_map(|(name, it)| name.into_string().ok().zip(it.into_string().ok()));
    all.filter(|(name, _)| is_proxy(name) || is_certificate(name)).collect()
}

/// Sets both spellings, because programs differ in which they read.
fn bypass(env: &mut Variables, hosts: &str) {
    let given = NO_PROXY.iter().filter_map(|it| env.get(*it)).flat_map(|it| it.split(','));
    let is_safe = |host: &&str| {
        host.parse::<IpAddr>().is_ok()
            || !TOP_LEVEL_DOMAINS.iter().any(|it| it.ends_with(&host.to_ascii_lowercase()))
    };
    let hosts = hosts.lines().map(|it| it.trim_matches(['[', ']'])).filter(is_safe);
    let mut list = Vec::new();
    for entry in given.map(str::trim).chain(LOOPBACK).chain(hosts) {
        if !entry.is_empty() && !list.contains(&entry) {
            list.push(entry);
        }
    }
    // Most programs accept the wildcard only alone.
    let list = if list.contains(&"*") { String::from("*") } else { list.join(",") };
    env.extend(NO_PROXY.map(|name| (name.to_owned(), list.clone())));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bypass_keeps_the_sites_entries_and_covers_no_public_host() {
        let loopback = LOOPBACK.join(",");
        for (given, hosts, expected) in [
            (("no_proxy", ""), "", loopback.clone()),
            (
                ("NO_PROXY", ".lab, localhost"),
                "gpu1\n10.0.0.1",
                format!(".lab,{loopback},gpu1,10.0.0.1"),
            ),
            (
                ("no_proxy", ""),
                "[fd00::1]\nfd00::1\nAI\ng\n\nbox",
                format!("{loopback},fd00::1,box"),
            ),
            (("no_proxy", "*"), "gpu1", String::from("*")),
        ] {
            let mut env = Variables::from([(given.0.into(), given.1.into())]);
            bypass(&mut env, hosts);
            assert_eq!(NO_PROXY.map(|it| &env[it]), [&expected; 2]);
        }
    }
}
