//! Encrypts the exported variables of jobs, and decrypts them for workers and for the jobs' owners.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;

use super::{installer::KeyInstaller, key::Key, keyring::Keyring};
use crate::{calls::replica::invalid, history::runs};
use drigs_client::api::{ApiError, ErrorKind, SecretValue, write_key};
use drigs_core::model::exports::{self, Sealed};
use drigs_core::model::submit_context::{SEALED_VARIABLES, Variables};
use drigs_core::model::{JobSpec, SecretId, UserName};

/// Maximum number of decrypted sets of variables that are kept in memory.
const MAX_CACHED: usize = 64;

#[derive(Clone, derive_more::Debug)]
#[debug("JobVariables {{ .. }}")]
pub struct JobVariables {
    keyring: Keyring,
    installer: KeyInstaller,
    cache: Arc<Mutex<Cache>>,
}

#[derive(Default)]
struct Cache {
    /// The key for new jobs, and the id that the cluster's key had when it was chosen.
    key: Option<(Key, Option<String>)>,
    /// By their owner and [digest](Sealed::digest).
    opened: BTreeMap<(UserName, String), Arc<Variables>>,
}

impl JobVariables {
    pub(super) fn new(keyring: Keyring, installer: KeyInstaller) -> JobVariables {
        JobVariables { keyring, installer, cache: Arc::default() }
    }

    /// Replaces the exported variables of a new job by their ciphertext, or by a reference to an earlier job's. Call it on the leader.
    pub async fn seal(&self, user: &UserName, spec: &mut JobSpec) -> Result<(), ApiError> {
        let variables = exports::take(&mut spec.env);
        if variables.is_empty() {
            return Ok(());
        }
        let (key, id) = (self.key().await?, secret_id(user));
        let text = SecretValue(serde_json::to_vec(&variables).expect("the keys are strings"));
        let (key_id, digest) = (key.id(), key.digest(&id, &text));
        let sealed = Sealed { key_id: &key_id, digest: &digest, body: "" };
        let shared = self.keyring.raft.read(|state| state.shared_variables(sealed, user));
        let own = || Sealed { body: &key.encrypt(&id, &text), ..sealed }.to_text();
        spec.env.insert(SEALED_VARIABLES.to_owned(), shared.unwrap_or_else(own));
        self.remember(user, &digest, variables);
        Ok(())
    }

    /// Returns `spec`, a job of `user`, with its exported variables in plain text. Returns `None` if it has no encrypted ones.
    ///
    /// # Errors
    /// The key is missing.
    pub async fn open(&self, user: &UserName, spec: &JobSpec) -> Result<Option<JobSpec>, ApiError> {
        let Some(sealed) = Sealed::of(spec) else { return Ok(None) };
        let cached =
            self.cache.lock().opened.get(&(user.clone(), sealed.digest.to_owned())).cloned();
        let variables = match cached {
            Some(variables) => variables,
            None => self.remember(user, sealed.digest, Box::pin(self.decrypt(user, sealed)).await?),
        };
        let mut opened = spec.clone();
        opened.env.remove(SEALED_VARIABLES);
        opened.env.extend(Variables::clone(&variables));
        Ok(Some(opened))
    }

    /// Refuses a rerun of a job whose variables could not be decrypted, unless it has new ones.
    pub fn check_rerun(spec: &mut JobSpec) -> Result<(), ApiError> {
        let is_sealed = spec.env.remove(SEALED_VARIABLES).is_some();
        match is_sealed && exports::take(&mut spec.env.clone()).is_empty() {
            true => Err(invalid(
                "the original job's exported variables are private, or the key that encrypts them is missing; submit a new job",
            )),
            false => Ok(()),
        }
    }

    async fn decrypt(&self, user: &UserName, sealed: Sealed<'_>) -> Result<Variables, ApiError> {
        let holder = match sealed.holder() {
            Some(job) => Some(runs::job(&self.keyring.raft, job).await?),
            None => None,
        };
        let body = holder.as_ref().and_then(|it| Sealed::of(&it.spec)).unwrap_or(sealed).body;
        let text = self.keyring.get(sealed.key_id).await?.decrypt(&secret_id(user), body);
        let variables = text.and_then(|it| serde_json::from_slice(&it.0).ok());
        variables.ok_or_else(|| {
            ApiError::new(ErrorKind::Conflict, "the job's encrypted variables are damaged")
        })
    }

    async fn key(&self) -> Result<Key, ApiError> {
        let current = self.keyring.current_id();
        if let Some((key, _)) = self.cache.lock().key.as_ref().filter(|it| it.1 == current) {
            return Ok(key.clone());
        }
        // The call's write key is for the job.
        let key = match Box::pin(write_key::scope(None, self.installer.signing_key())).await {
            // Secrets wait for the lost key, which therefore stays the cluster's. New jobs need not wait.
            Err(error) if error.kind == ErrorKind::Conflict => Key::generate(),
            found => found?,
        };
        Box::pin(self.keyring.replicate(&key)).await?;
        self.cache.lock().key = Some((key.clone(), self.keyring.current_id()));
        Ok(key)
    }

    fn remember(&self, user: &UserName, digest: &str, variables: Variables) -> Arc<Variables> {
        let (opened, variables) = (&mut self.cache.lock().opened, Arc::new(variables));
        if opened.len() >= MAX_CACHED {
            opened.pop_first();
        }
        opened.insert((user.clone(), digest.to_owned()), variables.clone());
        variables
    }
}

/// No secret can have this name.
fn secret_id(user: &UserName) -> SecretId {
    SecretId { user: user.clone(), name: String::from("exported variables") }
}
