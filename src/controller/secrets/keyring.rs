//! Keeps the secrets key on every controller's disk. The key never enters the Raft log: controllers send it to each other directly.

use std::{io, path::PathBuf, time::Duration};

use futures::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use tracing::{info, warn};

use super::key::Key;
use crate::calls::replica::unavailable;
use crate::raft::{Member, NodeId, Raft};
use drigs_client::api::{ApiError, ErrorKind};
use drigs_client::rpc::{connector::Connector, dialer::Dialer, secret_service};

/// The subdirectory of the data directory that holds the keys. Replaced keys stay there, because older backups need them.
const DIRECTORY: &str = "secret-keys";
const REPAIR_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Clone, derive_more::Debug)]
#[debug("Keyring {{ .. }}")]
pub struct Keyring {
    pub raft: Raft,
    /// The cluster secret, which authenticates this controller to the others.
    pub token: Option<String>,
    pub connector: Connector,
}

impl Keyring {
    /// Returns the id of the cluster's key, or `None` if no secret was ever set.
    pub fn current_id(&self) -> Option<String> {
        self.raft.read(|state| state.counters.secret_key.clone())
    }

    /// Returns a key from this controller's disk, or else from another controller.
    ///
    /// # Errors
    /// `Conflict` if no controller has the key. `Unavailable` if one that may have it did not answer.
    pub async fn get(&self, id: &str) -> Result<Key, ApiError> {
        let mut failure = match self.read(id).await {
            Ok(Some(key)) => return Ok(key),
            other => other.err(),
        };
        let members = self.raft.status().members;
        let others = members.into_iter().filter(|member| member.id != self.raft.id());
        let mut replies: FuturesUnordered<_> = others.map(|it| self.ask(it.address, id)).collect();
        while let Some(reply) = replies.next().await {
            match reply {
                Ok(Some(key)) => {
                    self.save(key.clone()).await?;
                    info!(key = id, "fetched the secrets key from another controller");
                    return Ok(key);
                }
                Ok(None) => {}
                Err(error) => failure = Some(error),
            }
        }
        let remedy = format!(
            "An admin must copy the saved file {id}.key into {DIRECTORY}/ in a controller's data directory. If it is lost, `drigs secret reset-key --force` deletes all secrets, so that they can be set again"
        );
        Err(match failure {
            Some(error) => unavailable(format!(
                "no reachable controller has the key that encrypts secrets ({error}). {remedy}"
            )),
            None => ApiError::new(
                ErrorKind::Conflict,
                format!(
                    "no controller has the key that encrypts secrets; backups do not contain it. {remedy}"
                ),
            ),
        })
    }

    /// Returns once this controller and a majority of the voters have synced the key to disk.
    pub async fn replicate(&self, key: &Key) -> Result<(), ApiError> {
        self.save(key.clone()).await?;
        let voters = self.raft.status().members.into_iter().filter(|member| member.voter);
        let mut replies: FuturesUnordered<_> =
            voters.map(|member| self.send(member, key)).collect();
        let (mut needed, mut failures) = (replies.len() / 2 + 1, Vec::new());
        while let Some(reply) = replies.next().await {
            match reply {
                Ok(()) if needed == 1 => return Ok(()),
                Ok(()) => needed -= 1,
                Err(error) => failures.push(error.message),
            }
        }
        let failures = failures.join("; ");
        Err(unavailable(format!(
            "cannot store the secrets key on a majority of the controllers: {failures}"
        )))
    }

    /// Sends the encryption key to the controllers that remain after the controller `leaving` is removed, because a new controller
    /// may not have fetched it yet.
    ///
    /// # Errors
    /// None of them stored the key. A key that is already missing does not prevent the removal.
    pub async fn hand_over(&self, leaving: NodeId) -> Result<(), ApiError> {
        let Some(id) = self.current_id() else { return Ok(()) };
        let Ok(key) = self.get(&id).await else { return Ok(()) };
        let remaining = self.raft.status().members.into_iter().filter(|it| it.id != leaving);
        let sends: Vec<_> = remaining.map(|member| self.send(member, &key)).collect();
        join_all(sends).await.into_iter().reduce(Result::or).unwrap_or(Ok(()))
    }

    /// Fetches the key whenever this controller lacks it, for example because it is new or its file is damaged. Never returns.
    pub async fn repair(self) {
        let mut is_missing = false;
        loop {
            if let Some(id) = self.current_id() {
                let failure = self.get(&id).await.err();
                if let Some(error) = failure.as_ref().filter(|_| !is_missing) {
                    warn!(%error, "this controller cannot decrypt secrets");
                }
                is_missing = failure.is_some();
            }
            tokio::time::sleep(REPAIR_INTERVAL).await;
        }
    }

    /// Reads a key from this controller's disk.
    pub async fn read(&self, id: &str) -> Result<Option<Key>, ApiError> {
        let (dir, id) = (self.directory(), id.to_owned());
        let found = self.raft.executor().blocking(move || Key::find(&dir, &id)).await;
        found.flatten().map_err(|error| self.disk_error("read", &error))
    }

    /// Stores a key on this controller's disk.
    pub async fn save(&self, key: Key) -> Result<(), ApiError> {
        let dir = self.directory();
        let saved = self.raft.executor().blocking(move || key.save(&dir)).await;
        saved.flatten().map_err(|error| self.disk_error("write", &error))
    }

    pub fn directory(&self) -> PathBuf {
        self.raft.dir().join(DIRECTORY)
    }

    async fn ask(&self, address: String, id: &str) -> Result<Option<Key>, ApiError> {
        match secret_service::get_key(&self.dialer(&address)?, &address, id).await {
            Err(error) if error.kind == ErrorKind::NotFound => Ok(None),
            reply => Ok(Key::from_bytes(reply?).filter(|key| key.id() == id)),
        }
    }

    /// Sends a key that this controller already stores to a member of the cluster.
    async fn send(&self, member: Member, key: &Key) -> Result<(), ApiError> {
        if member.id == self.raft.id() {
            return Ok(());
        }
        secret_service::put_key(&self.dialer(&member.address)?, &member.address, key.bytes()).await
    }

    fn dialer(&self, address: &str) -> Result<Dialer, ApiError> {
        Dialer::new(self.connector.clone(), vec![address.to_owned()], self.token.as_deref())
    }

    fn disk_error(&self, action: &str, error: &io::Error) -> ApiError {
        let (id, dir) = (self.raft.id(), self.directory());
        unavailable(format!("controller {id} cannot {action} {}: {error}", dir.display()))
    }
}
