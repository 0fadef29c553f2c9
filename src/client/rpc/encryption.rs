//! Decides whether a caller uses TLS, and which CA it trusts. No credential leaves the machine in plain text without `--tls off`.

use std::{fs, io, path::Path};

use anyhow::{Context as _, bail, ensure};

use crate::durable;
use crate::rpc::{
    derived_ca,
    join::{JoinString, is_local},
    pinned_ca::{self, Pins},
    tls::Tls,
};
use drigs_core::model::TokenName;

/// What a client or worker was given to connect with.
#[derive(Clone, Copy, Default)]
pub struct Caller<'a> {
    /// The value of `--tls`.
    pub setting: Option<bool>,
    pub ca_file: Option<&'a Path>,
    /// The CA fingerprints of a join string.
    pub fingerprints: &'a [String],
    /// A token, or the cluster secret.
    pub token: Option<&'a str>,
    /// The controllers' addresses, each as `host:port` or `https://host:port`.
    pub addresses: &'a [String],
}

const HTTPS: &str = "https://";
/// The file in a daemon's data directory that says that its cluster is not a plain one.
const MARKER: &str = "TLS";

impl<'a> Caller<'a> {
    pub fn of(join: &'a JoinString) -> Self {
        Caller {
            fingerprints: &join.ca,
            token: Some(&join.token),
            addresses: &join.controllers,
            ..Caller::default()
        }
    }

    /// Returns the TLS configuration, or `None` for plain text. A CA that the caller was given wins over `--tls off`.
    ///
    /// # Errors
    /// The CA file is invalid, or TLS is needed and nothing tells the caller which CA to trust.
    pub fn tls(self) -> anyhow::Result<Option<Tls>> {
        if let Some(file) = self.ca_file {
            return Tls::for_client(file.to_owned()).context("--tls-ca").map(Some);
        }
        ensure!(
            !self.token.is_some_and(pinned_ca::is_truncated),
            "the token is truncated: copy the whole line that `drigs token create` printed"
        );
        let pinned = self.pinned();
        if !pinned.is_empty() {
            return Tls::pinned(Pins::given(pinned)).map(Some);
        }
        let is_asked = self.is_asked();
        if !is_asked && (self.setting == Some(false) || self.token.is_none()) {
            return Ok(None);
        }
        let secret = self.token.filter(|it| TokenName::of(it).is_none());
        if !is_asked && self.is_on_loopback() {
            let secret = secret.filter(|it| derived_ca::check_secret(it).is_ok());
            let pins = secret.map_or_else(Pins::none, Pins::of_secret);
            return Ok(Some(Tls::pinned(pins)?.optional_on_loopback()));
        }
        const WAYS: &str = "or pass --tls-ca with the CA certificate. If the cluster runs without TLS, pass --tls off or set DRIGS_TLS=off";
        let Some(secret) = secret else {
            bail!(
                "cannot verify the controllers, because no token or join string names their CA; check that you have copied all of it, ask an admin for a new one, {WAYS}"
            );
        };
        derived_ca::check_secret(secret).map_err(|error| anyhow::anyhow!("{error}, {WAYS}"))?;
        Tls::pinned(Pins::of_secret(secret)).map(Some)
    }

    /// Whether the caller would use TLS although nobody has asked for that, or has given it a CA.
    pub fn is_encrypted_by_default(self) -> bool {
        let has_chosen = self.setting.is_some() || self.is_asked();
        let has_ca = self.ca_file.is_some() || !self.pinned().is_empty();
        self.token.is_some() && !has_chosen && !has_ca && !self.is_on_loopback()
    }

    /// Returns the addresses as `host:port`.
    pub fn hosts(self) -> Vec<String> {
        let host = |it: &String| match it.strip_prefix(HTTPS) {
            Some(address) => address.trim_end_matches('/').to_owned(),
            None => it.clone(),
        };
        self.addresses.iter().map(host).collect()
    }

    fn pinned(self) -> Vec<String> {
        match self.fingerprints {
            [] => self.token.map(pinned_ca::in_token).unwrap_or_default(),
            given => given.to_vec(),
        }
    }

    fn is_asked(self) -> bool {
        self.setting == Some(true) || self.addresses.iter().any(|it| it.starts_with(HTTPS))
    }

    fn is_on_loopback(self) -> bool {
        self.addresses.iter().all(|it| is_local(it))
    }
}

/// Checks the used data directory of a daemon that would encrypt by default. Starting it would cut it off from a plain cluster.
///
/// # Errors
/// The directory was last used without TLS.
pub fn ensure_not_plain(data_dir: &Path) -> anyhow::Result<()> {
    ensure!(
        !is_plain(data_dir),
        "{} was last used without TLS, and beyond loopback DRIGS uses TLS by default. To encrypt the cluster, stop all its controllers and workers, and start each with --tls on (DRIGS_TLS=on). To keep plain text, pass --tls off (DRIGS_TLS=off) to all daemons and clients",
        data_dir.display()
    );
    Ok(())
}

/// Whether a used data directory was last used without TLS.
pub fn is_plain(data_dir: &Path) -> bool {
    !data_dir.join(MARKER).exists()
}

/// Records in a daemon's data directory whether it uses plain text.
///
/// # Errors
/// The directory cannot be changed.
pub fn record(data_dir: &Path, uses_plain_text: bool) -> io::Result<()> {
    match (is_plain(data_dir), uses_plain_text) {
        (true, false) => durable::replace(&data_dir.join(MARKER), &[], 0o600),
        (false, true) => fs::remove_file(data_dir.join(MARKER)),
        (true, true) | (false, false) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: Option<&str> = Some("correct horse battery staple");

    #[track_caller]
    fn check(setting: Option<bool>, token: Option<&str>, addresses: &str, expected: &str) {
        let addresses = Vec::from_iter(addresses.split(',').map(String::from));
        let found =
            match (Caller { setting, token, addresses: &addresses, ..Caller::default() }).tls() {
                Ok(None) => String::from("plain"),
                Ok(Some(tls)) if tls.is_in_use() => String::from("encrypted"),
                Ok(Some(_)) => String::from("as the controller"),
                Err(error) => error.to_string(),
            };
        assert!(found.starts_with(expected), "{found}");
    }

    #[test]
    fn only_an_explicit_setting_sends_a_credential_in_plain_text() {
        let (on, off) = (Some(true), Some(false));
        let old = TokenName::from("ann").token([7; 32]);
        let new = pinned_ca::add_to_token(&old, &["A".repeat(43)]);
        let (old, new, short) = (Some(&*old), Some(&*new), Some("s3cret"));
        for remote in ["a:1", "127.0.0.1:1,a:1"] {
            check(None, SECRET, remote, "encrypted");
            check(None, new, remote, "encrypted");
            check(None, old, remote, "cannot verify");
            check(None, short, remote, "the cluster secret is too short");
            check(None, None, remote, "plain");
            check(on, None, remote, "cannot verify");
            check(off, new, remote, "encrypted");
            check(None, new.map(|it| &it[..it.len() - 2]), remote, "the token is truncated");
            for token in [SECRET, old, short] {
                check(off, token, remote, "plain");
            }
        }
        for token in [SECRET, old, short] {
            check(None, token, "localhost:1,[::1]:1", "as the controller");
        }
        check(None, new, "127.0.0.1:1", "encrypted");
        check(on, SECRET, "127.0.0.1:1", "encrypted");
        check(off, SECRET, "https://127.0.0.1:1", "encrypted");
    }
}
