//! Access control. [`Admit`] authenticates a caller, and [`Access`] limits the caller to what its role allows.

use std::{fmt, net::IpAddr, sync::Arc, time::Duration};

use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use tokio::time::sleep;
use uuid::Uuid;

use crate::model::{
    Explanation, JobId, Queue, Role, RuleChange, Rules, Timestamp, TokenChange, TokenName,
    UserName, submit_context,
};
use crate::rpc::api::{
    ActRequest, Acted, Answer, Api, ApiError, BackupStream, ClusterView, Consistency, ErrorKind,
    EventFilter, EventPage, GpuView, JobDetail, JobFilter, JobPage, LogRequest, LogStream,
    MemberAction, QueueView, StatusView, SubmitRequest, Submitted, TargetRef, TaskFilter, TaskPage,
    TokenView, UsageFilter, UsageReport, WaitAnswer, WorkerAction, WorkerView,
};
use crate::rpc::audit::{self, AuditLog, AuditRecord, audit};
use crate::rpc::peer::Peer;

/// Authenticates the caller of each client request.
pub trait Admit: Send + Sync + 'static {
    /// Returns the API as seen by the holder of `credential`; calls that the holder's role forbids fail with `Denied`. Rejecting
    /// an invalid credential may take a moment.
    fn admit(&self, credential: Option<&str>, from: Option<IpAddr>) -> Answer<Arc<dyn Api>>;

    /// Like [`Admit::admit`], with everything that the listener knows about the caller. Listeners call this method.
    fn admit_peer(&self, credential: Option<&str>, peer: Peer) -> Answer<Arc<dyn Api>> {
        self.admit(credential, peer.address)
    }
}

/// Authenticates each worker connection.
pub trait AdmitWorker: Send + Sync + 'static {
    /// Returns the worker that the holder of `credential` may act for.
    fn admit_worker(
        &self,
        credential: Option<&str>,
        from: Option<IpAddr>,
    ) -> Answer<WorkerPrincipal>;

    /// Like [`AdmitWorker::admit_worker`], with everything that the listener knows about the caller. Listeners call this method.
    fn admit_worker_peer(&self, credential: Option<&str>, peer: Peer) -> Answer<WorkerPrincipal> {
        self.admit_worker(credential, peer.address)
    }
}

/// The worker that an authenticated connection may act for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WorkerPrincipal {
    /// Any worker: the caller holds the cluster secret.
    Any,
    Worker(Uuid),
    /// No worker yet. The caller may exchange this join token for a worker token.
    Joining(TokenName),
}

/// An authenticated client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Caller {
    /// Full access: a holder of the cluster secret or, without a secret, root and the controller's own user.
    Cluster,
    Person {
        token: TokenName,
        user: UserName,
        role: Role,
    },
    /// A user of the controller's machine who presented no token.
    LocalUser {
        uid: u32,
        user: UserName,
        role: Role,
    },
}

/// Checks that a caller's credential is still valid. A token can be revoked or expire while a stream is open.
pub type CredentialCheck = Arc<dyn Fn() -> Result<(), ApiError> + Send + Sync>;

/// Interval between credential checks on an open stream.
const SHOWN_EVERY: Duration = Duration::from_secs(2);

/// An [`Api`] restricted to one caller. Writes every change to the audit log with the caller, address, action and target.
#[derive(Clone)]
pub struct Access {
    api: Arc<dyn Api>,
    caller: Caller,
    from: Option<IpAddr>,
    book: AuditLog,
    pass: CredentialCheck,
}

impl WorkerPrincipal {
    /// Whether the connection may act for `worker`.
    pub fn can_act_for(&self, worker: Uuid) -> bool {
        match self {
            WorkerPrincipal::Any => true,
            WorkerPrincipal::Worker(own) => *own == worker,
            WorkerPrincipal::Joining(_) => false,
        }
    }
}

impl Access {
    pub fn new(
        api: Arc<dyn Api>,
        caller: Caller,
        from: Option<IpAddr>,
        book: AuditLog,
        pass: CredentialCheck,
    ) -> Self {
        Access { api, caller, from, book, pass }
    }

    /// For what only some may do.
    fn change<T: Send + 'static>(
        &self,
        needed: Role,
        what: &'static str,
        on: impl fmt::Display,
        ask: impl FnOnce(&dyn Api) -> Answer<T>,
    ) -> Answer<T> {
        let asked = self.caller.need(needed, what).map(|()| ask(&*self.api));
        let (this, on) = (self.clone(), on.to_string());
        Box::pin(async move {
            let answer = match asked {
                Ok(answer) => answer.await,
                Err(denied) => Err(denied),
            };
            this.note(what, &on, &answer);
            answer
        })
    }

    fn note<T>(&self, what: &'static str, on: &str, answer: &Result<T, ApiError>) {
        audit(&self.caller, self.from, what, on, answer);
        let user = match &self.caller {
            Caller::Cluster => None,
            Caller::Person { user, .. } | Caller::LocalUser { user, .. } => Some(user.clone()),
        };
        let asked = AuditRecord {
            number: 0,
            at: Timestamp(0),
            who: self.caller.to_string(),
            user,
            from: self.from,
            what,
            on: on.to_owned(),
            denied: None,
        };
        self.book.keep(asked, answer);
    }

    /// In whose name something is done: people with a token are who it says.
    fn name(&self, said: UserName) -> UserName {
        match &self.caller {
            Caller::Cluster => said,
            Caller::Person { user, .. } | Caller::LocalUser { user, .. } => user.clone(),
        }
    }

    /// Whose job it becomes.
    fn owner(&self, request: &SubmitRequest) -> Result<UserName, ApiError> {
        // An admin may be a service that submits for others.
        let Some(user) = self.caller.restricted_to() else {
            return Ok(request.user.clone());
        };
        if request.user_is_meant && request.user != *user {
            let (meant, needed) = (&request.user, Role::Admin);
            let identity = match &self.caller {
                Caller::Person { token, .. } => format!("token `{token}` belongs to {user}"),
                Caller::LocalUser { .. } | Caller::Cluster => {
                    format!("you are the local user {user}")
                }
            };
            let message =
                format!("{identity}: the role {needed} is required to submit jobs for {meant}");
            return Err(ApiError::new(ErrorKind::Denied, message));
        }
        Ok(user.clone())
    }

    /// Whether the caller may act on this job.
    async fn check_owner(&self, id: JobId, what: &str) -> Result<(), ApiError> {
        let Some(user) = self.caller.restricted_to() else { return Ok(()) };
        let owner = self.api.job(id, Consistency::Linearizable).await?.job.user;
        if owner == *user {
            return Ok(());
        }
        let needed = Role::Admin;
        let message = format!(
            "job {id} belongs to {owner}: the role {needed} is required to {what} of other users"
        );
        Err(ApiError::new(ErrorKind::Denied, message))
    }
}

/// The same stream. Once `pass` is not good any more, it ends with the reason.
fn while_valid<T: Send + 'static>(
    items: BoxStream<'static, Result<T, ApiError>>,
    pass: CredentialCheck,
) -> BoxStream<'static, Result<T, ApiError>> {
    let shown = Box::pin(sleep(SHOWN_EVERY));
    stream::unfold(Some((items, pass, shown)), |listening| async {
        let (mut items, pass, mut shown) = listening?;
        loop {
            tokio::select! {
                item = items.next() => return Some((item?, Some((items, pass, shown)))),
                () = &mut shown => match pass() {
                    Ok(()) => shown.set(sleep(SHOWN_EVERY)),
                    Err(denied) => return Some((Err(denied), None)),
                },
            }
        }
    })
    .boxed()
}

impl Caller {
    /// The only user for whom this caller may act. `None` for an admin.
    fn restricted_to(&self) -> Option<&UserName> {
        match self {
            Caller::Cluster => None,
            Caller::Person { user, role, .. } | Caller::LocalUser { user, role, .. } => {
                (*role < Role::Admin).then_some(user)
            }
        }
    }

    fn need(&self, needed: Role, what: &str) -> Result<(), ApiError> {
        match self {
            Caller::Person { token, role, .. } if *role < needed => Err(ApiError::new(
                ErrorKind::Denied,
                format!(
                    "the role {needed} is required to {what}, and token `{token}` has the role {role}"
                ),
            )),
            Caller::LocalUser { user, role, .. } if *role < needed => Err(ApiError::new(
                ErrorKind::Denied,
                format!(
                    "the role {needed} is required to {what}, and the local user {user} has the role {role}. Ask the server's owner for a token (`drigs token create --user {user} --role {needed}`) and set DRIGS_TOKEN"
                ),
            )),
            Caller::Person { .. } | Caller::LocalUser { .. } | Caller::Cluster => Ok(()),
        }
    }
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Caller::Cluster => f.write_str("cluster"),
            Caller::Person { token, user, .. } => write!(f, "{user} ({token})"),
            Caller::LocalUser { uid, user, .. } => write!(f, "{user} (uid {uid})"),
        }
    }
}

impl fmt::Debug for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Access").field("caller", &self.caller).finish_non_exhaustive()
    }
}

impl Api for Access {
    fn members(&self) -> Vec<String> {
        self.api.members()
    }

    fn allows(&self, needed: Role, what: &str) -> Result<(), ApiError> {
        (self.pass)()?;
        self.caller.need(needed, what)
    }

    fn submit(&self, request: SubmitRequest) -> Answer<Submitted> {
        let what = audit::SUBMIT;
        let user = match self.caller.need(Role::User, what).and_then(|()| self.owner(&request)) {
            Ok(user) => user,
            Err(denied) => {
                let denied = Err(denied);
                self.note(what, &request.spec.name, &denied);
                return Box::pin(std::future::ready(denied));
            }
        };
        let (this, dry_run) = (self.clone(), request.dry_run);
        let asked = self.api.submit(SubmitRequest { user, ..request });
        Box::pin(async move {
            let answer = asked.await;
            if !dry_run {
                let job = answer.as_ref().ok().and_then(|submitted| submitted.job_id);
                this.note(what, &job.map(|id| id.to_string()).unwrap_or_default(), &answer);
            }
            answer
        })
    }

    fn jobs(&self, filter: JobFilter, consistency: Consistency) -> Answer<JobPage> {
        self.api.jobs(filter, consistency)
    }

    /// The only reply that contains a job spec, apart from backups, which are for admins.
    fn job(&self, id: JobId, consistency: Consistency) -> Answer<JobDetail> {
        let (reply, user) = (self.api.job(id, consistency), self.caller.restricted_to().cloned());
        Box::pin(async move {
            let mut detail = reply.await?;
            if user.is_some_and(|user| user != detail.job.user) {
                submit_context::redact(&mut detail.spec);
            }
            Ok(detail)
        })
    }

    fn tasks(&self, filter: TaskFilter, consistency: Consistency) -> Answer<TaskPage> {
        self.api.tasks(filter, consistency)
    }

    fn explain(&self, target: TargetRef, consistency: Consistency) -> Answer<Explanation> {
        self.api.explain(target, consistency)
    }

    fn act_once(&self, request: ActRequest) -> Answer<Acted> {
        let what = request.action.description();
        let (this, target) = (self.clone(), request.target);
        let request = ActRequest { by: self.name(request.by), ..request };
        self.change(Role::User, what, target, |_| {
            Box::pin(async move {
                this.check_owner(target.job(), what).await?;
                this.api.act_once(request).await
            })
        })
    }

    fn wait(&self, jobs: Vec<JobId>, timeout: Duration) -> Answer<WaitAnswer> {
        self.api.wait(jobs, timeout)
    }

    fn logs(&self, request: LogRequest) -> Answer<LogStream> {
        let (opening, pass) = (self.api.logs(request), self.pass.clone());
        Box::pin(async move { Ok(while_valid(opening.await?, pass)) })
    }

    fn workers(&self, consistency: Consistency) -> Answer<Vec<WorkerView>> {
        self.api.workers(consistency)
    }

    fn act_on_worker(&self, worker: String, action: WorkerAction) -> Answer<()> {
        let what = match action {
            WorkerAction::Drain { .. } => "drain workers",
            WorkerAction::Resume => "resume workers",
            WorkerAction::Forget => "forget workers",
        };
        self.change(Role::Admin, what, worker.clone(), |api| api.act_on_worker(worker, action))
    }

    fn gpus(&self, consistency: Consistency) -> Answer<Vec<GpuView>> {
        self.api.gpus(consistency)
    }

    fn queues(&self, consistency: Consistency) -> Answer<Vec<QueueView>> {
        self.api.queues(consistency)
    }

    fn put_queue(&self, name: String, queue: Queue) -> Answer<()> {
        self.change(Role::Admin, "change queues", name.clone(), |api| api.put_queue(name, queue))
    }

    fn rules(&self, consistency: Consistency) -> Answer<Rules> {
        self.api.rules(consistency)
    }

    fn change_rules(&self, change: RuleChange) -> Answer<()> {
        let (what, on) = match &change {
            RuleChange::Policy(policy) => ("change the policy", policy.to_string()),
            RuleChange::User { name, .. } => ("change quotas", name.to_string()),
            RuleChange::Book { name, .. } | RuleChange::Unbook { name } => {
                ("change reservations", name.clone())
            }
        };
        self.change(Role::Admin, what, on, |api| api.change_rules(change))
    }

    fn tokens(&self, consistency: Consistency) -> Answer<Vec<TokenView>> {
        match self.caller.need(Role::Admin, "list tokens") {
            Ok(()) => self.api.tokens(consistency),
            Err(denied) => Box::pin(std::future::ready(Err(denied))),
        }
    }

    fn change_tokens(&self, change: TokenChange) -> Answer<()> {
        let (what, on) = match &change {
            TokenChange::Create { name, .. } => ("create tokens", name.clone()),
            TokenChange::Revoke { name } => ("revoke tokens", name.clone()),
            TokenChange::Enrol { worker, .. } => ("let workers in", TokenName::of_worker(*worker)),
        };
        self.change(Role::Admin, what, on, |api| api.change_tokens(change))
    }

    fn usage(&self, filter: UsageFilter, consistency: Consistency) -> Answer<UsageReport> {
        self.api.usage(filter, consistency)
    }

    /// Who may not list tokens is not told of them here either, nor of what others were denied.
    fn events(&self, filter: EventFilter, consistency: Consistency) -> Answer<EventPage> {
        let asked = self.api.events(filter, consistency);
        if self.caller.need(Role::Admin, "hear of tokens").is_ok() {
            return asked;
        }
        Box::pin(async move {
            let mut page = asked.await?;
            page.events.retain(|event| !matches!(&*event.event, "ASKED" | "DENIED" | "TOKEN"));
            Ok(page)
        })
    }

    fn status(&self, consistency: Consistency) -> Answer<StatusView> {
        self.api.status(consistency)
    }

    fn cluster(&self) -> Answer<ClusterView> {
        self.api.cluster()
    }

    fn act_on_members(&self, action: MemberAction) -> Answer<()> {
        let on = match &action {
            MemberAction::Add { id, address } => format!("add {id} at {address}"),
            MemberAction::Promote { id } => format!("promote {id}"),
            MemberAction::Move { id, address } => format!("move {id} to {address}"),
            MemberAction::Remove { id } => format!("remove {id}"),
            MemberAction::Replace { old, new } => format!("replace {old} by {new}"),
            MemberAction::TransferLeader { .. } => String::from("transfer the leadership"),
        };
        self.change(Role::Admin, "change the controllers", on, |api| api.act_on_members(action))
    }

    /// It holds all that the cluster knows, so nobody takes it away unseen.
    fn backup(&self) -> Answer<BackupStream> {
        let opening = self.change(Role::Admin, "make backups", "", |api| api.backup());
        let pass = self.pass.clone();
        Box::pin(async move { Ok(while_valid(opening.await?, pass)) })
    }
}

deprecated_aliases! { CredentialCheck as Pass, WorkerPrincipal as Voice }
