//! The join string: one word with everything that a new worker or user needs to connect.
//!
//! It is `drigs1_` followed by URL-safe base64 of a JSON object and the first four bytes of that object's BLAKE3 hash. The hash
//! detects copying mistakes. The string is not encrypted, and is as secret as the token in it.

use std::net::IpAddr;

use anyhow::{Context as _, ensure};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use serde::{Deserialize, Serialize};

use crate::api::ApiError;
use crate::rpc::transport;

const PREFIX: &str = "drigs1_";
const CHECKSUM_LEN: usize = 4;
/// Maximum length of a join string that is read from standard input.
pub const MAX_LEN: u64 = 16 << 10;

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
#[debug("JoinString {{ controllers: {controllers:?}, .. }}")]
pub struct JoinString {
    #[serde(rename = "for")]
    pub audience: Audience,
    /// The controllers' gRPC addresses.
    #[serde(rename = "at")]
    pub controllers: Vec<String>,
    /// The controllers' HTTP addresses, if they cannot be derived from the gRPC addresses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub urls: Vec<String>,
    /// The fingerprints of the cluster's CA certificates. Empty if the cluster does not use TLS.
    pub ca: Vec<String>,
    pub token: String,
}

/// Whether a join string (the addresses and token for connecting to a cluster) is meant for a worker or for a user.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Audience {
    Worker,
    User,
    /// A [`JoinLine`](super::join_line::JoinLine) with a permit.
    Machine,
}

impl Audience {
    /// Returns the command to which a worker or user passes the join string, such as `drigs login`.
    pub fn command(self) -> &'static str {
        match self {
            Audience::Worker => "drigs-worker --join",
            Audience::User => "drigs login",
            Audience::Machine => "drigs join",
        }
    }
}

impl JoinString {
    /// Whether `text` looks like a join string or part of one, rather than a list of `host:port` addresses.
    pub fn resembles(text: &str) -> bool {
        const MAX_DNS_LABEL_LEN: usize = 63;
        !text.contains(':') && (text.contains(PREFIX) || text.len() > MAX_DNS_LABEL_LEN)
    }

    /// Fails if `token` is really a join string (`drigs1_...`), passed by mistake where an access token is expected.
    pub fn reject_as_token(token: Option<&str>) -> anyhow::Result<()> {
        match token.and_then(|token| decode(token.trim().strip_prefix(PREFIX)?)) {
            Some(join) => anyhow::bail!(
                "the token is a join string (a token bundled with the cluster's addresses): pass it to `{}` instead of DRIGS_TOKEN or --token-file",
                join.audience.command()
            ),
            None => Ok(()),
        }
    }

    pub fn encode(&self) -> String {
        let mut bytes = serde_json::to_vec(self).expect("strings always serialize");
        let hash = blake3::hash(&bytes);
        bytes.extend(&hash.as_bytes()[..CHECKSUM_LEN]);
        format!("{PREFIX}{}", BASE64_URL_SAFE_NO_PAD.encode(bytes))
    }

    /// Parses a join string (`drigs1_...`), which holds a cluster's addresses and a token. Ignores a command pasted before it, and
    /// line breaks that mail and chat programs insert.
    ///
    /// # Errors
    /// The string is damaged, or is meant for a worker where a user's is expected, or the reverse. The error never quotes the
    /// string.
    pub fn parse(text: &str, audience: Audience) -> anyhow::Result<JoinString> {
        let text: String = text.split_whitespace().collect();
        let (_, encoded) = text.split_once(PREFIX).with_context(|| {
            format!("a join string starts with `{PREFIX}`: copy the whole line that `drigs token create` prints")
        })?;
        let join = decode(encoded).context(
            "the join string is truncated or damaged: copy the whole line that `drigs token create` printed",
        )?;
        let command = join.audience.command();
        ensure!(
            join.audience == audience,
            "this join string is for `{command}`; pass it to that command instead"
        );
        Ok(join)
    }

    /// Returns the line to paste. A worker reads the string from standard input, so the line can also follow `sudo`.
    pub fn command_line(&self) -> String {
        let is_plain = self.ca.is_empty() && !self.controllers.iter().all(|it| is_local(it));
        let (setting, string) = (if is_plain { " --tls off" } else { "" }, self.encode());
        match self.audience {
            Audience::Worker => format!("drigs-worker{setting} --join - <<<{string}"),
            Audience::User | Audience::Machine => {
                format!("{}{setting} {string}", self.audience.command())
            }
        }
    }

    /// Returns a warning if all controller addresses in the join string are loopback addresses, which other machines cannot use.
    pub fn loopback_warning(&self) -> Option<String> {
        self.controllers.iter().all(|address| is_local(address)).then(|| {
            format!(
                "the join string has only loopback addresses ({}), so it works only on the machine where it was created; for other machines, create another with --address HOST:PORT",
                self.controllers.join(", ")
            )
        })
    }
}

fn decode(encoded: &str) -> Option<JoinString> {
    let bytes = BASE64_URL_SAFE_NO_PAD.decode(encoded).ok()?;
    let (json, checksum) = bytes.split_last_chunk::<CHECKSUM_LEN>()?;
    let join: JoinString = serde_json::from_slice(json).ok()?;
    let is_valid = blake3::hash(json).as_bytes().starts_with(checksum)
        && !join.controllers.is_empty()
        && join.controllers.iter().all(|address| parse_address(address).is_ok());
    is_valid.then_some(join)
}

/// Validates a controller's `host:port`.
pub fn parse_address(address: &str) -> Result<String, ApiError> {
    transport::endpoint(address).map(|_| address.to_owned())
}

/// Whether `host:port` always refers to the connecting machine itself, as a loopback address does.
pub fn is_local(address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    match host.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(ip) => ip.to_canonical().is_loopback() || ip.is_unspecified(),
        Err(_) => host.eq_ignore_ascii_case("localhost"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> JoinString {
        JoinString {
            audience: Audience::User,
            controllers: vec!["a:7070".into()],
            urls: vec!["https://a".into()],
            ca: vec!["f".into()],
            token: "t".into(),
        }
    }

    #[test]
    fn the_format_is_stable_and_survives_pasting() {
        let text = sample().encode();
        assert_eq!(
            text,
            "drigs1_eyJmb3IiOiJ1c2VyIiwiYXQiOlsiYTo3MDcwIl0sInVybHMiOlsiaHR0cHM6Ly9hIl0sImNhIjpbImYiXSwidG9rZW4iOiJ0In1O_JkF"
        );
        let pasted = format!("\u{feff}drigs login {}\r\n  {}\n", &text[..30], &text[30..]);
        assert_eq!(JoinString::parse(&pasted, Audience::User).unwrap(), sample());
    }

    #[test]
    fn every_truncation_and_typo_is_detected() {
        let text = sample().encode();
        for at in 1..text.len() {
            let other = if &text[at..=at] == "A" { "B" } else { "A" };
            let typo = [&text[..at], other, &text[at + 1..]].concat();
            for damaged in [&text[..at], &text[at..], &typo] {
                assert!(JoinString::parse(damaged, Audience::User).is_err(), "{damaged}");
            }
        }
    }

    #[test]
    fn classifies_addresses() {
        assert!(!JoinString::resembles("drigs1_controller:7070"));
        let addresses = ["[::1]:1", "0.0.0.0:1", "localhost:1", "10.0.0.1:1", "a:1"];
        assert_eq!(addresses.map(is_local), [true, true, true, false, false]);
    }
}
