//! Limits the number of streams that are open through one controller, and with it their buffer memory.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    sync::Arc,
};

use parking_lot::Mutex;
use uuid::Uuid;

use drigs_client::api::{ApiError, ErrorKind, stream::StreamTarget};
use drigs_core::model::UserName;

/// Counts the open streams. Clones share the counts.
#[derive(Clone, Default)]
pub struct Limits(Arc<Mutex<BTreeMap<Scope, usize>>>);

/// One slot in the limits on open streams. Dropping it frees the slot.
pub struct Permit {
    limits: Limits,
    scopes: Vec<Scope>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Scope {
    /// A user's streams that do not run commands.
    User(UserName),
    /// A user's streams that run commands.
    Commands(UserName),
    /// A user's streams that run commands on one worker.
    CommandsOnWorker(UserName, Uuid),
    Worker(Uuid),
    Controller,
}

const MAX_PER_USER: usize = 128;
const MAX_PER_WORKER: usize = 512;
const MAX_PER_CONTROLLER: usize = 2048;
/// Number of extra streams that `exec`, `shell` and `cp` may open beyond each limit, so that a busy service cannot lock users out.
const RESERVED: usize = 32;
/// Maximum number of open streams per user that run commands, as for `drigs exec` and `srun`. It is higher than the limit for other
/// streams, because `srun` opens one stream per node.
const MAX_COMMANDS_PER_USER: usize = 1024;
/// The part of [`MAX_PER_WORKER`] that one user's commands may take.
const MAX_COMMANDS_PER_USER_AND_WORKER: usize = 256;

impl Limits {
    /// Counts a new stream from `user` to `worker`.
    ///
    /// # Errors
    /// `Overloaded` if the user, the worker or this controller is at its limit.
    pub fn acquire(
        &self,
        user: Option<&UserName>,
        worker: Uuid,
        target: &StreamTarget,
    ) -> Result<Permit, ApiError> {
        let mut scopes = match user.cloned() {
            Some(user) if *target == StreamTarget::Exec => {
                vec![Scope::Commands(user.clone()), Scope::CommandsOnWorker(user, worker)]
            }
            Some(user) => vec![Scope::User(user)],
            None => Vec::new(),
        };
        scopes.extend([Scope::Worker(worker), Scope::Controller]);
        let mut counts = self.0.lock();
        for scope in &scopes {
            let (holder, limit) = match scope {
                Scope::Commands(user) => (user.as_str(), MAX_COMMANDS_PER_USER),
                Scope::CommandsOnWorker(user, _) => {
                    (user.as_str(), MAX_COMMANDS_PER_USER_AND_WORKER)
                }
                Scope::User(user) => (user.as_str(), MAX_PER_USER),
                Scope::Worker(_) => ("the job's worker", MAX_PER_WORKER),
                Scope::Controller => ("the controller", MAX_PER_CONTROLLER),
            };
            let limit = if target.is_port() { limit } else { limit + RESERVED };
            if counts.get(scope).is_some_and(|open| *open >= limit) {
                let place = if matches!(scope, Scope::CommandsOnWorker(..)) {
                    " on one worker"
                } else {
                    ""
                };
                let message = format!(
                    "{holder} has reached the limit of {limit} open connections to jobs{place}; close some and retry"
                );
                return Err(ApiError::new(ErrorKind::Overloaded, message));
            }
        }
        for scope in &scopes {
            *counts.entry(scope.clone()).or_default() += 1;
        }
        Ok(Permit { limits: self.clone(), scopes })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut counts = self.limits.0.lock();
        for scope in self.scopes.drain(..) {
            if let Entry::Occupied(open) = counts.entry(scope).and_modify(|open| *open -= 1)
                && *open.get() == 0
            {
                open.remove();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_limit_applies_until_its_permits_are_dropped() {
        let limits = Limits::default();
        let fill = |user: Option<&UserName>, worker| -> Vec<Permit> {
            std::iter::from_fn(|| {
                limits.acquire(user, Uuid::from_u128(worker), &StreamTarget::Port(80)).ok()
            })
            .collect()
        };
        let ann = UserName::from("ann");
        let mut held = vec![fill(Some(&ann), 1), fill(Some(&ann), 2)];
        held.extend((1..=5).map(|worker| fill(None, worker)));
        assert_eq!(held.iter().map(Vec::len).collect::<Vec<_>>(), [128, 0, 384, 512, 512, 512, 0]);
        assert!(limits.acquire(Some(&ann), Uuid::from_u128(1), &StreamTarget::Exec).is_ok());
        drop(held);
        assert!(limits.0.lock().is_empty());
    }

    #[test]
    fn the_commands_of_one_user_leave_room_for_other_streams_and_users() {
        let limits = Limits::default();
        let open = |user: &str, worker, target| {
            limits.acquire(Some(&UserName::from(user)), Uuid::from_u128(worker), &target).ok()
        };
        let fill = |worker| -> Vec<Permit> {
            std::iter::from_fn(|| open("ann", worker, StreamTarget::Exec)).collect()
        };
        let held: Vec<_> = (1..=5).map(fill).collect();
        assert_eq!(held.iter().map(Vec::len).collect::<Vec<_>>(), [288, 288, 288, 192, 0]);
        assert!(open("ann", 1, StreamTarget::Port(80)).is_some());
        assert!(open("bob", 1, StreamTarget::Exec).is_some());
    }
}
