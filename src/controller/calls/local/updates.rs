//! Validates and proposes job updates and the deletion of queues.

use std::sync::Arc;

use crate::calls::replica::{Replica, invalid};
use crate::{history::runs, output_files::OutputFiles};
use drigs_client::api::results::Patterns;
use drigs_client::api::{ApiError, ErrorKind, UpdateRequest, Updated};
use drigs_core::model::JobUpdate;
use drigs_core::model::{Attempt, JobSpec, Part, QueueName, WorkerName, check_queue, is_default};
use drigs_core::scheduler;
use drigs_core::state::{Command, Rejection, State};

/// Maximum number of unknown worker names that a warning lists.
const MAX_NAMES: usize = 5;

/// A new source of results also applies to the attempts that have started, and so to a finished job.
pub(super) async fn update_job(
    replica: &Replica,
    files: Option<&Arc<OutputFiles>>,
    mut request: UpdateRequest,
) -> Result<Updated, ApiError> {
    let Some(source) = &mut request.update.results else {
        return update_spec(replica, request).await;
    };
    let (id, job) = (request.job, runs::job(&replica.raft, request.job).await?);
    if let Some((dir, path)) =
        job.spec.subdirectory().zip(source.path.as_mut()).filter(|it| !it.1.starts_with(['/', '$']))
    {
        *path = format!("{dir}/{path}");
    }
    let (source, files) = (source.clone(), files.ok_or_else(drigs_client::api::blob::unsupported)?);
    Patterns::new(&source.patterns).map_err(invalid)?;
    let only_source = JobUpdate { results: Some(source.clone()), ..JobUpdate::default() };
    only_source.apply_to(&job.spec).and_then(|it| it.check()).map_err(invalid)?;
    let is_only_change = request.update == only_source;
    let updated = match job.is_finished() && is_only_change {
        true => Updated { warnings: Vec::new() },
        false => match update_spec(replica, request).await {
            Err(_) if is_only_change && runs::job(&replica.raft, id).await?.is_finished() => {
                Updated { warnings: Vec::new() }
            }
            updated => updated?,
        },
    };
    files.results.name(id, source).await?;
    Ok(updated)
}

async fn update_spec(replica: &Replica, request: UpdateRequest) -> Result<Updated, ApiError> {
    let UpdateRequest { job: id, update, by, key } = request;
    if is_default(&update) {
        return Err(invalid("nothing to update: give at least one new setting"));
    }
    // The spec is validated here, as at a submission, because validation rules may differ between the replicas' versions.
    let warnings = replica.raft.read(|state| {
        let job = state.jobs.get(&id).filter(|job| !job.is_finished());
        // The state machine rejects the update, or recognizes it as a repeat.
        let Some(job) = job else { return Ok(Vec::new()) };
        let spec = update.apply_to(&job.spec).map_err(invalid)?;
        spec.check().map_err(invalid)?;
        let beyond_quota = || scheduler::beyond_quota(state, &job.user, &spec);
        let infeasible = scheduler::infeasible(state, &job.user, &spec).or_else(beyond_quota);
        let unknown = update.exclude.as_ref().and_then(|_| exclude_warning(state, &spec));
        let is_longer = job.spec.time_limit.is_some_and(|old| spec.time_limit.is_none_or(|new| new > old));
        let may_give_way = |attempt: &Attempt| {
            let is_reserved = |it: &Part| state.rules().reserved_from(it.slice.worker, &job.user, state.counters.now).is_some();
            attempt.is_before_command() && (attempt.lender.is_some() || attempt.parts.iter().any(is_reserved))
        };
        let mut attempts = state.tasks_of(id).filter_map(|(_, task)| task.attempt());
        let late = (is_longer && spec.has_lead_time() && attempts.any(may_give_way)).then(|| {
            String::from("its command has not begun, and its resources are reserved for others. If the new time limit would delay them, the job stops and waits again")
        });
        Ok::<_, ApiError>(infeasible.into_iter().chain(unknown).chain(late).collect())
    })?;
    let command = Box::new(Command::UpdateJob { job: id, update: Box::new(update), by });
    replica.propose(Command::Once { key, job: id, command }).await?;
    Ok(Updated { warnings })
}

pub(super) async fn delete_queue(replica: &Replica, name: String) -> Result<(), ApiError> {
    check_queue(&name).map_err(invalid)?;
    let name = QueueName::new(name);
    // In a job, an unknown queue is an invalid value. Here it is the missing resource.
    let unknown = Rejection::UnknownQueue(name.clone()).to_string();
    match replica.propose(Command::DeleteQueue { name }).await {
        Err(error) if error.message == unknown => {
            Err(ApiError { kind: ErrorKind::NotFound, ..error })
        }
        result => result.map(drop),
    }
}

/// Returns a warning if `--exclude` names workers that do not exist, which are probably misspelled.
pub(super) fn exclude_warning(state: &State, spec: &JobSpec) -> Option<String> {
    let names = spec.constraints().exclude.iter().map(WorkerName::as_str);
    let unknown: Vec<&str> =
        names.filter(|name| state.worker_named(name).is_none()).take(MAX_NAMES).collect();
    (!unknown.is_empty()).then(|| {
        format!("--exclude: no worker is named {}; `drigs workers` lists them", unknown.join(", "))
    })
}
