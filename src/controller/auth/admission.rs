//! Identifies a caller by the cluster secret, by a token, by a job's token, or by its uid.

use std::{fmt, net::IpAddr, sync::Arc, time::Duration};

use tokio::time::Instant;

use crate::raft::{Clock, Raft};
use crate::{
    auth::{
        audit::AuditLog,
        authentication::Authentication,
        principal::Caller,
        principal::{Principal, RoleCheck, Subject, not_a_user_token},
        rate_limiter::{Network, RateLimiter, network},
    },
    secrets::job_tokens::{JobIdentity, JobTokens},
};
use drigs_client::api::{Answer, Api, ApiError, ErrorKind};
use drigs_client::rpc::{
    account::{account_name, is_root_or_self},
    admit::{Admit, AdmitWorker, Credentials, WorkerPrincipal},
    auth,
    peer::Peer,
    server::{Audience, Gate},
};
use drigs_core::model::{AttemptId, Grant, Role, TokenHash, TokenName, UserName};

/// Authenticates and rate-limits callers on all ports of a controller.
#[derive(Clone, derive_more::Debug)]
#[debug("Admission {{ .. }}")]
pub struct Admission {
    raft: Raft,
    clock: Clock,
    auth: Authentication,
    job_tokens: JobTokens,
    audit: AuditLog,
    failures: RateLimiter<Network>,
    calls: RateLimiter<TokenName>,
    calls_by_uid: RateLimiter<u32>,
    calls_by_attempt: RateLimiter<AttemptId>,
}

/// Authenticates API requests that another controller forwards to this one. The forwarding controller has already authorized them.
pub struct PeerAdmission {
    pub admission: Admission,
    pub local: Arc<dyn Api>,
}

/// Who an authenticated caller is: the cluster itself (full access), the holder of a token, a running job, or a local user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Identity {
    Cluster,
    Token(TokenName, Grant),
    Job(JobIdentity),
    LocalUser { uid: u32, role: Role },
}

/// Number of invalid tokens per second that one address may send before it is rate-limited.
const FAILURES_PER_SECOND: u32 = 4;
/// How long to wait for an unknown token, which may be so new that Raft has not replicated it to this controller yet.
const REPLICATION_TIMEOUT: Duration = Duration::from_millis(250);
/// How long to try, after that, to confirm that this controller is not behind the leader.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for looking up the account name of a uid, which may query a directory service.
const ACCOUNT_LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

impl Admission {
    /// Creates the authenticator. It limits each token and each local uid to `calls` requests per second; 0 disables the limit.
    pub(crate) fn new(
        raft: Raft,
        clock: Clock,
        auth: Authentication,
        job_tokens: JobTokens,
        audit: AuditLog,
        calls: u32,
    ) -> Self {
        let calls_by_uid = RateLimiter::per_second(calls);
        let calls_by_attempt = RateLimiter::per_second(calls);
        let (failures, calls) =
            (RateLimiter::per_second(FAILURES_PER_SECOND), RateLimiter::per_second(calls));
        Admission {
            raft,
            clock,
            auth,
            job_tokens,
            audit,
            failures,
            calls,
            calls_by_uid,
            calls_by_attempt,
        }
    }

    /// Authenticates a user or a worker, and counts the call against its rate limit.
    ///
    /// # Errors
    /// As [`Self::identify`]. A join token is denied.
    pub(crate) async fn authenticate(&self, caller: &Credentials) -> Result<Principal, ApiError> {
        self.principal(self.identify(caller.token.as_deref(), caller.peer).await?, caller).await
    }

    /// Authenticates a user or a worker without counting the call against its rate limit. Invalid tokens are still rate-limited.
    pub(crate) async fn authenticate_unmetered(
        &self,
        caller: &Credentials,
    ) -> Result<Principal, ApiError> {
        let identity = self.identify_unmetered(caller.token.as_deref(), caller.peer).await?;
        self.principal(identity, caller).await
    }

    /// Names the credential of a caller who was authenticated as [`Identity::Cluster`].
    pub(crate) fn describe_full_access(&self, caller: &Credentials) -> String {
        match (&self.auth, caller.peer.uid.filter(|uid| is_root_or_self(*uid))) {
            (Authentication::Secret(_), _) => String::from("cluster secret"),
            (Authentication::Disabled, _) => String::from("none (--insecure)"),
            (Authentication::LocalUsers { .. }, Some(uid)) => format!("uid {uid}"),
            (Authentication::LocalUsers { .. }, None) => String::from("generated token"),
        }
    }

    /// Returns the check that precedes reading a gRPC request. The call's handler counts it against the rate limit.
    pub(crate) fn gate(self) -> Gate {
        Gate(Arc::new(move |audience, caller| {
            let this = self.clone();
            Box::pin(async move {
                let identity =
                    this.identify_unmetered(caller.token.as_deref(), caller.peer).await?;
                match audience {
                    Audience::Admins => {
                        let principal = this.principal(identity, &caller).await?;
                        principal.require(Role::Admin, "manage machines")
                    }
                    Audience::Workers => worker_principal(identity).map(drop),
                    Audience::Controllers if identity != Identity::Cluster => {
                        Err(auth::invalid_token())
                    }
                    Audience::Controllers | Audience::Authenticated => Ok(()),
                }
            })
        }))
    }

    async fn principal(
        &self,
        identity: Identity,
        caller: &Credentials,
    ) -> Result<Principal, ApiError> {
        let role: RoleCheck = match &identity {
            Identity::Token(..) => {
                let (this, token) = (self.clone(), caller.token.clone());
                Arc::new(move || this.revalidate(token.as_deref()).map(|()| Role::Admin))
            }
            Identity::Job(job) => {
                let (this, job) = (self.clone(), job.clone());
                Arc::new(move || this.job_tokens.present_role(&job, this.clock.now()))
            }
            Identity::Cluster | Identity::LocalUser { .. } => Arc::new(|| Ok(Role::Admin)),
        };
        let subject = match identity {
            Identity::Cluster => Subject::Client(Caller::Cluster),
            Identity::LocalUser { uid, role } => {
                Subject::Client(Caller::LocalUser { uid, user: user_name(uid).await?, role })
            }
            Identity::Token(token, Grant::Person { user, role }) => {
                Subject::Client(Caller::Person { token, user, role })
            }
            Identity::Job(job) => Subject::Client(Caller::Job(job)),
            Identity::Token(_, Grant::Worker { uuid, .. }) => Subject::Worker(uuid),
            Identity::Token(name, Grant::Join { .. }) => return Err(not_a_user_token(&name)),
        };
        let (audit, raft) = (self.audit.clone(), self.raft.clone());
        Principal { subject, from: caller.peer.address, role, audit, raft }.present()
    }

    /// Identifies a caller by its token or uid, and counts the call against its rate limit.
    ///
    /// # Errors
    /// `Denied` if the token is missing, invalid or expired. `Overloaded` if the caller is rate-limited. `Unavailable` if this
    /// controller cannot tell yet.
    pub async fn identify(
        &self,
        credential: Option<&str>,
        peer: Peer,
    ) -> Result<Identity, ApiError> {
        let identity = self.identify_unmetered(credential, peer).await?;
        match &identity {
            Identity::Cluster => {}
            Identity::Token(name, _) => count_call(&self.calls, name, "token")?,
            Identity::Job(job) => count_call(&self.calls_by_attempt, &job.attempt, "attempt")?,
            Identity::LocalUser { uid, .. } => count_call(&self.calls_by_uid, uid, "uid")?,
        }
        Ok(identity)
    }

    async fn identify_unmetered(
        &self,
        credential: Option<&str>,
        peer: Peer,
    ) -> Result<Identity, ApiError> {
        // A job whose token is no longer valid must not get the rights of its uid instead.
        if let Some(token) = credential.filter(|token| JobTokens::resembles(token)) {
            return match self.job_tokens.verify(token, self.clock.now()).await? {
                Some(job) => Ok(Identity::Job(job)),
                None => self.require_token(credential, network(peer.address)).await,
            };
        }
        Ok(match self.identify_without_token(peer) {
            // A valid token overrides the uid. An invalid token, such as one for another cluster, is ignored.
            Some(fallback) => match credential {
                Some(token) if self.auth.grants_full_access(token) => Identity::Cluster,
                Some(token) => self.look_up(token).and_then(Result::ok).unwrap_or(fallback),
                None => fallback,
            },
            None => self.require_token(credential, network(peer.address)).await?,
        })
    }

    /// Identifies a caller who sent no token, by its local uid. If authentication is disabled, the caller gets full access.
    /// Returns `None` if a token is required.
    fn identify_without_token(&self, peer: Peer) -> Option<Identity> {
        if peer.cross_origin {
            return None;
        }
        match self.auth {
            Authentication::Secret(_) => None,
            Authentication::Disabled => Some(Identity::Cluster),
            Authentication::LocalUsers { role, .. } => peer.uid.map(|uid| {
                if is_root_or_self(uid) {
                    Identity::Cluster
                } else {
                    Identity::LocalUser { uid, role }
                }
            }),
        }
    }

    async fn require_token(
        &self,
        credential: Option<&str>,
        from: Network,
    ) -> Result<Identity, ApiError> {
        if self.failures.is_limited(&from, Instant::now()) {
            let message = "too many invalid tokens from your address; retry later";
            return Err(ApiError::new(ErrorKind::Overloaded, message));
        }
        let identity = self.verify_token(credential.ok_or_else(auth::missing_token)?).await;
        identity.inspect_err(|_| self.failures.charge(from, Instant::now()))
    }

    async fn verify_token(&self, credential: &str) -> Result<Identity, ApiError> {
        if self.auth.grants_full_access(credential) {
            return Ok(Identity::Cluster);
        }
        if TokenName::of(credential).is_none() {
            return Err(auth::invalid_token());
        }
        let replicated = self.wait_for_token(credential);
        if let Ok(found) = tokio::time::timeout(REPLICATION_TIMEOUT, replicated).await {
            return found;
        }
        let is_current = Box::pin(self.raft.catch_up(CATCH_UP_TIMEOUT)).await;
        match self.look_up(credential) {
            Some(found) => found,
            None if is_current => Err(auth::invalid_token()),
            None => Err(ApiError::new(
                ErrorKind::Unavailable,
                "this controller does not know the token, and is behind the leader or has none: retry, or use another controller",
            )),
        }
    }

    async fn wait_for_token(&self, credential: &str) -> Result<Identity, ApiError> {
        let mut applied = self.raft.applied();
        loop {
            if let Some(found) = self.look_up(credential) {
                return found;
            }
            if applied.changed().await.is_err() {
                // This controller is shutting down.
                std::future::pending().await
            }
        }
    }

    /// Checks that a previously accepted token has not been revoked or expired.
    fn revalidate(&self, credential: Option<&str>) -> Result<(), ApiError> {
        let found = credential.and_then(|credential| self.look_up(credential));
        found.map_or_else(
            || {
                let name = credential.and_then(TokenName::of);
                let name = name.map(|name| format!(" `{name}`")).unwrap_or_default();
                let message = format!("the token{name} was revoked: ask an admin for another");
                Err(ApiError::new(ErrorKind::Denied, message))
            },
            |identity| identity.map(drop),
        )
    }

    /// Returns the identity that a token proves, an error if the token has expired, or `None` if this controller does not know
    /// it.
    fn look_up(&self, credential: &str) -> Option<Result<Identity, ApiError>> {
        let name = TokenName::of(credential)?;
        let token = self.raft.read(|state| state.tokens.get(&name).cloned())?;
        if token.hash != TokenHash::of(credential) {
            return None;
        }
        if token.is_expired(self.clock.now()) {
            let message = format!("the token `{name}` has expired: ask an admin for another");
            return Some(Err(ApiError::new(ErrorKind::Denied, message)));
        }
        Some(Ok(Identity::Token(name, token.grant)))
    }
}

/// Counts one call against a caller's rate limit, and fails if the limit is exceeded. `kind` is the word for the caller in the
/// error message, such as "token".
fn count_call<K: Ord + Clone + fmt::Display>(
    limit: &RateLimiter<K>,
    caller: &K,
    kind: &str,
) -> Result<(), ApiError> {
    if limit.is_limited(caller, Instant::now()) {
        let message = format!("rate limit exceeded for {kind} `{caller}`; retry later");
        return Err(ApiError::new(ErrorKind::Overloaded, message));
    }
    limit.charge(caller.clone(), Instant::now());
    Ok(())
}

async fn user_name(uid: u32) -> Result<UserName, ApiError> {
    let lookup = drigs_client::spawn_blocking(move || account_name(uid));
    let Ok(Ok(name)) = tokio::time::timeout(ACCOUNT_LOOKUP_TIMEOUT, lookup).await else {
        let message =
            format!("looking up the account of uid {uid} timed out: check `getent passwd {uid}`");
        return Err(ApiError::new(ErrorKind::Unavailable, message));
    };
    Ok(UserName::new(name))
}

impl AdmitWorker for Admission {
    fn admit_worker(
        &self,
        credential: Option<&str>,
        from: Option<IpAddr>,
    ) -> Answer<WorkerPrincipal> {
        self.admit_worker_peer(credential, from.into())
    }

    fn admit_worker_peer(&self, credential: Option<&str>, peer: Peer) -> Answer<WorkerPrincipal> {
        let (this, credential) = (self.clone(), credential.map(str::to_owned));
        Box::pin(async move { worker_principal(this.identify(credential.as_deref(), peer).await?) })
    }
}

fn worker_principal(identity: Identity) -> Result<WorkerPrincipal, ApiError> {
    match identity {
        Identity::Cluster => Ok(WorkerPrincipal::Any),
        Identity::LocalUser { uid, .. } => {
            let message = format!(
                "a worker that runs as uid {uid} needs a join token: ask the controller's owner for one (`drigs token create --role worker`)"
            );
            Err(ApiError::new(ErrorKind::Denied, message))
        }
        Identity::Job(_) => {
            let message = "the token belongs to a job; workers need a join token from `drigs token create --role worker`";
            Err(ApiError::new(ErrorKind::Denied, message))
        }
        Identity::Token(_, Grant::Worker { uuid, .. }) => Ok(WorkerPrincipal::Worker(uuid)),
        Identity::Token(name, Grant::Join { .. }) => Ok(WorkerPrincipal::Joining(name)),
        Identity::Token(name, Grant::Person { .. }) => {
            let message = format!(
                "token `{name}` is a user token; workers need a join token from `drigs token create --role worker`"
            );
            Err(ApiError::new(ErrorKind::Denied, message))
        }
    }
}

impl Admit for PeerAdmission {
    fn admit(&self, credential: Option<&str>, from: Option<IpAddr>) -> Answer<Arc<dyn Api>> {
        self.admit_peer(credential, from.into())
    }

    fn admit_peer(&self, credential: Option<&str>, peer: Peer) -> Answer<Arc<dyn Api>> {
        let (admission, local) = (self.admission.clone(), self.local.clone());
        let credential = credential.map(str::to_owned);
        Box::pin(async move {
            match admission.identify(credential.as_deref(), peer).await? {
                Identity::Cluster => Ok(local),
                Identity::Token(..) | Identity::Job(_) => Err(auth::invalid_token()),
                Identity::LocalUser { .. } => Err(auth::missing_token()),
            }
        })
    }
}
