//! The access tokens with which running jobs call the cluster.
//!
//! A token is `drigsjob_ATTEMPT_SUBMITTED_SIGNATURE`. The signature is a keyed hash under the secrets key, so no token is stored, and
//! every controller can check one without a leader. The job's submission time distinguishes jobs that have the same id in two
//! clusters that were restored from one backup.

use std::sync::Arc;

use parking_lot::Mutex;

use super::{key::Key, keyring::Keyring};
use crate::calls::{attempts, replica::unavailable};
use drigs_client::api::{ApiError, ErrorKind};
use drigs_core::model::{AttemptId, Grant, Role, Timestamp, UserName};
use drigs_core::state::State;

const PREFIX: &str = "drigsjob_";

/// The identity and permissions of a running job that authenticated with its access token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobIdentity {
    pub attempt: AttemptId,
    /// The job's owner.
    pub user: UserName,
    /// The role that the job's token grants, normally [`Role::User`]. It drops to the read-only [`Role::Viewer`] if that is its
    /// owner's role, or if the job was submitted with its owner's token and the owner no longer has any valid token.
    pub role: Role,
    /// Whether the job's token becomes read-only while its owner has no valid token. Jobs that this job submits inherit the
    /// setting. See [`needs_owner_token`](drigs_core::model::Batch::needs_owner_token).
    pub needs_owner_token: bool,
}

/// Checks job tokens.
#[derive(Clone, Debug)]
pub struct JobTokens {
    keyring: Keyring,
    /// A cached copy of the secrets key, which signs job tokens, so that verifying a token need not read the key from disk.
    cached: Arc<Mutex<Option<Key>>>,
}

/// The data that a job's access token contains and that its signature covers: the attempt's id and the job's submission time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Claim {
    pub attempt: AttemptId,
    pub submitted_at: Timestamp,
}

impl JobTokens {
    pub(super) fn new(keyring: Keyring) -> JobTokens {
        JobTokens { keyring, cached: Arc::default() }
    }

    /// Whether `token` claims to be a job token.
    pub fn resembles(token: &str) -> bool {
        token.starts_with(PREFIX)
    }

    /// Returns the running attempt that `token` belongs to, or `None` if this cluster did not issue the token.
    ///
    /// # Errors
    /// `Denied` if the attempt has ended. `Unavailable` if this controller cannot tell yet.
    pub async fn verify(
        &self,
        token: &str,
        now: Timestamp,
    ) -> Result<Option<JobIdentity>, ApiError> {
        let Some((claim, signature)) = Claim::parse(token) else { return Ok(None) };
        let key = self.key().await?;
        // `blake3::Hash` compares in constant time.
        if key.as_ref().is_some_and(|key| claim.signature(key) != signature) {
            return Ok(None);
        }
        let (raft, id) = (&self.keyring.raft, claim.attempt);
        let attempt = match attempts::find(raft, id).await {
            Ok(attempt) => attempt,
            Err(error) if error.kind == ErrorKind::Unavailable => return Err(error),
            Err(_) if key.is_none() => return Ok(None),
            Err(_) => return Err(expired(id)),
        };
        if key.is_none() {
            return Err(unavailable(
                "this controller cannot verify job tokens yet, because it does not have the signing key; retry",
            ));
        }
        if attempt.submitted_at != claim.submitted_at {
            return Ok(None);
        }
        let (user, needs_owner_token) = (attempt.owner, attempt.spec.batch().needs_owner_token);
        let role = raft.read(|state| role_of(state, &user, needs_owner_token, now));
        Ok(Some(JobIdentity { attempt: id, user, role, needs_owner_token }))
    }

    /// Returns the role that a verified token has now.
    ///
    /// # Errors
    /// Its attempt has ended.
    pub fn present_role(&self, job: &JobIdentity, now: Timestamp) -> Result<Role, ApiError> {
        self.keyring.raft.read(|state| {
            state.live_attempt(job.attempt).ok_or_else(|| expired(job.attempt))?;
            Ok(role_of(state, &job.user, job.needs_owner_token, now))
        })
    }

    /// Returns the cluster's current key, or `None` if this controller's state names no key.
    async fn key(&self) -> Result<Option<Key>, ApiError> {
        let Some(id) = self.keyring.current_id() else { return Ok(None) };
        let cached = self.cached.lock().clone();
        if let Some(key) = cached.filter(|key| key.id() == id) {
            return Ok(Some(key));
        }
        let key = self.keyring.get(&id).await.map_err(|error| unavailable(error.message))?;
        *self.cached.lock() = Some(key.clone());
        Ok(Some(key))
    }
}

impl Claim {
    /// Signs the attempt's id and submission time with the secrets key, and returns the resulting job access token.
    pub(super) fn sign(&self, key: &Key) -> String {
        format!("{}_{}", self.text(), self.signature(key).to_hex())
    }

    fn parse(token: &str) -> Option<(Claim, blake3::Hash)> {
        let (text, signature) = token.rsplit_once('_')?;
        let (attempt, submitted_at) = text.strip_prefix(PREFIX)?.split_once('_')?;
        let submitted_at = Timestamp(submitted_at.parse().ok()?);
        Some((Claim { attempt: attempt.parse().ok()?, submitted_at }, signature.parse().ok()?))
    }

    fn text(&self) -> String {
        format!("{PREFIX}{}_{}", self.attempt, self.submitted_at.0)
    }

    fn signature(&self, key: &Key) -> blake3::Hash {
        let key = blake3::derive_key("drigs job token v1", &key.bytes().0);
        blake3::keyed_hash(&key, self.text().as_bytes())
    }
}

/// Returns the value of [`JobIdentity::role`].
fn role_of(state: &State, owner: &UserName, needs_owner_token: bool, now: Timestamp) -> Role {
    match needs_owner_token && !has_token(state, owner, now) {
        true => Role::Viewer,
        false => state.rules().present_role(owner, Role::User),
    }
}

/// Whether `user` has an unexpired token that allows submitting jobs.
fn has_token(state: &State, user: &UserName, now: Timestamp) -> bool {
    state.tokens.iter().any(|(_, token)| {
        !token.is_expired(now)
            && matches!(&token.grant, Grant::Person { user: holder, role } if holder == user && *role >= Role::User)
    })
}

fn expired(attempt: AttemptId) -> ApiError {
    let message = format!(
        "the token belongs to attempt {attempt}, which has ended; outside the job, unset DRIGS_TOKEN or use your own token"
    );
    ApiError::new(ErrorKind::Denied, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signature_is_valid_for_one_attempt_under_one_key() {
        let is_valid = |token: &str, key: &Key| {
            Claim::parse(token).is_some_and(|(claim, signature)| claim.signature(key) == signature)
        };
        let (key, attempt) = (Key::generate(), "12.3.1".parse().unwrap());
        let claim = Claim { attempt, submitted_at: Timestamp(5000) };
        let token = claim.sign(&key);
        assert!(token.starts_with("drigsjob_12.3.1_5000_") && is_valid(&token, &key));
        assert_eq!(Claim::parse(&token).unwrap().0, claim);
        assert!(!is_valid(&token, &Key::generate()));
        for (old, new) in [("12.3.1", "12.3.2"), ("12.3.1", "13.3.1"), ("_5000_", "_5001_")] {
            assert!(!is_valid(&token.replace(old, new), &key), "{new}");
        }
        assert!(!is_valid(&token[..token.len() - 1], &key) && !is_valid(PREFIX, &key));
    }
}
