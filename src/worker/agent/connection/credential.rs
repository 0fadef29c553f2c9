//! How a worker authenticates to the controllers: with the cluster's shared secret, or with a token of its own. The worker
//! registers its own token by presenting a join token, which admits new workers.

use std::{fs, io::ErrorKind, path::Path};

use anyhow::Context as _;
use uuid::Uuid;

use drigs_client::api::{self, ApiError};
use drigs_client::rpc::{
    connector::Connector,
    dialer::Dialer,
    hub_client::{HubClient, Session},
    pinned_ca::{add_to_token, in_token},
};
use drigs_core::model::TokenName;

#[derive(Clone, derive_more::Debug)]
#[debug("Credential {{ worker: {worker}, .. }}")]
pub struct Credential {
    worker: Uuid,
    /// The token from the worker's configuration: the cluster's shared secret, or a join token (which admits new workers).
    configured: Option<String>,
    own: Option<String>,
    connector: Connector,
}

const FILE: &str = "token";

impl Credential {
    /// Loads this worker's own access token from `dir`. A new worker has none, and generates one if it was given a join token with
    /// which to register it. The new token is saved before it is registered with the controllers, so that a crash cannot lose it.
    pub fn load(
        dir: &Path,
        worker: Uuid,
        configured: Option<String>,
        connector: Connector,
    ) -> anyhow::Result<Credential> {
        let has_join_token =
            configured.as_deref().is_some_and(|configured| TokenName::of(configured).is_some());
        let path = dir.join(FILE);
        let own = match Credential::saved(dir)? {
            None if has_join_token => {
                // The worker can then restart without the join token.
                let fingerprints = configured.as_deref().map(in_token).unwrap_or_default();
                let own = add_to_token(
                    &TokenName::of_worker(worker).token(rand::random()),
                    &fingerprints,
                );
                write(&path, &own).with_context(|| format!("cannot write {}", path.display()))?;
                Some(own)
            }
            // A configured cluster secret takes precedence over a saved per-worker token.
            own => own.filter(|_| has_join_token || configured.is_none()),
        };
        Ok(Credential { worker, configured, own, connector })
    }

    /// Returns the worker's own token in `dir`, if it has one.
    pub fn saved(dir: &Path) -> anyhow::Result<Option<String>> {
        let path = dir.join(FILE);
        match fs::read_to_string(&path) {
            Ok(text) => Ok(Some(text.trim().to_owned()).filter(|text| !text.is_empty())),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error).with_context(|| format!("cannot read {}", path.display())),
        }
    }

    /// Returns a client that opens authenticated connections to the controllers at the addresses in `seeds`. It is for traffic that
    /// does not use the worker's main connection to the leader, such as `drigs exec` streams and file transfers.
    pub fn dialer(&self, seeds: Vec<String>) -> Result<Dialer, ApiError> {
        Dialer::new(self.connector.clone(), seeds, self.token())
    }

    /// Returns the token that authenticates this worker's calls.
    pub fn token(&self) -> Option<&str> {
        self.own.as_deref().or(self.configured.as_deref())
    }

    pub fn connector(&self) -> &Connector {
        &self.connector
    }

    /// Opens a worker session with the controller at `address`. If the controller does not know the worker's own token, as with a
    /// new worker, registers that token using the join token (which admits new workers) and tries again.
    ///
    /// # Errors
    /// `Denied` if both tokens are rejected; `Unavailable` if the controller cannot be reached.
    pub async fn open(&self, address: &str) -> Result<(HubClient, Session), ApiError> {
        let hub = HubClient::dial_by(&self.connector, address, self.token()).await?;
        let session = match (hub.session().await, &self.own, &self.configured) {
            (Err(denied), Some(own), Some(join_token)) if denied.kind == api::ErrorKind::Denied => {
                hub.enrol(join_token, self.worker, own).await?;
                hub.session().await?
            }
            (opened, _, _) => opened?,
        };
        Ok((hub, session))
    }
}

/// Whether the worker in `dir` authenticates with a token of its own, as opposed to the cluster's secret or its uid.
pub fn has_own_token(dir: &Path, configured: Option<&str>) -> bool {
    configured.map_or_else(|| dir.join(FILE).exists(), |it| TokenName::of(it).is_some())
}

fn write(path: &Path, own: &str) -> std::io::Result<()> {
    drigs_client::durable::replace(path, own.as_bytes(), 0o600)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_join_token_creates_a_persistent_worker_token() {
        let dir = tempfile::tempdir().unwrap();
        let worker = Uuid::from_u128(7);
        let load = |configured: Option<&str>| {
            Credential::load(dir.path(), worker, configured.map(str::to_owned), Connector::Tcp)
                .unwrap()
                .own
        };
        assert_eq!(load(None), None);
        assert_eq!(load(Some("open sesame")), None, "the cluster secret needs no per-worker token");
        let own = load(Some("drigs_rack_07")).unwrap();
        assert_eq!(TokenName::of(&own), Some(TokenName::of_worker(worker)));
        let mode = fs::metadata(dir.path().join(FILE)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        assert_eq!(load(Some("drigs_rack_07")), Some(own.clone()));
        assert_eq!(load(None), Some(own));
        assert_eq!(load(Some("open sesame")), None);
    }
}
