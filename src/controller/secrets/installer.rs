//! Creates and replaces the cluster's secrets key. Only the leader can do either.

use std::sync::Arc;

use tokio::sync::Mutex;
use tracing::{info, warn};

use super::{key::Key, keyring::Keyring};
use crate::calls::replica::{Replica, unavailable};
use drigs_client::api::{ApiError, ErrorKind, write_key};
use drigs_core::model::SecretChange;
use drigs_core::state::{Command, State};

#[derive(Clone, Debug)]
pub struct KeyInstaller {
    replica: Replica,
    keyring: Keyring,
    /// A newly generated encryption key whose id is not yet committed in Raft. Retries reuse it, so that they leave no unused key
    /// files behind.
    candidate: Arc<Mutex<Option<Key>>>,
}

impl KeyInstaller {
    pub fn new(replica: Replica, keyring: Keyring) -> KeyInstaller {
        KeyInstaller { replica, keyring, candidate: Arc::default() }
    }

    /// Returns the cluster's key, and creates it on first use.
    pub async fn current_key(&self) -> Result<Key, ApiError> {
        let mut candidate = self.candidate.lock().await;
        let Some(id) = self.keyring.current_id() else {
            // The call's write key is for the value that it stores.
            return write_key::scope(None, self.install(&mut candidate, None)).await;
        };
        drop(candidate);
        self.keyring.get(&id).await
    }

    /// Returns the cluster's secrets key, in order to sign a job's access token. Any controller can return an existing key.
    ///
    /// Creates a new key if none exists yet. Also creates one if the key is lost but no stored value was encrypted with it, as
    /// after restoring a backup of a cluster that had no secrets.
    ///
    /// # Errors
    /// `Conflict` if the key is lost and stored values need it. `Unavailable` if a retry or another controller may succeed.
    pub async fn signing_key(&self) -> Result<Key, ApiError> {
        let known = self.keyring.current_id();
        let lost = match &known {
            Some(id) => match self.keyring.get(id).await {
                Err(error) if error.kind == ErrorKind::Conflict => Some(error),
                result => return result,
            },
            None => None,
        };
        self.replica.read_barrier().await?;
        let mut candidate = self.candidate.lock().await;
        if let Some(id) = self.keyring.current_id().filter(|id| Some(id) != known.as_ref()) {
            return self.keyring.get(&id).await;
        }
        match lost {
            Some(error) if self.replica.raft.read(has_encrypted_values) => return Err(error),
            Some(_) => warn!(
                "the key that encrypts secrets was lost; no secrets are stored, so creating a new key; earlier jobs' exported variables still need the old one"
            ),
            None => {}
        }
        self.install(&mut candidate, known).await.map_err(|error| unavailable(error.message))
    }

    /// Replaces the encryption key, which deletes all secrets.
    pub async fn reset(&self) -> Result<(), ApiError> {
        let mut candidate = self.candidate.lock().await;
        // An earlier candidate may have been committed after its call timed out.
        *candidate = None;
        self.install(&mut candidate, self.keyring.current_id()).await.map(drop)
    }

    /// Stores a new encryption key on a majority of the controllers, then commits its id in Raft. The commit is a compare-and-set,
    /// so two leaders cannot both succeed.
    async fn install(
        &self,
        candidate: &mut Option<Key>,
        replaces: Option<String>,
    ) -> Result<Key, ApiError> {
        let key = candidate.get_or_insert_with(Key::generate).clone();
        self.keyring.replicate(&key).await?;
        let change = SecretChange::SetKey { id: key.id(), replaces };
        self.replica.propose(Command::ChangeSecrets(change)).await?;
        *candidate = None;
        let directory = self.keyring.directory();
        info!(directory = %directory.display(), "created the secrets key, which encrypts secrets and exported variables, and signs job tokens; save a copy of its directory, because backups do not contain it");
        Ok(key)
    }
}

fn has_encrypted_values(state: &State) -> bool {
    state.secrets.keys().next().is_some() || state.destinations.keys().next().is_some()
}
