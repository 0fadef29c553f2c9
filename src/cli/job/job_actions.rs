//! Job actions: `drigs cancel`, `hold`, `release` and `requeue`.

use std::collections::BTreeSet;

use clap::Args;
use futures::TryStreamExt as _;
use serde::Serialize;

use crate::job::lookup::{Among, JobArg};
use crate::{Failure, Session, context::pages, setup::whoami};
use drigs_client::api::{
    ApiError, ErrorKind, JobAction, JobFilter, JobView, MAX_CANCELLED, TargetRef,
};
use drigs_core::model::{JobId, Sort as _, StateSet, TaskState, UserName};

#[derive(Args, Clone, Debug)]
pub struct RequeueArgs {
    /// Job IDs, task IDs or names, such as 12, 12.3 or train
    #[arg(value_name = "ID", required = true)]
    targets: Vec<JobArg>,
    /// Requeue only tasks in these states, comma-separated: failed, cancelled, completed or running
    #[arg(short, long = "state", value_name = "STATES", value_delimiter = ',')]
    states: Vec<StateSet>,
}

#[derive(Args, Clone, Debug)]
pub struct JobTargets {
    /// Job IDs or names. Applies to all tasks of an array
    // Task IDs are parsed too, so that the controller can explain why it rejects them.
    #[arg(value_name = "JOB", required = true)]
    targets: Vec<JobArg>,
}

#[derive(Args, Clone, Debug)]
pub struct CancelArgs {
    /// Job IDs, task IDs or names, such as 12, 12.3 or train
    #[arg(value_name = "ID", required_unless_present_any = ["user", "states", "name", "queue"])]
    targets: Vec<JobArg>,
    /// Cancel this user's unfinished jobs
    #[arg(short, long, value_name = "USER")]
    user: Option<String>,
    /// Cancel only tasks in these states, comma-separated; `waiting` selects all that have not started
    #[arg(short, long = "state", value_name = "STATES", value_delimiter = ',')]
    states: Vec<StateSet>,
    /// Cancel jobs whose name contains this text
    #[arg(long, value_name = "TEXT")]
    name: Option<String>,
    /// Cancel jobs in this queue
    #[arg(short = 'p', long, alias = "partition", value_name = "QUEUE")]
    queue: Option<String>,
    /// Do not ask before a filter cancels jobs of other users
    #[arg(short, long)]
    yes: bool,
}

/// Page size for listing the jobs or tasks that match a filter.
const PAGE_SIZE: u32 = 1000;
/// From this many jobs on, they are cancelled in batches.
const MIN_BATCH: usize = 20;
/// Maximum number of one user's jobs that a question names.
const MAX_NAMED: usize = 10;

pub async fn cancel(args: CancelArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    let by_filter = args.user.is_some()
        || args.name.is_some()
        || args.queue.is_some()
        || !args.states.is_empty();
    let targets = JobArg::resolve_all_unique(&args.targets, Among::Unfinished, session).await?;
    if !by_filter {
        return apply_to_all("cancelled", targets, JobAction::Cancel, session).await;
    }
    let has_tasks = targets.iter().any(|target| matches!(target, TargetRef::Task(_)));
    if has_tasks || (!targets.is_empty() && args.states.is_empty()) {
        return Err(Failure::usage("cancel: specify job IDs or filters, not both"));
    }
    let states: Vec<TaskState> = args.states.into_iter().flat_map(StateSet::iter).collect();
    if let Some(state) = states.iter().find(|state| state.is_final()) {
        return Err(Failure::usage(format!("--state: jobs that are {state} cannot be cancelled")));
    }
    let filter = JobFilter {
        ids: targets.iter().map(|target| target.job()).collect(),
        states: states.clone(),
        user: args.user,
        name: args.name,
        queue: args.queue,
        limit: PAGE_SIZE,
        ..JobFilter::default()
    };
    let jobs: Vec<_> = pages::jobs(session.api, filter, session.consistency).try_collect().await?;
    if jobs.is_empty() {
        session.screen.note("no unfinished job matches the filters");
        session.screen.document.edit(|it| *it = serde_json::json!([]));
        return Ok(());
    }
    if targets.is_empty() && !args.yes {
        confirm_others(&jobs, session).await?;
    }
    let states = if states.is_empty() { StateSet::ALL } else { states.into() };
    let whole = jobs.iter().filter(|job| cancel_action(job, states) == JobAction::Cancel);
    let cancelled =
        cancel_in_batches(whole.map(|job| (&job.user, job.job_id)).collect(), session).await;
    let actions = jobs.iter().map(|job| (TargetRef::Job(job.job_id), cancel_action(job, states)));
    let send = async |target: TargetRef, action, session: &mut Session<'_>| match cancelled
        .contains(&target.job())
    {
        true => Ok(target.to_string()),
        false => perform_and_describe(target, action, session).await,
    };
    send_all("cancelled", actions.collect(), send, session).await.map_err(|mut failure| {
        if failure.kind == Some(ErrorKind::Denied) && jobs.iter().any(|it| it.user != jobs[0].user)
        {
            failure.message += ". No further job was cancelled; select your own with --user";
        }
        failure
    })
}

/// Names the jobs of other users that the caller would end, and asks whether to go on.
async fn confirm_others(jobs: &[JobView], session: &mut Session<'_>) -> Result<(), Failure> {
    // A controller that cannot identify the caller may still treat them as an admin.
    let caller = whoami::fetch(session).await.ok();
    let is_affected = |owner: &UserName| match &caller {
        Some(it) => {
            it.may_act_as(owner) && it.job_owner != *owner && it.user.as_ref() != Some(owner)
        }
        None => session.user != *owner,
    };
    let mut others = Vec::from_iter(jobs.iter().filter(|it| is_affected(&it.user)));
    if others.is_empty() {
        return Ok(());
    }
    others.order_by_key(|it| (it.user.clone(), it.job_id));
    session.screen.note("The filters match these jobs of other users:");
    for own in others.chunk_by(|one, other| one.user == other.user) {
        let named = own.iter().take(MAX_NAMED).map(|it| format!("{} ({})", it.job_id, it.name));
        let more = (own.len() > MAX_NAMED).then(|| format!("and {} more", own.len() - MAX_NAMED));
        session.screen.note(format!(
            "  {}: {}",
            own[0].user,
            Vec::from_iter(named.chain(more)).join(", ")
        ));
    }
    session.screen.confirm("Cancel them?", false).map_err(|mut failure| {
        failure.message += &format!(". To select only your own jobs, use --user {}", session.user);
        failure
    })
}

/// Cancels many jobs, each given with its owner, and returns those that it has cancelled. The caller cancels the others one by one,
/// which reports their errors.
pub(crate) async fn cancel_in_batches(
    mut jobs: Vec<(&UserName, JobId)>,
    session: &Session<'_>,
) -> BTreeSet<JobId> {
    let mut cancelled = BTreeSet::new();
    jobs.order_by_key(|(owner, _)| *owner);
    let owners = jobs.chunk_by(|one, other| one.0 == other.0).filter(|it| it.len() >= MIN_BATCH);
    for batch in Vec::from_iter(owners.flat_map(|it| it.chunks(MAX_CANCELLED))) {
        let (owner, ids) = (batch[0].0.clone(), batch.iter().map(|(_, id)| *id).collect());
        let Ok(done) = session.api.cancel_jobs(owner, ids, session.user.clone()).await else {
            break;
        };
        cancelled.extend(done);
    }
    cancelled
}

/// Chooses the request that `drigs cancel --state` sends for one job. If all of the job's unfinished tasks are in the selected
/// states, the request cancels the whole job. Otherwise it cancels only the tasks in those states.
fn cancel_action(job: &JobView, states: StateSet) -> JobAction {
    let mut others = StateSet::ALL.iter().filter(|it| !it.is_final() && !states.contains(*it));
    match others.any(|state| job.matches_state(state)) {
        true => JobAction::CancelInStates(states),
        false => JobAction::Cancel,
    }
}

pub async fn hold(args: JobTargets, session: &mut Session<'_>) -> Result<(), Failure> {
    let targets = JobArg::resolve_all_unique(&args.targets, Among::Unfinished, session).await?;
    apply_to_all("held", targets, JobAction::Hold, session).await
}

pub async fn release(args: JobTargets, session: &mut Session<'_>) -> Result<(), Failure> {
    let targets = JobArg::resolve_all_unique(&args.targets, Among::Unfinished, session).await?;
    apply_to_all("released", targets, JobAction::Release, session).await
}

pub async fn requeue(args: RequeueArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    let mut targets = JobArg::resolve_all_unique(&args.targets, Among::All, session).await?;
    // A job is submitted after the jobs that it depends on, which must be requeued first.
    targets.order_by_key(|target| target.job());
    let states: Vec<TaskState> = args.states.into_iter().flat_map(StateSet::iter).collect();
    let action = if states.is_empty() {
        JobAction::Requeue
    } else {
        JobAction::RequeueInStates(states.into())
    };
    apply_to_all("requeued", targets, action, session).await
}

/// One successful action, such as "job 12 was cancelled", as printed in JSON, YAML or CSV output.
#[derive(Debug, Serialize)]
struct ActionResult<'a> {
    id: String,
    done: &'a str,
}

/// Applies an action, such as hold, to each job or task. An error that concerns only one job does not stop the rest.
pub(crate) async fn apply_to_all(
    done: &str,
    targets: Vec<TargetRef>,
    action: JobAction,
    session: &mut Session<'_>,
) -> Result<(), Failure> {
    let actions = targets.into_iter().map(|target| (target, action)).collect();
    send_all(done, actions, perform_and_describe, session).await
}

async fn perform_and_describe(
    target: TargetRef,
    action: JobAction,
    session: &mut Session<'_>,
) -> Result<String, ApiError> {
    session.api.act(target, action, session.user.clone()).await?;
    Ok(match action {
        JobAction::CancelInStates(states) | JobAction::RequeueInStates(states) => {
            format!("the {states} tasks of {target}")
        }
        JobAction::Cancel
        | JobAction::Hold
        | JobAction::Release
        | JobAction::Requeue
        | JobAction::SetPriority(_) => target.to_string(),
    })
}

/// Sends one request for each job or task, and reports the results. `send` returns a description of what it changed. An error that
/// concerns only one job does not stop the rest.
pub(crate) async fn send_all<R>(
    done: &str,
    requests: Vec<(TargetRef, R)>,
    send: impl AsyncFn(TargetRef, R, &mut Session<'_>) -> Result<String, ApiError>,
    session: &mut Session<'_>,
) -> Result<(), Failure> {
    let mut results = Vec::new();
    let mut failed: Option<Failure> = None;
    for (target, request) in requests {
        match send(target, request, session).await {
            Ok(changed) => {
                session.screen.note(format!("{done} {changed}"));
                results.push(ActionResult { id: target.to_string(), done });
            }
            Err(error) if is_fatal(&error) => {
                failed = Some(error.into());
                break;
            }
            Err(error) => {
                // Print earlier errors here; the caller prints the last one.
                let failure = Failure::from(error);
                if let Some(earlier) = failed.replace(failure) {
                    session.screen.note(format!("drigs: {}", earlier.message));
                }
            }
        }
    }
    session.screen.report(&results)?;
    match failed {
        Some(failure) => Err(failure),
        None => Ok(()),
    }
}

/// Returns whether an error (cluster unavailable or access denied) would repeat for every remaining job, so the command should
/// stop.
fn is_fatal(error: &ApiError) -> bool {
    match error.kind {
        ErrorKind::Unavailable | ErrorKind::Denied => true,
        ErrorKind::Invalid
        | ErrorKind::NotFound
        | ErrorKind::Conflict
        | ErrorKind::Overloaded
        | ErrorKind::Internal => false,
    }
}
