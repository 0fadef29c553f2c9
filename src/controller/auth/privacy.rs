//! Enforces the `private_jobs` setting, under which only a job's owner and admins see its environment, command and output. The
//! job's [`Readers`](drigs_core::model::Readers) see all of that but the environment and a script's text.
//!
//! Failure messages and warnings are hidden too, because they can quote the output or the environment.

use std::time::Duration;

use crate::auth::principal::Principal;
use drigs_client::api::{
    Api, ApiError, Call, Consistency, EndingView, ErrorKind, JobDetail, JobPage, JobView, Reply,
    TaskView, WaitAnswer, results::PRIVATE,
};
use drigs_core::model::{Explanation, JobId, Results, TaskState, UserName, WaitReason};

/// The start of the line that shows a job's warning in an [`Explanation`].
pub(crate) const WARNING_PREFIX: &str = "warning: ";

const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// Who may follow the output of one job.
pub(crate) struct Audience {
    job: JobId,
    owner: UserName,
}

impl Audience {
    /// Call it once the leader has let `caller` read the output.
    pub async fn of(api: &dyn Api, caller: &Principal, job: JobId) -> Result<Audience, ApiError> {
        let owner = match caller.raft.read(|state| Some(state.jobs.get(&job)?.user.clone())) {
            Some(owner) => owner,
            None => api.job(job, Consistency::Linearizable).await?.job.user,
        };
        let audience = Audience { job, owner };
        if audience.check(caller).is_err() {
            // This controller may not have the grant yet.
            Box::pin(caller.raft.catch_up(CATCH_UP_TIMEOUT)).await;
        }
        Ok(audience)
    }

    pub fn check(&self, caller: &Principal) -> Result<(), ApiError> {
        let Audience { job, owner } = self;
        let Some(user) = caller.caller()?.restricted_to().filter(|it| *it != owner) else {
            return Ok(());
        };
        if caller.raft.read(|state| !state.settings().private_jobs || state.is_reader(*job, user)) {
            return Ok(());
        }
        let message = format!(
            "you may no longer read the output of job {job}. It is private until {owner} runs `drigs grant {job} {user}`"
        );
        Err(ApiError::new(ErrorKind::Denied, message))
    }
}

/// Runs an API call for a non-admin user. If the cluster's `private_jobs` setting is on, hides the details of other users' jobs.
/// A long poll uses [`redact_if_private`] instead.
pub(crate) async fn dispatch(
    api: &dyn Api,
    user: &UserName,
    call: Call,
) -> Result<Reply, ApiError> {
    // The replies to these calls do not name the job's owner, so it must be looked up.
    let lookup = match &call {
        Call::ReadLog { request } => Some((request.task.job, Consistency::Linearizable)),
        Call::GetCurves { filter } => Some((filter.job, Consistency::Linearizable)),
        Call::ListTasks { filter, consistency } => Some((filter.job, *consistency)),
        Call::Explain { target, consistency } => Some((target.job(), *consistency)),
        Call::GetJob { .. } | Call::ListJobs { .. } | Call::ListRecords { .. } => None,
        _ => return api.dispatch(call).await,
    };
    if !api.rules(Consistency::Stale).await?.settings.private_jobs {
        return api.dispatch(call).await;
    }
    if let Some((id, consistency)) = lookup {
        let job = api.job(id, consistency).await?.job;
        let owner = &job.user;
        if job.is_readable_by(user) {
            return api.dispatch(call).await;
        }
        if matches!(call, Call::ReadLog { .. }) {
            let message = format!(
                "job {id} belongs to {owner}, and this cluster shows output only to a job's owner, its readers and admins. {}",
                remedy(&job, user)
            );
            return Err(ApiError::new(ErrorKind::Denied, message));
        }
        let notice = format!("{PRIVATE}: job {id} belongs to {owner}. {}", remedy(&job, user));
        if matches!(call, Call::GetCurves { .. }) {
            return Err(ApiError::new(ErrorKind::Denied, notice));
        }
        if let Call::ListTasks { filter, consistency } = call {
            let mut page = api.tasks(filter, consistency).await?;
            for task in &mut page.tasks {
                redact_task(task);
                task.results = Some(Results { error: Some(notice.clone()), ..Results::default() });
            }
            return Ok(Reply::ListTasks(page));
        }
    }
    let mut reply = api.dispatch(call).await?;
    redact(&mut reply, user);
    Ok(reply)
}

pub(crate) async fn redact_if_private(
    api: &dyn Api,
    reply: &mut Reply,
    user: &UserName,
) -> Result<(), ApiError> {
    if api.rules(Consistency::Stale).await?.settings.private_jobs {
        redact(reply, user);
    }
    Ok(())
}

/// Tells `user` how to get read access to `job`.
pub(crate) fn remedy(job: &JobView, user: &UserName) -> String {
    format!("It is private until {} runs `drigs grant {} {user}`", job.user, job.job_id)
}

fn redact(reply: &mut Reply, user: &UserName) {
    match reply {
        Reply::GetJob(detail) if !detail.job.is_readable_by(user) => redact_job(detail),
        Reply::GetJob(detail) if detail.job.user != *user => detail.spec.redact_for_reader(),
        Reply::ListJobs(JobPage { jobs, .. }) | Reply::Wait(WaitAnswer { jobs, .. }) => {
            let foreign = jobs.iter_mut().filter(|job| !job.is_readable_by(user));
            foreign.for_each(redact_summary);
        }
        Reply::ListRecords(page) => {
            for job in page.jobs.iter_mut().filter(|job| job.user != *user) {
                job.spec.redact();
                // A record's working directory can come from the environment.
                job.spec.working_dir = None;
            }
        }
        Reply::Explain(explanation) => redact_explanation(explanation),
        Reply::GetEvents(page) => {
            let foreign = page.events.iter_mut().filter(|event| event.user.as_ref() != Some(user));
            // The text of these events is "ATTEMPT on WORKERS: OUTCOME".
            for event in foreign.filter(|event| event.event == "ENDED") {
                event.text.truncate(event.text.find(": ").unwrap_or(0));
            }
        }
        _ => {}
    }
}

fn redact_job(JobDetail { job, spec, task_list, packages, .. }: &mut JobDetail) {
    spec.redact();
    packages.clear();
    redact_summary(job);
    task_list.iter_mut().for_each(redact_task);
}

fn redact_task(task: &mut TaskView) {
    redact_outcome(&mut task.ended);
    task.parameters.clear();
    task.results = None;
}

fn redact_summary(job: &mut JobView) {
    redact_outcome(&mut job.ended);
    job.warnings.clear();
    (job.command, job.project, job.sweep_values, job.readers) = (None, None, None, Vec::new());
}

fn redact_outcome(outcome: &mut Option<EndingView>) {
    if let Some(outcome) = outcome {
        outcome.message = None;
    }
}

fn redact_explanation(explanation: &mut Explanation) {
    explanation.lines.retain(|line| !line.starts_with(WARNING_PREFIX));
    for line in
        explanation.lines.iter_mut().filter(|it| it.starts_with(Explanation::REFUSALS_PREFIX))
    {
        *line =
            format!("{}some workers, for reasons that are private", Explanation::REFUSALS_PREFIX);
    }
    let may_describe_failure = explanation.ended.is_some()
        || explanation.state == TaskState::Failed
        || explanation.reason == Some(WaitReason::Backoff);
    if may_describe_failure {
        let notice = "the details are private: this cluster shows them only to the job's owner, its readers and admins";
        explanation.lines = vec![notice.to_owned()];
    }
}
