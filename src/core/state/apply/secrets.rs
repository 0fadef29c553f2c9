//! Commands that change users' encrypted secrets.

use crate::model::{Bytes, Secret, SecretChange, SecretId};
use crate::state::{Outcome, Rejection, State};

/// Maximum number of secrets in a cluster. Every controller keeps them in memory.
const MAX_COUNT: usize = 10_000;
/// Maximum total size of all secrets in their stored form.
const MAX_SIZE: Bytes = Bytes::from_mib(64);

impl State {
    pub(super) fn change_secrets(&mut self, change: SecretChange) -> Outcome {
        match change {
            SecretChange::SetKey { id, replaces } => {
                self.check_secret_key(replaces.as_ref())?;
                self.counters.secret_key = Some(id);
                let unreadable: Vec<SecretId> = self.secrets.keys().cloned().collect();
                unreadable.iter().for_each(|id| self.secrets.delete(id));
            }
            SecretChange::Put { id, key_id, ciphertext } => {
                self.check_secret_key(Some(&key_id))?;
                self.check_secret_limits(&id, ciphertext.len())?;
                self.secrets.insert(id, Secret { key_id, ciphertext, updated_at: self.now() });
            }
            SecretChange::Delete { id } if self.secrets.contains(&id) => self.secrets.delete(&id),
            SecretChange::Delete { id: SecretId { user, name } } => {
                return Err(Rejection::UnknownSecret { user, name });
            }
        }
        Ok(Vec::new())
    }

    fn check_secret_key(&self, id: Option<&String>) -> Result<(), Rejection> {
        if self.counters.secret_key.as_ref() == id {
            Ok(())
        } else {
            Err(Rejection::StaleSecretKey)
        }
    }

    fn check_secret_limits(&self, id: &SecretId, size: usize) -> Result<(), Rejection> {
        let is_new = !self.secrets.contains(id);
        if is_new && self.secrets_of(&id.user).count() >= Secret::MAX_PER_USER {
            return Err(Rejection::TooManySecrets(Secret::MAX_PER_USER));
        }
        let others = self.secrets.iter().filter(|(other, _)| *other != id);
        let total = size + others.map(|(_, secret)| secret.ciphertext.len()).sum::<usize>();
        match (is_new && self.secrets.len() >= MAX_COUNT) || total as u64 > MAX_SIZE.0 {
            true => Err(Rejection::SecretsFull { count: MAX_COUNT, size: MAX_SIZE }),
            false => Ok(()),
        }
    }
}
