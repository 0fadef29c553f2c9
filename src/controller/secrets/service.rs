//! Gives decrypted secrets and the job's access token to the worker that runs a job, and the encryption key to other controllers.

use super::{installer::KeyInstaller, job_tokens::Claim, key::Key, keyring::Keyring};
use crate::{
    auth::{admission::Admission, principal::Principal},
    calls::replica::invalid,
};
use drigs_client::api::{ApiError, ErrorKind, SecretValue};
use drigs_client::rpc::{
    admit::Credentials,
    secret_service::{JOB_TOKEN, SecretHandler, SecretValues},
};
use drigs_core::model::{AttemptId, SecretId};

pub struct SecretService {
    pub keyring: Keyring,
    pub installer: KeyInstaller,
    pub admission: Admission,
}

#[tonic::async_trait]
impl SecretHandler for SecretService {
    async fn fetch(
        &self,
        caller: Credentials,
        attempt: AttemptId,
    ) -> Result<SecretValues, ApiError> {
        let principal = self.admission.authenticate_unmetered(&caller).await?;
        let values = self.values_for(&principal, attempt).await;
        // Successful fetches are not audited: the attempt's placement is already an event.
        if values.is_err() {
            principal.audit("fetch secrets", attempt.to_string(), &values);
        }
        values
    }

    async fn get_key(&self, caller: Credentials, id: String) -> Result<SecretValue, ApiError> {
        self.require_controller(&caller).await?;
        let key = self.keyring.read(&id).await?.map(|key| key.bytes().clone());
        key.ok_or_else(|| {
            ApiError::new(
                ErrorKind::NotFound,
                "this controller does not have the requested encryption key for secrets",
            )
        })
    }

    async fn put_key(&self, caller: Credentials, key: SecretValue) -> Result<String, ApiError> {
        self.require_controller(&caller).await?;
        let key = Key::from_bytes(key)
            .ok_or_else(|| invalid("the encryption key for secrets has the wrong length"))?;
        let id = key.id();
        self.keyring.save(key).await.map(|()| id)
    }
}

impl SecretService {
    async fn values_for(
        &self,
        principal: &Principal,
        attempt: AttemptId,
    ) -> Result<SecretValues, ApiError> {
        let assigned = principal.require_attempt(attempt).await?;
        let mut values = SecretValues::new();
        for name in &assigned.spec.remote().secrets {
            let id = SecretId { user: assigned.owner.clone(), name: name.clone() };
            values.insert(name.clone(), self.decrypt(&id).await?);
        }
        if assigned.spec.batch().steps.is_some() {
            let claim = Claim { attempt, submitted_at: assigned.submitted_at };
            let token = claim.sign(&self.installer.signing_key().await?);
            values.insert(JOB_TOKEN.to_owned(), SecretValue(token.into_bytes()));
        }
        Ok(values)
    }

    async fn decrypt(&self, id: &SecretId) -> Result<SecretValue, ApiError> {
        let SecretId { user, name } = id;
        let error = |kind, problem: &str| {
            let remedy = format!("run `drigs secret set {name}`, then requeue the job");
            ApiError::new(kind, format!("the secret {name} of {user} {problem}: {remedy}"))
        };
        let secret = self.keyring.raft.read(|state| state.secrets.get(id).cloned());
        let secret = secret.ok_or_else(|| error(ErrorKind::NotFound, "was deleted"))?;
        let value = self.keyring.get(&secret.key_id).await?.decrypt(id, &secret.ciphertext);
        value.ok_or_else(|| error(ErrorKind::Conflict, "is damaged"))
    }

    async fn require_controller(&self, caller: &Credentials) -> Result<(), ApiError> {
        if self.admission.authenticate(caller).await?.is_cluster() {
            return Ok(());
        }
        Err(ApiError::new(ErrorKind::Denied, "only controllers may exchange the secrets key"))
    }
}
