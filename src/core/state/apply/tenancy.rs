//! Decides who owns a [personal](Tenancy) worker. No worker or token has an owner below [`PRIVACY_LEVEL`](crate::level::PRIVACY_LEVEL).

use uuid::Uuid;

use crate::model::{Removal, Tenancy, TokenName, UserName, Worker};
use crate::state::{Conflict, RegisterWorker, Rejection, State};

impl State {
    /// Returns the users who own a worker.
    pub(crate) fn worker_owners(&self) -> impl Iterator<Item = &UserName> {
        self.indexes.owned_workers.keys()
    }

    pub(crate) fn owns_worker(&self, user: &UserName) -> bool {
        self.indexes.owned_workers.contains_key(user)
    }

    /// Returns the tenancy of a registering worker. It is shared only if both the worker and its token allow that.
    pub(super) fn tenancy_for(&self, worker: &RegisterWorker) -> Result<Tenancy, Rejection> {
        let token = self.tokens.get(&TokenName::of_worker(worker.uuid));
        let known = self.worker_of(worker.uuid).and_then(|(_, it)| it.tenancy.owner());
        match (token.and_then(|it| it.grant.worker_owner()), worker.tenancy.owner()) {
            (Some(owner), Some(named)) if owner != named => {
                Err(Conflict::OtherOwner { owner: owner.clone(), named: named.clone() }.into())
            }
            (Some(owner), _) => Ok(Tenancy::Owned(owner.clone())),
            // The worker's settings still have the name of a removed user, which may now be another person's.
            (None, Some(named)) if known == Some(&Removal::former_name(named)) => {
                Ok(Tenancy::Owned(Removal::former_name(named)))
            }
            (None, _) => Ok(worker.tenancy.clone()),
        }
    }

    /// Keeps a user's join token from taking the identity of another's worker, and with it the jobs and the output that are there.
    pub(super) fn check_enrolment(&self, worker: Uuid, owner: &UserName) -> Result<(), Rejection> {
        match self.worker_of(worker) {
            Some((_, known)) if known.tenancy.owner() != Some(owner) => {
                Err(Conflict::NotOwnWorker { worker: known.name.clone(), user: owner.clone() }
                    .into())
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Revokes the tokens of a removed user's workers, and keeps those workers from passing to a new user of that name.
    pub(super) fn disown_workers(&mut self, user: &UserName) {
        let tokens = self.tokens.iter().filter(|(_, it)| it.grant.worker_owner() == Some(user));
        let mut tokens = Vec::from_iter(tokens.map(|(name, _)| name.clone()));
        for id in self.indexes.owned_workers.get(user).cloned().unwrap_or_default() {
            let worker = self.workers.get(&id).expect("the index has only known workers").clone();
            tokens.push(TokenName::of_worker(worker.uuid));
            let tenancy = Tenancy::Owned(Removal::former_name(user));
            self.put_worker(id, Worker { tenancy, ..worker });
        }
        for name in tokens {
            if self.tokens.contains(&name) {
                self.revoke_token(&name);
            }
        }
    }
}
