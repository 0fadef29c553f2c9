//! Authorization and audit. Every client call, over gRPC or HTTP, passes through [`Access`].

use std::sync::Arc;

use crate::{
    auth::{
        audit::{AuditRecord, audit},
        principal::{Caller, Principal},
        privacy,
    },
    secrets::job_tokens::JobIdentity,
};
use drigs_client::api::{
    Answer, Api, ApiError, Call, CallInfo, CallKind, Consistency, ErrorKind, Handler, Reply,
    SubmitRequest, Submitted,
};
use drigs_core::model::{
    BlobKind, Readers, Role, Sort as _, Timestamp, UserName, submit_context, text::shorten,
};

/// An [`Api`] restricted to one caller. Writes every change to the audit log with the caller, address, action and target.
#[derive(Clone, derive_more::Debug)]
#[debug("Access {{ caller: {caller:?}, .. }}")]
pub struct Access {
    api: Arc<dyn Api>,
    principal: Principal,
    /// The principal's caller, as of the last [`refresh`](Self::refresh).
    caller: Caller,
}

impl Handler for Access {
    fn handle(&self, call: Call) -> Answer<Reply> {
        Box::pin(self.clone().serve(call))
    }

    fn member_addresses(&self) -> Vec<String> {
        self.api.members()
    }

    fn check_role(&self, needed: Role, action: &str) -> Result<(), ApiError> {
        self.principal.present()?.require(needed, action)
    }

    fn check_and_audit(
        &self,
        needed: Role,
        action: &'static str,
        target: &str,
    ) -> Result<(), ApiError> {
        let denied = |error: &ApiError| self.record(action, target.to_owned(), &Err(error.clone()));
        self.check_role(needed, action).inspect_err(denied)
    }
}

impl Access {
    /// # Errors
    /// `Denied` if `principal` is a worker.
    pub(crate) fn new(api: Arc<dyn Api>, principal: Principal) -> Result<Self, ApiError> {
        Ok(Access { api, caller: principal.caller()?.clone(), principal })
    }

    fn refresh(&mut self) -> Result<(), ApiError> {
        self.caller = self.principal.present()?.caller()?.clone();
        Ok(())
    }

    async fn serve(mut self, mut call: Call) -> Result<Reply, ApiError> {
        self.refresh()?;
        let log_of =
            if let Call::ReadLog { request } = &call { Some(request.task.job) } else { None };
        let mut info = call.info();
        let result = match self.authorize_call(&mut call, &info).await {
            Ok(()) => {
                // An authorized submission is audited by its job id, and a dry run is not audited.
                if let Call::Submit { request } = &call {
                    info.audit_target = (!request.dry_run).then(String::new);
                }
                if let Call::SetSecret { .. }
                | Call::DeleteSecret { .. }
                | Call::CreateDataset { .. }
                | Call::DeleteDataset { .. } = &call
                {
                    // Authorization may have changed the owner.
                    info = call.info();
                }
                self.dispatch_as_caller(call).await
            }
            Err(error) => Err(error),
        };
        if let Ok(Reply::SubmitBatch(outcomes)) = &result {
            let is_dry_run =
                |it: &&Result<Submitted, ApiError>| matches!(it, Ok(it) if it.job_id.is_none());
            for outcome in outcomes.iter().filter(|it| !is_dry_run(it)) {
                self.record(info.action, String::new(), &outcome.clone().map(Reply::Submit));
            }
        } else if let Some(target) = info.audit_target
            && !result.as_ref().is_err_and(ApiError::is_superseded)
        {
            self.record(info.action, target, &result);
        }
        let mut reply = result?;
        self.redact(&mut reply);
        if let Reply::ListServices(list) = &mut reply {
            // A client that looks for a service by its name takes the first.
            list.services
                .order_by_key(|it| (it.name.clone(), Some(&it.user) != self.caller.user()));
        }
        let audience = match log_of.filter(|_| !self.principal.is_cluster()) {
            Some(job) => Some(privacy::Audience::of(&*self.api, &self.principal, job).await?),
            None => None,
        };
        let (role, action) = (info.role, info.action);
        let check = move |caller: &Principal| {
            caller.require(role, action)?;
            audience.iter().try_for_each(|it| it.check(caller))
        };
        Ok(reply.interrupted_by(async move { self.principal.until_denied(check).await }))
    }

    async fn dispatch_as_caller(&mut self, call: Call) -> Result<Reply, ApiError> {
        if call.method().kind() != CallKind::LongPoll {
            return match self.caller.restricted_to() {
                Some(user) => privacy::dispatch(&*self.api, user, call).await,
                None => self.api.dispatch(call).await,
            };
        }
        // The rights at the end of the wait count.
        let mut reply = self.api.dispatch(call).await?;
        self.refresh()?;
        if let Some(user) = self.caller.restricted_to() {
            privacy::redact_if_private(&*self.api, &mut reply, user).await?;
        }
        Ok(reply)
    }

    /// Checks that the caller has the required role and, where needed, owns the job. Also writes the authenticated user name into
    /// the request, so that a non-admin cannot act as someone else.
    async fn authorize_call(&self, call: &mut Call, info: &CallInfo) -> Result<(), ApiError> {
        self.caller.require(info.role, info.action)?;
        if let (Some(id), Some(user)) = (info.owned_job, self.caller.restricted_to()) {
            let job = self.api.job(id, Consistency::Linearizable).await?.job;
            let (owner, needed, action) = (&job.user, Role::Admin, info.action);
            let refusal = format!(
                "job {id} belongs to {owner}: the role {needed} is required to {action} of other users"
            );
            match call {
                Call::ListBlobs { filter, .. }
                    if filter.kind == Some(BlobKind::Output) && owner != user =>
                {
                    return denied(refusal);
                }
                Call::ListBlobs { .. } if job.is_readable_by(user) => {}
                Call::ListBlobs { .. } => {
                    return denied(format!("{refusal}. {}", privacy::remedy(&job, user)));
                }
                _ if owner == user => {}
                _ => return denied(refusal),
            }
        }
        match (call, self.caller.user()) {
            (Call::Submit { request }, _) => self.authorize_submission(request)?,
            (Call::SubmitBatch { requests }, _) => {
                requests.iter_mut().try_for_each(|it| self.authorize_submission(it))?;
            }
            (
                Call::ListSecrets { owner, .. }
                | Call::SetSecret { owner, .. }
                | Call::DeleteSecret { owner, .. }
                | Call::ListDatasets { owner, .. }
                | Call::CreateDataset { owner, .. }
                | Call::DeleteDataset { owner, .. },
                _,
            ) => {
                owner.user = self.owner(&owner.user, owner.explicit, info.action)?;
            }
            (Call::ListRecords { filter, .. }, _) if filter.own => {
                let caller = self.caller.restricted_to().map(UserName::to_string);
                filter.user = caller.or(filter.user.take());
            }
            (Call::CancelJobs { owner, by, .. }, user) => {
                self.owner(owner, true, info.action)?;
                *by = user.unwrap_or(by).clone();
            }
            (Call::ActOnJob { request }, Some(user)) => request.by = user.clone(),
            (Call::UpdateJob { request }, Some(user)) => request.by = user.clone(),
            _ => {}
        }
        Ok(())
    }

    fn authorize_submission(&self, request: &mut SubmitRequest) -> Result<(), ApiError> {
        request.user = self.owner(&request.user, request.user_is_meant, SubmitRequest::ACTION)?;
        if let Some(batch) = request.spec.batch.as_mut().filter(|it| it.steps.is_some()) {
            batch.needs_owner_token = self.caller.depends_on_token_of(&request.user);
        }
        Ok(())
    }

    /// Returns the user who will own a new job or secret. An admin may name any user in the request. A non-admin always becomes the
    /// owner, and gets a permission error if they explicitly asked for another user.
    fn owner(&self, named: &UserName, explicit: bool, action: &str) -> Result<UserName, ApiError> {
        let user = self.caller.restricted_to().unwrap_or(named);
        if !explicit || named == user {
            return Ok(user.clone());
        }
        let identity = match &self.caller {
            Caller::Person { token, .. } => format!("token `{token}` belongs to {user}"),
            Caller::Job(job) => format!("job {} belongs to {user}", job.attempt.task.job),
            Caller::LocalUser { .. } | Caller::Cluster => format!("you are the local user {user}"),
        };
        let needed = Role::Admin;
        denied(format!(
            "{identity}: the role {needed} is required to {action} for {named}, who is another user"
        ))
    }

    /// Removes the parts of `reply` that only admins or a job's owner may see.
    fn redact(&self, reply: &mut Reply) {
        let Some(user) = self.caller.restricted_to() else { return };
        match reply {
            // The only reply that contains a job's environment, apart from backups, which are for admins.
            Reply::GetJob(detail) if detail.job.user != *user => {
                submit_context::redact(&mut detail.spec);
                let uses = detail.spec.project.iter_mut().flat_map(|it| &mut it.datasets);
                // The command of a private dataset can contain a signed URL.
                uses.for_each(|it| drop(it.resolved.take_if(|dataset| !dataset.shared)));
            }
            Reply::GetRules(rules) => rules.known_users.clear(),
            Reply::ListBlobs(page) => {
                page.blobs
                    .retain(|it| it.blob.owner == *user || Readers::KINDS.contains(&it.key.kind));
            }
            Reply::GetEvents(page) => {
                page.events.retain(|event| !matches!(&*event.event, "ASKED" | "DENIED" | "TOKEN"));
            }
            _ => {}
        }
    }

    fn record(&self, action: &'static str, target: String, result: &Result<Reply, ApiError>) {
        let target = match result {
            Ok(Reply::Submit(submitted)) => submitted.job_id.map_or(target, |id| id.to_string()),
            // The target comes from the request, and records stay in memory.
            _ => shorten(target),
        };
        audit(&self.caller, self.principal.from, action, &target, result);
        let record = AuditRecord {
            number: 0,
            at: Timestamp(0),
            who: self.caller.to_string(),
            user: self.caller.user().cloned(),
            from: self.principal.from,
            what: action,
            on: target,
            denied: None,
        };
        self.principal.audit.keep(record, result);
    }
}

fn denied<T>(message: String) -> Result<T, ApiError> {
    Err(ApiError::new(ErrorKind::Denied, message))
}

impl Caller {
    pub(crate) fn user(&self) -> Option<&UserName> {
        match self {
            Caller::Cluster => None,
            Caller::Person { user, .. } | Caller::LocalUser { user, .. } => Some(user),
            Caller::Job(job) => Some(&job.user),
        }
    }

    /// Whether the caller's access depends on the user `owner` having a valid token. That is so if the caller presented such a
    /// token, or is a job that was submitted with one.
    fn depends_on_token_of(&self, owner: &UserName) -> bool {
        match self {
            Caller::Person { user, .. } => user == owner,
            Caller::Job(job) => job.needs_owner_token,
            Caller::Cluster | Caller::LocalUser { .. } => false,
        }
    }

    /// Returns the caller's user name if the caller may change only their own jobs. Returns `None` for an admin, who may change
    /// any job.
    pub(crate) fn restricted_to(&self) -> Option<&UserName> {
        match self {
            Caller::Cluster => None,
            Caller::Person { user, role, .. } | Caller::LocalUser { user, role, .. } => {
                (*role < Role::Admin).then_some(user)
            }
            Caller::Job(job) => Some(&job.user),
        }
    }

    pub(crate) fn require(&self, needed: Role, action: &str) -> Result<(), ApiError> {
        match self {
            Caller::Person { token, role, .. } if *role < needed => denied(format!(
                "the role {needed} is required to {action}, and token `{token}` has the role {role}"
            )),
            Caller::LocalUser { user, role, .. } if *role < needed => denied(format!(
                "the role {needed} is required to {action}, and the local user {user} has the role {role}. Ask the server's owner for a token (`drigs token create --user {user} --role {needed}`) and set DRIGS_TOKEN"
            )),
            Caller::Job(_) if needed == Role::Admin => denied(format!(
                "the role {needed} is required to {action}, and a job's token never has that role; use your own token"
            )),
            Caller::Job(JobIdentity { user, role, .. }) if *role < needed => denied(format!(
                "this job may not {action}, because all tokens of its owner {user} were revoked or have expired, or {user} is now a viewer; ask an admin for another"
            )),
            Caller::Person { .. } | Caller::LocalUser { .. } | Caller::Job(_) | Caller::Cluster => {
                Ok(())
            }
        }
    }
}
