//! An authenticated user or worker, and the permission checks for services that both may call.

use std::{fmt, net::IpAddr, sync::Arc, task::Poll, time::Duration};

use futures::future::{BoxFuture, poll_fn};
use tokio::time::{MissedTickBehavior, interval};
use uuid::Uuid;

use crate::raft::Raft;
use crate::{
    auth::audit::{AuditLog, AuditRecord, audit},
    calls::attempts::{self, LiveAttempt},
    secrets::job_tokens::JobIdentity,
};
use drigs_client::api::{ApiError, ErrorKind};
use drigs_core::model::{AttemptId, Role, Timestamp, TokenName, UserName};

/// An authenticated client.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
pub enum Caller {
    /// A caller with full access: a holder of the cluster secret or, if the cluster has no secret, root or the controller's own
    /// user.
    #[display("cluster")]
    Cluster,
    /// The holder of a user token.
    #[display("{user} ({token})")]
    Person { token: TokenName, user: UserName, role: Role },
    /// A user of the controller's machine who presented no token.
    #[display("{user} (uid {uid})")]
    LocalUser { uid: u32, user: UserName, role: Role },
    /// A running job that authenticated with the access token issued to it. It acts as the job's owner, but never has admin rights.
    #[display("{} (attempt {})", _0.user, _0.attempt)]
    Job(JobIdentity),
}

/// Returns the highest role that a credential can still have, or an error once it was revoked or has expired.
pub(crate) type RoleCheck = Arc<dyn Fn() -> Result<Role, ApiError> + Send + Sync>;

/// Interval between checks of a client's rights on an open stream.
pub(crate) const RECHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The same for a worker. Every worker keeps a stream open, and it has no role that could change.
const WORKER_RECHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The authenticated sender of a request, with the role that it had then. Whatever outlasts a request uses [`Self::present`].
#[derive(Clone, derive_more::Debug)]
#[debug("Principal({self})")]
pub struct Principal {
    pub(crate) subject: Subject,
    pub(crate) from: Option<IpAddr>,
    pub(crate) role: RoleCheck,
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

    /// Returns the caller with the role that is left to it: the lower of its credential's and its user's.
    ///
    /// # Errors
    /// `Denied` if the credential was revoked or has expired.
    pub fn present(&self) -> Result<Principal, ApiError> {
        let (mut present, highest) = (self.clone(), (self.role)()?);
        if let Subject::Client(
            Caller::Person { user, role, .. }
            | Caller::LocalUser { user, role, .. }
            | Caller::Job(JobIdentity { user, role, .. }),
        ) = &mut present.subject
        {
            *role = self.raft.read(|state| state.rules().present_role(user, highest.min(*role)));
        }
        Ok(present)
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

    /// Returns a future that yields an error when the caller's credential is revoked or expires.
    pub fn revoked(&self) -> BoxFuture<'static, ApiError> {
        self.until_denied(|_| Ok(()))
    }

    /// Like [`Self::revoked`], and also when `check` fails for the [present](Self::present) caller. The future checks at every poll,
    /// so a stream that polls it before each item yields none after that.
    pub fn until_denied(
        &self,
        check: impl Fn(&Principal) -> Result<(), ApiError> + Send + 'static,
    ) -> BoxFuture<'static, ApiError> {
        let is_worker = self.worker().is_some() || self.is_cluster();
        let mut ticks =
            interval(if is_worker { WORKER_RECHECK_INTERVAL } else { RECHECK_INTERVAL });
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let this = self.clone();
        Box::pin(poll_fn(move |context| {
            while ticks.poll_tick(context).is_ready() {}
            this.present().and_then(|it| check(&it)).err().map_or(Poll::Pending, Poll::Ready)
        }))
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
