//! Users' secrets. The leader encrypts a value before it proposes it, so the log, the state and backups hold only ciphertext.

mod installer;
pub mod job_tokens;
mod key;
mod keyring;
mod service;
mod variables;

use std::sync::Arc;

use tokio_util::sync::CancellationToken;

pub use self::variables::JobVariables;
use self::{
    installer::KeyInstaller, job_tokens::JobTokens, keyring::Keyring, service::SecretService,
};
use crate::{
    auth::admission::Admission,
    calls::replica::{Replica, invalid},
};
use drigs_client::api::{
    ApiError, ErrorKind, MemberAction, SecretValue, SecretView, secret::check_name,
};
use drigs_client::rpc::{connector::Connector, secret_service, server::Services};
use drigs_core::model::{SecretChange, SecretId, UserName, check_user};
use drigs_core::state::Command;

/// Handles the client calls that manage secrets.
#[derive(Clone, Debug)]
pub struct Secrets {
    replica: Replica,
    keyring: Keyring,
    installer: KeyInstaller,
    pub variables: JobVariables,
}

impl Secrets {
    /// Creates the handler of the API calls that manage secrets. It uses `connector` to reach other controllers, and the cluster
    /// secret `token` to authenticate to them.
    pub fn new(replica: Replica, token: Option<String>, connector: Connector) -> Secrets {
        let keyring = Keyring { raft: replica.raft.clone(), token, connector };
        let installer = KeyInstaller::new(replica.clone(), keyring.clone());
        let variables = JobVariables::new(keyring.clone(), installer.clone());
        Secrets { replica, keyring, installer, variables }
    }

    /// Returns a checker for the access tokens of jobs, which are signed with the secrets key.
    pub fn job_tokens(&self) -> JobTokens {
        JobTokens::new(self.keyring.clone())
    }

    /// Adds the gRPC services that give secrets to workers and the encryption key to other controllers. Until `stopping`, also
    /// fetches the key again whenever this controller's copy is missing or damaged.
    pub fn start(
        &self,
        services: Services,
        admission: Admission,
        stopping: &CancellationToken,
    ) -> Services {
        let keyring = self.keyring.clone();
        drigs_client::spawn(stopping.clone().run_until_cancelled_owned(keyring.clone().repair()));
        secret_service::mount(
            services,
            Arc::new(SecretService { keyring, installer: self.installer.clone(), admission }),
        )
    }

    pub fn list(&self, user: &UserName) -> Vec<SecretView> {
        self.replica.raft.read(|state| {
            let views = state.secrets_of(user).map(|(id, secret)| SecretView {
                name: id.name.clone(),
                user: id.user.clone(),
                updated_at: secret.updated_at,
            });
            views.collect()
        })
    }

    pub async fn set(
        &self,
        user: UserName,
        name: String,
        value: SecretValue,
    ) -> Result<(), ApiError> {
        let id = checked_id(user, name)?;
        value.check()?;
        let (key_id, ciphertext) = self.encrypt(&id, &value).await?;
        self.propose(SecretChange::Put { id, key_id, ciphertext }).await
    }

    /// Encrypts a secret's value with the cluster's key. Returns the key's id and the ciphertext, which can be decrypted only with
    /// the same secret id (user and name).
    pub async fn encrypt(
        &self,
        id: &SecretId,
        value: &SecretValue,
    ) -> Result<(String, String), ApiError> {
        let key = self.installer.current_key().await?;
        // Controllers may have lost their disks since the key was created.
        self.keyring.replicate(&key).await?;
        Ok((key.id(), key.encrypt(id, value)))
    }

    /// Decrypts a value that [`Secrets::encrypt`] returned for the same `id`.
    pub async fn decrypt(
        &self,
        id: &SecretId,
        key_id: &str,
        ciphertext: &str,
    ) -> Result<SecretValue, ApiError> {
        let value = self.keyring.get(key_id).await?.decrypt(id, ciphertext);
        value.ok_or_else(|| {
            ApiError::new(
                ErrorKind::Conflict,
                "the encrypted value of the secret or notification URL is damaged; set it again",
            )
        })
    }

    /// Returns the name and text of the current key's file, if the cluster has a key.
    pub async fn key_file(&self) -> Result<Option<(String, String)>, ApiError> {
        let Some(id) = self.keyring.current_id() else { return Ok(None) };
        let (name, text) = self.keyring.get(&id).await?.file();
        Ok(Some((name, format!("{}\n", *text))))
    }

    pub fn is_current_key(&self, key_id: &str) -> bool {
        self.keyring.current_id().is_some_and(|current| current == key_id)
    }

    /// Deletes a secret. Succeeds if it does not exist, because a call whose response was lost is repeated.
    pub async fn delete(&self, user: UserName, name: String) -> Result<(), ApiError> {
        match self.propose(SecretChange::Delete { id: checked_id(user, name)? }).await {
            Err(error) if error.kind == ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    /// Replaces the encryption key, which deletes all secrets.
    pub async fn reset_key(&self) -> Result<(), ApiError> {
        self.installer.reset().await
    }

    /// Before a controller is removed or replaced, copies the encryption key to the remaining ones, so that the only copy is not
    /// lost.
    pub async fn prepare_member_change(&self, action: &MemberAction) -> Result<(), ApiError> {
        if let MemberAction::Remove { id } | MemberAction::Replace { old: id, .. } = action {
            self.keyring.hand_over(*id).await?;
        }
        Ok(())
    }

    async fn propose(&self, change: SecretChange) -> Result<(), ApiError> {
        self.replica.propose(Command::ChangeSecrets(change)).await.map(drop)
    }
}

fn checked_id(user: UserName, name: String) -> Result<SecretId, ApiError> {
    check_user(user.as_str()).map_err(|error| invalid(error.message))?;
    check_name(&name)?;
    Ok(SecretId { user, name })
}
