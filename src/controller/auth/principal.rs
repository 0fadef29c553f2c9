//! An authenticated user or worker, and the permission checks for services that both may call.

use std::{fmt, net::IpAddr, sync::Arc};

use futures::future::BoxFuture;
use uuid::Uuid;

use crate::raft::Raft;
use crate::{
    auth::{
        access::{Access, Caller, CredentialCheck, until_invalid},
        audit::{AuditLog, AuditRecord, audit},
    },
    calls::attempts::{self, LiveAttempt},
};
use drigs_client::api::{Api, ApiError, ErrorKind};
use drigs_core::model::{AttemptId, Role, Timestamp, TokenName, UserName};

/// The authenticated sender of a request.
#[derive(Clone, derive_more::Debug)]
#[debug("Principal({self})")]
pub struct Principal {
    pub(crate) subject: Subject,
    pub(crate) from: Option<IpAddr>,
    /// Fails once the caller's token is invalid or has lost its role.
    pub(crate) check: CredentialCheck,
    /// Fails once the caller's token is invalid. A job's token stays valid when it drops to the role `viewer`.
    pub(crate) identity_check: CredentialCheck,
    pub(crate) audit: AuditLog,
    pub(crate) raft: Raft,
}

#[derive(Clone)]
pub enum Subject {
    /// A user, or a holder of the cluster secret, who may also act as any worker.
    Client(Caller),
    /// A worker with its own token.
    Worker(Uuid),
}

impl Principal {
    /// Returns the caller's identity as an API client, as opposed to a worker.
    ///
    /// # Errors
    /// `Denied` for a worker's token.
    pub fn caller(&self) -> Result<&Caller, ApiError> {
        match &self.subject {
            Subject::Client(caller) => Ok(caller),
            Subject::Worker(uuid) => Err(not_a_user_token(&TokenName::of_worker(*uuid))),
        }
    }

    /// Returns `api`, restricted to the calls that this client may make.
    pub fn restrict(&self, api: Arc<dyn Api>) -> Result<Access, ApiError> {
        let caller = self.caller()?.clone();
        // The calls that last, such as following a log, only need the role `viewer`.
        Ok(Access::new(api, caller, self.from, self.audit.clone(), self.identity_check.clone()))
    }

    /// Returns the caller as the client of a stream to the attempt `id`. A job needs no role to reach its own attempt.
    pub fn for_stream_to(mut self, id: AttemptId) -> Principal {
        if self.is_attempt(id) {
            self.check = self.identity_check.clone();
        }
        self
    }

    /// Whether the caller presented the job token of the attempt `id`.
    pub fn is_attempt(&self, id: AttemptId) -> bool {
        matches!(&self.subject, Subject::Client(Caller::Job(job)) if job.attempt == id)
    }

    pub fn user(&self) -> Option<&UserName> {
        self.caller().ok()?.user()
    }

    /// Whether the caller has the rights of the cluster secret.
    pub fn is_cluster(&self) -> bool {
        matches!(self.subject, Subject::Client(Caller::Cluster))
    }

    /// Returns the worker's UUID if the caller authenticated with a worker token.
    pub fn worker(&self) -> Option<Uuid> {
        match self.subject {
            Subject::Worker(uuid) => Some(uuid),
            Subject::Client(_) => None,
        }
    }

    /// Checks that the caller is a client with at least the role `needed`. `action` names the request in the error.
    pub fn require(&self, needed: Role, action: &str) -> Result<(), ApiError> {
        self.caller()?.require(needed, action)
    }

    /// Checks that the caller is either an admin, or the given owner with at least the `user` role.
    pub fn require_owner(&self, owner: &UserName, action: &str) -> Result<(), ApiError> {
        self.require(Role::User, action)?;
        if self.caller()?.restricted_to().is_some_and(|user| user != owner) {
            let needed = Role::Admin;
            return Err(denied(format!(
                "the role {needed} is required to {action} of other users, and the owner is {owner}, not you"
            )));
        }
        Ok(())
    }

    /// Checks that the caller presented a worker's token or the cluster secret.
    pub fn require_worker(&self) -> Result<(), ApiError> {
        if self.is_cluster() || self.worker().is_some() {
            return Ok(());
        }
        Err(denied(format!(
            "this call is for workers, and the caller ({self}) did not present a worker token"
        )))
    }

    /// Checks that the caller is the given worker or holds the cluster secret.
    pub fn require_acts_for(&self, worker: Uuid) -> Result<(), ApiError> {
        if self.is_cluster() || self.worker() == Some(worker) {
            return Ok(());
        }
        Err(denied(format!("the caller ({self}) may not act for another worker")))
    }

    /// Checks that the caller is a worker on which the attempt `id` is assigned and has not ended.
    ///
    /// # Errors
    /// `Denied` for any other caller. Otherwise as [`attempts::find`].
    pub async fn require_attempt(&self, id: AttemptId) -> Result<LiveAttempt, ApiError> {
        self.require_worker()?;
        let attempt = attempts::find(&self.raft, id).await?;
        if self.worker().is_some_and(|worker| !attempt.workers.contains(&Some(worker))) {
            return Err(denied(format!("attempt {id} is not assigned to {self}")));
        }
        Ok(attempt)
    }

    /// Checks that the caller's token has not been revoked or expired since it was authenticated.
    pub fn check(&self) -> Result<(), ApiError> {
        (self.check)()
    }

    /// Returns a future that yields an error within seconds after the caller's token is revoked or expires.
    pub fn revoked(&self) -> BoxFuture<'static, ApiError> {
        Box::pin(until_invalid(self.check.clone()))
    }

    /// Writes the caller's request and its result to the audit log.
    pub fn audit<T>(&self, action: &'static str, target: String, result: &Result<T, ApiError>) {
        audit(self, self.from, action, &target, result);
        let record = AuditRecord {
            number: 0,
            at: Timestamp(0),
            who: self.to_string(),
            user: self.user().cloned(),
            from: self.from,
            what: action,
            on: target,
            denied: None,
        };
        self.audit.keep(record, result);
    }
}

/// Returns the error for a client call that was made with a worker's token or a join token.
pub fn not_a_user_token(name: &TokenName) -> ApiError {
    denied(format!(
        "token `{name}` is a worker token and cannot call the client API; use a user token"
    ))
}

fn denied(message: String) -> ApiError {
    ApiError::new(ErrorKind::Denied, message)
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.subject {
            Subject::Client(caller) => write!(f, "{caller}"),
            Subject::Worker(uuid) => write!(f, "worker {uuid}"),
        }
    }
}
